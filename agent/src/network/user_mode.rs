//! Connects a job through a user-mode network stack, which needs no privileges on the host.
//!
//! The stack creates a tap interface in the job's network, and makes the job's connections with
//! ordinary sockets of the host. Routes inside the job's network block metadata servers. Root in a
//! job can delete those routes, so a root agent runs the stack with a GID that the host's firewall
//! blocks as well.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nix::unistd::{getegid, geteuid};
use steading_base::off_thread;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStderr, Command};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::addresses::{HOST_LOOPBACK, USER_MODE_JOB, USER_MODE_SUBNET};
use super::routing::{JOB_INTERFACE, Routing};
use super::{context, relay};
use crate::exec::isolation::Namespaces;

/// Runs its arguments until its standard input is closed, which also happens if the agent is
/// killed. Old versions of pasta would otherwise outlive the job. The shell closes its standard
/// error, so that the agent sees the stack exit.
const WATCHDOG: &str = r#""$@" </dev/null & exec 2>&-; trap '' TERM; read -r _; kill 0; wait"#;

/// The stack splits packets for the real network, so larger ones save work. With the maximum of
/// 65,520 bytes, however, uploads through Debian 12's pasta stall.
const MTU: u32 = 16_000;

/// How long a stack may take to start, and how often to check.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A user-mode network stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stack {
    Pasta,
    Slirp4netns,
}

/// The stack of one job. Dropping it closes the watchdog's standard input.
#[derive(Debug)]
pub(super) struct RunningStack {
    watchdog: Child,
    /// Reads the stack's messages, and ends with the last one when the stack exits.
    messages: JoinSet<String>,
}

impl Stack {
    /// The stacks in order of preference. Debian 12's pasta can reset a large, fast upload.
    pub(super) const ALL: [Self; 2] = [Self::Slirp4netns, Self::Pasta];

    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Pasta => "pasta",
            Self::Slirp4netns => "slirp4netns",
        }
    }

    /// Starts the stack, and waits until the job has a default route. `group` is the stack's GID,
    /// which only root can choose.
    pub(super) async fn start(
        self,
        namespaces: &Namespaces,
        blocked: &[IpAddr],
        group: Option<u32>,
    ) -> io::Result<RunningStack> {
        let mut running = self.spawn(namespaces.init(), group)?;
        let (job, blocked) = (Routing::of_job(namespaces).await?, blocked.to_vec());
        let configure = async {
            while job.uplink().is_none() {
                sleep(START_POLL_INTERVAL).await;
            }
            let block = move |address| match address {
                IpAddr::V4(address) => job.add_unreachable_route(address),
                // The job has no IPv6 route.
                IpAddr::V6(_) => Ok(()),
            };
            let blocking = off_thread(move || blocked.into_iter().try_for_each(block));
            blocking.await.map_err(context("block metadata servers"))
        };
        running.supervise(configure).await.map(|()| running)
    }

    /// Starts the stack, and checks that it carries a connection. A stack can fail after it has
    /// configured the interface, for example when it sets up its own sandbox.
    pub(super) async fn start_and_verify(
        self,
        namespaces: &Namespaces,
        blocked: &[IpAddr],
        group: Option<u32>,
    ) -> io::Result<RunningStack> {
        let mut running = self.start(namespaces, blocked, group).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = (HOST_LOOPBACK, listener.local_addr()?.port()).into();
        let connect = async {
            relay::connect(namespaces, address).await.map(drop).map_err(context("reach the host"))
        };
        running.supervise(connect).await.map(|()| running)
    }

    fn spawn(self, init: u32, group: Option<u32>) -> io::Result<RunningStack> {
        let root_group = geteuid().is_root().then(|| group.unwrap_or_else(|| getegid().as_raw()));
        let mut command = Command::new("/bin/sh");
        if let Some(group) = root_group {
            command.gid(group);
        }
        let mut watchdog = command
            .args(["-c", WATCHDOG, "sh"])
            .arg(self.find()?)
            .args(self.arguments(init, has_own_users(init)?, root_group))
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            // See `arguments`. The stacks print nothing there.
            .stdout(File::open(format!("/proc/{init}/ns/net"))?)
            .stderr(Stdio::piped())
            .spawn()?;
        let mut messages = JoinSet::new();
        messages.spawn(last_message(watchdog.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?));
        Ok(RunningStack { watchdog, messages })
    }

    fn find(self) -> io::Result<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .map(|directory| directory.join(self.program()))
            .find(|program| program.is_absolute() && program.is_file())
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "not found on PATH"))
    }

    /// Returns the arguments for the network of the process `init`. Root needs no user namespace to
    /// configure that network. `root_group` is the stack's GID if the agent is root.
    fn arguments(self, init: u32, has_own_users: bool, root_group: Option<u32>) -> Vec<String> {
        let (users, network) = (format!("/proc/{init}/ns/user"), format!("/proc/{init}/ns/net"));
        let joins_users = has_own_users && root_group.is_none();
        // As root, pasta drops the capabilities that it needs to look into a privileged init, so it
        // gets the namespace as its standard output.
        let is_passed = self == Self::Pasta && root_group.is_some();
        let network = if is_passed { "/proc/self/fd/1".to_owned() } else { network };
        let line = match self {
            Self::Pasta => format!(
                "--foreground --quiet --config-net --ipv4-only --mtu {MTU} \
                 --ns-ifname {JOB_INTERFACE} --address {USER_MODE_JOB} --netmask 24 \
                 --gateway {HOST_LOOPBACK} --tcp-ports none --udp-ports none --tcp-ns none \
                 --udp-ns none --no-netns-quit --netns {network} {} {}",
                if joins_users { format!("--userns {users}") } else { "--netns-only".to_owned() },
                root_group.map(|group| format!("--runas 0:{group}")).unwrap_or_default(),
            ),
            Self::Slirp4netns => format!(
                "--configure --disable-dns --mtu={MTU} --cidr={USER_MODE_SUBNET}/24 \
                 --netns-type=path {} {network} {JOB_INTERFACE}",
                if joins_users { format!("--userns-path={users}") } else { String::new() },
            ),
        };
        line.split_whitespace().map(str::to_owned).collect()
    }
}

impl RunningStack {
    /// Waits for `work`, unless the stack exits or takes too long. After an error, the stack has
    /// exited, so another one can create the same interface.
    async fn supervise(&mut self, work: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let result = tokio::select! {
            result = timeout(START_TIMEOUT, work) => {
                result.unwrap_or_else(|_| Err(io::Error::other("timed out while starting")))
            }
            Some(message) = self.messages.join_next() => {
                Err(io::Error::other(format!("exited with \"{}\"", message.unwrap_or_default())))
            }
        };
        if result.is_err() {
            // Waiting closes the standard input.
            let _ = timeout(START_TIMEOUT, self.watchdog.wait()).await;
        }
        result
    }
}

/// Whether the process is in another user namespace than the agent.
fn has_own_users(process: u32) -> io::Result<bool> {
    let inode = |path: &str| std::fs::metadata(path).map(|namespace| namespace.ino());
    Ok(inode(&format!("/proc/{process}/ns/user"))? != inode("/proc/self/ns/user")?)
}

/// Reads until the stack exits, and returns the last two lines, which hold the cause of a failure.
async fn last_message(output: ChildStderr) -> String {
    let (mut lines, mut last) = (BufReader::new(output).split(b'\n'), <[String; 2]>::default());
    while let Ok(Some(line)) = lines.next_segment().await {
        last.swap(0, 1);
        last[1] = String::from_utf8_lossy(&line).into_owned();
    }
    last.join(" ").trim().to_owned()
}
