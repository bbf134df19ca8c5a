//! The `Session` RPC: the bidirectional stream between an agent and the leader.
//!
//! The leader first sends the agent's complete set of leases, so that a reconnecting agent needs no
//! earlier messages. After that, the leader sends offers and cancellations, and the agent sends
//! lease renewals and progress.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::FuturesUnordered;
use steading_core::{Agent, Job, Lease, Proposal, State};
use steading_model::{AgentId, FailureClass, Incarnation};
use steading_proto::v1;
use steading_proto::v1::agent_message::Message as FromAgent;
use steading_proto::v1::coordinator_message::Message as ToAgent;
use steading_raft::ProposeError;
use tokio_stream::StreamExt as _;
use tonic::{Status, Streaming};

use super::AgentsService;
use crate::api::agents::leader_updates;
use crate::api::errors::displaced;
use crate::api::{ResponseStream, convert, stream};
use crate::auth::Caller;
use crate::scheduler::offers::OfferOutcome;
use crate::scheduler::sessions::{Notice, Session};
use crate::scheduler::workflow_relay::WorkflowRequests;
use crate::util::leadership::Term;

/// Maximum number of messages buffered for a slow agent.
const SEND_BUFFER_MAX: usize = 256;
/// Time limit for the agent's `Hello` on a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the session blocks on preparing an offer before it moves the work to the background.
const INLINE_OFFER_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of renewals and accepts waiting for the next read barrier. An agent sends one
/// renewal every three seconds and one accept per offer.
const PENDING_RENEWALS_MAX: usize = 4_096;

/// Why a session ended: the connection was lost, or an error must be sent to the agent.
enum End {
    Disconnected,
    Error(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Error(status)
    }
}

/// A `Renew` or `Accept` message that is waiting for a read barrier.
struct RenewalRequest {
    sequence: u64,
    leases: Vec<Lease>,
}

type PendingOffer = Pin<Box<dyn Future<Output = (Lease, OfferOutcome)> + Send>>;

type Barrier = Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send>>;

type Sender = stream::Sender<v1::CoordinatorMessage>;

impl AgentsService {
    /// Spawns a task that runs the session, and returns its outgoing messages.
    pub(super) fn spawn_session(
        &self,
        caller: Caller,
        inbound: Streaming<v1::AgentMessage>,
        term: Term,
    ) -> ResponseStream<v1::CoordinatorMessage> {
        let service = self.clone();
        let converse = async move |sender| match run(&service, &caller, inbound, &sender).await {
            End::Disconnected => Ok(()),
            End::Error(status) => Err(status),
        };
        stream::spawn((&self.tasks, self.stop.clone()), SEND_BUFFER_MAX, term.ended(), converse)
    }
}

async fn run(
    service: &AgentsService,
    caller: &Caller,
    mut inbound: Streaming<v1::AgentMessage>,
    sender: &Sender,
) -> End {
    let mut hello = match tokio::time::timeout(HELLO_TIMEOUT, inbound.next()).await {
        Ok(Some(Ok(v1::AgentMessage { message: Some(FromAgent::Hello(hello)) }))) => hello,
        Ok(Some(Ok(_))) => {
            return End::Error(Status::invalid_argument(
                "the first message of a session must be `Hello`",
            ));
        }
        Ok(Some(Err(_)) | None) => return End::Disconnected,
        Err(_) => return End::Error(Status::deadline_exceeded("timed out waiting for `Hello`")),
    };
    // If `Hello` has no name, use the certificate's name, so that the agent ID is still checked
    // against the caller.
    match caller.agent() {
        Some(name) if hello.name.is_empty() => hello.name = name.to_owned(),
        Some(_) | None => {
            if let Err(status) = caller.check_acts_as(&hello.name) {
                return End::Error(status);
            }
        }
    }
    let agent = AgentId::from_counter(hello.agent_id);
    let incarnation = Incarnation::from_counter(hello.incarnation);
    // Do not let a different agent, or an earlier registration (incarnation) of this agent,
    // displace the current session. The local state may be stale, so `welcome` checks again after a
    // read barrier.
    if let Some(known) = service.replica.view().agent(agent)
        && (known.incarnation > incarnation || !is_named(known, &hello.name))
    {
        return End::Error(not_current(known, &hello.name));
    }
    // Refuse an outdated agent before its session opens, or the dispatcher could assign it a job.
    if let Some(known) = service.replica.view().agent(agent)
        && known.incarnation == incarnation
        && let Err(too_old) = super::check_version(&known.definition)
    {
        return End::Error(too_old);
    }
    // Open the session before reading the state, so that every lease granted later arrives as a
    // notice.
    let session = service.sessions.open(agent, incarnation);
    let known = hello.running.iter().map(convert::lease_of).collect();
    let (waiting, making) = (Vec::new(), FuturesUnordered::new());
    let mut connected = ActiveSession {
        service,
        sender,
        session,
        agent,
        waiting,
        known,
        pending_offers: making,
        workflows: WorkflowRequests::default(),
    };
    if let Err(end) = connected.welcome(incarnation, &hello.name).await {
        return end;
    }
    tracing::info!(%agent, %incarnation, "agent connected");
    let end = connected.serve(inbound).await;
    tracing::info!(%agent, %incarnation, "agent disconnected");
    end
}

struct ActiveSession<'a> {
    service: &'a AgentsService,
    sender: &'a Sender,
    session: Session,
    agent: AgentId,
    /// Renewals received since the last read barrier started.
    waiting: Vec<RenewalRequest>,
    /// Leases that the agent already holds or was offered on this connection. Prevents duplicate
    /// offers.
    known: BTreeSet<Lease>,
    /// Offers whose preparation is delayed by the disk or the object store, at most one per lease.
    /// They run in the background so that they cannot delay renewals.
    pending_offers: FuturesUnordered<PendingOffer>,
    workflows: WorkflowRequests,
}

impl ActiveSession<'_> {
    /// Sends the agent its complete set of leases, then offers the leases that the agent is not
    /// running yet.
    async fn welcome(&mut self, incarnation: Incarnation, name: &str) -> Result<(), End> {
        self.service.replica.read_barrier().await.map_err(Status::from)?;
        let state = self.service.replica.view();
        match state.agent(self.agent) {
            Some(agent) if agent.incarnation == incarnation && is_named(agent, name) => {
                let idle = state.leases_of(self.agent).next().is_none();
                if agent.removed && idle {
                    return Err(End::Error(was_removed()));
                }
                // The agent's registration was retired after a long absence, so the agent gets no
                // jobs until it registers again. Require that now: the agent holds no leases that
                // registering would revoke.
                if agent.retired && !agent.removed && idle {
                    return Err(End::Error(unknown_agent()));
                }
            }
            Some(agent) => return Err(End::Error(not_current(agent, name))),
            None => return Err(End::Error(unknown_agent())),
        }
        let held: Vec<&Job> = state.leases_of(self.agent).collect();
        let leases = || held.iter().filter_map(|job| job.lease());
        let cancelling = leases().filter(|lease| state.is_cancelling(*lease));
        let welcome = v1::Welcome {
            leases: leases().map(convert::wire_lease).collect(),
            cancelling: cancelling.map(convert::wire_lease).collect(),
            endpoints: leader_updates::endpoints(&state),
            empty: state
                .agent(self.agent)
                .and_then(|agent| leader_updates::drain_request(&state, agent)),
        };
        let leases: Vec<Lease> = leases().collect();
        let forced = held.iter().filter(|job| state.is_forced(job)).filter_map(|job| job.lease());
        let forced: Vec<Lease> = forced.collect();
        self.send(ToAgent::Welcome(welcome)).await?;
        for lease in forced {
            self.send_cancel(lease).await?;
        }
        for lease in leases {
            self.offer(lease).await?;
        }
        Ok(())
    }

    async fn serve(&mut self, mut inbound: Streaming<v1::AgentMessage>) -> End {
        // One quorum round confirms all renewals that were received before the round started.
        let mut batch: Option<(Barrier, Vec<RenewalRequest>)> = None;
        loop {
            if batch.is_none() && !self.waiting.is_empty() {
                let replica = self.service.replica.clone();
                let barrier = Box::pin(async move { replica.read_barrier().await });
                batch = Some((barrier, std::mem::take(&mut self.waiting)));
            }
            let step = tokio::select! {
                () = self.session.close.cancelled() => {
                    Err(End::Error(Status::aborted("a newer session of this agent replaced this \
                         session")))
                }
                barrier_result = barrier_result(&mut batch) => match barrier_result {
                    (Ok(()), renewals) => self.renew(renewals).await,
                    // A leader that cannot confirm its leadership must not renew leases.
                    (Err(error), _) => Err(End::Error(error.into())),
                },
                Some(notice) = self.session.outbox.recv() => self.forward_notice(notice).await,
                Some((lease, offered)) = self.pending_offers.next(), if !self.pending_offers.is_empty() => {
                    self.send_offer(lease, offered).await
                }
                Some(request) = self.workflows.next() => {
                    self.send(ToAgent::WorkflowFetch(request)).await
                }
                message = inbound.next() => match message {
                    Some(Ok(message)) => self.handle_message(message).await,
                    Some(Err(_)) | None => Err(End::Disconnected),
                },
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    async fn handle_message(&mut self, message: v1::AgentMessage) -> Result<(), End> {
        match message.message {
            Some(FromAgent::Renew(renew)) => {
                let leases = renew.leases.iter().map(convert::lease_of).collect();
                self.queue_renewal(RenewalRequest { sequence: renew.sequence, leases })
            }
            Some(FromAgent::Accept(accept)) => {
                let leases = vec![convert::lease(accept.lease)?];
                self.session.accepted();
                self.queue_renewal(RenewalRequest { sequence: accept.sequence, leases })
            }
            Some(FromAgent::Decline(decline)) => {
                let lease = convert::lease(decline.lease)?;
                tracing::info!(agent = %self.agent, work = %lease.work, reason = decline.reason, "offer declined");
                self.session.declined(&decline.reason);
                // An agent can decline only its own leases.
                if is_held_by(&self.service.replica.view(), lease, self.agent) {
                    release_unstarted(self.service, lease).await;
                }
                Ok(())
            }
            Some(FromAgent::Progress(progress)) => {
                let lease = convert::lease(progress.lease)?;
                let state = self.service.replica.view();
                if let Some(job) = state.leased_job(lease)
                    && is_held_by(&state, lease, self.agent)
                {
                    self.service.progress.update(job.run, lease, progress.steps);
                    self.service.watch.changed(job.run);
                }
                Ok(())
            }
            Some(FromAgent::Drain(_)) => {
                self.session.drain();
                Ok(())
            }
            Some(FromAgent::Unfit(unfit)) => {
                self.session.set_unhealthy(&unfit.reason);
                Ok(())
            }
            Some(FromAgent::Capabilities(capabilities)) => {
                self.session.set_missing_capabilities(capabilities.missing);
                Ok(())
            }
            Some(FromAgent::FetchesWorkflows(_)) => {
                self.service.sessions.workflows.connect(self.agent, &mut self.workflows);
                Ok(())
            }
            Some(FromAgent::FetchedWorkflow(response)) => {
                self.workflows.respond(response);
                Ok(())
            }
            Some(FromAgent::Hello(_)) => Err(End::Error(Status::invalid_argument(
                "received a second `Hello` in the same session",
            ))),
            // Ignore message types from newer agents.
            None => Ok(()),
        }
    }

    fn queue_renewal(&mut self, renewals: RenewalRequest) -> Result<(), End> {
        if self.waiting.len() >= PENDING_RENEWALS_MAX {
            return Err(End::Error(Status::resource_exhausted("too many pending lease renewals")));
        }
        self.waiting.push(renewals);
        Ok(())
    }

    /// Renews and acknowledges the leases that the agent still holds. The deadline is extended
    /// before the acknowledgement is sent, so a lease never lasts longer on the agent than on the
    /// coordinator.
    async fn renew(&mut self, renewals: Vec<RenewalRequest>) -> Result<(), End> {
        let state = self.service.replica.view();
        // A removed agent's leases are not renewed. They end when the agent releases them, or
        // expire soon.
        let removed = state.agent(self.agent).is_some_and(|agent| agent.removed);
        let mut answers = Vec::with_capacity(renewals.len());
        for RenewalRequest { sequence, leases } in renewals {
            let (held, refused): (Vec<Lease>, Vec<Lease>) =
                leases.into_iter().partition(|lease| is_held_by(&state, *lease, self.agent));
            // Omit leases that have been selected for expiry, and leases that expired after `state`
            // was read.
            let held = if removed { Vec::new() } else { held };
            let mut renewed = self.service.leases.renew(&held);
            let now = self.service.replica.view();
            renewed.retain(|lease| now.leased_job(*lease).is_some());
            answers.push(v1::Renewed {
                sequence,
                leases: renewed.into_iter().map(convert::wire_lease).collect(),
                refused: refused.into_iter().map(convert::wire_lease).collect(),
            });
        }
        self.known.retain(|lease| state.leased_job(*lease).is_some());
        drop(state);
        for answer in answers {
            self.send(ToAgent::Renewed(answer)).await?;
        }
        Ok(())
    }

    async fn forward_notice(&mut self, notice: Notice) -> Result<(), End> {
        match notice {
            Notice::Offer(lease) => self.offer(lease).await,
            Notice::Revoke(lease) => {
                let leases = vec![convert::wire_lease(lease)];
                self.send(ToAgent::Revoke(v1::Revoke { leases })).await
            }
            Notice::Cancel(lease) => self.send_cancel(lease).await,
            Notice::DrainChanged => {
                let state = self.service.replica.view();
                let agent = state.agent(self.agent);
                // The removed agent has no leases to release first, so end the session now.
                if agent.is_some_and(|agent| agent.removed)
                    && state.leases_of(self.agent).next().is_none()
                {
                    return Err(End::Error(was_removed()));
                }
                let empty = agent.and_then(|agent| leader_updates::drain_request(&state, agent));
                self.send(ToAgent::Empty(empty.unwrap_or_default())).await
            }
        }
    }

    /// Offers the lease, unless the agent already holds it or was offered it.
    async fn offer(&mut self, lease: Lease) -> Result<(), End> {
        if !self.known.insert(lease) {
            return Ok(());
        }
        let offers = self.service.offers.clone();
        let mut making: PendingOffer = Box::pin(async move { (lease, offers.offer(lease).await) });
        // Jobs start in the order of their offers, so wait briefly for this offer before preparing
        // the next. Do not wait if earlier offers show that the store is slow.
        let made = match self.pending_offers.is_empty() {
            true => tokio::time::timeout(INLINE_OFFER_TIMEOUT, &mut making).await.ok(),
            false => (&mut making).now_or_never(),
        };
        if let Some((lease, offered)) = made {
            return self.send_offer(lease, offered).await;
        }
        self.pending_offers.push(making);
        Ok(())
    }

    async fn send_offer(&mut self, lease: Lease, offered: OfferOutcome) -> Result<(), End> {
        let state = self.service.replica.view();
        if !is_held_by(&state, lease, self.agent) {
            return Ok(());
        }
        match offered {
            OfferOutcome::Ready(offer) => self.send(ToAgent::Offer(offer)).await?,
            OfferOutcome::Nothing => return Ok(()),
            OfferOutcome::Unavailable => {
                self.session.back_off();
                release_unstarted(self.service, lease).await;
                return Ok(());
            }
        }
        // If the job is being cancelled, send the cancellation again. The agent ignores
        // cancellations for jobs that it has not been offered yet.
        if state.is_cancelling(lease) {
            return self.send_cancel(lease).await;
        }
        Ok(())
    }

    async fn send_cancel(&mut self, lease: Lease) -> Result<(), End> {
        let state = self.service.replica.view();
        let force = state.leased_job(lease).is_some_and(|job| state.is_forced(job));
        let lease = Some(convert::wire_lease(lease));
        self.send(ToAgent::Cancel(v1::Cancel { lease, force })).await
    }

    async fn send(&mut self, message: ToAgent) -> Result<(), End> {
        let message = v1::CoordinatorMessage { message: Some(message) };
        self.sender.send(Ok(message)).await.map_err(|_| End::Disconnected)
    }
}

fn was_removed() -> Status {
    Status::permission_denied("the agent was removed")
}

/// Releases the lease, which returns the job to the queue.
async fn release_unstarted(service: &AgentsService, lease: Lease) {
    // The failure class is irrelevant, because the job never started.
    let (class, started) = (FailureClass::Preempted, false);
    match service.replica.propose(Proposal::ReleaseLease { lease, class, started }).await {
        Ok(_) => service.leases.ended(lease),
        // The lease will expire instead.
        Err(error) => tracing::debug!(%error, "cannot release a lease"),
    }
}

/// Waits for the read barrier in progress and returns the renewals that it covers. Never completes
/// if there is no barrier.
async fn barrier_result(
    batch: &mut Option<(Barrier, Vec<RenewalRequest>)>,
) -> (Result<(), ProposeError>, Vec<RenewalRequest>) {
    let Some((barrier, _)) = batch else {
        return std::future::pending().await;
    };
    let barrier_result = barrier.await;
    let renewals = batch.take().map(|(_, renewals)| renewals);
    (barrier_result, renewals.unwrap_or_default())
}

/// Whether `name` from a `Hello` matches the registered agent. An empty name matches any agent.
fn is_named(agent: &Agent, name: &str) -> bool {
    name.is_empty() || agent.definition.name == name
}

/// The error for a `Hello` from an outdated registration (incarnation) of an agent.
///
/// If another process has registered under the same name, the caller must exit. Registering again
/// would take the name back and end the other process's jobs.
fn not_current(agent: &Agent, name: &str) -> Status {
    if agent.definition.name == name { displaced(name) } else { unknown_agent() }
}

fn unknown_agent() -> Status {
    Status::failed_precondition(
        "the agent's registration is out of date: the agent must stop its jobs and register again",
    )
}

fn is_held_by(state: &State, lease: Lease, agent: AgentId) -> bool {
    state.holder(lease).is_some_and(|(holder, _)| holder == agent)
}
