//! `stead agent`: starts an agent, which runs jobs for a farm.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use steading_proto::endpoint::Endpoint;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use steading_agent::exec::limits;
use steading_agent::exec::uids::{self, Uids};
use steading_agent::preemption::{Machine, Preemption};
use steading_agent::{ActionSettings, Cluster, ContainersSetting, Health, PeerSettings, dial};
use steading_model::labels::ONE_PROJECT_LABEL;
use steading_model::{AcceptedJobs, Resources};
use steading_proto::tls::{EnrollError, Identity};

use crate::args::{self, Containers, Foreign, JobUser};
use crate::client::errors_and_retries::is_transient;
use crate::commands::local::doctor::check_podman;
use crate::commands::start::coordinator::{check_token, raise_open_file_limit};
use crate::commands::start::metrics_server::{MetricsServer, Monitored};
use crate::env::non_empty_env_var;
use crate::host::{cores, images, labels, program, resources};
use crate::local_farm;
use crate::signals::Signals;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::count;

/// Open file limit that the agent requests. Jobs inherit the limit. GitHub-hosted runners have the
/// same limit.
const OPEN_FILES: u64 = 1 << 16;

/// Maximum length of the data directory's path with `--containers shared`, in bytes. Each job's
/// container engine has a Unix socket below that directory, and socket paths are limited in length.
const SHARED_DIR_BYTES_MAX: usize = 80;

/// If this sysctl is `0`, any user can create a hard link to any file (see proc_sys_fs(5)). Most
/// distributions set it to `1`.
const PROTECTED_HARDLINKS_SYSCTL: &str = "/proc/sys/fs/protected_hardlinks";

/// Runs the agent until it receives a signal.
///
/// - The first signal stops the agent from accepting jobs. Running jobs may finish within the
///   shutdown window (`--leave-window-ms`).
/// - The second signal stops the running jobs.
/// - The third signal exits immediately.
///
/// # Errors
///
/// [`Failure`] if the agent cannot start, or if `--user` requires privileges that the process
/// lacks.
pub(crate) async fn run(args: args::Agent) -> Result<Outcome, Failure> {
    let args = args.with_environment(non_empty_env_var);
    let coordinator = args.coordinator.as_deref().ok_or_else(|| {
        Failure::usage(
            "no coordinator specified\n  hint: pass --coordinator or set STEADING_COORDINATOR; \
             an agent does not read context files",
        )
    })?;
    let endpoints = Endpoint::parse_list(coordinator)?;
    let is_secure = endpoints.iter().any(|one| matches!(one, Endpoint::Tls(_)));
    match &args.join {
        Some(token) if is_secure => check_token(token)?,
        Some(_) => {
            eprintln_wrapped!(
                "warning: ignoring the join token, because tokens are only used with https:// \
                 coordinators"
            )
        }
        None => (),
    }
    for folder in args.sources.iter().filter_map(|it| it.missing_directory()) {
        eprintln_wrapped!(
            "warning: --actions directory `{folder}` does not exist; jobs that use its actions \
             will move to another agent or fail"
        );
    }
    let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
    let metadata_server = args.metadata_server();
    let machine = match &metadata_server {
        Some(server) => server.machine(args.spot).await?,
        None => Machine::default(),
    };
    let properties = [
        ("zone", args.zone.or(machine.zone)),
        ("machine_type", args.machine_type.or(machine.machine_type)),
        ("version", Some(env!("CARGO_PKG_VERSION").to_owned())),
    ];
    let properties =
        properties.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let name = match args.name {
        Some(name) => name,
        None => nix::unistd::gethostname()
            .context("cannot read the hostname")?
            .to_string_lossy()
            .into_owned(),
    };
    let root = nix::unistd::Uid::effective().is_root();
    let slots = args.slots.unwrap_or_else(cores);
    // Reserve one user ID per slot. The reservation lasts until `uids` is dropped, so it covers all
    // jobs.
    let uids = match args.user.unwrap_or(if root { JobUser::PerSlot } else { JobUser::SelfUser }) {
        JobUser::SelfUser => None,
        JobUser::PerSlot if root => Some(Uids::take(Path::new(uids::LOCKS), None, slots)?),
        JobUser::PerSlot => {
            return Err(Failure::usage(
                "`--user per-slot` requires root to run jobs as other users\n  \
                 hint: start the agent as root, or pass --user self",
            ));
        }
    };
    if uids.is_some()
        && std::fs::read(PROTECTED_HARDLINKS_SYSCTL).is_ok_and(|it| it.trim_ascii() == b"0")
    {
        eprintln!(
            "warning: hard link protection is disabled on this machine, so jobs are not fully \
             isolated from its files\n  \
             hint: run `sysctl -w fs.protected_hardlinks=1`"
        );
    }
    let isolation = steading_agent::IsolationSetting {
        enabled: args.user != Some(JobUser::SelfUser) || args.networks.is_explicitly_own(),
        needs_host_sudo: false,
        mounts: args.mounts.iter().map(|path| shared_path(path)).collect::<Result<_, _>>()?,
        network: args.networks.setting(),
    };
    let images = images(&args.labels)?;
    let takes =
        takes(args.foreign, uids.is_some() && args.containers != Some(Containers::Trusted))?;
    let data_dir = local_farm::create_agent_dir(&args.data_dir)?;
    steading_agent::check_unused(&data_dir)?;
    crate::host::check_store(&data_dir)?;
    let containers = containers(args.containers, uids.is_some(), &data_dir).await?;
    if !images.is_empty() && containers == ContainersSetting::None {
        return Err(Failure::usage(
            "--labels maps a label to an image, but containers are disabled on this agent\n  \
             hint: pass --containers shared, or --containers trusted if jobs may have full control \
             of this machine",
        ));
    }
    let dir = args.identity.unwrap_or_else(|| data_dir.join("identity"));
    let identity =
        steading_agent::identity((&dir, &data_dir), &name, &endpoints, args.join.as_deref())
            .await
            .map_err(join_failure)?;
    let (listen, endpoint) = (args.cache_listen, args.cache_endpoint);
    let sharing = identity.clone().map(|identity| PeerSettings { identity, listen, endpoint });
    if listen.is_some() && sharing.is_none() {
        return Err(Failure::usage(
            "`--cache-listen` requires an agent certificate\n  \
             hint: join the farm through an https://HOST:PORT address to get one",
        ));
    }
    let dial = dial(identity.clone(), true);
    let cluster = Cluster::new(endpoints, dial).map_err(Failure::usage)?;
    // Background tasks, which are aborted when this function returns.
    let mut background_tasks = JoinSet::new();
    if let Some(identity) = &identity {
        background_tasks
            .spawn(cluster.persist_endpoints(&data_dir, identity.current().certified.id.cluster()));
    }
    background_tasks
        .spawn(steading_agent::renew_identity_forever(identity.clone(), cluster.clone()));
    let user = match &uids {
        Some(uids) => steading_agent::RunAs::PerSlotUid { base: uids.base() },
        None => steading_agent::RunAs::SelfUser,
    };
    let mut labels = labels(&args.labels);
    // An agent that is not root cannot hide its files, so restrict it to one project. An explicit
    // `--user self` means that the operator accepts the risk.
    if args.user.is_none() && !root {
        labels.push(ONE_PROJECT_LABEL.to_owned());
        eprintln_wrapped!(
            "note: this agent is not root and cannot hide its files from jobs, so it serves only the project \
             of its first job and does not fetch commits from connected repositories\n  \
             hint: to lift these restrictions, start it as root, or pass --user self"
        );
    }
    let (health, seen) = (Health::default(), resources());
    let config = steading_agent::Config {
        name,
        pool: args.pool,
        spot: args.spot || machine.spot,
        labels,
        takes,
        slots,
        leases_ahead: args.leases_ahead,
        limits: Some(limits::Setting { processes: args.processes_per_job }),
        data_dir,
        blobs: steading_agent::BlobsSetting::Own {
            bytes_max: args.store_gib.saturating_mul(1 << 30),
        },
        sharing,
        user,
        isolation,
        keeps_failed: false,
        verify_cache_rate: args.verify_cache,
        containers,
        images,
        properties: properties.collect(),
        preemption: Preemption { file: args.preemption_file, metadata_server },
        leave_window_ms: args.leave_window_ms,
        actions: ActionSettings {
            sources: match args.sources.is_empty() {
                true => vec![steading_agent::ActionSource::default()],
                false => args.sources,
            },
            node: args.node,
            expected: false,
            patient: true,
        },
        health: health.clone(),
        program: program()?,
        resources: Resources {
            cpu_milli: args.cpu_milli.unwrap_or(seen.cpu_milli),
            memory_mib: args.memory_mib.unwrap_or(seen.memory_mib),
        },
    };
    if let Some(address) = args.metrics {
        let observer = MetricsServer::listen(address).await?;
        background_tasks
            .spawn(async move { match observer.serve(AgentMonitor { health, identity }).await {} });
    }
    raise_open_file_limit(OPEN_FILES);
    let (farm, message) = (
        cluster.clone(),
        format!("connected as `{}`: {}", config.name, count(slots.into(), "slot")),
    );
    background_tasks.spawn(async move {
        farm.welcome().await;
        // Ignore write errors, because stdout may be closed.
        let _ = output::line(message);
    });
    let mut signals = Signals::catch()?.with_hangup()?;
    let (leave, stop) = (CancellationToken::new(), CancellationToken::new());
    let serve = steading_agent::run_until(config, cluster, leave.clone(), stop.clone());
    tokio::pin!(serve);
    for step in [&leave, &stop] {
        tokio::select! {
            served = &mut serve => return served.map(|()| Outcome::Success).map_err(serve_failure),
            () = signals.next() => step.cancel(),
        }
    }
    tokio::select! {
        served = serve => served?,
        () = signals.next() => return Ok(Outcome::Interrupted),
    }
    Ok(Outcome::Success)
}

/// Checks a value of `--mount`, and makes it absolute.
fn shared_path(path: &Path) -> Result<PathBuf, Failure> {
    let refuse = |why: &dyn std::fmt::Display| {
        Failure::usage(format!("cannot use `--mount {}`: {why}", path.display()))
    };
    let real = path.canonicalize().map_err(|error| refuse(&error))?;
    if real.parent().is_none() {
        return Err(refuse(&"jobs have their own root; name the directories that they need"));
    }
    // Keep the operator's spelling, which workflows use, unless it depends on this process.
    let is_plain = path.is_absolute() && !path.iter().any(|part| part == "..");
    Ok(if is_plain { path.components().collect() } else { real })
}

/// Classifies a failure to join the farm. A rejected token, name or certificate is a usage error.
fn join_failure(error: anyhow::Error) -> Failure {
    match error.downcast_ref() {
        Some(EnrollError::Refused(status)) if !is_transient(status) => Failure::Usage(error),
        Some(EnrollError::Files(_)) | None => Failure::from_user_path(error),
        Some(_) => Failure::Farm(error),
    }
}

fn serve_failure(error: anyhow::Error) -> Failure {
    if error.is::<steading_agent::AgentRejected>() {
        Failure::Usage(error)
    } else {
        Failure::Farm(error)
    }
}

/// The source of an agent's metrics and readiness status.
struct AgentMonitor {
    health: Health,
    identity: Option<Arc<Identity>>,
}

impl Monitored for AgentMonitor {
    async fn observe(&self) {
        self.health.observe();
        if let Some(identity) = &self.identity {
            steading_coordinator::observe_certificate(identity);
        }
    }

    async fn is_ready(&self) -> Result<(), String> {
        self.health.is_ready()
    }
}

/// Converts `--containers` to the agent's setting, and checks that this machine meets the
/// requirements of that mode. Without the option, jobs get private engines where that is possible.
async fn containers(
    wanted: Option<Containers>,
    has_users: bool,
    data_dir: &Path,
) -> Result<ContainersSetting, Failure> {
    match wanted {
        Some(Containers::Off) => Ok(ContainersSetting::None),
        Some(Containers::Trusted) => Ok(ContainersSetting::HostEngine),
        Some(Containers::Shared) => {
            check_private_engines(has_users, data_dir).await?;
            Ok(ContainersSetting::PrivateEngine)
        }
        None => Ok(match check_private_engines(has_users, data_dir).await {
            Ok(()) => ContainersSetting::PrivateEngineIfAvailable,
            Err(_) => ContainersSetting::None,
        }),
    }
}

/// Checks the requirements of `--containers shared`.
async fn check_private_engines(has_users: bool, data_dir: &Path) -> Result<(), Failure> {
    let refused = |why: &str, hint: &str| {
        Err(Failure::usage(format!("cannot use `--containers shared`: {why}\n  hint: {hint}")))
    };
    if !has_users {
        let why = "each job needs its own user, which acts as root inside containers";
        return refused(why, "start the agent as root, without --user self");
    }
    if let Err((why, remedy)) = check_podman().await {
        return refused(&why, &remedy);
    }
    let path = data_dir.to_string_lossy();
    if path.len() > SHARED_DIR_BYTES_MAX || path.contains([',', '"', ':', '\\']) {
        return refused(
            &format!(
                "the path `{path}` is too long for the container engine, or contains unsupported \
                 characters"
            ),
            &format!(
                "use a --data-dir of at most {SHARED_DIR_BYTES_MAX} bytes, without commas, colons, \
                 double quotes or backslashes"
            ),
        );
    }
    Ok(())
}

/// Determines from `--foreign` whether the agent accepts untrusted jobs.
///
/// `isolates_jobs` is true if a job can access neither the agent's private key nor other jobs.
fn takes(foreign: Option<Foreign>, isolates_jobs: bool) -> Result<AcceptedJobs, Failure> {
    const HINT: &str = "hint: start the agent as root, with neither --user self nor --containers \
         trusted";
    match foreign {
        None => Ok(AcceptedJobs::Ordinary),
        Some(Foreign::Also) if isolates_jobs => Ok(AcceptedJobs::Both),
        Some(Foreign::Also) => Err(Failure::usage(format!(
            "cannot use `--foreign also`: an untrusted job could read the secrets of later jobs on \
             this agent\n  {HINT}"
        ))),
        Some(Foreign::Only) => {
            if !isolates_jobs {
                eprintln_wrapped!(
                    "warning: an untrusted job can steal this agent's private key\n  {HINT}"
                );
            }
            Ok(AcceptedJobs::Untrusted)
        }
    }
}
