//! One attempt at a job, from the acknowledged accept to the report.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use steading_base::blocking;
use steading_cas::Blobs;
use steading_model::limits::JOB_LOG_STREAM;
use steading_model::{Conclusion, FailureClass, Resources, Space};
use steading_pipeline::job::ACTIONS_LABEL;
use steading_proto::v1;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Agent;
use super::cleared::{clean, vacate};
use super::contained::{begin, blame_engine, containers, own_engine, tell_services, view_of};
use super::held::Held;
use super::hired::{self, Hired, Reporter};
use super::import::Import;
use super::job::{Job, load};
use super::kept::keep;
use super::leftovers::TRACKING_VARIABLE;
use super::ports::{take_turn, warn_of_servers};
use super::report::{give_back, report};
use super::slots::Place;
use super::stored::Stored;
use crate::cached::Claims;
use crate::containers::{COMPOSE, JobContainers};
use crate::logs::{JobLogs, ship};
use crate::observed::{Running, steps_ended};
use crate::process::SupervisorError;
use crate::runner::{CacheHost, Host, JobEnd, run};
use crate::supervisor::Supervisor;
use crate::tools::own_server;
use crate::workspace::Workspace;

/// How long a report waits for the last log bytes, milliseconds. They are in the
/// result as well, so nothing is lost by not waiting longer.
const LOG_WAIT_MS: u64 = 5_000;

/// The same where the attempt is given back, milliseconds: its machine may be about to go.
const LEFT_LOG_WAIT_MS: u64 = 1_500;

/// Runs the offered job and reports it. Ends early, and silently, where the lease is
/// refused; but a job that had ended by then is reported, for the record.
///
/// A panic ends the attempt and nothing else: its processes are killed, its place is replaced,
/// and the job is given back as one that the agent lost.
pub(super) async fn attempt(agent: Arc<Agent>, held: Arc<Held>, offer: v1::Offer) {
    let mut work = Box::pin(work(&agent, &held, offer));
    let ended = poll_fn(|context| {
        let poll = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
        poll.map_or(Poll::Ready(Err(())), |poll| poll.map(Ok))
    });
    if ended.await.is_ok() {
        return;
    }
    drop(work);
    tracing::error!(
        job = held.lease.job_id,
        "an attempt panicked; returning the job to the coordinator"
    );
    held.supervised_by(None).await;
    for mut slot in agent.slots.spoiled() {
        slot.discard().await;
        end_leftovers(&agent, slot.index).await;
    }
    give_back(&agent, &held, FailureClass::AgentLost).await;
}

async fn work(agent: &Arc<Agent>, held: &Arc<Held>, offer: v1::Offer) {
    tokio::select! {
        biased;
        () = held.refused.cancelled() => return agent.held.remove(&held.lease),
        () = held.left() => return give_back(agent, held, FailureClass::Preempted).await,
        () = held.acknowledged() => (),
    }
    let taken = tokio::select! {
        biased;
        () = held.refused.cancelled() => return agent.held.remove(&held.lease),
        () = held.left() => return give_back(agent, held, FailureClass::Preempted).await,
        // Not begun, so there is nothing to end.
        () = held.signals.cancel.cancelled() => return give_back(agent, held, FailureClass::Preempted).await,
        taken = async { agent.ready.cancelled().await; held.line_up(agent.slots.take()).await } => taken,
    };
    let Some(mut place) = taken else {
        return give_back(agent, held, FailureClass::AgentLost).await;
    };
    if offer.repetition() == v1::Repetition::Never {
        // A shutdown must also wait for a deployment that is still pulling its images, because the
        // deployment's steps would start and then be cut off.
        held.signals.unrepeatable.cancel();
    }
    if !held.begin() {
        // Given back meanwhile, together with others.
        place.give();
        return agent.held.remove(&held.lease);
    }
    *held.slot.lock() = Some(place.index);
    let folder = agent.home.logs();
    let logs = JobLogs::with_reserve(folder.path(), agent.home.reserve());
    held.logs.get_or_init(|| logs.clone());
    let mut shipping = JoinSet::new();
    let stop_shipping = CancellationToken::new();
    shipping.spawn(ship(agent.agents.clone(), held.lease, logs.clone(), stop_shipping.clone()));

    let mut blobs = agent.blobs.of(Space::from_number(offer.project_number));
    if let Some(neighbours) = &agent.neighbours {
        blobs = blobs.with_peers(neighbours.of(held.lease));
    }
    let (running, waited, began) = (Running::begin(), offer.waited.clone(), Instant::now());
    let mut end = execute(agent, held, &mut place, (offer, &blobs), &logs).await;
    drop(running);
    steps_ended(&end.counts);
    // Said after its last step, it comes too late.
    let ended_for = held.ended_for().filter(|_| end.conclusion != Conclusion::Success);
    end = match ended_for {
        Some(why) => {
            JobEnd { result: end.result, ..JobEnd::failed(FailureClass::User, why.clone()) }
        }
        None => agent.blame_disk(held, end).await,
    };
    end.result.waited = waited;
    agent.look_for_room().await;
    if agent.lacks_room() {
        // What is told of the job needs the room more than what it leaves.
        clean(agent, &mut place).await;
    }
    // No step has failed, whose log would say it.
    let is_late =
        (end.conclusion, end.class) == (Conclusion::Cancelled, Some(FailureClass::Timeout));
    if ended_for.is_some() || is_late || end.lost && !end.message.is_empty() {
        logs.append(JOB_LOG_STREAM, format!("##[error]{}\n", end.message).as_bytes());
    }
    logs.close();
    end.result.annotations.extend(logs.loss());
    let (mut place, has_log) = (Some(place), !logs.lengths().is_empty());
    let went_well = end.conclusion == Conclusion::Success;
    let clear = async {
        // The next job need not wait for the report, unless that may cancel it.
        if went_well {
            *held.slot.lock() = None;
            vacate(agent, &mut place).await;
        }
    };
    let tell = async {
        let leaving = held.has_cut_off(&end);
        let refused = held.refused.is_cancelled();
        if refused && end.lost {
            agent.held.remove(&held.lease);
        } else if !refused && (leaving || end.lost) {
            let class = if leaving { FailureClass::Preempted } else { FailureClass::AgentLost };
            // Only who holds the lease may send the end of the log.
            let wait = Duration::from_millis(LEFT_LOG_WAIT_MS);
            let _ = tokio::time::timeout(wait, shipping.join_next()).await;
            give_back(agent, held, class).await;
        } else {
            if has_log {
                let wait = Duration::from_millis(LOG_WAIT_MS);
                tokio::select! {
                    _ = tokio::time::timeout(wait, shipping.join_next()) => (),
                    () = held.left() => (),
                }
            }
            let in_line = if went_well { agent.held.in_line() } else { 0 };
            agent.ends.gather(began.elapsed(), in_line).await;
            report(agent, held, &blobs, end, &logs).await;
        }
    };
    tokio::join!(clear, tell);
    stop_shipping.cancel();
    while shipping.join_next().await.is_some() {}
    logs.remove();
    vacate(agent, &mut place).await;
}

/// Runs the job's steps; when this returns, all of its processes are gone.
async fn execute(
    agent: &Arc<Agent>,
    held: &Arc<Held>,
    place: &mut Place<'_>,
    (offer, blobs): (v1::Offer, &Blobs),
    logs: &JobLogs,
) -> JobEnd {
    let mut job = match load(blobs, offer).await {
        Ok(job) => job.at_home(&agent.config.images),
        Err((class, message)) => return JobEnd::failed(class, message),
    };
    // Behind `dyn`: the compiler's proof that all of an attempt is `Send` would go beyond its depth.
    let Some(spec) = job.spec.hired.clone().filter(|hired| hired.idle_ms.is_none()) else {
        return execute_job(agent, held, place, job, logs).boxed().await;
    };
    match Box::pin(Reporter::begin(Hired { agent, held, spec: &spec, logs }, &mut job)).await {
        Ok(reporter) => {
            Box::pin(reporter.follow(execute_job(agent, held, place, job, logs).boxed())).await
        }
        Err(end) => *end,
    }
}

async fn execute_job(
    agent: &Agent,
    held: &Held,
    place: &mut Place<'_>,
    mut job: Job,
    logs: &JobLogs,
) -> JobEnd {
    // Until its processes are gone.
    let _turn = match take_turn((agent, held), &mut job, logs).await {
        Ok(turn) => turn,
        Err(end) => return *end,
    };
    let company = agent.company.join();
    let workspace = match workspace(agent, place, &job).await {
        Ok(workspace) => workspace,
        Err(end) => return end,
    };
    let (index, user) = (place.index, workspace.user());
    let view = view_of(agent, &workspace);
    place.apart = view.is_some() && job.spec.container.is_none();
    if view.is_none() && place.is_bound() {
        place.discard().await;
    }
    let asked = Resources { cpu_milli: job.spec.cpu_milli, memory_mib: job.spec.memory_mib };
    let slots = agent.config.slots.max(1);
    let share = agent.limits.set(index, asked, agent.config.resources, slots);
    let supervisor = match supervisor(agent, place, user) {
        Ok(supervisor) => supervisor,
        Err(error) => {
            return JobEnd::failed(FailureClass::AgentLost, steading_base::in_one_line(&error));
        }
    };
    supervisor.show(view);
    let (lease, pid) = (supervisor.lease(), supervisor.id());
    held.supervised_by(Some(lease.clone())).await;
    let frozen = lease.frozen();
    let containers = containers(agent, (held.lease, index, share), &workspace, lease.clone()).await;
    let mut containers = match containers {
        Ok(containers) => containers,
        Err(error) => {
            place.spoil();
            let message =
                format!("cannot create the socket for the job's container engine: {error}");
            return JobEnd::lost(message);
        }
    };
    let runner = agent.runner_context(&workspace);
    let (workspace, begun) =
        begin((agent, held), &mut job, workspace, (&mut containers, runner), logs).await;
    let is_told = job.before.failed.is_some()
        || begun.as_ref().is_err_and(|end| end.conclusion == Conclusion::Failure);
    let mut end = match begun {
        Ok(()) => {
            run_steps(agent, held, (supervisor, &mut containers), (&job, index), &workspace, logs)
                .await
        }
        Err(end) => end,
    };
    let may_serve = company.was_any() && !supervisor.has_left_nothing();
    if let seconds @ 1.. = lease.frozen().saturating_sub(frozen).as_millis().div_ceil(1_000) {
        let why = format!(
            "##[warning]the job was paused for {seconds}s because its agent could not reach a \
             coordinator\n"
        );
        logs.append(JOB_LOG_STREAM, why.as_bytes());
    }
    blame_engine(&mut containers, &mut end).await;
    if !is_told {
        tell_services(held, &containers, &end, logs).await;
    }
    if end.conclusion == Conclusion::Failure && !end.lost {
        let notice = job.notice_of_secrets(&end.result);
        end.result.annotations.extend(notice);
    }
    if may_serve {
        end.result.annotations.extend(warn_of_servers(&job.spec, pid).await);
    }
    let contained = containers.steps.is_some();
    // Else these make more of what goes then.
    end.lost |= !end_processes(agent, place, logs).await;
    // Nothing runs there that a lease would hold.
    held.supervised_by(None).await;
    Box::pin(containers.stop(&workspace)).await;
    // Whatever became of its processes, its time is over.
    end.lost &= end.class != Some(FailureClass::Timeout);
    if contained {
        // Its processes saw the folders, though none of the machine's did.
        place.unseen = false;
    }
    // On a full disk they have to go, or nothing could be told of the job.
    let may_keep = agent.config.keeps_failed && !agent.lacks_room();
    if may_keep && end.conclusion == Conclusion::Failure && !end.lost {
        let left = (workspace.seen().clone(), std::mem::take(&mut end.variables));
        keep(agent, place, held.lease.job_id, left).await;
    }
    end
}

/// Runs the job's steps. What they leave running goes on.
async fn run_steps(
    agent: &Agent,
    held: &Held,
    (supervisor, containers): (&mut Supervisor, &mut JobContainers),
    (job, index): (&Job, u32),
    workspace: &Workspace,
    logs: &JobLogs,
) -> JobEnd {
    let user = workspace.user();
    let mut environment = agent.environment(workspace, index);
    if !containers.project.is_empty() {
        environment.entry(COMPOSE.to_owned()).or_insert_with(|| containers.project.clone());
    }
    environment.extend(own_engine(containers, workspace));
    own_server(&mut environment, &workspace.seen().temp);
    if let Some(spec) = &job.spec.import {
        let import = Import { agent, held, job, spec, workspace, logs };
        return Box::pin(import.run(supervisor, environment)).await;
    }
    let actions = agent.actions.of(job.space);
    let stored = Stored::new(job, held, &actions);
    if let Some(spec) = job.spec.hired.as_ref().filter(|hired| hired.idle_ms.is_some()) {
        let door = stored.door.as_deref();
        let place = hired::Place { supervisor, containers, workspace, environment, door };
        let end = Box::pin(hired::run_runner(Hired { agent, held, spec, logs }, job, place)).await;
        stored.finish(held, logs).await;
        return end;
    }
    let path = environment.get("PATH").cloned().unwrap_or_default();
    let (waits, has_waited) = tokio::sync::watch::channel(None);
    let guard = held.guard(job);
    let host = Host {
        supervisor,
        containers,
        blobs: &job.blobs,
        agents: agent.agents.clone(),
        lease: held.lease,
        environment,
        runner: agent.runner_context(workspace),
        has_bash: agent.has_bash,
        library: &agent.library,
        results: &agent.results,
        cache: CacheHost {
            actions: &actions,
            claims: Some(Claims { agents: agent.agents.clone(), lease: held.lease, waits }),
            platform: &agent.platform,
            program: &agent.config.program,
            scratch: agent.home.slot(index).join("x"),
            agent: &agent.config.name,
            scopes: job.scopes.clone(),
            isolation_told: false,
            behind: stored.behind.clone(),
            door: stored.door.clone(),
        },
        is_beside: false,
        before: job.before.clone(),
        guard: &guard,
    };
    let progress = |step: v1::StepProgress| agent.tell_step(held, step);
    // Both are found by the time that they are needed.
    let look_for_node = async {
        if job.spec.steps.iter().any(|step| step.label() == Some(ACTIONS_LABEL)) {
            let _ = agent.library.node(&path, user.is_some()).await;
        }
    };
    let look_at_tools = async {
        let first_cached = job.spec.steps.iter().position(|step| step.cache.is_some());
        if first_cached > Some(0) && job.spec.container.is_none() {
            agent.platform.read_ahead().await;
        }
    };
    let look_ahead = async {
        tokio::join!(look_for_node, look_at_tools, agent.tell_waits(held, has_waited));
        std::future::pending::<Infallible>().await
    };
    let mut end = tokio::select! {
        end = Box::pin(run(&job.spec, &job.secrets, workspace, host, logs, &held.signals, &progress)) => end,
        never = look_ahead => match never {},
    };
    let whole = end.is_whole(job.spec.steps.len());
    if !whole && end.conclusion == Conclusion::Success {
        end.conclusion = Conclusion::Cancelled;
    }
    end.lost |= held.refused.is_cancelled() && !(whole && end.is_settled);
    stored.finish(held, logs).await;
    end
}

/// The place's supervisor, started unless it is there.
fn supervisor<'p>(
    agent: &Agent,
    place: &'p mut Place<'_>,
    user: Option<(u32, u32)>,
) -> Result<&'p mut Supervisor, SupervisorError> {
    let index = place.index;
    let confinement = agent.limits.confinement(index, user.map(|(user, _)| user));
    let marks = [(TRACKING_VARIABLE.to_owned(), agent.home.tracking(index))];
    place.supervisor(|| Supervisor::start(&agent.config.program, &marks, &confinement))
}

/// Makes a place ready while the first job is still on its way. What fails here fails again, and
/// is said, where a job needs it.
pub(super) async fn make_ready(agent: Arc<Agent>, ready: DropGuard) {
    let Some(mut place) = agent.slots.take().await else { return };
    let (root, user) = (agent.home.slot(place.index), agent.config.user.of_slot(place.index));
    let _ = supervisor(&agent, &mut place, user);
    if let Ok(Ok(workspace)) = blocking(move || Workspace::create(root, user)).await {
        let path = agent.environment(&workspace, place.index).remove("PATH").unwrap_or_default();
        let look = async {
            let view = agent.sight.usual(&agent, &workspace).await;
            if let Ok(supervisor) = supervisor(&agent, &mut place, user)
                && supervisor.rehearse(view).await.is_err()
            {
                place.discard().await;
            }
            place.workspace = Some(workspace);
            place.give();
            drop(ready);
        };
        let look_for_node = async {
            if agent.config.actions.expected {
                let _ = agent.library.node(&path, user.is_some()).await;
            }
        };
        tokio::join!(look, look_for_node, agent.sweep_containers());
    } else {
        place.give();
    }
}

impl Agent {
    /// Nothing of earlier jobs has a port or a name that the next one wants.
    pub(super) async fn sweep_containers(&self) {
        self.containers.begin().await;
    }
}

/// The folders of the job, made unless they are there, and placed in what its steps see.
async fn workspace(agent: &Agent, place: &mut Place<'_>, job: &Job) -> Result<Workspace, JobEnd> {
    let (root, user) = (agent.home.slot(place.index), agent.config.user.of_slot(place.index));
    let made = match place.workspace.take() {
        Some(clean) => Ok(Ok(clean)),
        None => blocking(move || Workspace::create(root, user)).await,
    };
    let made = made.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
    let workspace = made.map_err(|error| {
        // Another slot may do: this one is not given back.
        place.spoil();
        let message = format!("cannot create the workspace: {error}");
        JobEnd::lost(message)
    })?;
    (place.workspace, place.unseen) = (Some(workspace.clone()), false);
    Ok(agent.sight.place(agent, workspace, &job.spec, &job.blobs).await)
}

/// Kills what the job left, and says so in its log, as GitHub's runner does. False where the
/// supervisor itself was lost.
async fn end_processes(agent: &Agent, place: &mut Place<'_>, logs: &JobLogs) -> bool {
    let left = match place.end_job().await {
        Ok(left) => left,
        Err(error) => {
            tracing::warn!(%error, "lost the connection to the supervisor");
            place.discard().await;
            if !end_leftovers(agent, place.index).await {
                place.spoil();
            }
            return false;
        }
    };
    let mut told: String =
        left.named.iter().map(|name| format!("Terminate orphan process: {name}\n")).collect();
    if left.killed > 0 {
        tracing::info!(killed = left.killed, "killed the processes that the job left running");
    }
    if !left.stay.is_empty() {
        let stay = left.stay.join(", ");
        tracing::error!(
            stay,
            slot = place.index,
            "cannot kill the job's processes; the slot will not be reused"
        );
        told.push_str(&format!(
            "##[warning]these processes could not be killed and are still running: {stay}\n"
        ));
        place.spoil();
    }
    if left.changed || !left.stay.is_empty() {
        place.discard().await;
    }
    logs.append(JOB_LOG_STREAM, told.as_bytes());
    true
}

/// Ends what a slot's supervisor left when it was killed itself. False where something stays.
async fn end_leftovers(agent: &Agent, slot: u32) -> bool {
    let ended = agent.marks(slot).end().await;
    if let Err(pids) = &ended {
        tracing::error!(?pids, slot, "cannot kill the processes left by a lost supervisor");
    }
    ended.is_ok()
}
