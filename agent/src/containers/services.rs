//! Service containers, such as databases, that run alongside a job's steps.
//!
//! As on GitHub, services are ordinary containers, so a step can restart a service or read its log.
//! If the agent is killed, the next agent's sweep removes the services.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use bollard::exec::StartExecResults;
use bollard::models::{ExecConfig, HealthConfig, HostConfigLogConfig};
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt as _;
use steading_model::FailureClass;
use tokio::time::Instant;

use super::container::ContainerSpec;
use super::engine_api::container_handle::{ContainerHandle, OPERATION_TIMEOUT};
use super::engine_api::errors::why;
use super::image::pull::{LocalImage, LogCallback};
use super::spec::options::{Options, split};
use super::{ContainerRequest, Containers};
use crate::actions::fetch::PrepareError;
use crate::exec::limits::JobLimits;

/// How much of a service's log the engine keeps, and how much of its end appears in the job's log.
const LOG_KEPT: &str = "10m";
const LOG_LINES_MAX: usize = 5_000;
const LOG_BYTES_MAX: usize = 1 << 20;

/// Initial and maximum delay between readiness checks. The agent runs the checks itself, because
/// the engine would wait a whole health interval, typically ten seconds.
const FIRST_CHECK: Duration = Duration::from_millis(200);
const CHECK_DELAY_MAX: Duration = Duration::from_millis(800);

/// The engine's defaults for health checks.
const INTERVAL: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;

/// The times at which GitHub's runner polls a service's health, in seconds after its start. An
/// unhealthy state between two polls goes unnoticed on GitHub.
const GITHUB_POLL_TIMES_S: [u64; 6] = [2, 6, 14, 30, 62, 126];

/// Upper bound on the wait for a service to become ready. This equals the default job timeout.
const READY_MAX: Duration = Duration::from_secs(6 * 3600);

/// How long to wait for a service without a health check to listen on its ports.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the engine to report the exit of a service that is not listening.
const EXIT_DETECTION_TIMEOUT: Duration = Duration::from_millis(600);

/// Maximum amount of a health check's output that is reported, in bytes.
const CHECK_BYTES_MAX: usize = 4 << 10;

/// The state of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";

/// A started service container.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    /// Maps each container port to its host port.
    pub(super) ports: BTreeMap<String, String>,
    /// Groups of ports. The service is listening once at least one port of each group is open.
    listens: Vec<Vec<u16>>,
    health: HealthConfig,
    handle: ContainerHandle,
}

impl Service {
    /// Creates and starts a service. With `publish`, its ports are also bound on the host.
    pub(super) async fn start(
        containers: &Containers,
        engine: &Docker,
        name: &str,
        (wanted, mut options, about): (&ContainerRequest, Options, LocalImage),
        (network, publish, share): (Option<&str>, bool, Option<JobLimits>),
    ) -> Result<Self, PrepareError> {
        options.aliases.push(name.to_owned());
        let asked = options.host().port_bindings.clone();
        if !publish {
            options.host().port_bindings = None;
        }
        let log = [("max-size".to_owned(), LOG_KEPT.to_owned())].into();
        let log = HostConfigLogConfig { typ: Some("json-file".to_owned()), config: Some(log) };
        options.host().log_config = Some(log);
        options.body.healthcheck = Some(options.health.clone());
        let health = merged(options.health.clone(), about.config.healthcheck.clone());
        let given = |text: &Option<String>| {
            text.as_deref().filter(|it| !it.is_empty()).map(|it| split(it, false))
        };
        options.body.entrypoint = given(&wanted.entrypoint).or(options.body.entrypoint);
        options.body.cmd = given(&wanted.command);
        let own = wanted.env.iter().map(|(name, value)| format!("{name}={value}"));
        let env = options.body.env.get_or_insert_default();
        env.extend(own);
        // GitHub's runner sets these variables in every container.
        for name in ["CI", "GITHUB_ACTIONS"] {
            if !env.iter().any(|given| given.split('=').next() == Some(name)) {
                env.push(format!("{name}=true"));
            }
        }
        // Include the image in the container's name, as GitHub does, because workflows search for
        // services that way.
        let image: String = wanted.image.chars().filter(char::is_ascii_alphanumeric).collect();
        let number = steading_base::random() as u32;
        // A container name must start with a letter or a digit.
        let first = name.trim_start_matches(|it: char| !it.is_ascii_alphanumeric());
        options.name.get_or_insert_with(|| format!("{first}_{image}_{number:08x}"));
        let mut blueprint = ContainerSpec::new(&about, options, (network, containers.proxies()))
            .without_supervisor();
        blueprint.share = share;
        let failed = |what: &str, (class, why): (FailureClass, String)| {
            let image = &about.image;
            let message =
                format!("service `{name}`: cannot {what} a container from image `{image}`: {why}");
            PrepareError::new(class, message)
        };
        let made =
            containers.create(engine, blueprint).await.map_err(|why| failed("create", why))?;
        if let Err(error) = engine.start_container(&made.id, None).await {
            made.remove().await;
            return Err(failed("start", why(&error)));
        }
        let mut service = Self {
            name: name.to_owned(),
            ports: BTreeMap::new(),
            listens: Vec::new(),
            health,
            handle: made,
        };
        let inspected = engine.inspect_container(&service.handle.id, None).await;
        let bound = inspected.ok().and_then(|about| about.network_settings?.ports);
        for (port, bindings) in bound.filter(|_| publish).or(asked).into_iter().flatten() {
            // Skip ports that the image exposes but the workflow did not publish.
            if publish && bindings.is_none() {
                continue;
            }
            service.listens.extend(tcp_port(&port).map(|port| vec![port]));
            let number = port.split('/').next().unwrap_or(&port).to_owned();
            let host = bindings.into_iter().flatten().find_map(|binding| binding.host_port);
            let host = host.filter(|port| !port.is_empty()).unwrap_or_else(|| number.clone());
            service.ports.insert(number, host);
        }
        if service.listens.is_empty() {
            // Images often expose more ports than they use, so any one of them is enough.
            let known = about.config.exposed_ports.iter().flatten();
            let known: Vec<u16> = known.filter_map(|port| tcp_port(port)).collect();
            service.listens.extend((!known.is_empty()).then_some(known));
        }
        Ok(service)
    }

    /// Waits briefly until the service listens on its ports, and returns whether it does. Workflows
    /// often assume that a service without a health check is up before the first step, because
    /// GitHub's runners are slow to reach that step.
    async fn listens(&self, proc: &Path) -> bool {
        let (process, until) = (self.process_dir(proc).await, Instant::now() + LISTEN_TIMEOUT);
        while let Some(is_open) = self.is_open(process.as_deref())
            && Instant::now() < until
        {
            if is_open {
                return !self.listens.is_empty();
            }
            tokio::time::sleep(FIRST_CHECK).await;
        }
        false
    }

    /// Returns the directory of the service's first process in `proc`.
    async fn process_dir(&self, proc: &Path) -> Option<PathBuf> {
        let inspected = self.handle.engine.inspect_container(&self.handle.id, None).await;
        let pid = inspected.ok().and_then(|about| about.state?.pid).filter(|pid| *pid > 0)?;
        Some(proc.join(pid.to_string()))
    }

    /// Whether the service currently listens on its ports, or `None` if the agent cannot inspect
    /// its sockets.
    fn is_open(&self, process: Option<&Path>) -> Option<bool> {
        let open = listening_ports(process?)?;
        Some(self.listens.iter().all(|some| some.iter().any(|port| open.contains(port))))
    }

    /// Waits until the health check passes or, if there is no check, until the service listens.
    /// `proc` is the `/proc` directory of the engine's PID namespace. `say` writes to the job's log.
    pub(super) async fn ready(
        &self,
        proc: &Path,
        say: LogCallback<'_>,
    ) -> Result<(), PrepareError> {
        let Some(test) = health_command(&self.health) else {
            let listens = self.listens(proc).await;
            let (mut how, until) =
                (self.exit_description().await, Instant::now() + EXIT_DETECTION_TIMEOUT);
            while !listens && how.is_none() && Instant::now() < until {
                tokio::time::sleep(FIRST_CHECK).await;
                how = self.exit_description().await;
            }
            if let Some(how) = how {
                // As on GitHub, this is not an error. Some services only perform a setup task and
                // exit.
                say(&format!("##[warning]service `{}` is not running: {how}", self.name));
                say(&self.log_group().await);
            }
            return Ok(());
        };
        let time = |value: Option<i64>, default: Duration| match value {
            Some(value) if value > 0 => Duration::from_nanos(value.unsigned_abs()),
            _ => default,
        };
        let interval = time(self.health.interval, INTERVAL);
        let timeout = time(self.health.timeout, INTERVAL);
        let retries = self.health.retries.and_then(|n| u32::try_from(n).ok()).filter(|n| *n > 0);
        let retries = retries.unwrap_or(RETRIES);
        // Give up when GitHub would: at its first poll after the engine has marked the service
        // unhealthy.
        let until = time(self.health.start_period, Duration::ZERO);
        let until = until.saturating_add(interval.saturating_mul(retries)).min(READY_MAX);
        let look =
            GITHUB_POLL_TIMES_S.into_iter().map(Duration::from_secs).find(|look| *look >= until);
        let until = Instant::now() + look.unwrap_or(until);
        let (mut rest, mut failures) = (FIRST_CHECK, 0);
        let process = self.process_dir(proc).await;
        let engines_first = Instant::now() + interval.min(READY_MAX);
        loop {
            tokio::time::sleep(rest).await;
            // Until the engine's first check is due, a passing check counts only if the ports are
            // open. Database images initialize through a temporary server that passes the usual
            // health checks but opens no port. The engine's checks start a full interval later, so
            // they do not see that server.
            let counts =
                Instant::now() >= engines_first || self.is_open(process.as_deref()) != Some(false);
            let failure = match tokio::time::timeout(timeout, check(&self.handle, &test)).await {
                Ok(Ok(())) if counts => return Ok(()),
                Ok(Ok(())) => None,
                Ok(Err(why)) => Some(why),
                Err(_) => Some(format!("timed out after {timeout:?}")),
            };
            if let Some(how) = self.exit_description().await {
                return Err(self.not_ready_error(&how));
            }
            failures += u32::from(failure.is_some());
            if let Some(failure) =
                failure.filter(|_| failures >= retries && Instant::now() >= until)
            {
                return Err(self.not_ready_error(&format!(
                    "health check `{}` failed: {failure}",
                    test.join(" ")
                )));
            }
            rest = (rest * 2).min(CHECK_DELAY_MAX).min(interval);
        }
    }

    fn not_ready_error(&self, why: &str) -> PrepareError {
        let name = &self.name;
        PrepareError::config(format!("service `{name}` is not ready: {why}"))
    }

    /// Returns the container's ID.
    pub(super) fn id(&self) -> &str {
        &self.handle.id
    }

    /// Describes how the service exited, or returns `None` if it has not exited.
    pub(super) async fn exit_description(&self) -> Option<String> {
        let ContainerHandle { engine, id } = &self.handle;
        let state = engine.inspect_container(id, None).await.ok()?.state?;
        let is_over = !state.running.unwrap_or(true) && !state.restarting.unwrap_or(false);
        is_over.then(|| {
            format!("the container exited with code {}", state.exit_code.unwrap_or_default())
        })
    }

    /// Returns the end of the service's log as a collapsible group for the job's log.
    pub(super) async fn log_group(&self) -> String {
        let (name, said) = (&self.name, self.log().await);
        let said = said.trim_end();
        format!("##[group]Logs of service `{name}`\n{said}\n##[endgroup]\n")
    }

    /// Returns the end of the service's log, followed by its exit status if it has exited.
    async fn log(&self) -> String {
        let tail = LOG_LINES_MAX.to_string();
        let options = LogsOptionsBuilder::default().stdout(true).stderr(true).tail(&tail);
        let mut pieces = self.handle.engine.logs(&self.handle.id, Some(options.build()));
        let (mut said, until) = (Vec::new(), Instant::now() + OPERATION_TIMEOUT);
        // Count the chunks, because the engine applies the line limit to chunks and splits a long
        // line into several.
        let (mut lines, mut is_cut) = (0, false);
        while let Ok(Some(Ok(piece))) = tokio::time::timeout_at(until, pieces.next()).await {
            said.extend_from_slice(&piece.into_bytes());
            lines += 1;
            let over = said.len().saturating_sub(LOG_BYTES_MAX);
            if over > LOG_BYTES_MAX {
                said.drain(..over);
                is_cut = true;
            }
        }
        let mut said = String::from_utf8_lossy(&said).into_owned();
        if is_cut || lines >= LOG_LINES_MAX {
            // Drop the partial first line, because a truncated secret would not be masked.
            let whole = said.split_once('\n').map_or("", |(_, whole)| whole);
            said = format!("(earlier lines omitted)\n{whole}");
        }
        if let Some(how) = self.exit_description().await {
            if !said.is_empty() && !said.ends_with('\n') {
                said.push('\n');
            }
            said.push_str(&how);
        }
        said
    }

    /// Removes the container and its data. Returns false if the container may still exist.
    pub(super) async fn stop(self) -> bool {
        self.handle.remove().await
    }
}

/// Returns the listening TCP ports in the network of a process, given its directory in `/proc`.
fn listening_ports(process: &Path) -> Option<BTreeSet<u16>> {
    let ipv4 = fs::read_to_string(process.join("net/tcp")).ok()?;
    let ipv6 = fs::read_to_string(process.join("net/tcp6")).unwrap_or_default();
    let ports = ipv4.lines().chain(ipv6.lines()).filter_map(|line| {
        let fields = Vec::from_iter(line.split_ascii_whitespace());
        let (_, port) = fields.get(1)?.rsplit_once(':')?;
        u16::from_str_radix(port, 16).ok().filter(|_| fields.get(3) == Some(&TCP_LISTEN))
    });
    Some(ports.collect())
}

/// Returns the number in a value such as `5432/tcp`, or `None` for protocols other than TCP.
fn tcp_port(port: &str) -> Option<u16> {
    let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    number.parse().ok().filter(|_| protocol == "tcp")
}

/// Merges health check settings. The workflow's options override the image's settings.
fn merged(own: HealthConfig, of_image: Option<HealthConfig>) -> HealthConfig {
    let of_image = of_image.unwrap_or_default();
    HealthConfig {
        test: own.test.or(of_image.test),
        interval: own.interval.or(of_image.interval),
        timeout: own.timeout.or(of_image.timeout),
        retries: own.retries.or(of_image.retries),
        start_period: own.start_period.or(of_image.start_period),
        start_interval: own.start_interval.or(of_image.start_interval),
    }
}

/// Returns the health check's command, if there is one.
fn health_command(health: &HealthConfig) -> Option<Vec<String>> {
    let (kind, words) = health.test.as_deref()?.split_first()?;
    match kind.as_str() {
        "CMD" => Some(words.to_vec()),
        "CMD-SHELL" => {
            Some(["/bin/sh", "-c"].map(str::to_owned).into_iter().chain(words.to_vec()).collect())
        }
        _ => None,
    }
}

/// Runs a health check in the container. Returns its output as the error if it fails.
async fn check(made: &ContainerHandle, test: &[String]) -> Result<(), String> {
    let config = ExecConfig {
        cmd: Some(test.to_vec()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecConfig::default()
    };
    let asked = async {
        let ContainerHandle { engine, id } = made;
        let exec = engine.create_exec(id, config).await?.id;
        let mut said = Vec::new();
        if let StartExecResults::Attached { mut output, .. } =
            engine.start_exec(&exec, None).await?
        {
            while let Some(piece) = output.next().await {
                let room = CHECK_BYTES_MAX.saturating_sub(said.len());
                said.extend(piece?.into_bytes().iter().take(room));
            }
        }
        Ok::<_, bollard::errors::Error>((engine.inspect_exec(&exec).await?.exit_code, said))
    };
    match asked.await {
        Ok((Some(0), _)) => Ok(()),
        Ok((code, said)) => {
            let (is_cut, said) = (said.len() >= CHECK_BYTES_MAX, String::from_utf8_lossy(&said));
            // Drop the partial last line, because a truncated secret would not be masked.
            let whole = said.rsplit_once('\n').map_or("", |(whole, _)| whole);
            Err(match if is_cut { whole } else { &said }.trim() {
                "" => format!("exit code {}", code.unwrap_or_default()),
                said => said.to_owned(),
            })
        }
        Err(error) => Err(error.to_string()),
    }
}
