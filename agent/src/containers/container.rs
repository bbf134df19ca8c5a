//! One container: what the engine is asked for, how it begins, and its end.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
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

use super::engine::About;
use super::errors::why;
use super::made::{ANSWER_MAX, Made};
use super::network::{PROXIES, proxies};
use super::options::Options;
use super::own::Own;
use super::owner::{SUB_COMMAND as OWNER_COMMAND, USER_COMMAND};
use super::{Containers, JobContainers, engine, mount, portable, text};
use crate::limits::Share;
use crate::process::{Command, SupervisorError};
use crate::supervisor::{self, Supervisor};
use crate::uses::NotHad;
use crate::workspace::Workspace;

/// A variable of an image that is for what it starts, and would change the supervisor.
const PRELOAD: &str = "LD_PRELOAD";

/// What the supervisor needs to start processes as another user, and to end them. They have none of it.
const TO_BE_ANOTHER: [&str; 4] = ["CHOWN", "KILL", "SETGID", "SETUID"];

/// What steps need besides where the agent is not root: they are, and its folders are not theirs.
const TO_USE_THE_AGENTS: [&str; 2] = ["DAC_OVERRIDE", "FOWNER"];

/// How long a program of ours may take there: one goes through all files of a job.
const OWN_MAX: Duration = Duration::from_secs(600);

/// Characters of a container's id that make its host name.
const SHORT_ID: usize = 12;

/// What the engine is asked for.
#[derive(Clone, Debug)]
pub(super) struct Blueprint {
    pub(super) body: ContainerCreateBody,
    pub(super) mounts: Vec<Mount>,
    platform: String,
    environment: BTreeMap<String, String>,
    /// As whom the image or its user wants it to run; our supervisor is root.
    user: Option<String>,
    /// What the job may use of the machine, where it is held to that.
    pub(super) share: Option<Share>,
    /// What it is called, if that is free.
    name: Option<String>,
}

impl Blueprint {
    /// `network`: where the job's containers find each other, and how they reach others.
    pub(super) fn new(
        about: &About,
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
        // As GitHub's runner gives them to its containers.
        let mut environment: BTreeMap<String, String> = proxies.collect();
        environment.extend(about.environment());
        let given = body.env.iter().flatten().filter_map(|one| one.split_once('='));
        environment.extend(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
        body.image = Some(about.image.clone());
        let user = body.user.replace("0:0".to_owned()).or_else(|| about.config.user.clone());
        let user = user.filter(|user| !user.is_empty());
        Self { body, mounts: Vec::new(), platform, environment, user, share: None, name }
    }

    /// What the image starts is process 1, and who the image wants.
    pub(super) fn plain(mut self) -> Self {
        self.body.user = self.user.take();
        let given = self.body.env.take().unwrap_or_default();
        let proxies = PROXIES
            .iter()
            .filter_map(|name| Some(format!("{name}={}", self.environment.get(*name)?)));
        self.body.env = Some(proxies.chain(given).collect());
        self
    }
}

/// A container of which process 1 is a supervisor of ours. Whoever drops it ends it.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) supervisor: Supervisor,
    /// What every process there begins with.
    pub(crate) environment: BTreeMap<String, String>,
    /// Steps that name no shell get it.
    pub(crate) has_bash: bool,
    /// Who runs its steps; none: root.
    pub(crate) user: Option<(u32, u32)>,
    /// Other groups of theirs.
    pub(crate) groups: Vec<u32>,
    /// This program, as it is called there.
    program: String,
    /// What serves its way to this machine's loopback.
    pub(super) doors: Vec<(u16, JoinSet<()>)>,
    pub(super) made: Made,
}

impl Containers {
    /// Makes and starts a container. It goes when its process 1 ends, and that does when nobody
    /// holds its input any more.
    pub(super) async fn make(
        &self,
        engine: &Docker,
        mut blueprint: Blueprint,
    ) -> Result<Container, NotHad> {
        let program = self.program().await?.to_owned();
        let (mut environment, user) = (blueprint.environment.clone(), blueprint.user.clone());
        let groups = blueprint.body.host_config.iter().flat_map(|host| host.group_add.clone());
        let groups: Vec<String> = groups.flatten().collect();
        let Blueprint { body, mounts, .. } = &mut blueprint;
        let image = body.image.clone().unwrap_or_default();
        let failed = |what: &str, (class, why): (FailureClass, String)| {
            let message = format!("cannot {what} a container from image `{image}`: {why}");
            NotHad::new(class, message)
        };
        let own = mount(&self.programs(), portable::SEEN);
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
        // Ours reaps, too; and what is written to another one's output would reach the agent as a message.
        host.init = Some(false);
        let log = HostConfigLogConfig { typ: Some("none".to_owned()), config: None };
        host.log_config = Some(log);
        let name = user.as_deref().and_then(|user| user.split(':').next());
        if !geteuid().is_root() {
            keep_capabilities(host, &[&TO_BE_ANOTHER[..], &TO_USE_THE_AGENTS].concat());
        } else if name.is_some_and(|name| !matches!(name, "0" | "root")) {
            keep_capabilities(host, &TO_BE_ANOTHER);
        }
        let is_machine = [&host.network_mode, &host.uts_mode].contains(&&Some("host".to_owned()));
        let of_machine =
            gethostname().ok().filter(|_| is_machine).and_then(|it| it.into_string().ok());
        let hostname = body.hostname.clone().or(of_machine);
        let made = self.create(engine, blueprint).await.map_err(|why| failed("create", why))?;
        // Engines set it so, and steps find their own container by it.
        let hostname = hostname.unwrap_or_else(|| made.id.chars().take(SHORT_ID).collect());
        environment.entry("HOSTNAME".to_owned()).or_insert(hostname);
        let begun = async {
            let heard = self.1.as_ref().map(|job| job.heard.clone()).unwrap_or_default();
            let supervisor = made.begin(heard).await?;
            let made = made.clone();
            let mut container = Container {
                supervisor,
                environment,
                user: None,
                groups: Vec::new(),
                has_bash: false,
                program,
                doors: Vec::new(),
                made,
            };
            if let Some(user) = user {
                let numbers = container.numbers_of(&user, &groups).await;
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

    /// Makes a container that does not run yet.
    pub(super) async fn create(
        &self,
        engine: &Docker,
        blueprint: Blueprint,
    ) -> Result<Made, (FailureClass, String)> {
        let Blueprint { mut body, mounts, platform, share, mut name, .. } = blueprint;
        body.labels.get_or_insert_default().extend(self.labels());
        let host = body.host_config.get_or_insert_default();
        if let Some(share) = share {
            // Of what somebody asks for, no more than that.
            let least = |asked: Option<i64>, most: u64| {
                let most = i64::try_from(most).ok().filter(|most| *most > 0);
                asked.filter(|asked| *asked > 0).into_iter().chain(most).min()
            };
            host.memory = least(host.memory, u64::from(share.memory_mib) << 20);
            // Engines take one of the two.
            if host.cpu_quota.is_none() {
                host.nano_cpus = least(host.nano_cpus, u64::from(share.cpu_milli) * 1_000_000);
            }
            host.pids_limit = least(host.pids_limit, u64::from(share.processes));
        }
        // Who puts something of their own there means that.
        let taken = |own: &Mount| {
            let binds = host.binds.iter().flatten().filter_map(|bind| bind.split(':').nth(1));
            let mounts = host.mounts.iter().flatten().filter_map(|it| it.target.as_deref());
            let mut all = binds.chain(mounts).map(|path| path.trim_end_matches('/'));
            all.any(|path| Some(path) == own.target.as_deref())
        };
        let mounts: Vec<Mount> = mounts.into_iter().filter(|own| !taken(own)).collect();
        host.mounts.get_or_insert_default().extend(mounts);
        // Nobody labels the job's folders for containers.
        host.security_opt.get_or_insert_default().push("label=disable".to_owned());
        loop {
            let options = CreateContainerOptions { name: name.clone(), platform: platform.clone() };
            let options = (!platform.is_empty() || name.is_some()).then_some(options);
            match engine.create_container(options, body.clone()).await {
                // It becomes part of a file's name.
                Ok(made) if !made.id.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
                    return Err((
                        FailureClass::Config,
                        format!(
                            "the container engine returned an invalid container ID `{}`",
                            made.id
                        ),
                    ));
                }
                Ok(made) => return Ok(Made { engine: engine.clone(), id: made.id }),
                // Somebody else has the name; in the job's network it has it all the same.
                Err(DockerResponseServerError { status_code: 409, .. }) if name.is_some() => {
                    name = None;
                }
                Err(error) => return Err(why(&error)),
            }
        }
    }

    /// What its containers are told of how the agent reaches the network.
    pub(super) fn proxies(&self) -> impl Iterator<Item = (String, String)> + use<> {
        proxies(self.0.machine.is_some())
    }

    /// Tells whose something of an engine's is: the agent's data folder, and where that is.
    pub(super) fn labels(&self) -> [(String, String); 4] {
        [
            (engine::LABEL.to_owned(), text(&self.0.data_dir)),
            (engine::PLACE.to_owned(), engine::place()),
            (engine::FOLDER.to_owned(), self.0.folder.clone()),
            (engine::JOB.to_owned(), self.1.as_ref().map_or(String::new(), |job| job.name.clone())),
        ]
    }
}

/// Leaves the container these, whatever is dropped.
fn keep_capabilities(host: &mut HostConfig, kept: &[&str]) {
    let Some(dropped) = &mut host.cap_drop else { return };
    dropped.retain(|name| !kept.contains(&name.to_uppercase().trim_start_matches("CAP_")));
    host.cap_add.get_or_insert_default().extend(kept.iter().map(|name| (*name).to_owned()));
}

impl Container {
    /// Another way to run something there, at the same time.
    pub(super) async fn beside(&mut self) -> Result<Self, SupervisorError> {
        Ok(Self {
            supervisor: self.supervisor.beside().await?,
            environment: self.environment.clone(),
            has_bash: self.has_bash,
            user: self.user,
            groups: self.groups.clone(),
            program: self.program.clone(),
            doors: Vec::new(),
            made: self.made.clone(),
        })
    }

    /// Who its steps are there, if not root. They always are where the agent is not, which could not
    /// give them the job's folders.
    pub(crate) fn runs_as(&self) -> Option<(u32, u32)> {
        self.user.filter(|_| geteuid().is_root())
    }

    /// It is in an engine of the job's own, whose control group holds it. Its user passes through the
    /// job's folders, which are root's group's there.
    pub(super) fn join(&mut self, own: Option<&Own>) {
        let Some(own) = own else { return };
        self.supervisor.held_by(own.group());
        if self.user.is_some() {
            self.groups.push(0);
        }
    }

    /// The engine's name for it.
    pub(super) fn id(&self) -> &str {
        &self.made.id
    }

    /// Runs this program there, and returns what it says.
    pub(super) async fn run_own(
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

    /// Whether a program is on its PATH.
    pub(super) async fn has(&mut self, name: &str) -> bool {
        let argv = ["/bin/sh", "-c", "command -v \"$0\"", name].map(str::to_owned).into();
        let path = self.environment.get_key_value("PATH").map(|(n, v)| (n.clone(), v.clone()));
        let env = path.into_iter().collect();
        let timeout = Some(ANSWER_MAX);
        let command = Command { argv, env, cwd: "/".into(), timeout, ..Command::default() };
        let exit = self.supervisor.run(command, &mut Vec::new(), &CancellationToken::new()).await;
        exit.is_ok_and(|exit| exit.succeeded())
    }

    /// The numbers of a user, as `docker create --user` names it, and of its other groups, to which
    /// these belong. None: root.
    async fn numbers_of(
        &mut self,
        user: &str,
        groups: &[String],
    ) -> Result<(Option<(u32, u32)>, Vec<u32>), String> {
        let words = [USER_COMMAND, user].into_iter().chain(groups.iter().map(String::as_str));
        let said = self.run_own(&words.collect::<Vec<_>>(), ANSWER_MAX).await?;
        let numbers: Option<Vec<u32>> = said.split(' ').map(|it| it.parse().ok()).collect();
        match numbers.as_deref() {
            // The engine saw to its groups.
            Some([0, _, ..]) => Ok((None, Vec::new())),
            Some([user, group, more @ ..]) => Ok((Some((*user, *group)), more.to_vec())),
            _ => Err(format!("cannot determine the container's user: unexpected output `{said}`")),
        }
    }

    /// Gives what was made in the job's folders to whoever runs this agent, who could not touch it
    /// else.
    pub(crate) async fn give_back(&mut self, workspace: &Workspace) {
        if !geteuid().is_root() {
            self.give_folders(&workspace.for_containers()).await;
        }
    }

    /// Gives these to whom the first belongs.
    pub(super) async fn give_folders(&mut self, folders: &[PathBuf]) {
        let folders = Vec::from_iter(folders.iter().map(|folder| text(folder)));
        let words: Vec<&str> =
            [OWNER_COMMAND].into_iter().chain(folders.iter().map(String::as_str)).collect();
        if let Err(why) = self.run_own(&words, OWN_MAX).await {
            tracing::warn!(
                why,
                "cannot restore ownership of the files that the job created in its container"
            );
        }
    }

    /// Ends it with all that runs there, and leaves the job's files to whoever runs this agent. False:
    /// the engine may have it still.
    pub(crate) async fn stop(mut self, workspace: &Workspace) -> bool {
        // Nobody makes more, and no lease holds what follows.
        match self.supervisor.end_job().await {
            Ok(_) => self.give_back(workspace).await,
            Err(error) => {
                tracing::warn!(%error, "lost the connection to the container's supervisor")
            }
        }
        self.remove().await
    }

    /// False: the engine may have it still.
    pub(super) async fn remove(self) -> bool {
        if let Err(error) = self.supervisor.stop().await {
            tracing::warn!(%error, "cannot wait for the container's supervisor to exit");
        }
        self.made.remove().await
    }
}

impl JobContainers {
    /// An image was made for an action, which goes when the disk has no room.
    pub(crate) fn made_image(&self, id: &str) {
        match (&self.own, &self.of) {
            (Some(own), _) => own.images.want(id, true),
            (None, Some((containers, ..))) => containers.0.images.want(id, true),
            (None, None) => (),
        }
    }

    /// The same, for a step that runs beside others. The job ends them.
    pub(crate) async fn beside(&mut self) -> Result<Self, SupervisorError> {
        let steps = match &mut self.steps {
            Some(steps) => Some(steps.beside().await?),
            None => None,
        };
        Ok(Self {
            of: self.of.clone(),
            own: self.own.clone(),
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
