//! Decides which jobs a local run (`stead run`) excludes, and suggests options to include them.

use std::collections::BTreeSet;

use super::{ExecutionSite, Verdict};
use crate::excluded_jobs::{DEPLOYS_TO, RUNS_ON};
use crate::partial_run::literal_values;
use crate::run_state::job_results::Results;
use crate::workflow_planner::Planner;
use steading_workflow::Job;
use steading_workflow::expression::fold_case;
use steading_workflow::job::CAPABILITY_LABELS;
use steading_workflow::suggest_label;

/// Prefixes of the labels of GitHub's non-Linux runners.
const OTHER_SYSTEMS: [&str; 2] = ["windows", "macos"];

impl Planner<'_> {
    /// In a local run, excludes a job whose environment the user has not allowed with
    /// `--environment`.
    pub(super) fn exclude_for_environment(&self, name: &str) -> Option<Verdict> {
        let ExecutionSite::LocalMachine(machine) = self.submission.site else { return None };
        let is_named = machine.environments.iter().any(|one| fold_case(one) == fold_case(name));
        (!is_named).then(|| {
            Verdict::Exclude(format!(
                "{DEPLOYS_TO} `{name}`; pass `--environment {name}` to run it"
            ))
        })
    }

    /// In a local run, excludes a job that requires labels which the machine lacks, because no
    /// other agent will ever join.
    ///
    /// # Errors
    ///
    /// Fails if a label looks like a typo. Excluding the job would let the run succeed by mistake.
    pub(super) fn exclude_for_labels(&self, wanted: &[String]) -> Result<Option<Verdict>, String> {
        let ExecutionSite::LocalMachine(machine) = self.submission.site else { return Ok(None) };
        let has = |label: &str| machine.labels.iter().any(|one| one.eq_ignore_ascii_case(label));
        let missing = |label: &&String| !has(label) && !CAPABILITY_LABELS.contains(&label.as_str());
        let missing: Vec<&str> = wanted.iter().filter(missing).map(String::as_str).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        if let Some((label, meant)) = missing.iter().find_map(|it| Some((it, suggest_label(it)?))) {
            return Err(format!(
                "unknown label `{label}` in `runs-on`: did you mean `{meant}`? If not, pass \
                 `--labels {label}` to run the job here"
            ));
        }
        let (named, given) = (missing.join("`, `"), missing.join(","));
        // Do not suggest `--labels` for another operating system. The job would appear to pass on a
        // system that it never ran on.
        let is_other =
            |label: &&str| OTHER_SYSTEMS.iter().any(|it| label.to_lowercase().starts_with(it));
        let hint = match missing.iter().any(is_other) {
            true => String::new(),
            false => format!("; pass `--labels {given}` to run it anyway"),
        };
        Ok(Some(Verdict::Exclude(format!(
            "{RUNS_ON} `{named}`, which does not match this machine{hint}"
        ))))
    }

    /// Suggests `--matrix` options that select only the matrix combinations that this machine can
    /// run, so that the dependents of the excluded jobs can run. Returns `None` if one of the
    /// excluded jobs would still be excluded for another reason.
    pub(super) fn local_legs_hint<'j>(
        &self,
        results: &Results<'_>,
        left_out: impl Iterator<Item = &'j Job>,
    ) -> Option<String> {
        let (given, mut keys) = (&self.submission.selection.matrix, BTreeSet::new());
        for need in left_out {
            match self.partition_local_legs(need).filter(|_| need.condition.is_none()) {
                Some((key, own, others))
                    if !own.is_empty() && !others.is_empty() && !given.contains_key(key) =>
                {
                    keys.insert(key);
                }
                _ if results.excluded_upstream(need).is_some() => (),
                _ => return None,
            }
        }
        if keys.is_empty() {
            return None;
        }
        // `--matrix` applies to every job with that matrix key. Include the values of those other
        // jobs too, so that the suggestion does not filter them out.
        let own = keys.iter().flat_map(|key| self.pipeline.jobs.iter().map(move |job| (*key, job)));
        let own =
            own.map(|(key, job)| match self.partition_local_legs(job).filter(|it| it.0 == key) {
                Some((_, own, _)) => (key, own),
                None => (key, literal_values(job, key)),
            });
        let all = own.chain(given.iter().map(|(key, values)| (key.as_str(), values.clone())));
        let words = all.flat_map(|(key, values)| {
            values.into_iter().map(move |value| format!("--matrix {key}={value}"))
        });
        let words = Vec::from_iter(BTreeSet::from_iter(words)).join(" ");
        Some(format!("; pass `{words}` to run it after the local matrix jobs"))
    }

    /// Finds the matrix key that a job's `runs-on` reads. Returns the key, the values that match
    /// this machine, and the other values.
    fn partition_local_legs<'j>(
        &self,
        job: &'j Job,
    ) -> Option<(&'j str, Vec<String>, Vec<String>)> {
        let ExecutionSite::LocalMachine(machine) = self.submission.site else { return None };
        let (before, key, after) = job.runs_on.labels.iter().find_map(|it| {
            let (before, rest) = it.value.split_once("${{")?;
            let (expression, after) = rest.split_once("}}")?;
            Some((before, expression.split_once("matrix.")?.1.split(' ').next()?, after))
        })?;
        let is_own = |value: &String| {
            machine
                .labels
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&[before, value, after].concat()))
        };
        let (own, others) = literal_values(job, key).into_iter().partition(is_own);
        Some((key, own, others))
    }
}
