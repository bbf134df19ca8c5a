//! A simulated agent that executes nothing. Like a real agent, it has its own certificate and
//! connection, registers, accepts jobs and renews their leases.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use steading_agent::{Cluster, CoordinatorClient};
use steading_model::limits::RENEW_PERIOD_MS;
use steading_proto::v1;
use steading_proto::v1::agent_message::Message as FromAgent;
use steading_proto::v1::coordinator_message::Message as ToAgent;
use steading_workflow::job::BASELINE_LABELS;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

/// Capacity of the queue of messages to the coordinator.
const SENT_MAX: usize = 64;

/// State that all simulated agents share.
#[derive(Default)]
pub(super) struct Work {
    /// Total number of job offers accepted.
    pub(super) started: AtomicUsize,
    /// Agents complete the jobs of every run whose ID is at most this value.
    pub(super) ends: watch::Sender<u64>,
}

pub(super) struct Start<'a> {
    pub(super) args: &'a [String],
    pub(super) token: &'a str,
    pub(super) dir: &'a Path,
    pub(super) endpoints: &'a str,
}

/// Runs the agent until the coordinator rejects it. `jobs` is kept equal to the number of jobs that
/// the agent holds.
pub(super) async fn run(start: Start<'_>, work: &Work, jobs: &AtomicUsize) -> anyhow::Result<()> {
    let told =
        |flag: &str| start.args.iter().find_map(|it| it.strip_prefix(flag)).context("a flag");
    let request = v1::RegisterRequest {
        name: told("--name=")?.into(),
        pool: told("--pool=")?.into(),
        spot: told("--spot").is_ok(),
        labels: ["ubuntu-latest"].into_iter().chain(BASELINE_LABELS).map(str::to_owned).collect(),
        slots: told("--slots=")?.parse()?,
        cpu_milli: told("--cpu-milli=")?.parse()?,
        memory_mib: told("--memory-mib=")?.parse()?,
        start: crate::agents::spot_preemption::now_ns(),
        ..Default::default()
    };
    let endpoints: Vec<String> = start.endpoints.split(',').map(str::to_owned).collect();
    let identity = steading_agent::identity(
        (start.dir, start.dir),
        &request.name,
        &endpoints,
        Some(start.token),
    );
    let dial = steading_agent::dial(identity.await?, false);
    let agents = CoordinatorClient::new(Cluster::new(endpoints, dial)?);
    let registered =
        agents.call(&request, async |mut client, request| client.register(request).await);
    let v1::RegisterResponse { agent_id, incarnation } = registered.await?;
    let hello = v1::Hello { agent_id, incarnation, running: Vec::new(), name: request.name };
    let mut agent = Agent { agents, hello, held: Vec::new(), work, jobs };
    loop {
        if let Err(status) = agent.session().await
            && status.code() == Code::FailedPrecondition
        {
            return Err(status.into());
        }
    }
}

struct Agent<'a> {
    agents: CoordinatorClient,
    hello: v1::Hello,
    /// The leases that the agent holds, each with its run ID.
    held: Vec<(v1::Lease, u64)>,
    work: &'a Work,
    jobs: &'a AtomicUsize,
}

impl Agent<'_> {
    async fn session(&mut self) -> Result<(), Status> {
        let hello = v1::Hello { running: self.leases(), ..self.hello.clone() };
        let opened = self.agents.call(&hello, async |mut client, hello| {
            let (sender, sent) = mpsc::channel(SENT_MAX);
            send_message(&sender, FromAgent::Hello(hello));
            let opened = client.session(ReceiverStream::new(sent)).await;
            opened.map(|opened| opened.map(|heard| (sender, heard)))
        });
        let (sender, mut heard) = opened.await?;
        let (sender, mut ends) = (sender, self.work.ends.subscribe());
        let mut renewals = tokio::time::interval(Duration::from_millis(RENEW_PERIOD_MS));
        for sequence in 1.. {
            let last = *ends.borrow_and_update();
            self.end(last).await;
            tokio::select! {
                message = heard.message() => match message?.and_then(|it| it.message) {
                    Some(ToAgent::Offer(v1::Offer { lease: Some(lease), run_id, .. })) => {
                        self.held.push((lease, run_id));
                        self.jobs.fetch_add(1, Ordering::SeqCst);
                        self.work.started.fetch_add(1, Ordering::SeqCst);
                        send_message(&sender, FromAgent::Accept(v1::Accept { sequence, lease: Some(lease) }));
                    }
                    Some(_) => (),
                    None => break,
                },
                _ = renewals.tick(), if !self.held.is_empty() => {
                    send_message(&sender, FromAgent::Renew(v1::Renew { sequence, leases: self.leases() }));
                }
                _ = ends.changed() => (),
            }
        }
        Ok(())
    }

    /// Completes the jobs of all runs up to the ID `last`. A job whose lease was lost is offered
    /// again, and `Work::started` counts it twice.
    async fn end(&mut self, last: u64) {
        while let Some(at) = self.held.iter().position(|(_, run)| *run <= last) {
            let request = v1::CompleteAttemptRequest {
                lease: Some(self.held.remove(at).0),
                conclusion: v1::Conclusion::Success.into(),
                ..Default::default()
            };
            self.jobs.fetch_sub(1, Ordering::SeqCst);
            let reported = self
                .agents
                .call(&request, async |mut client, request| client.complete_attempt(request).await);
            if let Err(status) = reported.await {
                println!("a report of `{}` was refused: {status}", self.hello.name);
            }
        }
    }

    fn leases(&self) -> Vec<v1::Lease> {
        self.held.iter().map(|(lease, _)| *lease).collect()
    }
}

/// Queues a message for the coordinator. Errors are ignored, because a closed channel means that
/// the session is ending.
fn send_message(sender: &mpsc::Sender<v1::AgentMessage>, message: FromAgent) {
    let _ = sender.try_send(v1::AgentMessage { message: Some(message) });
}
