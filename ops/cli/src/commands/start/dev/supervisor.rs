//! Supervises the processes of a trial farm. Each process has a task that restarts it when it
//! exits.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_base::Backoff;
use steading_proto::tls::{self, Identity};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::enrollment::{Admission, TokenIssuer};
use super::process::{Child, ChildCommand};

/// Interval between checks for certificates that have expired or are due for renewal. A machine
/// that was suspended for days has missed its scheduled renewals.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// The restart delay is reset if the process ran for at least this long.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

/// How long an agent and a coordinator may take to stop. An agent has to stop its jobs first.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(20);
const COORDINATOR_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// A coordinator or agent of the trial farm: its command, and the means to get a join token for it.
#[derive(Debug)]
pub struct FarmProcess {
    pub start: ChildCommand,
    pub admission: Admission,
    pub entry: TokenIssuer,
}

/// The tasks that supervise the farm's processes.
#[derive(Debug)]
pub struct ProcessSupervisor {
    /// The task that renews the user's certificate.
    user: JoinSet<()>,
    agents: JoinSet<()>,
    stop_agents: CancellationToken,
    coordinators: JoinSet<()>,
    stop_coordinators: CancellationToken,
    report: mpsc::Sender<String>,
}

impl ProcessSupervisor {
    /// Creates a supervisor without processes. Status messages are sent to `report`.
    pub fn new(report: mpsc::Sender<String>) -> Self {
        Self {
            user: JoinSet::new(),
            agents: JoinSet::new(),
            stop_agents: CancellationToken::new(),
            coordinators: JoinSet::new(),
            stop_coordinators: CancellationToken::new(),
            report,
        }
    }

    pub fn renew_user_certificate(
        &mut self,
        entry: TokenIssuer,
        identity: Arc<Identity>,
        at: Vec<String>,
    ) {
        self.user.spawn(renew_user_certificate(entry, identity, at, self.report.clone()));
    }

    pub fn supervise_agent(&mut self, part: FarmProcess, child: Child) {
        let stop = self.stop_agents.clone();
        self.agents.spawn(supervise(part, child, AGENT_STOP_TIMEOUT, self.report.clone(), stop));
    }

    pub fn supervise_coordinator(&mut self, part: FarmProcess, child: Child) {
        let stop = self.stop_coordinators.clone();
        self.coordinators.spawn(supervise(
            part,
            child,
            COORDINATOR_STOP_TIMEOUT,
            self.report.clone(),
            stop,
        ));
    }

    /// Stops all processes. Agents stop first, so that they can return their leases to the
    /// coordinators.
    pub async fn stop(&mut self) {
        self.user.shutdown().await;
        self.stop_agents.cancel();
        while self.agents.join_next().await.is_some() {}
        self.stop_coordinators.cancel();
        while self.coordinators.join_next().await.is_some() {}
    }
}

impl FarmProcess {
    /// Starts the process, with a join token if it needs one.
    ///
    /// # Errors
    ///
    /// Fails if the token cannot be created or the process cannot be spawned.
    pub async fn start(&self) -> anyhow::Result<Child> {
        let token = self.entry.token_for(&self.admission).await;
        let token = token.with_context(|| format!("cannot add {} to the farm", self.start.name))?;
        self.start.start(token.as_deref())
    }
}

/// Renews the user's certificate whenever renewal is due. Uses a new join token, which works even
/// after the certificate has expired.
async fn renew_user_certificate(
    entry: TokenIssuer,
    identity: Arc<Identity>,
    at: Vec<String>,
    report: mpsc::Sender<String>,
) {
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        // Reload the certificate, because a `stead` command may already have renewed it.
        if identity.reload().is_ok() && !tls::is_renewal_due(&identity) {
            continue;
        }
        if let Err(error) = entry.admit_user(&at, identity.dir()).await {
            // Drop the message if the queue is full or closed.
            let _ = report.try_send(format!("cannot renew your certificate: {error:#}"));
        }
    }
}

/// Restarts a process whenever it exits or its certificate expires, until `stop` is cancelled.
async fn supervise(
    part: FarmProcess,
    mut child: Child,
    grace_period: Duration,
    report: mpsc::Sender<String>,
    stop: CancellationToken,
) {
    let name = &part.start.name;
    // Drop the message if the queue is full or closed.
    let report = |line: String| drop(report.try_send(line));
    let mut backoff = RESTART_BACKOFF;
    loop {
        let began = Instant::now();
        tokio::select! {
            () = stop.cancelled() => {
                if !child.stop(grace_period).await {
                    report(format!("{name} did not stop in time and was killed"));
                }
                return;
            }
            ended = child.wait() => {
                let how = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
                let log = part.start.log.display();
                report(format!("{name} exited ({how}) and will be restarted; see `{log}`"));
            }
            () = certificate_expired(&part.admission) => {
                report(format!("the certificate of {name} has expired; restarting {name} to get a new \
                     one"));
                child.stop(grace_period).await;
            }
        }
        if began.elapsed() > STABLE_UPTIME {
            backoff.reset();
        }
        child = loop {
            if stop.run_until_cancelled(backoff.wait()).await.is_none() {
                return;
            }
            let started = stop.run_until_cancelled(part.start()).await;
            match started {
                None => return,
                Some(Ok(child)) => break child,
                Some(Err(error)) => report(format!("cannot restart {name}: {error:#}")),
            }
        };
        report(format!("{name} restarted{}", pid_suffix(&child)));
    }
}

async fn certificate_expired(admission: &Admission) {
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        if admission.is_expired() {
            return;
        }
    }
}

/// Formats the process ID for a status message, so that the user can send signals to the process.
pub fn pid_suffix(child: &Child) -> String {
    child.pid().map(|pid_suffix| format!(", pid {pid_suffix}")).unwrap_or_default()
}
