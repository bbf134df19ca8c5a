//! Compares the TCP throughput out of a job with the throughput out of its host.
//!
//! Both send with the same command to a server in another network namespace. The server times each
//! transfer, so the figures exclude the start of the job.

use std::io::{self, Read as _};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{enter_new_network, ip, output};
use crate::report;

const SAMPLES: usize = 7;
const TRANSFER_MIB: usize = 4_096;

/// Addresses from a range that is reserved for documentation.
const HOST_ADDRESS: &str = "198.51.100.1";
const SERVER_ADDRESS: &str = "198.51.100.2";

/// The UID and GID of `nobody`, whose jobs need a user-mode network stack.
const NOBODY: u32 = 65_534;

/// Timeout for a sender to connect, and for each read.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// Prints the throughput of `stead run` as root, and as an unprivileged user if that user's jobs
/// get their own network.
pub(super) fn measure(stead: &Path, scratch: &Path, server: &Server) -> anyhow::Result<()> {
    // The job's network ends with the job, so `cat` waits until the server has received everything
    // and closes the connection.
    let script = format!(
        "exec 3<>/dev/tcp/{SERVER_ADDRESS}/{}; dd if=/dev/zero bs=1M count={TRANSFER_MIB} >&3; cat <&3",
        server.0.local_addr()?.port()
    );
    for uid in [0, NOBODY] {
        let project = Project::create(stead, scratch, uid, &script)?;
        let network = project.job_network()?;
        let Some((backend, _)) = network["found"].as_str().and_then(|it| it.split_once(':')) else {
            let figures = json!({ "uid": uid, "skipped": network["missing"] });
            report::print("job_tcp_throughput", &figures);
            continue;
        };
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..SAMPLES {
            times[0].push(server.time_transfer(project.stead().arg("run"))?);
            times[1].push(server.time_transfer(Command::new("bash").args(["-c", &script]))?);
        }
        let [job, host] = times
            .map(|mut all| TRANSFER_MIB as f64 / report::percentile(&mut all, 0.5).as_secs_f64());
        let figures = json!({
            "uid": uid,
            "backend": backend,
            "job_mib_per_s": job.round(),
            "host_mib_per_s": host.round(),
            "ratio_to_host": report::rounded(job / host),
            "budget_ratio": (uid == 0).then_some(0.8),
        });
        report::print("job_tcp_throughput", &figures);
    }
    Ok(())
}

/// A listening socket in its own network namespace, which exists as long as the socket does.
pub(super) struct Server(TcpListener);

impl Server {
    /// Creates the server's namespace, and makes it the default gateway of this thread's namespace.
    pub(super) fn start() -> anyhow::Result<Self> {
        let host = nix::unistd::gettid();
        let listen = std::thread::spawn(move || -> anyhow::Result<TcpListener> {
            enter_new_network()?;
            ip(&format!("link add server type veth peer name uplink netns {host}"))?;
            ip(&format!("address add {SERVER_ADDRESS}/24 dev server"))?;
            ip("link set server up")?;
            Ok(TcpListener::bind((SERVER_ADDRESS, 0))?)
        });
        let listener = listen.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        // On Linux, this timeout applies to `accept`, and accepted sockets inherit it.
        let timeout = nix::sys::time::TimeVal::new(TRANSFER_TIMEOUT.as_secs().try_into()?, 0);
        nix::sys::socket::setsockopt(
            &listener,
            nix::sys::socket::sockopt::ReceiveTimeout,
            &timeout,
        )?;
        ip(&format!("address add {HOST_ADDRESS}/24 dev uplink"))?;
        ip("link set uplink up")?;
        ip(&format!("route add default via {SERVER_ADDRESS}"))?;
        Ok(Self(listener))
    }

    /// Runs `sender`, and returns the time from its connection to its last byte.
    fn time_transfer(&self, sender: &mut Command) -> anyhow::Result<Duration> {
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| self.receive());
            output(sender)?;
            let time = receiver.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            time.context("the server did not receive the whole transfer")
        })
    }

    fn receive(&self) -> io::Result<Duration> {
        let (mut stream, _) = self.0.accept()?;
        let mut buffer = vec![0; 1 << 20];
        let start = Instant::now();
        (0..TRANSFER_MIB).try_for_each(|_| stream.read_exact(&mut buffer))?;
        Ok(start.elapsed())
    }
}

/// A directory with one workflow, which is also the home directory of the user who runs it.
struct Project<'a> {
    stead: &'a Path,
    dir: PathBuf,
    uid: u32,
}

impl<'a> Project<'a> {
    fn create(stead: &'a Path, scratch: &Path, uid: u32, script: &str) -> anyhow::Result<Self> {
        let dir = scratch.join(format!("throughput-{uid}"));
        let workflows = dir.join("project/.github/workflows");
        std::fs::create_dir_all(&workflows)?;
        let job = json!({"runs-on": "ubuntu-latest", "steps": [{"run": script}]});
        let workflow = json!({"on": "push", "jobs": {"send": job}});
        std::fs::write(workflows.join("ci.yml"), workflow.to_string())?;
        output(Command::new("chown").arg("-R").arg(format!("{uid}:{uid}")).arg(&dir))?;
        Ok(Self { stead, dir, uid })
    }

    fn stead(&self) -> Command {
        let mut command = Command::new(self.stead);
        command.uid(self.uid).gid(self.uid).current_dir(self.dir.join("project")).env_clear();
        command.env("HOME", &self.dir).env("PATH", std::env::var_os("PATH").unwrap_or_default());
        // The job needs no container engine.
        command.env("DOCKER_HOST", format!("unix://{}/no-engine", self.dir.display()));
        command
    }

    /// Returns the finding of `stead doctor` about the networks of this user's jobs.
    fn job_network(&self) -> anyhow::Result<Value> {
        let report: Value =
            serde_json::from_slice(&output(self.stead().args(["doctor", "--json"]))?)?;
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let network = findings.find(|finding| finding["name"] == "job network");
        network.cloned().context("`stead doctor` does not report the job network")
    }
}
