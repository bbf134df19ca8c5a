//! Starts a job's containers before its steps, collects service logs afterwards, and monitors the
//! container engine.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use steading_base::{blocking, now_ms};
use steading_model::limits::{JOB_LOG_STREAM, PRE_STAGES_FROM};
use steading_model::{Conclusion, FailureClass, Resources};
use steading_proto::v1;
use steading_proto::v1::step_progress::Status;
use steading_workflow::job::StepSpec;

use crate::actions::fetch::{PrepareError, RunPins};
use crate::config::ContainersSetting;
use crate::containers::{
    ENGINE_MOUNT_POINT, JOB_SOCKET, JobContainerRequests, JobContainers, PrivateEngineSpec,
    SOCKET_LINK, is_remote_engine,
};
use crate::exec::isolation::View;
use crate::exec::limits::{Confinement, JobLimits};
use crate::exec::supervisor::LeaseHandle;
use crate::exec::uids::SUBORDINATE_SLOTS;
use crate::exec::workspace::Workspace;
use crate::logs::JobLogs;
use crate::network::JobNetwork;
use crate::process::TRACKING_VARIABLE;
use crate::runner::{JobEnd, Secrets, evaluate_containers};
use crate::session::Agent;
use crate::session::leases::HeldLease;
use crate::session::offered_job::Job;

/// GitHub's name for the stage that starts a job's containers.
const STAGE: &str = "Initialize containers";

/// The slot index used to test whether private engines work. It is the last index with subordinate
/// user IDs, and no agent has that many slots.
const PROBE_SLOT: u32 = SUBORDINATE_SLOTS - 1;

/// How long container startup may continue after the job was cancelled or timed out.
const CANCEL_GRACE: Duration = Duration::from_secs(10);

/// Timeout for collecting the service logs of a job that did not fail.
const SERVICE_LOGS_TIMEOUT: Duration = Duration::from_secs(10);

/// An engine outage is blamed for a step's failure only if the step failed at most this many
/// milliseconds ago. An older failure may have preceded the outage.
const OUTAGE_BLAME_WINDOW_MS: u64 = 15_000;

/// Retry interval for reconnecting to the machine's engine.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Sets up the job's access to a container engine. `lease` belongs to the job's supervisor.
pub(crate) async fn containers(
    agent: &Agent,
    (of, slot, share): (v1::Lease, u32, Option<JobLimits>),
    workspace: &Workspace,
    lease: LeaseHandle,
    network: &JobNetwork,
) -> io::Result<JobContainers> {
    let setting = agent.config.containers;
    let is_undetected =
        setting == ContainersSetting::PrivateEngineIfAvailable && !agent.has_containers();
    if setting == ContainersSetting::None || is_undetected {
        return Ok(JobContainers::default());
    }
    let pins = RunPins { agents: agent.agents.clone(), lease: of };
    let containers = JobContainers::new(agent.containers.clone(), lease.clone(), pins, share);
    if setting == ContainersSetting::HostEngine {
        // A job without namespaces has the engine's paths and network, so it needs no proxy.
        if workspace.namespaces().is_none() || is_remote_engine() {
            return Ok(containers);
        }
        return containers.with_proxy(workspace, network);
    }
    let Some((user, _)) = workspace.user() else { return Ok(containers) };
    let socket = workspace.host_path(&workspace.shared_file(JOB_SOCKET));
    let job = workspace.root().to_owned();
    let mut view = workspace.view().unwrap_or_else(|| View { job, ..View::default() });
    // Steps may mount the standard socket into their containers.
    view.links.push((SOCKET_LINK.into(), socket.clone()));
    let mut spec = private_engine_spec(agent, (slot, user), socket, view, Some(lease)).await?;
    if network.is_own() {
        (spec.network, spec.network_files) = (network.clone(), agent.isolator.networks.files());
    }
    containers.with_private_engine(spec).await
}

/// Describes a private engine in the host's network.
async fn private_engine_spec(
    agent: &Agent,
    (slot, user): (u32, u32),
    socket: PathBuf,
    mut view: View,
    lease: Option<LeaseHandle>,
) -> io::Result<PrivateEngineSpec> {
    let (folder, programs) = (agent.data_dir.engine(slot), agent.containers.programs());
    let made = programs.clone();
    blocking(move || fs::create_dir_all(made)).await.map_err(io::Error::other)??;
    // Mount these directories explicitly, because another of the job's mounts may hide their
    // parents.
    view.folders
        .extend([(folder.clone(), ENGINE_MOUNT_POINT.into()), (programs.clone(), programs)]);
    // The engine runs as root in its namespace, so it needs no `/etc/passwd` entry for the job's
    // home directory.
    view.home = None;
    Ok(PrivateEngineSpec {
        dir: folder,
        socket,
        user,
        program: agent.config.program.clone(),
        marks: vec![(TRACKING_VARIABLE.to_owned(), agent.data_dir.tracking(slot))],
        confinement: Confinement {
            group: agent.limits.group(slot),
            guarded: agent.limits.guarded(slot),
            ..Confinement::default()
        },
        processes: agent.config.limits.map(|limits| limits.processes),
        view,
        network: JobNetwork::default(),
        network_files: Vec::new(),
        lease,
    })
}

impl Agent {
    /// Stops the agent from accepting jobs while the machine's container engine is unreachable.
    /// This does not apply to a developer's machine, where most jobs need no engine.
    pub(crate) async fn watch_engine(&self) -> Infallible {
        if self.config.containers != ContainersSetting::HostEngine || !self.manages_disk_space() {
            std::future::pending::<()>().await;
        }
        loop {
            // Wait for a job to report the outage. Polling would keep a socket-activated engine
            // running that no job needs.
            let why = self.containers.wait_for_outage().await;
            self.disk_monitor.set_other_reason(Some(why));
            while !self.containers.engine_responds().await {
                tokio::time::sleep(RECONNECT_INTERVAL).await;
            }
            self.disk_monitor.set_other_reason(None);
            // Remove the containers that jobs could not remove during the outage.
            self.sweep_containers().await;
        }
    }

    /// Runs a container as a job would, if containers are enabled.
    ///
    /// # Errors
    ///
    /// A message for the operator that explains the failure.
    pub(crate) async fn probe_containers(&self) -> Result<(), String> {
        let machine = self.config.resources;
        let share = self.config.limits.map(|it| JobLimits::new(it, Resources::default(), machine));
        match self.config.containers {
            ContainersSetting::None => Ok(()),
            ContainersSetting::HostEngine => self.containers.probe_host_engine(share).await,
            ContainersSetting::PrivateEngine | ContainersSetting::PrivateEngineIfAvailable => {
                self.probe_private_engine(share).await
            }
        }
    }

    /// Runs a container in a private engine of an unused slot.
    async fn probe_private_engine(&self, share: Option<JobLimits>) -> Result<(), String> {
        let Some((user, _)) = self.config.user.slot_user(PROBE_SLOT) else { return Ok(()) };
        let view = View { job: self.config.data_dir.clone(), ..View::default() };
        let socket = self.config.data_dir.join(JOB_SOCKET);
        let spec = private_engine_spec(self, (PROBE_SLOT, user), socket.clone(), view, None).await;
        let spec = spec.map_err(|error| format!("cannot create a container engine: {error}"))?;
        let outcome = self.containers.probe_private_engine(spec, share).await;
        let _ = fs::remove_file(socket);
        outcome
    }
}

/// Starts the job's containers, and makes the steps' user the owner of the job's directories. As on
/// GitHub, this appears as a separate stage of the job.
pub(crate) async fn start_containers(
    (agent, held): (&Agent, &HeldLease),
    job: &mut Job,
    workspace: Workspace,
    (containers, runner): (&mut JobContainers, BTreeMap<String, String>),
    logs: &JobLogs,
) -> (Workspace, Result<(), JobEnd>) {
    containers.secrets = Secrets::of(&job.secrets);
    containers.set_log(&job.spec.name, logs);
    if job.spec.container.is_none() && job.spec.services.is_empty() {
        return (workspace, Ok(()));
    }
    // From here on the attempt counts as started. Otherwise a job that crashes its engine would be
    // retried forever.
    let running = agent.begin_stage(held, STAGE.to_owned(), Status::Running);
    let (began, limit) = (Instant::now(), Duration::from_millis(job.spec.timeout_ms));
    let unwanted = async || {
        tokio::select! {
            () = held.signals.stop.cancelled() => (),
            () = held.signals.cancel.cancelled() => (),
            () = tokio::time::sleep(limit) => (),
        }
    };
    let secrets = containers.secrets.clone();
    let say = |line: &str| {
        logs.append(PRE_STAGES_FROM, format!("{}\n", secrets.mask(line.trim_end())).as_bytes());
    };
    let begun = async {
        let wanted = evaluate_containers(&job.spec, &job.secrets, &workspace, &runner).await?;
        let wanted = JobContainerRequests { is_machine: job.is_machine, ..wanted };
        Box::pin(containers.start(&wanted, &workspace, &say, unwanted())).await
    };
    // After a cancellation, give startup time to finish so that its containers can be removed. Give
    // up if the engine hangs.
    let late = async {
        unwanted().await;
        tokio::time::sleep(CANCEL_GRACE).await;
    };
    let begun = tokio::select! {
        begun = begun => Some(begun),
        () = late => None,
    };
    let is_lost = |error: &PrepareError| error.class == FailureClass::AgentLost;
    containers.is_stuck = begun.as_ref().is_none_or(|begun| begun.as_ref().is_err_and(is_lost));
    let begun = begun.unwrap_or(Ok(false));
    let mut end = match begun {
        Ok(true) => JobEnd::empty(),
        Ok(false) if began.elapsed() >= limit => {
            let minutes = limit.as_secs_f64() / 60.0;
            let message = format!(
                "job timed out after {minutes} minutes while waiting for its containers to become \
                 ready"
            );
            JobEnd {
                conclusion: Conclusion::Cancelled,
                ..JobEnd::failed(FailureClass::Timeout, message)
            }
        }
        Ok(false) => {
            let (conclusion, lost) = (Conclusion::Cancelled, held.revoked.is_cancelled());
            JobEnd { conclusion, lost, ..JobEnd::empty() }
        }
        Err(PrepareError { class, message, .. }) => {
            say(&format!("##[error]{message}"));
            let lost = class == FailureClass::AgentLost;
            if !lost {
                containers.service_logs().await.iter().for_each(|said| say(said));
            }
            JobEnd { lost, ..JobEnd::failed(class, secrets.mask(&message)) }
        }
    };
    let stage = agent.end_stage(held, running, &end);
    let has_place = job.spec.container.is_none() || containers.steps.is_some();
    // Skip the steps unless one of them can run after a cancellation. Otherwise the cancellation
    // would wait for the download of unused actions.
    let may_clean_up = job.spec.steps.iter().any(has_status_condition)
        && !held.signals.stop.is_cancelled()
        && containers.may_be_used();
    match (end.conclusion, end.class) {
        (Conclusion::Success, _) => (),
        (Conclusion::Cancelled, _) if has_place && !end.lost && may_clean_up => (),
        (Conclusion::Failure, Some(class))
            if has_place && !end.lost && class == FailureClass::Config =>
        {
            job.before.failed = Some(PrepareError::new(class, end.message));
        }
        _ => {
            end.result.steps.push(stage);
            return (workspace, Err(end));
        }
    }
    // The time spent here counts against the job's timeout.
    (job.before.spent, job.before.stage) = (began.elapsed(), Some(stage));
    if containers.steps.is_none() {
        return (workspace, Ok(()));
    }
    match workspace.clone().for_container(containers.user()) {
        Ok(workspace) => (workspace, Ok(())),
        Err(error) => {
            let message =
                format!("cannot make the container's user the owner of the workspace: {error}");
            (workspace, Err(JobEnd::failed(FailureClass::Config, message)))
        }
    }
}

/// Whether the step's condition may let it run in a cancelled job. This is a text search; a false
/// match only costs an evaluation of the condition.
fn has_status_condition(step: &StepSpec) -> bool {
    let text = step.condition.as_ref().map(|it| it.value.to_lowercase()).unwrap_or_default();
    ["always", "cancelled", "failure", "success"].iter().any(|function| text.contains(function))
}

/// Adds an engine outage to the message of a failed job, and classifies the failure as an
/// infrastructure failure if another agent may succeed.
pub(crate) async fn blame_engine(containers: &mut JobContainers, end: &mut JobEnd) {
    let failed = end.result.steps.iter().find(|it| it.conclusion == Conclusion::Failure.as_str());
    let is_recent =
        failed.is_none_or(|it| now_ms().saturating_sub(it.finished_ms) <= OUTAGE_BLAME_WINDOW_MS);
    let outage = containers.outage().await;
    let is_own = matches!(end.class, Some(FailureClass::User | FailureClass::Config));
    if let Some((what, may_do_better)) = outage
        && end.conclusion == Conclusion::Failure
        && (is_own || end.lost)
    {
        end.message = format!("{}; {what}", end.message);
        if may_do_better && is_recent {
            end.class = Some(FailureClass::AgentLost);
        }
    }
}

/// Appends the end of each service's log to the job's log, as GitHub does.
///
/// For a successful job, the wait for the logs is short. Until the job is reported, losing the
/// agent would make it run again.
pub(crate) async fn append_service_logs(
    held: &HeldLease,
    containers: &JobContainers,
    end: &JobEnd,
    logs: &JobLogs,
) {
    if end.lost || containers.is_stuck {
        return;
    }
    let said = tokio::select! {
        biased;
        () = held.signals.stop.cancelled() => return,
        said = containers.service_logs() => said,
        () = tokio::time::sleep(SERVICE_LOGS_TIMEOUT), if end.conclusion != Conclusion::Failure => return,
    };
    for said in said {
        logs.append(JOB_LOG_STREAM, containers.secrets.mask(&said).as_bytes());
    }
}
