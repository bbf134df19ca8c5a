//! Enforces each project's limits on slots, queued jobs, request IDs and retained runs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use steading_model::limits::REQUEST_ID_TTL_MS;
use steading_model::{ProjectName, RunId, Timestamp, Trust};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::index::{Load, trust_index};
use crate::machine::limits::{REQUEST_IDS_MAX, ROWS_KEPT_MAX, ROWS_NEW_MAX, RUN_NEW_MS};
use crate::machine::rows::{Job, Run};
use crate::machine::state::State;
use crate::projects::rows::Limits;

impl State {
    /// The project's current use of the farm.
    pub fn load(&self, project: &ProjectName) -> Load {
        self.index.loads.get(project).copied().unwrap_or_default()
    }

    /// How many more leases the project's runs of this trust level may hold, or `None` if the
    /// project has no slot limit.
    pub fn slots_left(&self, project: &ProjectName, trust: Trust) -> Option<u32> {
        let max = self.index.limited.get(project)?.0.slots;
        (max > 0).then(|| max.saturating_sub(self.load(project).leased[trust_index(trust)]))
    }

    /// Whether the run's project has reached its slot limit for the run's trust level.
    pub fn is_at_slot_limit(&self, run: &Run) -> bool {
        self.slots_left(&run.definition.request.project, run.definition.trust()) == Some(0)
    }

    /// [`State::slots_left`] for each project that has a slot limit, indexed by [`trust_index`].
    pub(crate) fn limited_slots(&self) -> impl Iterator<Item = (&ProjectName, [u32; 2])> {
        self.index.limited.keys().filter_map(|name| {
            Some((
                name,
                [self.slots_left(name, Trust::Own)?, self.slots_left(name, Trust::Foreign)?],
            ))
        })
    }

    /// The job's index in the arrays that [`State::limited_slots`] returns.
    pub(crate) fn trust_index_of(&self, job: &Job) -> usize {
        self.run(job.run).map_or(0, |run| trust_index(run.definition.trust()))
    }

    /// How many more jobs of this trust level the project may queue.
    pub fn queue_capacity_left(&self, project: &ProjectName, trust: Trust) -> u32 {
        self.limits(project)
            .queued_max()
            .saturating_sub(self.load(project).queued[trust_index(trust)])
    }

    /// Checks that the project's queue limit allows a new run of this trust level. Runs in progress
    /// are not checked again, because a rejection would leave them half planned.
    ///
    /// # Errors
    ///
    /// [`Rejection::ProjectFull`].
    pub fn check_queue_limit(&self, project: &ProjectName, trust: Trust) -> Result<(), Rejection> {
        let (has, max) =
            (self.load(project).queued[trust_index(trust)], self.limits(project).queued_max());
        if !self.is_at(LEVEL_0_2) || has < max {
            return Ok(());
        }
        let what = ["queued jobs", "queued jobs of untrusted runs"][trust_index(trust)];
        let remedy = "try again when some have started, cancel some runs, or ask an admin to \
                      raise the limit with `stead project set --queued`";
        Err(Rejection::ProjectFull { what, has, max, remedy })
    }

    /// Checks that the project may store one more request ID for deduplication. `shrinks` is true
    /// if this proposal makes the table of IDs smaller.
    ///
    /// A project may hold up to three times as many IDs as the table has free entries. That is more
    /// than a single client may hold, so one client cannot lock out the project's other clients.
    pub(crate) fn check_requests_of(
        &self,
        now: Timestamp,
        project: &ProjectName,
        shrinks: bool,
    ) -> Result<(), Rejection> {
        let (has, set) = (self.load(project).requests, self.limits(project).requests);
        let share = 3 * REQUEST_IDS_MAX.saturating_sub(self.requests.len()) as u32;
        // Expired request IDs that have not been removed yet do not count.
        let over = || {
            let oldest = self.index.requests_by_age.iter();
            let over = oldest.take_while(|(at, _)| now.since_ms(*at) >= REQUEST_ID_TTL_MS);
            over.filter(|(_, key)| key.0 == *project).take((has - set) as usize + 1).count() as u32
        };
        let max = match self.is_at(LEVEL_0_2) {
            true if set > 0 && has >= set && has - over() >= set => set,
            true if has >= share && !shrinks => share,
            true | false => return Ok(()),
        };
        let remedy = "each request counts for a day, and an admin can raise the limit with `stead project set --requests`";
        Err(Rejection::ProjectFull { what: "requests", has, max, remedy })
    }

    /// Selects up to `max` finished runs to delete.
    ///
    /// Runs of removed projects and runs beyond a project's limit come first. If there are none,
    /// runs are selected while more than `keep` remain or the row limit is exceeded. Each selected
    /// run is the oldest run of the project that retains the most runs or rows, so a busy project
    /// does not evict the history of other projects.
    ///
    /// A run that ended after `ended_by` is exempt from the limits on the number of runs.
    pub(crate) fn runs_beyond_retention(
        &self,
        keep: usize,
        max: usize,
        ended_by: Timestamp,
    ) -> Vec<RunId> {
        let beyond = |name: &ProjectName| match self.index.limited.get(name) {
            Some((_, true)) => self.load(name).finished,
            Some((Limits { kept: kept @ 1.., .. }, _)) => {
                self.load(name).finished.saturating_sub(*kept)
            }
            Some(_) | None => 0,
        };
        let limited = self.index.limited.iter().flat_map(|(name, (_, is_removed))| {
            let runs = self.finished_of(name).take(beyond(name) as usize);
            runs.take_while(move |(ended, _)| *is_removed || *ended <= ended_by)
        });
        let mut runs: Vec<RunId> = limited.map(|(_, run)| run).take(max).collect();
        let (mut surplus, mut rows) =
            (self.index.finished.len().saturating_sub(keep), self.rows_len());
        if !runs.is_empty() || (surplus == 0 && rows <= ROWS_KEPT_MAX) {
            // A later call recomputes the farm-wide surplus after these runs have been deleted.
            return runs;
        }
        let by_rows = rows > ROWS_KEPT_MAX;
        let weight = |load: &Load| if by_rows { load.finished_rows } else { load.finished };
        let mut lists: Vec<_> = self.index.loads.keys().map(|it| self.finished_of(it)).collect();
        let weights = self.index.loads.values().map(weight).enumerate();
        let mut most: BinaryHeap<_> =
            weights.filter_map(|(at, has)| Some((has, Reverse(lists[at].next()?), at))).collect();
        while runs.len() < max
            && let Some((has, Reverse((ended, run)), at)) = most.pop()
        {
            let is_new = self.now().since_ms(ended) < RUN_NEW_MS;
            let is_surplus = surplus > 0 && ended <= ended_by;
            if !is_surplus && rows <= if is_new { ROWS_NEW_MAX } else { ROWS_KEPT_MAX } {
                break;
            }
            let its = self.run(run).map_or(0, Run::rows);
            (surplus, rows) = (surplus.saturating_sub(1), rows.saturating_sub(its));
            let left = has.saturating_sub(if by_rows { its as u32 } else { 1 });
            runs.push(run);
            most.extend(lists[at].next().map(|next| (left, Reverse(next), at)));
        }
        runs
    }

    /// The project's finished runs, sorted by finish time.
    fn finished_of(&self, project: &ProjectName) -> impl Iterator<Item = (Timestamp, RunId)> {
        let first = (project.clone(), Timestamp::default(), RunId::default());
        let from = self.index.finished_of.range(first..);
        from.take_while(move |(of, ..)| of == project).map(|(_, at, run)| (*at, *run))
    }

    fn limits(&self, project: &ProjectName) -> Limits {
        self.projects.get(project).map(|project| project.limits).unwrap_or_default()
    }
}
