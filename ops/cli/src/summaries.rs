//! `stead summary`: what the steps of a run wrote for people, as Markdown.

use crate::args;
use crate::exit::Failure;
use crate::out;
use crate::reach::{Reach, jobs, run_before};
use crate::text::{clean, clean_lines};

/// Prints the summaries of the jobs that have ended, in the run's order, each under its job's name
/// where more than one is printed.
///
/// # Errors
///
/// [`Failure`] where there is no such run or job, or the farm does not answer.
pub(crate) async fn run(mut args: args::Summary) -> Result<(), Failure> {
    let id = run_before(args.run.as_deref(), &mut args.job)?;
    let reach = Reach::new(&args.coordinated).await?;
    reach
        .ask_and_stop(async |reach| {
            let run = reach.run(crate::runs::or_newest(reach, id).await?).await?;
            let mut found = Vec::new();
            for job in jobs(&run, args.job.as_deref())? {
                let summary = reach.sure_result(&run, job).await?.unwrap_or_default().summary;
                if !summary.is_empty() {
                    found.push((clean(&job.name).into_owned(), summary));
                }
            }
            if found.is_empty() {
                out::tell("note: no job that has ended wrote to GITHUB_STEP_SUMMARY\n");
            }
            out::print(document(&found))
        })
        .await
}

/// By job.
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
    fn a_job_is_named_where_there_are_several() {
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
