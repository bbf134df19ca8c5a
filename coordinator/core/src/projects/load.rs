//! How much of the farm a project has, and may have.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use steading_model::limits::REQUEST_ID_TTL_MS;
use steading_model::{ProjectName, RunId, Timestamp};

use crate::effect::Rejection;
use crate::index::Load;
use crate::level::LEVEL_THIRD;
use crate::limits::REQUEST_IDS_MAX;
use crate::state::State;
use crate::tenancy::Limits;

impl State {
    /// What the project of this name has at the moment.
    pub fn load(&self, project: &ProjectName) -> Load {
        self.index.loads.get(project).copied().unwrap_or_default()
    }

    /// How many more leases the project may hold; none where it has no limit.
    pub fn slots_left(&self, project: &ProjectName) -> Option<u32> {
        let max = self.index.limited.get(project)?.0.slots;
        (max > 0).then(|| max.saturating_sub(self.load(project).leased))
    }

    /// [`State::slots_left`] of each project that has a limit.
    pub(crate) fn limited_slots(&self) -> impl Iterator<Item = (&ProjectName, u32)> {
        self.index.limited.keys().filter_map(|name| Some((name, self.slots_left(name)?)))
    }

    /// Whether a run with so many jobs may begin. Runs that go on are not asked again: they would be
    /// left half planned.
    ///
    /// # Errors
    ///
    /// [`Rejection::ProjectFull`].
    pub fn check_room_in_queue(&self, project: &ProjectName, more: usize) -> Result<(), Rejection> {
        let (has, max) = (self.load(project).queued, self.limits(project).queued_max());
        if !self.is_at(LEVEL_THIRD) || has as usize + more.max(1) <= max as usize {
            return Ok(());
        }
        let remedy = "try again when some have begun, cancel runs, or let an admin raise \
                      `stead project set --queued`";
        Err(Rejection::ProjectFull { what: "queued jobs", has, max, remedy })
    }

    /// Whether one more request of the project can be remembered. It holds three times what is left at
    /// most: more than one of its clients may, so that none of them shuts out the others.
    /// `shrinks`: the table gets smaller by this proposal.
    pub(crate) fn check_requests_of(
        &self,
        now: Timestamp,
        project: &ProjectName,
        shrinks: bool,
    ) -> Result<(), Rejection> {
        let (has, set) = (self.load(project).requests, self.limits(project).requests);
        let share = 3 * REQUEST_IDS_MAX.saturating_sub(self.requests.len()) as u32;
        // Those that are over may wait for their turn to be forgotten.
        let over = || {
            let oldest = self.index.requests_by_age.iter();
            let over = oldest.take_while(|(at, _)| now.since_ms(*at) >= REQUEST_ID_TTL_MS);
            over.filter(|(_, key)| key.0 == *project).take((has - set) as usize + 1).count() as u32
        };
        let max = match self.is_at(LEVEL_THIRD) {
            true if set > 0 && has >= set && has - over() >= set => set,
            true if has >= share && !shrinks => share,
            true | false => return Ok(()),
        };
        let remedy = "each is remembered for a day, try again later";
        Err(Rejection::ProjectFull { what: "request ids", has, max, remedy })
    }

    /// Ended runs that are not kept, `max` at most: those of removed projects, those beyond a
    /// project's limit, and `surplus` of the projects that have most, so that a busy one takes nobody's
    /// history away.
    pub(crate) fn runs_not_kept(&self, surplus: usize, max: usize) -> Vec<RunId> {
        let beyond = |name: &ProjectName| match self.index.limited.get(name) {
            Some((_, true)) => self.load(name).finished,
            Some((Limits { kept: kept @ 1.., .. }, _)) => {
                self.load(name).finished.saturating_sub(*kept)
            }
            Some(_) | None => 0,
        };
        let limited = self.index.limited.keys();
        let limited = limited.flat_map(|name| self.finished_of(name).take(beyond(name) as usize));
        let mut runs: Vec<RunId> = limited.map(|(_, run)| run).take(max).collect();
        let wanted = surplus.min(max);
        if !runs.is_empty() || wanted == 0 {
            // The surplus is counted anew when these are gone.
            return runs;
        }
        let mut lists: Vec<_> = self.index.loads.keys().map(|it| self.finished_of(it)).collect();
        let counts = self.index.loads.values().map(|load| load.finished).enumerate();
        let mut most: BinaryHeap<_> = counts
            .filter_map(|(at, count)| Some((count, Reverse(lists[at].next()?), at)))
            .collect();
        while runs.len() < wanted
            && let Some((count, Reverse((_, run)), at)) = most.pop()
        {
            runs.push(run);
            most.extend(lists[at].next().map(|next| (count - 1, Reverse(next), at)));
        }
        runs
    }

    /// Oldest end first.
    fn finished_of(&self, project: &ProjectName) -> impl Iterator<Item = (Timestamp, RunId)> {
        let first = (project.clone(), Timestamp::default(), RunId::default());
        let from = self.index.finished_of.range(first..);
        from.take_while(move |(of, ..)| of == project).map(|(_, at, run)| (*at, *run))
    }

    fn limits(&self, project: &ProjectName) -> Limits {
        self.projects.get(project).map(|project| project.limits).unwrap_or_default()
    }
}
