//! Implements the container hooks of GitHub's runner (its ADR 1891) with the agent's own container
//! support.
//!
//! The containers therefore get the job's resource limits, follow its lease, and are removed with
//! the job however the runner exits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::hook_connection::HookOutput;
use crate::actions::runtime_api::{RuntimeApiAccess, bypass_proxies};
use crate::containers::{
    ActionMount, Container, ContainerRequest, ENGINE_VARIABLES, JobContainerRequests,
    JobContainers, split,
};
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::github_runner_hooks::{HookResult, NODE, REAL_NODE};
use crate::process::{Command, OutputSink, Stream, SupervisorError};

/// The path at which the runner mounts its `externals` directory in containers.
const EXTERNALS: &str = "/__e/";

/// A hook's output sink, and a token that is cancelled when the hook disconnects.
type HookClient<'a> = (&'a HookOutput, &'a CancellationToken);

pub(super) struct ContainerHooks<'a> {
    containers: &'a mut JobContainers,
    workspace: &'a Workspace,
    /// A second handle to the runner's supervisor, used to build images.
    supervisor: Supervisor,
    /// The environment of processes on the host.
    environment: BTreeMap<String, String>,
    /// The job container's environment variables. `None` before `prepare_job`.
    variables: Option<BTreeMap<String, String>>,
    has_port_forward: bool,
}

/// The handles that one step uses. Each step has its own, so that steps can run concurrently.
struct Step<'a> {
    containers: JobContainers,
    workspace: &'a Workspace,
    supervisor: Supervisor,
    environment: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
}

/// The hook arguments that describe a container or a step. The runner sends `null` for absent
/// values.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Args {
    container: Option<Box<Args>>,
    services: Vec<Args>,
    image: Option<String>,
    dockerfile: Option<PathBuf>,
    entry_point: Option<String>,
    /// GitHub's runner 2.324.0 splits the command line at every blank and leaves the quotes in, so
    /// the words must be joined and split again.
    entry_point_args: Vec<String>,
    working_directory: Option<PathBuf>,
    create_options: Option<String>,
    registry: Option<Login>,
    environment_variables: BTreeMap<String, Option<String>>,
    prepend_path: Vec<String>,
    port_mappings: Vec<String>,
    system_mount_volumes: Vec<Volume>,
    user_mount_volumes: Vec<Volume>,
}

#[derive(Debug, Deserialize)]
struct Login {
    username: String,
    password: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    user_provided_value: Option<String>,
    source_volume_path: Option<String>,
    target_volume_path: String,
    read_only: bool,
}

impl<'a> ContainerHooks<'a> {
    pub(super) const fn new(
        containers: &'a mut JobContainers,
        workspace: &'a Workspace,
        supervisor: Supervisor,
        environment: BTreeMap<String, String>,
    ) -> Self {
        Self {
            containers,
            workspace,
            supervisor,
            environment,
            variables: None,
            has_port_forward: false,
        }
    }

    /// Executes one container hook command. `names` lists the job's services, if their names are
    /// known.
    pub(super) async fn handle(
        this: &Mutex<Self>,
        mut input: Value,
        names: Vec<String>,
        admission: &RuntimeApiAccess,
        asked: HookClient<'_>,
    ) -> HookResult {
        let args = serde_json::from_value::<Args>(input["args"].take());
        let step = async || this.lock().await.step().await.map_err(|it| it.to_string());
        let done = async {
            match (input["command"].as_str().unwrap_or_default(), args) {
                ("prepare_job", Ok(args)) => {
                    Box::pin(this.lock().await.prepare(args, names, admission, asked)).await
                }
                ("run_script_step", Ok(args)) => {
                    let Step { mut containers, variables, .. } = step().await?;
                    let container = containers.steps.as_mut().ok_or("the job has no container")?;
                    let argv = args.entry_point.iter().cloned().chain(args.arguments()).collect();
                    let admission = this.lock().await.has_port_forward.then_some(admission);
                    run(container, (argv, variables, args), admission, asked).await
                }
                ("run_container_step", Ok(args)) => {
                    Box::pin(step().await?.action(args, admission, asked)).await
                }
                // Only print the service logs. The containers are removed when the job ends.
                ("cleanup_job", _) => {
                    let said = this.lock().await.containers.service_logs().await;
                    said.iter().for_each(|said| asked.0.line(said));
                    Ok(HookResult::default())
                }
                (command, _) => {
                    Err(format!("this agent does not support the container hook `{command}`"))
                }
            }
        };
        done.await.unwrap_or_else(|why| asked.0.error(&why))
    }

    async fn step(&mut self) -> Result<Step<'a>, SupervisorError> {
        Ok(Step {
            containers: self.containers.concurrent_handle().await?,
            workspace: self.workspace,
            supervisor: self.supervisor.concurrent_handle().await?,
            environment: self.environment.clone(),
            variables: self.variables.clone().unwrap_or_default(),
        })
    }

    async fn prepare(
        &mut self,
        args: Args,
        names: Vec<String>,
        admission: &RuntimeApiAccess,
        (told, gone): HookClient<'_>,
    ) -> Result<HookResult, String> {
        if self.variables.is_some() {
            return Err("the job's containers have already been created".to_owned());
        }
        self.variables = Some(args.container.as_ref().map(|it| it.variables()).unwrap_or_default());
        // An expression can add or omit services, so the names may not match. Fall back to the
        // image name, which most workflows use as the service name.
        let are_named = names.len() == args.services.len();
        let name = |(at, service): (usize, &Args)| match names.get(at).filter(|_| are_named) {
            Some(name) => name.clone(),
            None => {
                let image = service.image.as_deref().unwrap_or_default();
                let image = image.rsplit('/').next().unwrap_or(image);
                image.split([':', '@']).next().unwrap_or(image).to_owned()
            }
        };
        let names: Vec<String> = args.services.iter().enumerate().map(name).collect();
        let wanted = JobContainerRequests {
            name: "GitHub runner".to_owned(),
            steps: args.container.map(|container| container.to_request()),
            services: names
                .iter()
                .cloned()
                .zip(args.services.iter().map(Args::to_request))
                .collect(),
            ..JobContainerRequests::default()
        };
        let say = |line: &str| told.line(line);
        let started = self.containers.start(&wanted, self.workspace, &say, gone.cancelled());
        if !Box::pin(started).await.map_err(|it| it.message)? {
            return Err("cancelled".to_owned());
        }
        let mut is_alpine = false;
        if let Some(container) = &mut self.containers.steps {
            // If the port cannot be forwarded, steps use GitHub's cache instead.
            self.has_port_forward =
                container.forward_to_host(admission.port(), self.workspace).await.is_ok();
            let argv = ["/bin/sh", "-c", "[ -e /etc/alpine-release ]"].map(str::to_owned).into();
            let command = Command { argv, cwd: "/".into(), ..Command::default() };
            is_alpine = container
                .supervisor
                .run(command, &mut Vec::new(), gone)
                .await
                .is_ok_and(|it| it.succeeded());
        }
        let context =
            steading_workflow::expression::Value::object(self.containers.context()).to_json();
        let services: Vec<&Value> = names.iter().map(|name| &context["services"][name]).collect();
        let context = json!({"container": context["container"], "services": services});
        Ok(HookResult {
            code: 0,
            answer: json!({"state": {}, "isAlpine": is_alpine, "context": context}),
        })
    }
}

impl Step<'_> {
    async fn action(
        &mut self,
        args: Args,
        admission: &RuntimeApiAccess,
        (told, gone): HookClient<'_>,
    ) -> Result<HookResult, String> {
        let image = match &args.dockerfile {
            Some(file) => self.build(file, (told, gone)).await?,
            None => args.image.clone().unwrap_or_default(),
        };
        // Take only the `/github/` mounts. The engine's socket is always mounted.
        let folders = args
            .system_mount_volumes
            .iter()
            .filter(|it| it.target_volume_path.starts_with("/github/"));
        let place = |it: &Volume| {
            let source = Path::new(it.source_volume_path.as_ref()?);
            Some(ActionMount::new(self.workspace, source, &it.target_volume_path))
        };
        let (places, say): (Vec<_>, _) =
            (folders.filter_map(place).collect(), |line: &str| told.line(line));
        let started = self.containers.start_action_container(
            &image,
            (self.workspace, &places),
            &say,
            gone.cancelled(),
        );
        let (mut container, about) =
            Box::pin(started).await.map_err(|it| it.message)?.ok_or("cancelled")?;
        let entrypoint = args.entry_point.clone().filter(|it| !it.is_empty()).map(|it| vec![it]);
        let step = (about.command(entrypoint, args.arguments()), BTreeMap::new(), args);
        let has_door = container.forward_to_host(admission.port(), self.workspace).await.is_ok();
        let end = run(&mut container, step, has_door.then_some(admission), (told, gone)).await;
        container.stop(self.workspace).await;
        end
    }

    /// Builds an action's image from the Dockerfile `file`, and returns the image ID.
    async fn build(&mut self, file: &Path, (told, gone): HookClient<'_>) -> Result<String, String> {
        struct Built(Vec<u8>, HookOutput);
        impl OutputSink for Built {
            fn write(&mut self, stream: Stream, bytes: &[u8]) {
                match stream {
                    Stream::Out => {
                        self.0 = [&self.0[self.0.len().saturating_sub(128)..], bytes].concat()
                    }
                    Stream::Err => self.1.write(stream, bytes),
                }
            }
        }
        let mut env = self.environment.clone();
        let address = self.containers.address(self.workspace).await.map_err(|it| it.message)?;
        env.extend(ENGINE_VARIABLES.map(|name| (name.to_owned(), address.clone())));
        let script = "exec \"$(command -v docker || command -v podman || echo docker)\" build -q -f \"$0\" .";
        let command = Command {
            argv: ["/bin/sh", "-c", script, &file.to_string_lossy()].map(str::to_owned).into(),
            env: env.into_iter().collect(),
            cwd: file.parent().unwrap_or(file).to_owned(),
            user: self.workspace.user().filter(|_| self.containers.has_private_engine()),
            ..Command::default()
        };
        let mut built = Built(Vec::new(), told.clone());
        let exit =
            self.supervisor.run(command, &mut built, gone).await.map_err(|it| it.to_string())?;
        let id = String::from_utf8_lossy(&built.0).lines().last().map(str::to_owned);
        let id = id.filter(|_| exit.succeeded()).ok_or("cannot build the action's image")?;
        self.containers.record_built_image(&id);
        Ok(id)
    }
}

/// Runs a step in a container. The step's own environment variables override `variables`.
async fn run(
    container: &mut Container,
    (mut argv, variables, args): (Vec<String>, BTreeMap<String, String>, Args),
    admission: Option<&RuntimeApiAccess>,
    (told, gone): HookClient<'_>,
) -> Result<HookResult, String> {
    let mut env = container.environment.clone();
    env.extend(variables.into_iter().chain(args.variables()));
    let path =
        args.prepend_path.iter().chain(env.get("PATH")).map(String::as_str).collect::<Vec<_>>();
    env.insert("PATH".to_owned(), path.join(":"));
    if let (Some(token), Some(results)) =
        (env.get("ACTIONS_RUNTIME_TOKEN"), env.get("ACTIONS_RESULTS_URL"))
        && let Some(admission) = admission
    {
        env.extend(admission.proxy_for_github(token, results));
    }
    let mut env = env.into_iter().collect();
    bypass_proxies(&mut env);
    // The runner's `node` is the agent's wrapper, which may not run in the container. Use the real
    // binary.
    if let Some(program) =
        argv.first_mut().filter(|it| it.starts_with(EXTERNALS) && !it.contains("_alpine/"))
        && let Some(folder) = program.strip_suffix(NODE)
    {
        *program = format!("{folder}{REAL_NODE}");
    }
    let (user, groups) = (container.user, container.groups.clone());
    let cwd = args.working_directory.unwrap_or_else(|| "/".into());
    let command = Command { argv, env, cwd, user, groups, ..Command::default() };
    let exit = container
        .supervisor
        .run(command, &mut told.clone(), gone)
        .await
        .map_err(|it| it.to_string())?;
    if told.has_dropped() {
        return Err(
            "the runner did not keep up with the step's output, so the rest was dropped".into()
        );
    }
    let code = exit.code.or(exit.signal.map(|signal| 128 + signal)).unwrap_or(1);
    Ok(HookResult { code: u8::try_from(code).unwrap_or(1), ..HookResult::default() })
}

impl Args {
    fn arguments(&self) -> Vec<String> {
        split(self.entry_point_args.join(" ").trim_end(), true)
    }

    fn variables(&self) -> BTreeMap<String, String> {
        let all = self.environment_variables.iter();
        all.map(|(name, value)| (name.clone(), value.clone().unwrap_or_default())).collect()
    }

    fn to_request(&self) -> ContainerRequest {
        let text = |it: &Volume| match (&it.user_provided_value, &it.source_volume_path) {
            (Some(written), _) => written.clone(),
            (None, Some(from)) => {
                format!("{from}:{}{}", it.target_volume_path, if it.read_only { ":ro" } else { "" })
            }
            (None, None) => it.target_volume_path.clone(),
        };
        let login = |it: &Login| (it.username.clone(), it.password.clone().unwrap_or_default());
        ContainerRequest {
            image: self.image.clone().unwrap_or_default(),
            env: self.variables(),
            credentials: self.registry.as_ref().map(login),
            token: None,
            options: self.create_options.clone().unwrap_or_default(),
            ports: self.port_mappings.clone(),
            volumes: self
                .system_mount_volumes
                .iter()
                .chain(&self.user_mount_volumes)
                .map(text)
                .collect(),
            entrypoint: self.entry_point.clone(),
            command: Some(self.entry_point_args.join(" ")),
        }
    }
}
