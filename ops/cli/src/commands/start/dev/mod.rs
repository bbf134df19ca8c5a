//! `stead dev`: runs a trial farm on this machine.
//!
//! Each coordinator and agent is a separate process, so that users can kill one and watch the farm
//! recover.

mod enrollment;
mod process;
mod supervisor;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use nix::fcntl::Flock;
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::cluster_member::Role;
use steading_raft::is_member;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::client::context::{self, Context};
use crate::client::errors_and_retries::rpc_failure;
use crate::commands::start::coordinator::ADMIN_SOCKET;
use crate::local_farm;
use crate::signals::Signals;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{count, quoted_path};
use enrollment::{Admission, TokenIssuer};
use process::ChildCommand;
use supervisor::{FarmProcess, ProcessSupervisor, pid_suffix};

/// File in the farm's directory that stores each coordinator's listen address.
const ADDRESSES_FILE: &str = "addresses.json";

/// Permissions of the farm's directory, and of any parent directories that are created when running
/// as root.
const DIR_MODE: u32 = 0o711;

/// Lets the operating system choose the port.
const ANY_ADDRESS: &str = "https://127.0.0.1:0";

/// Subdirectory of the farm's directory that holds the user's certificate.
const IDENTITY_DIR: &str = "identity";

/// The operating system's limit on the length of a Unix socket path, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Maximum number of queued status messages about the farm's processes.
const STATUS_QUEUE_MAX: usize = 64;

/// Timeout for the coordinators to form a cluster.
const CLUSTER_FORMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between status checks while the cluster forms.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub struct Dev {
    /// Number of coordinators; if the number is even, one of them does not vote in leader elections
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=7))]
    pub coordinators: u32,
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 2,
          value_parser = clap::value_parser!(u32).range(1..=64))]
    pub agents: u32,
    /// Number of jobs that each agent runs concurrently [default: one per CPU core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub slots: Option<u32>,
    /// Directory for the farm's data and logs; an existing farm in this directory is resumed
    #[arg(long, alias = "data-dir", value_name = "DIR", default_value = ".steading/dev")]
    pub dir: PathBuf,
    /// Serve the web UI and receive webhooks on this address, such as 127.0.0.1:8080 (first
    /// coordinator only)
    #[arg(long, value_name = "ADDRESS")]
    pub http: Option<std::net::SocketAddr>,
    /// Extra `stead agent` options for every agent, given after `--`, such as --labels gpu
    #[arg(last = true, value_name = "OPTIONS")]
    pub of_agents: Vec<String>,
}

/// The trial farm's directory and the settings for starting its processes.
#[derive(Debug)]
struct TrialFarm {
    dir: PathBuf,
    program: String,
    args: Dev,
    /// The listen address of each coordinator, by coordinator name.
    addresses: BTreeMap<String, String>,
    /// Prevents another `stead dev` from using the same directory.
    _lock: Flock<File>,
}

/// Starts the farm and supervises its processes until a signal arrives.
///
/// # Errors
///
/// [`Failure`] if the farm does not start or its directory is unusable.
pub(crate) async fn run(args: Dev) -> Result<Outcome, Failure> {
    let mut signals = Signals::catch()?;
    let mut farm = TrialFarm::new(args)?;
    let (status_sender, mut status_receiver) = mpsc::channel(STATUS_QUEUE_MAX);
    let mut running = ProcessSupervisor::new(status_sender);
    // `Ok(false)` means that a signal interrupted the startup. The processes that have already
    // started are stopped below.
    let started = tokio::select! {
        started = farm.start(&mut running) => started.map(|()| true),
        () = signals.next() => Ok(false),
    };
    let served = match started {
        Ok(true) => farm.print_instructions().map(|()| true),
        Ok(false) | Err(_) => started,
    };
    while let Ok(true) = served {
        tokio::select! {
            () = signals.next() => break,
            Some(line) = status_receiver.recv() => output::line(line)?,
        }
    }
    tokio::select! {
        () = running.stop() => (),
        () = signals.next() => return Ok(Outcome::Interrupted),
    }
    while let Ok(line) = status_receiver.try_recv() {
        output::line(line)?;
    }
    served.map(|_| Outcome::Success)
}

impl TrialFarm {
    fn new(args: Dev) -> Result<Self, Failure> {
        let dir = std::path::absolute(&args.dir)?;
        if nix::unistd::Uid::effective().is_root() {
            create_traversable_parents(&dir)?;
        }
        local_farm::create_state_dir(&dir)
            .with_context(|| format!("cannot create `{}`", dir.display()))?;
        // Jobs that run as separate users must be able to traverse this directory. Each coordinator
        // and agent keeps its own subdirectory private.
        let open = std::fs::Permissions::from_mode(DIR_MODE);
        std::fs::set_permissions(&dir, open)?;
        let lock = local_farm::lock(&dir)?;
        let program = crate::host::program()?.remove(0);
        let addresses: BTreeMap<String, String> = match std::fs::read(dir.join(ADDRESSES_FILE)) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .with_context(|| format!("cannot read `{}`", dir.join(ADDRESSES_FILE).display()))?,
            Err(_) => BTreeMap::new(),
        };
        let farm = Self { dir, program, args, addresses, _lock: lock };
        farm.check()?;
        Ok(farm)
    }

    /// Rejects options that would otherwise cause an obscure failure later.
    fn check(&self) -> Result<(), Failure> {
        let dir = self.dir.display();
        let known = self.addresses.len();
        if self.args.coordinators as usize <= known / 2 {
            return Err(Failure::usage(format!(
                "the farm in `{dir}` has {known} coordinators, so starting only {} cannot reach \
                 quorum\n  \
                 hint: pass --coordinators {known}, or use another --dir",
                self.args.coordinators
            )));
        }
        let socket = self.socket(self.args.coordinators);
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(Failure::usage(format!(
                "socket path `{}` is too long\n  hint: use a shorter --dir",
                socket.display()
            )));
        }
        Ok(())
    }

    async fn start(&mut self, running: &mut ProcessSupervisor) -> Result<(), Failure> {
        // Start existing cluster members first, because new coordinators join through them.
        let mut numbers: Vec<u32> = (1..=self.args.coordinators).collect();
        numbers.sort_by_key(|number| !is_member(&self.data_dir(*number)));
        let founder = numbers.first().copied().filter(|first| !is_member(&self.data_dir(*first)));
        for number in numbers {
            self.start_coordinator(number, founder == Some(number), running).await?;
        }
        self.write_context()?;
        let (entry, at) = (self.entry(), self.addresses.values().cloned().collect::<Vec<_>>());
        let identity = entry.admit_user(&at, &self.dir.join(IDENTITY_DIR)).await?;
        running.renew_user_certificate(entry, identity, at);
        self.wait_for_cluster().await?;
        for number in 1..=self.args.agents {
            let part = self.agent(number);
            let child = part.start().await?;
            output::line(format_args!("{} started{}", part.start.name, pid_suffix(&child)))?;
            running.supervise_agent(part, child);
        }
        Ok(())
    }

    async fn start_coordinator(
        &mut self,
        number: u32,
        founds: bool,
        running: &mut ProcessSupervisor,
    ) -> Result<(), Failure> {
        let name = coordinator_name(number);
        let mut child = self.coordinator(number, founds).start().await?;
        // Wait for both listeners. The second is the admin socket, which is needed to create join
        // tokens.
        let at = child.listening(2).await.with_context(|| {
            format!("cannot start a coordinator (see `{}`)", self.log(&name).display())
        })?;
        if let Some(address) = at.into_iter().next() {
            output::line(format_args!("{name} listens on {address}{}", pid_suffix(&child)))?;
            self.addresses.insert(name, address);
        }
        let text = serde_json::to_vec_pretty(&self.addresses).map_err(anyhow::Error::from)?;
        std::fs::write(self.dir.join(ADDRESSES_FILE), text)?;
        // Rebuild the arguments with the assigned address, so that a restarted coordinator listens
        // on the same port.
        running.supervise_coordinator(self.coordinator(number, false), child);
        Ok(())
    }

    /// Builds the command for a coordinator. The coordinator reuses its previous address, or gets a
    /// free port on its first start.
    fn coordinator(&self, number: u32, founds: bool) -> FarmProcess {
        let name = coordinator_name(number);
        let data_dir = self.data_dir(number);
        let address = self.addresses.get(&name).map_or(ANY_ADDRESS, String::as_str);
        let mut arguments = owned_strings(["coordinator", "--data-dir", &self.path(&name)]);
        arguments.extend(owned_strings([
            "--listen",
            address,
            "--object-store",
            &self.path("origin"),
        ]));
        arguments.push("--commit-upgrades".to_owned());
        if let Some(http) = self.args.http {
            arguments.push(format!("--http-url=http://{http}"));
            arguments.extend((number == 1).then(|| format!("--http={http}")));
        }
        let others = self.endpoints(&name);
        if !founds && !others.is_empty() {
            arguments.extend(["--join".to_owned(), others]);
        }
        let admission = match founds {
            true => Admission::Founder,
            false => Admission::Coordinator { data_dir },
        };
        self.part(name, arguments, admission)
    }

    fn agent(&self, number: u32) -> FarmProcess {
        let name = format!("agent-{number}");
        let mut arguments = owned_strings(["agent", "--coordinator", &self.endpoints("")]);
        arguments.extend(owned_strings(["--data-dir", &self.path(&name), "--name", &name]));
        if let Some(slots) = self.args.slots {
            arguments.extend(["--slots".to_owned(), slots.to_string()]);
        }
        let is_given =
            |flag| self.args.of_agents.iter().any(|it| it.split('=').next() == Some(flag));
        if !nix::unistd::geteuid().is_root() && !is_given("--user") {
            // Without `--user self`, an agent that is not root serves only one project. A trial
            // farm has a single user and needs no such restriction.
            arguments.extend(owned_strings(["--user", "self"]));
            if !is_given("--network") {
                arguments.extend(owned_strings(["--network", "own"]));
            }
        }
        let identity = self.dir.join(&name).join("identity");
        arguments.extend(self.args.of_agents.iter().cloned());
        self.part(name.clone(), arguments, Admission::Agent { name, identity })
    }

    fn part(&self, name: String, arguments: Vec<String>, admission: Admission) -> FarmProcess {
        let log = self.log(&name);
        let start = ChildCommand { name, program: self.program.clone(), arguments, log };
        FarmProcess { start, admission, entry: self.entry() }
    }

    fn entry(&self) -> TokenIssuer {
        TokenIssuer::new((1..=self.args.coordinators).map(|number| self.socket(number)))
    }

    fn data_dir(&self, number: u32) -> PathBuf {
        self.dir.join(coordinator_name(number))
    }

    fn socket(&self, number: u32) -> PathBuf {
        self.data_dir(number).join(ADMIN_SOCKET)
    }

    /// The endpoints of all coordinators except the one named `but`, separated by commas.
    fn endpoints(&self, but: &str) -> String {
        let others = self.addresses.iter().filter(|(name, _)| *name != but);
        others.map(|(_, address)| address.as_str()).collect::<Vec<_>>().join(",")
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).to_string_lossy().into_owned()
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    fn context(&self) -> PathBuf {
        self.dir.join("context.json")
    }

    fn write_context(&self) -> Result<(), Failure> {
        let coordinators = self.addresses.values().cloned().collect();
        let context = Context { coordinators, identity: Some(IDENTITY_DIR.into()) };
        Ok(context::store(&self.context(), &context)?)
    }

    /// Waits until all coordinators are voters. With an even number of coordinators, one may remain
    /// a non-voter.
    async fn wait_for_cluster(&self) -> Result<(), Failure> {
        let wanted = (self.args.coordinators - 1) / 2 * 2 + 1;
        let named = context::load(&self.context())?;
        let mut cluster = ClusterClient::new(named.coordinators.channel());
        let deadline = Instant::now() + CLUSTER_FORMATION_TIMEOUT;
        loop {
            let status = cluster.get_cluster_status(v1::GetClusterStatusRequest {}).await;
            let status = match status {
                Ok(status) => {
                    let v1::ClusterStatus { members, joint, .. } = status.into_inner();
                    let voters =
                        members.iter().filter(|member| member.role() == Role::Voter).count();
                    if voters >= wanted as usize && !joint {
                        return Ok(());
                    }
                    tonic::Status::unavailable(format!(
                        "only {voters} of {wanted} coordinators have become voters"
                    ))
                }
                Err(status) => status,
            };
            if Instant::now() > deadline {
                return Err(rpc_failure("form the cluster", status));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints instructions for using the farm.
    fn print_instructions(&self) -> Result<(), Failure> {
        let context = quoted_path(&self.context());
        output::prose(format!(
            "{} and {} are running in {}; killed processes restart automatically; press Ctrl-C to \
             stop the farm",
            count(u64::from(self.args.coordinators), "coordinator"),
            count(u64::from(self.args.agents), "agent"),
            self.dir.display()
        ))?;
        let name = context::CONTEXT_VAR;
        output::line(format_args!(
            "to use this farm in this shell, run `export {name}={context}`"
        ))?;
        output::line("to submit a workflow, run this command in its repository:")?;
        output::line(format_args!("stead submit --wait --context {context}"))
    }
}

/// Creates the parent directories of `dir`, and checks that all users can traverse them. Agents
/// that run as root run jobs as separate users.
fn create_traversable_parents(dir: &Path) -> Result<(), Failure> {
    let Some(above) = dir.parent() else { return Ok(()) };
    let failed = || format!("cannot create the parent directories of `{}`", dir.display());
    let closed = steading_agent::closed_to_others(above).with_context(failed)?;
    if let Some(first) = closed.first() {
        return Err(Failure::usage(format!(
            "jobs run as separate users, and the permissions of `{}` prevent those users from \
             reaching `{}`\n  \
             hint: run `{}`, or use another --dir",
            first.display(),
            dir.display(),
            steading_agent::command_to_open(&closed)
        )));
    }
    let missing: Vec<&Path> = above.ancestors().take_while(|folder| !folder.exists()).collect();
    for folder in missing.into_iter().rev() {
        std::fs::create_dir(folder).with_context(failed)?;
        // Set the permissions explicitly, so that the umask does not apply.
        let open = std::fs::Permissions::from_mode(DIR_MODE);
        std::fs::set_permissions(folder, open).with_context(failed)?;
    }
    Ok(())
}

fn coordinator_name(number: u32) -> String {
    format!("coordinator-{number}")
}

fn owned_strings<const N: usize>(owned_strings: [&str; N]) -> Vec<String> {
    owned_strings.map(str::to_owned).into()
}
