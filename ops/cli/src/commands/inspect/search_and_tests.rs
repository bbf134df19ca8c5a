//! `stead search` and `stead tests`: log search and test history, as in the web UI.

use clap::Args;
use serde_json::{Value, json};
use steading_base::now_ms;
use steading_proto::json::json_with;
use steading_proto::v1;
use steading_proto::v1::insights_client::InsightsClient;

use crate::args::ProjectArgs;
use crate::args::values::duration_ms;
use crate::farm_handle::{FarmHandle, run_id};
use crate::progress::screen::strip_escape_sequences;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count, duration};

/// Number of slowest tests to print.
const SLOWEST_SHOWN: usize = 10;

/// Lines of a failure message are joined until the excerpt has at least this many bytes.
const EXCERPT_BYTES_MIN: usize = 24;

#[derive(Args, Debug)]
pub struct Search {
    /// Words that must all appear in one line
    ///
    /// The search matches whole words and ignores case. Put a phrase in double quotes, as in '"out
    /// of memory"'. To exclude a word, prefix it with `-` and put it after `--`.
    #[arg(required = true)]
    words: Vec<String>,
    /// Search only jobs whose name contains this text
    #[arg(long, value_name = "TEXT")]
    job: Option<String>,
    /// Search only runs of this branch or full ref
    #[arg(long = "ref", value_name = "REF")]
    git_ref: Option<String>,
    /// Search only runs newer than this, such as 2h or 7d
    #[arg(long, value_name = "DURATION")]
    since: Option<String>,
    /// Search only runs older than this, such as 2h or 7d
    #[arg(long, value_name = "DURATION")]
    until: Option<String>,
    /// Maximum number of lines to print; at most five come from each log
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    #[command(flatten)]
    of: ProjectArgs,
}

#[derive(Args, Debug)]
pub struct Tests {
    /// Show the tests of this run, such as run-7 or 7 [default: the latest runs of the branch that
    /// --ref selects]
    ///
    /// Each test's history comes from the runs before this one.
    run: Option<String>,
    /// Show the tests of this branch or full ref
    ///
    /// The default is the first of the project's trusted refs (usually the default branch) that has
    /// test results, or else the ref of the latest run.
    #[arg(long = "ref", value_name = "REF", conflicts_with = "run")]
    git_ref: Option<String>,
    #[command(flatten)]
    of: ProjectArgs,
}

/// Prints matching log lines, newest run first. Like `grep`, exits with code 1 if nothing matches.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn search(
    Search { words, job, git_ref, since, until, limit, of }: Search,
) -> Result<Outcome, Failure> {
    let ago = |text: Option<String>| match text {
        None => Ok(0),
        Some(it) => duration_ms(&it, 0, "2h or 7d").map(|ms| now_ms().saturating_sub(ms).max(1)),
    };
    let request = v1::SearchLogsRequest {
        project: of.project.clone(),
        query: words.join(" "),
        job: job.unwrap_or_default(),
        r#ref: git_ref.unwrap_or_default(),
        since_ms: ago(since)?,
        until_ms: ago(until)?,
        page_size: limit,
        page_token: String::new(),
    };
    let search = async |farm: &FarmHandle| {
        let (mut request, mut left, mut lost) = (request.clone(), limit as usize, false);
        let at = &farm.farm_options;
        loop {
            let found =
                farm.request("search the logs", &request, InsightsClient::search_logs).await?;
            for it in found.hits.iter().take(left) {
                let v1::GetAttemptRequest { run_id, job_id, attempt } = it.of.unwrap_or_default();
                let step = u16::try_from(u64::from(it.stream) + 1)
                    .map(|step| format!(" --step {step}"))
                    .unwrap_or_default();
                let next =
                    [format!("stead logs{at} run-{run_id} job-{job_id} --attempt {attempt}{step}")];
                match of.json {
                    true => output::line(json_with(it, json!({"next": next})))?,
                    false => output::line(format_args!(
                        "run-{run_id}  {}{}  {}:{}  {}",
                        clean(&it.job),
                        if attempt > 1 { format!(" (attempt {attempt})") } else { String::new() },
                        clean(steading_model::limits::truncate_utf8(&it.step, 30)),
                        it.line,
                        strip_escape_sequences(&it.text)
                    ))?,
                }
            }
            lost |= found.lost;
            (left, request.page_token) =
                (left.saturating_sub(found.hits.len()), found.next_page_token);
            if left == 0 || request.page_token.is_empty() {
                const LOST: &str = "some logs are no longer stored and were not searched";
                if lost && left == limit as usize {
                    return Err(anyhow::anyhow!(
                        "{LOST}; the remaining logs have no matching lines\n  \
                         hint: the oldest logs are deleted when storage is full; pass --since to \
                         skip older runs"
                    )
                    .into());
                } else if lost {
                    eprintln_wrapped!("warning: {LOST}");
                }
                if left == limit as usize {
                    eprintln!("no matching lines (the search matches whole words only)");
                } else if !request.page_token.is_empty() {
                    eprintln!("there may be more matches; raise --limit to see them");
                }
                return Ok(if left < limit as usize {
                    Outcome::Success
                } else {
                    Outcome::RunFailed
                });
            }
        }
    };
    FarmHandle::new(&of.coordinated).await?.run_and_stop(search).await
}

/// Prints the failing, flaky and slowest tests.
pub(crate) async fn tests(Tests { run, git_ref, of }: Tests) -> Result<(), Failure> {
    let run_id = run.as_deref().map(run_id).transpose()?.map_or(0, |it| it.counter());
    let request = v1::ListTestsRequest {
        project: of.project.clone(),
        r#ref: git_ref.unwrap_or_default(),
        run_id,
    };
    let list = async |it: &FarmHandle| {
        it.request("list the tests", &request, InsightsClient::list_tests).await
    };
    let farm = FarmHandle::new(&of.coordinated).await?;
    let at = farm.farm_options.clone();
    let it = farm.run_and_stop(list).await?;
    let last = (it.last_run_id > 0).then(|| format!("run-{}", it.last_run_id));
    if of.json {
        let [failed, flaky, slowest] = [&it.failed, &it.flaky, &it.slowest]
            .map(|all| Value::from_iter(all.iter().map(|it| as_json(it, &at))));
        return output::line(json_with(
            &it,
            json!({"failed": failed, "flaky": flaky, "slowest": slowest}),
        ));
    } else if it.runs == 0 {
        let apart = format!(
            "\n  hint: for a cancelled run, or a run with --job or --matrix, use `stead tests{at} RUN`"
        );
        return output::prose(format!(
            "no test results found; jobs must leave JUnit XML files in their workspace{}",
            if run.is_none() { &apart } else { "" }
        ));
    }
    output::line(format_args!(
        "{}{}: {} passed, {} failed; history of {}, oldest first",
        clean(&it.r#ref),
        last.map(|run| format!(" as of {run}")).unwrap_or_default(),
        it.passed,
        it.failures,
        count(it.runs.into(), "run")
    ))?;
    for (title, all) in [
        ("failed", &it.failed[..]),
        ("flaky", &it.flaky[..]),
        ("slowest", &it.slowest[..it.slowest.len().min(SLOWEST_SHOWN)]),
    ] {
        for test in all {
            let more = match title {
                "failed" => format!("since run-{}: {}", test.since_run_id, excerpt(&test.message)),
                "flaky" => test.flaky.clone(),
                _ => duration(test.us / 1_000),
            };
            let suite = if test.suite == test.name { "" } else { &test.suite };
            output::line(format_args!(
                "{title:8} {}  {}  {}",
                test.history,
                clean(format!("{suite} {}", test.name).trim()),
                strip_escape_sequences(&more)
            ))?;
        }
    }
    Ok(())
}

/// Joins the first lines of a failure message into one line. With many test frameworks, the first
/// line is only a source location or `Failed`.
fn excerpt(message: &str) -> String {
    let mut excerpt = String::new();
    for line in message.lines().map(str::trim).filter(|it| !it.is_empty()) {
        if excerpt.len() >= EXCERPT_BYTES_MIN {
            break;
        }
        excerpt.extend([if excerpt.is_empty() { "" } else { " " }, line]);
    }
    excerpt
}

/// Formats one test for `--json` output. `at` is [`FarmHandle::farm_options`].
fn as_json(it: &v1::Test, at: &str) -> Value {
    let next = it.failure.map(|of| {
        format!("stead logs{at} run-{} job-{} --attempt {}", of.run_id, of.job_id, of.attempt)
    });
    json_with(it, json!({"next": Vec::from_iter(next)}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_joins_lines_until_it_is_long_enough() {
        assert_eq!(
            excerpt("a.cc:2\n\n  Expected equality of these values:\n1"),
            "a.cc:2 Expected equality of these values:"
        );
        assert_eq!(
            excerpt("AssertionError: one is not two\ndef test():"),
            "AssertionError: one is not two"
        );
    }
}
