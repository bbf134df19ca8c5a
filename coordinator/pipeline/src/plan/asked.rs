//! Whether a run that leaves jobs out does what it was asked for. That is judged once, by its last plan.
//!
//! Asked for are the jobs of `--job`, a job with each value of `--matrix`, and else any job at all. One that is skipped only
//! for an `if` would not have run anywhere, and is not missed; nor is one behind a failure, with whose retry it is judged again.

use std::collections::{BTreeMap, BTreeSet};
use std::ptr::from_ref;

use super::alone::{DEPLOYS_TO, RUNS_ON};
use super::part::{NO_LEG, may_have, with_called};
use super::planner::Planner;
use super::{IF_IS_FALSE, PlannedJob, Verdict};
use crate::expression::{Nothing, Value, condition};
use crate::pipeline::{Job, Pipeline};

/// Key and name of the job that fails in place of what is missed. No job of a pipeline has such a key.
const MISSED: &str = "what was asked for";

/// A job of a run, as far as it counts here.
#[derive(Clone, Copy, Debug)]
pub struct Fate<'a> {
    pub key: &'a str,
    /// Why it was skipped; none where it runs, has run, or has failed.
    pub skipped: Option<&'a str>,
    /// And the run with it.
    pub has_failed: bool,
}

impl Planner<'_> {
    /// Lets the run fail by one more job, where it would end without what was asked for.
    ///
    /// # Errors
    ///
    /// Likewise, where it is no run yet, and would run nothing.
    pub(super) fn check_has_run(&self, last: &mut Vec<PlannedJob>) -> Result<(), String> {
        let earlier = self.submission.run.map_or(&[][..], |run| run.fates);
        let all = Vec::from_iter(earlier.iter().copied().chain(last.iter().map(Fate::of)));
        let Some((why, job)) = self.missed(&all).zip(self.pipeline.jobs.first()) else {
            return Ok(());
        };
        if self.submission.run.is_none() && all.iter().all(|it| it.skipped.is_some()) {
            return Err(why);
        }
        if all.iter().all(|it| it.key != MISSED) {
            let (key, name) = (MISSED.to_owned(), MISSED.to_owned());
            last.push(PlannedJob { key, name, ..self.decided(job, Verdict::Fail(why)) });
        }
        Ok(())
    }

    fn missed(&self, all: &[Fate<'_>]) -> Option<String> {
        let (part, jobs) = (self.submission.part, &self.pipeline.jobs);
        if part.is_whole() {
            let cause = self.cause(all, all.iter().collect(), jobs.iter())?;
            return Some(format!("no job runs here: {cause}"));
        }
        let by_id = part.jobs.iter().find_map(|key| {
            let own = all.iter().filter(|it| it.outermost() == key).collect();
            let cause = self.cause(all, own, jobs.iter().filter(|job| job.key == *key))?;
            let is_itself = cause.starts_with(&format!("`{key}` "));
            Some(if is_itself { cause } else { format!("`{key}` does not run: {cause}") })
        });
        let mut values =
            part.matrix.iter().flat_map(|(key, all)| all.iter().map(move |it| (key, it)));
        by_id.or_else(|| values.find_map(|(key, value)| self.missed_value(all, key, value)))
    }

    fn missed_value(&self, all: &[Fate<'_>], key: &str, value: &str) -> Option<String> {
        let is_unwritten = self.wanted_legs.unwritten.contains(&(key, value));
        let having = with_called(self.pipeline.jobs.iter(), |_| true);
        let having = having.into_iter().filter(|job| may_have(job, (key, value), is_unwritten));
        let having = BTreeSet::from_iter(having.map(from_ref));
        let has = |job: &Job| having.contains(&from_ref(job));
        let own = Vec::from_iter(all.iter().filter(|it| it.is_of(self.pipeline, has)));
        let is_owner = |job: &&Job| with_called([*job].into_iter(), |_| true).into_iter().any(has);
        let owners = || self.pipeline.jobs.iter().filter(is_owner);
        // Nothing else would show that it is no slip.
        if is_unwritten && own.iter().all(|it| it.skipped.is_some()) {
            let why = format!("no job runs whose matrix might have `{key}={value}`");
            return self.before(all, owners()).map(|_| why);
        }
        let cause = self.cause(all, own, owners())?;
        Some(format!("no leg with `{key}={value}` runs: {cause}"))
    }

    /// What was left out, so that none of `own` runs. `owners`: the jobs of the submitted file that these are, or are called by.
    fn cause<'j>(
        &'j self,
        all: &[Fate<'_>],
        mut own: Vec<&Fate<'_>>,
        owners: impl Iterator<Item = &'j Job>,
    ) -> Option<String> {
        if own.iter().any(|it| it.skipped.is_none()) {
            return None;
        }
        // Of a job that asks nothing of its needs it can be told whether it would run, had all gone well. Else its reason has to do.
        let contexts = self.contexts(&Value::Null);
        let would_run = |job: &Job| {
            let text = job.condition.as_ref().map_or("", |it| &it.value);
            condition(text, &contexts, &Nothing).ok().filter(|_| !text.contains("needs"))
        };
        let owners = BTreeMap::from_iter(owners.map(|job| (&*job.key, (job, would_run(job)))));
        own.retain(|it| match owners.get(it.outermost()) {
            Some((job, Some(runs))) if !runs || job.key == it.key => *runs,
            _ => it.skipped.is_some_and(|why| !why.starts_with(IF_IS_FALSE)),
        });
        let missed = own.iter().filter_map(|it| Some(owners.get(it.outermost())?.0));
        let before = self.before(all, missed)?;
        own.into_iter().chain(before).find_map(|it| {
            let is_left_out =
                |why: &&str| [NO_LEG, RUNS_ON, DEPLOYS_TO].iter().any(|it| why.starts_with(it));
            Some(format!("`{}` is left out ({})", it.key, it.skipped.filter(is_left_out)?))
        })
    }

    /// The fates of these jobs of the submitted file, and of all that they need; none where one has failed.
    fn before<'j, 'f>(
        &'j self,
        all: &'f [Fate<'f>],
        jobs: impl Iterator<Item = &'j Job>,
    ) -> Option<Vec<&'f Fate<'f>>> {
        let by_key = BTreeMap::from_iter(self.pipeline.jobs.iter().map(|job| (&job.key, job)));
        let (mut open, mut keys) = (Vec::from_iter(jobs), BTreeSet::new());
        while let Some(job) = open.pop() {
            if keys.insert(job.key.as_str()) {
                open.extend(job.needs.iter().filter_map(|need| by_key.get(&need.key)));
            }
        }
        let fates = all.iter().filter(|it| keys.contains(it.outermost()));
        fates.map(|it| (!it.has_failed).then_some(it)).collect()
    }
}

impl<'a> Fate<'a> {
    fn of(job: &'a PlannedJob) -> Self {
        let skipped = match &job.verdict {
            Verdict::Skip(why) | Verdict::LeaveOut(why) => Some(why.as_str()),
            _ => None,
        };
        let has_failed = matches!(job.verdict, Verdict::Fail(_)) && !job.continue_on_error;
        Self { key: &job.key, skipped, has_failed }
    }

    /// The id of its job in the submitted file.
    fn outermost(&self) -> &'a str {
        self.key.split(['/', ':']).next().unwrap_or_default()
    }

    /// Whether it is such a job, or called by one. Of a key that was too long and ends in a digest that cannot be told: it may be.
    fn is_of(&self, mut pipeline: &Pipeline, is_such: impl Fn(&Job) -> bool) -> bool {
        for id in self.key.split_terminator('/').filter_map(|it| it.split(':').next()) {
            match pipeline.jobs.iter().find(|job| job.key == id) {
                Some(job) if is_such(job) => return true,
                Some(Job { call: Some(call), .. }) => pipeline = &call.pipeline,
                _ => return self.key.len() >= steading_model::limits::NAME_BYTES_MAX,
            }
        }
        // A call that is skipped stands for all that it calls.
        self.skipped.is_some()
            && with_called(pipeline.jobs.iter(), |_| true).into_iter().any(is_such)
    }
}
