//! `stead door`: runs the cache proxy, through which build tools on this machine use the farm's
//! cache.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use clap::builder::PossibleValuesParser;
use steading_base::{replace, try_lock};
use steading_cas::cache_proxy::{
    CacheProxy as Served, ProxyOptions, ProxyStats, TOKEN_VARIABLE, TOOLS, URL_VARIABLE,
};
use steading_cas::client::actions::Actions;
use steading_cas::hash::digest_of;
use steading_cas::{Blobs, Store, StoreOptions};
use steading_model::DigestFunction;
use steading_proto::v1;
use steading_proto::v1::projects_client::ProjectsClient;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::args::Farm;
use crate::client::context;
use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{is_transient, rpc_failure};
use crate::signals::Signals;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::clean;

/// The default listen address of the cache proxy.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7007";

/// Number of proxy tokens that stay valid. Each login adds a token, and older tokens are kept so
/// that existing build tool settings continue to work.
const TOKENS_MAX: usize = 16;

/// Extension of the token file, which is stored next to the context file.
const TOKENS_EXTENSION: &str = "door";

/// Extension of the file with the secret for `--trusted` proxies.
const TRUSTED_SECRET_EXTENSION: &str = "trusted-door";

/// Timeout for looking up the caller's permissions. The proxy starts even if the lookup times out.
const PERMISSION_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long shutdown waits for pending uploads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Minimum interval between warnings about failed transfers.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Intervals for refreshing the coordinator endpoints, and for checking that the proxy's directory
/// still exists.
const ENDPOINT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct Door {
    /// Project whose cache to serve
    #[arg(long, value_name = "NAME", default_value = "default", env = "STEADING_PROJECT")]
    project: String,
    /// Loopback address to listen on; build tools authenticate with a token, which is part of the
    /// settings that --lines prints
    #[arg(long, value_name = "ADDRESS", default_value = DEFAULT_ADDRESS)]
    listen: SocketAddr,
    /// Write to the project's trusted cache, which all of its runs and users read [default: write
    /// to a personal cache that only you read]
    ///
    /// Use this option on a CI server while it builds one of the project's trusted refs, such as
    /// main. The option requires the `vouch` permission (`stead grant add --vouch`). Configure
    /// build tools with the output of `stead door --trusted --lines TOOL`: a trusted proxy rejects
    /// tools whose settings were printed without --trusted.
    #[arg(long)]
    trusted: bool,
    /// Print the settings that point this build tool at the cache proxy, and exit
    ///
    /// If you run this command in a workflow step, the settings point at the cache proxy that
    /// Steading provides for that job.
    #[arg(long, value_name = "TOOL", value_parser = PossibleValuesParser::new(TOOLS.iter().map(|it| it.name)))]
    lines: Option<String>,
    /// Directory for the proxy's local cache [default: under ~/.cache/steading/door]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Maximum size of the local cache, in GiB
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    store_gib: u64,
    #[command(flatten)]
    farm: Farm,
}

/// Serves until a signal arrives, and then finishes the pending uploads. A second signal exits
/// immediately.
///
/// # Errors
///
/// [`Failure`] if the address cannot be bound or the project does not exist.
pub(crate) async fn run(mut args: Door) -> Result<Outcome, Failure> {
    // As in `stead submit`, an empty name selects the default project.
    if args.project.is_empty() {
        args.project = "default".to_owned();
    }
    if !args.listen.ip().is_loopback() {
        return Err(Failure::usage(format!(
            "{} is not a loopback address, and build tools connect without TLS\n  \
             hint: start a cache proxy on each machine instead",
            args.listen
        )));
    }
    let tool = TOOLS.iter().find(|tool| Some(tool.name) == args.lines.as_deref());
    if let Some((tool, (address, token))) = tool.zip(job_proxy(&args)) {
        return output::print(tool.config_text(address, &token)).map(|()| Outcome::Success);
    }
    // Use the token file next to the selected context file only if a login has created it, because
    // that directory may be read-only.
    let named = args
        .farm
        .context
        .clone()
        .or_else(|| std::env::var_os(context::CONTEXT_VAR).map(PathBuf::from));
    let named = named.filter(|context| context.with_extension(TOKENS_EXTENSION).exists());
    let context = named.or_else(context::default_path).ok_or_else(no_home)?;
    let (tokens, tokens_in) = match args.trusted {
        true => {
            let at_home =
                |failure| trusted_token(&context::default_path().ok_or(failure)?, &args.project);
            (vec![trusted_token(&context, &args.project).or_else(at_home)?], None)
        }
        false => (tokens(&context, None)?, Some(context.with_extension(TOKENS_EXTENSION))),
    };
    if let Some(tool) = tool {
        if std::io::stdout().is_terminal() {
            eprintln!("add these settings to {}:", tool.config_location());
        }
        return output::print(tool.config_text(args.listen, &tokens[0])).map(|()| Outcome::Success);
    }
    let farm = context::require(&args.farm)?;
    let access_description = access_description(&farm.coordinators, &args).await?;
    let listener = TcpListener::bind(args.listen).await.map_err(|error| {
        let hint = "hint: another cache proxy may be running; choose a different port with \
             --listen";
        Failure::usage(format!("cannot listen on {}: {error}\n  {hint}", args.listen))
    })?;
    let address = listener.local_addr()?;
    let dir = args.data_dir.map_or_else(|| folder(&farm.name, &args.project), Ok)?;
    let (lock, local) = store(&dir, args.store_gib.saturating_mul(1 << 30))?;
    let channel = farm.coordinators.channel();
    let blobs = Blobs::Tiered { local, remote: farm.coordinators.uploads(args.project.clone()) };
    let scope = format!("{}/{}", args.project, if args.trusted { "trusted" } else { "own" });
    let pauses = std::sync::Weak::new();
    let opening = ProxyOptions {
        tokens,
        tokens_file: tokens_in,
        scope,
        reads: true,
        writes: u64::MAX,
        pauses,
    };
    let door =
        Served::new(&blobs, &Actions::remote(channel), opening).map_err(anyhow::Error::from)?;
    let mut signals = Signals::catch()?.with_hangup()?;
    output::line(format_args!("listening on http://{address}"))?;
    let listen = if address.to_string() == DEFAULT_ADDRESS {
        String::new()
    } else {
        format!(" --listen {address}")
    };
    let trusted = if args.trusted {
        format!(" --trusted --project {}", clean(&args.project))
    } else {
        String::new()
    };
    let names: Vec<&str> = TOOLS.iter().map(|tool| tool.name).collect();
    eprintln!("cache of project `{}`: {access_description}", clean(&args.project));
    eprintln!(
        "to configure a build tool, run `stead door{listen}{trusted} --lines TOOL`, where TOOL is \
         one of:\n  {}",
        names.join(" ")
    );
    let end = async {
        signals.next().await;
        if timeout(Duration::ZERO, door.drained()).await.is_err() {
            eprintln!(
                "uploading pending cache entries; send the signal again (Ctrl-C) to exit without \
                 waiting"
            );
        }
        tokio::select! {
            drained = timeout(DRAIN_TIMEOUT, door.drained()) => drained.is_ok(),
            () = signals.next() => false,
        }
    };
    let is_drained = tokio::select! {
        never = Box::pin(door.clone().serve(listener)) => match never {},
        never = report_transfer_errors(&door) => match never {},
        never = refresh_endpoints(&farm.coordinators) => match never {},
        failure = maintain_directory(&dir, lock) => return Err(failure),
        is_drained = end => is_drained,
    };
    let ProxyStats { hits, misses, stored: kept, lost, last_error: trouble } =
        door.stats().map(|it| it.borrow().clone()).unwrap_or_default();
    let why =
        trouble.filter(|_| lost > 0).map(|why| format!(": {}", clean(&why))).unwrap_or_default();
    eprintln!("cache hits: {hits}, misses: {misses}, stored: {kept}, not stored: {lost}{why}");
    Ok(if is_drained { Outcome::Success } else { Outcome::Interrupted })
}

/// Inside a job, returns the address and token of the job's own cache proxy. Returns `None` if
/// `--trusted` or `--listen` selects another proxy.
fn job_proxy(args: &Door) -> Option<(SocketAddr, String)> {
    let address = std::env::var(URL_VARIABLE).ok()?.strip_prefix("http://")?.parse().ok()?;
    let token = std::env::var(TOKEN_VARIABLE).ok()?;
    (!args.trusted && args.listen.to_string() == DEFAULT_ADDRESS).then_some((address, token))
}

/// The settings of all supported build tools, for the user who logs in with `join_token`.
pub fn tool_settings(join_token: &str) -> String {
    let (address, token) =
        (DEFAULT_ADDRESS.parse().expect("it is an address"), derive_token(join_token));
    let lines = |it: &steading_cas::cache_proxy::Tool| {
        format!(
            "\n# {}: add to {}\n{}",
            it.name,
            it.config_location(),
            it.config_text(address, &token)
        )
    };
    TOOLS.iter().map(lines).collect()
}

/// Returns the tokens that this user's cache proxies accept, newest first. Adds the token derived
/// from `join_token`, or a random token if none exists yet.
///
/// # Errors
///
/// [`Failure`] if the token file cannot be written.
pub fn tokens(context: &Path, join_token: Option<&str>) -> Result<Vec<String>, Failure> {
    let path = context.with_extension(TOKENS_EXTENSION);
    let known = std::fs::read_to_string(&path).unwrap_or_default();
    let mut tokens: Vec<String> = known.split_whitespace().map(str::to_owned).collect();
    let new = match join_token {
        Some(join_token) => derive_token(join_token),
        None if tokens.is_empty() => {
            derive_token(&format!("{:?}", steading_base::random_bytes::<32>()?))
        }
        None => return Ok(tokens),
    };
    tokens.retain(|token| *token != new);
    tokens.insert(0, new);
    tokens.truncate(TOKENS_MAX);
    let folder = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = folder.and_then(|()| replace(&path, (tokens.join("\n") + "\n").as_bytes()));
    written.with_context(|| format!("cannot write `{}`", path.display()))?;
    Ok(tokens)
}

/// Returns the token for a `--trusted` proxy. The token is derived from a separate secret that is
/// never printed.
///
/// A pull request build could connect to a trusted proxy that listens on the usual port. The
/// regular token, which that build has, must neither be accepted there nor reveal the trusted
/// token.
///
/// The secret is created atomically, because the proxy and `stead door --lines` may start at the
/// same time.
fn trusted_token(context: &Path, project: &str) -> Result<String, Failure> {
    let path = context.with_extension(TRUSTED_SECRET_EXTENSION);
    let make = |folder: &Path| {
        std::fs::create_dir_all(folder)?;
        let file = tempfile::NamedTempFile::new_in(folder)?;
        std::fs::write(&file, steading_base::random_bytes::<32>()?)?;
        match file.persist_noclobber(&path) {
            Err(refused) if !path.exists() => Err(refused.error),
            _ => Ok(()),
        }
    };
    let made = path.parent().filter(|_| !path.exists()).map_or(Ok(()), make);
    let secret = made.and_then(|()| std::fs::read(&path));
    let secret = secret.with_context(|| {
        format!("cannot store the cache proxy's secret in `{}`", path.display())
    })?;
    if secret.is_empty() {
        return Err(Failure::usage(format!(
            "secret file `{}` is empty\n  \
             hint: delete the file, and a new secret will be generated",
            path.display()
        )));
    }
    Ok(derive_token(&format!("{project}\n{secret:?}")))
}

/// Derives a proxy token with a one-way hash, so that the token does not reveal `secret`.
fn derive_token(secret: &str) -> String {
    short_hash(&format!("opens a door\n{}", secret.trim()))
}

fn short_hash(text: &str) -> String {
    digest_of(DigestFunction::Blake3, text.as_bytes()).hash_hex()[..40].to_owned()
}

/// Looks up the caller's permissions in the project, and returns a description of the caller's
/// cache access.
async fn access_description(
    coordinators: &Coordinators,
    args: &Door,
) -> Result<&'static str, Failure> {
    let request = v1::ListProjectsRequest { name: args.project.clone(), ..Default::default() };
    let mut client = ProjectsClient::new(coordinators.channel());
    let ask = async {
        match client.list_projects(request).await {
            // Create the default project. The first run normally creates it, but a farm that is
            // used only as a cache has no runs.
            Err(status) if status.code() == tonic::Code::NotFound && args.project == "default" => {
                let request = v1::OpenProjectRequest { name: args.project.clone() };
                client.open_project(request).await.map(tonic::Response::into_inner)
            }
            listed => listed.map(|it| it.into_inner().projects.pop().unwrap_or_default()),
        }
    };
    let project = match timeout(PERMISSION_LOOKUP_TIMEOUT, ask).await {
        Ok(Ok(project)) => project,
        Ok(Err(status)) if !is_transient(&status) => {
            return Err(rpc_failure("start the cache proxy", status));
        }
        Ok(Err(_)) | Err(_) => {
            return Ok("the farm is not responding; build tools get cache misses until it is \
                 reachable");
        }
    };
    match (project.right() == v1::Right::Read, args.trusted) {
        (false, false) => Ok("reading from the trusted cache, writing to your personal cache"),
        (true, false) => {
            Ok("reading from the trusted cache; writing requires the `run` permission")
        }
        (false, true) if project.vouch => Ok("reading from and writing to the trusted cache"),
        (_, true) => Err(Failure::usage(format!(
            "`--trusted` requires the `vouch` permission\n  \
             hint: ask a project manager to run `stead grant add NAME run --vouch --project {}`",
            clean(&args.project)
        ))),
    }
}

async fn report_transfer_errors(door: &Served) -> std::convert::Infallible {
    if let Some(mut fared) = door.stats() {
        while fared.changed().await.is_ok() {
            let why = fared.borrow_and_update().last_error.clone().unwrap_or_default();
            eprintln_wrapped!(
                "warning: a cache download or upload failed (builds continue): {}",
                clean(&why)
            );
            tokio::time::sleep(WARNING_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Periodically refreshes the coordinator endpoints, because a proxy may outlive the coordinators
/// in the context file.
async fn refresh_endpoints(coordinators: &Coordinators) -> std::convert::Infallible {
    loop {
        coordinators.learn_endpoints(
            &crate::client::coordinators::discover_endpoints(coordinators, true).await,
        );
        tokio::time::sleep(ENDPOINT_REFRESH_INTERVAL).await;
    }
}

/// Re-creates and locks the proxy's directory if it is deleted, for example when the user clears
/// `~/.cache`. Returns only if that fails.
async fn maintain_directory(dir: &Path, mut held: std::fs::File) -> Failure {
    loop {
        tokio::time::sleep(DIRECTORY_CHECK_INTERVAL).await;
        if held.metadata().is_ok_and(|it| it.nlink() == 0) {
            match lock(dir) {
                Ok(new) => held = new,
                Err(failure) => return failure,
            }
        }
    }
}

fn folder(farm: &str, project: &str) -> Result<PathBuf, Failure> {
    let of =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let caches =
        of("XDG_CACHE_HOME").or_else(|| Some(of("HOME")?.join(".cache"))).ok_or_else(no_home)?;
    Ok(caches.join("steading/door").join(&short_hash(&format!("{farm}\n{project}"))[..16]))
}

fn lock(dir: &Path) -> Result<std::fs::File, Failure> {
    let locked = std::fs::create_dir_all(dir).and_then(|()| try_lock(&dir.join("LOCK"), 0o600));
    locked.with_context(|| format!("cannot use `{}`", dir.display()))?.ok_or_else(|| {
        Failure::usage(format!(
            "another cache proxy is using `{}`\n  \
             hint: choose a different directory with --data-dir",
            dir.display()
        ))
    })
}

fn store(dir: &Path, bytes_max: u64) -> Result<(std::fs::File, Store), Failure> {
    let lock = lock(dir)?;
    let store = Store::open(&dir.join("cas"), StoreOptions { bytes_max, durable: false });
    Ok((lock, store.context("cannot open the cache proxy's local cache")?))
}

fn no_home() -> Failure {
    Failure::usage(
        "cannot choose a directory for the cache proxy's token and local cache\n  hint: set HOME",
    )
}
