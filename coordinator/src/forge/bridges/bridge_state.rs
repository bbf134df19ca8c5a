//! The leader's in-memory state for one bridge: its forge client, backoff timers and current
//! problems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use steading_base::Backoff;
use steading_core::{NewBridge, Proposal};
use steading_model::{Forge, RunId};
use steading_proto::forge::ForgeError;
use steading_proto::v1;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::gitea::Gitea;
use super::github::GitHub;
use super::{Farm, Removal};

/// Backoff after a failed request to the forge. A delay that the forge requests is honoured up to
/// `RETRY_AFTER_MAX`.
pub(super) const FORGE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// Minimum backoff for requests made on behalf of agents.
const AGENT_CALL_BACKOFF: Duration = Duration::from_secs(1);

/// How long a failed request made for an agent is listed as a problem of the bridge.
const AGENT_PROBLEM_TTL: Duration = Duration::from_secs(120);

/// Number of characters of the cluster ID in runner names. The prefix distinguishes farms that
/// share an organization.
const FARM_CHARS: usize = 6;

#[derive(Debug)]
pub(crate) struct Link {
    pub(super) farm: Farm,
    pub(super) name: String,
    pub(super) definition: Arc<NewBridge>,
    pub(super) api: Api,
    /// Current problems, by topic.
    problems: Mutex<BTreeMap<String, String>>,
    /// Runs whose runners have a job according to GitHub. Their agents may not have reported the
    /// job yet.
    pub(super) started: Mutex<BTreeSet<RunId>>,
    pub(super) labels: Mutex<BTreeMap<String, LabelState>>,
    /// The last error of each kind of request made for agents, with the end of its backoff. During
    /// the backoff, the error is returned without contacting the forge.
    agent_call_failures: Mutex<BTreeMap<&'static str, (Instant, ForgeError)>>,
}

#[derive(Debug)]
pub(super) enum Api {
    GitHub(Box<GitHub>),
    /// Gitea or Forgejo.
    Gitea(Box<Gitea>),
}

/// Provisioning state for one label.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LabelState {
    /// Number of consecutive runners that failed to start.
    pub(super) failed_starts: u32,
    pub(super) backoff_until: Option<Instant>,
    /// The newest run that the backoff accounts for.
    pub(super) last_checked_run: Option<RunId>,
    /// Whether this leader holds the session of the label's scale set.
    pub(super) has_session: bool,
    /// Number of runners to place on on-demand agents, as replacements for jobs that lost a spot
    /// machine.
    pub(super) on_demand: u32,
}

impl Link {
    /// # Errors
    ///
    /// The bridge's key cannot be decrypted or is malformed.
    pub(crate) fn new(farm: Farm, name: &str, definition: Arc<NewBridge>) -> anyhow::Result<Self> {
        let key = farm.documents.sealer().open_for_forge(&definition.url, &definition.sealed);
        let key: String =
            key.context("cannot decrypt the bridge's key: set it again with `--key FILE`")?;
        let api = match definition.forge {
            Forge::GitHub => Api::GitHub(Box::new(GitHub::new(&definition, key)?)),
            Forge::Forgejo | Forge::Gitea => Api::Gitea(Box::new(Gitea::new(&definition, key))),
        };
        let (problems, started, labels, rests) = Default::default();
        Ok(Self {
            farm,
            name: name.to_owned(),
            definition,
            api,
            problems,
            started,
            labels,
            agent_call_failures: rests,
        })
    }

    /// Checks that the forge accepts the key and grants the permissions that a bridge needs.
    pub(crate) async fn check(&self) -> Result<(), ForgeError> {
        match &self.api {
            Api::GitHub(github) => github.check().await,
            Api::Gitea(gitea) => gitea.check().await,
        }
    }

    /// The name of this run's runner on the forge. All attempts use the same name, so each
    /// registration replaces the previous one.
    pub(crate) fn runner_name(&self, run: RunId) -> String {
        format!("{}{}", self.prefix(), run.counter())
    }

    pub(super) fn run_of(&self, runner: &str) -> Option<RunId> {
        runner.strip_prefix(&self.prefix())?.parse().ok().map(RunId::from_counter)
    }

    pub(super) fn prefix(&self) -> String {
        let farm: String = self.farm.replica.cluster_id().chars().take(FARM_CHARS).collect();
        format!("steading-{farm}-")
    }

    /// Registers the forge's own runner for `run`. Returns `None` if an earlier attempt's runner
    /// has a job.
    pub(crate) async fn register(
        &self,
        run: RunId,
        label: &str,
    ) -> Result<Option<v1::Registration>, ForgeError> {
        let name = self.runner_name(run);
        match &self.api {
            Api::GitHub(github) => {
                let config = github.register(label, &name).await?;
                Ok(config.map(|config| v1::Registration { name, config, ..Default::default() }))
            }
            Api::Gitea(gitea) => {
                if gitea.remove(&name).await? == Removal::Busy {
                    return Ok(None);
                }
                let runner = gitea.register(&name, label).await?;
                let (id, uuid, token) = (runner.id, runner.uuid, runner.token);
                Ok(Some(v1::Registration { name, id, uuid, token, ..Default::default() }))
            }
        }
    }

    /// Deletes the registration of the forge's own runner.
    pub(crate) async fn remove(&self, run: RunId) -> Result<Removal, ForgeError> {
        match &self.api {
            Api::GitHub(github) => github.remove(&self.runner_name(run)).await,
            Api::Gitea(gitea) => gitea.remove(&self.runner_name(run)).await,
        }
    }

    pub(super) fn seal(&self, what: &impl Serialize) -> anyhow::Result<Vec<u8>> {
        Ok(self.farm.documents.sealer().seal_for_forge(&self.definition.url, what)?)
    }

    /// Decrypts a value from `seal`. Returns `None` if the encryption key has been lost.
    pub(crate) fn open<T: DeserializeOwned>(&self, sealed: &[u8]) -> Option<T> {
        self.farm.documents.sealer().open_for_forge(&self.definition.url, sealed).ok()
    }

    /// Returns the label's stored session, which an earlier leader may have created. Reads after a
    /// barrier.
    pub(super) async fn session<T: DeserializeOwned>(
        &self,
        label: &str,
    ) -> anyhow::Result<Option<T>> {
        let state = self.farm.replica.view_after_barrier().await?;
        Ok(state.bridge(&self.name).and_then(|row| self.open(row.sessions.get(label)?)))
    }

    pub(super) async fn store_session(
        &self,
        label: &str,
        session: Option<&impl Serialize>,
    ) -> anyhow::Result<()> {
        let session = session.map(|session| self.seal(session)).transpose()?;
        let (bridge, label) = (self.name.clone(), label.to_owned());
        self.farm.replica.propose(Proposal::SetBridgeSession { bridge, label, session }).await?;
        Ok(())
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let mut all: BTreeSet<String> = self.problems.lock().values().cloned().collect();
        // Stop listing a failed request after `AGENT_PROBLEM_TTL`. The next request of its kind,
        // whose success would clear the problem, may be days away.
        let rests = self.agent_call_failures.lock();
        all.extend(
            rests
                .values()
                .filter(|it| it.0.elapsed() < AGENT_PROBLEM_TTL)
                .map(|it| it.1.to_string()),
        );
        all.into_iter().collect()
    }

    pub(super) fn forget_problems(&self) {
        self.problems.lock().clear();
    }

    /// Sets or clears the current problem for the topic `about`. Logs the problem if it is new.
    pub(super) fn set_problem(&self, about: &str, problem: Option<String>) {
        let mut problems = self.problems.lock();
        match problem {
            Some(problem) if problems.get(about) != Some(&problem) => {
                tracing::warn!(bridge = self.name, problem, "bridge has a problem");
                problems.insert(about.to_owned(), problem);
            }
            Some(_) => (),
            None => drop(problems.remove(about)),
        }
    }

    /// Makes a request on behalf of an agent. Agents retry immediately, so during a backoff this
    /// returns the previous error without contacting the forge.
    pub(crate) async fn for_agent<T>(
        &self,
        about: &'static str,
        call: impl Future<Output = Result<T, ForgeError>>,
    ) -> Result<T, ForgeError> {
        if let Some((_, error)) =
            self.agent_call_failures.lock().get(about).filter(|it| Instant::now() < it.0)
        {
            return Err(error.clone());
        }
        let answer = call.await;
        match &answer {
            Ok(_) => drop(self.agent_call_failures.lock().remove(about)),
            Err(error) => {
                tracing::warn!(bridge = self.name, %error, "bridge has a problem");
                let rest = error.is_transient().then(|| retry_after(error).max(AGENT_CALL_BACKOFF));
                self.agent_call_failures
                    .lock()
                    .insert(about, (Instant::now() + rest.unwrap_or_default(), error.clone()));
            }
        }
        answer
    }

    /// Records `result` as the status of the topic `about`. After a failure, sleeps for the
    /// backoff.
    pub(super) async fn record_and_back_off(
        &self,
        about: &str,
        result: anyhow::Result<()>,
        backoff: &mut Backoff,
        stop: &CancellationToken,
    ) {
        self.set_problem(about, result.as_ref().err().map(|error| format!("{error:#}")));
        let Err(error) = result else { return backoff.reset() };
        let asked = error.downcast_ref().map_or(Duration::ZERO, retry_after);
        let pause = backoff.next_delay().max(asked);
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

/// The delay that the forge requested before the next try, capped at `RETRY_AFTER_MAX`.
pub(super) fn retry_after(error: &ForgeError) -> Duration {
    match error {
        ForgeError::Refused { retry_after: Some(rest), .. } => RETRY_AFTER_MAX.min(*rest),
        _ => Duration::ZERO,
    }
}
