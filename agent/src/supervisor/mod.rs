//! The supervisor: a small process between the agent and a job's processes.
//!
//! One per slot, kept warm. It is this very program, started again under a hidden
//! sub-command ([`crate::hidden_main`]). When the pipe to the agent closes it kills
//! the job's processes; when the lease is over it stops them.

mod clock;
mod end;
mod frames;
pub(crate) mod groups;
mod host;
mod lease;
mod reports;
mod running;
mod start;
mod streams;
mod system;
pub(crate) mod tree;

use std::fmt;
use std::io;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use nix::unistd::geteuid;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::process::Child;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use crate::clock::boottime_ms;
use frames::{Order, Report};
pub use lease::LeaseHandle;
use reports::Ear;
pub(crate) use tree::descendants;

use crate::clock::sleep_until;
pub use crate::limits::SUB_COMMAND;
use crate::limits::{Confinement, GROUP_FLAG, SlotGroup};
use crate::process::{Command, Exit, Leftovers, OutputSink, SupervisorError};
use crate::view::{self, View};

/// After [`SUB_COMMAND`]: nothing that is started may gain privileges (set-uid).
const RESTRICT_FLAG: &str = "--no-new-privileges";

/// Before a number: most processes of the user that its processes run as.
const PROCESSES_FLAG: &str = "--processes=";

/// How long a line may stay open before it is shown without its end.
const OPEN_LINE_WAIT: Duration = Duration::from_millis(250);
/// Before the user id that nobody but its processes runs as.
const USER_FLAG: &str = "--user=";

/// Before a [`View`] as JSON: it only finds out whether that can be had.
const TRY_FLAG: &str = "--try=";

/// How long a supervisor may take to end a job, or itself, milliseconds: longer than it waits
/// for what it killed, on a machine that stands still meanwhile. Somebody stopped it then.
const END_MS_MAX: u64 = 60_000;

/// How long the supervisor of a container may say nothing of a process that should have ended: an
/// engine that hangs passes nothing on. Longer than the process may take.
const SILENCE_MAX: Duration = Duration::from_secs(25);

/// The body of the hidden sub-command.
pub(crate) fn main(arguments: &[std::ffi::OsString]) -> ExitCode {
    let mut options = start::Options::default();
    for argument in arguments.iter().filter_map(|argument| argument.to_str()) {
        if argument == RESTRICT_FLAG {
            options.restrict = true;
        } else if let Some(path) = argument.strip_prefix(GROUP_FLAG) {
            options.groups.push(path.into());
        } else if let Some(number) = argument.strip_prefix(PROCESSES_FLAG) {
            options.processes = number.parse().ok();
        } else if let Some(number) = argument.strip_prefix(USER_FLAG) {
            options.user = number.parse().ok();
        } else if let Some(json) = argument.strip_prefix(TRY_FLAG) {
            return view::attempt(json);
        }
    }
    host::main(&options)
}

/// Finds out whether processes here can be shown this, by trying. Blocks.
///
/// # Errors
///
/// Why not, for people.
pub(crate) fn can_show(program: &[String], view: &View) -> Result<(), String> {
    let (name, arguments) = program.split_first().ok_or("no program to run the check with")?;
    let json = serde_json::to_string(view).map_err(|error| error.to_string())?;
    let tried = std::process::Command::new(name)
        .args(arguments)
        .args([SUB_COMMAND.to_owned(), format!("{TRY_FLAG}{json}")])
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("`{name}`: {error}"))?;
    match tried.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&tried.stderr).trim().to_owned()),
    }
}

/// Where a supervisor is told what to do.
pub(crate) type Orders = Box<dyn AsyncWrite + Send + Unpin>;

/// Where it tells what happens.
pub(crate) type Reports = Box<dyn AsyncRead + Send + Unpin>;

/// The agent's end of one supervisor process. Dropping it kills what runs under it.
pub struct Supervisor {
    /// None: it is process 1 of a container, and ends with its input, or it is another one's.
    process: Option<Child>,
    /// Of the process.
    id: Option<u32>,
    lease: LeaseHandle,
    ear: Ear,
    /// Something was started since the last end of a job.
    ran: bool,
    /// What the job's processes see, where that is not the machine as it is.
    view: Option<View>,
    /// Some process of the job saw that, or the machine as it is.
    seen: bool,
    bound: bool,
    /// Nothing was left when the last process that this ran had ended.
    is_empty: bool,
    /// Others may run something of the job at any time: see [`Supervisor::beside`].
    is_shared: bool,
    /// That its processes are in.
    group: Option<SlotGroup>,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("process", &self.process).finish_non_exhaustive()
    }
}

impl Supervisor {
    /// Starts the process. `program` is how to start this program again, without the
    /// sub-command; `environment` is added to the supervisor's own, to tell it apart.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Start`]: the program is not there or may not be executed.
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
            .args(confinement.processes.map(|number| format!("{PROCESSES_FLAG}{number}")))
            .args(confinement.user.map(|user| format!("{USER_FLAG}{user}")))
            .args(confinement.group.iter().flat_map(SlotGroup::arguments))
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let orders = process.stdin.take().expect("standard input was asked to be a pipe");
        let reports = process.stdout.take().expect("standard output was asked to be a pipe");
        let supervisor = Self::over(Box::new(orders), Box::new(reports));
        supervisor.lease.mark_idle();
        let (id, group) = (process.id(), confinement.group.clone());
        Ok(Self { process: Some(process), id, group, ..supervisor })
    }

    /// One that runs already, and ends when its orders do.
    pub(crate) fn over(orders: Orders, reports: Reports) -> Self {
        let lease = LeaseHandle::new(orders);
        Self {
            process: None,
            id: None,
            lease,
            ear: Ear::new(reports),
            ran: false,
            view: None,
            seen: false,
            bound: false,
            is_empty: false,
            is_shared: false,
            group: None,
        }
    }

    /// It is in this group, though nobody started it there.
    pub(crate) fn held_by(&mut self, group: Option<SlotGroup>) {
        self.group = group;
    }

    /// Another way to run something under the same process, at the same time.
    ///
    /// # Errors
    ///
    /// The process is gone.
    pub(crate) async fn beside(&mut self) -> Result<Self, SupervisorError> {
        let ear = self.ear.another();
        self.is_shared = true;
        self.see();
        let order = self.first_order();
        self.lease.send_encoded(&order).await?;
        Ok(Self {
            process: None,
            id: self.id,
            lease: self.lease.clone(),
            ear,
            ran: true,
            view: None,
            seen: true,
            bound: self.bound,
            is_empty: false,
            is_shared: true,
            group: self.group.clone(),
        })
    }

    /// The job's processes see its folders from now on.
    fn see(&mut self) {
        self.seen = true;
        self.bound |= self.view.is_some() && !geteuid().is_root();
    }

    /// What goes before the first process of a job.
    fn first_order(&mut self) -> Vec<u8> {
        let is_first = !std::mem::replace(&mut self.ran, true);
        let view = self.view.as_ref().filter(|_| is_first);
        view.map(|view| Order::Show(view.clone()).encode()).unwrap_or_default()
    }

    /// Waits until it has done what it was told so far.
    pub(crate) async fn answers(&mut self) -> Result<(), SupervisorError> {
        self.ran = true;
        self.end_job().await.map(drop)
    }

    /// A job without processes, whose mounts the next one gets if it is to see the same.
    ///
    /// # Errors
    ///
    /// They cannot be made: the supervisor is of no more use.
    pub async fn rehearse(&mut self, view: Option<View>) -> Result<(), SupervisorError> {
        self.show(view);
        self.see();
        let orders = [self.first_order(), Order::Enter.encode()].concat();
        self.lease.send_encoded(&orders).await?;
        self.answers().await
    }

    /// To tell about the lease while something runs.
    pub fn lease(&self) -> LeaseHandle {
        self.lease.clone()
    }

    /// Process id of the supervisor, where that is on this machine.
    pub fn id(&self) -> Option<u32> {
        self.id
    }

    /// What the processes of the next job shall see; none: the machine as it is. Made with the
    /// first of them.
    pub fn show(&mut self, view: Option<View>) {
        self.view = view;
    }

    /// Whether a process of the job could see the job's folders: what ran in sandboxes could not.
    pub fn was_seen(&self) -> bool {
        self.seen
    }

    /// Whether it was bound to a user's own namespaces, from which there is no way back: set-uid
    /// programs do nothing there, so other jobs want another supervisor.
    pub fn is_bound(&self) -> bool {
        self.bound
    }

    /// Whether the job is known to have no process on this machine.
    pub(crate) fn has_left_nothing(&self) -> bool {
        self.process.is_some() && (!self.ran || self.is_empty && !self.is_shared)
    }

    /// Runs one process to its end. Children that it leaves behind live on until
    /// [`Self::end_job`].
    ///
    /// Cancelling sends INT, and after a grace each TERM and KILL, and still waits for the end.
    /// Whoever drops this future must drop the supervisor too.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::NotStarted`]: no such program, or it may not be executed.
    /// Any other: the supervisor is of no more use, and what it ran is gone.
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
        let sees = !command.outside;
        let timeout = command.timeout.filter(|_| self.id.is_none());
        let mut silent_at = timeout.map(|timeout| Instant::now() + timeout + SILENCE_MAX);
        let mut frozen = self.lease.frozen();
        let mut ear = self.ear.another();
        let line = ear.line;
        let order = Order::Run(line, command).encode();
        if order.len() > frames::FRAME_BYTES_MAX {
            let reason = "its arguments and environment are too large".to_owned();
            return Err(SupervisorError::NotStarted { program, reason });
        }
        if sees {
            self.see();
        }
        let order = [self.first_order(), order].concat();
        let kills = self.group.as_ref().map_or(0, SlotGroup::oom_kills);
        let refused = self.group.as_ref().map_or(0, SlotGroup::refused_processes);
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
                    self.lease.send(&Order::Cancel(line)).await?;
                    continue;
                }
                () = sleep_until(silent_at) => {
                    // Who is frozen has time left.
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
                Report::Last(_) => self.is_empty = true,
                Report::Exited(_, exit) => {
                    output.flush();
                    // Where others ran as well, the kernel may have killed one of theirs.
                    let is_alone = was_alone && ear.is_alone();
                    let is_killed = is_alone || exit.signal == Some(9) || exit.code == Some(137);
                    let group = self.group.as_ref().filter(|_| is_killed);
                    let group = group.filter(|group| group.oom_kills() > kills);
                    let out_of_memory_mib = group.map(SlotGroup::memory_mib);
                    let group = self.group.as_ref().filter(|_| is_alone);
                    let group = group.filter(|group| group.refused_processes() > refused);
                    let out_of_processes = group.map(SlotGroup::processes);
                    return Ok(Exit { out_of_memory_mib, out_of_processes, ..exit });
                }
                Report::NotStarted(_, why) => {
                    let frames::NotStarted { program, reason } = why;
                    return Err(SupervisorError::NotStarted { program, reason });
                }
                Report::JobEnded(_) | Report::Frozen | Report::Thawed => {
                    return Err(out_of_turn("a job-level report while a command was running"));
                }
            }
        }
    }

    /// Kills what the job's processes left behind and forgets the lease. Returns what that
    /// was.
    ///
    /// # Errors
    ///
    /// Those of a supervisor that is gone, or does not answer; then something may be left.
    pub async fn end_job(&mut self) -> Result<Leftovers, SupervisorError> {
        (self.view, self.seen) = (None, false);
        if !self.ran {
            // Nothing is there to be killed, so no answer is worth a wait.
            self.lease.deadline(0).await?;
            return Ok(Leftovers::default());
        }
        let is_known = self.has_left_nothing();
        self.lease.send(if is_known { &Order::Leave } else { &Order::EndJob }).await?;
        // It may have lasted for ever, and the next job's containers would be told so.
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

    async fn job_ended(&mut self) -> Result<Leftovers, SupervisorError> {
        loop {
            if let Report::JobEnded(left) = self.ear.next().await? {
                return Ok(left);
            }
        }
    }

    /// Ends the supervisor and everything under it, and waits for that.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`]: its end cannot be waited for.
    pub async fn stop(mut self) -> Result<(), SupervisorError> {
        let orders = self.lease.orders.lock().await.take();
        let wait = Duration::from_millis(END_MS_MAX);
        let Some(mut process) = self.process else {
            let ended = async {
                if let Some(mut orders) = orders {
                    orders.shutdown().await?;
                }
                self.ear.end().await;
                Ok::<_, io::Error>(())
            };
            return match tokio::time::timeout(SILENCE_MAX, ended).await {
                Ok(ended) => Ok(ended?),
                Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            };
        };
        drop((orders, self.ear));
        match tokio::time::timeout(wait, process.wait()).await {
            Ok(ended) => drop(ended?),
            Err(_) => process.kill().await?,
        }
        Ok(())
    }
}

fn out_of_turn(what: &str) -> SupervisorError {
    SupervisorError::Protocol { what: what.to_owned() }
}
