//! The supervisor, a small process between the agent and a job's processes.
//!
//! Each slot has one supervisor, which is reused across jobs. It is the agent's own binary,
//! re-executed with a hidden subcommand (see [`crate::hidden_main`]). The supervisor kills the
//! job's processes when its pipe to the agent closes, and freezes them when the lease expires.

mod event_loop;
mod lease_clock;
mod lease_handle;
mod output_order;
mod process_setup;
mod protocol;
mod reaper;
mod report_router;
mod running_command;
mod stderr_log;
mod syscalls;

use std::fmt;
use std::io;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::process::Child;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use crate::util::clock::boottime_ms;
pub use lease_handle::LeaseHandle;
use protocol::{Report, Request};
use report_router::ReportReceiver;

use crate::exec::isolation::{Failure, Namespaces, Spec};
pub use crate::exec::limits::SUB_COMMAND;
use crate::exec::limits::{Confinement, GROUP_FLAG, GuardedSlot, KillDetector, SlotCgroup, Watch};
use crate::process::{Command, Exit, Leftovers, OutputSink, SupervisorError};
use crate::util::clock::sleep_until;

/// Supervisor flag that keeps child processes from gaining privileges, for example through set-uid
/// binaries.
const RESTRICT_FLAG: &str = "--no-new-privileges";

/// Supervisor flag that means that its jobs share the agent's memory limit.
const SHARES_MEMORY_FLAG: &str = "--shares-memory";

/// Supervisor flag that sets the process limit of the job's user.
const PROCESSES_FLAG: &str = "--processes=";

/// How long an unterminated line of output is held back before it is displayed.
const OPEN_LINE_WAIT: Duration = Duration::from_millis(250);
/// Supervisor flag that names the UID dedicated to the supervisor's jobs.
const USER_FLAG: &str = "--user=";

/// Timeout for the supervisor to end a job or to exit, in milliseconds. It exceeds the supervisor's
/// own wait for killed processes, even on a stalled machine. A supervisor that takes longer has
/// probably been suspended.
const END_MS_MAX: u64 = 60_000;

/// How long to wait for a container's supervisor to report the exit of a process that was told to
/// stop. The timeout is needed because a hung container engine forwards no messages. It exceeds the
/// process's grace period.
const SILENCE_MAX: Duration = Duration::from_secs(25);

/// Entry point of the supervisor's hidden subcommand.
pub(crate) fn main(arguments: &[std::ffi::OsString]) -> ExitCode {
    let mut options = process_setup::Options::default();
    for argument in arguments.iter().filter_map(|argument| argument.to_str()) {
        if argument == RESTRICT_FLAG {
            options.restrict = true;
        } else if argument == SHARES_MEMORY_FLAG {
            options.shares_memory = true;
        } else if let Some(path) = argument.strip_prefix(GROUP_FLAG) {
            options.groups.push(path.into());
        } else if let Some(number) = argument.strip_prefix(PROCESSES_FLAG) {
            options.processes = number.parse().ok();
        } else if let Some(number) = argument.strip_prefix(USER_FLAG) {
            options.user = number.parse().ok();
        }
    }
    event_loop::main(&options)
}

/// The stream on which a supervisor receives requests.
pub(crate) type RequestWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// The stream on which a supervisor sends reports.
pub(crate) type ReportReader = Box<dyn AsyncRead + Send + Unpin>;

/// The agent's handle to a supervisor process. Dropping it kills the supervised processes.
pub struct Supervisor {
    /// The child process. `None` if the supervisor is process 1 of a container, or if another
    /// handle owns it.
    process: Option<Child>,
    _stderr: Option<stderr_log::StderrLog>,
    /// The supervisor's process ID on this machine.
    id: Option<u32>,
    lease: LeaseHandle,
    reports: ReportReceiver,
    /// Whether a process, which may be the job's init, has been started since the last job ended.
    ran: bool,
    /// Whether a process of the job had access to the job's directories.
    accessed_workspace: bool,
    /// Whether no processes remained when the last command exited.
    is_empty: bool,
    /// Whether other handles may run commands for the job; see [`Supervisor::concurrent_handle`].
    is_shared: bool,
    /// The cgroup of the supervised processes.
    group: Option<SlotCgroup>,
    /// Set if the memory guard watches the supervised processes.
    guarded: Option<GuardedSlot>,
    /// Set from a job's first command until the job ends, if the memory guard runs.
    watch: Option<Watch>,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("process", &self.process).finish_non_exhaustive()
    }
}

impl Supervisor {
    /// Starts a supervisor process. `program` is the command that re-executes this binary, without
    /// the subcommand. `environment` holds variables that identify the supervisor.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Start`] if the program is missing or not executable.
    pub fn start(
        program: &[String],
        environment: &[(String, String)],
        confinement: &Confinement,
    ) -> Result<Self, SupervisorError> {
        let failed = |source| SupervisorError::Start { program: program.join(" "), source };
        let (name, arguments) = program
            .split_first()
            .ok_or_else(|| failed(io::Error::from(io::ErrorKind::InvalidInput)))?;
        let mut process = tokio::process::Command::new(name)
            .args(arguments)
            .arg(SUB_COMMAND)
            .args(confinement.restrict.then_some(RESTRICT_FLAG))
            .args(confinement.guarded.is_some().then_some(SHARES_MEMORY_FLAG))
            .args(confinement.processes.map(|number| format!("{PROCESSES_FLAG}{number}")))
            .args(confinement.user.map(|user| format!("{USER_FLAG}{user}")))
            .args(confinement.group.iter().flat_map(SlotCgroup::arguments))
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let orders = process.stdin.take().expect("standard input was asked to be a pipe");
        let reports = process.stdout.take().expect("standard output was asked to be a pipe");
        let supervisor = Self::from_streams(Box::new(orders), Box::new(reports));
        supervisor.lease.mark_idle();
        let (id, group) = (process.id(), confinement.group.clone());
        let _stderr = process.stderr.take().map(stderr_log::StderrLog);
        let guarded = confinement.guarded.clone();
        Ok(Self { process: Some(process), _stderr, id, group, guarded, ..supervisor })
    }

    /// Creates a handle to a supervisor that is already running. The supervisor exits when `orders`
    /// is closed.
    pub(crate) fn from_streams(orders: RequestWriter, reports: ReportReader) -> Self {
        let lease = LeaseHandle::new(orders);
        Self {
            process: None,
            _stderr: None,
            id: None,
            lease,
            reports: ReportReceiver::new(reports),
            ran: false,
            accessed_workspace: false,
            is_empty: false,
            is_shared: false,
            group: None,
            guarded: None,
            watch: None,
        }
    }

    /// Records the cgroup of a supervisor that was placed in it by a container engine.
    pub(crate) fn set_cgroup(&mut self, group: Option<SlotCgroup>) {
        self.group = group;
    }

    /// Returns a second handle that can run commands under the same supervisor concurrently.
    ///
    /// # Errors
    ///
    /// The supervisor has exited.
    pub(crate) async fn concurrent_handle(&mut self) -> Result<Self, SupervisorError> {
        let ear = self.reports.for_new_command();
        self.is_shared = true;
        self.watch_memory();
        (self.ran, self.accessed_workspace) = (true, true);
        // Deliver the lease deadline before the other handle's first command.
        self.lease.send_encoded(&[]).await?;
        Ok(Self {
            process: None,
            _stderr: None,
            id: self.id,
            lease: self.lease.clone(),
            reports: ear,
            ran: true,
            accessed_workspace: true,
            is_empty: false,
            is_shared: true,
            group: self.group.clone(),
            guarded: self.guarded.clone(),
            watch: None,
        })
    }

    /// Makes the memory guard watch the job's processes. Only the handle that owns the supervisor
    /// process does so.
    fn watch_memory(&mut self) {
        if let (None, Some(guarded), Some(process)) = (&self.watch, &self.guarded, &self.process) {
            self.watch = process.id().map(|id| guarded.watch(id));
        }
    }

    /// Waits until the supervisor has processed all earlier requests.
    pub(crate) async fn sync(&mut self) -> Result<(), SupervisorError> {
        self.ran = true;
        self.end_job().await.map(drop)
    }

    /// Creates namespaces in which all commands run until [`Self::end_job`]. Call this before the
    /// job's first command.
    ///
    /// # Errors
    ///
    /// The inner error means that the namespaces cannot be created. The supervisor is then still
    /// usable.
    pub async fn isolate(
        &mut self,
        spec: Spec,
    ) -> Result<Result<Namespaces, Failure>, SupervisorError> {
        self.lease.send(&Request::Isolate(Box::new(spec.clone()))).await?;
        let report = tokio::time::timeout(Duration::from_millis(END_MS_MAX), self.reports.next());
        let started = match report.await.map_err(io::Error::from)?? {
            Report::Isolated(Ok(started)) => started,
            Report::Isolated(Err(failure)) => return Ok(Err(failure)),
            _ => return Err(protocol_error("another report instead of the job's namespaces")),
        };
        (self.ran, self.is_empty) = (true, true);
        Ok(Ok(Namespaces::open(&spec, started.init, started.overlays)?))
    }

    /// Returns a handle for updating the lease while a command runs.
    pub fn lease(&self) -> LeaseHandle {
        self.lease.clone()
    }

    /// Returns the supervisor's process ID, or `None` if it runs in a container.
    pub fn id(&self) -> Option<u32> {
        self.id
    }

    /// Whether a process of the job had access to the job's directories.
    pub fn has_accessed_workspace(&self) -> bool {
        self.accessed_workspace
    }

    /// Whether the job is known to have no remaining processes on this machine.
    pub(crate) fn has_left_nothing(&self) -> bool {
        self.process.is_some() && (!self.ran || self.is_empty && !self.is_shared)
    }

    /// Runs a command to completion. Processes that it leaves behind keep running until
    /// [`Self::end_job`].
    ///
    /// Cancellation sends SIGINT, then SIGTERM and SIGKILL, each after a grace period, and still
    /// waits for the exit. If this future is dropped, the supervisor must be dropped too.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::NotStarted`] if the program is missing or not executable. After any other
    /// error, the supervisor is unusable and its processes are gone.
    pub async fn run(
        &mut self,
        command: Command,
        output: &mut dyn OutputSink,
        cancel: &CancellationToken,
    ) -> Result<Exit, SupervisorError> {
        self.is_empty = false;
        if cancel.is_cancelled() {
            return Ok(Exit { cancelled: true, ..Exit::default() });
        }
        let program = command.argv.first().cloned().unwrap_or_default();
        let timeout = command.timeout.filter(|_| self.id.is_none());
        let mut silent_at = timeout.map(|timeout| Instant::now() + timeout + SILENCE_MAX);
        let mut frozen = self.lease.frozen();
        let mut ear = self.reports.for_new_command();
        let line = ear.command_id;
        let order = Request::Run(line, command).encode();
        if order.len() > protocol::FRAME_BYTES_MAX {
            let reason = "its arguments and environment are too large".to_owned();
            return Err(SupervisorError::NotStarted { program, reason });
        }
        self.accessed_workspace = true;
        self.ran = true;
        let kills = KillDetector::new(self.group.as_ref(), self.guarded.as_ref());
        self.watch_memory();
        let refused = self.group.as_ref().map_or(0, SlotCgroup::refused_processes);
        self.lease.send_encoded(&order).await?;
        let was_alone = ear.is_alone();
        let mut told = false;
        let (mut show_at, mut is_flushed) = (None, true);
        loop {
            let report = tokio::select! {
                report = ear.next() => report?,
                () = cancel.cancelled(), if !told => {
                    told = true;
                    if self.id.is_none() {
                        silent_at = Some(Instant::now() + SILENCE_MAX);
                    }
                    self.lease.send(&Request::Cancel(line)).await?;
                    continue;
                }
                () = sleep_until(silent_at) => {
                    // Time that the job spent frozen by an expired lease does not count against the
                    // timeout.
                    let more = self.lease.frozen().saturating_sub(frozen);
                    if told || more.is_zero() {
                        return Err(io::Error::from(io::ErrorKind::TimedOut).into());
                    }
                    frozen += more;
                    silent_at = Some(Instant::now() + more);
                    continue;
                }
                () = sleep_until(show_at), if is_flushed => {
                    show_at = None;
                    output.show_open_lines();
                    continue;
                }
            };
            is_flushed = !matches!(report, Report::Output(..));
            match report {
                Report::Output(_, stream, bytes) => {
                    output.write(stream, &bytes);
                    show_at.get_or_insert_with(|| Instant::now() + OPEN_LINE_WAIT);
                }
                Report::Flush(_) => output.flush(),
                Report::NothingLeft(_) => self.is_empty = true,
                Report::Exited(_, exit) => {
                    output.flush();
                    let is_alone = was_alone && ear.is_alone();
                    let out_of_memory = kills.finish(&exit, is_alone);
                    let group = self.group.as_ref().filter(|_| is_alone);
                    let group = group.filter(|group| group.refused_processes() > refused);
                    let out_of_processes = group.map(SlotCgroup::processes);
                    return Ok(Exit { out_of_memory, out_of_processes, ..exit });
                }
                Report::NotStarted(_, why) => {
                    let protocol::NotStarted { program, reason } = why;
                    return Err(SupervisorError::NotStarted { program, reason });
                }
                Report::JobEnded(_) | Report::Isolated(_) | Report::Frozen | Report::Thawed => {
                    return Err(protocol_error("a job-level report while a command was running"));
                }
            }
        }
    }

    /// Kills the job's remaining processes, clears the lease, and returns what was left running.
    ///
    /// # Errors
    ///
    /// The supervisor has exited or does not respond. Some processes may then survive.
    pub async fn end_job(&mut self) -> Result<Leftovers, SupervisorError> {
        self.accessed_workspace = false;
        // The job's remaining processes count toward its memory until they are gone.
        let _watch = self.watch.take();
        if !self.ran {
            // There is nothing to kill, so do not wait for a response.
            self.lease.deadline(0).await?;
            return Ok(Leftovers::default());
        }
        let is_known = self.has_left_nothing();
        self.lease.send(if is_known { &Request::EndJobSilently } else { &Request::EndJob }).await?;
        // Clear the deadline. It may be unlimited, and the next job's containers must not inherit
        // it.
        self.lease.forget();
        let silent = |_| SupervisorError::from(io::Error::from(io::ErrorKind::TimedOut));
        let left = match is_known {
            true => Leftovers::default(),
            false => {
                let ended =
                    tokio::time::timeout(Duration::from_millis(END_MS_MAX), self.job_ended());
                ended.await.map_err(silent)??
            }
        };
        (self.ran, self.is_empty, self.is_shared) = (false, false, false);
        self.lease.mark_idle();
        Ok(left)
    }

    /// Ends a job that [has left nothing](Self::has_left_nothing), and keeps its namespaces for the
    /// next job.
    pub(crate) async fn end_job_keeping_namespaces(&mut self) -> Result<(), SupervisorError> {
        (self.accessed_workspace, self.watch) = (false, None);
        self.lease.send(&Request::KeepNamespaces).await?;
        self.lease.forget();
        self.lease.mark_idle();
        Ok(())
    }

    async fn job_ended(&mut self) -> Result<Leftovers, SupervisorError> {
        loop {
            if let Report::JobEnded(left) = self.reports.next().await? {
                return Ok(left);
            }
        }
    }

    /// Stops the supervisor and all its processes, and waits for it to exit.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if waiting for the exit fails.
    pub async fn stop(mut self) -> Result<(), SupervisorError> {
        self.watch = None;
        let orders = self.lease.requests.lock().await.take();
        let wait = Duration::from_millis(END_MS_MAX);
        let Some(mut process) = self.process else {
            let ended = async {
                if let Some(mut orders) = orders {
                    orders.shutdown().await?;
                }
                self.reports.end().await;
                Ok::<_, io::Error>(())
            };
            return match tokio::time::timeout(SILENCE_MAX, ended).await {
                Ok(ended) => Ok(ended?),
                Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            };
        };
        drop((orders, self.reports));
        match tokio::time::timeout(wait, process.wait()).await {
            Ok(ended) => drop(ended?),
            Err(_) => process.kill().await?,
        }
        Ok(())
    }
}

fn protocol_error(what: &str) -> SupervisorError {
    SupervisorError::Protocol { what: what.to_owned() }
}
