//! Prints why jobs are waiting. Hints that apply to all jobs are printed only once.

use steading_proto::v1;
use steading_proto::v1::wait::Kind;

use super::view::View;
use crate::out::tell_line;
use crate::screen::Screen;
use crate::text::clean;

const LACKS_AGENTS: &str = "  hint: the job waits for a matching agent to join, and fails if none \
    joins in time (one day by default)";
const LEAVE_IT_OUT: &str =
    "  to run only the other jobs, submit with `--job ID` or `--matrix KEY=VALUE`";
const FIRST_CACHED: &str =
    "the first cached step on a machine scans the installed tools, which may take a minute";

/// Tracks which hints have already been printed.
#[derive(Debug, Default)]
pub(super) struct Waits {
    lacks_agents: bool,
    reads_tools: bool,
    /// The most recently printed list of the agents' labels.
    labels: String,
}

impl Waits {
    /// Prints why a job is waiting. `run_args` are the arguments that select the run in suggested
    /// commands.
    pub(super) fn of_job(&mut self, screen: &Screen, view: &View, job: u64, asked: &str) {
        let Some(job) = view.job(job) else { return };
        let why = clean(self.news(job));
        screen.prose(&format!("{}  waiting: {why}", clean(&job.name)));
        if job.wait.as_ref().is_some_and(|wait| wait.kind() == Kind::NoMatchingAgent)
            && !std::mem::replace(&mut self.lacks_agents, true)
        {
            screen.prose(LACKS_AGENTS);
            if view.jobs().count() > 1 {
                screen.prose(LEAVE_IT_OUT);
            }
            let force = if view.run().cancelling { " --force" } else { "" };
            screen.line(format!("  to cancel the run: stead cancel{asked}{force}"));
        }
    }

    /// Prints a one-time note that a cached step is scanning the installed tools to compute its
    /// cache key.
    pub(super) fn for_tools(&mut self, screen: &Screen) {
        match (std::mem::replace(&mut self.reads_tools, true), screen.is_live()) {
            (true, _) => (),
            (false, true) => screen.prose(FIRST_CACHED),
            (false, false) => tell_line!("note: {FIRST_CACHED}"),
        }
    }

    /// The reason why `job` waits. Omits the list of known labels if the same list was just
    /// printed.
    fn news<'a>(&mut self, job: &'a v1::Job) -> &'a str {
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
    fn labels_are_listed_again_only_where_they_are_others() {
        let mut waits = Waits::default();
        let (first, later) = ("no `gpu`; known labels: a", "no `gpu`; known labels: a, b");
        let jobs = [first, "all are full", first, later].map(|why| {
            let summary = why.split(';').next().unwrap().to_owned();
            let wait = Some(v1::Wait { kind: Kind::NoMatchingAgent.into(), summary });
            v1::Job { waiting: why.to_owned(), wait, ..Default::default() }
        });
        let told = jobs.each_ref().map(|job| waits.news(job));
        assert_eq!(told, [first, "all are full", "no `gpu`", later]);
    }
}
