//! Tracks the state of a followed run, and turns watch events into changes that have not been
//! displayed yet.

use std::collections::{BTreeMap, BTreeSet};

use steading_model::JobId;
use steading_proto::v1;

use crate::ui::text::{clean, quoted};

/// Maximum length of a job name in a suggested command, in bytes, so that the command fits in 80
/// columns.
const NAME_BYTES_MAX: usize = 36;

/// The state of a run, built from its watch events.
#[derive(Debug, Default)]
pub struct RunState {
    run: v1::Run,
    jobs: BTreeMap<u64, TrackedJob>,
    /// The most recently displayed reason for a waiting job.
    waiting: String,
}

#[derive(Debug, Default)]
struct TrackedJob {
    job: v1::Job,
    /// The latest attempt whose start has been reported.
    started_attempt: u32,
    /// The latest attempt that has been reported as being retried.
    retried_attempt: u32,
    /// An attempt number and the start time of that attempt's first step, in milliseconds since the
    /// Unix epoch.
    began: Option<(u32, u64)>,
    /// The steps of the current attempt whose results have been reported.
    reported_steps: BTreeSet<u32>,
    /// The steps that have been reported as waiting for another job.
    waiting_steps: BTreeSet<u32>,
    /// Whether the job's result has been reported.
    done: bool,
}

/// A change in a run that should be displayed.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// An attempt has started.
    Started { job: u64 },
    /// A step has finished.
    Step { job: u64, step: v1::StepProgress },
    /// A step is waiting for another job.
    StepWaits { job: u64, step: v1::StepProgress },
    /// A running job was updated. Only the job's progress line shows this change.
    Progressed { job: u64 },
    /// An attempt has ended, and the job will be retried.
    Retrying { job: u64 },
    /// A job is blocked on something that may never become available, such as a matching agent.
    Waits { job: u64 },
    /// The job has finished.
    Done { job: u64 },
}

impl RunState {
    /// Creates the state for a run before any event has arrived.
    pub fn new(run_id: u64) -> Self {
        Self { run: v1::Run { run_id, ..v1::Run::default() }, ..Self::default() }
    }

    /// Applies a watch event and returns the resulting changes.
    pub fn apply(&mut self, event: v1::WatchRunEvent) -> Vec<Change> {
        if let Some(run) = event.run {
            self.run = run;
        }
        let mut changes = Vec::new();
        for job in event.jobs {
            let id = job.job_id;
            self.jobs.entry(id).or_default().apply(id, job, &mut self.waiting, &mut changes);
        }
        changes
    }

    /// The run, without its jobs.
    pub fn run(&self) -> &v1::Run {
        &self.run
    }

    pub fn job(&self, id: u64) -> Option<&v1::Job> {
        self.jobs.get(&id).map(|known| &known.job)
    }

    /// The job's display name, or `job-N` if the job is unknown.
    pub fn name(&self, job: u64) -> String {
        self.job(job).map_or_else(|| format!("job-{job}"), |job| clean(&job.name).into_owned())
    }

    /// The run's jobs, ordered by ID.
    pub fn jobs(&self) -> impl Iterator<Item = &v1::Job> {
        self.jobs.values().map(|known| &known.job)
    }

    /// The argument that selects exactly this job in a command. This is its name if the name is short
    /// and unambiguous, and otherwise its ID.
    pub fn job_argument(&self, job: &v1::Job) -> String {
        let is_meant = |it: &v1::Job| {
            it.key.eq_ignore_ascii_case(&job.name)
                || steading_planner::matches_selector(&job.name, &it.key, &it.name)
        };
        let is_alone = || !self.jobs().any(|it| it.job_id != job.job_id && is_meant(it));
        let name = quoted(&job.name);
        let is_plain = clean(&job.name) == job.name && !job.name.starts_with('-');
        // Commands read `job-2` as an ID, even if a job has that name.
        let is_id = job.name.starts_with("job-") && job.name.parse::<JobId>().is_ok();
        if name.len() <= NAME_BYTES_MAX && is_plain && !is_id && is_alone() {
            name
        } else {
            format!("job-{}", job.job_id)
        }
    }

    /// The number of waiting jobs and the number of running jobs.
    pub fn waiting_and_running(&self) -> (usize, usize) {
        let unfinished = self.jobs().filter(|job| {
            matches!(job.status(), v1::job::Status::Queued | v1::job::Status::Running)
        });
        let running = self.jobs().filter(|job| job.status() == v1::job::Status::Running);
        let running = running.filter(|job| has_started_steps(job)).count();
        (unfinished.count() - running, running)
    }

    /// Whether the step's result has been reported.
    pub fn is_step_reported(&self, id: u64, step: u32) -> bool {
        self.jobs.get(&id).is_some_and(|known| known.reported_steps.contains(&step))
    }

    /// Whether the job finished before the run was retried and is not being run again.
    pub fn finished_before_retry(&self, id: u64) -> bool {
        let is_done = |job: &&v1::Job| job.status() == v1::job::Status::Done;
        self.job(id).filter(is_done).is_some_and(|job| job.finished_ms < self.run.retried_ms)
    }

    /// Whether the step has been reported as waiting for another job.
    pub fn has_waited(&self, id: u64, step: u32) -> bool {
        self.jobs.get(&id).is_some_and(|known| known.waiting_steps.contains(&step))
    }

    /// Whether an event has shown that the step started.
    pub fn has_begun(&self, id: u64, step: u32) -> bool {
        let has = |job: &v1::Job| job.steps.iter().any(|it| it.index == step);
        self.is_step_reported(id, step) || self.job(id).is_some_and(has)
    }

    /// Whether the run has finished, which implies that all of its jobs have finished.
    pub fn is_finished(&self) -> bool {
        self.run.conclusion() != v1::Conclusion::Unspecified
    }
}

/// Whether the job has started its steps. A job that is assigned to an agent but has no steps yet
/// still counts as waiting.
fn has_started_steps(job: &v1::Job) -> bool {
    match job.status() {
        v1::job::Status::Running => !job.steps.is_empty(),
        // A job that was requeued can finish without having started its steps.
        v1::job::Status::Done => job.started_ms > 0,
        v1::job::Status::Queued | v1::job::Status::Unspecified => false,
    }
}

impl TrackedJob {
    fn apply(
        &mut self,
        id: u64,
        mut job: v1::Job,
        waiting: &mut String,
        changes: &mut Vec<Change>,
    ) {
        // Use the earliest start time, because the first listed step is not always the first to
        // run.
        let began = job.steps.iter().map(|step| step.started_ms).filter(|at| *at > 0).min();
        if let Some(began_ms) = began {
            self.began = Some((job.attempt, began_ms));
        }
        // Exclude the time that the job spent queued on its agent from the job's duration.
        if let Some((attempt, began_ms)) = self.began
            && attempt == job.attempt
        {
            // Use the later time, because the agent's clock may be behind the coordinator's.
            job.started_ms = job.started_ms.max(began_ms);
        }
        let status = job.status();
        if self.done {
            self.job = job;
            return;
        }
        // If an agent is free, the next attempt can start before any event shows the job as queued.
        let is_over = status == v1::job::Status::Queued || job.attempt > self.started_attempt;
        // A job can be requeued several times before it first starts. Report only the first time.
        let is_first =
            self.started_attempt == 0 && self.job.requeued.is_empty() && !job.requeued.is_empty();
        if is_over && self.started_attempt > self.retried_attempt
            || is_first && status != v1::job::Status::Done
        {
            self.retried_attempt = self.started_attempt;
            changes.push(Change::Retrying { job: id });
        }
        if job.attempt > self.started_attempt && has_started_steps(&job) {
            self.started_attempt = job.attempt;
            self.reported_steps.clear();
            self.waiting_steps.clear();
            changes.push(Change::Started { job: id });
        }
        for step in &job.steps {
            let ended = step.status() == v1::step_progress::Status::Done;
            if ended
                && job.attempt == self.started_attempt
                && self.reported_steps.insert(step.index)
            {
                changes.push(Change::Step { job: id, step: step.clone() });
            }
            if step.status() == v1::step_progress::Status::Waiting
                && self.waiting_steps.insert(step.index)
            {
                changes.push(Change::StepWaits { job: id, step: step.clone() });
            }
        }
        // When a concurrency group's queue advances, every waiting job gets a new reason. Print the
        // shared summary only once.
        let queue = job.wait.as_ref().filter(|it| it.kind() == v1::wait::Kind::ConcurrencyGroup);
        let line = queue.map_or(&*job.waiting, |queue| &queue.summary);
        let is_news = self.job.waiting.is_empty() || line != waiting;
        if !job.waiting.is_empty() && job.waiting != self.job.waiting && is_news {
            line.clone_into(waiting);
            changes.push(Change::Waits { job: id });
        }
        match status {
            v1::job::Status::Done => {
                self.done = true;
                changes.push(Change::Done { job: id });
            }
            v1::job::Status::Running if self.started_attempt == job.attempt => {
                changes.push(Change::Progressed { job: id });
            }
            // The job is assigned to an agent but has not started its steps.
            v1::job::Status::Running => (),
            v1::job::Status::Queued | v1::job::Status::Unspecified => (),
        }
        self.job = job;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use v1::job::Status;

    #[test]
    fn a_job_starts_takes_its_steps_and_ends_once() {
        check(&[
            (Status::Queued, 0, &[], ""),
            (Status::Running, 1, &[], ""),
            (Status::Running, 1, &[false], "started moved"),
            (Status::Running, 1, &[true, false], "step0 moved"),
            (Status::Running, 1, &[true, true, true], "step1 step2 moved"),
            (Status::Done, 1, &[true, true, true], "done"),
            (Status::Done, 1, &[true, true, true], ""),
        ]);
    }

    #[test]
    fn job_that_finishes_between_events_reports_all_changes() {
        check(&[(Status::Done, 1, &[true], "started step0 done")]);
    }

    #[test]
    fn a_skipped_job_never_started() {
        check(&[(Status::Done, 0, &[], "done")]);
    }

    #[test]
    fn a_lost_attempt_is_followed_by_another_from_its_first_step() {
        check(&[
            (Status::Running, 1, &[true], "started step0 moved"),
            (Status::Queued, 1, &[], "again"),
            (Status::Running, 2, &[], ""),
            (Status::Running, 2, &[true], "started step0 moved"),
        ]);
        check(&[
            (Status::Running, 1, &[true], "started step0 moved"),
            (Status::Running, 2, &[true], "again started step0 moved"),
        ]);
    }

    #[test]
    fn attempts_that_never_start_are_reported_once() {
        let mut view = RunState::default();
        for (attempt, requeued, want) in [(0, "", 0), (1, "why", 1), (2, "why", 0)] {
            let (status, requeued) = (Status::Queued.into(), requeued.to_owned());
            let jobs = vec![v1::Job { status, attempt, requeued, ..Default::default() }];
            let told = view.apply(v1::WatchRunEvent { jobs, ..Default::default() });
            assert_eq!(told, vec![Change::Retrying { job: 0 }; want], "attempt {attempt}");
        }
    }

    #[test]
    fn queue_progress_is_reported_for_only_one_waiting_job() {
        let mut view = RunState::default();
        for (waiting, want) in
            [("held by a", 3), ("held by b", 1), ("held by b", 0), ("held by a", 1)]
        {
            let job = |job_id| v1::Job {
                job_id,
                waiting: format!("{waiting}; {job_id} more before it"),
                wait: Some(v1::Wait {
                    kind: v1::wait::Kind::ConcurrencyGroup.into(),
                    summary: waiting.to_owned(),
                }),
                ..Default::default()
            };
            let event = v1::WatchRunEvent { jobs: (0..3).map(job).collect(), ..Default::default() };
            assert_eq!(view.apply(event).len(), want, "{waiting}");
        }
    }

    fn check(events: &[(Status, u32, &[bool], &str)]) {
        let mut view = RunState::default();
        for (at, (status, attempt, steps, want)) in events.iter().enumerate() {
            let steps = steps.iter().zip(0..).map(|(done, index)| v1::StepProgress {
                index,
                status: if *done {
                    v1::step_progress::Status::Done.into()
                } else {
                    v1::step_progress::Status::Running.into()
                },
                ..Default::default()
            });
            let job = v1::Job {
                job_id: 7,
                status: (*status).into(),
                attempt: *attempt,
                started_ms: (*attempt).into(),
                steps: steps.collect(),
                ..Default::default()
            };
            let event = v1::WatchRunEvent { jobs: vec![job], ..Default::default() };
            let got: Vec<String> = view.apply(event).iter().map(word).collect();
            assert_eq!(got.join(" "), *want, "event {at}");
        }
    }

    fn word(change: &Change) -> String {
        match change {
            Change::Started { .. } => "started".to_owned(),
            Change::Step { step, .. } => format!("step{}", step.index),
            Change::StepWaits { step, .. } => format!("waits{}", step.index),
            Change::Progressed { .. } => "moved".to_owned(),
            Change::Retrying { .. } => "again".to_owned(),
            Change::Waits { .. } => "waits".to_owned(),
            Change::Done { .. } => "done".to_owned(),
        }
    }
}
