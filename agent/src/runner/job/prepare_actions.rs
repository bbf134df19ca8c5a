//! Finds the actions that a job uses, fetches their files and parses their metadata.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_base::{blocking, format_error_chain};
use steading_cas::FetchedTree;
use steading_cas::tree::{self, Materialize, materialize_in};
use steading_model::{Digest, DigestFunction};
use steading_workflow::action::{Action, ActionReference, RemoteAction, Runs, parse_action};
use steading_workflow::job::{JobSpec, StepKind, StepSpec};
use steading_workflow::{convert_forge_action, is_yaml};

use crate::actions::fetch::{DefaultSources, PrepareError, RunPins, ToolSearchPaths};
use crate::exec::job_file_access::open_within_job;
use crate::native_actions;
use crate::runner::state::scope::DEPTH_MAX;
use crate::runner::state::workflow_identity;
use crate::runner::{Host, Job};

/// Maximum number of remote actions per job, including nested actions.
const ACTIONS_MAX: usize = 200;

/// Maximum size of an `action.yml`, in bytes.
const METADATA_BYTES_MAX: u64 = 1 << 20;

/// File names of an action's metadata, in order of precedence.
pub(crate) const METADATA_FILES: [&str; 2] = ["action.yml", "action.yaml"];

/// File names that define a Docker action if there is no metadata file.
const IMAGE_FILES: [&str; 2] = ["Dockerfile", "dockerfile"];

/// Hint appended to the error when `uses` names a file instead of a directory.
const NOT_A_DIRECTORY_HINT: &str = "; a step's `uses` must name an action's directory, and a reusable \
    workflow must be called from a job's `uses`";

/// An action that is ready to run, with its parsed metadata and the location of its files.
#[derive(Debug)]
pub(crate) struct PreparedAction {
    /// The action's `uses:` reference.
    pub(crate) name: String,
    pub(crate) metadata: Action,
    /// Path of the metadata file, for messages.
    pub(crate) file: String,
    /// The action's directory, as seen by steps.
    pub(crate) directory: PathBuf,
    /// `None` if the action does not come from a fetched repository, such as a local action.
    pub(crate) repository: Option<Repository>,
}

/// One commit of an action's repository, written to a directory of the job.
#[derive(Clone, Debug)]
pub(crate) struct Repository {
    pub(crate) action: RemoteAction,
    /// Keeps the tree in the local store while the job may load other actions from it.
    tree: Arc<FetchedTree>,
    folder: PathBuf,
}

impl PreparedAction {
    /// Whether the agent's own binary implements this action in place of its scripts.
    pub(crate) fn is_native(&self) -> bool {
        self.directory.as_os_str().is_empty() && matches!(self.metadata.runs, Runs::Node(_))
    }
}

impl Job<'_> {
    /// Fetches the remote actions that the job's steps use, including nested actions.
    pub(crate) async fn fetch_actions(&mut self, host: &mut Host<'_>) -> Result<(), PrepareError> {
        let own = workflow_identity::repository(self.state.spec);
        let mut level = remote_actions(self.state.spec, &self.state.spec.steps, own.as_ref());
        for _ in 0..DEPTH_MAX {
            let mut below = Vec::new();
            for action in std::mem::take(&mut level) {
                if self.actions.contains_key(&action.to_string()) {
                    continue;
                }
                let prepared = self.fetch_action(&action, host).await?;
                if let Runs::Composite { steps } = &prepared.metadata.runs {
                    below.extend(remote_actions(self.state.spec, steps, Some(&action)));
                }
            }
            level = below;
        }
        // The loop above ignores actions that are nested too deeply. They fail when they run.
        self.find_actions_with_pre();
        Ok(())
    }

    /// Finds the actions that have a `pre` step, and then the composite actions that use them,
    /// directly or indirectly.
    fn find_actions_with_pre(&mut self) {
        loop {
            let leads = |action: &PreparedAction| match &action.metadata.runs {
                Runs::Node(stages) | Runs::Docker(_, stages) => stages.pre.is_some(),
                Runs::Composite { steps } => {
                    let repository = action.repository.as_ref().map(|known| &known.action);
                    let inner = remote_actions(self.state.spec, steps, repository);
                    inner.iter().any(|inner| self.actions_with_pre.contains(&inner.to_string()))
                }
            };
            let new = self
                .actions
                .values()
                .filter(|action| !self.actions_with_pre.contains(&action.name) && leads(action));
            let new: Vec<String> = new.map(|action| action.name.clone()).collect();
            if new.is_empty() {
                return;
            }
            self.actions_with_pre.extend(new);
        }
    }

    /// Adds the host's installed tools to the tool cache, so that a setup action does not download
    /// them.
    async fn offer_tools(&self, action: &RemoteAction, host: &Host<'_>) {
        let variable = |name: &str| host.machine.environment.get(name).cloned();
        let own = self.state.workspace.user().is_none();
        // Use the agent user's home directory, not the job's, to find installed tools.
        let home = std::env::var_os("HOME").filter(|_| own).map(PathBuf::from);
        let at = ToolSearchPaths {
            path: variable("PATH").unwrap_or_default(),
            home,
            pyenv: variable("PYENV_ROOT").filter(|_| own).map(PathBuf::from),
        };
        let earlier = self.actions.values().filter_map(|it| it.repository.as_ref());
        let names = (action.repo.clone(), earlier.map(|it| it.action.repo.clone()).collect());
        let offered = host.library.offer_tools(names, at, self.state.workspace.clone()).await;
        if let Err(error) = offered {
            self.log(
                "warning",
                &format!("cannot add the machine's installed tools to the tool cache: {error}"),
            );
        }
    }

    /// Returns the action that a step in the current scope refers to, fetching it if necessary.
    pub(crate) async fn find_action(
        &mut self,
        reference: &ActionReference,
        host: &mut Host<'_>,
    ) -> Result<Arc<PreparedAction>, PrepareError> {
        let within = self.state.scope.composite.as_ref();
        let repository = within.and_then(|within| within.repository.clone());
        let repository = repository.or_else(|| workflow_identity::repository(self.state.spec));
        match (
            reference,
            workflow_identity::resolve_reference(self.state.spec, reference, repository.as_ref()),
        ) {
            (_, Some(action)) => self.fetch_action(&action, host).await,
            (ActionReference::Remote(action), None) => self.fetch_action(action, host).await,
            (ActionReference::Local { path } | ActionReference::SameRepository { path }, _) => {
                self.load_local_action(path).await
            }
            (ActionReference::Native { action, original }, _) => {
                let text = native_actions::metadata(*action).unwrap_or_default().into();
                let read = Some((original.to_string(), text));
                prepare(action.name(), read, PathBuf::new(), None)
            }
            (ActionReference::Docker { image }, _) => {
                let name = format!("docker://{image}");
                let metadata = Action::from_image(name.clone());
                let (file, folder) = (name.clone(), PathBuf::new());
                Ok(Arc::new(PreparedAction {
                    name,
                    metadata,
                    file,
                    directory: folder,
                    repository: None,
                }))
            }
        }
    }

    async fn fetch_action(
        &mut self,
        action: &RemoteAction,
        host: &mut Host<'_>,
    ) -> Result<Arc<PreparedAction>, PrepareError> {
        let key = action.to_string();
        if let Some(known) = self.actions.get(&key) {
            return Ok(Arc::clone(known));
        }
        if self.actions.len() >= ACTIONS_MAX {
            return Err(PrepareError::config(format!(
                "the job uses more than {ACTIONS_MAX} actions"
            )));
        }
        let known = self.actions.values().filter_map(|known| known.repository.as_ref());
        let same = |known: &&Repository| {
            RemoteAction { path: action.path.clone(), ..known.action.clone() } == *action
        };
        let repository = match known.into_iter().find(same).cloned() {
            Some(known) => Repository { action: action.clone(), ..known },
            None => self.install_repository(action, host).await?,
        };
        let store = host
            .blobs
            .local()
            .cloned()
            .ok_or_else(|| PrepareError::config("this agent has no local blob store"))?;
        let (root, path) = (repository.tree.summary.root, action.path.clone());
        let read = move || -> anyhow::Result<Option<(String, Vec<u8>)>> {
            let files = tree::load(&store, &root)?;
            let named = |name: &str| Path::new(&path).join(name).to_string_lossy().into_owned();
            // Fall back to a Dockerfile only if there is no metadata entry at all. A dangling
            // symlink counts as an entry.
            let is_bare =
                !METADATA_FILES.iter().any(|name| tree::entry_exists(&files, &named(name)));
            for name in
                METADATA_FILES.into_iter().chain(IMAGE_FILES.into_iter().filter(|_| is_bare))
            {
                let name = named(name);
                if let Some(file) = tree::file_at(&files, &name)
                    && let Some(bytes) = store.get(DigestFunction::Blake3, &file.digest)?
                {
                    return Ok(Some((name, bytes.to_vec())));
                }
            }
            Ok(None)
        };
        let read = blocking(read).await.map_err(anyhow::Error::from).and_then(|read| read);
        let read = read.map_err(|error| {
            PrepareError::config(format!("cannot read action `{key}`: {error:#}"))
        })?;
        let folder = match &*action.path {
            "" => repository.folder.clone(),
            path => repository.folder.join(path),
        };
        let prepared =
            prepare(&key, self.translate_forge_metadata(read), folder, Some(repository))?;
        self.actions.insert(key, Arc::clone(&prepared));
        Ok(prepared)
    }

    /// Writes the files of an action's repository to a directory of the job.
    async fn install_repository(
        &mut self,
        action: &RemoteAction,
        host: &mut Host<'_>,
    ) -> Result<Repository, PrepareError> {
        let RemoteAction { owner, repo, reference, .. } = action;
        let files = self.fetch_repository_tree(action, host).await?;
        // Keep the commit hash out of the path. If a step adds this directory to PATH, the hash
        // would become part of step cache keys.
        let inside = match action.is_in_run_source() {
            true => PathBuf::from("_source"),
            false => Path::new(owner).join(repo).join(reference),
        };
        let workspace = self.state.workspace.clone();
        let store = host
            .blobs
            .local()
            .cloned()
            .ok_or_else(|| PrepareError::config("this agent has no local blob store"))?;
        let tree = files.summary.root;
        let put = move || -> anyhow::Result<PathBuf> {
            let options = Materialize { owner: workspace.user(), ..Materialize::WRITABLE };
            let (folder, seen) = workspace.create_action_dir(&inside)?;
            // Replace symlinks with copies, as on GitHub. A linked script then sees the link's name
            // as its own, and `docker build` receives the target's content.
            let store = store.pinning();
            let tree = match tree::without_links(&tree::load(&store, &tree)?) {
                Some(copies) => tree::save(&store, &copies)?.root,
                None => tree,
            };
            materialize_in(&store, &tree, &folder, &options)?;
            Ok(seen)
        };
        let put = blocking(put).await.map_err(anyhow::Error::from).and_then(|put| put);
        let folder = put.map_err(|error| {
            PrepareError::config(format!("cannot write the files of action `{action}`: {error:#}"))
        })?;
        if !host.executor().is_isolated() {
            self.offer_tools(action, host).await;
        }
        Ok(Repository { action: action.clone(), tree: Arc::new(files), folder })
    }

    /// Fetches the files of the action's repository. For the run's own repository, these come from
    /// the run's source snapshot, regardless of what steps have checked out.
    async fn fetch_repository_tree(
        &mut self,
        action: &RemoteAction,
        host: &Host<'_>,
    ) -> Result<FetchedTree, PrepareError> {
        if action.is_in_run_source() {
            let gone = |why: String| {
                PrepareError::transient(format!("cannot fetch the source tree: {why}"))
            };
            let source = self.state.spec.source.parse::<Digest>();
            let source = source.map_err(|error| PrepareError::config(error.to_string()))?;
            let files = host.blobs.outlasting_outages().fetch_tree(&source).await;
            return files.map_err(|error| gone(format_error_chain(&error)));
        }
        let RemoteAction { owner, repo, reference, .. } = action;
        let pins = RunPins { agents: host.agents.clone(), lease: host.lease };
        let defaults = DefaultSources::of_job(self.state.spec);
        let locked = workflow_identity::locked(self.state.spec, action);
        let fetched_commit = host.library.get(action, &defaults, locked, host.blobs, &pins).await?;
        let (commit, from) =
            (&fetched_commit.commit, if fetched_commit.fetched { "downloaded" } else { "cached" });
        self.log_line(&format!(
            "Action repository '{owner}/{repo}@{reference}' (SHA:{commit}), {from}"
        ));
        if let Some(why) = &fetched_commit.unconfirmed {
            self.annotate(
                "warning",
                &format!(
                    "cannot resolve `{owner}/{repo}@{reference}`, so using the last known commit \
                     {commit} ({why})"
                ),
            );
        }
        Ok(fetched_commit.tree)
    }

    /// Loads a local action from the current contents of the workspace.
    async fn load_local_action(&self, path: &str) -> Result<Arc<PreparedAction>, PrepareError> {
        let workspace = self.state.workspace.clone();
        let inside = PathBuf::from(path);
        let read = move || -> io::Result<Option<(String, Vec<u8>)>> {
            let folder = workspace.step_paths().workspace.join(&inside);
            if open_within_job(&workspace, &folder)?
                .is_some_and(|it| it.metadata().is_ok_and(|it| it.is_file()))
            {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            for name in METADATA_FILES.into_iter().chain(IMAGE_FILES) {
                let Some(file) = open_within_job(&workspace, &folder.join(name))? else { continue };
                let mut bytes = Vec::new();
                file.take(METADATA_BYTES_MAX).read_to_end(&mut bytes)?;
                return Ok(Some((inside.join(name).to_string_lossy().into_owned(), bytes)));
            }
            Ok(None)
        };
        let name = format!("./{path}");
        let read = blocking(read).await.map_err(io::Error::other).and_then(|read| read);
        let read = read.map_err(|error| match error.kind() {
            io::ErrorKind::NotADirectory => {
                PrepareError::config(format!("`{name}` is a file{NOT_A_DIRECTORY_HINT}"))
            }
            _ => PrepareError::config(format!("cannot read action `{name}`: {error}")),
        })?;
        prepare(
            &name,
            self.translate_forge_metadata(read),
            self.state.workspace.step_paths().workspace.join(path),
            None,
        )
    }

    fn translate_forge_metadata(
        &self,
        read: Option<(String, Vec<u8>)>,
    ) -> Option<(String, Vec<u8>)> {
        let (path, text) = read?;
        Some((
            path,
            if self.state.spec.kind().is_bridged() { convert_forge_action(text) } else { text },
        ))
    }

    /// Returns the step's action if it is a remote action that has already been fetched.
    pub(crate) fn fetched_action(
        &self,
        step: &StepSpec,
        repository: Option<&RemoteAction>,
    ) -> Option<Arc<PreparedAction>> {
        let [action] = &remote_actions(self.state.spec, std::slice::from_ref(step), repository)[..]
        else {
            return None;
        };
        self.actions.get(&action.to_string()).cloned()
    }
}

/// Returns the remote actions that `steps` refer to.
fn remote_actions(
    spec: &JobSpec,
    steps: &[StepSpec],
    repository: Option<&RemoteAction>,
) -> Vec<RemoteAction> {
    let named = steps.iter().filter_map(|step| match &step.kind {
        StepKind::Uses { action, .. } => action.parse().ok(),
        _ => None,
    });
    named
        .filter_map(|reference| workflow_identity::resolve_reference(spec, &reference, repository))
        .collect()
}

fn prepare(
    name: &str,
    read: Option<(String, Vec<u8>)>,
    folder: PathBuf,
    repository: Option<Repository>,
) -> Result<Arc<PreparedAction>, PrepareError> {
    let Some((path, text)) = read else {
        let hint = match repository {
            Some(it) if is_yaml(&it.action.path) => NOT_A_DIRECTORY_HINT,
            Some(_) => "",
            None if name.contains('@') => "; a local action (`./path`) cannot have an `@version`",
            None => {
                "; did you forget to run actions/checkout first? The path is relative to the \
                 workspace"
            }
        };
        return Err(PrepareError::config(format!(
            "cannot find `action.yml`, `action.yaml` or `Dockerfile` in `{name}`{hint}"
        )));
    };
    let image = IMAGE_FILES.into_iter().find(|file| Path::new(&path).ends_with(file));
    let file = match repository.as_ref().map(|it| &it.action).filter(|it| !it.is_in_run_source()) {
        Some(RemoteAction { owner, repo, reference, .. }) => {
            format!("{owner}/{repo}@{reference}/{path}")
        }
        None => path,
    };
    let metadata = match image {
        Some(image) => Ok(Action::from_image(image.to_owned())),
        None => parse_action(&file, &text),
    };
    let metadata = metadata.map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        PrepareError::config(errors.join("\n"))
    })?;
    let name = name.to_owned();
    Ok(Arc::new(PreparedAction { name, metadata, file, directory: folder, repository }))
}
