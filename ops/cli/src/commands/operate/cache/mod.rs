//! `stead cache`: inspects and verifies the farm's cache, collects garbage, removes entries and
//! quarantines agents.

mod forget;
mod quarantine;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use steading_proto::v1;
use steading_proto::v1::cache_client::CacheClient;
use steading_proto::v1::survey_request::Purpose;

use crate::args::Farm;
use crate::args::examples::examples;
use crate::client::context;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, precondition_failure};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{bytes, clean, count, row, table};

const HOUR_MS: u64 = 3_600_000;

#[derive(Args, Debug)]
pub struct Cache {
    #[command(subcommand)]
    verb: CacheCommand,
}

#[derive(Debug, Subcommand)]
enum CacheCommand {
    /// Show the number and size of blobs (stored files) and the number of cached results, per
    /// project (admin only)
    #[command(after_help = examples!["stead cache stats"])]
    Stats(Survey),
    /// Preview garbage collection, or run it with --delete (admin only)
    ///
    /// Garbage collection deletes cached results that have not been used for 30 days. It also marks
    /// for deletion the blobs (stored files) that no run, cached result or cache entry references.
    /// A collection at least a day later deletes the marked blobs, except blobs that were requested
    /// in the meantime. The farm collects garbage automatically once a day.
    #[command(after_help = examples![
        "# Show what would be deleted",
        "stead cache gc",
        "# Collect garbage now",
        "stead cache gc --delete",
    ])]
    Gc {
        /// Collect garbage instead of only previewing
        #[arg(long)]
        delete: bool,
        #[command(flatten)]
        survey: Survey,
    },
    /// Check that the farm still has every blob (stored file) that a run, cached result or cache
    /// entry references (admin only)
    ///
    /// Exits with code 3 if a blob is missing or corrupt.
    ///
    /// On a farm without an object store, cached results are not checked. Such a farm also evicts
    /// old blobs to free disk space, so a missing blob is an error only if a release or an
    /// unfinished run needs it. Other missing blobs are reported as "evicted or lost" and do not
    /// affect the exit code.
    #[command(after_help = examples![
        "stead cache verify",
        "# Also detect corrupt blobs",
        "stead cache verify --content",
    ])]
    Verify {
        /// Also read and hash every blob, and delete corrupt blobs
        #[arg(long)]
        content: bool,
        #[command(flatten)]
        survey: Survey,
    },
    /// Count a project's matching cache entries, or remove them with --delete (admin only)
    ///
    /// Use this command to get rid of bad entries. Matching entries are removed for all branches
    /// and users, and the next build re-creates them. A cache proxy or a job may still get a
    /// removed entry for up to 20 seconds.
    #[command(after_help = examples![
        "# Count the entries that Gradle stored",
        "stead cache forget --project web --tool gradle",
        "# Remove `actions/cache` entries by key prefix",
        "stead cache forget --project web --key npm-linux- --delete",
    ])]
    Forget(forget::Forget),
    /// Stop using the cache entries that an agent wrote, and list the jobs and artifacts that may
    /// be affected (admin only)
    ///
    /// In every project, the cache entries that the agent wrote after the --since time become cache
    /// misses. This covers step results, `actions/cache` entries and build tool entries. The agent
    /// also cannot write new entries. The agent still receives jobs and their secrets; run `stead
    /// agent remove` to stop that.
    ///
    /// Without --agent, this command lists the quarantined agents.
    #[command(after_help = examples![
        "stead cache quarantine --agent build-1 --since 7d",
        "# List the quarantined agents",
        "stead cache quarantine",
        "# Trust the agent again",
        "stead cache quarantine --agent build-1 --lift",
    ])]
    Quarantine(quarantine::Quarantine),
}

#[derive(Args, Debug)]
struct Survey {
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    farm: Farm,
}

/// Runs a `stead cache` subcommand.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request, or if `verify` finds missing or
/// corrupt blobs.
pub(crate) async fn run(Cache { verb }: Cache) -> Result<(), Failure> {
    let (args, purpose) = match &verb {
        CacheCommand::Quarantine(args) => return Box::pin(quarantine::run(args)).await,
        CacheCommand::Forget(args) => return Box::pin(forget::run(args)).await,
        CacheCommand::Stats(survey) => (survey, Purpose::Unspecified),
        CacheCommand::Gc { delete: true, survey } => (survey, Purpose::Collect),
        CacheCommand::Verify { content: true, survey } => (survey, Purpose::Read),
        CacheCommand::Gc { survey, .. } | CacheCommand::Verify { survey, .. } => {
            (survey, Purpose::Tell)
        }
    };
    let coordinators = context::require(&args.farm)?.coordinators;
    let request = v1::SurveyRequest { purpose: purpose.into() };
    let found = coordinators.call(FIRST_RESPONSE_TIMEOUT, &request, CacheClient::survey);
    let found = found.await.map_err(|it| precondition_failure("inspect the cache", it))?;
    match verb {
        _ if args.json => output::line(as_json(&found, purpose))?,
        CacheCommand::Gc { delete, .. } => output::prose(gc_report(&found, delete).trim_end())?,
        CacheCommand::Verify { content, .. } => output::print(verify_report(&found, content))?,
        CacheCommand::Stats(_) | CacheCommand::Forget(_) | CacheCommand::Quarantine(_) => {
            output::print(stats(&found))?
        }
    }
    let is_damaged = found.projects.iter().any(|it| it.missing + it.corrupt > 0);
    if is_damaged && matches!(verb, CacheCommand::Verify { .. }) {
        return Err(Failure::Farm(anyhow::anyhow!(
            "some blobs are missing or corrupt\n  \
             hint: affected steps re-run automatically, but lost logs and artifacts are not \
             re-created; see ops/runbooks/cache.md"
        )));
    }
    Ok(())
}

fn stats(found: &v1::SurveyResponse) -> String {
    let results = |it: &v1::ProjectSurvey| {
        if found.has_origin { it.results.to_string() } else { "-".to_owned() }
    };
    let table = project_table(found, ["PROJECT", "BLOBS", "SIZE", "RESULTS"], |it| {
        let stored = it.stored.unwrap_or_default();
        vec![stored.blobs.to_string(), bytes(stored.bytes), results(it)]
    });
    table
        + if found.has_origin {
            ""
        } else {
            "cached results are not counted, because this farm has no object store\n"
        }
}

fn gc_report(found: &v1::SurveyResponse, deletes: bool) -> String {
    if !found.has_origin {
        return "this farm has no object store to collect; the coordinator evicts blobs \
             automatically when its cache exceeds `store_bytes_max`\n"
            .to_owned();
    }
    let size = |amount: Option<v1::Amount>| bytes(amount.unwrap_or_default().bytes);
    let heads =
        ["PROJECT", "SIZE", "OLD RESULTS", "UNREFERENCED", if deletes { "DELETED" } else { "DUE" }];
    let table = project_table(found, heads, |it| {
        vec![size(it.stored), it.results_old.to_string(), size(it.unreached), size(it.due)]
    });
    let days = count(found.results_kept_ms / (24 * HOUR_MS), "day");
    let next = match found.due_in_ms.div_ceil(HOUR_MS) {
        0 if deletes => {
            "marked unreferenced blobs that are more than a day old; they become due for deletion \
             in a day"
                .to_owned()
        }
        0 => "--delete would delete the blobs marked at least a day ago (DUE), and mark \
             UNREFERENCED blobs that are more than a day old"
            .to_owned(),
        hours => format!(
            "no blobs are due for deletion for another {}, because the last garbage collection was \
             less than a day ago",
            count(hours, "hour")
        ),
    };
    let done = if deletes {
        "were removed"
    } else {
        "would be removed with --delete; nothing was changed"
    };
    let lost = match found.projects.iter().map(|it| it.missing).sum() {
        0 => String::new(),
        blobs => {
            format!(
                "warning: the object store is missing {}; run `stead cache verify`\n",
                count(blobs, "blob")
            )
        }
    };
    format!("{table}results unused for {days} {done}\n{next}\n{lost}")
}

fn verify_report(found: &v1::SurveyResponse, has_read: bool) -> String {
    let mut text = project_table(found, ["PROJECT", "BLOBS", "MISSING", "CORRUPT"], |it| {
        let corrupt = if has_read { it.corrupt.to_string() } else { "-".to_owned() };
        vec![it.stored.unwrap_or_default().blobs.to_string(), it.missing.to_string(), corrupt]
    });
    for it in found.projects.iter().filter(|it| it.missing > 0) {
        let more =
            if it.missing > it.missing_digests.len() as u64 { " (partial list)" } else { "" };
        text += &format!("missing in {}{more}:\n", clean(&it.project));
        text.extend(it.missing_digests.iter().map(|digest| format!("  {}\n", clean(digest))));
    }
    for it in found.projects.iter().filter(|it| it.evicted > 0) {
        let (project, blobs) = (clean(&it.project), count(it.evicted, "blob"));
        text +=
            &format!("evicted or lost in {project}: {blobs} of finished runs and cache entries\n");
    }
    text
}

fn project_table<const N: usize>(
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

/// Formats the result of a cache scan as JSON. Values that a scan for `purpose` does not measure
/// are null.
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
