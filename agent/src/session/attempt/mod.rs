//! Runs one attempt of a job, from the coordinator's acknowledgement of the lease to the final
//! report.

mod cache_services;
mod container_lifecycle;
pub(crate) mod failed_workspaces;
mod job_resources;
mod progress;
mod report;
pub(crate) mod report_batcher;
mod slot_cleanup;
pub(crate) mod slot_setup;

use std::convert::Infallible;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use steading_cas::Blobs;
use steading_model::limits::JOB_LOG_STREAM;
use steading_model::{Conclusion, FailureClass, Space};
use steading_proto::v1;
use steading_workflow::job::{ACTIONS_LABEL, JobKind};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::ephemeral_runner::{RunnerAttempt, RunnerEnvironment, TaskReporter, run_runner};
use super::leases::HeldLease;
use super::offered_job::{Job, load};
use super::slots::SlotGuard;
use super::source_fetch::SourceFetch;
use crate::cache_proxy::isolate_sccache_server;
use crate::containers::{COMPOSE_PROJECT_VARIABLE, JobContainers};
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::logs::{JobLogs, ship};
use crate::network::JobNetwork;
use crate::runner::{CacheHost, Host, JobEnd, MachineExecutor, run};
use crate::step_cache::Claims;
use crate::telemetry::{RunningJobGuard, record_step_counts};
use cache_services::CacheServices;
use container_lifecycle::{append_service_logs, blame_engine, containers, start_containers};
use failed_workspaces::preserve_workspace;
use report::{release_lease, report};
use slot_cleanup::{clean, release_slot};

/// How long a report waits for live log streaming to finish, in milliseconds. The result also
/// contains the logs, so nothing is lost after the timeout.
const LOG_WAIT_MS: u64 = 5_000;

/// How long to wait for live log streaming when returning a job, in milliseconds. The wait is
/// shorter because the machine may be about to shut down.
const RELEASE_LOG_WAIT_MS: u64 = 1_500;

/// Runs the offered job and reports its result.
///
/// If the lease is revoked, the attempt ends without a report. A job that had already finished is
/// still reported, but its result is only recorded.
///
/// A panic affects only this attempt. Its processes are killed, its slot is replaced, and the job
/// is returned to the coordinator with the failure class `AgentLost`.
pub(super) async fn attempt(agent: Arc<Agent>, held: Arc<HeldLease>, offer: v1::Offer) {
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
    held.set_supervisor(None).await;
    for mut slot in agent.slots.take_retired() {
        slot.discard().await;
        kill_orphans(&agent, slot.index).await;
    }
    release_lease(&agent, &held, FailureClass::AgentLost).await;
}

async fn work(agent: &Arc<Agent>, held: &Arc<HeldLease>, offer: v1::Offer) {
    tokio::select! {
        biased;
        () = held.revoked.cancelled() => return agent.held.remove(&held.lease),
        () = held.wait_for_stop() => return release_lease(agent, held, FailureClass::Preempted).await,
        () = held.acknowledged() => (),
    }
    let take_slot = async {
        agent.ready.cancelled().await;
        let take = async { (agent.isolator.take_turn().await, agent.slots.take().await) };
        held.queue_in_order(take).await
    };
    let (_turn, taken) = tokio::select! {
        biased;
        () = held.revoked.cancelled() => return agent.held.remove(&held.lease),
        () = held.wait_for_stop() => return release_lease(agent, held, FailureClass::Preempted).await,
        // The job has not started, so there is nothing to stop.
        () = held.signals.cancel.cancelled() => return release_lease(agent, held, FailureClass::Preempted).await,
        taken = take_slot => taken,
    };
    let Some(mut place) = taken else {
        return release_lease(agent, held, FailureClass::AgentLost).await;
    };
    if offer.repetition() == v1::Repetition::Never {
        // This job is never retried, so make a shutdown wait for it from now on, even while it is
        // only pulling images. Otherwise its steps could start and then be interrupted.
        held.signals.unrepeatable.cancel();
    }
    if !held.claim_for_start() {
        // The job was already returned in a batch with other unstarted jobs.
        place.release_clean();
        return agent.held.remove(&held.lease);
    }
    *held.slot.lock() = Some(place.index);
    let folder = agent.data_dir.logs();
    let logs = JobLogs::with_reserve(folder.path(), agent.data_dir.reserve());
    held.logs.get_or_init(|| logs.clone());
    let mut shipping = JoinSet::new();
    let stop_shipping = CancellationToken::new();
    shipping.spawn(ship(agent.agents.clone(), held.lease, logs.clone(), stop_shipping.clone()));

    let mut blobs = agent.blobs.for_space(Space::from_number(offer.project_number));
    if let Some(neighbours) = &agent.peers {
        blobs = blobs.with_peers(neighbours.for_job(held.lease));
    }
    let (running, waited, began) = (RunningJobGuard::begin(), offer.waited.clone(), Instant::now());
    let mut end = execute(agent, held, &mut place, (offer, &blobs), &logs).await;
    drop(running);
    record_step_counts(&end.counts);
    // Ignore a stop request that arrived after the job had succeeded.
    let ended_for = held.stop_reason().filter(|_| end.conclusion != Conclusion::Success);
    end = match ended_for {
        Some(why) => {
            JobEnd { result: end.result, ..JobEnd::failed(FailureClass::User, why.clone()) }
        }
        None => agent.blame_disk(held, end).await,
    };
    end.result.waited = waited;
    agent.check_disk_now().await;
    if agent.is_low_on_space() {
        // Delete the job's files first, to free space for its logs and result.
        clean(agent, &mut place).await;
    }
    // In these cases no step's log explains the failure, so write the reason to the job's log.
    let is_late =
        (end.conclusion, end.class) == (Conclusion::Cancelled, Some(FailureClass::Timeout));
    if ended_for.is_some() || is_late || end.lost && !end.message.is_empty() {
        logs.append(JOB_LOG_STREAM, format!("##[error]{}\n", end.message).as_bytes());
    }
    logs.close();
    end.result.annotations.extend(logs.loss_warning());
    let (mut place, has_log) = (Some(place), !logs.lengths().is_empty());
    let went_well = end.conclusion == Conclusion::Success;
    let clear = async {
        // After a success, release the slot without waiting for the report. After a failure, keep
        // the slot until then, because the report may cancel the next job.
        if went_well {
            *held.slot.lock() = None;
            release_slot(agent, &mut place).await;
        }
    };
    let tell = async {
        let leaving = held.was_interrupted(&end);
        let refused = held.revoked.is_cancelled();
        if refused && end.lost {
            agent.held.remove(&held.lease);
        } else if !refused && (leaving || end.lost) {
            let class = if leaving { FailureClass::Preempted } else { FailureClass::AgentLost };
            // Finish streaming the log first, because appending to it requires the lease.
            let wait = Duration::from_millis(RELEASE_LOG_WAIT_MS);
            let _ = tokio::time::timeout(wait, shipping.join_next()).await;
            release_lease(agent, held, class).await;
        } else {
            if has_log {
                let wait = Duration::from_millis(LOG_WAIT_MS);
                tokio::select! {
                    _ = tokio::time::timeout(wait, shipping.join_next()) => (),
                    () = held.wait_for_stop() => (),
                }
            }
            let in_line = if went_well { agent.held.unstarted_count() } else { 0 };
            agent.report_batcher.wait_for_batch(began.elapsed(), in_line).await;
            report(agent, held, &blobs, end, &logs).await;
        }
    };
    tokio::join!(clear, tell);
    stop_shipping.cancel();
    while shipping.join_next().await.is_some() {}
    logs.truncate_all();
    release_slot(agent, &mut place).await;
}

/// Runs the job. All of its processes are gone when this function returns.
async fn execute(
    agent: &Arc<Agent>,
    held: &Arc<HeldLease>,
    place: &mut SlotGuard<'_>,
    (offer, blobs): (v1::Offer, &Blobs),
    logs: &JobLogs,
) -> JobEnd {
    let mut job = match load(blobs, offer).await {
        Ok(job) => job.with_label_image(&agent.config.images),
        Err((class, message)) => return JobEnd::failed(class, message),
    };
    // The futures are boxed as `dyn`, because proving that the whole attempt is `Send` would exceed
    // the compiler's recursion limit.
    let JobKind::ForgeTask(spec) = job.spec.kind() else {
        return execute_job(agent, held, place, job, logs).boxed().await;
    };
    let spec = spec.clone();
    match Box::pin(TaskReporter::begin(RunnerAttempt { agent, held, spec: &spec, logs }, &mut job))
        .await
    {
        Ok(reporter) => {
            Box::pin(reporter.follow(execute_job(agent, held, place, job, logs).boxed())).await
        }
        Err(end) => *end,
    }
}

async fn execute_job(
    agent: &Agent,
    held: &HeldLease,
    place: &mut SlotGuard<'_>,
    mut job: Job,
    logs: &JobLogs,
) -> JobEnd {
    let (workspace, network) = match Box::pin(slot_setup::set_up(agent, place, &job.spec)).await {
        Ok(set_up) => set_up,
        Err(end) => return *end,
    };
    let index = place.index;
    let mut allocation = match job_resources::allocate(agent, held, index, &job, logs).await {
        Ok(allocation) => allocation,
        Err(end) => return *end,
    };
    let share = allocation.container_limits;
    let supervisor = match slot_setup::supervisor(agent, place) {
        Ok(supervisor) => supervisor,
        Err(error) => {
            return JobEnd::failed(
                FailureClass::AgentLost,
                steading_base::format_error_chain(&error),
            );
        }
    };
    let lease = supervisor.lease();
    held.set_supervisor(Some(lease.clone())).await;
    let frozen = lease.frozen();
    allocation.restrict_cpus(supervisor.id());
    let slot = (held.lease, index, share);
    let containers = containers(agent, slot, &workspace, lease.clone(), &network).await;
    let mut containers = match containers {
        Ok(containers) => containers,
        Err(error) => {
            place.retire();
            let message =
                format!("cannot create the socket for the job's container engine: {error}");
            return JobEnd::lost(message);
        }
    };
    let runner = agent.runner_context(&workspace);
    let (workspace, begun) =
        start_containers((agent, held), &mut job, workspace, (&mut containers, runner), logs).await;
    let is_told = job.before.failed.is_some()
        || begun.as_ref().is_err_and(|end| end.conclusion == Conclusion::Failure);
    let mut end = match begun {
        Ok(()) => {
            let resources = (supervisor, &mut containers, &network);
            run_job(agent, held, resources, (&job, index), &workspace, logs).await
        }
        Err(end) => end,
    };
    if let seconds @ 1.. = lease.frozen().saturating_sub(frozen).as_millis().div_ceil(1_000) {
        let why = format!(
            "##[warning]the job was paused for {seconds}s because its agent could not reach a \
             coordinator\n"
        );
        logs.append(JOB_LOG_STREAM, why.as_bytes());
    }
    job_resources::blame_memory(&allocation, held, job.repetition, &mut end, logs);
    blame_engine(&mut containers, &mut end).await;
    if !is_told {
        append_service_logs(held, &containers, &end, logs).await;
    }
    if end.conclusion == Conclusion::Failure && !end.lost {
        let notice = job.empty_secrets_notice(&end.result);
        end.result.annotations.extend(notice);
    }
    let contained = containers.steps.is_some();
    // Kill the job's processes first, so that they cannot create more containers during the
    // cleanup.
    end.lost |= !kill_job_processes(agent, place, logs).await;
    // Detach the supervisor from the lease, because the job has no processes left in it.
    held.set_supervisor(None).await;
    Box::pin(containers.stop(&workspace)).await;
    // A job that timed out is reported as such, even if its supervisor was lost.
    end.lost &= end.class != Some(FailureClass::Timeout);
    if contained {
        // Processes in the container had access to the job's directories, even if no host process
        // did.
        place.untouched = false;
    }
    // Do not preserve a failed job's files on a full disk, because its result needs the space.
    let may_keep = agent.config.keeps_failed && !agent.is_low_on_space();
    if may_keep && end.conclusion == Conclusion::Failure && !end.lost {
        let left = (workspace.step_paths().clone(), std::mem::take(&mut end.variables));
        preserve_workspace(agent, place, held.lease.job_id, left).await;
    }
    end
}

/// Does the work for the job's kind. Processes that the work leaves behind keep running.
async fn run_job(
    agent: &Agent,
    held: &HeldLease,
    (supervisor, containers, network): (&mut Supervisor, &mut JobContainers, &JobNetwork),
    (job, index): (&Job, u32),
    workspace: &Workspace,
    logs: &JobLogs,
) -> JobEnd {
    let mut environment = agent.environment(workspace, index);
    if !containers.project.is_empty() {
        environment
            .entry(COMPOSE_PROJECT_VARIABLE.to_owned())
            .or_insert_with(|| containers.project.clone());
    }
    containers.set_engine_variables(workspace, &mut environment);
    isolate_sccache_server(&mut environment, &workspace.step_paths().temp);
    match job.spec.kind() {
        JobKind::SourceFetch(spec) => {
            let fetch = SourceFetch { agent, held, job, spec, workspace, logs };
            Box::pin(fetch.run(supervisor, environment)).await
        }
        JobKind::EphemeralRunner(spec) => {
            let caches = CacheServices::new(job, held, &agent.actions.for_space(job.space));
            let cache_proxy = caches.cache_proxy.as_deref();
            let place = RunnerEnvironment {
                supervisor,
                containers,
                workspace,
                environment,
                cache_proxy,
                network,
            };
            let attempt = RunnerAttempt { agent, held, spec, logs };
            let end = Box::pin(run_runner(attempt, job, place)).await;
            caches.finish(held, logs).await;
            end
        }
        JobKind::Workflow | JobKind::ForgeTask(_) => {
            let (user, has_bash) = (workspace.user(), agent.has_bash);
            let network = network.clone();
            let machine = MachineExecutor { supervisor, environment, user, has_bash, network };
            run_steps(agent, held, (machine, containers), (job, index), workspace, logs)
                .boxed()
                .await
        }
    }
}

/// Runs the job's steps with Steading's own runner.
async fn run_steps(
    agent: &Agent,
    held: &HeldLease,
    (machine, containers): (MachineExecutor<'_>, &mut JobContainers),
    (job, index): (&Job, u32),
    workspace: &Workspace,
    logs: &JobLogs,
) -> JobEnd {
    let user = workspace.user();
    let actions = agent.actions.for_space(job.space);
    let stored = CacheServices::new(job, held, &actions);
    let path = machine.environment.get("PATH").cloned().unwrap_or_default();
    let (waits, has_waited) = tokio::sync::watch::channel(None);
    let guard = held.guard(job);
    let host = Host {
        machine,
        containers,
        blobs: &job.blobs,
        agents: agent.agents.clone(),
        lease: held.lease,
        runner: agent.runner_context(workspace),
        library: &agent.library,
        runtime_api: &agent.results,
        cache: CacheHost {
            actions: &actions,
            claims: Some(Claims { agents: agent.agents.clone(), lease: held.lease, waits }),
            memo: &agent.digest_memo,
            program: &agent.config.program,
            scratch: agent.data_dir.slot(index).join("x"),
            agent: &agent.config.name,
            scopes: job.scopes.clone(),
            tool_scope: stored.tool_scope.clone(),
            source: job.spec.source.clone(),
            verify_rate: agent.config.verify_cache_rate,
            needs_host_sudo: agent.config.isolation.needs_host_sudo,
            write_behind: stored.write_behind.clone(),
            cache_proxy: stored.cache_proxy.clone(),
        },
        has_concurrent_steps: false,
        container_setup: job.before.clone(),
        guard: &guard,
    };
    let progress = |step: v1::StepProgress| agent.report_step(held, step);
    // Locate Node.js in the background, so that it is ready when a step needs it.
    let look_for_node = async {
        if job.spec.steps.iter().any(|step| step.required_label() == Some(ACTIONS_LABEL)) {
            let _ = agent.library.node(&path, user.is_some()).await;
        }
    };
    let look_ahead = async {
        tokio::join!(look_for_node, agent.report_waits(held, has_waited));
        std::future::pending::<Infallible>().await
    };
    let mut end = tokio::select! {
        end = Box::pin(run(&job.spec, &job.secrets, workspace, host, logs, &held.signals, &progress)) => end,
        never = look_ahead => match never {},
    };
    let whole = end.ran_to_completion(job.spec.steps.len());
    if !whole && end.conclusion == Conclusion::Success {
        end.conclusion = Conclusion::Cancelled;
    }
    end.lost |= held.revoked.is_cancelled() && !(whole && end.is_settled);
    stored.finish(held, logs).await;
    end
}

impl Agent {
    /// Removes the containers of earlier jobs, whose ports or names the next job may need.
    pub(super) async fn sweep_containers(&self) {
        self.containers.sweep_if_reachable().await;
    }
}

/// Kills the processes that the job left running, and lists them in its log as GitHub's runner
/// does. Returns false if the supervisor was lost.
async fn kill_job_processes(agent: &Agent, place: &mut SlotGuard<'_>, logs: &JobLogs) -> bool {
    let left = match place.end_job().await {
        Ok(left) => left,
        Err(error) => {
            tracing::warn!(%error, "lost the connection to the supervisor");
            place.discard().await;
            if !kill_orphans(agent, place.index).await {
                place.retire();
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
        place.retire();
    }
    if left.changed || !left.stay.is_empty() {
        place.discard().await;
    }
    logs.append(JOB_LOG_STREAM, told.as_bytes());
    true
}

/// Kills the processes that a lost supervisor left behind. Returns false if some survive.
async fn kill_orphans(agent: &Agent, slot: u32) -> bool {
    let ended = agent.process_matcher(slot).kill_all().await;
    if let Err(pids) = &ended {
        tracing::error!(?pids, slot, "cannot kill the processes left by a lost supervisor");
    }
    ended.is_ok()
}
