//! Prints why jobs are waiting. Hints that apply to all jobs are printed only once.

use steading_proto::v1;
use steading_proto::v1::wait::Kind;

use super::run_state::RunState;
use crate::progress::screen::Screen;
use crate::ui::text::clean;

const NO_AGENT_HINT: &str = "  hint: the job waits for a matching agent to join, and fails if none \
    joins in time (by default, three minutes for labels that the farm has never had, otherwise a day)";
const PARTIAL_RUN_HINT: &str =
    "  to run only the other jobs, submit with `--job ID` or `--matrix KEY=VALUE`";

/// Tracks which hints have already been printed.
#[derive(Debug, Default)]
pub(super) struct WaitNotices {
    printed_no_agent_hint: bool,
    /// The most recently printed list of the agents' labels.
    labels: String,
}

impl WaitNotices {
    /// Prints why a job is waiting. `run_args` are the arguments that select the run in suggested
    /// commands.
    pub(super) fn print_job_waiting(
        &mut self,
        screen: &Screen,
        view: &RunState,
        job: u64,
        run_args: &str,
    ) {
        let Some(job) = view.job(job) else { return };
        let why = clean(self.waiting_reason(job));
        screen.prose(&format!("{}  waiting: {why}", clean(&job.name)));
        if job.wait.as_ref().is_some_and(|wait| wait.kind() == Kind::NoMatchingAgent)
            && !std::mem::replace(&mut self.printed_no_agent_hint, true)
        {
            screen.prose(NO_AGENT_HINT);
            if view.jobs().count() > 1 {
                screen.prose(PARTIAL_RUN_HINT);
            }
            let force = if view.run().cancelling { " --force" } else { "" };
            screen.line(format!("  to cancel the run: stead cancel{run_args}{force}"));
        }
    }

    /// The reason why `job` waits. Omits the list of known labels if the same list was just
    /// printed.
    fn waiting_reason<'a>(&mut self, job: &'a v1::Job) -> &'a str {
        if let Some(wait) = job.wait.as_ref().filter(|wait| wait.kind() == Kind::NoMatchingAgent)
            && let Some(labels) = job.waiting.strip_prefix(&wait.summary)
            && !labels.is_empty()
        {
            if labels == self.labels {
                return &wait.summary;
            }
            labels.clone_into(&mut self.labels);
        }
        &job.waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_listed_again_only_if_they_changed() {
        let mut waits = WaitNotices::default();
        let (first, later) = ("no `gpu`; known labels: a", "no `gpu`; known labels: a, b");
        let jobs = [first, "all are full", first, later].map(|why| {
            let summary = why.split(';').next().unwrap().to_owned();
            let wait = Some(v1::Wait { kind: Kind::NoMatchingAgent.into(), summary });
            v1::Job { waiting: why.to_owned(), wait, ..Default::default() }
        });
        let reasons = jobs.each_ref().map(|job| waits.waiting_reason(job));
        assert_eq!(reasons, [first, "all are full", "no `gpu`", later]);
    }
}
