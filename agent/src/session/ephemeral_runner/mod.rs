//! Runs jobs on behalf of a forge's own CI system (GitHub, Gitea or Forgejo). A *bridge* on the
//! coordinator provisions one single-use runner for each job that the forge has queued.
//!
//! The agent either starts the forge's official runner (`github`, `gitea`), or runs the forge's job
//! itself and reports progress to the forge (`task_reporter`). In both cases, the agent first gets
//! a runner registration from the leader, and notifies the leader before the first step.

mod container_hooks;
mod gitea;
mod github;
mod hook_connection;
mod log_rows;
mod task_reporter;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use steading_base::{blocking, now_ms};
use steading_cas::tree::{Materialize, materialize_in};
use steading_model::{Conclusion, Digest, FailureClass, Forge};
use steading_proto::v1;
use steading_proto::v1::bridges_client::BridgesClient;
use steading_workflow::job::EphemeralRunnerSpec;
use tokio::sync::watch;
use tonic::{Code, Status};

use super::Agent;
use super::host::orphans::STEADING_TRACKING_VARIABLE;
use super::leases::HeldLease;
use super::offered_job::Job;
use crate::cache_proxy::JobCacheProxy;
use crate::cluster::connect::is_transient;
use crate::containers::JobContainers;
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::logs::JobLogs;
use crate::mask::Secrets;
use crate::network::JobNetwork;
use crate::process::TRACKING_VARIABLE;
use crate::process::{Command, Exit, OutputSink, Stream, SupervisorError};
use crate::runner::JobEnd;
pub(super) use github::HookBinary;
pub(super) use task_reporter::TaskReporter;

/// How long to retry while the coordinators or the forge are unreachable. A forge waits about this
/// long for its runner.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);

/// Lines of the runner's output are split once they exceed this length, in bytes.
const LINE_BYTES_MAX: usize = 4 << 10;

/// The context of one attempt of an ephemeral runner job.
#[derive(Clone, Copy)]
pub(super) struct RunnerAttempt<'a> {
    pub(super) agent: &'a Agent,
    pub(super) held: &'a HeldLease,
    pub(super) spec: &'a EphemeralRunnerSpec,
    pub(super) logs: &'a JobLogs,
}

/// The environment in which a forge's official runner executes.
pub(super) struct RunnerEnvironment<'a> {
    pub(super) supervisor: &'a mut Supervisor,
    pub(super) containers: &'a mut JobContainers,
    pub(super) workspace: &'a Workspace,
    /// The base environment variables of the runner, and therefore of every step.
    pub(super) environment: std::collections::BTreeMap<String, String>,
    pub(super) cache_proxy: Option<&'a JobCacheProxy>,
    pub(super) network: &'a JobNetwork,
}

/// Runs the forge's official runner for one forge job. The runner appears as the only step of the
/// Steading job.
pub(super) async fn run_runner(
    hired: RunnerAttempt<'_>,
    job: &Job,
    place: RunnerEnvironment<'_>,
) -> JobEnd {
    let RunnerAttempt { agent, held, spec, .. } = hired;
    let running = v1::StepProgress {
        name: format!("Runner for {}", spec.label),
        status: v1::step_progress::Status::Running.into(),
        started_ms: now_ms(),
        ..v1::StepProgress::default()
    };
    agent.report_step(held, running.clone());
    place.network.forward_urls([&spec.server]).await;
    // Install and register the runner concurrently, because one waits for the disk and the other
    // for the forge.
    let ready =
        async { tokio::try_join!(install_runner(job, place.workspace), hired.register_runner()) };
    let mut end = match (hired.unless_cancelled(ready).await, spec.forge.parse()) {
        (Err(end), _) => *end,
        (Ok(((), registration)), Ok(Forge::GitHub)) => {
            github::run(hired, job, place, registration).await
        }
        (Ok(((), registration)), Ok(forge)) => {
            gitea::run(hired, (job, forge), place, registration).await
        }
        (Ok(_), Err(error)) => JobEnd::failed(FailureClass::Config, error.to_string()),
    };
    // The runner may notice its deregistration before the agent does, and then exits with an error.
    if end.class == Some(FailureClass::Config) && held.dismissed.load(Ordering::Relaxed) {
        end = without_a_job();
    }
    if end.conclusion == Conclusion::Failure && !end.lost {
        hired.logs.append(0, format!("##[error]{}\n", end.message).as_bytes());
    }
    end.counts.executed = 1;
    let step = agent.end_stage(held, running, &end);
    end.result.steps.push(step);
    end
}

/// Installs the runner's files in the workspace. They take hundreds of megabytes, so a job with a
/// dedicated user gets hard links instead of copies. The job cannot modify them, because its user
/// owns neither the files nor their directories. A job whose `sudo` could modify the store's files
/// gets copies.
async fn install_runner(job: &Job, workspace: &Workspace) -> Result<(), Box<JobEnd>> {
    let lacks = |why: String| {
        Box::new(JobEnd::failed(
            FailureClass::Cache,
            format!("cannot install the runner's files: {why}"),
        ))
    };
    let root: Digest = job.spec.source.parse().map_err(|error| lacks(format!("{error}")))?;
    let tree = job
        .blobs
        .fetch_tree(&root)
        .await
        .map_err(|it| lacks(steading_base::format_error_chain(&it)))?;
    let store = job
        .blobs
        .local()
        .cloned()
        .ok_or_else(|| lacks("the agent has no local blob store".to_owned()))?;
    let workspace = workspace.clone();
    let put = blocking(move || {
        let how = if workspace.may_change_agent_files() {
            Materialize::WRITABLE
        } else {
            Materialize::LOWER
        };
        materialize_in(&store, &root, &workspace.open()?, &how)?;
        drop(tree);
        anyhow::Ok(())
    });
    let put = put.await.map_err(anyhow::Error::from).and_then(|put| put);
    put.map_err(|error| lacks(format!("{error:#}")))
}

impl RunnerAttempt<'_> {
    async fn register_runner(self) -> Result<v1::Registration, Box<JobEnd>> {
        let (agents, request) =
            (&self.agent.agents, v1::EnlistRequest { lease: Some(self.held.lease) });
        let enlisted = agents.call_for(OUTAGE_TIMEOUT, &request, async |_, request| {
            BridgesClient::new(agents.cluster().clone()).enlist(request).await
        });
        enlisted.await.map_err(|status| Box::new(request_failed("a runner registration", &status)))
    }

    /// Notifies the leader that the forge's job is starting. Returns a line for the job's log.
    async fn begin(self, request: v1::BeginJobRequest) -> Result<String, Status> {
        let (agents, held) = (&self.agent.agents, self.held);
        let request = v1::BeginJobRequest { lease: Some(held.lease), ..request };
        held.mark_started();
        // The runner has received a job, so a later failure must not be blamed on its
        // deregistration for being idle.
        held.dismissed.store(false, Ordering::Relaxed);
        let begun = agents.call_for(OUTAGE_TIMEOUT, &request, async |_, request| {
            BridgesClient::new(agents.cluster().clone()).begin_job(request).await
        });
        let notice = begun.await?.notice;
        if !self.spec.spot {
            held.run_without_renewal().await;
        }
        let (name, pool) = (&self.agent.config.name, &self.agent.config.pool);
        Ok(format!("Agent `{name}` in pool `{pool}`, {notice}"))
    }

    /// Enforces the runner's timeouts. `has_begun` reports whether the runner is executing a job.
    /// The future resolves in these cases:
    ///
    /// - The runner was idle for too long and has been deregistered.
    /// - The runner accepted a job but did not start it within another idle period.
    /// - The runner is still running after the job's timeout.
    async fn enforce_timeouts(self, job: &Job, has_begun: impl Fn() -> bool) -> JobEnd {
        let (agents, request) =
            (&self.agent.agents, v1::DismissRequest { lease: Some(self.held.lease) });
        let mut has_job = false;
        loop {
            tokio::time::sleep(Duration::from_millis(self.spec.idle_ms.unwrap_or(u64::MAX))).await;
            if has_begun() {
                tokio::time::sleep(Duration::from_millis(job.spec.timeout_ms)).await;
                return JobEnd::failed(
                    FailureClass::User,
                    "the runner was still running after the job's timeout".to_owned(),
                );
            } else if has_job {
                let why = "the runner accepted a job but did not start it";
                return JobEnd::failed(FailureClass::User, why.to_owned());
            }
            self.held.dismissed.store(true, Ordering::Relaxed);
            let asked = agents.call(&request, async |_, request| {
                BridgesClient::new(agents.cluster().clone()).dismiss(request).await
            });
            has_job = asked.await.is_ok_and(|it| it.busy);
            if !has_job && !has_begun() {
                return without_a_job();
            }
            self.held.dismissed.store(false, Ordering::Relaxed);
        }
    }

    /// Resolves when the attempt is cancelled or must stop.
    async fn wait_for_cancel(self) {
        tokio::select! {
            () = self.held.signals.stop.cancelled() => (),
            () = self.held.signals.cancel.cancelled() => (),
        }
    }

    async fn unless_cancelled<T>(
        self,
        work: impl Future<Output = Result<T, Box<JobEnd>>>,
    ) -> Result<T, Box<JobEnd>> {
        tokio::select! {
            done = work => done,
            () = self.wait_for_cancel() => Err(Box::new(self.stopped())),
        }
    }

    /// Like [`outcome_of_exit`], but a configuration failure on the first attempt is retried. The
    /// cause may be specific to this machine.
    fn outcome(self, exit: Result<Exit, SupervisorError>, has_job: bool, last: &str) -> JobEnd {
        let end = outcome_of_exit(exit, has_job, last);
        let lost =
            end.lost || end.class == Some(FailureClass::Config) && self.held.lease.attempt == 1;
        JobEnd { lost, ..end }
    }

    /// Returns the outcome of an attempt that was cancelled or stopped.
    fn stopped(self) -> JobEnd {
        JobEnd { lost: self.held.revoked.is_cancelled(), ..cancelled("cancelled".to_owned()) }
    }
}

impl RunnerEnvironment<'_> {
    /// Returns the runner's directory as the runner sees it.
    fn root(&self) -> PathBuf {
        self.workspace.step_paths().workspace.clone()
    }

    fn command(
        &self,
        argv: Vec<String>,
        more: impl IntoIterator<Item = (String, String)>,
    ) -> Command {
        let mut env = self.environment.clone();
        let mark = env
            .get(TRACKING_VARIABLE)
            .map(|it| (STEADING_TRACKING_VARIABLE.to_owned(), it.clone()));
        env.extend(more.into_iter().chain(mark));
        let (env, user) = (env.into_iter().collect(), self.workspace.user());
        Command { argv, env, cwd: self.root(), user, ..Command::default() }
    }
}

fn request_failed(what: &str, status: &Status) -> JobEnd {
    // Treat the job as lost if the lease has ended or another agent may succeed.
    let lost = is_transient(status) || status.code() == Code::FailedPrecondition;
    let class = if lost { FailureClass::AgentLost } else { FailureClass::Config };
    JobEnd { lost, ..JobEnd::failed(class, format!("cannot get {what}: {}", status.message())) }
}

fn not_prepared(error: &io::Error) -> JobEnd {
    JobEnd::failed(FailureClass::Config, format!("cannot prepare the runner's directory: {error}"))
}

fn without_a_job() -> JobEnd {
    JobEnd {
        conclusion: Conclusion::Skipped,
        message: "the runner was not assigned a job".to_owned(),
        ..JobEnd::empty()
    }
}

fn cancelled(message: String) -> JobEnd {
    JobEnd { conclusion: Conclusion::Cancelled, ..JobEnd::failed(FailureClass::Cancelled, message) }
}

/// Converts the runner's exit status to the job's outcome. `last` is the runner's last line of
/// output. If a runner fails before it gets a job, the coordinator delays provisioning more runners
/// for its label.
fn outcome_of_exit(exit: Result<Exit, SupervisorError>, has_job: bool, last: &str) -> JobEnd {
    let class = if has_job { FailureClass::User } else { FailureClass::Config };
    match exit {
        Ok(exit) if exit.succeeded() && has_job => JobEnd::empty(),
        Ok(exit) if exit.fenced => JobEnd::lost("the job's lease expired".to_owned()),
        Ok(Exit { out_of_memory: Some(_), .. }) => {
            JobEnd::failed(FailureClass::Oom, "the runner ran out of memory".to_owned())
        }
        Ok(exit) => {
            let how =
                exit.code.map_or_else(|| "a signal".to_owned(), |code| format!("code {code}"));
            JobEnd::failed(class, format!("the runner exited with {how}: {last}"))
        }
        Err(error @ SupervisorError::NotStarted { .. }) => JobEnd::failed(class, error.to_string()),
        Err(error) => JobEnd::lost(error.to_string()),
    }
}

/// An output sink that writes the runner's output to the step's log, and passes each line to a
/// callback.
struct RunnerOutput<'a, F> {
    logs: &'a JobLogs,
    secrets: Secrets,
    partial_lines: [Vec<u8>; 2],
    last: String,
    /// Called with every line.
    on_line: F,
}

impl<'a, F: FnMut(&str) + Send> RunnerOutput<'a, F> {
    fn new(logs: &'a JobLogs, secret: &str, hear: F) -> Self {
        let secrets = Secrets::of(&[(String::new(), secret.to_owned())].into());
        Self {
            logs,
            secrets,
            partial_lines: Default::default(),
            last: String::new(),
            on_line: hear,
        }
    }
}

impl<F: FnMut(&str) + Send> OutputSink for RunnerOutput<'_, F> {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let open = &mut self.partial_lines[usize::from(stream == Stream::Err)];
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            open.extend_from_slice(piece);
            if open.ends_with(b"\n") || open.len() > LINE_BYTES_MAX {
                let line = self.secrets.mask(String::from_utf8_lossy(open).trim_end());
                open.clear();
                self.logs.append(0, format!("{line}\n").as_bytes());
                (self.on_line)(&line);
                if !line.is_empty() {
                    self.last = line;
                }
            }
        }
    }
}

/// Waits until `value` is set, and returns it.
async fn wait_for_value<T: Clone>(value: &watch::Sender<Option<T>>) -> T {
    let mut changes = value.subscribe();
    loop {
        if let Some(value) = changes.borrow_and_update().clone() {
            return value;
        }
        // The sender is borrowed for the whole loop, so waiting cannot fail.
        let _ = changes.changed().await;
    }
}
