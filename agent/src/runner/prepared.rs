//! Finds the actions that a job uses, fetches their files and parses their metadata.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_base::{blocking, in_one_line};
use steading_cas::FetchedTree;
use steading_cas::tree::{self, Materialize, materialize_in};
use steading_model::{Digest, DigestFunction};
use steading_pipeline::action::{Action, ActionReference, RemoteAction, Runs, parse_action};
use steading_pipeline::job::{JobSpec, StepKind, StepSpec};
use steading_pipeline::{action_of_forge, is_yaml};

use super::scope::DEPTH_MAX;
use super::{Host, Job, workflow};
use crate::native;
use crate::reach::open_own;
use crate::uses::{NotHad, Pins, Where};

/// Maximum number of remote actions per job, including nested actions.
const ACTIONS_MAX: usize = 200;

/// Maximum size of an `action.yml`, in bytes.
const METADATA_BYTES_MAX: u64 = 1 << 20;

/// File names of an action's metadata, in order of precedence.
pub(crate) const METADATA: [&str; 2] = ["action.yml", "action.yaml"];

/// File names that define a Docker action if there is no metadata file.
const IMAGE_FILES: [&str; 2] = ["Dockerfile", "dockerfile"];

/// Hint appended to the error when `uses` names a file instead of a directory.
const NO_FOLDER: &str = "; a step's `uses` must name an action's directory, and a reusable \
    workflow must be called from a job's `uses`";

/// An action that is ready to run, with its parsed metadata and the location of its files.
#[derive(Debug)]
pub(super) struct Prepared {
    /// The action's `uses:` reference.
    pub(super) name: String,
    pub(super) metadata: Action,
    /// Path of the metadata file, for messages.
    pub(super) file: String,
    /// The action's directory, as seen by steps.
    pub(super) folder: PathBuf,
    /// `None` if the action does not come from a fetched repository, such as a local action.
    pub(super) repository: Option<Repository>,
}

/// One commit of an action's repository, written to a directory of the job.
#[derive(Clone, Debug)]
pub(super) struct Repository {
    pub(super) action: RemoteAction,
    /// Keeps the tree in the local store while the job may load other actions from it.
    tree: Arc<FetchedTree>,
    folder: PathBuf,
}

impl Prepared {
    /// Whether the agent's own binary implements this action in place of its scripts.
    pub(super) fn is_native(&self) -> bool {
        self.folder.as_os_str().is_empty() && matches!(self.metadata.runs, Runs::Node(_))
    }
}

impl Job<'_> {
    /// Fetches the remote actions that the job's steps use, including nested actions.
    pub(super) async fn fetch_actions(&mut self, host: &mut Host<'_>) -> Result<(), NotHad> {
        let own = workflow::repository(self.state.spec);
        let mut level = remote_of(self.state.spec, &self.state.spec.steps, own.as_ref());
        for _ in 0..DEPTH_MAX {
            let mut below = Vec::new();
            for action in std::mem::take(&mut level) {
                if self.actions.contains_key(&action.to_string()) {
                    continue;
                }
                let prepared = self.fetch(&action, host).await?;
                if let Runs::Composite { steps } = &prepared.metadata.runs {
                    below.extend(remote_of(self.state.spec, steps, Some(&action)));
                }
            }
            level = below;
        }
        // Actions that are nested too deeply are reported when they run.
        self.find_pre();
        Ok(())
    }

    /// Finds the actions that have a `pre` step, and then the composite actions that use them,
    /// directly or indirectly.
    fn find_pre(&mut self) {
        loop {
            let leads = |action: &Prepared| match &action.metadata.runs {
                Runs::Node(stages) | Runs::Docker(_, stages) => stages.pre.is_some(),
                Runs::Composite { steps } => {
                    let repository = action.repository.as_ref().map(|known| &known.action);
                    let inner = remote_of(self.state.spec, steps, repository);
                    inner.iter().any(|inner| self.with_pre.contains(&inner.to_string()))
                }
            };
            let new = self
                .actions
                .values()
                .filter(|action| !self.with_pre.contains(&action.name) && leads(action));
            let new: Vec<String> = new.map(|action| action.name.clone()).collect();
            if new.is_empty() {
                return;
            }
            self.with_pre.extend(new);
        }
    }

    /// Adds the host's installed tools to the tool cache, so that a setup action does not download
    /// them.
    async fn offer_tools(&self, action: &RemoteAction, host: &Host<'_>) {
        let variable = |name: &str| host.environment.get(name).cloned();
        let own = self.state.workspace.user().is_none();
        // Use the agent user's home directory, not the job's, to find installed tools.
        let home = std::env::var_os("HOME").filter(|_| own).map(PathBuf::from);
        let at = Where {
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
    pub(super) async fn find(
        &mut self,
        reference: &ActionReference,
        host: &mut Host<'_>,
    ) -> Result<Arc<Prepared>, NotHad> {
        let within = self.state.scope.within.as_ref();
        let repository = within.and_then(|within| within.repository.clone());
        let repository = repository.or_else(|| workflow::repository(self.state.spec));
        match (reference, workflow::meant(self.state.spec, reference, repository.as_ref())) {
            (_, Some(action)) => self.fetch(&action, host).await,
            (ActionReference::Remote(action), None) => self.fetch(action, host).await,
            (ActionReference::Local { path } | ActionReference::SameRepository { path }, _) => {
                self.local(path).await
            }
            (ActionReference::Native { action, original }, _) => {
                let text = native::metadata(*action).unwrap_or_default().into();
                let read = Some((original.to_string(), text));
                prepare(action.name(), read, PathBuf::new(), None)
            }
            (ActionReference::Docker { image }, _) => {
                let name = format!("docker://{image}");
                let metadata = Action::of_image(name.clone());
                let (file, folder) = (name.clone(), PathBuf::new());
                Ok(Arc::new(Prepared { name, metadata, file, folder, repository: None }))
            }
        }
    }

    async fn fetch(
        &mut self,
        action: &RemoteAction,
        host: &mut Host<'_>,
    ) -> Result<Arc<Prepared>, NotHad> {
        let key = action.to_string();
        if let Some(known) = self.actions.get(&key) {
            return Ok(Arc::clone(known));
        }
        if self.actions.len() >= ACTIONS_MAX {
            return Err(NotHad::config(format!("the job uses more than {ACTIONS_MAX} actions")));
        }
        let known = self.actions.values().filter_map(|known| known.repository.as_ref());
        let same = |known: &&Repository| {
            RemoteAction { path: action.path.clone(), ..known.action.clone() } == *action
        };
        let repository = match known.into_iter().find(same).cloned() {
            Some(known) => Repository { action: action.clone(), ..known },
            None => self.bring(action, host).await?,
        };
        let store = host
            .blobs
            .local()
            .cloned()
            .ok_or_else(|| NotHad::config("this agent has no local blob store"))?;
        let (root, path) = (repository.tree.summary.root, action.path.clone());
        let read = move || -> anyhow::Result<Option<(String, Vec<u8>)>> {
            let files = tree::load(&store, &root)?;
            let named = |name: &str| Path::new(&path).join(name).to_string_lossy().into_owned();
            // Fall back to a Dockerfile only if there is no metadata entry at all. A dangling
            // symlink counts as an entry.
            let is_bare = !METADATA.iter().any(|name| tree::is_at(&files, &named(name)));
            for name in METADATA.into_iter().chain(IMAGE_FILES.into_iter().filter(|_| is_bare)) {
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
        let read =
            read.map_err(|error| NotHad::config(format!("cannot read action `{key}`: {error:#}")))?;
        let folder = match &*action.path {
            "" => repository.folder.clone(),
            path => repository.folder.join(path),
        };
        let prepared = prepare(&key, self.in_our_words(read), folder, Some(repository))?;
        self.actions.insert(key, Arc::clone(&prepared));
        Ok(prepared)
    }

    /// Writes the files of an action's repository to a directory of the job.
    async fn bring(
        &mut self,
        action: &RemoteAction,
        host: &mut Host<'_>,
    ) -> Result<Repository, NotHad> {
        let RemoteAction { owner, repo, reference, .. } = action;
        let files = self.files_of(action, host).await?;
        // Keep the commit out of the path. If the directory is added to PATH, the commit would end
        // up in step cache keys.
        let inside = match action.is_of_source() {
            true => PathBuf::from("_source"),
            false => Path::new(owner).join(repo).join(reference),
        };
        let workspace = self.state.workspace.clone();
        let store = host
            .blobs
            .local()
            .cloned()
            .ok_or_else(|| NotHad::config("this agent has no local blob store"))?;
        let tree = files.summary.root;
        let put = move || -> anyhow::Result<PathBuf> {
            let options = Materialize { owner: workspace.user(), ..Materialize::WRITABLE };
            let (folder, seen) = workspace.make_action_folder(&inside)?;
            // Replace symlinks with copies, as on GitHub. A linked script then sees the link's name
            // as its own, and `docker build` receives the target's content.
            let store = store.keeping();
            let tree = match tree::without_links(&tree::load(&store, &tree)?) {
                Some(copies) => tree::save(&store, &copies)?.root,
                None => tree,
            };
            materialize_in(&store, &tree, &folder, &options)?;
            Ok(seen)
        };
        let put = blocking(put).await.map_err(anyhow::Error::from).and_then(|put| put);
        let folder = put.map_err(|error| {
            NotHad::config(format!("cannot write the files of action `{action}`: {error:#}"))
        })?;
        if host.containers.steps.is_none() {
            self.offer_tools(action, host).await;
        }
        Ok(Repository { action: action.clone(), tree: Arc::new(files), folder })
    }

    /// Fetches the tree of the action's repository. For the run's own repository this is the
    /// submitted source, regardless of what steps have checked out.
    async fn files_of(
        &mut self,
        action: &RemoteAction,
        host: &Host<'_>,
    ) -> Result<FetchedTree, NotHad> {
        if action.is_of_source() {
            let gone =
                |why: String| NotHad::passing(format!("cannot fetch the source tree: {why}"));
            let source = self.state.spec.source.parse::<Digest>();
            let source = source.map_err(|error| NotHad::config(error.to_string()))?;
            let files = host.blobs.insisting().fetch_tree(&source).await;
            return files.map_err(|error| gone(in_one_line(&error)));
        }
        let RemoteAction { owner, repo, reference, .. } = action;
        let pins = Pins { agents: host.agents.clone(), lease: host.lease };
        let had = host
            .library
            .get(action, workflow::locked(self.state.spec, action), host.blobs, &pins)
            .await?;
        let (commit, from) = (&had.commit, if had.fetched { "downloaded" } else { "cached" });
        self.log_line(&format!(
            "Action repository '{owner}/{repo}@{reference}' (SHA:{commit}), {from}"
        ));
        if let Some(why) = &had.unconfirmed {
            self.annotate(
                "warning",
                &format!(
                    "cannot resolve `{owner}/{repo}@{reference}`, so using the last known commit \
                     {commit} ({why})"
                ),
            );
        }
        Ok(had.tree)
    }

    /// Loads a local action from the current contents of the workspace.
    async fn local(&self, path: &str) -> Result<Arc<Prepared>, NotHad> {
        let workspace = self.state.workspace.clone();
        let inside = PathBuf::from(path);
        let read = move || -> io::Result<Option<(String, Vec<u8>)>> {
            let folder = workspace.dir().join(&inside);
            if open_own(&workspace, &folder)?
                .is_some_and(|it| it.metadata().is_ok_and(|it| it.is_file()))
            {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            for name in METADATA.into_iter().chain(IMAGE_FILES) {
                let Some(file) = open_own(&workspace, &folder.join(name))? else { continue };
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
                NotHad::config(format!("`{name}` is a file{NO_FOLDER}"))
            }
            _ => NotHad::config(format!("cannot read action `{name}`: {error}")),
        })?;
        prepare(
            &name,
            self.in_our_words(read),
            self.state.workspace.seen().workspace.join(path),
            None,
        )
    }

    fn in_our_words(&self, read: Option<(String, Vec<u8>)>) -> Option<(String, Vec<u8>)> {
        let (path, text) = read?;
        Some((path, if self.state.spec.hired.is_some() { action_of_forge(text) } else { text }))
    }

    /// Returns the step's action if it is a remote action that has already been fetched.
    pub(super) fn fetched(
        &self,
        step: &StepSpec,
        repository: Option<&RemoteAction>,
    ) -> Option<Arc<Prepared>> {
        let [action] = &remote_of(self.state.spec, std::slice::from_ref(step), repository)[..]
        else {
            return None;
        };
        self.actions.get(&action.to_string()).cloned()
    }
}

/// Returns the remote actions that `steps` refer to.
fn remote_of(
    spec: &JobSpec,
    steps: &[StepSpec],
    repository: Option<&RemoteAction>,
) -> Vec<RemoteAction> {
    let named = steps.iter().filter_map(|step| match &step.kind {
        StepKind::Uses { action, .. } => action.parse().ok(),
        _ => None,
    });
    named.filter_map(|reference| workflow::meant(spec, &reference, repository)).collect()
}

fn prepare(
    name: &str,
    read: Option<(String, Vec<u8>)>,
    folder: PathBuf,
    repository: Option<Repository>,
) -> Result<Arc<Prepared>, NotHad> {
    let Some((path, text)) = read else {
        let hint = match repository {
            Some(it) if is_yaml(&it.action.path) => NO_FOLDER,
            Some(_) => "",
            None if name.contains('@') => "; a local action (`./path`) cannot have an `@version`",
            None => {
                "; did you forget to run actions/checkout first? The path is relative to the \
                 workspace"
            }
        };
        return Err(NotHad::config(format!(
            "cannot find `action.yml`, `action.yaml` or `Dockerfile` in `{name}`{hint}"
        )));
    };
    let image = IMAGE_FILES.into_iter().find(|file| Path::new(&path).ends_with(file));
    let file = match repository.as_ref().map(|it| &it.action).filter(|it| !it.is_of_source()) {
        Some(RemoteAction { owner, repo, reference, .. }) => {
            format!("{owner}/{repo}@{reference}/{path}")
        }
        None => path,
    };
    let metadata = match image {
        Some(image) => Ok(Action::of_image(image.to_owned())),
        None => parse_action(&file, &text),
    };
    let metadata = metadata.map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        NotHad::config(errors.join("\n"))
    })?;
    let name = name.to_owned();
    Ok(Arc::new(Prepared { name, metadata, file, folder, repository }))
}
