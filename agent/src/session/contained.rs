//! What jobs have containers for, around their steps.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use steading_base::{blocking, now_ms};
use steading_model::limits::{FIRST_STAGES_FROM, JOB_LOG_STREAM};
use steading_model::{Conclusion, FailureClass};
use steading_pipeline::job::StepSpec;
use steading_proto::v1;
use steading_proto::v1::step_progress::Status;

use super::Agent;
use super::held::Held;
use super::job::Job;
use super::leftovers::TRACKING_VARIABLE;
use crate::config::ContainersSetting;
use crate::containers::{
    ENGINE_PLACE, ENGINE_VARIABLES, JobContainers, LEGACY_BUILDER, OwnSpec, WantedByJob, try_own,
};
use crate::limits::{Confinement, Share};
use crate::logs::JobLogs;
use crate::runner::{JobEnd, Secrets, wanted_containers};
use crate::supervisor::LeaseHandle;
use crate::uids::SUBORDINATE_SLOTS;
use crate::uses::{NotHad, Pins};
use crate::view::View;
use crate::workspace::Workspace;

/// Where the job finds an engine of its own, among the files that it shares with the agent.
const SOCKET: &str = "docker.sock";

/// What GitHub calls the start of a job's containers.
const STAGE: &str = "Initialize containers";

/// Where the machine's engine listens, if there is one: by no link, for it is shown something else.
const MACHINES_SOCKET: &str = "/run/docker.sock";

/// The last slot whose user has others for containers: no agent has as many.
const BESIDE: u32 = SUBORDINATE_SLOTS - 1;

/// How long the start of a job's containers may go on that nobody wants any more.
const LATE_MAX: Duration = Duration::from_secs(10);

/// How long the engine may take to tell what the services of a job said that did not fail.
const TOLD_MAX: Duration = Duration::from_secs(10);

/// So long after a step has failed its engine is blamed at most, milliseconds: it may have gone later.
const BLAMED_MS: u64 = 15_000;

/// How often it is seen whether the machine's engine is back, and tried again whether jobs can have
/// some of their own.
const LOOK: Duration = Duration::from_secs(1);
const TRY_AGAIN: Duration = Duration::from_secs(60);

/// What the job may have containers from. `lease`: of its supervisor.
pub(super) async fn containers(
    agent: &Agent,
    (of, slot, share): (v1::Lease, u32, Option<Share>),
    workspace: &Workspace,
    lease: LeaseHandle,
) -> io::Result<JobContainers> {
    let user = workspace.user();
    if agent.config.containers == ContainersSetting::None {
        return Ok(JobContainers::default());
    }
    let pins = Pins { agents: agent.agents.clone(), lease: of };
    let containers = JobContainers::new(agent.containers.clone(), lease.clone(), pins, share);
    let (ContainersSetting::OfJob, Some((user, _))) = (agent.config.containers, user) else {
        return Ok(containers);
    };
    let view = view_of(agent, workspace).unwrap_or_default();
    let socket = workspace.outside(&workspace.shared_file(SOCKET));
    containers.with_own(own_spec(agent, (slot, user), socket, view, Some(lease)).await?).await
}

/// What the job's processes see: its own engine is also where others look for the machine's.
pub(super) fn view_of(agent: &Agent, workspace: &Workspace) -> Option<View> {
    let view = workspace.view();
    let has_own = agent.config.containers == ContainersSetting::OfJob && workspace.user().is_some();
    // Docker makes a folder there for whoever wants to mount what is not there.
    if !has_own || Path::new(MACHINES_SOCKET).is_dir() {
        return view;
    }
    let job = workspace.root().to_owned();
    let mut view = view.unwrap_or_else(|| View { job, ..View::default() });
    let socket = workspace.outside(&workspace.shared_file(SOCKET));
    view.folders.push((socket, MACHINES_SOCKET.into()));
    Some(view)
}

async fn own_spec(
    agent: &Agent,
    (slot, user): (u32, u32),
    socket: PathBuf,
    mut view: View,
    lease: Option<LeaseHandle>,
) -> io::Result<OwnSpec> {
    let (folder, programs) = (agent.home.engine(slot), agent.containers.programs());
    let made = programs.clone();
    blocking(move || fs::create_dir_all(made)).await.map_err(io::Error::other)??;
    // Another folder of the job's may hide what is above them.
    view.folders.extend([(folder.clone(), ENGINE_PLACE.into()), (programs.clone(), programs)]);
    // Its user is root there.
    view.home = None;
    Ok(OwnSpec {
        folder,
        socket,
        user,
        program: agent.config.program.clone(),
        marks: vec![(TRACKING_VARIABLE.to_owned(), agent.home.tracking(slot))],
        confinement: Confinement { group: agent.limits.group(slot), ..Confinement::default() },
        processes: agent.config.limits.map(|limits| limits.processes),
        view,
        lease,
    })
}

impl Agent {
    /// Takes no jobs while these would find no engine. On a person's own machine most want none.
    pub(super) async fn watch_engine(&self) -> Infallible {
        match self.config.containers {
            ContainersSetting::OfMachine if self.keeps_room() => loop {
                // Nobody asks one that is not wanted: that would start it.
                let why = self.containers.missed().await;
                self.room.keeps_out(Some(why));
                while !self.containers.answers().await {
                    tokio::time::sleep(LOOK).await;
                }
                self.room.keeps_out(None);
                // It has what jobs could not remove meanwhile.
                self.sweep_containers().await;
            },
            ContainersSetting::OfJob => {
                while let Err(error) = self.try_engine().await {
                    self.room.keeps_out(Some(error.to_string()));
                    tokio::time::sleep(TRY_AGAIN).await;
                }
                self.room.keeps_out(None);
            }
            ContainersSetting::OfMachine | ContainersSetting::None => (),
        }
        std::future::pending().await
    }

    /// Finds out whether jobs can have engines of their own here, by starting one beside them.
    async fn try_engine(&self) -> io::Result<()> {
        let Some((user, _)) = self.config.user.of_slot(BESIDE) else { return Ok(()) };
        let view = View { job: self.config.data_dir.clone(), ..View::default() };
        let socket = self.config.data_dir.join(SOCKET);
        let spec = own_spec(self, (BESIDE, user), socket.clone(), view, None).await?;
        let begun = try_own(spec).await;
        let _ = fs::remove_file(socket);
        begun
    }
}

/// What tells the steps on the machine of it.
pub(super) fn own_engine(
    containers: &JobContainers,
    workspace: &Workspace,
) -> impl Iterator<Item = (String, String)> {
    let socket = format!("unix://{}", workspace.shared_file(SOCKET).display());
    let engine = ENGINE_VARIABLES.map(|name| (name.to_owned(), socket.clone()));
    let builder = LEGACY_BUILDER.map(str::to_owned).into();
    engine.into_iter().chain([builder]).filter(|_| containers.has_own())
}

/// Starts the containers that the job wants, and gives its folders to whom its steps run as. That is
/// a stage of its own, as on GitHub.
pub(super) async fn begin(
    (agent, held): (&Agent, &Held),
    job: &mut Job,
    workspace: Workspace,
    (containers, runner): (&mut JobContainers, BTreeMap<String, String>),
    logs: &JobLogs,
) -> (Workspace, Result<(), JobEnd>) {
    containers.secrets = Secrets::of(&job.secrets);
    if job.spec.container.is_none() && job.spec.services.is_empty() {
        return (workspace, Ok(()));
    }
    // From here on it counts, or a job could be tried without end that takes its engine along.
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
        logs.append(FIRST_STAGES_FROM, format!("{}\n", secrets.mask(line.trim_end())).as_bytes());
    };
    let begun = async {
        let wanted = wanted_containers(&job.spec, &job.secrets, &workspace, &runner).await?;
        let wanted = WantedByJob { is_machine: job.is_machine, ..wanted };
        Box::pin(containers.start(&wanted, &workspace, &say, unwanted())).await
    };
    // What it has made by then it removes again, unless its engine hangs.
    let late = async {
        unwanted().await;
        tokio::time::sleep(LATE_MAX).await;
    };
    let begun = tokio::select! {
        begun = begun => Some(begun),
        () = late => None,
    };
    let is_lost = |error: &NotHad| error.class == FailureClass::AgentLost;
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
            let (conclusion, lost) = (Conclusion::Cancelled, held.refused.is_cancelled());
            JobEnd { conclusion, lost, ..JobEnd::empty() }
        }
        Err(NotHad { class, message, .. }) => {
            say(&format!("##[error]{message}"));
            let lost = class == FailureClass::AgentLost;
            if !lost {
                containers.told().await.iter().for_each(|said| say(said));
            }
            JobEnd { lost, ..JobEnd::failed(class, secrets.mask(&message)) }
        }
    };
    let stage = agent.end_stage(held, running, &end);
    let has_place = job.spec.container.is_none() || containers.steps.is_some();
    // Else a cancel would wait for actions that nobody runs.
    let may_clean_up = job.spec.steps.iter().any(minds_status)
        && !held.signals.stop.is_cancelled()
        && containers.may_be_used();
    match (end.conclusion, end.class) {
        (Conclusion::Success, _) => (),
        (Conclusion::Cancelled, _) if has_place && !end.lost && may_clean_up => (),
        (Conclusion::Failure, Some(class))
            if has_place && !end.lost && class == FailureClass::Config =>
        {
            job.before.failed = Some(NotHad::new(class, end.message));
        }
        _ => {
            end.result.steps.push(stage);
            return (workspace, Err(end));
        }
    }
    // Its steps have what is left.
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

/// Whether the step may run in a job that was cancelled. Who only says such a word is asked in vain.
fn minds_status(step: &StepSpec) -> bool {
    let text = step.condition.as_ref().map(|it| it.value.to_lowercase()).unwrap_or_default();
    ["always", "cancelled", "failure", "success"].iter().any(|function| text.contains(function))
}

/// A job that failed while its engine was away is not to blame.
pub(super) async fn blame_engine(containers: &mut JobContainers, end: &mut JobEnd) {
    let failed = end.result.steps.iter().find(|it| it.conclusion == Conclusion::Failure.as_str());
    let is_recent = failed.is_none_or(|it| now_ms().saturating_sub(it.finished_ms) <= BLAMED_MS);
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

/// Shows the end of what the services said, as GitHub does after every job.
/// A job that has passed is not held up for that: until it is reported, it may have to run again.
pub(super) async fn tell_services(
    held: &Held,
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
        said = containers.told() => said,
        () = tokio::time::sleep(TOLD_MAX), if end.conclusion != Conclusion::Failure => return,
    };
    for said in said {
        logs.append(JOB_LOG_STREAM, containers.secrets.mask(&said).as_bytes());
    }
}
