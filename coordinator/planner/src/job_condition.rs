//! Decides whether a job's `if` lets the job start, and gives the reason if it does not.
//!
//! # Design
//!
//! A run can exclude jobs, for example with `--matrix`. For a job downstream of an excluded job,
//! the planner evaluates the `if` a second time, as if the excluded job had succeeded. If the
//! condition then holds, the downstream job counts as excluded too, and not as skipped. Inspecting
//! only the text of the condition would misclassify jobs in both directions.
//!
//! Whether a job survives the cancellation of its run is decided when the job is planned, and not
//! at the cancellation as on GitHub. The decision is made early because the state machine evaluates
//! no expressions. The result is the same, because nothing else that an `if` can read changes
//! between planning and cancellation.
//!
//! To keep deployments in order, the farm may cancel a job with an environment while its run
//! continues. A job downstream of that job runs only if its `if` would also hold in a cancelled
//! run. Making `cancelled()` true for the downstream job would not work, because the older run's
//! undo job could then run after the newer run's deployment.

use steading_model::limits::OUTCOME_MESSAGE_BYTES_MAX;

use super::Verdict;
use crate::excluded_jobs::DEPENDS_ON;
use crate::run_state::job_results::{Ancestors, Results};
use crate::workflow_planner::{Halt, Planner};
use steading_workflow::Job;
use steading_workflow::expression::{self, Contexts, ExpressionHost as _, Members};
use steading_workflow::job::Text;

/// Whether the job's `if` would be true if the run were cancelled.
pub(super) fn outlives_cancel(results: &Results<'_>, job: &Job, contexts: &Contexts) -> bool {
    let cancelled = Ancestors::new(results, job, true);
    let holds = |it: &Text| expression::condition(&it.value, contexts, &cancelled).unwrap_or(false);
    job.condition.as_ref().is_some_and(holds)
}

/// Evaluates the job's `if`. Returns the verdict for a job that must not start, or `None` if the
/// job may start.
pub(super) fn condition_verdict(
    planner: &Planner<'_>,
    results: &Results<'_>,
    job: &Job,
    contexts: &Contexts,
) -> Option<Verdict> {
    let halt = planner.halt();
    let ancestors =
        Ancestors::new(results, job, matches!(halt, Halt::Cancelled | Halt::Superseded));
    let condition = job.condition.as_ref().map_or("", |text| text.value.as_str());
    planner.budget.note_expression(condition, true);
    let would_run = || {
        expression::condition(condition, contexts, &Ancestors::new(results, job, false))
            .unwrap_or(true)
    };
    match expression::condition(condition, contexts, &ancestors) {
        // Record the job as cancelled instead of skipped. It may be the only sign that the called
        // workflow did not finish its work.
        Ok(false) if halt == Halt::Superseded => Some(Verdict::Stop(
            "the calling job was cancelled by a newer run or job in the same concurrency group"
                .to_owned(),
        )),
        // Record the job as cancelled. If it were only skipped, the jobs that already succeeded
        // would make the called workflow look successful.
        Ok(false)
            if halt == Halt::Cancelled && !planner.scope.key_prefix.is_empty() && would_run() =>
        {
            Some(Verdict::Stop("the run was cancelled".to_owned()))
        }
        Ok(false) => planner
            .kept_failure(job, contexts, &ancestors)
            .or_else(|| Some(skipped(planner, results, (job, condition), contexts, &ancestors))),
        Ok(true)
            if results.depends_on_withheld(job) && !outlives_cancel(results, job, contexts) =>
        {
            let why = "an upstream job with an environment was cancelled, and this job's `if` does \
                 not allow it to run after a cancellation";
            Some(Verdict::Skip(why.to_owned()))
        }
        Ok(true) => {
            // After a `fail-fast` failure, start only cleanup jobs: those that follow a failed job
            // or would also run in a cancelled run. `cancelled()` stays false, because no running
            // job was cancelled and there is nothing to undo.
            let is_cleanup = || ancestors.failure(&[]) || outlives_cancel(results, job, contexts);
            let why = "another matrix job failed and `fail-fast` is enabled";
            (halt == Halt::FailFast && !is_cleanup()).then(|| Verdict::Stop(why.to_owned()))
        }
        Err(error) => {
            let at = job.condition.clone().unwrap_or_default();
            Some(Verdict::Fail(planner.error_at(&at, format!("`if`: {error}"))))
        }
    }
}

/// Returns a hint for an `if` that tests a job's result but is overridden by the implicit
/// `success()`.
fn status_function_hint(condition: &str) -> &'static str {
    match condition.contains(".result") {
        true => "; to run it anyway, add `always()`, `failure()` or `!cancelled()` to its `if`",
        false => "",
    }
}

/// Decides whether a job with a false `if` is skipped or excluded, and explains why.
fn skipped(
    planner: &Planner<'_>,
    results: &Results<'_>,
    (job, condition): (&Job, &str),
    contexts: &Contexts,
    ancestors: &Ancestors<'_, '_>,
) -> Verdict {
    let is_false = |contexts, ancestors| {
        let values = expression::explain_false(condition, contexts, ancestors)?;
        let colon = if values.is_empty() { "" } else { ": " };
        Some(format!("its `if` is false{colon}{}", values.join(", ")))
    };
    let (whole, whole_contexts) = (
        ancestors.assume_full_run(),
        planner.contexts(&results.needs_context_for_full_run(&job.needs)),
    );
    let (mut read, mut beyond_results) = (Members::default(), Members::default());
    read.read(condition, true, "needs");
    beyond_results.read_ignoring_property(Some("result"), condition, true, "needs");
    let needs = || job.needs.iter().map(|need| need.key.as_str());
    let why = is_false(&whole_contexts, &whole);
    // The condition may read an output that is missing because the run left out the job that writes
    // it. That includes outputs that are forwarded by a job that did run.
    let mut writers = needs().filter(|it| why.is_some() && beyond_results.has(&it.to_lowercase()));
    let unknown = writers.find_map(|it| results.excluded_output_source(it));
    let asked = needs().find(|it| results.is_excluded(it) && read.has(&it.to_lowercase()));
    let need = unknown.or(asked).or(results.excluded_upstream(job));
    let holds = || expression::condition(condition, &whole_contexts, &whole).unwrap_or(true);
    let seen = || is_false(contexts, ancestors);
    Verdict::Skip(match (need, why) {
        (Some(need), _) if unknown.is_some() || holds() => {
            let why = format!("{DEPENDS_ON} `{need}`, which was fully or partly excluded");
            let left_out = needs().filter(|it| results.is_excluded(it)).chain([need]);
            let hint = planner.local_legs_hint(results, left_out.filter_map(|it| results.job(it)));
            // Omit the hint if it would be truncated, because the user could copy an incomplete
            // list of options.
            let hint = hint.filter(|it| why.len() + it.len() <= OUTCOME_MESSAGE_BYTES_MAX);
            let more = hint.or_else(|| Some(format!("; {}", seen()?)));
            return Verdict::Exclude(
                why + more.as_deref().unwrap_or(status_function_hint(condition)),
            );
        }
        (Some(need), Some(why)) if asked.is_some() => {
            seen().unwrap_or_else(|| format!("even if `{need}` had run, {why}"))
        }
        (_, Some(why)) => why,
        (_, None) => whole.why_no_success() + status_function_hint(condition),
    })
}
