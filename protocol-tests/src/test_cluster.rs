//! A test farm of several coordinators and agents, for tests that kill, pause and replace them.
//! Each is a real process with its own certificate.

use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::sys::ptrace;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde_json::Value;

use crate::port_allocation::unique_loopback_address;
use crate::test_farm::{Farm, Process, wait_for};

/// Number of coordinators in most cluster tests.
pub const COORDINATORS: usize = 3;
/// Number of agents in most cluster tests.
pub const AGENTS: usize = 4;

/// Maximum number of uses of each join token. A wiped node needs another use to rejoin.
const JOINS_MAX: &str = "64";

/// Name of the coordinator thread that writes the Raft log.
const REPLICA_THREAD: &str = "replica";

/// Prefix of the log line in which a coordinator prints its address.
const LISTENING_PREFIX: &str = "listening on https://";

/// Name of the admin's context file, which lists the coordinators. The admin's certificate is
/// stored next to it.
const CONTEXT: &str = "admin.json";

/// Name of the test socket in the data directory of a coordinator that imitates the next release.
/// Connecting to the socket triggers a Raft proposal that only that release supports.
pub const PROBE_SOCKET: &str = "probes.sock";

/// A farm of several coordinators.
#[derive(Debug)]
pub struct Cluster {
    /// The object store directory that the coordinators share. A change affects only coordinators
    /// started afterwards.
    pub object_store: PathBuf,
    /// The address of every coordinator added so far, by coordinator number.
    addresses: Vec<CoordinatorAddress>,
    coordinators: Vec<Option<Process>>,
    agents: Vec<Process>,
    agent_token: String,
    coordinator_token: String,
    /// Creates a coordinator's data directory before its first start.
    make_folder: fn(&Path),
    /// Extra command-line arguments for coordinators.
    arguments: Vec<String>,
    /// Declared last, so that the processes are killed before the farm's directory is deleted.
    farm: Farm,
}

/// A coordinator's address, which stays the same after the coordinator is killed or wiped.
#[derive(Debug)]
struct CoordinatorAddress {
    /// `https://HOST:PORT`.
    endpoint: String,
}

/// A thread of another process, stopped with ptrace until the test's thread exits.
#[derive(Debug)]
pub struct HungThread {
    id: Pid,
}

impl HungThread {
    /// Stops the thread called `name` in `process`.
    fn of(process: u32, name: &str) -> Self {
        let tasks = std::fs::read_dir(format!("/proc/{process}/task")).expect("threads").flatten();
        let mut tasks = tasks.filter_map(|task| task.file_name().to_str()?.parse::<i32>().ok());
        let is_named = |id: &i32| {
            let comm = std::fs::read_to_string(format!("/proc/{process}/task/{id}/comm"));
            comm.is_ok_and(|comm| comm.trim() == name)
        };
        let id = Pid::from_raw(tasks.find(is_named).expect("a thread of this name"));
        ptrace::seize(id, ptrace::Options::empty()).expect("take hold of a thread");
        ptrace::interrupt(id).expect("stop a thread");
        Self { id }
    }

    /// Whether the thread has exited with its process. This call also reaps the thread, and the
    /// process cannot finish exiting until then.
    pub fn has_exited(&self) -> bool {
        let flags = WaitPidFlag::__WALL | WaitPidFlag::WNOHANG;
        matches!(
            waitpid(self.id, Some(flags)),
            Err(_) | Ok(WaitStatus::Exited(..) | WaitStatus::Signaled(..))
        )
    }
}

impl Cluster {
    /// Starts `coordinators` coordinators, waits until they form a cluster, and starts `agents`
    /// agents with `slots` slots each.
    pub fn start(stead: &str, coordinators: usize, agents: usize, slots: usize) -> Self {
        Self::start_in(Farm::new(stead), coordinators, agents, slots)
    }

    /// Like `start`, but uses the directory and optional network of an existing `Farm`.
    pub fn start_in(farm: Farm, coordinators: usize, agents: usize, slots: usize) -> Self {
        let mut cluster = Self::without_agents_in(farm, coordinators, |_| (), &[]);
        cluster.add_agents(agents, slots);
        cluster
    }

    /// Starts `agents` agents with `slots` slots each.
    pub fn add_agents(&mut self, agents: usize, slots: usize) {
        for number in 0..agents {
            let agent = self.start_agent(&format!("a{number}"), slots, &[]);
            self.agents.push(agent);
        }
    }

    /// Starts `coordinators` coordinators and waits until they form a cluster.
    pub fn without_agents(stead: &str, coordinators: usize) -> Self {
        Self::with_data_dirs(stead, coordinators, |_| ())
    }

    /// Like `without_agents`, but calls `make_folder` to create each coordinator's data directory.
    pub fn with_data_dirs(stead: &str, coordinators: usize, make_folder: fn(&Path)) -> Self {
        Self::without_agents_in(Farm::new(stead), coordinators, make_folder, &[])
    }

    /// Like `without_agents`, but uses an existing `Farm` and passes extra `arguments` to each
    /// coordinator.
    pub fn with_arguments(farm: Farm, coordinators: usize, arguments: &[&str]) -> Self {
        Self::without_agents_in(farm, coordinators, |_| (), arguments)
    }

    fn without_agents_in(
        farm: Farm,
        coordinators: usize,
        make_folder: fn(&Path),
        arguments: &[&str],
    ) -> Self {
        let origin = farm.dir().join("origin");
        let mut cluster = Self::first_of(farm, origin, make_folder, arguments);
        for _ in 1..coordinators {
            cluster.add_coordinator();
        }
        cluster.log_in();
        cluster.wait_until_healthy();
        cluster
    }

    /// Starts only the first coordinator and creates join tokens. The coordinator resumes from any
    /// data in the directory `c0`.
    pub fn bootstrap(farm: Farm, origin: PathBuf) -> Self {
        Self::first_of(farm, origin, |_| (), &[])
    }

    fn first_of(farm: Farm, origin: PathBuf, make_folder: fn(&Path), arguments: &[&str]) -> Self {
        let mut cluster = Self {
            farm,
            object_store: origin,
            addresses: Vec::new(),
            coordinators: Vec::new(),
            agents: Vec::new(),
            agent_token: String::new(),
            coordinator_token: String::new(),
            make_folder,
            arguments: arguments.iter().map(|&it| it.to_owned()).collect(),
        };
        cluster.add_coordinator();
        cluster.make_tokens();
        cluster
    }

    /// Creates new join tokens for the agents and coordinators that start later.
    pub fn make_tokens(&mut self) {
        let uses = ["--uses", JOINS_MAX, "--ttl", "1d"];
        self.agent_token = self.token(&[&["--role", "agent"], &uses[..]].concat());
        self.coordinator_token = self.token(&[&["--role", "coordinator"], &uses[..]].concat());
    }

    /// Returns the underlying `Farm`, which holds the test's directory and logs.
    pub fn farm(&self) -> &Farm {
        &self.farm
    }

    /// Returns all coordinator endpoints, comma-separated as `--coordinator` expects.
    pub fn endpoints(&self) -> String {
        let all = self.addresses.iter().map(|place| place.endpoint.as_str());
        all.collect::<Vec<_>>().join(",")
    }

    /// Returns a coordinator's endpoint. The port is known only after the coordinator's first
    /// start.
    pub fn endpoint(&self, number: usize) -> String {
        self.addresses[number].endpoint.clone()
    }

    /// Starts an additional coordinator that joins the cluster, and returns its number.
    pub fn add_coordinator(&mut self) -> usize {
        let number = self.reserve_coordinator();
        self.start_coordinator(number);
        number
    }

    /// Allocates an address and a data directory for another coordinator without starting it.
    /// Returns its number.
    pub fn reserve_coordinator(&mut self) -> usize {
        let number = self.addresses.len();
        // Give each coordinator its own IP address, so that no other process takes its port while
        // it is down.
        let network = self.farm.network();
        let address = network
            .map_or_else(unique_loopback_address, |network| network.address(&format!("c{number}")));
        self.addresses.push(CoordinatorAddress { endpoint: format!("https://{address}:0") });
        self.coordinators.push(None);
        (self.make_folder)(&self.data_dir(number));
        number
    }

    /// Assigns a new address to a stopped coordinator for its next start.
    pub fn change_address(&mut self, number: usize) {
        assert!(self.coordinators[number].is_none(), "it runs");
        self.addresses[number].endpoint = format!("https://{}:0", unique_loopback_address());
    }

    /// Starts a coordinator. A restarted coordinator keeps its data and address.
    pub fn start_coordinator(&mut self, number: usize) {
        let program = self.farm.program().to_owned();
        self.start_coordinator_as(number, &program);
    }

    /// Like `start_coordinator`, but runs `program`, such as a binary of another version.
    pub fn start_coordinator_as(&mut self, number: usize, program: &Path) {
        let name = format!("c{number}");
        let before = self.farm.log(&name).matches(LISTENING_PREFIX).count();
        let process = self.spawn_coordinator(number, program);
        self.coordinators[number] = Some(process);
        wait_for(&format!("coordinator {number} to listen"), || {
            self.farm.log(&name).matches(LISTENING_PREFIX).count() > before
        });
        let log = self.farm.log(&name);
        let said = log.lines().rev().find_map(|line| line.strip_prefix(LISTENING_PREFIX));
        self.addresses[number].endpoint = format!("https://{}", said.expect("it said where"));
    }

    /// Starts a coordinator that is expected to exit with an error, and returns its log output.
    pub fn coordinator_fails(&mut self, number: usize, program: &Path) -> String {
        let name = format!("c{number}");
        let before = self.farm.log(&name).len();
        let mut process = self.spawn_coordinator(number, program);
        wait_for(&format!("coordinator {number} to give up"), || !process.is_running());
        let (code, _) = process.finish();
        assert_ne!(code, Some(0), "coordinator {number} ended well");
        self.farm.log(&name).split_off(before)
    }

    fn spawn_coordinator(&self, number: usize, program: &Path) -> Process {
        let name = format!("c{number}");
        let origin = self.object_store.display().to_string();
        let listen = self.addresses[number].endpoint.clone();
        let mut args = vec!["coordinator", "--data-dir", &name, "--listen", &listen];
        args.extend(["--object-store", &origin]);
        args.extend(self.arguments.iter().map(String::as_str));
        let others = self.addresses.iter().enumerate().filter(|(other, _)| *other != number);
        let others: Vec<&str> = others.map(|(_, place)| place.endpoint.as_str()).collect();
        let join = others.join(",");
        if !others.is_empty() {
            args.extend(["--join", &join, "--token", &self.coordinator_token]);
        }
        self.farm.spawn_as(program, &name, &args, false)
    }

    /// Restarts the coordinators one at a time with new extra arguments, which also apply to later
    /// starts.
    pub fn restart_with(&mut self, arguments: &[&str]) {
        self.arguments = arguments.iter().map(|&it| it.to_owned()).collect();
        for number in 0..self.addresses.len() {
            self.terminate(number);
            self.start_coordinator(number);
            self.wait_until_healthy();
        }
    }

    /// Returns a coordinator's data directory.
    pub fn data_dir(&self, number: usize) -> PathBuf {
        self.farm.dir().join(format!("c{number}"))
    }

    /// Kills a coordinator with SIGKILL.
    pub fn kill_9(&mut self, number: usize) {
        self.coordinators[number].take().expect("it runs").kill_9();
    }

    /// Sends SIGTERM to a coordinator and waits until it exits.
    pub fn terminate(&mut self, number: usize) {
        self.coordinators[number].take().expect("it runs").terminate();
    }

    pub fn signal(&self, number: usize, signal: Signal) {
        self.coordinators[number].as_ref().expect("it runs").signal(signal);
    }

    /// Stops the coordinator's Raft log thread, to simulate a disk write that never completes. The
    /// other threads keep running.
    pub fn hang(&self, number: usize) -> HungThread {
        let process = self.coordinators[number].as_ref().expect("it runs");
        HungThread::of(process.pid(), REPLICA_THREAD)
    }

    /// Returns the peak resident memory of a running coordinator, in bytes.
    pub fn peak_memory(&self, number: usize) -> u64 {
        let process = self.coordinators[number].as_ref().expect("it runs").pid();
        let status = std::fs::read_to_string(format!("/proc/{process}/status"));
        let status = status.expect("read what it uses");
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = peak.and_then(|text| text.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        kib.expect("its peak") << 10
    }

    pub fn is_running(&mut self, number: usize) -> bool {
        self.coordinators[number].as_mut().is_some_and(Process::is_running)
    }

    /// Deletes the data directory of a stopped coordinator.
    pub fn wipe(&mut self, number: usize) {
        assert!(self.coordinators[number].is_none(), "it runs");
        let folder = self.data_dir(number);
        std::fs::remove_dir_all(folder).expect("wipe the folder");
    }

    /// Waits until there is a leader, and returns its coordinator number.
    pub fn leader(&self) -> usize {
        let mut leader = None;
        wait_for("a leader", || {
            let status = self.status();
            let member = status["members"].as_array().into_iter().flatten();
            let found = member.clone().find(|member| member["leader"] == true);
            leader = found.and_then(|member| self.number(member["endpoint"].as_str()?));
            leader.is_some()
        });
        leader.expect("waited for it")
    }

    /// Waits until every running coordinator is a voter and has caught up with the leader.
    pub fn wait_until_healthy(&self) {
        let count = self.coordinators.iter().flatten().count();
        let mut last = Value::Null;
        wait_for(&format!("{count} voters"), || {
            last = self.status();
            let members = last["members"].as_array().into_iter().flatten();
            let voters = members.filter(|member| {
                let votes = member["role"] == "voter" || member["role"] == "leader";
                let known = member["leader"] == true || member["active"] == true;
                votes && known && member["lag"].as_u64().is_some_and(|lag| lag < 100)
            });
            voters.count() == count && last["joint"] == false
        });
    }

    /// Returns a coordinator's entry in the cluster status, or null if it is not a current member.
    pub fn member(&self, number: usize) -> Value {
        let status = self.status();
        let members = status["members"].as_array().into_iter().flatten();
        let mut members = members.filter(|member| member["removed"] != true);
        let endpoint = self.addresses[number].endpoint.as_str();
        let found = members.find(|member| member["endpoint"] == endpoint);
        found.cloned().unwrap_or(Value::Null)
    }

    /// Returns the output of `stead cluster status --json`. The output contains only `error` if no
    /// coordinator responds.
    pub fn status(&self) -> Value {
        let out = self.stead(&["cluster", "status", "--json"]);
        serde_json::from_str(&out).unwrap_or(Value::Null)
    }

    /// Runs `stead` as an admin and returns its stdout.
    pub fn stead(&self, args: &[&str]) -> String {
        String::from_utf8_lossy(&self.output(args).stdout).into_owned()
    }

    /// Runs `stead` as an admin and returns its exit status and output.
    pub fn output(&self, args: &[&str]) -> Output {
        self.farm.stead(&[args, &["--context", CONTEXT]].concat())
    }

    /// Builds a `stead` command that runs as an admin, for use on another thread.
    pub fn command(&self, args: &[&str]) -> Command {
        self.farm.command("client", self.farm.program(), &[args, &["--context", CONTEXT]].concat())
    }

    /// Starts `stead` as an admin in the background. If `capture` is set, stdout is captured
    /// instead of logged.
    pub fn spawn(&self, name: &str, args: &[&str], capture: bool) -> Process {
        self.farm.spawn(name, &[args, &["--context", CONTEXT]].concat(), capture)
    }

    /// Submits the workflow in `project` and returns the name of the run.
    pub fn submit(&self, project: &Path) -> String {
        let project = project.display().to_string();
        let out = self.output(&["submit", &project]);
        let run = String::from_utf8_lossy(&out.stdout).trim().to_owned();
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(run.starts_with("run-"), "`{run}` {said}\n{}", self.logs());
        run
    }

    /// Starts `stead watch --json` in the background, and waits until it has found the run.
    pub fn watch(&self, run: &str) -> Process {
        let watch = self.spawn("watch", &["watch", run, "--json"], true);
        wait_for("the watch to know its run", || self.farm.log("watch").contains(run));
        watch
    }

    /// Starts an agent with the extra arguments `more`. A restarted agent keeps its data.
    pub fn start_agent(&self, name: &str, slots: usize, more: &[&str]) -> Process {
        let (endpoints, slots) = (self.endpoints(), slots.to_string());
        let args = ["agent", "--coordinator", &endpoints, "--data-dir", name, "--name", name];
        let own = ["--slots", &slots, "--join", &self.agent_token];
        self.farm.spawn(name, &[&args[..], &own, more].concat(), false)
    }

    /// Returns the agents started with the cluster or by `add_agents`.
    pub fn agents(&mut self) -> &mut Vec<Process> {
        &mut self.agents
    }

    /// Creates a join token through the first coordinator's admin socket.
    pub fn token(&self, words: &[&str]) -> String {
        let socket = format!("unix:{}", self.farm.dir().join("c0/admin.sock").display());
        let create = [&["token", "create", "--coordinator", &socket][..], words].concat();
        let out = self.farm.stead(&create);
        let token = String::from_utf8_lossy(&out.stdout).trim().to_owned();
        assert!(!token.is_empty(), "{}", String::from_utf8_lossy(&out.stderr));
        token
    }

    /// Logs in as an admin and writes a context file that lists the current coordinators.
    pub fn log_in(&self) {
        let token = self.token(&["--role", "admin", "--name", "root"]);
        let endpoints = self.endpoints();
        let args = ["login", "--token", &token, "--coordinator", &endpoints, "--context", CONTEXT];
        let out = self.farm.stead(&args);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }

    /// Makes a coordinator that imitates the next release propose a change that the current release
    /// does not support. Returns the result as text.
    pub fn probe(&self, number: usize) -> String {
        let path = self.data_dir(number).join(PROBE_SOCKET);
        let caller = UnixStream::connect(&path);
        let mut caller = caller.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut text = String::new();
        caller.read_to_string(&mut text).expect("an answer");
        text
    }

    /// Returns the last lines of the coordinator, agent and watch logs.
    pub fn logs(&self) -> String {
        let names = (0..self.addresses.len()).map(|number| format!("c{number}"));
        let names = names.chain((0..self.agents.len()).map(|number| format!("a{number}")));
        names.chain(["watch".to_owned()]).map(|name| self.farm.end_of_log(&name)).collect()
    }

    fn number(&self, endpoint: &str) -> Option<usize> {
        self.addresses.iter().position(|place| place.endpoint == endpoint)
    }
}
