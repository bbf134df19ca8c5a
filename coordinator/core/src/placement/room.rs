//! Room that is kept for a large job.
//!
//! Nobody knows how long jobs take. So of those that run on an agent that is kept, only those are
//! taken to end that do not fit beside the large one; all others may stay for days. What begins there
//! has to fit beside it and them, and holds it up in no case.
//!
//! Nor does anybody know whether it is in vain: an agent is kept for half as long as the job was passed
//! by, then it is everybody's for as long.
//!
//! None is kept where a job as large as this one has to end first, as long as there is another one:
//! its end makes room enough, and turns decide who gets that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, Incarnation, JobId, ProjectName, Resources, Timestamp};

use super::{Free, PASSED_BY_MS, Pass, could_run, kind, project_of};
use crate::index::Lane;
use crate::proposal::{NewAgent, NewJob};
use crate::rows::{Agent, Job, JobStatus};

/// Agents that are kept at once: half of those that would do for a job, or these, but never more
/// than those.
const KEPT_MIN: usize = 2;
const KEPT_MAX: usize = 16;

/// Jobs that are left to follow another one, in one pass, and agents that are looked at for each.
const FOLLOWERS_MAX: usize = 16;
const FOLLOWED_MAX: usize = 64;

/// For how long an agent is kept at least and at most, milliseconds. (A job may take as long as the
/// latter, unless it says otherwise.)
const KEPT_MS: u64 = 300_000;
const KEPT_MS_MAX: u64 = 21_600_000;

/// How long an agent may be away that is kept, milliseconds.
const AWAY_MS: u64 = 120_000;

/// How long it stays kept once its job was offered to it or another one, milliseconds: agents decline.
const OFFERED_MS: u64 = 60_000;

/// What a leader remembers of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Rooms {
    kept: BTreeMap<AgentId, Kept>,
    /// Since when a job is passed by.
    passed: BTreeMap<JobId, Timestamp>,
}

/// For whom an agent is kept, or was.
#[derive(Clone, Debug)]
pub(super) struct Kept {
    job: JobId,
    /// How many times the job had failed: the next agent is another one.
    failures: u32,
    since: Timestamp,
    for_ms: u64,
    /// When it was there.
    seen: Timestamp,
}

impl Kept {
    /// How often it was kept for that long since then.
    fn times(&self, now: Timestamp) -> u64 {
        now.since_ms(self.since) / self.for_ms
    }

    fn is_in_force(&self, now: Timestamp) -> bool {
        self.times(now) == 0
    }
}

/// How many attempts ended: what an agent declined was none.
const fn failures(job: &Job) -> u32 {
    job.infrastructure_retries + job.user_retries + job.preemptions
}

impl Free {
    /// The agent, were nothing there.
    fn all_of(agent: &Agent) -> Self {
        let NewAgent { slots, resources: room, .. } = *agent.definition;
        Self { slots, room, agent: Reverse(agent.id), incarnation: agent.incarnation }
    }

    fn has_room_for(&self, needs: Resources) -> bool {
        self.slots > 0 && needs.fits(self.room)
    }
}

impl<'a> Pass<'a> {
    /// Starts the jobs for which an agent is kept where there is room by now, and keeps it for the
    /// others.
    pub(super) fn keep_room(
        &mut self,
        Rooms { kept, passed }: &mut Rooms,
        connected: &BTreeSet<(AgentId, Incarnation)>,
    ) {
        let now = self.now;
        passed.retain(|job, _| {
            self.state.job(*job).is_some_and(|job| job.is_queued() || self.is_offered(job))
        });
        kept.retain(|agent, _| self.state.agent(*agent).is_some());
        for (id, kept) in kept.iter_mut().filter(|(_, kept)| !kept.is_in_force(now)) {
            if self.runs_there(kept, *id).is_some() {
                // It is everybody's once that has ended.
                kept.since = Timestamp::from_ms(now.as_ms().saturating_sub(kept.for_ms));
            }
        }
        for (id, kept) in kept.iter_mut().filter(|(_, kept)| kept.is_in_force(now)) {
            let agent = self.state.agent(*id);
            if agent.is_some_and(|agent| connected.contains(&(*id, agent.incarnation))) {
                kept.seen = now;
            }
            let waits = self
                .waiting(kept)
                .is_some_and(|(_, lane, project)| self.will_do(*id, lane, project));
            if now.since_ms(kept.seen) >= AWAY_MS
                || !(waits || self.state.job(kept.job).is_some_and(|job| self.is_offered(job)))
            {
                // Its time is over, and as long a time for all begins.
                kept.for_ms = now.since_ms(kept.since).max(1);
            }
        }
        for (agent, kept) in kept.iter().filter(|(_, kept)| kept.is_in_force(now)) {
            let Some((job, lane, project)) = self.waiting(kept) else {
                let elsewhere = self
                    .state
                    .job(kept.job)
                    .filter(|job| job.agent != Some(*agent) && self.is_offered(job));
                if let (Some(job), Some(there)) = (elsewhere, self.free_on(*agent)) {
                    self.keep(job, there);
                }
                continue;
            };
            self.has_room.insert(job.id);
            match self.free_on(*agent) {
                Some((at, free))
                    if lane.resources.fits(free.room) && self.assignments.len() < self.max =>
                {
                    self.assign(job, (at, free), lane, project);
                }
                Some(there) => self.keep(job, there),
                // It is full, or away.
                None => self.claim(job, *agent),
            }
        }
        self.began_in_room = self.assignments.len();
    }

    /// Keeps an agent for a job from now on, if that was passed by for long. False: there is none
    /// that could be kept.
    pub(super) fn begin_to_keep(
        &mut self,
        job: &Job,
        lane: &'a Lane,
        Rooms { kept, passed }: &mut Rooms,
    ) -> bool {
        let (now, alike) = (self.now, (kind(lane), lane.resources));
        let NewJob { concurrency, max_parallel, .. } = &*job.definition;
        // Else it did not wait for an agent alone, and only who leads knows for how long.
        let in_group = self.state.run(job.run).is_none_or(|it| it.definition.concurrency.is_some());
        let is_alone = concurrency.is_none() && !in_group && *max_parallel == 0;
        let is_known = is_alone && job.attempts == 0;
        let since = passed.entry(job.id).or_insert(if is_known { job.queued } else { now });
        let waited_ms = now.since_ms(*since);
        if waited_ms < PASSED_BY_MS || self.hopeless.contains(&alike) {
            return false;
        }
        let Some(project) = project_of(self.state, job) else { return false };
        let may_keep = !self.follow.contains(&alike) && !self.is_enough(lane, project, kept);
        let nearest =
            |may: bool, follows| may.then(|| self.nearest(lane, project, kept, follows)).flatten();
        if let Some((at, free)) = nearest(may_keep, false) {
            let for_ms = (waited_ms / 2).clamp(KEPT_MS, KEPT_MS_MAX);
            let (id, failures) = (job.id, failures(job));
            kept.insert(free.agent.0, Kept { job: id, failures, since: now, for_ms, seen: now });
            self.keep(job, (at, free));
            return true;
        }
        let other = nearest(self.followers < FOLLOWERS_MAX, true);
        // With restricted agents, the same kind of job of another project may fare better.
        let alike = self.restricted.is_empty().then_some(alike);
        self.follow.extend(alike);
        let Some((_, free)) = other else {
            self.hopeless.extend(alike);
            return false;
        };
        // In this pass nobody else follows the one there.
        self.followers += 1;
        self.claim(job, free.agent.0);
        true
    }

    /// Whether no more agents may be kept of those that would do for the lane.
    fn is_enough(
        &mut self,
        lane: &'a Lane,
        project: &ProjectName,
        kept: &BTreeMap<AgentId, Kept>,
    ) -> bool {
        let admitted = self.admitted(lane);
        let sizes = admitted.iter().flat_map(|at| &self.classes[*at].sizes);
        let all = sizes.filter(|(size, _)| lane.resources.fits(**size)).map(|(_, count)| count);
        let most = (all.sum::<usize>() / 2).clamp(KEPT_MIN, KEPT_MAX);
        let in_force = kept.iter().filter(|(_, kept)| kept.is_in_force(self.now));
        in_force.filter(|(agent, _)| self.will_do(**agent, lane, project)).take(most).count()
            == most
    }

    /// The job, if it still waits and may start.
    fn waiting(&self, kept: &Kept) -> Option<(&'a Job, &'a Lane, &'a ProjectName)> {
        let job = self.state.job(kept.job).filter(|job| job.is_queued() && !job.waits)?;
        self.state.run(job.run).filter(|run| run.is_started())?;
        let (lane, _) = self.state.index.queue.get_key_value(&Lane::of(job))?;
        let may_start = failures(job) == kept.failures && self.may_start(job, lane);
        may_start.then_some((job, lane, project_of(self.state, job)?))
    }

    /// Since when the agent has the job.
    fn runs_there(&self, kept: &Kept, there: AgentId) -> Option<Timestamp> {
        let job = self.state.job(kept.job)?;
        let is_there = matches!(job.status, JobStatus::Leased { agent, .. } if agent == there);
        is_there.then_some(job.started)
    }

    /// Whether the agent that has the job may give it back.
    fn is_offered(&self, job: &Job) -> bool {
        matches!(job.status, JobStatus::Leased { .. })
            && self.now.since_ms(job.started) < OFFERED_MS
    }

    /// Whether the agent could run the project's jobs of this lane if it were idle.
    fn will_do(&self, agent: AgentId, lane: &Lane, project: &ProjectName) -> bool {
        self.state.agent(agent).is_some_and(|agent| {
            agent.takes_work()
                && could_run(agent, lane)
                && self.serves(agent.id, project)
                && self.is_equipped(lane, project, &agent.definition.labels)
        })
    }

    /// Others get what holds up the job in no case.
    fn keep(&mut self, job: &Job, (at, free): (usize, Free)) {
        let agent = free.agent.0;
        let Some(row) = self.state.agent(agent) else { return };
        let beside = Free::all_of(row).beside(job.definition.resources);
        let may_stay = self.running(agent).filter(|it| beside.has_room_for(*it));
        let left = may_stay.fold(beside, Free::beside);
        let room = Resources {
            cpu_milli: left.room.cpu_milli.min(free.room.cpu_milli),
            memory_mib: left.room.memory_mib.min(free.room.memory_mib),
        };
        self.leave(at, free, Free { slots: left.slots.min(free.slots), room, ..free });
        self.claim(job, agent);
    }

    /// For its project it counts as if the job ran there.
    fn claim(&mut self, job: &Job, agent: AgentId) {
        self.claimed.insert(agent);
        let at = self.state.agent(agent).and_then(|agent| self.class_of(agent));
        let project = project_of(self.state, job);
        for line in project.and_then(|project| self.lines_of.get(project)).into_iter().flatten() {
            let line = &mut self.lines[*line];
            line.kept += u32::from(at.is_some_and(|at| line.admits(at)));
        }
    }

    /// The agent with most room that could be kept, or on which the job would follow one that is as
    /// large, and its class.
    fn nearest(
        &self,
        lane: &'a Lane,
        project: &ProjectName,
        kept: &BTreeMap<AgentId, Kept>,
        follows: bool,
    ) -> Option<(usize, Free)> {
        let now = self.now;
        let may_keep = |free: &&Free| {
            let agent = free.agent.0;
            !self.claimed.contains(&agent)
                && kept.get(&agent).is_none_or(|kept| {
                    // It was everybody's for long enough, also beside the job that it was kept for.
                    let runs = self.runs_there(kept, agent);
                    kept.times(now) > 1
                        || runs.is_some_and(|since| now.since_ms(since) > kept.for_ms)
                })
                && self.will_do(agent, lane, project)
                && self.follows_equal(agent, lane.resources) == follows
        };
        let found = self.admitted.get(&kind(lane))?.iter().filter_map(|&at| {
            let looked_at = if follows { FOLLOWED_MAX } else { usize::MAX };
            let most = self.classes[at].free.iter().rev().take(looked_at).find(may_keep)?;
            Some((*most, at))
        });
        found.max().map(|(free, at)| (at, free))
    }

    /// Whether a job that is as large runs there, or is about to, and has to end before one with such
    /// needs begins.
    fn follows_equal(&self, agent: AgentId, needs: Resources) -> bool {
        let Some(row) = self.state.agent(agent) else { return false };
        let beside = Free::all_of(row).beside(needs);
        self.running(agent).any(|it| needs.fits(it) && !beside.has_room_for(it))
    }

    /// What the jobs need that run there, or are about to.
    fn running(&self, agent: AgentId) -> impl Iterator<Item = Resources> {
        let new = self.assignments.iter().filter(move |it| it.agent == agent);
        let new = new.filter_map(|it| self.state.job(it.job));
        self.state.leases_of(agent).chain(new).map(|job| job.definition.resources)
    }

    /// The agent, if it has a free slot that nobody took yet, and its class.
    fn free_on(&self, agent: AgentId) -> Option<(usize, Free)> {
        let agent = self.state.agent(agent)?;
        let (at, free) = (self.class_of(agent)?, Free::of(self.state, agent));
        self.classes[at].free.contains(&free).then_some((at, free))
    }

    fn class_of(&self, agent: &Agent) -> Option<usize> {
        let definition = &agent.definition;
        self.classes.iter().position(|class| {
            class.labels == definition.labels
                && class.provisioning == definition.provisioning
                && class.pool == definition.pool
        })
    }
}
