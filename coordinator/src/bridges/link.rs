//! One bridge in the leader's memory: the way to its forge, and what is wrong with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use steading_core::{NewBridge, Proposal};
use steading_model::{Forge, RunId};
use steading_proto::forge::ForgeError;
use steading_proto::v1;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::gitea::Gitea;
use super::github::GitHub;
use super::{Farm, Removal};

/// How long the forge is left alone after a failure: at first, at most by ourselves, and at most where it
/// says how long.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const REST_MAX: Duration = Duration::from_secs(600);

/// The same for calls that agents cause, where it does not say.
const PAUSE_FOR_AGENTS: Duration = Duration::from_secs(1);

/// For how long the failure of one is a problem of the bridge.
const TOLD_FOR: Duration = Duration::from_secs(120);

/// Of the farm's id, so many characters are in the names of runners: farms may share an organisation.
const FARM_CHARS: usize = 6;

#[derive(Debug)]
pub(crate) struct Link {
    pub(super) farm: Farm,
    pub(super) name: String,
    pub(super) definition: Arc<NewBridge>,
    pub(super) api: Api,
    /// By what they are about.
    problems: Mutex<BTreeMap<String, String>>,
    /// Runs of which GitHub said that they have a job, which their agents may not know yet.
    pub(super) started: Mutex<BTreeSet<RunId>>,
    pub(super) labels: Mutex<BTreeMap<String, OfLabel>>,
    /// Of each kind of call that agents cause, if the last one failed: until when that answer stands.
    rests: Mutex<BTreeMap<&'static str, (Instant, ForgeError)>>,
}

#[derive(Debug)]
pub(super) enum Api {
    GitHub(Box<GitHub>),
    /// And Forgejo.
    Gitea(Box<Gitea>),
}

/// What the next runs of a label have to know of the last ones.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OfLabel {
    /// After runners that did not come up.
    pub(super) pause: Pause,
    pub(super) rests_until: Option<Instant>,
    /// The newest run that these go by.
    pub(super) judged: Option<RunId>,
    /// This leader has its scale set's session.
    pub(super) listens: bool,
    /// So many stand in for jobs that lost a spot machine.
    pub(super) on_demand: u32,
}

/// A time that doubles.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pause(Duration);

impl Pause {
    pub(super) fn next(&mut self, first: Duration, max: Duration) -> Duration {
        self.0 = (self.0 * 2).clamp(first, max);
        self.0
    }
}

impl Link {
    /// # Errors
    ///
    /// The key cannot be opened, or is none.
    pub(crate) fn new(farm: Farm, name: &str, definition: Arc<NewBridge>) -> anyhow::Result<Self> {
        let key = farm.documents.sealer().open_for_forge(&definition.url, &definition.sealed);
        let key: String =
            key.context("cannot decrypt the bridge's key: set it again with `--key FILE`")?;
        let api = match definition.forge {
            Forge::GitHub => Api::GitHub(Box::new(GitHub::new(&definition, key)?)),
            Forge::Forgejo | Forge::Gitea => Api::Gitea(Box::new(Gitea::new(&definition, key))),
        };
        let (problems, started, labels, rests) = Default::default();
        Ok(Self { farm, name: name.to_owned(), definition, api, problems, started, labels, rests })
    }

    /// Whether the forge takes the key for what a bridge does.
    pub(crate) async fn check(&self) -> Result<(), ForgeError> {
        match &self.api {
            Api::GitHub(github) => github.check().await,
            Api::Gitea(gitea) => gitea.check().await,
        }
    }

    /// What the forge calls the runner of this run, in all attempts: so each ends the one before.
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

    /// A new registration for the forge's own runner; none where an earlier attempt's has a job.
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

    /// None where it was sealed with a key that is lost.
    pub(crate) fn open<T: DeserializeOwned>(&self, sealed: &[u8]) -> Option<T> {
        self.farm.documents.sealer().open_for_forge(&self.definition.url, sealed).ok()
    }

    /// What the last leader had for this label, as the group knows it now.
    pub(super) async fn session<T: DeserializeOwned>(
        &self,
        label: &str,
    ) -> anyhow::Result<Option<T>> {
        let state = self.farm.replica.view_after_barrier().await?;
        Ok(state.bridge(&self.name).and_then(|row| self.open(row.sessions.get(label)?)))
    }

    pub(super) async fn note_session(
        &self,
        label: &str,
        session: Option<&impl Serialize>,
    ) -> anyhow::Result<()> {
        let session = session.map(|session| self.seal(session)).transpose()?;
        let (bridge, label) = (self.name.clone(), label.to_owned());
        self.farm.replica.propose(Proposal::NoteSession { bridge, label, session }).await?;
        Ok(())
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let mut all: BTreeSet<String> = self.problems.lock().values().cloned().collect();
        // No such call may come for days that would clear it.
        let rests = self.rests.lock();
        all.extend(
            rests.values().filter(|it| it.0.elapsed() < TOLD_FOR).map(|it| it.1.to_string()),
        );
        all.into_iter().collect()
    }

    pub(super) fn forget_problems(&self) {
        self.problems.lock().clear();
    }

    /// What is wrong about this now; logged when it is news.
    pub(super) fn tell(&self, about: &str, problem: Option<String>) {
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

    /// Makes a call for an agent, which would ask again at once: not while the forge is to be left alone.
    pub(crate) async fn for_agent<T>(
        &self,
        about: &'static str,
        call: impl Future<Output = Result<T, ForgeError>>,
    ) -> Result<T, ForgeError> {
        if let Some((_, error)) = self.rests.lock().get(about).filter(|it| Instant::now() < it.0) {
            return Err(error.clone());
        }
        let answer = call.await;
        match &answer {
            Ok(_) => drop(self.rests.lock().remove(about)),
            Err(error) => {
                tracing::warn!(bridge = self.name, %error, "bridge has a problem");
                let rest = error.is_passing().then(|| asked_rest(error).max(PAUSE_FOR_AGENTS));
                self.rests
                    .lock()
                    .insert(about, (Instant::now() + rest.unwrap_or_default(), error.clone()));
            }
        }
        answer
    }

    /// Tells how something went, and after a failure waits until the forge may be asked again.
    pub(super) async fn went(
        &self,
        about: &str,
        result: anyhow::Result<()>,
        pause: &mut Pause,
        stop: &CancellationToken,
    ) {
        self.tell(about, result.as_ref().err().map(|error| format!("{error:#}")));
        let Err(error) = result else { return *pause = Pause::default() };
        let asked = error.downcast_ref().map_or(Duration::ZERO, asked_rest);
        let pause = pause.next(PAUSE_FIRST, PAUSE_MAX).max(asked);
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

/// For how long the forge wants to be left alone.
pub(super) fn asked_rest(error: &ForgeError) -> Duration {
    match error {
        ForgeError::Refused { rest: Some(rest), .. } => REST_MAX.min(*rest),
        _ => Duration::ZERO,
    }
}
