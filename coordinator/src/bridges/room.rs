//! What a bridge has, and how much more the farm can take.

use steading_core::{Agent, BridgeLabel, Hire, Job, NewBridge, State};
use steading_model::{FOREIGN_PREFIX, Provisioning, RunId, Spot};
use steading_pipeline::job::HIRED_LABEL;

use super::link::Link;

/// Runs that go on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Without an agent.
    pub(crate) queued: u32,
    /// With one, and without a job of the forge so far.
    pub(crate) idle: u32,
    pub(crate) busy: u32,
}

impl Counts {
    pub(super) fn of(state: &State, bridge: &str, counts: impl Fn(RunId, &Hire) -> bool) -> Self {
        let mut all = Self::default();
        for (_, hire, job) in state.hires_of(bridge).filter(|(run, hire, _)| counts(*run, hire)) {
            match job {
                Some(job) if job.is_queued() => all.queued += 1,
                Some(job) if job.lease().is_some() && hire.begun => all.busy += 1,
                Some(job) if job.lease().is_some() => all.idle += 1,
                Some(_) | None => (),
            }
        }
        all
    }

    pub(super) const fn open(self) -> u32 {
        self.queued + self.idle + self.busy
    }
}

/// What a job of this label asks of an agent, whoever wrote it.
pub(super) fn wishes(label: &BridgeLabel) -> (Vec<String>, Spot) {
    let labels = label.needs.iter().cloned().chain([HIRED_LABEL.to_owned()]).collect();
    (labels, if label.spot { Spot::Prefer } else { Spot::Never })
}

impl Link {
    /// How many more runs the bridge may have.
    pub(super) fn left(&self, state: &State) -> u32 {
        self.definition.most.saturating_sub(Counts::of(state, &self.name, |_, _| true).open())
    }

    /// How many more jobs of the label could begin soon: free slots, and one for each pod that pools may still
    /// make. One at least, if any agent would do: the farm's own queue may never be empty.
    pub(super) fn room(&self, state: &State, label: &str) -> u32 {
        let NewBridge { labels, foreign, .. } = &*self.definition;
        let Some((mut needs, spot)) = labels.get(label).map(wishes) else { return 0 };
        needs.iter_mut().filter(|_| *foreign).for_each(|need| need.insert_str(0, FOREIGN_PREFIX));
        let working = self.farm.sessions.taking_work();
        let fits = |needs: &[String]| -> Vec<&Agent> {
            let all = working.iter().filter_map(|(agent, _)| state.agent(*agent));
            let all = all.filter(|it| it.takes_work() && spot.admits(it.definition.provisioning));
            all.filter(|it| needs.iter().all(|need| it.definition.labels.contains(need))).collect()
        };
        let agents = fits(&needs);
        let free = agents.iter().map(|agent| state.free_slots(agent)).fold(0, u32::saturating_add);
        let pools = self.farm.pools.get().unwrap_or_default().pools;
        let growth = pools.iter().filter(|it| !it.spot || spot.admits(Provisioning::Spot));
        let growth: u32 = growth.map(|it| it.max.saturating_sub(it.ready + it.draining)).sum();
        let all = free.saturating_add(growth).max(u32::from(!agents.is_empty()));
        let problem = (all == 0).then(|| {
            let kind = if spot == Spot::Never { " that is no spot machine" } else { "" };
            format!("`{label}` takes no jobs: no agent{kind} has the labels {}", needs.join(", "))
        });
        self.tell(&format!("room {label}"), problem);
        // One that wants other agents than these, as a stranger's does, is in nobody's way.
        let competes = |job: &&Job| {
            job.is_queued() && (agents.is_empty() || !fits(&job.definition.labels).is_empty())
        };
        let its = state.hires_of(&self.name).filter(|(_, hire, _)| hire.label == label);
        let queued = its.filter_map(|(.., job)| job).filter(competes).take(all as usize).count();
        (all - queued as u32).min(self.left(state))
    }
}
