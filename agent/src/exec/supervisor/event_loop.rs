//! The main loop of the supervisor process. It is single-threaded and uses `poll` without an async
//! runtime.
//!
//! The supervisor kills the job's processes when the agent disappears. When the lease expires, it
//! freezes them until the agent sends a new deadline. The processes therefore never run without a
//! valid lease, whatever happens to the agent.

use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::unistd::{Pid, dup2_stdin, dup2_stdout};
use steading_model::limits::FROZEN_MS_MAX;

use super::output_order::{PendingFlush, read_both};
use super::process_setup::{Inherited, Options, set_up_process};
use super::protocol::{
    CommandId, FrameBuffer, NotStarted, OUTPUT_FRAME_BYTES_MAX, Report, Request,
};
use super::reaper::Reaper;
use super::running_command::RunningCommand;
use super::syscalls::{PipeRead, read_some, set_nonblocking, streams_for, with_processes};
use crate::exec::isolation::{InitProcess, RemoteChild, Spec};
use crate::exec::process_tree::{descendants, job_processes, signal_all, stop_all};
use crate::exec::spawn::{OomScore, Reaped, reap_one, spawn};
use crate::process::{Command, Exit, Leftovers};
use crate::util::clock::boottime_ms;

/// Maximum amount of output buffered for the agent, in bytes. Beyond this limit the job's pipes are
/// not read, so a job cannot exhaust the supervisor's memory.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// Maximum amount read from a pipe after its command has exited, in bytes. This is the most that a
/// pipe can hold. A background process could otherwise keep writing forever.
const FINAL_READ_BYTES_MAX: usize = 1 << 20;

/// Maximum poll timeout while a timer is pending, in milliseconds. Deadlines use a clock that keeps
/// running during system suspend and `poll` does not, so a long poll could overshoot them.
const DEADLINE_POLL_MS_MAX: u64 = 500;

/// Runs the supervisor until the agent closes its pipe.
pub(super) fn main(options: &Options) -> ExitCode {
    let served = EventLoop::prepare(options).and_then(|mut host| {
        let served = host.serve();
        host.reaper.kill_descendants(&[]);
        served
    });
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("supervisor: {error}");
            ExitCode::FAILURE
        }
    }
}

struct EventLoop {
    requests: File,
    inbox: FrameBuffer,
    reports: File,
    backlog: Vec<u8>,
    /// The read buffer for all pipes.
    bytes: Vec<u8>,
    /// Becomes readable when a child exits.
    children: UnixStream,
    /// The running commands, at most one per command ID.
    running: Vec<RunningCommand>,
    /// Commands received while frozen, which start when the job resumes.
    waiting: Vec<(CommandId, Command)>,
    /// Set during a shutdown, when cancelled commands get a shorter grace period.
    shutting_down: bool,
    /// Pipes of finished commands that background processes still hold open. Their output is read
    /// and discarded, so that a server left running by a step does not get SIGPIPE.
    strays: Vec<PipeReader>,
    /// The lease deadline on `CLOCK_BOOTTIME`, or `None` if there is no lease.
    deadline_ms: Option<u64>,
    frozen_since_ms: Option<u64>,
    /// The supervisor's own `oom_score_adj`, if it shares a cgroup with its jobs.
    oom_score: Option<OomScore>,
    /// The process limit from [`Options`].
    processes: Option<u64>,
    /// The job's init process, if the job has namespaces.
    init: Option<InitProcess>,
    reaper: Reaper,
    /// The inheritable process settings at startup.
    inherited: Inherited,
    inherited_from_init: Option<Inherited>,
    /// Whether init has reported a change that rules out reusing the namespaces.
    changed_namespaces: bool,
}

impl EventLoop {
    fn prepare(options: &Options) -> io::Result<Self> {
        let (children, oom_score) = set_up_process(options)?;
        let orders = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let reports = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        // Redirect the standard streams, so that writes to a path such as `/proc/1/fd/1` cannot
        // inject messages to the agent.
        let nothing = File::options().read(true).write(true).open("/dev/null")?;
        dup2_stdin(&nothing)?;
        dup2_stdout(&nothing)?;
        set_nonblocking(orders.as_fd())?;
        set_nonblocking(reports.as_fd())?;
        Ok(Self {
            requests: orders,
            inbox: FrameBuffer::default(),
            reports,
            backlog: Vec::new(),
            bytes: vec![0; OUTPUT_FRAME_BYTES_MAX],
            children,
            running: Vec::new(),
            waiting: Vec::new(),
            shutting_down: false,
            strays: Vec::new(),
            deadline_ms: None,
            frozen_since_ms: None,
            oom_score,
            processes: options.processes,
            init: None,
            reaper: Reaper::new(options.user),
            inherited: Inherited::of(Pid::this()),
            inherited_from_init: None,
            changed_namespaces: false,
        })
    }

    fn serve(&mut self) -> io::Result<()> {
        loop {
            let ready = self.wait()?;
            if ready.agent_gone || (ready.requests && !self.read_requests()?) {
                return Ok(());
            }
            if ready.output {
                self.read_output();
            }
            if ready.strays {
                self.drop_stray_output();
            }
            self.reap();
            self.run_timers();
            self.report_finished();
            self.write_reports()?;
        }
    }

    fn wait(&mut self) -> io::Result<Ready> {
        let room = self.backlog.len() < BACKLOG_BYTES_MAX;
        let reads_on = room
            && self.running.iter().any(|running| running.pending_flush != PendingFlush::Nothing);
        let timeout = if reads_on { PollTimeout::ZERO } else { self.next_wake_ms() };
        let mut fds = vec![
            PollFd::new(self.requests.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.children.as_fd(), PollFlags::POLLIN),
        ];
        let want_write = !self.backlog.is_empty();
        let write_flags = if want_write { PollFlags::POLLOUT } else { PollFlags::empty() };
        fds.push(PollFd::new(self.reports.as_fd(), write_flags));
        let first_pipe = fds.len();
        let running = self.running.iter().filter(|_| room);
        let pipes = running.flat_map(|running| &running.pipes);
        fds.extend(pipes.map(|(_, pipe)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
        let first_stray = fds.len();
        fds.extend(self.strays.iter().map(|pipe| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
        let first_remote = fds.len();
        let remotes = self.running.iter().filter_map(|running| running.remote.as_ref());
        fds.extend(remotes.map(|remote| PollFd::new(remote.as_fd(), PollFlags::POLLIN)));
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => (),
            Err(error) => return Err(error.into()),
        }
        let any = |fd: &PollFd<'_>| fd.any().unwrap_or(false);
        Ok(Ready {
            // The agent has closed the read end of the report pipe.
            agent_gone: fds[2].revents().is_some_and(|flags| flags.contains(PollFlags::POLLERR)),
            requests: any(&fds[0]),
            output: reads_on || fds[first_pipe..first_stray].iter().any(any),
            strays: fds[first_stray..first_remote].iter().any(any),
        })
    }

    fn next_wake_ms(&self) -> PollTimeout {
        let now = boottime_ms();
        let mut wake: Option<u64> = None;
        let mut at = |when: Option<u64>| wake = wake.into_iter().chain(when).min();
        match self.frozen_since_ms {
            Some(since) => at(Some(since + FROZEN_MS_MAX)),
            None => {
                at(self.deadline_ms);
                at(self.running.iter().filter_map(RunningCommand::next_wake_ms).min());
            }
        }
        match wake {
            None => PollTimeout::NONE,
            Some(at) => {
                let ms = at.saturating_sub(now).min(DEADLINE_POLL_MS_MAX);
                PollTimeout::from(u16::try_from(ms).unwrap_or(u16::MAX))
            }
        }
    }

    /// Reads and handles the agent's requests. Returns false if the agent has closed the pipe.
    fn read_requests(&mut self) -> io::Result<bool> {
        loop {
            match self.requests.read(&mut self.bytes) {
                Ok(0) => return Ok(false),
                Ok(len) => self.inbox.extend(&self.bytes[..len]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
                Err(error) => return Err(error),
            }
        }
        while let Some(order) = self.inbox.next_request()? {
            // Run the timers before each request. An earlier request in this batch may have set an
            // already expired deadline, and no command may start then.
            self.run_timers();
            self.handle_request(order)?;
        }
        Ok(true)
    }

    fn handle_request(&mut self, order: Request) -> io::Result<()> {
        match order {
            Request::Run(line, command) if self.frozen_since_ms.is_some() => {
                self.waiting.push((line, command));
            }
            Request::Run(line, command) => self.start(line, &command)?,
            Request::Isolate(spec) => self.isolate(*spec),
            Request::Cancel(line) => self.cancel(|of| of == line),
            Request::CancelForShutdown => {
                self.shutting_down = true;
                self.cancel(|_| true);
            }
            Request::Deadline(0) => self.reset_lease()?,
            Request::Deadline(at_ms) => {
                // Never move the deadline earlier, because renewals can arrive out of order.
                let at_ms = self.deadline_ms.map_or(at_ms, |old| old.max(at_ms));
                self.deadline_ms = Some(at_ms);
                if at_ms > boottime_ms() {
                    self.thaw()?;
                }
            }
            Request::EndJobSilently => {
                self.kill_all();
                self.reset_job_state();
            }
            Request::KeepNamespaces => self.reset_lease()?,
            Request::EndJob => {
                let left = self.kill_all();
                let left = Leftovers { changed: self.inherited.has_changed(), ..left };
                self.reset_job_state();
                self.report(&Report::JobEnded(left));
            }
            Request::Fence => self.fence(),
        }
        Ok(())
    }

    /// Resets the per-job state once all of the job's processes are gone.
    fn reset_job_state(&mut self) {
        self.strays.clear();
        self.shutting_down = false;
        self.deadline_ms = None;
        self.frozen_since_ms = None;
        self.inherited_from_init = None;
        self.changed_namespaces = false;
        if let Some(init) = self.init.take() {
            init.keep_files();
        }
    }

    fn reset_lease(&mut self) -> io::Result<()> {
        self.shutting_down = false;
        self.deadline_ms = None;
        self.thaw()
    }

    fn init_pid(&self) -> Option<Pid> {
        self.init.as_ref().map(InitProcess::pid)
    }

    fn isolate(&mut self, spec: Spec) {
        let outcome = match InitProcess::start(spec, self.processes, self.oom_score.is_some()) {
            Ok((init, started)) => {
                self.inherited_from_init = Some(Inherited::of(init.pid()));
                self.init = Some(init);
                Ok(started)
            }
            Err(error) => {
                self.kill_all();
                Err(error.into())
            }
        };
        self.report(&Report::Isolated(outcome));
    }

    /// Starts a command, or reports why it cannot be started. Fails if the job's init is lost.
    fn start(&mut self, line: CommandId, command: &Command) -> io::Result<()> {
        let earlier = (self.init_pid(), job_processes(self.init_pid()));
        let started = match streams_for(command) {
            Ok((streams, pipes)) => self.spawn(command, streams)?.map(|child| (child, pipes)),
            Err(error) => Err(error),
        };
        match started {
            Ok((child, pipes)) => {
                let timeout_ms = command.timeout.map(|timeout| timeout.as_millis() as u64);
                let mut new = RunningCommand::new(line, child, pipes, earlier, timeout_ms);
                self.running.iter_mut().for_each(|other| other.mark_concurrent(&mut new));
                self.running.push(new);
            }
            Err(error) => {
                let program = command.argv.first().cloned().unwrap_or_default();
                let reason = command.why_not_started(&error);
                self.report(&Report::NotStarted(line, NotStarted { program, reason }));
            }
        }
        Ok(())
    }

    /// Spawns a command through the job's init, or else directly. See [`InitProcess::spawn`].
    fn spawn(
        &self,
        command: &Command,
        streams: [OwnedFd; 3],
    ) -> io::Result<io::Result<(Pid, Option<RemoteChild>)>> {
        if let Some(init) = &self.init {
            return Ok(init.spawn(command, &streams)?.map(|(pid, remote)| (pid, Some(remote))));
        }
        // The limit counts all processes of a user, so it applies only to a job with its own user.
        let processes = self.processes.filter(|_| command.user.is_some());
        let start = || with_processes(processes, || spawn(command, streams));
        Ok(OomScore::raised(self.oom_score.as_ref(), start).map(|pid| (pid, None)))
    }

    fn cancel(&mut self, is_meant: impl Fn(CommandId) -> bool) {
        for (line, _) in
            self.waiting.extract_if(.., |(line, _)| is_meant(*line)).collect::<Vec<_>>()
        {
            self.report(&Report::Exited(line, Exit { cancelled: true, ..Exit::default() }));
        }
        for running in self.running.iter_mut().filter(|running| is_meant(running.command_id)) {
            running.exit.cancelled |= running.pid().is_some();
            running.stop(self.shutting_down);
        }
    }

    /// Kills all processes because the lease is lost.
    fn fence(&mut self) {
        for (line, _) in std::mem::take(&mut self.waiting) {
            self.report(&Report::Exited(line, Exit { fenced: true, ..Exit::default() }));
        }
        for running in &mut self.running {
            running.exit.fenced |= running.pid().is_some();
        }
        self.kill_all();
        self.frozen_since_ms = None;
        self.deadline_ms = None;
    }

    /// Kills the whole process tree, and reports the exit of each running command.
    fn kill_all(&mut self) -> Leftovers {
        let commands = self.running.iter().filter_map(RunningCommand::pid);
        let own: Vec<Pid> = commands.chain(self.init_pid()).collect();
        let (left, ended) = self.reaper.kill_descendants(&own);
        self.strays.clear();
        ended.into_iter().for_each(|status| self.ended(status));
        self.reap();
        self.report_exits(|running| running.pid().is_none());
        left
    }

    fn ended(&mut self, (pid, status): Reaped) {
        let ended = self.running.iter_mut().find(|running| running.pid() == Some(pid));
        ended.into_iter().for_each(|running| running.ended(status));
    }

    fn thaw(&mut self) -> io::Result<()> {
        let Some(since) = self.frozen_since_ms.take() else { return Ok(()) };
        signal_all(&descendants(Pid::this()), Signal::SIGCONT);
        let lost_ms = boottime_ms().saturating_sub(since);
        self.running.iter_mut().for_each(|running| running.postpone_timers(lost_ms));
        self.report(&Report::Thawed);
        for (line, command) in std::mem::take(&mut self.waiting) {
            self.start(line, &command)?;
        }
        Ok(())
    }

    /// Handles expired timers: the lease deadline, the limit on frozen time, and command timeouts.
    fn run_timers(&mut self) {
        let now = boottime_ms();
        if let Some(since) = self.frozen_since_ms {
            if now >= since.saturating_add(FROZEN_MS_MAX) {
                self.fence();
            } else {
                // Send SIGSTOP again, because a process may have been resumed externally or forked
                // during the freeze.
                stop_all(Pid::this());
            }
            return;
        }
        if self.deadline_ms.is_some_and(|deadline| now >= deadline) {
            stop_all(Pid::this());
            self.frozen_since_ms = Some(now);
            self.report(&Report::Frozen);
            return;
        }
        self.running.iter_mut().for_each(|running| running.run_timers(now, self.shutting_down));
    }

    fn reap(&mut self) {
        let mut wakes = [0; 64];
        while self.children.read(&mut wakes).is_ok_and(|len| len > 0) {}
        while let Some(status) = reap_one() {
            self.ended(status);
        }
        for running in &mut self.running {
            if let Some((status, changed)) = running.remote.as_ref().and_then(RemoteChild::try_wait)
            {
                self.changed_namespaces |= changed;
                running.ended(status);
            }
        }
    }

    fn report_finished(&mut self) {
        // Stop the clock while frozen, because frozen processes cannot finish writing their output.
        let now = self.frozen_since_ms.unwrap_or_else(boottime_ms);
        self.report_exits(|running| running.is_over(now));
    }

    fn report_exits(&mut self, is_over: impl Fn(&RunningCommand) -> bool) {
        for running in self.running.extract_if(.., |running| is_over(running)).collect::<Vec<_>>() {
            self.report_exit(running);
        }
    }

    /// Sends a command's remaining output, followed by its exit status.
    fn report_exit(&mut self, mut running: RunningCommand) {
        let line = running.command_id;
        for (stream, mut pipe) in running.pipes.drain(..) {
            let mut left = FINAL_READ_BYTES_MAX;
            let open = loop {
                match read_some(&mut pipe, &mut self.bytes) {
                    PipeRead::Bytes(len) => {
                        self.report(&Report::Output(line, stream, self.bytes[..len].to_vec()));
                        left = left.saturating_sub(len);
                        if left == 0 {
                            break true;
                        }
                    }
                    PipeRead::Nothing => break true,
                    PipeRead::End => break false,
                }
            };
            if open {
                self.strays.push(pipe);
            }
        }
        if self.reaper.has_nothing(self.init_pid())
            && !self.changed_namespaces
            && !self.inherited_from_init.iter().chain([&self.inherited]).any(Inherited::has_changed)
        {
            self.report(&Report::NothingLeft(line));
        }
        self.report(&Report::Exited(line, running.exit));
    }

    fn read_output(&mut self) {
        let is_alone = self.running.len() == 1;
        for RunningCommand { command_id: line, pipes, pending_flush: held, .. } in &mut self.running
        {
            let reports = held.turn(*line, read_both(pipes, &mut self.bytes), is_alone);
            reports.iter().for_each(|it| self.backlog.extend_from_slice(&it.encode()));
        }
    }

    fn drop_stray_output(&mut self) {
        self.strays.retain_mut(|pipe| !matches!(read_some(pipe, &mut self.bytes), PipeRead::End));
    }

    fn report(&mut self, report: &Report) {
        self.backlog.extend_from_slice(&report.encode());
    }

    fn write_reports(&mut self) -> io::Result<()> {
        while !self.backlog.is_empty() {
            match self.reports.write(&self.backlog) {
                Ok(len) => drop(self.backlog.drain(..len)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// The event sources that `poll` reported as ready.
struct Ready {
    agent_gone: bool,
    requests: bool,
    output: bool,
    strays: bool,
}
