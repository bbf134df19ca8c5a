//! `stead bridge`: the farm as self-hosted runners of GitHub, Forgejo and Gitea.

mod runner;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use steading_model::Forge;
use steading_proto::v1;
use steading_proto::v1::bridges_client::BridgesClient;
use tonic::Code;

use crate::args::Coordinated;
use crate::connect::{FIRST_ANSWER_MAX, failure};
use crate::coordinators::Coordinators;
use crate::exit::Failure;
use crate::given::duration_ms;
use crate::out;
use crate::out::tell_line;
use crate::reach::Reach;
use crate::text::{clean, count, row};

/// What the label ends in whose jobs may run twice, unless that is said.
const SPOT: &str = "-spot";

#[derive(Args, Debug)]
pub struct Bridge {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    coordinated: Coordinated,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Be GitHub's runners. Said again it changes what is named, as the key, and the rest stays
    Github(Set),
    /// Be Forgejo's runners, from release 15 on; likewise
    Forgejo(Set),
    /// Be Gitea's runners, from release 1.25 on; likewise
    Gitea(Set),
    /// Give the forge's own runner, or a newer one: GitHub refuses one that is about a month behind
    Runner {
        /// The bridge's
        name: String,
        /// GitHub's `actions-runner-linux-….tar.gz`, or its folder; the program of Forgejo or Gitea
        file: PathBuf,
    },
    /// List them, what they are doing, and what is wrong with them
    List,
    /// Take no more jobs. Those that run come to their end, then its labels are removed at the forge
    Remove {
        /// The bridge's
        name: String,
    },
}

#[derive(Args, Debug)]
struct Set {
    /// The organisation or repository whose jobs it takes, as a browser has it; of Forgejo and Gitea also the server
    url: String,
    /// A file with a token that may manage its runners, or with the App's private key; `-` for standard input
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The GitHub App whose key that is: its id or client id; `--app=` where a token takes its place
    #[arg(long, value_name = "ID")]
    app: Option<String>,
    /// The forge's own runner, as for `stead bridge runner`. GitHub needs it; without it the farm executes the jobs
    /// of Forgejo and Gitea itself, and they outlive their machines
    #[arg(long, value_name = "FILE")]
    runner: Option<PathBuf>,
    /// Whose runs, caches, limits and costs they are [default: default]
    #[arg(long, value_name = "NAME", env = "STEADING_PROJECT")]
    project: Option<String>,
    /// What it is called here [default: the end of the address]
    #[arg(long)]
    name: Option<String>,
    /// What workflows write in `runs-on`: LABEL[=spot|on-demand][+LABEL OF AGENTS]…. Jobs of a spot label prefer spot
    /// machines and run again when these are lost; others never run there, nor twice [default: NAME,NAME-spot]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    labels: Vec<String>,
    /// Most runners at once [default: 100]
    #[arg(long, value_name = "NUMBER")]
    most: Option<u32>,
    /// Hire on agents for strangers alone, and take the jobs of forks
    #[arg(long)]
    foreign: bool,
    /// GitHub's runner group [default: the default one]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// How long a runner waits for a job [default: 2m]
    #[arg(long, value_name = "DURATION")]
    idle: Option<String>,
}

/// Makes, lists or removes bridges.
///
/// # Errors
///
/// [`Failure`] where a file cannot be read, or the farm or the forge refuses.
pub(crate) async fn run(Bridge { verb, coordinated, json }: Bridge) -> Result<(), Failure> {
    let work = async |farm: &Reach| match verb {
        Verb::Github(args) => set(farm, Forge::GitHub, args, json).await,
        Verb::Forgejo(args) => set(farm, Forge::Forgejo, args, json).await,
        Verb::Gitea(args) => set(farm, Forge::Gitea, args, json).await,
        Verb::Runner { name, file } => {
            let known = all(farm).await?.into_iter().find(|it| it.name == name);
            let known = known.and_then(|it| it.bridge).ok_or_else(|| {
                Failure::usage(format!(
                    "there is no bridge `{name}`: `stead bridge list` names them"
                ))
            })?;
            let forge = known.forge.parse().map_err(anyhow::Error::from)?;
            let runner =
                Some(runner::upload(&farm.coordinators, &known.project, forge, &file).await?);
            let request = v1::SetRunnerRequest { name: name.clone(), runner };
            let it = farm.ask("set the runner", &request, BridgesClient::set_runner).await?;
            let version = clean(it.runner.as_ref().map_or("", |it| &it.version));
            out::answer(
                json,
                as_json(&it),
                format_args!("bridge `{name}` starts {version} from now on"),
            )
        }
        Verb::List => list(&all(farm).await?, json),
        Verb::Remove { name } => {
            let request = v1::RemoveBridgeRequest { name };
            let it = farm.ask("remove the bridge", &request, BridgesClient::remove_bridge).await?;
            let left = match it.queued + it.idle + it.busy {
                0 => String::new(),
                left => format!(", and goes with its {}", count(left.into(), "runner")),
            };
            out::answer(
                json,
                as_json(&it),
                format_args!("bridge `{}` takes no more jobs{left}", it.name),
            )
        }
    };
    Reach::farm(&coordinated).await?.ask_and_stop(work).await
}

/// Those that the caller may see.
async fn all(farm: &Reach) -> Result<Vec<v1::BridgeInfo>, Failure> {
    let request = v1::ListBridgesRequest {};
    Ok(farm.ask("list the bridges", &request, BridgesClient::list_bridges).await?.bridges)
}

/// The same for a caller that the farm has just let in; none of one from before there were any, whose gate knows no such method.
///
/// # Errors
///
/// [`Failure`] where the farm does not answer.
pub(crate) async fn if_any(farm: &Coordinators) -> Result<Vec<v1::BridgeInfo>, Failure> {
    match farm.call(FIRST_ANSWER_MAX, &v1::ListBridgesRequest {}, BridgesClient::list_bridges).await
    {
        Ok(all) => Ok(all.bridges),
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
            Ok(Vec::new())
        }
        Err(status) => Err(failure("list the bridges", status)),
    }
}

/// What is wrong with them, a line each.
pub fn problems(all: &[v1::BridgeInfo]) -> impl Iterator<Item = String> {
    all.iter().flat_map(|it| {
        it.problems.iter().map(|why| format!("bridge `{}`: {}", it.name, clean(why)))
    })
}

async fn set(farm: &Reach, forge: Forge, args: Set, json: bool) -> Result<(), Failure> {
    let url = args.url.trim_end_matches('/').trim_end_matches(".git").to_owned();
    let end = url.rsplit('/').next().and_then(|end| end.split(':').next()).unwrap_or_default();
    let name = args.name.unwrap_or_else(|| end.to_ascii_lowercase());
    let labels = labels(&name, &args.labels)?;
    let idle_ms = args.idle.map(|it| duration_ms(&it, 0, "90s or 5m")).transpose()?;
    let key = match &args.key {
        Some(file) if file.as_os_str() == "-" => {
            std::io::read_to_string(std::io::stdin()).context("cannot read the key")
        }
        // It may be the token itself.
        Some(file) => {
            std::fs::read_to_string(file).context("cannot read the file that `--key` names")
        }
        None => Ok(String::new()),
    };
    let key = key.map_err(Failure::Usage)?;
    if args.key.is_some() && key.trim().is_empty() {
        return Err(Failure::usage("the file that `--key` names is empty"));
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
            "bridge `{name}` is of project `{}`: choose another `--name`, or remove it first",
            known.project
        )));
    }
    let runner = match &args.runner {
        Some(file) => Some(runner::upload(&farm.coordinators, &project, forge, file).await?),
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
    let info = farm.ask("set the bridge", &request, BridgesClient::set_bridge).await?;
    let bridge = info.bridge.clone().unwrap_or_default();
    let said = format!("bridge `{name}` takes the jobs of {} that say", clean(&bridge.url));
    out::answer(json, as_json(&info), said)?;
    for (label, it) in bridge.labels.iter().collect::<BTreeMap<_, _>>() {
        let how = match (it.spot, forge == Forge::GitHub || info.runner.is_none()) {
            (true, true) => "on a spot machine, and again if that is lost",
            (true, false) => "on a spot machine, once",
            (false, _) => "on demand, never twice",
        };
        out::say(json, format_args!("  runs-on: {label:<24} # {how}"))?;
    }
    if forge != Forge::GitHub && info.runner.is_some() && !bridge.foreign {
        tell_line!(
            "note: its own runner does not say whose job it has, so forks' jobs run on ordinary agents"
        );
    }
    if forge == Forge::GitHub && info.runner.is_none() {
        tell_line!(
            "next: `stead bridge runner {name} FILE`, with an archive from github.com/actions/runner/releases"
        );
    }
    Ok(())
}

fn labels(name: &str, given: &[String]) -> Result<HashMap<String, v1::bridge::Label>, Failure> {
    let usual = [name.to_owned(), format!("{name}{SPOT}")];
    let read = |text: &String| {
        let text = text.trim().to_lowercase();
        let mut parts = text.split('+');
        let first = parts.next().unwrap_or_default();
        let (label, spot) = match first.split_once('=') {
            None => (first, first.ends_with(SPOT)),
            Some((label, "spot")) => (label, true),
            Some((label, "on-demand")) => (label, false),
            Some(_) => {
                return Err(Failure::usage(format!(
                    "`{first}` is neither LABEL=spot nor LABEL=on-demand"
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
        return all.iter().map(as_json).try_for_each(out::line);
    }
    let mut rows = vec![row([
        "BRIDGE", "LABELS", "BUSY", "IDLE", "QUEUED", "MOST", "PROJECT", "RUNNER", "FORGE",
    ])];
    for it in all {
        let bridge = it.bridge.clone().unwrap_or_default();
        let runner = it.runner.as_ref();
        let labels = if it.removed {
            "(goes)".to_owned()
        } else {
            Vec::from_iter(BTreeSet::from_iter(bridge.labels.into_keys())).join(",")
                + if bridge.foreign { " (foreign)" } else { "" }
        };
        let [busy, idle, queued, most] =
            [it.busy, it.idle, it.queued, bridge.most].map(|it| it.to_string());
        let runner = runner
            .map_or(if bridge.forge == "github" { "none" } else { "the farm" }, |it| &it.version);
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
    let without = "no bridges yet: `stead bridge github --help`";
    out::table(&rows, &["MOST", "PROJECT", "RUNNER", "FORGE"], without)?;
    problems(all).try_for_each(|problem| out::line(format!("- {problem}")))
}
