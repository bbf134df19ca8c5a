//! `stead cache`: what a farm keeps, and whom it believes.

mod forget;
mod quarantine;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use steading_proto::v1;
use steading_proto::v1::cache_client::CacheClient;
use steading_proto::v1::survey_request::Purpose;
use tonic::Code;

use crate::args::Farm;
use crate::connect::{FIRST_ANSWER_MAX, refusal};
use crate::context;
use crate::exit::Failure;
use crate::out;
use crate::text::{bytes, clean, count, row, table};

const HOUR_MS: u64 = 3_600_000;

#[derive(Args, Debug)]
pub struct Cache {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Count the blobs and results of each project. For admins
    Stats(Survey),
    /// Tell what nobody needs any more; with --delete, let it go
    ///
    /// Results that were not used for 30 days go. Blobs that no run, result or cache entry reaches are
    /// condemned, and deleted by a pass a day later or more if nobody has asked for them since. The leader makes
    /// such a pass once a day by itself. For admins.
    Gc {
        /// Do it
        #[arg(long)]
        delete: bool,
        #[command(flatten)]
        survey: Survey,
    },
    /// Look whether all blobs are there that runs, results and cache entries name; exits with 3 if not. For admins
    ///
    /// Without an object store results are not looked into, and what may have been evicted is only counted.
    Verify {
        /// Also read every blob; those that are corrupt go
        #[arg(long)]
        content: bool,
        #[command(flatten)]
        survey: Survey,
    },
    /// Count entries of a project that are bad; with --delete, remove them
    ///
    /// Those of all branches and people go, and are made anew by the next build. For twenty seconds a door or a job may
    /// still get one. For admins.
    Forget(forget::Forget),
    /// Believe nothing that an agent wrote since a time, and list the jobs and artifacts made from it
    ///
    /// Its results of cached steps and its entries of `actions/cache` and of build tools are no hits, in any
    /// project, and it writes no more of them. It still gets jobs, and their secrets: `stead agent remove` ends
    /// that. Without --agent, the agents in quarantine are listed. For admins.
    Quarantine(quarantine::Quarantine),
}

#[derive(Args, Debug)]
struct Survey {
    /// One JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    farm: Farm,
}

/// Does what the verb says.
///
/// # Errors
///
/// [`Failure`] where the farm refuses or does not answer, and where `verify` finds something.
pub(crate) async fn run(Cache { verb }: Cache) -> Result<(), Failure> {
    let (args, purpose) = match &verb {
        Verb::Quarantine(args) => return Box::pin(quarantine::run(args)).await,
        Verb::Forget(args) => return Box::pin(forget::run(args)).await,
        Verb::Stats(survey) => (survey, Purpose::Unspecified),
        Verb::Gc { delete: true, survey } => (survey, Purpose::Collect),
        Verb::Verify { content: true, survey } => (survey, Purpose::Read),
        Verb::Gc { survey, .. } | Verb::Verify { survey, .. } => (survey, Purpose::Tell),
    };
    let coordinators = context::require(&args.farm)?.coordinators;
    let request = v1::SurveyRequest { purpose: purpose.into() };
    let found = coordinators.call(FIRST_ANSWER_MAX, &request, CacheClient::survey);
    let found = found.await.map_err(|it| match it.code() {
        Code::Unimplemented => {
            Failure::usage("the farm is of an earlier version: upgrade its coordinators")
        }
        _ => refusal("look at the cache", it),
    })?;
    match verb {
        _ if args.json => out::line(as_json(&found, purpose))?,
        Verb::Gc { delete, .. } => out::prose(collected(&found, delete).trim_end())?,
        Verb::Verify { content, .. } => out::print(verified(&found, content))?,
        Verb::Stats(_) | Verb::Forget(_) | Verb::Quarantine(_) => out::print(stats(&found))?,
    }
    let is_damaged = found.projects.iter().any(|it| it.missing + it.corrupt > 0);
    if is_damaged && matches!(verb, Verb::Verify { .. }) {
        return Err(Failure::Farm(anyhow::anyhow!(
            "blobs are lost\n  hint: steps are executed again by themselves; logs and artifacts that are gone stay \
             so. See ops/runbooks/cache.md"
        )));
    }
    Ok(())
}

fn stats(found: &v1::SurveyResponse) -> String {
    let results = |it: &v1::ProjectSurvey| {
        if found.has_origin { it.results.to_string() } else { "-".to_owned() }
    };
    let table = of_projects(found, ["PROJECT", "BLOBS", "SIZE", "RESULTS"], |it| {
        let stored = it.stored.unwrap_or_default();
        vec![stored.blobs.to_string(), bytes(stored.bytes), results(it)]
    });
    table
        + if found.has_origin {
            ""
        } else {
            "cached results are not counted: this farm has no object store\n"
        }
}

fn collected(found: &v1::SurveyResponse, deletes: bool) -> String {
    if !found.has_origin {
        return "this farm has no object store: its coordinator evicts by itself, beyond `store_bytes_max`\n"
            .to_owned();
    }
    let size = |amount: Option<v1::Amount>| bytes(amount.unwrap_or_default().bytes);
    let heads =
        ["PROJECT", "SIZE", "OLD RESULTS", "UNREACHED", if deletes { "DELETED" } else { "DUE" }];
    let table = of_projects(found, heads, |it| {
        vec![size(it.stored), it.results_old.to_string(), size(it.unreached), size(it.due)]
    });
    let days = count(found.results_kept_ms / (24 * HOUR_MS), "day");
    let next = match found.due_in_ms.div_ceil(HOUR_MS) {
        0 if deletes => {
            "what nothing refers to and is a day old is marked: it is due in a day".to_owned()
        }
        0 => {
            "--delete deletes what was marked a day ago (DUE), and marks what nothing refers to (UNREACHED) and is a day old".to_owned()
        }
        hours => format!(
            "no blob is due for another {}: the last pass is not a day old",
            count(hours, "hour")
        ),
    };
    let done = if deletes { "are removed" } else { "go with --delete; nothing was changed" };
    let lost = match found.projects.iter().map(|it| it.missing).sum() {
        0 => String::new(),
        blobs => {
            format!("warning: the store lacks {}: see `stead cache verify`\n", count(blobs, "blob"))
        }
    };
    format!("{table}results unused for {days} {done}\n{next}\n{lost}")
}

fn verified(found: &v1::SurveyResponse, has_read: bool) -> String {
    let mut text = of_projects(found, ["PROJECT", "BLOBS", "MISSING", "CORRUPT"], |it| {
        let corrupt = if has_read { it.corrupt.to_string() } else { "-".to_owned() };
        vec![it.stored.unwrap_or_default().blobs.to_string(), it.missing.to_string(), corrupt]
    });
    for it in found.projects.iter().filter(|it| it.missing > 0) {
        let more = if it.missing > it.missing_digests.len() as u64 { ", among others" } else { "" };
        text += &format!("missing in {}{more}:\n", clean(&it.project));
        text.extend(it.missing_digests.iter().map(|digest| format!("  {}\n", clean(digest))));
    }
    for it in found.projects.iter().filter(|it| it.evicted > 0) {
        let (project, blobs) = (clean(&it.project), count(it.evicted, "blob"));
        text += &format!("evicted or lost in {project}: {blobs} of ended runs and cache entries\n");
    }
    text
}

fn of_projects<const N: usize>(
    found: &v1::SurveyResponse,
    heads: [&str; N],
    cells: impl Fn(&v1::ProjectSurvey) -> Vec<String>,
) -> String {
    if found.projects.is_empty() {
        return "the cache is empty\n".to_owned();
    }
    let rows =
        found.projects.iter().map(|it| [vec![clean(&it.project).into_owned()], cells(it)].concat());
    table(&Vec::from_iter([row(heads)].into_iter().chain(rows)))
}

/// What was not looked at is null.
fn as_json(found: &v1::SurveyResponse, purpose: Purpose) -> Value {
    let amount =
        |it: Option<v1::Amount>| it.map(|it| json!({"blobs": it.blobs, "bytes": it.bytes}));
    let has_marked = purpose != Purpose::Unspecified;
    let has_swept = has_marked && found.has_origin;
    let project = |it: &v1::ProjectSurvey| {
        json!({
            "project": it.project,
            "stored": amount(it.stored),
            "results": found.has_origin.then_some(it.results),
            "results_old": found.has_origin.then_some(it.results_old),
            "unreached": amount(it.unreached.filter(|_| has_swept)),
            "due": amount(it.due.filter(|_| has_swept)),
            "missing": has_marked.then_some(it.missing),
            "evicted": has_marked.then_some(it.evicted),
            "missing_digests": it.missing_digests,
            "corrupt": (purpose == Purpose::Read).then_some(it.corrupt),
        })
    };
    json!({
        "projects": found.projects.iter().map(project).collect::<Vec<_>>(),
        "deleted": purpose == Purpose::Collect,
        "due_in_ms": found.due_in_ms,
        "results_kept_ms": found.results_kept_ms,
    })
}
