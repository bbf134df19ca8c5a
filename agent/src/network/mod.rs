//! Connects a job's own network namespace to the outside.
//!
//! A backend gives the namespace an IPv4 interface with a default route. It uses a veth pair with
//! NAT if the agent may configure the host's network, and a user-mode network stack otherwise.
//!
//! DNS and forwarded ports do not depend on the backend. The agent listens on sockets inside the
//! job's network and relays the traffic, so it reaches whatever the agent reaches, such as a
//! resolver on the host's loopback interface.

mod addresses;
mod firewall;
mod inspector;
mod job_network;
mod job_owners;
mod loopback_urls;
mod name_files;
mod relay;
mod routing;
mod user_mode;
mod veth;

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use nix::unistd::geteuid;
use steading_base::off_thread;
use tokio::sync::OnceCell;

use crate::exec::isolation::Namespaces;
pub(crate) use addresses::listen_for_jobs;
use firewall::{Firewall, Jobs};
pub(crate) use inspector::{Listener, Location, NetworkInspector};
pub use job_network::JobNetwork;
use job_owners::JobOwners;
use name_files::NameFiles;
pub(crate) use relay::{Forward, Transport};
use routing::Routing;
use user_mode::{RunningStack, Stack};
use veth::Veth;

/// The name under which a job reaches the host's loopback interface.
pub(crate) const HOST_NAME: &str = "host.steading.internal";

/// The operator's choices for the networks of jobs.
#[derive(Clone, Debug, Default)]
pub struct NetworkSetting {
    /// Whether jobs use the host's network.
    pub shared: bool,
    /// TCP ports of the host's loopback interface that also appear on each job's.
    pub forwarded_ports: Vec<u16>,
    /// Addresses to block in addition to the well-known cloud metadata servers.
    pub metadata_addresses: Vec<IpAddr>,
    /// Whether jobs may reach metadata servers.
    pub allow_metadata: bool,
}

/// Connects the networks of one agent's jobs. Dropping it removes the agent's firewall rules.
#[derive(Debug)]
pub(crate) struct Networks {
    setting: NetworkSetting,
    urls: Vec<String>,
    guards_host_engine: bool,
    /// `None` if jobs run as the agent's user.
    owners: Option<JobOwners>,
    backend: OnceCell<Backend>,
    shared_guard: OnceCell<Firewall>,
}

#[derive(Debug)]
enum Backend {
    Veth(Arc<Veth>),
    UserMode(Stack),
}

impl Networks {
    /// `urls` are the servers that every job needs, in addition to the proxies in the agent's
    /// environment. `guards_host_engine` blocks metadata servers for the containers of the host's
    /// engine too.
    pub(crate) fn new(
        setting: NetworkSetting,
        mut urls: Vec<String>,
        guards_host_engine: bool,
    ) -> Self {
        urls.extend(loopback_urls::proxies());
        Self {
            setting,
            urls,
            guards_host_engine,
            owners: None,
            backend: OnceCell::new(),
            shared_guard: OnceCell::new(),
        }
    }

    /// Sets the IDs that the agent has reserved for its slots.
    pub(crate) fn with_users(self, users: Range<u32>) -> Self {
        Self { owners: JobOwners::new(users), ..self }
    }

    /// Returns the files that configure name resolution in a job, with their contents. Unless the
    /// setting is `shared`, they work only in a network that [`Self::connect`] has connected.
    pub(crate) fn files(&self) -> Vec<(PathBuf, String)> {
        let host = NameFiles::of_host();
        if self.setting.shared { host.for_shared_network() } else { host.for_own_network() }
    }

    /// Connects a job's network. The first successful call chooses the backend.
    ///
    /// # Errors
    ///
    /// No backend works on this machine, or the chosen backend has stopped working.
    pub(crate) async fn connect(&self, namespaces: &Namespaces) -> io::Result<JobNetwork> {
        if namespaces.network().is_none() {
            return Ok(JobNetwork::default());
        }
        let mut first = None;
        let choose = async {
            let (backend, stack) = self.choose_backend(namespaces).await?;
            first = Some(stack);
            io::Result::Ok(backend)
        };
        let backend = self.backend.get_or_try_init(|| Box::pin(choose)).await?;
        let stack = match (first, backend) {
            (Some(stack), _) => stack,
            (None, Backend::Veth(veth)) => veth.connect(namespaces).await.map(|()| None)?,
            (None, Backend::UserMode(stack)) => {
                Some(stack.start(namespaces, &self.blocked(), self.stack_group()).await?)
            }
        };
        let network = JobNetwork::own(namespaces.clone(), stack).await?;
        for port in &self.setting.forwarded_ports {
            network.forward_host_port(*port).await?;
        }
        network.forward_urls(&self.urls).await;
        Ok(network)
    }

    /// Blocks metadata servers for jobs that use the host's network, directly or through a
    /// user-mode stack. Returns whether the block is in force, and logs a failure. The block does
    /// not cover the agent's own UID. Calling it again does nothing.
    pub(crate) async fn guard_shared_network(&self) -> bool {
        let (blocked, engine) = (self.blocked(), self.guards_host_engine);
        let Some(owners) = self.owners.clone().filter(|_| !blocked.is_empty()) else {
            return false;
        };
        let install = move || Firewall::install(&Jobs::OnHost(owners), &blocked, engine);
        let installed = self.shared_guard.get_or_try_init(|| off_thread(install)).await;
        if let Err(error) = &installed {
            tracing::warn!(
                %error,
                "cannot change the firewall, so jobs may be able to reach a cloud metadata server"
            );
        }
        installed.is_ok()
    }

    /// Returns the name of the backend, once one has been chosen.
    pub(crate) fn backend(&self) -> Option<&'static str> {
        self.backend.get().map(|backend| match backend {
            Backend::Veth(_) => "veth",
            Backend::UserMode(stack) => stack.program(),
        })
    }

    /// Connects `namespaces` with the first backend that works.
    async fn choose_backend(
        &self,
        namespaces: &Namespaces,
    ) -> io::Result<(Backend, Option<RunningStack>)> {
        if Routing::of_host()?.is_ipv6_only() {
            return Err(io::Error::other(
                "job networks use IPv4, but this machine has only an IPv6 default route",
            ));
        }
        let blocked = self.blocked();
        let veth = async {
            let veth = Veth::new(blocked.clone(), self.guards_host_engine).await?;
            veth.connect(namespaces).await.map(|()| veth)
        };
        let mut reasons = match veth.await {
            Ok(veth) => return Ok((Backend::Veth(veth), None)),
            Err(error) => format!("veth: {error}"),
        };
        for stack in Stack::ALL {
            match stack.start_and_verify(namespaces, &blocked, self.stack_group()).await {
                Ok(running) => {
                    // The fallback is the normal case for other users.
                    if geteuid().is_root() {
                        tracing::warn!(reasons, "jobs connect through {}", stack.program());
                    } else {
                        tracing::debug!(reasons, "jobs connect through {}", stack.program());
                    }
                    self.guard_shared_network().await;
                    return Ok((Backend::UserMode(stack), Some(running)));
                }
                Err(error) => reasons += &format!("; {}: {error}", stack.program()),
            }
        }
        Err(io::Error::other(format!(
            "cannot connect a job's network ({reasons}); install the package `passt` or \
             `slirp4netns`, and allow this user to open /dev/net/tun"
        )))
    }

    fn stack_group(&self) -> Option<u32> {
        self.owners.as_ref().map(|owners| owners.stack_group)
    }

    fn blocked(&self) -> Vec<IpAddr> {
        if self.setting.allow_metadata {
            return Vec::new();
        }
        let all = addresses::METADATA_SERVERS.iter().chain(&self.setting.metadata_addresses);
        all.map(IpAddr::to_canonical).collect()
    }
}

/// Returns a function that prefixes an error's message with the action that failed.
fn context(action: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {action}: {error}"))
}
