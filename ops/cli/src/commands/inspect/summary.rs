//! `stead summary`: prints the Markdown that a run's steps wrote to `$GITHUB_STEP_SUMMARY`.

use serde_json::json;

use crate::args;
use crate::farm_handle::{FarmHandle, jobs, parse_run_and_job};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{clean, clean_lines, count};

/// Prints the summaries of the finished jobs in job order. If there are several summaries, each
/// gets its job's name as a heading.
///
/// # Errors
///
/// [`Failure`] if the run or job does not exist, the farm is unreachable, or a job's result is no
/// longer stored.
pub(crate) async fn run(mut args: args::Summary) -> Result<(), Failure> {
    let id = parse_run_and_job(args.run.as_deref(), &mut args.job)?;
    let farm = FarmHandle::new(&args.coordinated).await?;
    farm.run_and_stop(async |farm| {
        let run = farm.run(crate::commands::inspect::runs::run_or_latest(farm, id).await?).await?;
        let (mut found, mut unread) = (Vec::new(), Vec::new());
        for job in jobs(&run, args.job.as_deref())? {
            let result = farm.try_result(&run, job).await?;
            if result.is_none() && !job.result_digest.is_empty() {
                unread.push(format!("`{}`", clean(&job.name)));
            }
            let summary = result.unwrap_or_default().summary;
            if summary.is_empty() {
                continue;
            }
            if args.json {
                let (run, id) = (format!("run-{}", run.run_id), format!("job-{}", job.job_id));
                output::line(
                    json!({ "run": run, "job": id, "name": job.name, "markdown": summary }),
                )?;
            }
            found.push((clean(&job.name).into_owned(), summary));
        }
        if found.is_empty() && unread.is_empty() {
            output::eprint_wrapped(
                "note: no finished job wrote a summary to $GITHUB_STEP_SUMMARY\n",
            );
        }
        if !args.json {
            output::print(document(&found))?;
        }
        match unread.first() {
            None => Ok(()),
            Some(first) => Err(Failure::Farm(anyhow::anyhow!(
                "summaries may be missing: the results of {} are no longer stored (first: \
                     {first})\n  hint: run the workflow again",
                count(unread.len() as u64, "job")
            ))),
        }
    })
    .await
}

/// Joins (job name, summary) pairs into one Markdown document.
fn document(summaries: &[(String, String)]) -> String {
    let part = |(job, summary): &(String, String)| {
        let text = clean_lines(summary);
        let text = text.trim_end();
        if summaries.len() > 1 { format!("# {job}\n\n{text}\n") } else { format!("{text}\n") }
    };
    summaries.iter().map(part).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_headings_appear_only_with_several_summaries() {
        let of = |job: &str, text: &str| (job.to_owned(), text.to_owned());
        let one = of("build", "| a |\r\n\tb\x1b[2J\n\n");
        assert_eq!(document(&[]), "");
        assert_eq!(document(std::slice::from_ref(&one)), "| a |\n\tb [2J\n");
        assert_eq!(
            document(&[one, of("test (a)", "fine")]),
            "# build\n\n| a |\n\tb [2J\n\n# test (a)\n\nfine\n"
        );
    }
}
