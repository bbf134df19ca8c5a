//! What a person's machine leaves out.

use std::collections::BTreeSet;

use super::fate::{DEPLOYS_TO, RUNS_ON};
use super::part::written;
use super::planner::Planner;
use super::{Site, Verdict};
use crate::expression::fold_case;
use crate::job::OWN_LABELS;
use crate::parse::meant_by;
use crate::pipeline::Job;

/// What the labels of GitHub's machines begin with that are not Linux.
const OTHER_SYSTEMS: [&str; 2] = ["windows", "macos"];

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
        // It would pass here for a system that it was not tried on.
        let is_other =
            |label: &&str| OTHER_SYSTEMS.iter().any(|it| label.to_lowercase().starts_with(it));
        let hint = match missing.iter().any(is_other) {
            true => String::new(),
            false => format!(": `--labels {given}` runs it all the same"),
        };
        Ok(Some(Verdict::LeaveOut(format!("{RUNS_ON} `{named}`, which this machine is not{hint}"))))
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
        (helps && need.condition.is_none())
            .then(|| format!("; `{}` runs it behind the legs that can run here", words.join(" ")))
    }
}
