//! Supervises the processes of a trial farm. Each process has a task that restarts it when it
//! exits.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_proto::tls::{self, Identity};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::child::{Child, Start};
use super::entry::{Admission, Entry};

/// Interval between checks for certificates that have expired or are due for renewal. A machine
/// that was suspended for days has missed its scheduled renewals.
const CERTIFICATE_PERIOD: Duration = Duration::from_secs(60);

/// Initial and maximum delay before a process is restarted.
const RESTART_MIN: Duration = Duration::from_millis(200);
const RESTART_MAX: Duration = Duration::from_secs(5);

/// The restart delay is reset if the process ran for at least this long.
const RAN_WELL: Duration = Duration::from_secs(10);

/// How long an agent and a coordinator may take to stop. An agent has to stop its jobs first.
const AGENT_STOP_MAX: Duration = Duration::from_secs(20);
const COORDINATOR_STOP_MAX: Duration = Duration::from_secs(15);

/// A coordinator or agent of the trial farm: its command, and the means to get a join token for it.
#[derive(Debug)]
pub struct Part {
    pub start: Start,
    pub admission: Admission,
    pub entry: Entry,
}

/// The tasks that supervise the farm's processes.
#[derive(Debug)]
pub struct Running {
    /// The task that renews the user's certificate.
    user: JoinSet<()>,
    agents: JoinSet<()>,
    stop_agents: CancellationToken,
    coordinators: JoinSet<()>,
    stop_coordinators: CancellationToken,
    say: mpsc::Sender<String>,
}

impl Running {
    /// Creates a supervisor without processes. Status messages are sent to `report`.
    pub fn new(say: mpsc::Sender<String>) -> Self {
        Self {
            user: JoinSet::new(),
            agents: JoinSet::new(),
            stop_agents: CancellationToken::new(),
            coordinators: JoinSet::new(),
            stop_coordinators: CancellationToken::new(),
            say,
        }
    }

    pub fn keep_user(&mut self, entry: Entry, identity: Arc<Identity>, at: Vec<String>) {
        self.user.spawn(keep_user(entry, identity, at, self.say.clone()));
    }

    pub fn keep_agent(&mut self, part: Part, child: Child) {
        let stop = self.stop_agents.clone();
        self.agents.spawn(keep(part, child, AGENT_STOP_MAX, self.say.clone(), stop));
    }

    pub fn keep_coordinator(&mut self, part: Part, child: Child) {
        let stop = self.stop_coordinators.clone();
        self.coordinators.spawn(keep(part, child, COORDINATOR_STOP_MAX, self.say.clone(), stop));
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

impl Part {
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
async fn keep_user(
    entry: Entry,
    identity: Arc<Identity>,
    at: Vec<String>,
    say: mpsc::Sender<String>,
) {
    loop {
        tokio::time::sleep(CERTIFICATE_PERIOD).await;
        // Reload the certificate, because a `stead` command may already have renewed it.
        if identity.reload().is_ok() && !tls::is_due(&identity) {
            continue;
        }
        if let Err(error) = entry.admit_user(&at, identity.dir()).await {
            // Drop the message if the queue is full or closed.
            let _ = say.try_send(format!("cannot renew your certificate: {error:#}"));
        }
    }
}

/// Restarts a process whenever it exits or its certificate expires, until `stop` is cancelled.
async fn keep(
    part: Part,
    mut child: Child,
    patience: Duration,
    say: mpsc::Sender<String>,
    stop: CancellationToken,
) {
    let name = &part.start.name;
    // Drop the message if the queue is full or closed.
    let say = |line: String| drop(say.try_send(line));
    let mut pause = RESTART_MIN;
    loop {
        let began = Instant::now();
        tokio::select! {
            () = stop.cancelled() => {
                if !child.stop(patience).await {
                    say(format!("{name} did not stop in time and was killed"));
                }
                return;
            }
            ended = child.ended() => {
                let how = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
                let log = part.start.log.display();
                say(format!("{name} exited ({how}) and will be restarted; see `{log}`"));
            }
            () = certificate_over(&part.admission) => {
                say(format!("the certificate of {name} has expired; restarting {name} to get a new \
                     one"));
                child.stop(patience).await;
            }
        }
        if began.elapsed() > RAN_WELL {
            pause = RESTART_MIN;
        }
        child = loop {
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
            pause = (pause * 2).min(RESTART_MAX);
            let started = stop.run_until_cancelled(part.start()).await;
            match started {
                None => return,
                Some(Ok(child)) => break child,
                Some(Err(error)) => say(format!("cannot restart {name}: {error:#}")),
            }
        };
        say(format!("{name} restarted{}", pid(&child)));
    }
}

async fn certificate_over(admission: &Admission) {
    loop {
        tokio::time::sleep(CERTIFICATE_PERIOD).await;
        if admission.is_over() {
            return;
        }
    }
}

/// Formats the process ID for a status message, so that the user can send signals to the process.
pub fn pid(child: &Child) -> String {
    child.pid().map(|pid| format!(", pid {pid}")).unwrap_or_default()
}
