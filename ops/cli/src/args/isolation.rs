//! Options of `stead agent` and `stead run` that configure the networks of jobs.

use std::net::IpAddr;

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use steading_agent::NetworkSetting;

#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobNetworks {
    /// Network that jobs use [default: `own`, unless another option turns isolation off]
    #[arg(long, value_name = "MODE", value_enum)]
    network: Option<NetworkMode>,
    /// Make this TCP port of the machine's localhost reachable on each job's localhost (repeatable)
    ///
    /// Jobs can also reach every port of the machine's localhost at `host.steading.internal`.
    /// Configured forges, action mirrors and proxies need no option.
    #[arg(long = "forward-port", value_name = "PORT", value_delimiter = ',',
        value_parser = clap::value_parser!(u16).range(1..))]
    forwarded_ports: Vec<u16>,
    /// Block this address for jobs, in addition to the known cloud metadata servers (repeatable)
    #[arg(long = "metadata-address", value_name = "ADDRESS")]
    metadata_addresses: Vec<IpAddr>,
    /// Let jobs reach cloud metadata servers, which hand out the machine's credentials
    #[arg(long)]
    allow_metadata: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
enum NetworkMode {
    /// Each job has its own network; if this machine cannot provide that, jobs run one at a time
    Own,
    /// Jobs use the machine's network, so they share ports and can reach each other's servers
    Shared,
}

impl JobNetworks {
    /// Whether `--network own` was given, which isolates jobs even if they run as the caller.
    pub fn is_explicitly_own(&self) -> bool {
        self.network == Some(NetworkMode::Own)
    }

    pub fn setting(&self) -> NetworkSetting {
        NetworkSetting {
            shared: self.network == Some(NetworkMode::Shared),
            forwarded_ports: self.forwarded_ports.clone(),
            metadata_addresses: self.metadata_addresses.clone(),
            allow_metadata: self.allow_metadata,
        }
    }
}
