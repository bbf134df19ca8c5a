//! Third-party actions: locating them, fetching their files, and finding the node that runs them.
//!
//! # Design
//!
//! - The agent fetches one commit into a scratch repository with the `git` program. The files
//!   become a tree in the CAS, and each job gets a copy.
//! - The coordinator never runs Git. It only records the commit that the run's first job resolved
//!   (`coordinator/src/pins.rs`), so all jobs and attempts use that commit even if the tag moves.
//! - If an action's server is unreachable, `stead run` warns and uses the commit that the tag last
//!   resolved to. An agent of a farm has no such fallback, because its warnings go unread and the
//!   tag may have moved for a good reason.

mod git;
mod node;
mod pins;
mod sources;
mod tools;
mod workflow;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use steading_base::blocking;
use steading_cas::tree::{Patterns, snapshot_dir};
use steading_cas::{Blobs, FetchedTree};
use steading_model::{Digest, FailureClass, is_commit};
use steading_pipeline::LOCK_FILE;
use steading_pipeline::action::{GITHUB, RemoteAction};
use tokio::sync::{Mutex, OnceCell};

use crate::backoff::Backoff;
use crate::workspace::Workspace;
use git::{GitError, Remote};
pub(crate) use git::{is_settled, stays};
pub use node::find as find_node;
use pins::Commit;
pub(crate) use pins::Pins;
pub use sources::ActionSource;
pub(crate) use tools::Where;
pub use workflow::{Commits, fetch_workflow};

/// How often a repository is asked that does not answer.
const TRIES: usize = 3;

/// What a patient agent adds to each pause between these. A job's six attempts then outlast half a minute without a forge.
const PATIENCE: Duration = Duration::from_millis(2_500);

/// How long a person waits to hear whether a tag or a branch has moved.
const KNOWN_WAIT: Duration = Duration::from_secs(10);

/// Commits whose trees are remembered. Beyond, all are forgotten.
const KNOWN_MAX: usize = 1_000;

/// Most repositories that are fetched at a time.
const FETCHES_MAX: usize = 16;

/// What is told of an agent's actions, see [`crate::Config`].
#[derive(Clone, Debug, Default)]
pub struct ActionSettings {
    /// In order. An action that no source matches does not run here.
    pub sources: Vec<ActionSource>,
    /// What runs actions in JavaScript; none: the first on PATH that is new enough.
    pub node: Option<PathBuf>,
    /// A job with actions is on its way: node is looked for before it comes.
    pub expected: bool,
    /// A forge that does not answer is waited for: nobody sits before this agent who would rather hear of it.
    pub patient: bool,
}

impl ActionSettings {
    /// Whether there is somewhere to take actions from, and git to take them.
    pub(crate) fn can_fetch(&self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let has_git = std::env::split_paths(&path).any(|folder| folder.join("git").is_file());
        !self.sources.is_empty() && has_git
    }
}

/// Brings actions. One for an agent.
#[derive(Debug)]
pub struct Library {
    settings: ActionSettings,
    /// Which tree a commit has, and on a person's machine which commit a tag or branch last was; a file each.
    known: PathBuf,
    /// No two jobs fetch the same repository at once, and few wait for another one's.
    fetching: [Mutex<()>; FETCHES_MAX],
    /// Those that a person has waited for in vain. The process lasts for one run, which does not wait for them again.
    silent: parking_lot::Mutex<BTreeSet<ActionSource>>,
    node: OnceCell<PathBuf>,
}

/// A commit of an action's repository that is here.
#[derive(Debug)]
pub(crate) struct Had {
    pub(crate) commit: String,
    /// For this, and not known before.
    pub(crate) fetched: bool,
    /// Why its repository did not say which it is, so that it is the one of last time.
    pub(crate) unconfirmed: Option<String>,
    /// Its files, which stay in the store meanwhile.
    pub(crate) tree: FetchedTree,
}

/// Why an action is not here.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct NotHad {
    pub(crate) message: String,
    pub(crate) class: FailureClass,
    /// Advice on how the user can fix the error.
    pub(crate) hint: Option<&'static str>,
}

impl NotHad {
    pub(crate) fn new(class: FailureClass, message: impl Into<String>) -> Self {
        Self { message: message.into(), class, hint: None }
    }

    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Config, message)
    }

    /// It may go well elsewhere, or later.
    pub(crate) fn passing(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Cache, message)
    }
}

impl Library {
    /// Notes go to a folder of `data_dir`.
    pub fn new(mut settings: ActionSettings, data_dir: &Path) -> Self {
        // Steps run elsewhere than this agent.
        let absolute = |node: PathBuf| std::path::absolute(&node).unwrap_or(node);
        settings.node = settings.node.map(absolute);
        let known = data_dir.join("actions");
        let (fetching, silent) = Default::default();
        Self { settings, known, fetching, silent, node: OnceCell::new() }
    }

    /// What runs actions in JavaScript. `others`: as a user of its own.
    pub(crate) async fn node(&self, path: &str, others: bool) -> Result<&Path, String> {
        let memo = self.known.join("node");
        let find = || node::find(self.settings.node.as_deref(), path, others, &memo);
        self.node.get_or_try_init(find).await.map(PathBuf::as_path)
    }

    /// Whether that one was found.
    pub(crate) fn has_node(&self) -> bool {
        self.node.initialized()
    }

    /// The release of that one, once it is found.
    pub(crate) async fn node_release(&self) -> Option<u32> {
        node::release(self.node.get()?, &self.known.join("node")).await
    }

    /// Puts the machine's own tools where an action, by the name of its repository, looks for tools
    /// before it downloads any.
    pub(crate) async fn offer_tools(
        &self,
        (action, earlier): (String, Vec<String>),
        at: Where,
        workspace: Workspace,
    ) -> std::io::Result<()> {
        let offer = move || tools::offer(&tools::find(&action, &earlier, &at), &workspace);
        blocking(offer).await.map_err(std::io::Error::other)?
    }

    /// The commit that the action is in this run. `locked`: what the workflow's lock file says.
    pub(crate) async fn get(
        &self,
        action: &RemoteAction,
        locked: Option<&BTreeMap<String, String>>,
        blobs: &Blobs,
        pins: &Pins,
    ) -> Result<Had, NotHad> {
        let name = action.locked_name();
        // What is locked is as good as named by its commit, whatever others call by its tag.
        let locked = match locked.filter(|_| !action.is_pinned()).map(|locked| locked.get(&name)) {
            Some(Some(commit)) => {
                Some(RemoteAction { reference: commit.clone(), ..action.clone() })
            }
            Some(None) => {
                return Err(NotHad::config(format!(
                    "`{name}` is missing from {LOCK_FILE}, which covers this workflow; \
                     regenerate the lock file"
                )));
            }
            None => None,
        };
        let action = locked.as_ref().unwrap_or(action);
        let (name, RemoteAction { server, owner, repo, reference, .. }) =
            (action.locked_name(), action);
        let Some(source) = sources::source_of(&self.settings.sources, action) else {
            let (from, server) = match server.as_str() {
                "" | GITHUB => (GITHUB, String::new()),
                server => (server, format!("{server}/")),
            };
            return Err(NotHad::config(format!(
                "no action source is configured for `{server}{owner}/{repo}`; start the agent \
                 with a matching `--actions`, such as `--actions '{server}{owner}/*={from}'`"
            )));
        };
        let refused = |status: tonic::Status| {
            NotHad::passing(format!(
                "cannot get this run's pinned commit of `{name}` from the coordinator: {status}"
            ))
        };
        let pinned = pins.ask(&name).await.map_err(refused)?;
        if let Some(commit) = &pinned
            && let Ok(tree) = blobs.fetch_tree(&commit.tree).await
        {
            return Ok(Had { commit: commit.id.clone(), fetched: false, unconfirmed: None, tree });
        }
        // Not the workflow's fault then, and another agent may well have it.
        let or_astray = |error| match source.missing_folder().filter(|_| self.settings.patient) {
            Some(folder) => NotHad::passing(format!(
                "directory `{folder}` from the agent's `--actions` does not exist"
            )),
            None => error,
        };
        let place = Remote::new(&source.of(action));
        let (id, unconfirmed) = match pinned {
            Some(commit) => (commit.id, None),
            None if action.is_pinned() => (reference.to_lowercase(), None),
            None => self.commit_of(&name, (source, &place), reference).await.map_err(or_astray)?,
        };
        let (found, fetched) =
            self.commit(&place, (id, reference), blobs).await.map_err(or_astray)?;
        if !self.settings.patient && !action.is_pinned() {
            self.remember(&self.last_time(&place, reference), &found.id);
        }
        let stands = pins.say(&name, found).await.map_err(refused)?;
        let tree = blobs.fetch_tree(&stands.tree).await;
        let tree = tree.map_err(|error| {
            NotHad::passing(format!("cannot fetch the files of `{name}`: {error}"))
        })?;
        Ok(Had { commit: stands.id, fetched, unconfirmed, tree })
    }

    /// The commit of a tag or a branch; or that of last time, and why: a person works on without a network.
    async fn commit_of(
        &self,
        name: &str,
        (source, place): (&ActionSource, &Remote),
        reference: &str,
    ) -> Result<(String, Option<String>), NotHad> {
        let (ask, note) = (|| git::commit_of(place, reference), self.last_time(place, reference));
        let asked = patiently(name, self.settings.patient, ask);
        let last = if self.settings.patient { None } else { fs::read_to_string(&note).ok() };
        let Some(last) = last.filter(|it| is_commit(it)) else { return Ok((asked.await?, None)) };
        let silence = Some(format!("no response after {}s", KNOWN_WAIT.as_secs()));
        if self.silent.lock().contains(source) {
            return Ok((last, silence));
        }
        match tokio::time::timeout(KNOWN_WAIT, asked).await {
            Ok(Ok(commit)) => Ok((commit, None)),
            Ok(Err(error)) if error.class == FailureClass::Config => {
                // What its repository has taken back must not return with the next outage.
                let _ = fs::remove_file(note);
                Err(error)
            }
            Ok(Err(error)) => Ok((last, Some(error.message))),
            Err(_) => {
                self.silent.lock().insert(source.clone());
                Ok((last, silence))
            }
        }
    }

    fn last_time(&self, place: &Remote, reference: &str) -> PathBuf {
        self.note(place, &format!("@{reference}"))
    }

    fn note(&self, place: &Remote, of: &str) -> PathBuf {
        self.known.join(&*blake3::hash(format!("{place}\n{of}").as_bytes()).to_hex())
    }

    /// The tree of a commit, from here or from where the repository is.
    async fn commit(
        &self,
        place: &Remote,
        (id, reference): (String, &str),
        blobs: &Blobs,
    ) -> Result<(Commit, bool), NotHad> {
        // The number changes with what the files of a commit are.
        let note = self.note(place, &format!("{id} 3"));
        // Files that name their release are others once the commit has got the tag that is asked for.
        let as_named = |name: &str| self.note(place, &format!("{id} 4 {name}"));
        let is_by_commit = reference.eq_ignore_ascii_case(&id);
        let of_release = as_named(if is_by_commit { &id } else { reference });
        let noted = || async {
            match known(&note, blobs).await {
                None => known(&of_release, blobs).await,
                tree => tree,
            }
        };
        if let Some(tree) = noted().await {
            return Ok((Commit { id, tree }, false));
        }
        let turn = usize::from(blake3::hash(place.to_string().as_bytes()).as_bytes()[0]);
        let _fetching = self.fetching[turn % FETCHES_MAX].lock().await;
        // Whoever was first may have brought it.
        if let Some(tree) = noted().await {
            return Ok((Commit { id, tree }, false));
        }
        // What is taken stays until it is uploaded.
        let blobs = &blobs.keeping();
        let store = blobs
            .local()
            .cloned()
            .ok_or_else(|| NotHad::config("this agent has no local blob store"))?;
        let (tree, goes_by_tags) = patiently(&place.to_string(), self.settings.patient, || async {
            let passing = |error: std::io::Error| GitError::Passing(error.to_string());
            // Not among the notes, which may all be forgotten meanwhile.
            let scratch = self.known.with_extension("new");
            fs::create_dir_all(&scratch).map_err(passing)?;
            let scratch = tempfile::tempdir_in(&scratch).map_err(passing)?;
            let (objects, files) = (scratch.path().join("git"), scratch.path().join("files"));
            fs::create_dir(&files).map_err(passing)?;
            let goes_by_tags = git::take(place, &id, &objects, &files).await?;
            let store = store.clone();
            let taken = blocking(move || {
                let taken = snapshot_dir(&store, &files, &Patterns::whole_workspace(), None);
                drop(scratch);
                taken
            });
            let taken = taken.await.map_err(|error| GitError::Passing(error.to_string()))?;
            Ok((taken.map_err(|error| GitError::Unusable(error.to_string()))?.root, goes_by_tags))
        })
        .await?;
        let upload = blobs.upload_tree(&tree).await;
        upload.map_err(|error| {
            NotHad::passing(format!("cannot store the files fetched from `{place}`: {error}"))
        })?;
        self.remember(if goes_by_tags { &of_release } else { &note }, &tree.to_string());
        // Who pins or locks what has run here needs no network for it, and gets what the forge said last.
        if goes_by_tags && !is_by_commit {
            self.remember(&as_named(&id), &tree.to_string());
        }
        Ok((Commit { id, tree }, true))
    }

    /// See [`ActionSettings::patient`].
    pub(crate) const fn is_patient(&self) -> bool {
        self.settings.patient
    }

    /// Lost, it costs another fetch.
    fn remember(&self, note: &Path, text: &str) {
        let full = fs::read_dir(&self.known).is_ok_and(|known| known.count() > KNOWN_MAX);
        let forgotten = if full { steading_cas::remove_tree(&self.known) } else { Ok(()) };
        let kept = forgotten
            .and_then(|()| fs::create_dir_all(&self.known))
            .and_then(|()| fs::write(note, text));
        if let Err(error) = kept {
            tracing::debug!(%error, "cannot cache an action's resolved commit or tree on disk");
        }
    }
}

/// The tree that a note tells of, if it can still be had.
async fn known(note: &Path, blobs: &Blobs) -> Option<Digest> {
    let tree = fs::read_to_string(note).ok()?.parse().ok()?;
    let _held = blobs.fetch_tree(&tree).await.ok()?;
    // The farm may have collected what this machine still has.
    blobs.upload_tree(&tree).await.is_ok().then_some(tree)
}

/// The error for an action that git could not fetch. `why` includes git's own output.
fn not_fetched(class: FailureClass, what: &str, why: &str) -> NotHad {
    let hint = "pass `--actions PATTERN=SOURCE` to `stead run` or to the agent; SOURCE is a URL (with \
                USER:PASSWORD@ for a private repository) or, on an offline machine, the absolute \
                path of a directory with Git repositories at OWNER/REPO";
    NotHad { message: format!("cannot fetch `{what}`: {why}"), class, hint: Some(hint) }
}

/// Tries again what may go well then.
async fn patiently<T, F: Future<Output = Result<T, GitError>>>(
    what: &str,
    patient: bool,
    attempt: impl Fn() -> F,
) -> Result<T, NotHad> {
    let mut backoff = Backoff::default();
    for left in (0..TRIES).rev() {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(GitError::Unusable(why)) => {
                return Err(NotHad::config(format!("cannot fetch `{what}`: {why}")));
            }
            Err(GitError::Settled(why)) => {
                return Err(not_fetched(FailureClass::Config, what, &why));
            }
            Err(GitError::Passing(why)) if left == 0 => {
                return Err(not_fetched(FailureClass::Cache, what, &why));
            }
            Err(GitError::Passing(why)) => {
                tracing::info!(what, why, "cannot fetch an action; retrying");
                backoff.wait().await;
                if patient {
                    tokio::time::sleep(PATIENCE).await;
                }
            }
        }
    }
    unreachable!("the last try returns")
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agent_of_a_farm_outlasts_a_forge_that_is_away_for_seconds() {
        for patient in [false, true] {
            let back = Instant::now() + Duration::from_secs(4);
            let ask = || async {
                (Instant::now() >= back).then_some(()).ok_or(GitError::Passing("502".to_owned()))
            };
            assert_eq!(patiently("it", patient, ask).await.is_ok(), patient);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_person_waits_once_for_a_server_that_says_nothing() {
        let (dir, commit) = (tempfile::tempdir().unwrap(), "a".repeat(40));
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let source = format!("*=git://{}", server.local_addr().unwrap()).parse().unwrap();
        let library = Library::new(ActionSettings::default(), dir.path());
        for (action, waits) in [("me/one@v1", KNOWN_WAIT), ("me/two@v1", Duration::ZERO)] {
            let place = Remote::new(&ActionSource::of(&source, &action.parse().unwrap()));
            library.remember(&library.last_time(&place, "v1"), &commit);
            let began = Instant::now();
            let (had, why) = library.commit_of(action, (&source, &place), "v1").await.unwrap();
            assert_eq!((&had, why.as_deref()), (&commit, Some("no response after 10s")));
            assert_eq!(began.elapsed().as_secs(), waits.as_secs(), "{action}");
        }
    }
}
