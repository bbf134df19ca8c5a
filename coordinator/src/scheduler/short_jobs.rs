//! Lets the agent of `stead run` lease extra jobs in advance when it runs a matrix of short jobs.
//!
//! An agent leases jobs in advance so that the next job is ready when a slot becomes free. Short
//! jobs need many advance leases, so that their completions can be committed to the Raft log
//! together. Long jobs should get few advance leases, for these reasons:
//!
//! - No job can overtake a leased job, whatever its priority.
//! - `stead explain` reports a leased job as running, even before the job starts.
//! - Cancelling a leased job counts as an attempt of that job.
//!
//! The dispatcher therefore grants one extra lease for each job of the same matrix that finished in
//! the last 50 ms. If a matrix changes from short jobs to long jobs, the first long jobs still get
//! the extra leases.
//!
//! Agents of a farm lease no jobs in advance unless `--leases-ahead` is set, because another agent
//! could have run those jobs.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::placement::{self, Memory};
use steading_core::{Assignment, State};
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_model::{AgentId, Incarnation, Timestamp};
use tokio::time::Instant;

/// How long a finished job counts as recent. Longer than the time for which an agent batches
/// completions.
const RECENT_WINDOW: Duration = Duration::from_millis(50);

/// Controls the extra slots that the agent of `stead run` has for short jobs. On a farm, `slots` is
/// 0.
#[derive(Debug, Default)]
pub(crate) struct ShortJobs {
    pub(crate) slots: u32,
    /// The finish time and key of the most recent jobs, at most `slots` of them.
    ends: Mutex<VecDeque<(Instant, String)>>,
}

impl ShortJobs {
    pub(crate) fn new(slots: u32) -> Self {
        Self { slots, ..Self::default() }
    }

    /// Records that a job with this key has finished.
    pub(crate) fn note_end(&self, key: &str) {
        let mut ends = self.ends.lock();
        ends.push_front((Instant::now(), key.to_owned()));
        ends.truncate(self.slots as usize);
    }

    /// Runs [`placement::place`], but stops at the first job that would take one of the extra slots
    /// for short jobs without qualifying for it.
    pub(crate) fn place(
        &self,
        state: &State,
        now: Timestamp,
        agents: &BTreeSet<(AgentId, Incarnation)>,
        memory: &mut Memory,
    ) -> Vec<Assignment> {
        let before = (self.slots > 0).then(|| memory.clone());
        let chosen = placement::place(state, now, agents, ASSIGNMENTS_PER_PROPOSAL_MAX, memory);
        let Some(before) = before else { return chosen };
        let takes_one = |(it, ahead): (&Assignment, u32)| {
            let kept = self.withheld_slots(&state.job(it.job)?.definition.key);
            Some(kept > 0 && state.free_slots(state.agent(it.agent)?) <= kept + ahead)
        };
        let rows = agents.iter().filter_map(|(id, _)| state.agent(*id));
        let for_all: u32 = rows.map(|it| state.free_slots(it).saturating_sub(self.slots)).sum();
        let max = match chosen.iter().zip(0..).position(|it| takes_one(it) == Some(true)) {
            Some(first) => first,
            None if chosen.len() < for_all as usize => return chosen,
            None => chosen.len(),
        };
        // Repeat the pass with a limit, starting from the saved placement memory. Once only extra
        // slots were left, the first pass may have reserved resources for a large job that is not
        // next in line.
        *memory = before;
        placement::place(state, now, agents, max, memory)
    }

    /// The number of extra slots that are closed to jobs of the matrix `key`. Each recently
    /// finished job of that matrix opens one slot.
    fn withheld_slots(&self, key: &str) -> u32 {
        let (ends, now) = (self.ends.lock(), Instant::now());
        self.slots
            - ends.iter().filter(|(at, of)| now - *at < RECENT_WINDOW && of == key).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use steading_core::testkit::Stage;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn finished_job_briefly_frees_a_slot_for_its_own_matrix() {
        let short = ShortJobs::new(3);
        for kept in [3, 2, 1, 0, 0] {
            assert_eq!((short.withheld_slots("lint"), short.withheld_slots("build")), (kept, 3));
            short.note_end("lint");
        }
        tokio::time::advance(RECENT_WINDOW).await;
        short.note_end("lint");
        assert_eq!(short.withheld_slots("lint"), 2);
    }

    /// An agent with two regular slots and three extra slots for short jobs.
    struct Machine(Stage, ShortJobs, Memory);

    impl Machine {
        /// Admits `jobs` and leases the first two to the agent.
        fn running(jobs: &str) -> Self {
            let mut stage = Stage::default();
            stage.execute(&format!(
                "0s  agent A1 slots=5 cpu=4000
                 0s  admit R1 {jobs}
                 0s  assign job-1 agent-1 job-2 agent-1"
            ));
            Self(stage, ShortJobs::new(3), Memory::default())
        }

        /// Runs placement at time `long_after` and returns the IDs of the jobs that get a lease.
        fn next(&mut self, long_after: Timestamp) -> Vec<u64> {
            let Self(Stage { state, .. }, short, memory) = self;
            let agent = state.agent(AgentId::from_counter(1)).unwrap();
            let agents = BTreeSet::from([(agent.id, agent.incarnation)]);
            let chosen = short.place(state, long_after, &agents, memory);
            chosen.iter().map(|it| it.job.counter()).collect()
        }

        fn in_131_s(&self) -> Timestamp {
            Timestamp::from_ms(self.0.state.now().as_ms() + 131_000)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn job_gets_an_extra_slot_after_its_key_finishes() {
        let mut machine = Machine::running("a b c d");
        let now = machine.0.state.now();
        assert_eq!(machine.next(now), [0; 0]);
        machine.1.note_end("c");
        assert_eq!(machine.next(now), [3]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_job_does_not_overtake_jobs_denied_an_extra_slot() {
        for ends_of_another_matrix in [0, 3] {
            let mut machine =
                Machine::running("a(cpu=1000) b(cpu=1000) c(cpu=1000) d(cpu=1000) large(cpu=4000)");
            let long_after = machine.in_131_s();
            (0..ends_of_another_matrix).for_each(|_| machine.1.note_end("other"));

            assert_eq!(machine.next(long_after), [0; 0]);
            machine.0.execute("131s  complete L1 success");
            assert_eq!(machine.next(long_after), [3], "{ends_of_another_matrix} ends");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_job_does_not_overtake_a_blocked_urgent_job() {
        let mut machine = Machine::running("a(cpu=2000) b(cpu=2000) large(cpu=4000)");
        let long_after = machine.in_131_s();
        machine.0.execute("130s  admit R2 urgent(cpu=1000) priority=9");

        assert_eq!(machine.next(long_after), [0; 0]);
        machine.0.execute("131s  complete L1 success");
        assert_eq!(machine.next(long_after), [4]);
    }
}
