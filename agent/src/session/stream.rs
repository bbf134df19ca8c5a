//! The session stream to the leader. The agent receives job offers on it, and sends acceptances,
//! lease renewals and progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use steading_model::limits::{LEASE_AGENT_MS, RENEW_PERIOD_MS};
use steading_proto::v1;
use steading_proto::v1::agent_message::Message as Say;
use steading_proto::v1::coordinator_message::Message as Hear;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::attempt::attempt;
use super::leases::key;
use super::{Agent, AgentIdentity};
use crate::actions::fetch::serve_workflow_request;
use crate::config::ContainersSetting;
use crate::exec::supervisor::boottime_ms;

/// Maximum number of messages queued for the coordinator.
const OUTBOX_MAX: usize = 256;

/// Maximum number of progress reports in one batch.
const PROGRESS_BATCH: usize = OUTBOX_MAX / 4;

/// Minimum delay between batches of progress reports that are not full. Sending a message takes
/// longer than running a step that hits the cache.
const PROGRESS_PAUSE: Duration = Duration::from_millis(15);

/// Maximum number of reusable workflows that are fetched for submitters at once.
const WORKFLOW_FETCHES_MAX: usize = 8;

/// Timeout for opening a session. A suspended coordinator accepts the request but never responds.
const OPEN_MAX: Duration = Duration::from_secs(3);

/// How long a renewal may go unanswered before the agent tries another coordinator, in
/// milliseconds. By then a second renewal has been sent, and half of the lease remains for the
/// failover.
const SILENCE_MS_MAX: u64 = 2 * RENEW_PERIOD_MS - RENEW_PERIOD_MS / 4;

const _: () = assert!(SILENCE_MS_MAX < LEASE_AGENT_MS / 2);

/// How a session ended.
pub(super) struct SessionEnd {
    /// Whether the coordinator accepted the session.
    pub(super) was_welcome: bool,
    pub(super) result: Result<Closed, Status>,
}

/// Why the agent closed a session.
pub(super) enum Closed {
    Shutdown,
    /// The agent has gained a capability, and must register again to get its label.
    LabelsChanged,
}

/// Runs a session until it fails, the leader changes, or `shutdown` is cancelled. The attempts that
/// it starts are added to `attempts` and outlive the session.
pub(super) async fn session(
    agent: &Arc<Agent>,
    identity: AgentIdentity,
    progress: &mut mpsc::Receiver<(v1::Lease, v1::StepProgress)>,
    attempts: &mut JoinSet<()>,
    shutdown: &CancellationToken,
) -> SessionEnd {
    let (outbox, receiver) = mpsc::channel(OUTBOX_MAX);
    let cluster = agent.agents.cluster();
    let endpoint = cluster.target().endpoint;
    let mut session = Session {
        agent,
        identity,
        endpoint: endpoint.clone(),
        outbox,
        sequence: 0,
        unanswered: BTreeMap::new(),
        was_welcome: false,
        reported_unready_reason: String::new(),
        reported_capabilities: v1::Capabilities::default(),
        has_stopped_offers: false,
        workflow_fetches: JoinSet::new(),
        workflow_permits: Arc::new(Semaphore::new(WORKFLOW_FETCHES_MAX)),
    };
    let with = tokio::select! {
        with = session.run(receiver, progress, attempts, shutdown) => with,
        () = cluster.wait_for_switch_from(&endpoint) => Err(Status::unavailable("the leader changed")),
    };
    agent.config.health.set_connected(false);
    if let Err(status) = &with {
        cluster.session_ended(&endpoint, status);
    }
    SessionEnd { was_welcome: session.was_welcome, result: with }
}

struct Session<'a> {
    agent: &'a Arc<Agent>,
    identity: AgentIdentity,
    /// The coordinator's endpoint.
    endpoint: String,
    was_welcome: bool,
    /// The reason for not accepting jobs that was last sent to the coordinator. Empty if the agent
    /// is ready.
    reported_unready_reason: String,
    reported_capabilities: v1::Capabilities,
    /// Whether the agent has asked for no more offers, so that it can register again.
    has_stopped_offers: bool,
    outbox: mpsc::Sender<v1::AgentMessage>,
    sequence: u64,
    /// The send time of each unanswered acceptance or renewal, by sequence number, in milliseconds
    /// on `CLOCK_BOOTTIME`.
    unanswered: BTreeMap<u64, u64>,
    /// The tasks that fetch workflows for submitters. They end with the session.
    workflow_fetches: JoinSet<()>,
    workflow_permits: Arc<Semaphore>,
}

impl Session<'_> {
    async fn run(
        &mut self,
        receiver: mpsc::Receiver<v1::AgentMessage>,
        progress: &mut mpsc::Receiver<(v1::Lease, v1::StepProgress)>,
        attempts: &mut JoinSet<()>,
        shutdown: &CancellationToken,
    ) -> Result<Closed, Status> {
        self.send(Say::Hello(v1::Hello {
            agent_id: self.identity.agent_id,
            incarnation: self.identity.incarnation,
            running: self.agent.held.leases(),
            name: self.agent.config.name.clone(),
        }))?;
        let mut client = self.agent.agents.client();
        let stream = client.session(ReceiverStream::new(receiver));
        let mut inbox = tokio::select! {
            opened = tokio::time::timeout(OPEN_MAX, stream) => opened
                .map_err(|_| Status::unavailable("the coordinator is not responding"))??
                .into_inner(),
            () = shutdown.cancelled() => return Ok(Closed::Shutdown),
        };
        let mut ticks = tokio::time::interval(Duration::from_millis(RENEW_PERIOD_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let mut reports = Vec::new();
        let mut pause = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            // Lease renewals take priority over other work.
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    self.send(Say::Drain(v1::Drain {}))?;
                    return self.drain(attempts, &mut inbox).await.map(|()| Closed::Shutdown);
                }
                _ = ticks.tick() => {
                    self.renew()?;
                    self.report_readiness()?;
                    if self.may_register_again()? {
                        return Ok(Closed::LabelsChanged);
                    }
                }
                message = inbox.message() => match message? {
                    Some(v1::CoordinatorMessage { message: Some(message) }) => {
                        self.handle_message(message, attempts).await?;
                    }
                    // Ignore an unknown message type from a newer coordinator.
                    Some(v1::CoordinatorMessage { message: None }) => (),
                    None => return Err(Status::unavailable("the coordinator ended the session")),
                },
                Some(ended) = attempts.join_next(), if !attempts.is_empty() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "an attempt panicked");
                    }
                }
                _ = async {
                    pause.as_mut().await;
                    progress.recv_many(&mut reports, PROGRESS_BATCH).await
                } => {
                    if reports.len() < PROGRESS_BATCH {
                        pause.as_mut().reset(tokio::time::Instant::now() + PROGRESS_PAUSE);
                    }
                    self.progress(&mut reports);
                }
            }
        }
    }

    fn send(&self, message: Say) -> Result<(), Status> {
        self.outbox
            .try_send(v1::AgentMessage { message: Some(message) })
            .map_err(|_| Status::unavailable("cannot send messages to the coordinator"))
    }

    /// Allocates a sequence number and records the current time, from which the renewed lease is
    /// measured.
    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.unanswered.insert(self.sequence, boottime_ms());
        self.sequence
    }

    fn renew(&mut self) -> Result<(), Status> {
        // Treat the connection as dead after a long silence, even if TCP still considers it open.
        let oldest = self.unanswered.values().next().copied();
        // If the agent knows only one coordinator, reconnecting gains nothing, because the new
        // session would use the same connection. Allow one more renewal period for a TCP
        // retransmission, which is about when the leases expire.
        let is_alone = self.agent.agents.cluster().known_endpoints().len() == 1;
        let silence_ms_max = SILENCE_MS_MAX + if is_alone { RENEW_PERIOD_MS } else { 0 };
        if oldest.is_some_and(|sent| boottime_ms() > sent + silence_ms_max) {
            return Err(Status::unavailable("the coordinator is not responding to lease renewals"));
        }
        let leases = self.agent.held.leases();
        if leases.is_empty() {
            return Ok(());
        }
        let sequence = self.next_sequence();
        self.send(Say::Renew(v1::Renew { sequence, leases }))
    }

    /// Whether the agent's labels are outdated and it can register again without losing a job.
    ///
    /// Registering ends all leases, so the agent stops the offers and lets its jobs finish. It waits
    /// at least one tick, for any offer that is already on its way.
    fn may_register_again(&mut self) -> Result<bool, Status> {
        if self.identity.has_containers == self.agent.has_containers() || self.agent.is_leaving() {
            return Ok(false);
        }
        if !std::mem::replace(&mut self.has_stopped_offers, true) {
            self.send(Say::Drain(v1::Drain {}))?;
            return Ok(false);
        }
        Ok(self.agent.held.leases().is_empty())
    }

    /// Reports any change in the agent's capabilities, or in its reason for not accepting jobs.
    fn report_readiness(&mut self) -> Result<(), Status> {
        let wants_label = self.agent.config.containers != ContainersSetting::None;
        let mut capabilities =
            self.agent.missing.report(wants_label && !self.identity.has_containers);
        if self.agent.config.containers == ContainersSetting::PrivateEngineIfAvailable {
            // The operator did not ask for containers, so their absence is not a problem.
            capabilities.missing.retain(|it| it.capability() != v1::Capability::Containers);
        }
        if capabilities != self.reported_capabilities {
            self.reported_capabilities.clone_from(&capabilities);
            self.send(Say::Capabilities(capabilities))?;
        }
        let reason = self.agent.disk_monitor.unready_reason().unwrap_or_default();
        if reason == self.reported_unready_reason {
            return Ok(());
        }
        self.reported_unready_reason.clone_from(&reason);
        self.send(Say::Unfit(v1::Unfit { reason }))
    }

    async fn handle_message(
        &mut self,
        message: Hear,
        attempts: &mut JoinSet<()>,
    ) -> Result<(), Status> {
        match message {
            Hear::Welcome(welcome) => self.welcome(welcome).await?,
            Hear::Offer(offer) => self.offer(offer, attempts)?,
            Hear::Renewed(renewed) => self.renewed(renewed).await,
            Hear::Revoke(revoke) => self.revoke(&revoke.leases).await,
            Hear::Cancel(cancel) => {
                self.agent.held.cancel(cancel.lease.as_slice());
                if let Some(held) =
                    cancel.lease.filter(|_| cancel.force).and_then(|it| self.agent.held.get(&it))
                {
                    held.signals.stop.cancel();
                }
            }
            Hear::Empty(empty) => self.agent.set_drain_request(Some(empty)),
            Hear::WorkflowFetch(request) => self.fetch_workflow(request),
        }
        Ok(())
    }

    /// Fetches a reusable workflow in the background, and sends the result.
    fn fetch_workflow(&mut self, request: v1::WorkflowFetch) {
        while self.workflow_fetches.try_join_next().is_some() {}
        // The coordinator asks another agent if a request gets no response.
        if self.workflow_fetches.len() >= OUTBOX_MAX {
            return;
        }
        let (agent, outbox) = (Arc::clone(self.agent), self.outbox.clone());
        let permits = Arc::clone(&self.workflow_permits);
        self.workflow_fetches.spawn(async move {
            let _permit = permits.acquire().await;
            let response = serve_workflow_request(&agent.config.actions.sources, request).await;
            let message = Some(Say::FetchedWorkflow(response));
            // Sending fails only if the session has ended.
            let _ = outbox.send(v1::AgentMessage { message }).await;
        });
    }

    /// Handles the coordinator's welcome message by reconciling the leases and resending the
    /// agent's state.
    async fn welcome(&mut self, welcome: v1::Welcome) -> Result<(), Status> {
        self.was_welcome = true;
        self.agent.config.health.set_connected(true);
        self.agent.agents.cluster().welcomed(&self.endpoint, &welcome.endpoints);
        let should: Vec<_> = welcome.leases.iter().map(key).collect();
        for held in self.agent.held.all() {
            if !should.contains(&key(&held.lease)) {
                tracing::warn!(
                    job = held.lease.job_id,
                    "the agent no longer holds the job's lease"
                );
                held.revoke().await;
            }
        }
        self.agent.held.cancel(&welcome.cancelling);
        self.agent.set_drain_request(welcome.empty);
        // Report any problem immediately. An autoscaled pool treats a connected, healthy agent as
        // proof that its machine template works.
        self.report_readiness()?;
        self.renew()?;
        if self.agent.config.actions.can_fetch() {
            self.send(Say::FetchesWorkflows(v1::FetchesWorkflows {}))?;
        }
        let all = self.agent.held.all().into_iter().map(|held| held.progress());
        // Leave half of the outbox free for lease messages.
        for progress in all.filter(|it| !it.steps.is_empty()).take(OUTBOX_MAX / 2) {
            let _ = self.send(Say::Progress(progress));
        }
        Ok(())
    }

    fn offer(&mut self, offer: v1::Offer, attempts: &mut JoinSet<()>) -> Result<(), Status> {
        let Some(lease) = offer.lease else {
            return Err(Status::invalid_argument("the job offer has no lease"));
        };
        let reason = match self.agent.is_leaving() {
            true => Some("the agent is shutting down".to_owned()),
            false => self.agent.disk_monitor.decline(),
        };
        // Never decline a lease that the agent already holds.
        if let Some(reason) = reason.filter(|_| self.agent.held.get(&lease).is_none()) {
            // Report the problem now, even if it is brief. The agent reports its recovery only
            // after it has reported being unready.
            self.report_readiness()?;
            return self.send(Say::Decline(v1::Decline { lease: Some(lease), reason }));
        }
        // A repeated offer means that the first acceptance was lost, so accept again without
        // starting a second attempt.
        if let Some(held) = self.agent.held.add(lease) {
            attempts.spawn(attempt(self.agent.clone(), held, offer));
        }
        let sequence = self.next_sequence();
        self.send(Say::Accept(v1::Accept { sequence, lease: Some(lease) }))
    }

    async fn renewed(&mut self, renewed: v1::Renewed) {
        if let Some(sent_ms) = self.unanswered.remove(&renewed.sequence) {
            for lease in &renewed.leases {
                if let Some(held) = self.agent.held.get(lease) {
                    held.extend(sent_ms + LEASE_AGENT_MS).await;
                }
            }
        }
        self.revoke(&renewed.refused).await;
    }

    async fn revoke(&self, leases: &[v1::Lease]) {
        for lease in leases {
            if let Some(held) = self.agent.held.get(lease) {
                held.revoke().await;
            }
        }
    }

    /// Sends progress reports. Progress is best effort, so reports that do not fit into the outbox
    /// are dropped.
    fn progress(&self, reports: &mut Vec<(v1::Lease, v1::StepProgress)>) {
        let mut by_lease: BTreeMap<_, v1::Progress> = BTreeMap::new();
        for (lease, step) in reports.drain(..) {
            let progress = by_lease.entry(key(&lease)).or_default();
            progress.lease = Some(lease);
            progress.steps.push(step);
        }
        // Leave half of the outbox free for lease messages.
        let room = self.outbox.capacity().saturating_sub(OUTBOX_MAX / 2);
        for progress in by_lease.into_values().take(room) {
            let _ = self.send(Say::Progress(progress));
        }
    }

    /// Stops and returns all jobs, and keeps renewing their leases until that is done.
    async fn drain(
        &mut self,
        attempts: &mut JoinSet<()>,
        inbox: &mut tonic::Streaming<v1::CoordinatorMessage>,
    ) -> Result<(), Status> {
        for held in self.agent.held.all() {
            held.stop_and_return();
        }
        let mut ticks = tokio::time::interval(Duration::from_millis(RENEW_PERIOD_MS));
        while !attempts.is_empty() {
            tokio::select! {
                _ = ticks.tick() => self.renew()?,
                _ = attempts.join_next() => (),
                message = inbox.message() => match message?.map(|message| message.message) {
                    Some(Some(Hear::Renewed(renewed))) => self.renewed(renewed).await,
                    Some(Some(Hear::Revoke(revoke))) => self.revoke(&revoke.leases).await,
                    Some(_) => (),
                    None => return Ok(()),
                },
            }
        }
        Ok(())
    }
}
