//! What a job has running beside its steps: databases and the like. They are the engine's, as on
//! GitHub: a step may restart one, or read its log. An agent that was killed leaves them to the next
//! one, see [`super::sweep`].

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::Docker;
use bollard::exec::StartExecResults;
use bollard::models::{ExecConfig, HealthConfig, HostConfigLogConfig};
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt as _;
use steading_model::FailureClass;
use tokio::time::Instant;

use super::container::Blueprint;
use super::engine::{About, Say};
use super::errors::why;
use super::made::{ANSWER_MAX, Made};
use super::options::{Options, split};
use super::{Containers, Wanted};
use crate::limits::Share;
use crate::sandbox::listening::listening_of;
use crate::uses::NotHad;

/// How much of what a service says is kept, and how much of the end of that is shown.
const LOG_KEPT: &str = "10m";
const LOG_LINES_MAX: usize = 5_000;
const LOG_BYTES_MAX: usize = 1 << 20;

/// How long is waited before a service is asked for the first time whether it is ready, and at most
/// before it is asked again. (An engine waits for the whole interval, mostly ten seconds.)
const FIRST_CHECK: Duration = Duration::from_millis(200);
const CHECK_REST_MAX: Duration = Duration::from_millis(800);

/// What an engine does where nobody says else.
const INTERVAL: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;

/// When GitHub's runner asks the engine how a service does, seconds after its start: whatever the
/// engine thought in between, nobody saw.
const LOOKS_S: [u64; 6] = [2, 6, 14, 30, 62, 126];

/// How long any may take: as long as a job.
const READY_MAX: Duration = Duration::from_secs(6 * 3600);

/// How long a service without a check may take to listen.
const LISTENS_MAX: Duration = Duration::from_secs(5);

/// How long an engine may take to see that one has ended which does not.
const ENDS_MAX: Duration = Duration::from_millis(600);

/// Most of what a check says that is told, bytes.
const CHECK_BYTES_MAX: usize = 4 << 10;

/// A service that was started.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    /// Where its ports are, by their own numbers.
    pub(super) ports: BTreeMap<String, String>,
    /// Of each of these it has to listen at one.
    listens: Vec<Vec<u16>>,
    health: HealthConfig,
    made: Made,
}

impl Service {
    /// Starts what the image says, or who wants it. `publish`: its ports are the machine's, too.
    pub(super) async fn start(
        containers: &Containers,
        engine: &Docker,
        name: &str,
        (wanted, mut options, about): (&Wanted, Options, About),
        (network, publish, share): (Option<&str>, bool, Option<Share>),
    ) -> Result<Self, NotHad> {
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
        // As GitHub's runner tells every container.
        for name in ["CI", "GITHUB_ACTIONS"] {
            if !env.iter().any(|given| given.split('=').next() == Some(name)) {
                env.push(format!("{name}=true"));
            }
        }
        // People look for them by their image, which GitHub's names have in them.
        let image: String = wanted.image.chars().filter(char::is_ascii_alphanumeric).collect();
        let number = steading_base::random() as u32;
        // Engines want a letter or a digit first.
        let first = name.trim_start_matches(|it: char| !it.is_ascii_alphanumeric());
        options.name.get_or_insert_with(|| format!("{first}_{image}_{number:08x}"));
        let mut blueprint =
            Blueprint::new(&about, options, (network, containers.proxies())).plain();
        blueprint.share = share;
        let failed = |what: &str, (class, why): (FailureClass, String)| {
            let image = &about.image;
            let message =
                format!("service `{name}`: cannot {what} a container from image `{image}`: {why}");
            NotHad::new(class, message)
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
            made,
        };
        let inspected = engine.inspect_container(&service.made.id, None).await;
        let bound = inspected.ok().and_then(|about| about.network_settings?.ports);
        for (port, bindings) in bound.filter(|_| publish).or(asked).into_iter().flatten() {
            // The image has others that nobody asked for.
            if publish && bindings.is_none() {
                continue;
            }
            service.listens.extend(connected_at(&port).map(|port| vec![port]));
            let number = port.split('/').next().unwrap_or(&port).to_owned();
            let host = bindings.into_iter().flatten().find_map(|binding| binding.host_port);
            let host = host.filter(|port| !port.is_empty()).unwrap_or_else(|| number.clone());
            service.ports.insert(number, host);
        }
        if service.listens.is_empty() {
            // Images name more than they use.
            let known = about.config.exposed_ports.iter().flatten();
            let known: Vec<u16> = known.filter_map(|port| connected_at(port)).collect();
            service.listens.extend((!known.is_empty()).then_some(known));
        }
        Ok(service)
    }

    /// Waits until something listens at each of its ports, for a while: GitHub's machines take their time
    /// before the first step, so that services without a check are mostly there.
    /// Whether it does then.
    async fn listens(&self) -> bool {
        let (pid, until) = (self.pid().await, Instant::now() + LISTENS_MAX);
        while let Some(is_open) = self.is_open(pid)
            && Instant::now() < until
        {
            if is_open {
                return !self.listens.is_empty();
            }
            tokio::time::sleep(FIRST_CHECK).await;
        }
        false
    }

    async fn pid(&self) -> Option<i64> {
        let inspected = self.made.engine.inspect_container(&self.made.id, None).await;
        inspected.ok().and_then(|about| about.state?.pid).filter(|pid| *pid > 0)
    }

    /// Whether something listens at each of its ports now; none where that cannot be seen.
    fn is_open(&self, pid: Option<i64>) -> Option<bool> {
        let open = listening_of(pid?)?;
        Some(self.listens.iter().all(|some| some.iter().any(|port| open.contains(port))))
    }

    /// Waits until its check succeeds, or where it has none until it listens. `say`: to the job's log.
    pub(super) async fn ready(&self, say: Say<'_>) -> Result<(), NotHad> {
        let Some(test) = test_of(&self.health) else {
            let listens = self.listens().await;
            let (mut how, until) = (self.end().await, Instant::now() + ENDS_MAX);
            while !listens && how.is_none() && Instant::now() < until {
                tokio::time::sleep(FIRST_CHECK).await;
                how = self.end().await;
            }
            if let Some(how) = how {
                // As on GitHub: some only do something first.
                say(&format!("##[warning]service `{}` is not running: {how}", self.name));
                say(&self.told().await);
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
        // When the engine would have given up, and somebody had seen it.
        let until = time(self.health.start_period, Duration::ZERO);
        let until = until.saturating_add(interval.saturating_mul(retries)).min(READY_MAX);
        let look = LOOKS_S.into_iter().map(Duration::from_secs).find(|look| *look >= until);
        let until = Instant::now() + look.unwrap_or(until);
        let (mut rest, mut failures) = (FIRST_CHECK, 0);
        let (pid, engines_first) = (self.pid().await, Instant::now() + interval.min(READY_MAX));
        loop {
            tokio::time::sleep(rest).await;
            // Images of databases fill them through a server without a port, which passes the usual checks and is then
            // stopped. An engine never meets it: its first check comes after an interval.
            let counts = Instant::now() >= engines_first || self.is_open(pid) != Some(false);
            let failure = match tokio::time::timeout(timeout, check(&self.made, &test)).await {
                Ok(Ok(())) if counts => return Ok(()),
                Ok(Ok(())) => None,
                Ok(Err(why)) => Some(why),
                Err(_) => Some(format!("timed out after {timeout:?}")),
            };
            if let Some(how) = self.end().await {
                return Err(self.unfit(&how));
            }
            failures += u32::from(failure.is_some());
            if let Some(failure) =
                failure.filter(|_| failures >= retries && Instant::now() >= until)
            {
                return Err(
                    self.unfit(&format!("health check `{}` failed: {failure}", test.join(" ")))
                );
            }
            rest = (rest * 2).min(CHECK_REST_MAX).min(interval);
        }
    }

    fn unfit(&self, why: &str) -> NotHad {
        let name = &self.name;
        NotHad::config(format!("service `{name}` is not ready: {why}"))
    }

    /// The engine's name for it.
    pub(super) fn id(&self) -> &str {
        &self.made.id
    }

    /// How it ended, if it did.
    pub(super) async fn end(&self) -> Option<String> {
        let Made { engine, id } = &self.made;
        let state = engine.inspect_container(id, None).await.ok()?.state?;
        let is_over = !state.running.unwrap_or(true) && !state.restarting.unwrap_or(false);
        is_over.then(|| {
            format!("the container exited with code {}", state.exit_code.unwrap_or_default())
        })
    }

    /// The end of what it said, for the job's log.
    pub(super) async fn told(&self) -> String {
        let (name, said) = (&self.name, self.log().await);
        let said = said.trim_end();
        format!("##[group]Logs of service `{name}`\n{said}\n##[endgroup]\n")
    }

    /// The end of what it said, and how it ended if it did.
    async fn log(&self) -> String {
        let tail = LOG_LINES_MAX.to_string();
        let options = LogsOptionsBuilder::default().stdout(true).stderr(true).tail(&tail);
        let mut pieces = self.made.engine.logs(&self.made.id, Some(options.build()));
        let (mut said, until) = (Vec::new(), Instant::now() + ANSWER_MAX);
        // For an engine, a long line is several.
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
            // Half of a secret is not masked.
            let whole = said.split_once('\n').map_or("", |(_, whole)| whole);
            said = format!("(earlier lines omitted)\n{whole}");
        }
        if let Some(how) = self.end().await {
            if !said.is_empty() && !said.ends_with('\n') {
                said.push('\n');
            }
            said.push_str(&how);
        }
        said
    }

    /// Ends it. What it had is thrown away. False: the engine may have it still.
    pub(super) async fn stop(self) -> bool {
        self.made.remove().await
    }
}

/// The number of a port that somebody can connect to.
fn connected_at(port: &str) -> Option<u16> {
    let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    number.parse().ok().filter(|_| protocol == "tcp")
}

/// What the options say comes first.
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

/// The command of a check. None: there is none.
fn test_of(health: &HealthConfig) -> Option<Vec<String>> {
    let (kind, words) = health.test.as_deref()?.split_first()?;
    match kind.as_str() {
        "CMD" => Some(words.to_vec()),
        "CMD-SHELL" => {
            Some(["/bin/sh", "-c"].map(str::to_owned).into_iter().chain(words.to_vec()).collect())
        }
        _ => None,
    }
}

/// Runs a command in a container that has to succeed.
async fn check(made: &Made, test: &[String]) -> Result<(), String> {
    let config = ExecConfig {
        cmd: Some(test.to_vec()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecConfig::default()
    };
    let asked = async {
        let Made { engine, id } = made;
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
            // Half of a secret is not masked.
            let whole = said.rsplit_once('\n').map_or("", |(whole, _)| whole);
            Err(match if is_cut { whole } else { &said }.trim() {
                "" => format!("exit code {}", code.unwrap_or_default()),
                said => said.to_owned(),
            })
        }
        Err(error) => Err(error.to_string()),
    }
}
