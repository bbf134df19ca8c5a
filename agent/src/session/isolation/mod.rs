//! Decides which namespaces the agent's jobs get, and creates them.
//!
//! The first namespaces that the agent creates are also its test of the host. If they fail, the
//! agent finds the features that work, and uses those for all jobs. A later failure never weakens
//! the isolation; it only fails that attempt.

mod features;
mod toolchains;
mod turns;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::unistd::geteuid;
use parking_lot::Mutex;
use steading_base::{format_error_chain, off_thread};
use tokio::sync::OnceCell;

use crate::config::{Config, ContainersSetting, IsolationSetting, RunAs};
use crate::containers::{JOB_SOCKET, SOCKET_LINK, has_engine_socket};
use crate::exec::isolation::{
    Failure, Fingerprint, Ids, Namespaces, Network, Root, Spec, System, in_user_namespace,
};
use crate::exec::limits::Confinement;
use crate::exec::supervisor::Supervisor;
use crate::exec::uids::{self, Uids};
use crate::exec::workspace::Workspace;
use crate::network::{JobNetwork, Networks};
use crate::process::SupervisorError;
use crate::session::host::data_dir::MASKS;
pub(super) use features::Features;
pub use features::IsolationReport;
use features::Support;
use turns::{Turn, Turns};

/// Why jobs have no disposable root if the firewall cannot tell root in a job from the agent.
const ROOT_EVADES_FIREWALL: &str = "on this machine's network, root in a job could reach cloud \
    metadata servers; give jobs their own networks, or pass `--allow-metadata`";

/// Maximum age of namespaces that were created ahead of a job. They hold copies of host files such
/// as `/etc/passwd`.
const PREPARED_AGE_MAX: Duration = Duration::from_secs(60);

/// Creates the namespaces of one agent's jobs.
#[derive(Debug)]
pub(super) struct Isolator {
    setting: IsolationSetting,
    user: RunAs,
    containers: ContainersSetting,
    data_dir: PathBuf,
    /// Programs that jobs need although they are not on `PATH`.
    programs: Vec<PathBuf>,
    pub(super) networks: Networks,
    support: OnceCell<Support>,
    survey: Mutex<Survey>,
    toolchains: OnceLock<Vec<PathBuf>>,
    turns: Turns,
}

/// The latest survey of the host's system directories.
#[derive(Debug, Default)]
struct Survey {
    system: Arc<System>,
    /// The `PATH` that the survey was made for. `None` once the survey has expired.
    path: Option<String>,
}

/// The namespaces and the network of one job.
#[derive(Debug)]
pub(super) struct Isolated {
    pub(super) namespaces: Namespaces,
    pub(super) network: JobNetwork,
    spec: Spec,
    created: Instant,
    /// `None` if changes cannot be detected.
    fingerprint: Option<Fingerprint>,
    /// Whether an earlier job has run in these namespaces.
    pub(super) is_used: bool,
    /// Keeps the masks of a disposable root on the disk.
    _system: Option<Arc<System>>,
}

/// A slot that needs namespaces.
#[derive(Debug)]
pub(super) struct Request<'a> {
    pub(super) supervisor: &'a mut Supervisor,
    /// The slot's directories, with the mounts that steps will see.
    pub(super) workspace: &'a Workspace,
    /// See [`Spec::dir`].
    pub(super) dir: PathBuf,
    /// The `PATH` of steps.
    pub(super) path: &'a str,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum IsolationError {
    #[error(transparent)]
    Namespaces(#[from] Failure),
    #[error(transparent)]
    Network(Failure),
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
}

impl Isolated {
    /// Whether the namespaces are recent and unchanged, so that the next job can use them.
    pub(super) fn is_usable(&self) -> bool {
        let is_unchanged = |it: &Fingerprint| it.matches(&self.spec, &self.namespaces);
        self.created.elapsed() < PREPARED_AGE_MAX
            && (!self.is_used || self.fingerprint.as_ref().is_some_and(is_unchanged))
    }
}

impl Isolator {
    pub(super) fn for_agent(config: &Config) -> Self {
        let mirrors =
            config.actions.sources.iter().filter_map(|it| it.location().map(String::from));
        let has_host_engine = config.containers == ContainersSetting::HostEngine;
        // Leave the engine of a developer's machine alone.
        let guards_engine = has_host_engine && config.manages_disk_space();
        let networks =
            Networks::new(config.isolation.network.clone(), mirrors.collect(), guards_engine);
        let certificates = std::env::var_os("NODE_EXTRA_CA_CERTS").map(PathBuf::from);
        Self {
            containers: config.containers,
            programs: config.actions.node.iter().cloned().chain(certificates).collect(),
            ..Self::new(config.isolation.clone(), config.user, &config.data_dir, networks)
        }
    }

    fn new(setting: IsolationSetting, user: RunAs, data_dir: &Path, networks: Networks) -> Self {
        Self {
            setting,
            user,
            containers: ContainersSetting::None,
            data_dir: data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned()),
            programs: Vec::new(),
            networks: networks.with_users(user.users(user.indices(1))),
            support: OnceCell::new(),
            survey: Mutex::default(),
            toolchains: OnceLock::new(),
            turns: Turns::default(),
        }
    }

    /// Returns the features that the operator asked for.
    pub(super) fn wanted(&self) -> Features {
        let enabled = self.setting.enabled;
        Features {
            processes: enabled,
            network: enabled && !self.setting.network.shared,
            root: enabled && self.user != RunAs::SelfUser,
        }
    }

    /// Returns the outcome of testing the host, once a slot has been prepared.
    pub(super) fn report(&self) -> Option<&IsolationReport> {
        self.support.get().map(|support| &support.report)
    }

    /// Returns the reason if jobs must run one at a time.
    pub(super) fn why_serial(&self) -> Option<&str> {
        let network = self.report().filter(|_| self.wanted().network)?.network.as_ref();
        network.err().map(String::as_str)
    }

    /// Waits until no other job runs, if jobs would otherwise share a network by accident.
    pub(super) async fn take_turn(&self) -> Option<Turn<'_>> {
        // Until the host has been tested, assume that it cannot provide separate networks.
        if !self.wanted().network || self.report().is_some_and(|report| report.network.is_ok()) {
            return None;
        }
        Some(self.turns.take(self.why_serial()).await)
    }

    /// Makes the next job's root reflect the current mounts and private files of the host.
    pub(super) fn expire_survey(&self) {
        self.survey.lock().path = None;
    }

    /// Returns namespaces with those of the features in `wanted` that the host supports, or `None`
    /// if it supports no namespaces. `prepared` holds the supervisor's current namespaces, if any.
    pub(super) async fn isolate(
        &self,
        mut request: Request<'_>,
        wanted: Features,
        mut prepared: Option<Isolated>,
    ) -> Result<Option<Isolated>, IsolationError> {
        let probe = self.find_support(&mut request, &mut prepared);
        let Some(supported) = self.support.get_or_try_init(|| probe).await?.features else {
            return Ok(None);
        };
        let (spec, system) = self.spec(&request, wanted.and(supported)).await?;
        match prepared {
            Some(it) if it.spec == spec && it.is_usable() => Ok(Some(it)),
            stale => {
                drop(stale);
                let created = self.create(request.supervisor, spec, system).await;
                // The survey may list a mount that is gone.
                created.inspect_err(|_| self.expire_survey()).map(Some)
            }
        }
    }

    async fn find_support(
        &self,
        request: &mut Request<'_>,
        latest: &mut Option<Isolated>,
    ) -> Result<Support, IsolationError> {
        let mut search = features::Search::new(self.wanted());
        while let Some(features) = search.next_trial() {
            *latest = None;
            let created = match self.spec(request, features).await {
                Ok((spec, system)) => self.create(request.supervisor, spec, system).await,
                Err(error) => Err(error),
            };
            search.record(match created {
                Ok(isolated) => {
                    *latest = Some(isolated);
                    Ok(())
                }
                Err(IsolationError::Namespaces(why)) if !why.is_temporary => {
                    Err(features::Failure::Namespaces(why.to_string()))
                }
                Err(IsolationError::Network(why)) if !why.is_temporary => {
                    Err(features::Failure::Network(why.to_string()))
                }
                // Draw no conclusion from a full disk, for example. The next job tests again.
                Err(error) => return Err(error),
            });
        }
        let mut support = search.finish(self.networks.backend());
        if self.setting.enabled
            && support.report.network.is_err()
            && self.networks.guard_shared_network().await
            && let Some((user, _)) = request.workspace.user()
            && let Ok(Ids::Pod | Ids::Host) = self.ids(user)
            && let Some(features) = support.features.as_mut().filter(|features| features.root)
        {
            (features.root, support.report.root) = (false, Err(ROOT_EVADES_FIREWALL.to_owned()));
        }
        Ok(support)
    }

    async fn create(
        &self,
        supervisor: &mut Supervisor,
        spec: Spec,
        system: Option<Arc<System>>,
    ) -> Result<Isolated, IsolationError> {
        // End any earlier namespaces.
        supervisor.end_job().await?;
        let namespaces = supervisor.isolate(spec.clone()).await??;
        let network = self.networks.connect(&namespaces).await;
        let network = network.map_err(|error| IsolationError::Network(error.into()))?;
        let (fingerprint, created) =
            (Fingerprint::take(&spec, &namespaces).await.ok(), Instant::now());
        Ok(Isolated {
            namespaces,
            network,
            spec,
            created,
            fingerprint,
            is_used: false,
            _system: system,
        })
    }

    async fn spec(
        &self,
        request: &Request<'_>,
        features: Features,
    ) -> Result<(Spec, Option<Arc<System>>), IsolationError> {
        let workspace = request.workspace;
        let mut view = workspace.view().unwrap_or_default();
        let has_engine = match workspace.user() {
            Some(_) => self.containers != ContainersSetting::None,
            // The link makes the job mirror `/run`, which takes time.
            None => self.containers == ContainersSetting::HostEngine && has_engine_socket(),
        };
        if has_engine {
            view.links.push((SOCKET_LINK.into(), workspace.shared_file(JOB_SOCKET)));
        }
        let shared = self.setting.mounts.iter().filter(|_| self.setting.enabled);
        view.folders.extend(shared.map(|dir| (dir.clone(), dir.clone())));
        let (root, system) = match (features.root, workspace.user()) {
            (true, Some((user, _))) => {
                let system = self.system(request.path).await?;
                (Root::Disposable(system.root(self.ids(user)?)), Some(system))
            }
            (true, None) => {
                let overlays = self.toolchains.get_or_init(|| toolchains::find(request.path));
                (Root::Host { overlays: overlays.clone() }, None)
            }
            (false, _) => (Root::default(), None),
        };
        // Without its own network, a job keeps the host's name resolution.
        let has_files = features.network || self.setting.enabled && self.setting.network.shared;
        let spec = Spec {
            dir: request.dir.clone(),
            view,
            root,
            files: if has_files { self.networks.files() } else { Vec::new() },
            network: if features.network { Network::Own } else { Network::Host },
            own_processes: features.processes,
        };
        Ok((spec, system))
    }

    fn ids(&self, user: u32) -> Result<Ids, IsolationError> {
        if self.containers == ContainersSetting::HostEngine {
            // Containers create files as the host's users, and `sudo` must be able to delete them.
            return Ok(Ids::Host);
        }
        if in_user_namespace() {
            return Ok(Ids::Pod);
        }
        let missing =
            || Failure::from(io::Error::other("the slot has no subordinate user IDs")).into();
        uids::subordinate(user).map(|first| Ids::Subordinate { first }).ok_or_else(missing)
    }

    async fn system(&self, path: &str) -> Result<Arc<System>, IsolationError> {
        let earlier = {
            let survey = self.survey.lock();
            if survey.path.as_deref() == Some(path) {
                return Ok(Arc::clone(&survey.system));
            }
            Arc::clone(&survey.system)
        };
        let (data_dir, search, programs) =
            (self.data_dir.clone(), path.to_owned(), self.programs.clone());
        let survey = move || {
            let tools = toolchains::installations(&search, &programs);
            earlier.survey(&tools, &data_dir.join(MASKS), &data_dir)
        };
        let system = off_thread(survey).await;
        let system = Arc::new(system.map_err(Failure::from)?);
        *self.survey.lock() = Survey { system: Arc::clone(&system), path: Some(path.to_owned()) };
        Ok(system)
    }
}

/// Tests which isolation this host supports: for an agent if the caller is root, and for
/// `stead run` otherwise. `program` re-executes this binary, and `scratch` is an empty directory.
pub async fn probe_isolation(program: &[String], scratch: &Path) -> IsolationReport {
    let probe = async {
        let uids = geteuid().is_root().then(|| Uids::take(Path::new(uids::LOCKS), None, 1));
        let uids = uids.transpose()?;
        let own = RunAs::SelfInNewHome { sudo: false };
        let user = uids.as_ref().map_or(own, |uids| RunAs::PerSlotUid { base: uids.base() });
        let setting = IsolationSetting { enabled: true, ..IsolationSetting::default() };
        let networks = Networks::new(setting.network.clone(), Vec::new(), false);
        let isolator = Isolator::new(setting, user, scratch, networks);
        let workspace = Workspace::create(scratch.join("job"), user.slot_user(0))?;
        let mut supervisor = Supervisor::start(program, &[], &Confinement::default())?;
        let request = Request {
            supervisor: &mut supervisor,
            workspace: &workspace.with_home().with_mounts(true),
            dir: scratch.join("namespaces"),
            path: &std::env::var("PATH").unwrap_or_default(),
        };
        isolator.isolate(request, isolator.wanted(), None).await?;
        supervisor.stop().await?;
        anyhow::Ok(isolator.report().cloned())
    };
    match Box::pin(probe).await {
        Ok(report) => report.unwrap_or_else(|| IsolationReport::none("the check did not finish")),
        Err(error) => IsolationReport::none(&format_error_chain(error.as_ref())),
    }
}
