//! A test farm of real processes that communicate over a Unix socket, and helpers for killing
//! processes and waiting for conditions.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::job_isolation::HostAccess;
use crate::network_namespaces::Network;

/// Timeout for any condition. It exists only to end a test that hangs, so it allows for a loaded
/// machine that is ten times slower than an idle one.
pub const WAIT_MAX: Duration = Duration::from_secs(300);
/// Minimum interval between polls of a condition.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Number of lines printed from the end of each log when a test fails.
const FAILED_LINES_MAX: usize = 20;

/// How long the CPUs must be mostly idle before the machine counts as idle.
const IDLE_FOR: Duration = Duration::from_millis(500);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(3_600);

/// Log filter for processes in network namespaces. It adds leader changes and agent connections to
/// the log.
const LOG_IN_NETWORK: &str = "warn,steading_coordinator::scheduler::effects=info,steading_agent::cluster=info,steading_agent::session=info";

/// Keeps an agent from fetching actions from GitHub. Earlier `--actions` options still apply.
const NO_FURTHER_ACTIONS: &str = "--actions=none";

/// A temporary directory for the data, sockets and logs of a test's processes.
#[derive(Debug)]
pub struct Farm {
    stead: PathBuf,
    dir: tempfile::TempDir,
    /// If set, each process runs in its own namespace of this network.
    network: Option<Network>,
    host_access: Mutex<HostAccess>,
}

/// A child process that is killed with SIGKILL when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
}

impl Farm {
    /// Creates a farm that uses the binary `stead`. No processes are started.
    pub fn new(stead: &str) -> Self {
        // The directory cannot be under `target/`, because Unix socket paths are limited in length.
        // For root it is neither in `/tmp`, which jobs replace, nor in `/var`, which every agent
        // inspects and copies into the root of each job.
        let above = match nix::unistd::geteuid().is_root() && Path::new("/srv").is_dir() {
            true => PathBuf::from("/srv"),
            false => std::env::temp_dir(),
        };
        let dir = tempfile::Builder::new().prefix("steading-").tempdir_in(above);
        let dir = dir.expect("make a folder");
        let open = std::fs::Permissions::from_mode(0o777);
        std::fs::set_permissions(dir.path(), open).expect("open the folder to jobs");
        let host_access = HostAccess { directories: vec![dir.path().into()], ..Default::default() };
        Self { stead: stead.into(), dir, network: None, host_access: Mutex::new(host_access) }
    }

    /// Like `new`, but runs each process in a network namespace with the process's name. CLI
    /// commands run in the namespace `client`.
    pub fn in_network(stead: &str, network: Network) -> Self {
        let mut farm = Self::new(stead);
        farm.network = Some(network);
        farm
    }

    /// Returns the test network, if the farm has one.
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// Returns the farm's temporary directory, in which tests and jobs may create files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Creates an empty file that jobs can write to regardless of their user.
    pub fn shared_file(&self, name: &str) {
        let path = self.dir().join(name);
        File::options().create(true).append(true).open(&path).expect("make a file");
        let open = std::fs::Permissions::from_mode(0o666);
        std::fs::set_permissions(&path, open).expect("open the file to jobs");
    }

    /// Makes another directory visible to the jobs of agents that start later.
    pub fn share_directory(&self, directory: &Path) {
        self.host_access().directories.push(directory.into());
    }

    /// Forwards a port of `127.0.0.1` to the jobs of agents that start later.
    pub fn forward_port(&self, port: u16) {
        self.host_access().ports.push(port);
    }

    /// Runs the jobs of agents that start later in the host's network.
    pub fn share_network(&self) {
        self.host_access().shares_network = true;
    }

    /// Returns the options that give an agent's jobs the shared directories and ports, and that keep
    /// the agent away from GitHub. [`Farm::spawn`] adds them, so they are needed only for agents that
    /// start in another way. They must follow a test's own `--actions`.
    pub fn agent_options(&self) -> Vec<OsString> {
        let mut options = self.host_access().agent_options(&self.stead);
        options.push(NO_FURTHER_ACTIONS.into());
        options
    }

    fn host_access(&self) -> MutexGuard<'_, HostAccess> {
        self.host_access.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the path of the `stead` binary under test.
    pub fn program(&self) -> &Path {
        &self.stead
    }

    /// The coordinator's endpoint.
    pub fn endpoint(&self) -> String {
        format!("unix:{}", self.dir().join("s").display())
    }

    /// Starts the coordinator and waits until it listens. A restarted coordinator keeps its data.
    pub fn coordinator(&self) -> Process {
        let listen = self.endpoint();
        let process = self.start(
            "coordinator",
            &["coordinator", "--data-dir", "coordinator", "--listen", &listen],
        );
        let socket = self.dir().join("s");
        wait_for("the coordinator's socket", || {
            std::os::unix::net::UnixStream::connect(&socket).is_ok()
        });
        process
    }

    /// Starts the agent `name`. A restarted agent keeps its data.
    pub fn agent(&self, name: &str) -> Process {
        let endpoint = self.endpoint();
        self.start(
            name,
            &[
                "agent",
                "--coordinator",
                &endpoint,
                "--data-dir",
                name,
                "--name",
                name,
                "--slots",
                "2",
            ],
        )
    }

    /// Creates a project directory with the given workflow and files.
    pub fn project(&self, name: &str, pipeline: &str, files: &[(&str, &str)]) -> PathBuf {
        let dir = self.dir().join(name);
        let pipelines = dir.join(".steading/pipelines");
        std::fs::create_dir_all(&pipelines).expect("make the project");
        std::fs::write(pipelines.join("main.yml"), pipeline).expect("write the pipeline");
        for (path, text) in files {
            let file = dir.join(path);
            std::fs::create_dir_all(file.parent().unwrap_or(&dir)).expect("make its folder");
            std::fs::write(file, text).expect("write a file");
        }
        dir
    }

    /// Starts `stead submit --wait --json` in the background.
    pub fn submit(&self, project: &Path) -> Process {
        let endpoint = self.endpoint();
        let project = project.display().to_string();
        self.spawn(
            "submit",
            &["submit", "--coordinator", &endpoint, "--wait", "--json", &project],
            true,
        )
    }

    /// Runs `stead` with `args` and waits for it to exit.
    pub fn stead(&self, args: &[&str]) -> Output {
        self.command("client", &self.stead, args).output().expect("stead runs")
    }

    /// Returns the log of process `name`, including the output of earlier starts.
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir().join(format!("{name}.log"))).unwrap_or_default()
    }

    /// Returns the last lines of the log of process `name`, under a heading.
    pub(crate) fn end_of_log(&self, name: &str) -> String {
        let log = self.log(name);
        let lines = Vec::from_iter(log.lines());
        let end = &lines[lines.len().saturating_sub(FAILED_LINES_MAX)..];
        format!("--- {name}\n{}\n", end.join("\n"))
    }

    fn start(&self, name: &str, args: &[&str]) -> Process {
        self.spawn(name, args, false)
    }

    /// Starts `stead` in the background. If `capture` is set, stdout is kept for
    /// [`Process::finish`]. All other output goes to the log called `name`. An agent that isolates
    /// its jobs also gets [`Farm::agent_options`].
    pub fn spawn(&self, name: &str, args: &[&str], capture: bool) -> Process {
        let mut command = self.command(name, &self.stead, args);
        if matches!(args, ["agent", option, ..] if option.starts_with("--")) {
            match args.windows(2).any(|pair| pair == ["--user", "self"]) {
                true => command.arg(NO_FURTHER_ACTIONS),
                false => command.args(self.agent_options()),
            };
            // Without root, a default agent serves only one project and fetches no commits.
            let has = |command: &Command, option| {
                command.get_args().any(|it| it.to_string_lossy().starts_with(option))
            };
            if !nix::unistd::geteuid().is_root() && !has(&command, "--user") {
                command.arg("--user=self");
                if !has(&command, "--network") {
                    command.arg("--network=own");
                }
            }
        }
        self.start_command(name, command, capture)
    }

    /// Like `spawn`, but runs `program` instead of `stead`.
    pub fn spawn_as(&self, program: &Path, name: &str, args: &[&str], capture: bool) -> Process {
        self.start_command(name, self.command(name, program, args), capture)
    }

    /// Like `spawn`, but runs an arbitrary command.
    pub fn start_command(&self, name: &str, mut command: Command, capture: bool) -> Process {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir().join(format!("{name}.log")))
            .expect("open a log");
        let out =
            if capture { Stdio::piped() } else { log.try_clone().expect("share a log").into() };
        let child = command
            .stdout(out)
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("start {name}: {error}"));
        Process { child, name: name.into() }
    }

    /// Builds a command that runs `program` in the farm's directory, and in the network namespace
    /// `name` if the farm has a network.
    pub fn command(&self, name: &str, program: &Path, args: &[&str]) -> Command {
        let mut command = match &self.network {
            None => Command::new(program),
            Some(network) => network.command(name, program),
        };
        if self.network.is_some() && std::env::var_os("STEADING_LOG").is_none() {
            command.env("STEADING_LOG", LOG_IN_NETWORK);
        }
        command
            .args(args)
            .current_dir(self.dir())
            .env_remove("STEADING_COORDINATOR")
            .env_remove("STEADING_CONTEXT")
            .env("GIT_CEILING_DIRECTORIES", self.dir())
            .stdin(Stdio::null());
        command
    }
}

impl Drop for Farm {
    /// Prints the end of each log if the test failed. The logs are deleted with the directory, and
    /// a rare failure must be diagnosable from the test's output.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let files = std::fs::read_dir(self.dir()).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(files.flat_map(|it| it.file_name().into_string()));
        files.sort();
        for name in files.iter().filter_map(|it| it.strip_suffix(".log")) {
            print!("{}", self.end_of_log(name));
        }
    }
}

impl Process {
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).expect("a process id");
        kill(Pid::from_raw(pid), signal).unwrap_or_else(|error| panic!("{}: {error}", self.name));
    }

    /// Sends SIGTERM and asserts that the process exits successfully.
    pub fn terminate(mut self) {
        self.signal(Signal::SIGTERM);
        let status = self.child.wait().expect("reap");
        assert!(status.success(), "{} did not stop well: {status}", self.name);
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("look at a child").is_none()
    }

    /// Kills the process with SIGKILL and waits until it exits.
    pub fn kill_9(mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("reap");
    }

    /// Waits for the process to exit, and returns its exit code and captured stdout.
    pub fn finish(mut self) -> (Option<i32>, String) {
        use std::io::Read as _;
        let mut text = String::new();
        let name = self.name.clone();
        if let Some(mut out) = self.child.stdout.take() {
            out.read_to_string(&mut text).expect("read the output");
        }
        let status = self.child.wait().unwrap_or_else(|error| panic!("wait for {name}: {error}"));
        (status.code(), text)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Prints a duration, and asserts that it is within the budget if `STEADING_BUDGETS` is set. Set
/// that variable only when a test runs alone, because concurrent tests distort timings.
pub fn within_budget(what: &str, ms: u64, budget_ms: u64) {
    println!("{what}: {ms} ms, of {budget_ms}");
    assert!(ms <= budget_ms || std::env::var_os("STEADING_BUDGETS").is_none(), "{what}");
}

/// Polls until `condition` is true. Panics after `WAIT_MAX`.
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    assert!(poll_until(&mut condition), "waited {WAIT_MAX:?} for {what}");
}

/// Polls until `condition` is true. Returns false after `WAIT_MAX`.
pub fn poll_until(mut condition: impl FnMut() -> bool) -> bool {
    let begun = Instant::now();
    loop {
        let look = Instant::now();
        if condition() {
            return true;
        }
        if begun.elapsed() >= WAIT_MAX {
            return false;
        }
        // Poll expensive conditions less often, because they compete for CPU with the processes
        // under test. Above the minimum interval, the pause is at most an eighth of the time waited
        // so far.
        let pause = (4 * look.elapsed()).min(begun.elapsed() / 8);
        std::thread::park_timeout(pause.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// Waits until the CPUs are at least 90% idle, as they usually are before a user clicks. Call this
/// before a timing measurement, because a browser stays busy for a while after loading a page.
pub fn wait_until_idle() {
    let ticks = || {
        let stat = std::fs::read_to_string("/proc/stat").expect("read /proc/stat");
        let all =
            Vec::from_iter(stat.split_whitespace().skip(1).take(8).flat_map(str::parse::<u64>));
        (all[3], all.iter().sum::<u64>())
    };
    let deadline = Instant::now() + IDLE_WAIT_MAX;
    loop {
        let before = ticks();
        std::thread::park_timeout(IDLE_FOR);
        let after = ticks();
        if (after.0 - before.0) * 10 >= (after.1 - before.1) * 9 {
            return;
        }
        assert!(Instant::now() < deadline, "the machine was never idle");
    }
}

/// Waits until the file has at least `count` complete lines, and returns all of them.
pub fn wait_for_lines(path: &Path, count: usize) -> Vec<String> {
    let mut lines = Vec::new();
    wait_for(&format!("{count} lines in {}", path.display()), || {
        lines = std::fs::read_to_string(path)
            .unwrap_or_default()
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n').map(str::to_owned))
            .collect();
        lines.len() >= count
    });
    lines
}

/// Returns a process's state letter from `/proc`, or `None` if the process does not exist.
pub fn process_state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name in parentheses may contain any character, so split at the last closing
    // parenthesis.
    stat.rsplit_once(") ")?.1.chars().next()
}
