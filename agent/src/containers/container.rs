//! Creates, starts and stops a container whose process 1 is a Steading supervisor.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error::DockerResponseServerError;
use bollard::models::{
    ContainerCreateBody, EndpointSettings, HostConfig, HostConfigLogConfig, Mount, NetworkingConfig,
};
use bollard::query_parameters::CreateContainerOptions;
use nix::unistd::{geteuid, gethostname};
use steading_model::FailureClass;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::engine_api::container_handle::{ContainerHandle, OPERATION_TIMEOUT};
use super::engine_api::errors::why;
use super::engine_api::network::{PROXIES, proxies};
use super::image::pull;
use super::image::pull::LocalImage;
use super::private_engine::PrivateEngine;
use super::spec::options::Options;
use super::user_helpers::{SUB_COMMAND as OWNER_COMMAND, USER_COMMAND};
use super::{Containers, JobContainers, mount, portable_binary, text};
use crate::actions::fetch::PrepareError;
use crate::exec::limits::JobLimits;
use crate::exec::supervisor::{self, Supervisor};
use crate::exec::workspace::Workspace;
use crate::process::{Command, SupervisorError};

/// An image may set this variable for its own programs. It is cleared for the supervisor.
const PRELOAD: &str = "LD_PRELOAD";

/// Capabilities that the supervisor needs to start and kill processes as another user. Those
/// processes do not inherit the capabilities.
const SWITCH_USER_CAPABILITIES: [&str; 4] = ["CHOWN", "KILL", "SETGID", "SETUID"];

/// Additional capabilities that steps need if the agent is not root. Steps then run as root in the
/// container, but the job's directories belong to the agent's user.
const FILE_ACCESS_CAPABILITIES: [&str; 2] = ["DAC_OVERRIDE", "FOWNER"];

/// Timeout for changing the owner of all of a job's files from inside the container.
const CHOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The default `oom_score_adj` in containers of the host's engine. The memory guard cannot see them,
/// so the kernel must not kill another job's steps in their place. Any value below the maximum could
/// be below the engine's own, and then need privileges that an engine in a pod lacks.
const HOST_CONTAINER_OOM_SCORE: i64 = 1_000;

/// Number of leading characters of a container ID that form the default host name.
const SHORT_ID: usize = 12;

/// The parameters for creating a container.
#[derive(Clone, Debug)]
pub(super) struct ContainerSpec {
    pub(super) body: ContainerCreateBody,
    pub(super) mounts: Vec<Mount>,
    platform: String,
    environment: BTreeMap<String, String>,
    /// The user that the image or the workflow specifies. The supervisor itself runs as root.
    user: Option<String>,
    /// The job's resource limits, if the agent enforces any.
    pub(super) share: Option<JobLimits>,
    /// The container's name. It is omitted if another container already has the name.
    name: Option<String>,
}

impl ContainerSpec {
    /// Combines an image with the workflow's options. The last argument holds the job's network and
    /// the proxy variables.
    pub(super) fn new(
        about: &LocalImage,
        options: Options,
        (network, proxies): (Option<&str>, impl Iterator<Item = (String, String)>),
    ) -> Self {
        let Options { mut body, aliases, platform, name, .. } = options;
        let host = body.host_config.get_or_insert_default();
        if let Some(network) = network.filter(|_| host.network_mode.is_none()) {
            host.network_mode = Some(network.to_owned());
            let own = EndpointSettings { aliases: Some(aliases), ..EndpointSettings::default() };
            let endpoints_config = Some(HashMap::from([(network.to_owned(), own)]));
            body.networking_config = Some(NetworkingConfig { endpoints_config });
        }
        // GitHub's runner also passes the proxy variables to its containers.
        let mut environment: BTreeMap<String, String> = proxies.collect();
        environment.extend(about.environment());
        let given = body.env.iter().flatten().filter_map(|one| one.split_once('='));
        environment.extend(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
        body.image = Some(about.image.clone());
        let user = body.user.replace("0:0".to_owned()).or_else(|| about.config.user.clone());
        let user = user.filter(|user| !user.is_empty());
        Self { body, mounts: Vec::new(), platform, environment, user, share: None, name }
    }

    /// Adapts the spec for a container without a supervisor, in which the image's entrypoint is
    /// process 1 and runs as the configured user.
    pub(super) fn without_supervisor(mut self) -> Self {
        self.body.user = self.user.take();
        let given = self.body.env.take().unwrap_or_default();
        let proxies = PROXIES
            .iter()
            .filter_map(|name| Some(format!("{name}={}", self.environment.get(*name)?)));
        self.body.env = Some(proxies.chain(given).collect());
        self
    }
}

/// A running container whose process 1 is a Steading supervisor. Dropping this value stops the
/// container.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) supervisor: Supervisor,
    /// The base environment of every process in the container.
    pub(crate) environment: BTreeMap<String, String>,
    /// Whether `bash` is the default shell for steps.
    pub(crate) has_bash: bool,
    /// The UID and GID of steps, or `None` for root.
    pub(crate) user: Option<(u32, u32)>,
    /// Supplementary groups of steps.
    pub(crate) groups: Vec<u32>,
    /// Path of the `stead` binary inside the container.
    program: String,
    /// The ports forwarded to the host's loopback interface, each with the task that serves it.
    pub(super) forwarded_ports: Vec<(u16, JoinSet<()>)>,
    pub(super) handle: ContainerHandle,
    /// The agent's shared container state, without the job's Compose project.
    pub(crate) containers: Containers,
}

impl Containers {
    /// Creates and starts a supervised container. The supervisor exits when its standard input
    /// closes, and the engine then removes the container.
    pub(super) async fn start_supervised(
        &self,
        engine: &Docker,
        mut blueprint: ContainerSpec,
    ) -> Result<Container, PrepareError> {
        let program = self.program().await?.to_owned();
        let (mut environment, user) = (blueprint.environment.clone(), blueprint.user.clone());
        let groups = blueprint.body.host_config.iter().flat_map(|host| host.group_add.clone());
        let groups: Vec<String> = groups.flatten().collect();
        let ContainerSpec { body, mounts, .. } = &mut blueprint;
        let image = body.image.clone().unwrap_or_default();
        let failed = |what: &str, (class, why): (FailureClass, String)| {
            let message = format!("cannot {what} a container from image `{image}`: {why}");
            PrepareError::new(class, message)
        };
        let own = mount(&self.programs(), portable_binary::MOUNT_POINT);
        mounts.push(Mount { read_only: Some(true), ..own });
        body.entrypoint = Some(vec![program.clone()]);
        body.cmd = Some(vec![supervisor::SUB_COMMAND.to_owned()]);
        body.env.get_or_insert_default().push(format!("{PRELOAD}="));
        body.working_dir.get_or_insert_with(|| "/".to_owned());
        (body.open_stdin, body.tty) = (Some(true), None);
        body.stdin_once = Some(true);
        body.attach_stdin = Some(true);
        body.attach_stdout = Some(true);
        body.attach_stderr = Some(true);
        let host = body.host_config.get_or_insert_default();
        (host.auto_remove, host.restart_policy) = (Some(true), None);
        // Disable the engine's init process, because the supervisor reaps zombies itself. An init
        // process would share the supervisor's stdout, so anything written to `/proc/1/fd/1` would
        // reach the agent as a protocol message.
        host.init = Some(false);
        let log = HostConfigLogConfig { typ: Some("none".to_owned()), config: None };
        host.log_config = Some(log);
        let name = user.as_deref().and_then(|user| user.split(':').next());
        if !geteuid().is_root() {
            keep_capabilities(
                host,
                &[&SWITCH_USER_CAPABILITIES[..], &FILE_ACCESS_CAPABILITIES].concat(),
            );
        } else if name.is_some_and(|name| !matches!(name, "0" | "root")) {
            keep_capabilities(host, &SWITCH_USER_CAPABILITIES);
        }
        let is_machine = [&host.network_mode, &host.uts_mode].contains(&&Some("host".to_owned()));
        let of_machine =
            gethostname().ok().filter(|_| is_machine).and_then(|it| it.into_string().ok());
        let hostname = body.hostname.clone().or(of_machine);
        let made = self.create(engine, blueprint).await.map_err(|why| failed("create", why))?;
        // Engines set `HOSTNAME` in this way, and steps use it to find their own container.
        let hostname = hostname.unwrap_or_else(|| made.id.chars().take(SHORT_ID).collect());
        environment.entry("HOSTNAME".to_owned()).or_insert(hostname);
        let begun = async {
            let heard = self.1.as_ref().map(|job| job.read_budget.clone()).unwrap_or_default();
            let supervisor = made.attach_and_start(heard).await?;
            let made = made.clone();
            let mut container = Container {
                supervisor,
                environment,
                user: None,
                groups: Vec::new(),
                has_bash: false,
                program,
                forwarded_ports: Vec::new(),
                handle: made,
                containers: Self(Arc::clone(&self.0), None),
            };
            if let Some(user) = user {
                let numbers = container.resolve_user(&user, &groups).await;
                (container.user, container.groups) =
                    numbers.map_err(|why| (FailureClass::Config, why))?;
            }
            Ok(container)
        };
        match begun.await {
            Ok(container) => Ok(container),
            Err(why) => {
                made.remove().await;
                Err(failed("start", why))
            }
        }
    }

    /// Creates a container without starting it.
    pub(super) async fn create(
        &self,
        engine: &Docker,
        blueprint: ContainerSpec,
    ) -> Result<ContainerHandle, (FailureClass, String)> {
        let ContainerSpec { mut body, mounts, platform, share, mut name, .. } = blueprint;
        body.labels.get_or_insert_default().extend(self.labels());
        let host = body.host_config.get_or_insert_default();
        if let Some(share) = share {
            // Cap the requested resources at the job's limits.
            let least = |asked: Option<i64>, most: u64| {
                let most = i64::try_from(most).ok().filter(|most| *most > 0);
                asked.filter(|asked| *asked > 0).into_iter().chain(most).min()
            };
            host.memory = least(host.memory, u64::from(share.memory_mib) << 20);
            // Engines reject a request that sets both `cpu_quota` and `nano_cpus`.
            if host.cpu_quota.is_none() {
                host.nano_cpus = least(host.nano_cpus, u64::from(share.cpu_milli) * 1_000_000);
            }
            host.pids_limit = least(host.pids_limit, u64::from(share.processes));
            if self.0.host_engine.is_some() {
                host.oom_score_adj.get_or_insert(HOST_CONTAINER_OOM_SCORE);
            }
        }
        // A mount from the workflow overrides a default mount with the same target.
        let taken = |own: &Mount| {
            let binds = host.binds.iter().flatten().filter_map(|bind| bind.split(':').nth(1));
            let mounts = host.mounts.iter().flatten().filter_map(|it| it.target.as_deref());
            let mut all = binds.chain(mounts).map(|path| path.trim_end_matches('/'));
            all.any(|path| Some(path) == own.target.as_deref())
        };
        let mounts: Vec<Mount> = mounts.into_iter().filter(|own| !taken(own)).collect();
        host.mounts.get_or_insert_default().extend(mounts);
        // Disable SELinux labeling, because the job's directories are not labeled for containers.
        host.security_opt.get_or_insert_default().push("label=disable".to_owned());
        loop {
            let options = CreateContainerOptions { name: name.clone(), platform: platform.clone() };
            let options = (!platform.is_empty() || name.is_some()).then_some(options);
            match engine.create_container(options, body.clone()).await {
                // The ID becomes part of a file name.
                Ok(made) if !made.id.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
                    return Err((
                        FailureClass::Config,
                        format!(
                            "the container engine returned an invalid container ID `{}`",
                            made.id
                        ),
                    ));
                }
                Ok(made) => return Ok(ContainerHandle { engine: engine.clone(), id: made.id }),
                // The name is taken. Retry without it; the name still works as an alias in the
                // job's network.
                Err(DockerResponseServerError { status_code: 409, .. }) if name.is_some() => {
                    name = None;
                }
                Err(error) => return Err(why(&error)),
            }
        }
    }

    /// Returns the proxy variables to set in containers.
    pub(super) fn proxies(&self) -> impl Iterator<Item = (String, String)> + use<> {
        proxies(self.0.host_engine.is_some())
    }

    /// Returns the labels that identify a resource's owner: the agent's data directory, its host,
    /// its ID and the job.
    pub(super) fn labels(&self) -> [(String, String); 4] {
        [
            (pull::DATA_DIR_LABEL.to_owned(), text(&self.0.data_dir)),
            (pull::HOST_LABEL.to_owned(), pull::host_id()),
            (pull::DATA_DIR_ID_LABEL.to_owned(), self.0.data_dir_id.clone()),
            (
                pull::JOB_LABEL.to_owned(),
                self.1.as_ref().map_or(String::new(), |job| job.name.clone()),
            ),
        ]
    }
}

/// Ensures that the container keeps the capabilities `kept`, even if its options drop them.
fn keep_capabilities(host: &mut HostConfig, kept: &[&str]) {
    let Some(dropped) = &mut host.cap_drop else { return };
    dropped.retain(|name| !kept.contains(&name.to_uppercase().trim_start_matches("CAP_")));
    host.cap_add.get_or_insert_default().extend(kept.iter().map(|name| (*name).to_owned()));
}

impl Container {
    /// Returns a second handle that can run commands in this container concurrently.
    pub(super) async fn concurrent_handle(&mut self) -> Result<Self, SupervisorError> {
        Ok(Self {
            supervisor: self.supervisor.concurrent_handle().await?,
            environment: self.environment.clone(),
            has_bash: self.has_bash,
            user: self.user,
            groups: self.groups.clone(),
            program: self.program.clone(),
            forwarded_ports: Vec::new(),
            handle: self.handle.clone(),
            containers: self.containers.clone(),
        })
    }

    /// Returns the UID and GID of steps in the container, or `None` for root. Steps always run as
    /// root if the agent is not root, because such an agent cannot change the owner of the job's
    /// directories.
    pub(crate) fn runs_as(&self) -> Option<(u32, u32)> {
        self.user.filter(|_| geteuid().is_root())
    }

    /// Adapts the container to the job's private engine, if there is one. The container is
    /// accounted to the engine's cgroup. A non-root user is added to group 0, which grants access
    /// to the job's directories in that engine.
    pub(super) fn join_private_engine(&mut self, own: Option<&PrivateEngine>) {
        let Some(own) = own else { return };
        self.supervisor.set_cgroup(own.group());
        if self.user.is_some() {
            self.groups.push(0);
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.handle.id
    }

    /// Runs `stead` with `arguments` in the container, and returns its output.
    pub(super) async fn run_stead(
        &mut self,
        arguments: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let arguments = arguments.iter().map(|word| (*word).to_owned());
        let argv = [self.program.clone()].into_iter().chain(arguments).collect();
        let timeout = Some(timeout);
        let command = Command { argv, cwd: "/".into(), timeout, ..Command::default() };
        let (mut said, never) = (Vec::new(), CancellationToken::new());
        let exit = self.supervisor.run(command, &mut said, &never).await;
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        match exit {
            Ok(exit) if exit.succeeded() => Ok(said),
            Ok(_) => Err(said),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether `name` is on the container's `PATH`.
    pub(super) async fn has_command(&mut self, name: &str) -> bool {
        let argv = ["/bin/sh", "-c", "command -v \"$0\"", name].map(str::to_owned).into();
        let path = self.environment.get_key_value("PATH").map(|(n, v)| (n.clone(), v.clone()));
        let env = path.into_iter().collect();
        let timeout = Some(OPERATION_TIMEOUT);
        let command = Command { argv, env, cwd: "/".into(), timeout, ..Command::default() };
        let exit = self.supervisor.run(command, &mut Vec::new(), &CancellationToken::new()).await;
        exit.is_ok_and(|exit| exit.succeeded())
    }

    /// Resolves `user`, in the format of `docker create --user`, to a UID and GID (`None` for root)
    /// and supplementary group IDs. The latter include `groups`.
    async fn resolve_user(
        &mut self,
        user: &str,
        groups: &[String],
    ) -> Result<(Option<(u32, u32)>, Vec<u32>), String> {
        let words = [USER_COMMAND, user].into_iter().chain(groups.iter().map(String::as_str));
        let said = self.run_stead(&words.collect::<Vec<_>>(), OPERATION_TIMEOUT).await?;
        let numbers: Option<Vec<u32>> = said.split(' ').map(|it| it.parse().ok()).collect();
        match numbers.as_deref() {
            // The engine has already set the groups of root.
            Some([0, _, ..]) => Ok((None, Vec::new())),
            Some([user, group, more @ ..]) => Ok((Some((*user, *group)), more.to_vec())),
            _ => Err(format!("cannot determine the container's user: unexpected output `{said}`")),
        }
    }

    /// Returns ownership of the files in the job's directories to the agent's user. An agent that
    /// is not root could not otherwise delete them.
    pub(crate) async fn restore_ownership(&mut self, workspace: &Workspace) {
        if !geteuid().is_root() {
            self.chown_directories(&workspace.container_mount_dirs()).await;
        }
    }

    /// Recursively changes the owner of `folders` to the owner of the first directory.
    pub(super) async fn chown_directories(&mut self, folders: &[PathBuf]) {
        let folders = Vec::from_iter(folders.iter().map(|folder| text(folder)));
        let words: Vec<&str> =
            [OWNER_COMMAND].into_iter().chain(folders.iter().map(String::as_str)).collect();
        if let Err(why) = self.run_stead(&words, CHOWN_TIMEOUT).await {
            tracing::warn!(
                why,
                "cannot restore ownership of the files that the job created in its container"
            );
        }
    }

    /// Kills the container's processes, returns ownership of the job's files to the agent's user,
    /// and removes the container. Returns false if the container may still exist.
    pub(crate) async fn stop(mut self, workspace: &Workspace) -> bool {
        // End the job first, so that no process creates more files and an expiring lease cannot
        // freeze the cleanup.
        match self.supervisor.end_job().await {
            Ok(_) => self.restore_ownership(workspace).await,
            Err(error) => {
                tracing::warn!(%error, "lost the connection to the container's supervisor")
            }
        }
        self.remove().await
    }

    /// Stops the supervisor and removes the container. Returns false if the container may still
    /// exist.
    pub(super) async fn remove(self) -> bool {
        if let Err(error) = self.supervisor.stop().await {
            tracing::warn!(%error, "cannot wait for the container's supervisor to exit");
        }
        self.handle.remove().await
    }
}

impl JobContainers {
    /// Records an image that was built for an action, so that it can be evicted when the disk fills
    /// up.
    pub(crate) fn record_built_image(&self, id: &str) {
        match (&self.private_engine, &self.job_scope) {
            (Some(own), _) => own.images.record_use(id, true),
            (None, Some((containers, ..))) => containers.0.images.record_use(id, true),
            (None, None) => (),
        }
    }

    /// Returns a handle to the same containers for a step that runs concurrently with other steps.
    /// The job remains responsible for stopping the containers.
    pub(crate) async fn concurrent_handle(&mut self) -> Result<Self, SupervisorError> {
        let steps = match &mut self.steps {
            Some(steps) => Some(steps.concurrent_handle().await?),
            None => None,
        };
        Ok(Self {
            job_scope: self.job_scope.clone(),
            private_engine: self.private_engine.clone(),
            proxy: self.proxy.clone(),
            engine: self.engine.clone(),
            socket: self.socket.clone(),
            steps,
            network: self.network.clone(),
            share: self.share,
            secrets: self.secrets.clone(),
            project: self.project.clone(),
            ..Self::default()
        })
    }
}
