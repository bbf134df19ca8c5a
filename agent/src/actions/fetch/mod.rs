//! Fetches third-party actions, and finds the Node.js binary that runs them.
//!
//! # Design
//!
//! - The agent fetches one commit into a scratch repository with `git`. The files become a
//!   directory tree in the content-addressed store, and each job gets a copy.
//! - The coordinator never runs Git. It only records the commit that the run's first job resolved,
//!   so all jobs and attempts use that commit even if the tag moves.
//! - If an action's server is unreachable, a local run (`stead run`) warns and uses the commit that
//!   the tag last resolved to. An agent in a farm has no such fallback, because nobody reads its
//!   warnings and the tag may have moved for a good reason.

mod default_sources;
mod git;
mod host_tools;
mod node;
mod pins;
mod reusable_workflow;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use steading_base::blocking;
use steading_cas::tree::{Patterns, snapshot_dir};
use steading_cas::{Blobs, FetchedTree};
use steading_model::{Digest, FailureClass, is_commit};
use steading_workflow::LOCK_FILE;
use steading_workflow::action::{GITHUB, RemoteAction};
use tokio::sync::{Mutex, OnceCell};

use crate::exec::workspace::Workspace;
use crate::util::backoff::BACKOFF;
pub use default_sources::DefaultSources;
use git::{GitError, Remote};
pub(crate) use git::{is_permanent_error, is_permanent_or_auth_error};
pub(crate) use host_tools::ToolSearchPaths;
pub use node::find as find_node;
use pins::Commit;
pub(crate) use pins::RunPins;
pub(crate) use reusable_workflow::serve_workflow_request;
pub use reusable_workflow::{Commits, fetch_workflow};
pub use sources::ActionSource;

/// Number of attempts for a Git operation that fails with a transient error.
const TRIES: usize = 3;

/// Extra delay between fetch attempts on an agent in a farm. It spreads a job's six attempts far
/// enough to outlast a 30-second outage of the Git server.
const FARM_RETRY_DELAY: Duration = Duration::from_millis(2_500);

/// How long a local run waits to resolve a tag or branch before using the last known commit.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of files in the on-disk lookup cache. The whole cache is cleared when it exceeds
/// this.
const CACHE_ENTRIES_MAX: usize = 1_000;

/// Maximum number of repositories fetched concurrently.
const FETCHES_MAX: usize = 16;

/// An agent's settings for third-party actions. See [`crate::Config`].
#[derive(Clone, Debug, Default)]
pub struct ActionSettings {
    /// The locations to fetch actions from, in order of precedence. An action that matches none
    /// cannot run on this agent.
    pub sources: Vec<ActionSource>,
    /// The Node.js binary for JavaScript actions. If `None`, the first sufficiently new one on PATH
    /// is used.
    pub node: Option<PathBuf>,
    /// Whether to look for Node.js in advance, because a job that uses actions is expected.
    pub expected: bool,
    /// Whether to wait longer for an unreachable Git server. Set on agents in a farm, where no user
    /// is waiting for a quick error.
    pub patient: bool,
}

impl ActionSettings {
    /// Whether at least one action source is configured and `git` is on PATH.
    pub(crate) fn can_fetch(&self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let has_git = std::env::split_paths(&path).any(|folder| folder.join("git").is_file());
        self.sources.first().is_some_and(|source| !source.is_none()) && has_git
    }
}

/// Fetches and caches third-party actions. Each agent has one instance.
#[derive(Debug)]
pub struct ActionLibrary {
    settings: ActionSettings,
    /// Directory of the lookup cache, with one file per entry. It maps commits to trees and, for
    /// local runs, tags and branches to their last known commit.
    cache_dir: PathBuf,
    /// Locks striped by repository, so that two jobs never fetch the same repository at once and
    /// rarely wait for an unrelated one.
    fetching: [Mutex<()>; FETCHES_MAX],
    /// Action sources that have timed out during a local run. Later fetches in the run do not wait
    /// for them again.
    timed_out_sources: parking_lot::Mutex<BTreeSet<ActionSource>>,
    node: OnceCell<PathBuf>,
}

/// A commit of an action's repository whose files are in the local store.
#[derive(Debug)]
pub(crate) struct FetchedAction {
    pub(crate) commit: String,
    /// True if the commit was just downloaded, and false if it was cached.
    pub(crate) fetched: bool,
    /// Why the ref could not be resolved. Set only if its last known commit was used instead.
    pub(crate) unconfirmed: Option<String>,
    /// The commit's files. They stay in the store while this value exists.
    pub(crate) tree: FetchedTree,
}

/// An error in preparing something that a job needs, such as an action or a container.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct PrepareError {
    pub(crate) message: String,
    pub(crate) class: FailureClass,
    /// Advice on how the user can fix the error.
    pub(crate) hint: Option<&'static str>,
}

impl PrepareError {
    pub(crate) fn new(class: FailureClass, message: impl Into<String>) -> Self {
        Self { message: message.into(), class, hint: None }
    }

    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Config, message)
    }

    /// A transient failure that may not recur later or on another agent.
    pub(crate) fn transient(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Cache, message)
    }
}

impl ActionLibrary {
    /// Creates the library, with its lookup cache in a subdirectory of `data_dir`.
    pub fn new(mut settings: ActionSettings, data_dir: &Path) -> Self {
        // Make the path absolute, because steps have a different working directory from the agent.
        let absolute = |node: PathBuf| std::path::absolute(&node).unwrap_or(node);
        settings.node = settings.node.map(absolute);
        let known = data_dir.join("actions");
        let (fetching, silent) = Default::default();
        Self {
            settings,
            cache_dir: known,
            fetching,
            timed_out_sources: silent,
            node: OnceCell::new(),
        }
    }

    /// Returns the Node.js binary for JavaScript actions, searching `path` on first use. `others`
    /// is true if jobs run as a different user from the agent.
    pub(crate) async fn node(&self, path: &str, others: bool) -> Result<&Path, String> {
        let memo = self.cache_dir.join("node");
        let find = || node::find(self.settings.node.as_deref(), path, others, &memo);
        self.node.get_or_try_init(find).await.map(PathBuf::as_path)
    }

    /// Whether a Node.js binary has been found.
    pub(crate) fn has_node(&self) -> bool {
        self.node.initialized()
    }

    /// Returns the major version of the Node.js binary, if one has been found.
    pub(crate) async fn node_major_version(&self) -> Option<u32> {
        node::major_version(self.node.get()?, &self.cache_dir.join("node")).await
    }

    /// Adds the host's installed tools to the tool cache, so that a setup action finds them instead
    /// of downloading them. The action's repository name determines which tools are added.
    pub(crate) async fn offer_tools(
        &self,
        (action, earlier): (String, Vec<String>),
        at: ToolSearchPaths,
        workspace: Workspace,
    ) -> std::io::Result<()> {
        let offer =
            move || host_tools::offer(&host_tools::find(&action, &earlier, &at), &workspace);
        blocking(offer).await.map_err(std::io::Error::other)?
    }

    /// Resolves `action` to this run's commit and fetches its files. `locked` holds the entries of
    /// the workflow's lock file.
    pub(crate) async fn get(
        &self,
        action: &RemoteAction,
        defaults: &DefaultSources,
        locked: Option<&BTreeMap<String, String>>,
        blobs: &Blobs,
        pins: &RunPins,
    ) -> Result<FetchedAction, PrepareError> {
        let name = action.locked_name();
        // If the lock file lists the action, use the locked commit, even if the tag resolves to
        // another commit elsewhere in the run.
        let locked = match locked.filter(|_| !action.is_pinned()).map(|locked| locked.get(&name)) {
            Some(Some(commit)) => {
                Some(RemoteAction { reference: commit.clone(), ..action.clone() })
            }
            Some(None) => {
                return Err(PrepareError::config(format!(
                    "`{name}` is missing from {LOCK_FILE}, which covers this workflow; \
                     regenerate the lock file"
                )));
            }
            None => None,
        };
        let action = locked.as_ref().unwrap_or(action);
        let (name, RemoteAction { server, owner, repo, reference, .. }) =
            (action.locked_name(), action);
        let Some((source, location)) = sources::locate(&self.settings.sources, defaults, action)
        else {
            let (from, server) = match server.as_str() {
                "" | GITHUB => (GITHUB, String::new()),
                server => (server, format!("{server}/")),
            };
            return Err(PrepareError::config(format!(
                "no action source is configured for `{server}{owner}/{repo}`; start the agent \
                 with a matching `--actions`, such as `--actions '{server}{owner}/*={from}'`, and \
                 with `--actions default` to keep the default sources"
            )));
        };
        let refused = |status: tonic::Status| {
            PrepareError::transient(format!(
                "cannot get this run's pinned commit of `{name}` from the coordinator: {status}"
            ))
        };
        let pinned = pins.get(&name).await.map_err(refused)?;
        if let Some(commit) = &pinned
            && let Ok(tree) = blobs.fetch_tree(&commit.tree).await
        {
            return Ok(FetchedAction {
                commit: commit.id.clone(),
                fetched: false,
                unconfirmed: None,
                tree,
            });
        }
        // If the configured source directory is missing, this agent is at fault and not the
        // workflow, so let another agent retry the job.
        let or_missing_source =
            |error| match source.missing_directory().filter(|_| self.settings.patient) {
                Some(folder) => PrepareError::transient(format!(
                    "directory `{folder}` from the agent's `--actions` does not exist"
                )),
                None => error,
            };
        let place = Remote::new(&location);
        let (id, unconfirmed) = match pinned {
            Some(commit) => (commit.id, None),
            None if action.is_pinned() => (reference.to_lowercase(), None),
            None => self
                .resolve_ref(&name, (source, &place), reference)
                .await
                .map_err(or_missing_source)?,
        };
        let (found, fetched) =
            self.fetch_commit(&place, (id, reference), blobs).await.map_err(or_missing_source)?;
        if !self.settings.patient && !action.is_pinned() {
            self.write_cache_entry(&self.last_commit_path(&place, reference), &found.id);
        }
        let winner = pins.propose(&name, found).await.map_err(refused)?;
        let tree = blobs.fetch_tree(&winner.tree).await;
        let tree = tree.map_err(|error| {
            PrepareError::transient(format!("cannot fetch the files of `{name}`: {error}"))
        })?;
        Ok(FetchedAction { commit: winner.id, fetched, unconfirmed, tree })
    }

    /// Resolves a tag or branch to a commit. If the server is unreachable in a local run, returns
    /// the last known commit and the reason, so that local runs work offline.
    async fn resolve_ref(
        &self,
        name: &str,
        (source, place): (&ActionSource, &Remote),
        reference: &str,
    ) -> Result<(String, Option<String>), PrepareError> {
        let (ask, note) =
            (|| git::commit_of(place, reference), self.last_commit_path(place, reference));
        let asked = with_retries(name, self.settings.patient, ask);
        let last = if self.settings.patient { None } else { fs::read_to_string(&note).ok() };
        let Some(last) = last.filter(|it| is_commit(it)) else { return Ok((asked.await?, None)) };
        let silence = Some(format!("no response after {}s", RESOLVE_TIMEOUT.as_secs()));
        if self.timed_out_sources.lock().contains(source) {
            return Ok((last, silence));
        }
        match tokio::time::timeout(RESOLVE_TIMEOUT, asked).await {
            Ok(Ok(commit)) => Ok((commit, None)),
            Ok(Err(error)) if error.class == FailureClass::Config => {
                // The ref no longer exists. Forget its last known commit, so that the next outage
                // does not fall back to that commit.
                let _ = fs::remove_file(note);
                Err(error)
            }
            Ok(Err(error)) => Ok((last, Some(error.message))),
            Err(_) => {
                self.timed_out_sources.lock().insert(source.clone());
                Ok((last, silence))
            }
        }
    }

    fn last_commit_path(&self, place: &Remote, reference: &str) -> PathBuf {
        self.cache_entry_path(place, &format!("@{reference}"))
    }

    fn cache_entry_path(&self, place: &Remote, of: &str) -> PathBuf {
        self.cache_dir.join(&*blake3::hash(format!("{place}\n{of}").as_bytes()).to_hex())
    }

    /// Returns the tree of a commit, from the cache or from the remote. The flag is true if the
    /// commit was downloaded.
    async fn fetch_commit(
        &self,
        place: &Remote,
        (id, reference): (String, &str),
        blobs: &Blobs,
    ) -> Result<(Commit, bool), PrepareError> {
        // The `3` is a format version. Change it whenever the files of a commit are exported
        // differently.
        let note = self.cache_entry_path(place, &format!("{id} 3"));
        // Files with `export-subst` depend on the repository's tags, so they are also keyed by the
        // requested ref.
        let as_named = |name: &str| self.cache_entry_path(place, &format!("{id} 4 {name}"));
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
        // Another job may have fetched the commit while this one waited for the lock.
        if let Some(tree) = noted().await {
            return Ok((Commit { id, tree }, false));
        }
        // Pin the files against eviction until they are uploaded.
        let blobs = &blobs.pinning();
        let store = blobs
            .local()
            .cloned()
            .ok_or_else(|| PrepareError::config("this agent has no local blob store"))?;
        let (tree, depends_on_tags) =
            with_retries(&place.to_string(), self.settings.patient, || async {
                let passing = |error: std::io::Error| GitError::Transient(error.to_string());
                // Use a directory outside the lookup cache, which may be cleared at any time.
                let scratch = self.cache_dir.with_extension("new");
                fs::create_dir_all(&scratch).map_err(passing)?;
                let scratch = tempfile::tempdir_in(&scratch).map_err(passing)?;
                let (objects, files) = (scratch.path().join("git"), scratch.path().join("files"));
                fs::create_dir(&files).map_err(passing)?;
                let depends_on_tags = git::fetch_files(place, &id, &objects, &files).await?;
                let store = store.clone();
                let taken = blocking(move || {
                    let taken = snapshot_dir(&store, &files, &Patterns::whole_workspace(), None);
                    drop(scratch);
                    taken
                });
                let taken = taken.await.map_err(|error| GitError::Transient(error.to_string()))?;
                Ok((
                    taken.map_err(|error| GitError::Unusable(error.to_string()))?.root,
                    depends_on_tags,
                ))
            })
            .await?;
        let upload = blobs.upload_tree(&tree).await;
        upload.map_err(|error| {
            PrepareError::transient(format!(
                "cannot store the files fetched from `{place}`: {error}"
            ))
        })?;
        self.write_cache_entry(
            if depends_on_tags { &of_release } else { &note },
            &tree.to_string(),
        );
        // Also cache the tree under the commit ID. If the workflow later refers to this commit
        // directly, or through its lock file, it gets these files without a fetch.
        if depends_on_tags && !is_by_commit {
            self.write_cache_entry(&as_named(&id), &tree.to_string());
        }
        Ok((Commit { id, tree }, true))
    }

    /// See [`ActionSettings::patient`].
    pub(crate) const fn is_patient(&self) -> bool {
        self.settings.patient
    }

    /// Writes an entry of the lookup cache. Errors are only logged, because a lost entry just costs
    /// another fetch.
    fn write_cache_entry(&self, note: &Path, text: &str) {
        let full =
            fs::read_dir(&self.cache_dir).is_ok_and(|known| known.count() > CACHE_ENTRIES_MAX);
        let forgotten = if full { steading_cas::remove_tree(&self.cache_dir) } else { Ok(()) };
        let kept = forgotten
            .and_then(|()| fs::create_dir_all(&self.cache_dir))
            .and_then(|()| fs::write(note, text));
        if let Err(error) = kept {
            tracing::debug!(%error, "cannot cache an action's resolved commit or tree on disk");
        }
    }
}

/// Returns the tree recorded in the cache entry `note`, if its files are still available.
async fn known(note: &Path, blobs: &Blobs) -> Option<Digest> {
    let tree = fs::read_to_string(note).ok()?.parse().ok()?;
    let _held = blobs.fetch_tree(&tree).await.ok()?;
    // Upload the tree again, because the coordinators may have garbage-collected it.
    blobs.upload_tree(&tree).await.is_ok().then_some(tree)
}

/// Builds the error for an action that Git could not fetch. `why` includes Git's own output.
fn not_fetched(class: FailureClass, what: &str, why: &str) -> PrepareError {
    let hint = "pass `--actions PATTERN=SOURCE` to `stead run` or to the agent; SOURCE is a URL (with \
                USER:PASSWORD@ for a private repository) or, on an offline machine, the absolute \
                path of a directory with Git repositories at OWNER/REPO";
    PrepareError { message: format!("cannot fetch `{what}`: {why}"), class, hint: Some(hint) }
}

/// Runs `attempt`, retrying transient errors with backoff.
async fn with_retries<T, F: Future<Output = Result<T, GitError>>>(
    what: &str,
    patient: bool,
    attempt: impl Fn() -> F,
) -> Result<T, PrepareError> {
    let mut backoff = BACKOFF;
    for left in (0..TRIES).rev() {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(GitError::Unusable(why)) => {
                return Err(PrepareError::config(format!("cannot fetch `{what}`: {why}")));
            }
            Err(GitError::Permanent(why)) => {
                return Err(not_fetched(FailureClass::Config, what, &why));
            }
            Err(GitError::Transient(why)) if left == 0 => {
                return Err(not_fetched(FailureClass::Cache, what, &why));
            }
            Err(GitError::Transient(why)) => {
                tracing::info!(what, why, "cannot fetch an action; retrying");
                backoff.wait().await;
                if patient {
                    tokio::time::sleep(FARM_RETRY_DELAY).await;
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
    async fn farm_agent_survives_a_short_forge_outage() {
        for patient in [false, true] {
            let back = Instant::now() + Duration::from_secs(4);
            let ask = || async {
                (Instant::now() >= back).then_some(()).ok_or(GitError::Transient("502".to_owned()))
            };
            assert_eq!(with_retries("it", patient, ask).await.is_ok(), patient);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn local_run_waits_only_once_for_an_unresponsive_server() {
        let (dir, commit) = (tempfile::tempdir().unwrap(), "a".repeat(40));
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("git://{}", server.local_addr().unwrap());
        let source = format!("*={url}").parse().unwrap();
        let library = ActionLibrary::new(ActionSettings::default(), dir.path());
        for (action, waits) in [("me/one@v1", RESOLVE_TIMEOUT), ("me/two@v1", Duration::ZERO)] {
            let place = Remote::new(&format!("{url}/{}", action.trim_end_matches("@v1")));
            library.write_cache_entry(&library.last_commit_path(&place, "v1"), &commit);
            let began = Instant::now();
            let (had, why) = library.resolve_ref(action, (&source, &place), "v1").await.unwrap();
            assert_eq!((&had, why.as_deref()), (&commit, Some("no response after 10s")));
            assert_eq!(began.elapsed().as_secs(), waits.as_secs(), "{action}");
        }
    }
}
