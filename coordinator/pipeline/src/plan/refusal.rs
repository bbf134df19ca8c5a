//! Whether a job's `if` lets it start, and if not, why.

use super::planner::{Halt, Planner};
use super::results::{Ancestors, Results};
use super::{IF_IS_FALSE, Verdict};
use crate::expression::{self, Contexts, World as _};
use crate::job::Text;
use crate::pipeline::Job;

/// Whether the job's `if` would hold, were the run cancelled.
pub(super) fn outlives_cancel(results: &Results<'_>, job: &Job, contexts: &Contexts) -> bool {
    let cancelled = Ancestors::new(results, job, true);
    let holds = |it: &Text| expression::condition(&it.value, contexts, &cancelled).unwrap_or(false);
    job.condition.as_ref().is_some_and(holds)
}

/// Why the job does not start, if its `if` does not let it.
pub(super) fn refusal(
    planner: &Planner<'_>,
    results: &Results<'_>,
    job: &Job,
    contexts: &Contexts,
) -> Option<Verdict> {
    let halt = planner.halt();
    let ancestors = Ancestors::new(results, job, matches!(halt, Halt::Cancelled | Halt::Lost));
    let condition = job.condition.as_ref().map_or("", |text| text.value.as_str());
    planner.ledger.note_expression(condition, true);
    match expression::condition(condition, contexts, &ancestors) {
        // Nothing else may tell that this call has not done its work.
        Ok(false) if halt == Halt::Lost => Some(Verdict::Stop(
            "a newer one has cancelled its call, in their concurrency group".to_owned(),
        )),
        Ok(false) => {
            let is_false = expression::why_false(condition, contexts, &ancestors).map(|values| {
                format!(
                    "{IF_IS_FALSE}{}{}",
                    if values.is_empty() { "" } else { ": " },
                    values.join(", ")
                )
            });
            Some(match (left_out(planner, results, job), is_false) {
                (Some(_), None) if ancestors.failure(&[]) => {
                    Verdict::LeaveOut(ancestors.why_no_success() + remedy(condition))
                }
                (Some(need), None) => Verdict::LeaveOut(format!(
                    "it needs `{need}`, which was skipped, or a part of it{}",
                    results
                        .job(need)
                        .and_then(|it| planner.own_legs(it))
                        .as_deref()
                        .unwrap_or(remedy(condition))
                )),
                (Some(need), Some(why)) => {
                    Verdict::LeaveOut(format!("`{need}` was skipped, and {why}"))
                }
                (None, Some(why)) => Verdict::Skip(why),
                (None, None) => Verdict::Skip(ancestors.why_no_success() + remedy(condition)),
            })
        }
        Ok(true) => {
            // Nothing was cancelled that `cancelled()` would have to undo: so both must hold.
            let tidies = || ancestors.failure(&[]) || outlives_cancel(results, job, contexts);
            let why = "another leg failed, and the matrix has `fail-fast`";
            (halt == Halt::Stopped && !tidies()).then(|| Verdict::Stop(why.to_owned()))
        }
        Err(error) => {
            let at = job.condition.clone().unwrap_or_default();
            Some(Verdict::Fail(planner.wrong(&at, format!("`if`: {error}"))))
        }
    }
}

/// For who asks how a job ended, and is not heard.
fn remedy(condition: &str) -> &'static str {
    match condition.contains(".result") {
        true => "; its `if` counts then only with `always()`, `failure()` or `!cancelled()` in it",
        false => "",
    }
}

/// What the job needs and was left out, at least in part: first what its `if` asks about.
fn left_out<'j>(planner: &Planner<'_>, results: &Results<'_>, job: &'j Job) -> Option<&'j str> {
    let leaves_out = planner.submission.leaves_out();
    let is_asked = |need: &str| {
        job.condition.as_ref().is_some_and(|it| it.value.contains(&format!("needs.{need}.")))
    };
    let needs = job.needs.iter().map(|need| need.key.as_str());
    needs.filter(|need| leaves_out && results.is_skipped(need)).min_by_key(|need| !is_asked(need))
}
