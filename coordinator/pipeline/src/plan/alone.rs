//! What a person's machine leaves out, and when a run cannot do without that.

use std::collections::BTreeSet;

use super::part::written;
use super::planner::Planner;
use super::{IF_IS_FALSE, PlannedJob, Site, Verdict};
use crate::expression::fold_case;
use crate::job::OWN_LABELS;
use crate::parse::meant_by;
use crate::pipeline::Job;

/// How the reasons begin for which a job is left out.
const DEPLOYS_TO: &str = "it deploys to";
const RUNS_ON: &str = "it runs on";

impl Planner<'_> {
    /// What to do on a person's machine with a job whose environment they have not named.
    pub(super) fn stranger(&self, name: &str) -> Option<Verdict> {
        let Site::Alone(alone) = self.submission.site else { return None };
        let is_named = alone.environments.iter().any(|one| fold_case(one) == fold_case(name));
        (!is_named).then(|| {
            Verdict::LeaveOut(format!("{DEPLOYS_TO} `{name}`: `--environment {name}` runs it"))
        })
    }

    /// What to do with a job that runs elsewhere than on a person's machine: no other one will come.
    ///
    /// # Errors
    ///
    /// A label is mistyped: left out, its job would let the run succeed.
    pub(super) fn foreign(&self, wanted: &[String]) -> Result<Option<Verdict>, String> {
        let Site::Alone(alone) = self.submission.site else { return Ok(None) };
        let has = |label: &str| alone.labels.iter().any(|one| one.eq_ignore_ascii_case(label));
        let missing = |label: &&String| !has(label) && !OWN_LABELS.contains(&label.as_str());
        let missing: Vec<&str> = wanted.iter().filter(missing).map(String::as_str).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        if let Some((label, meant)) = missing.iter().find_map(|it| Some((it, meant_by(it)?))) {
            return Err(format!(
                "it runs on `{label}`: did you mean `{meant}`? If not, `--labels {label}` runs it here"
            ));
        }
        let (named, given) = (missing.join("`, `"), missing.join(","));
        Ok(Some(Verdict::LeaveOut(format!(
            "{RUNS_ON} `{named}`, which this machine is not: `--labels {given}` runs it all the same"
        ))))
    }

    /// For what needs this job, of whose legs some run here: the words with which it would not miss the others.
    pub(super) fn own_legs(&self, need: &Job) -> Option<String> {
        let Site::Alone(alone) = self.submission.site else { return None };
        let (_, key) = need.runs_on.labels.iter().find_map(|it| it.value.split_once("matrix."))?;
        let key = key.split([' ', '}']).next()?;
        let is_own = |it: &String| alone.labels.iter().any(|one| one.eq_ignore_ascii_case(it));
        let (own, others): (BTreeSet<_>, _) = written(need, key).into_iter().partition(is_own);
        let words = Vec::from_iter(own.iter().map(|value| format!("--matrix {key}={value}")));
        let helps = !own.is_empty() && !others.is_empty() && self.submission.part.matrix.is_empty();
        helps.then(|| format!("; `{}` leaves the other legs out, and runs this", words.join(" ")))
    }

    /// Lets no run succeed in which all was skipped, or a job that was asked for by its id, where this machine has left
    /// something out. `jobs`: a plan; what runs nothing is decided in one. `has_left_out`: of all plans so far.
    ///
    /// # Errors
    ///
    /// Nothing has run, and nothing will. Otherwise that job fails.
    pub(super) fn check_has_run(
        &self,
        jobs: &mut [PlannedJob],
        created: &BTreeSet<String>,
        has_left_out: impl Fn() -> bool,
    ) -> Result<(), String> {
        let Site::Alone(_) = self.submission.site else { return Ok(()) };
        let is_skipped = |job: &PlannedJob| why_skipped(job).is_some();
        let is_cause = |why: &&str| why.starts_with(DEPLOYS_TO) || why.starts_with(RUNS_ON);
        let cause = jobs.iter().filter_map(why_skipped).find(is_cause).map(str::to_owned);
        let runs_nothing = created.is_empty() && jobs.iter().all(is_skipped);
        let wanted = &self.submission.part.jobs;
        if let Some(why) = cause.as_ref().filter(|_| runs_nothing && wanted.is_empty()) {
            return Err(format!("no job runs here: {why}"));
        }
        for key in wanted {
            let is_own = |whole: &str| whole.split(['/', ':']).next() == Some(key);
            let own = || jobs.iter().enumerate().filter(|(_, job)| is_own(&job.key));
            // One whose own `if` says no would not run anywhere.
            let mut reasons = own().filter_map(|(at, job)| Some((at, why_skipped(job)?)));
            let Some((at, why)) = reasons.find(|it| !it.1.starts_with(IF_IS_FALSE)) else {
                continue;
            };
            let has_run = own().any(|it| !is_skipped(it.1)) || created.iter().any(|it| is_own(it));
            if !has_run && (cause.is_some() || has_left_out()) {
                if runs_nothing {
                    return Err(format!("`{}` does not run here: {why}", jobs[at].name));
                }
                jobs[at].verdict = Verdict::Fail(format!("it does not run here: {why}"));
            }
        }
        Ok(())
    }
}

fn why_skipped(job: &PlannedJob) -> Option<&str> {
    match &job.verdict {
        Verdict::Skip(why) | Verdict::LeaveOut(why) => Some(why),
        _ => None,
    }
}
