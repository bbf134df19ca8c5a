//! What `stead agent` is told.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use steading_agent::{ActionSettings, ActionSource};

use super::LogFormat;

#[derive(Args, Debug)]
pub struct Agent {
    /// https://HOST:PORT, unix:/PATH or http://127.0.0.1:PORT; several are separated by
    /// commas [env: STEADING_COORDINATOR]
    #[arg(long, value_name = "ENDPOINT,...")]
    pub coordinator: Option<String>,
    /// As `stead token create` printed it; needed once [env: STEADING_TOKEN]
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// Where its store and workspaces are kept
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Unique on the farm [default: the host's name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The group of like agents that it belongs to
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub pool: String,
    /// The folder of the certificate that it shows to coordinators on other machines
    #[arg(long, value_name = "DIR")]
    pub identity: Option<PathBuf>,
    /// Its machine may be taken away
    #[arg(long)]
    pub spot: bool,
    /// Where its machine is
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// What its machine is
    #[arg(long, value_name = "NAME")]
    pub machine_type: Option<String>,
    /// Ask GCE's metadata server for zone, machine type and provisioning, and listen there
    /// for the machine's end
    #[arg(long)]
    pub gce: bool,
    /// Where that server is [env: GCE_METADATA_HOST]
    #[arg(long, value_name = "HOST")]
    pub gce_metadata_host: Option<String>,
    /// When this file appears, the machine is about to go away
    #[arg(long, value_name = "FILE")]
    pub preemption_file: Option<PathBuf>,
    /// How long the machine lasts after TERM or a notice, milliseconds
    #[arg(long, value_name = "MS", default_value_t = steading_agent::LEAVE_WINDOW_MS_DEFAULT)]
    pub leave_window_ms: u64,
    /// Jobs that run at once [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub slots: Option<u32>,
    /// What its jobs have of processors together, in thousandths [default: all that it sees]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub cpu_milli: Option<u32>,
    /// And of memory, MiB [default: the machine's, or its container's where that can be seen]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub memory_mib: Option<u32>,
    /// Jobs held besides, so that the next one is at hand when one ends: other agents
    /// cannot have them meanwhile
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(0..=256)
    )]
    pub leases_ahead: u32,
    /// Processes and threads that one job may have at once
    #[arg(
        long,
        value_name = "N",
        default_value_t = steading_agent::limits::PROCESSES_DEFAULT,
        value_parser = clap::value_parser!(u32).range(16..)
    )]
    pub processes_per_job: u32,
    /// Where /metrics, /healthz and /readyz are shown over plain HTTP: 127.0.0.1:9464, or
    /// 0.0.0.0:9464 for other machines, too. Nothing there names a run or a project
    #[arg(long, value_name = "ADDRESS")]
    pub metrics: Option<SocketAddr>,
    /// How what it logs is written to stderr
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Which jobs may have containers
    #[arg(long, value_name = "WHICH", default_value = "off")]
    pub containers: Containers,
    /// Take the jobs of strangers' runs, as of forks, and no others. Best with a token for the pool
    /// `foreign` or `NAME-foreign`: then its key is good for nothing else
    #[arg(long, value_name = "WHICH", num_args = 0..=1, default_missing_value = "only")]
    pub foreign: Option<Foreign>,
    /// What it may keep on its disk of files that jobs need again, GiB; each counts as 16 KiB or more
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub store_gib: u64,
    /// Where it lets other agents read what it has of large trees, over mTLS: 0.0.0.0:7001. Without this it only
    /// reads theirs
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub cache_listen: Option<SocketAddr>,
    /// Where they reach that, https://HOST:PORT [default: the address that coordinators see it at]
    #[arg(long, value_name = "ENDPOINT", requires = "cache_listen", value_parser = endpoint)]
    pub cache_endpoint: Option<String>,
    /// What `runs-on` may ask for, besides the usual labels of this host. With
    /// `NAME=docker://IMAGE`, jobs that ask for this one run in the image
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// Whom jobs run as: `self`, the agent's own user, or `per-slot`, one of its own
    /// for every slot (needs root) [default: per-slot where the agent is root]
    #[arg(long, value_name = "USER", value_enum)]
    pub user: Option<JobUser>,
    /// Where the repositories of actions are, as `stead run` takes them; it takes none unless told
    // Not flattened: clap takes an agent that holds another group for one that is not there.
    #[arg(long = "actions", value_name = "PATTERN=PLACE")]
    pub sources: Vec<ActionSource>,
    /// The program that runs actions in JavaScript [default: the first on PATH from release
    /// 20 on]
    #[arg(long, value_name = "FILE")]
    pub node: Option<PathBuf>,
}

impl Agent {
    /// With what the environment says where the command line says nothing. Clap must not read
    /// it: to it, who has these variables and says `stead agent drain` has begun to serve.
    #[must_use]
    pub fn with_environment(mut self, variable: impl Fn(&str) -> Option<String>) -> Self {
        let or = |said: Option<String>, name| said.or_else(|| variable(name));
        self.coordinator = or(self.coordinator, "STEADING_COORDINATOR");
        self.join = or(self.join, "STEADING_TOKEN");
        self.gce_metadata_host = or(self.gce_metadata_host, "GCE_METADATA_HOST");
        self
    }
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "want an IP address and a port, as 0.0.0.0:7001")
}

fn endpoint(text: &str) -> Result<String, steading_proto::tls::ChannelError> {
    steading_proto::tls::authority(text).map(|_| text.to_owned())
}

/// Whose jobs an agent for strangers takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Foreign {
    /// Theirs alone
    Only,
    /// Everybody else's too, with their secrets: only users of this machine keep them apart
    Also,
}

// Where actions come from, and what runs them.
#[derive(Args, Clone, Debug, Default)]
pub struct Actions {
    /// Where the repositories of actions are; may be repeated, the first pattern that matches
    /// decides. PATTERN is `*`, `OWNER/*` or `OWNER/REPO`, PLACE a git URL or a folder, with
    /// `{owner}` and `{repo}` in it
    #[arg(long = "actions", value_name = "PATTERN=PLACE")]
    pub sources: Vec<ActionSource>,
    /// The program that runs actions in JavaScript [default: the first on PATH from release
    /// 20 on]
    #[arg(long, value_name = "FILE")]
    pub node: Option<PathBuf>,
}

impl Actions {
    pub fn settings(&self) -> ActionSettings {
        ActionSettings {
            sources: self.sources.clone(),
            node: self.node.clone(),
            ..Default::default()
        }
    }
}

/// Who may have containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Containers {
    /// No job.
    Off,
    /// Every job, from an engine of its own: it can do with that what its steps can do without.
    /// Wants root, and Podman.
    Shared,
    /// Every job, from this machine's engine: so it can do with the machine what it likes.
    Trusted,
}

/// Whom jobs run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum JobUser {
    /// The agent's own user.
    #[value(name = "self")]
    SelfUser,
    /// One user per slot, which owns nothing of the agent's.
    PerSlot,
}
