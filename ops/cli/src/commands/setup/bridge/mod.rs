//! `stead bridge`: manages bridges. A bridge lets the farm provide self-hosted runners to GitHub,
//! Forgejo or Gitea.

mod runner_upload;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use steading_model::Forge;
use steading_proto::v1;
use steading_proto::v1::bridges_client::BridgesClient;

use crate::args::FarmOrLocalArgs;
use crate::args::examples::examples;
use crate::args::values::duration_ms;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count, row};

/// A label with this suffix defaults to spot machines, on which a job may run twice. `LABEL=spot`
/// and `LABEL=on-demand` override the default.
const SPOT_SUFFIX: &str = "-spot";

#[derive(Args, Debug)]
pub struct Bridge {
    #[command(subcommand)]
    verb: BridgeCommand,
    #[command(flatten)]
    coordinated: FarmOrLocalArgs,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum BridgeCommand {
    /// Create or update a runner bridge for GitHub
    ///
    /// A bridge provisions an ephemeral self-hosted runner on the farm for each waiting job that
    /// has one of the bridge's labels in `runs-on`. When you update a bridge, options that you omit
    /// keep their values.
    #[command(after_help = examples![
        "stead bridge github https://github.com/acme --app 123456 --key app.pem \\",
        "    --runner actions-runner-linux-x64.tar.gz",
        "# Replace the key and keep all other settings",
        "stead bridge github https://github.com/acme --key new-app.pem",
    ])]
    Github(Set),
    /// Create or update a runner bridge for Forgejo 15 or later
    ///
    /// When a job on the server has one of the bridge's labels in `runs-on`, the bridge runs that
    /// job on the farm. When you update a bridge, options that you omit keep their values.
    #[command(after_help = examples![
        "stead bridge forgejo https://git.example.com/acme --key token.txt",
    ])]
    Forgejo(Set),
    /// Create or update a runner bridge for Gitea 1.25 or later
    ///
    /// When a job on the server has one of the bridge's labels in `runs-on`, the bridge runs that
    /// job on the farm. When you update a bridge, options that you omit keep their values.
    #[command(after_help = examples![
        "stead bridge gitea https://git.example.com/acme --key token.txt",
        "# Offer a label for spot machines and a label for agents with a GPU",
        "stead bridge gitea https://git.example.com/acme --labels build=spot,ml+gpu",
    ])]
    Gitea(Set),
    /// Upload or update the official runner software that a bridge starts
    ///
    /// GitHub stops accepting a runner version about 30 days after the next version is released, so
    /// upload each new release.
    #[command(after_help = examples!["stead bridge runner acme actions-runner-linux-x64.tar.gz"])]
    Runner {
        /// Bridge name
        name: String,
        /// GitHub's `actions-runner-linux-*.tar.gz` archive or its unpacked directory, or the
        /// Forgejo or Gitea runner binary
        file: PathBuf,
    },
    /// List bridges with their runner counts and problems
    #[command(after_help = examples!["stead bridge list"])]
    List,
    /// Remove a bridge
    ///
    /// The bridge stops accepting jobs. After its running jobs finish, the farm unregisters the
    /// bridge's runners and their labels from GitHub, Gitea or Forgejo.
    #[command(after_help = examples!["stead bridge remove acme"])]
    Remove {
        /// Bridge name
        name: String,
    },
}

#[derive(Args, Debug)]
struct Set {
    /// Web URL of the organization or repository to run jobs for; on Forgejo and Gitea, pass the
    /// server's own URL to run jobs for the whole server
    url: String,
    /// File with an access token that can manage runners, or with the GitHub App's private key; `-`
    /// reads stdin
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// App ID or client ID of the GitHub App that --key belongs to; pass `--app=` to switch back to
    /// an access token
    #[arg(long, value_name = "ID")]
    app: Option<String>,
    /// Official runner software: GitHub's `actions-runner-linux-*.tar.gz` archive or its unpacked
    /// directory, or the Forgejo or Gitea runner binary; required for GitHub
    ///
    /// Without this option, the farm executes Forgejo and Gitea jobs itself, which lets a job
    /// restart elsewhere if its machine is lost.
    #[arg(long, value_name = "FILE")]
    runner: Option<PathBuf>,
    /// Project in which the bridge's jobs run; they use its cache and count toward its limits and
    /// costs [default: default]
    #[arg(long, value_name = "NAME", env = "STEADING_PROJECT")]
    project: Option<String>,
    /// Bridge name [default: the last segment of the URL]
    #[arg(long)]
    name: Option<String>,
    /// Labels that workflows use in `runs-on`, comma-separated [default: NAME,NAME-spot, where NAME
    /// is the bridge's name]
    ///
    /// Each label has the form LABEL[=spot|on-demand][+AGENT_LABEL]..., where each AGENT_LABEL is a
    /// label that the agent must have. If you omit `=spot` and `=on-demand`, a label that ends in
    /// `-spot` is a spot label, and any other label is an on-demand label.
    ///
    /// Jobs with a spot label prefer spot machines and are re-run if the machine is lost. Jobs with
    /// an on-demand label never run on spot machines and never run twice.
    #[arg(long, value_name = "LABEL,...", value_delimiter = ',')]
    labels: Vec<String>,
    /// Maximum number of concurrent runners [default: 100]
    #[arg(long, value_name = "N")]
    most: Option<u32>,
    /// Accept jobs from forks, and provision runners only on agents started with --foreign
    #[arg(long)]
    foreign: bool,
    /// GitHub runner group [default: GitHub's default group]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// How long an idle runner waits for a job [default: 2m]
    #[arg(long, value_name = "DURATION")]
    idle: Option<String>,
}

/// Creates, updates, lists or removes bridges.
///
/// # Errors
///
/// [`Failure`] if a file cannot be read, or if the farm or the forge rejects the request.
pub(crate) async fn run(Bridge { verb, coordinated, json }: Bridge) -> Result<(), Failure> {
    let work = async |farm: &FarmHandle| match verb {
        BridgeCommand::Github(args) => set(farm, Forge::GitHub, args, json).await,
        BridgeCommand::Forgejo(args) => set(farm, Forge::Forgejo, args, json).await,
        BridgeCommand::Gitea(args) => set(farm, Forge::Gitea, args, json).await,
        BridgeCommand::Runner { name, file } => {
            let known = all(farm).await?.into_iter().find(|it| it.name == name);
            let known = known.and_then(|it| it.bridge).ok_or_else(|| {
                Failure::usage(format!(
                    "bridge `{name}` not found\n  hint: `stead bridge list` lists the bridges"
                ))
            })?;
            let forge = known.forge.parse().map_err(anyhow::Error::from)?;
            let runner = Some(
                runner_upload::upload(&farm.coordinators, &known.project, forge, &file).await?,
            );
            let request = v1::SetRunnerRequest { name: name.clone(), runner };
            let it = farm.request("set the runner", &request, BridgesClient::set_runner).await?;
            let version = clean(it.runner.as_ref().map_or("", |it| &it.version));
            output::result(
                json,
                as_json(&it),
                format_args!("bridge `{name}` now uses runner {version}"),
            )
        }
        BridgeCommand::List => list(&all(farm).await?, json),
        BridgeCommand::Remove { name } => {
            let request = v1::RemoveBridgeRequest { name };
            let it =
                farm.request("remove the bridge", &request, BridgesClient::remove_bridge).await?;
            let left = match it.queued + it.idle + it.busy {
                0 => String::new(),
                left => format!(
                    " and will be removed when no runners remain (currently {})",
                    count(left.into(), "runner")
                ),
            };
            output::result(
                json,
                as_json(&it),
                format_args!("bridge `{}` no longer accepts jobs{left}", it.name),
            )
        }
    };
    FarmHandle::farm(&coordinated).await?.run_and_stop(work).await
}

/// Lists the bridges that are visible to the caller.
pub(crate) async fn all(farm: &FarmHandle) -> Result<Vec<v1::BridgeInfo>, Failure> {
    let request = v1::ListBridgesRequest {};
    Ok(farm.request("list the bridges", &request, BridgesClient::list_bridges).await?.bridges)
}

/// Returns one line for each problem that the bridges report.
pub fn problems(all: &[v1::BridgeInfo]) -> impl Iterator<Item = String> {
    all.iter().flat_map(|it| {
        it.problems.iter().map(|why| format!("bridge `{}`: {}", it.name, clean(why)))
    })
}

async fn set(farm: &FarmHandle, forge: Forge, args: Set, json: bool) -> Result<(), Failure> {
    let url = args.url.trim_end_matches('/').trim_end_matches(".git").to_owned();
    let end = url.rsplit('/').next().and_then(|end| end.split(':').next()).unwrap_or_default();
    let name = args.name.unwrap_or_else(|| end.to_ascii_lowercase());
    let labels = labels(&name, &args.labels)?;
    let idle_ms = args.idle.map(|it| duration_ms(&it, 0, "90s or 5m")).transpose()?;
    let key = match &args.key {
        Some(file) if file.as_os_str() == "-" => {
            steading_base::read_text(std::io::stdin()).context("cannot read the key from stdin")
        }
        // Omit the file name from the error, because the user may have passed the token itself.
        Some(file) => steading_base::read_text_file(file).context("cannot read the `--key` file"),
        None => Ok(String::new()),
    };
    let key = key.map_err(Failure::Usage)?;
    if args.key.is_some() && key.trim().is_empty() {
        return Err(Failure::usage("the `--key` file is empty"));
    }
    let known = all(farm).await?.into_iter().find(|it| it.name == name && !it.removed);
    let known = known.and_then(|it| it.bridge);
    let labels =
        known.as_ref().filter(|_| args.labels.is_empty()).map_or(labels, |it| it.labels.clone());
    let usual =
        v1::Bridge { project: "default".into(), most: 100, idle_ms: 120_000, ..Default::default() };
    let known = known.unwrap_or(usual);
    let project = args.project.unwrap_or_else(|| known.project.clone());
    if !known.url.is_empty() && project != known.project {
        return Err(Failure::usage(format!(
            "bridge `{name}` already exists in project `{}`\n  \
             hint: choose another `--name`, or remove that bridge first",
            known.project
        )));
    }
    let runner = match &args.runner {
        Some(file) => Some(runner_upload::upload(&farm.coordinators, &project, forge, file).await?),
        None => None,
    };
    let bridge = v1::Bridge {
        forge: forge.as_str().to_owned(),
        url,
        project,
        labels,
        most: args.most.unwrap_or(known.most),
        foreign: args.foreign || known.foreign,
        group: args.group.unwrap_or(known.group),
        app: args.app.unwrap_or(known.app),
        idle_ms: idle_ms.unwrap_or(known.idle_ms),
    };
    let request = v1::SetBridgeRequest { name: name.clone(), bridge: Some(bridge), key, runner };
    let info = farm.request("configure the bridge", &request, BridgesClient::set_bridge).await?;
    let bridge = info.bridge.clone().unwrap_or_default();
    let message = format!(
        "bridge `{name}` runs jobs from {} that use one of these labels:",
        clean(&bridge.url)
    );
    output::result(json, as_json(&info), message)?;
    for (label, it) in bridge.labels.iter().collect::<BTreeMap<_, _>>() {
        let how = match (it.spot, forge == Forge::GitHub || info.runner.is_none()) {
            (true, true) => "spot machine; re-run if the machine is lost",
            (true, false) => "spot machine; never re-run",
            (false, _) => "on-demand machine; never re-run",
        };
        output::message(json, format_args!("  runs-on: {label:<24} # {how}"))?;
    }
    if forge != Forge::GitHub && info.runner.is_some() && !bridge.foreign {
        eprintln_wrapped!(
            "note: the official runner does not report where a job comes from, so jobs from forks \
             will run on regular agents"
        );
    }
    if forge == Forge::GitHub && info.runner.is_none() {
        eprintln_wrapped!(
            "next: download a runner archive from github.com/actions/runner/releases and run \
             `stead bridge runner {name} FILE`"
        );
    }
    Ok(())
}

fn labels(name: &str, given: &[String]) -> Result<HashMap<String, v1::bridge::Label>, Failure> {
    let usual = [name.to_owned(), format!("{name}{SPOT_SUFFIX}")];
    let read = |text: &String| {
        let text = text.trim().to_lowercase();
        let mut parts = text.split('+');
        let first = parts.next().unwrap_or_default();
        let (label, spot) = match first.split_once('=') {
            None => (first, first.ends_with(SPOT_SUFFIX)),
            Some((label, "spot")) => (label, true),
            Some((label, "on-demand")) => (label, false),
            Some(_) => {
                return Err(Failure::usage(format!(
                    "invalid label `{first}`: expected LABEL, LABEL=spot or LABEL=on-demand"
                )));
            }
        };
        Ok((
            label.to_owned(),
            v1::bridge::Label { spot, needs: parts.map(str::to_owned).collect() },
        ))
    };
    if given.is_empty() { &usual[..] } else { given }.iter().map(read).collect()
}

fn as_json(it: &v1::BridgeInfo) -> Value {
    let bridge = it.bridge.clone().unwrap_or_default();
    let labels = bridge.labels.iter();
    let labels = labels.map(|(name, it)| (name, json!({"spot": it.spot, "needs": it.needs})));
    json!({
        "name": it.name, "forge": bridge.forge, "url": bridge.url, "project": bridge.project,
        "labels": BTreeMap::from_iter(labels),
        "most": bridge.most, "foreign": bridge.foreign, "group": bridge.group, "app": bridge.app,
        "runner": it.runner.as_ref().map(|it| json!({"version": it.version, "since_ms": it.since_ms})),
        "removed": it.removed, "hired": it.hired, "queued": it.queued, "idle": it.idle, "busy": it.busy,
        "problems": it.problems,
    })
}

fn list(all: &[v1::BridgeInfo], json: bool) -> Result<(), Failure> {
    if json {
        return all.iter().map(as_json).try_for_each(output::line);
    }
    let mut rows = vec![row([
        "BRIDGE", "LABELS", "BUSY", "IDLE", "QUEUED", "MAX", "PROJECT", "RUNNER", "FORGE",
    ])];
    for it in all {
        let bridge = it.bridge.clone().unwrap_or_default();
        let runner = it.runner.as_ref();
        let labels = if it.removed {
            "(removing)".to_owned()
        } else {
            Vec::from_iter(BTreeSet::from_iter(bridge.labels.into_keys())).join(",")
                + if bridge.foreign { " (untrusted)" } else { "" }
        };
        let [busy, idle, queued, most] =
            [it.busy, it.idle, it.queued, bridge.most].map(|it| it.to_string());
        let runner = runner
            .map_or(if bridge.forge == "github" { "none" } else { "built-in" }, |it| &it.version);
        rows.push(row([
            &it.name,
            &labels,
            &busy,
            &idle,
            &queued,
            &most,
            &bridge.project,
            runner,
            &bridge.url,
        ]));
    }
    let without = "no bridges yet; see `stead bridge github --help`";
    output::table(&rows, &["MAX", "PROJECT", "RUNNER", "FORGE"], without)?;
    problems(all).try_for_each(|problem| output::line(format!("- {problem}")))
}
