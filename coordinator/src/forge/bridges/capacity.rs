//! Counts a bridge's active runs and computes how many more jobs the farm can accept from the
//! forge.

use std::collections::BTreeMap;

use steading_core::{Agent, BridgeLabel, EphemeralRunner, NewBridge, State};
use steading_model::{Principal, Provisioning, RunId, Spot, Trust, UNTRUSTED_LABEL_PREFIX};
use steading_workflow::job::EPHEMERAL_RUNNER_LABEL;

use super::bridge_state::Link;

/// A bridge's unfinished runs, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Waiting for an agent.
    pub(crate) queued: u32,
    /// Assigned to an agent, but without a job from the forge yet.
    pub(crate) idle: u32,
    pub(crate) busy: u32,
}

impl Counts {
    pub(super) fn of(
        state: &State,
        bridge: &str,
        counts: impl Fn(RunId, &EphemeralRunner) -> bool,
    ) -> Self {
        let mut all = Self::default();
        for (_, hire, job) in
            state.ephemeral_runners_of(bridge).filter(|(run, hire, _)| counts(*run, hire))
        {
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

/// The agent labels and spot policy that every job with this bridge label requires.
pub(super) fn agent_requirements(label: &BridgeLabel) -> (Vec<String>, Spot) {
    let labels =
        label.agent_labels.iter().cloned().chain([EPHEMERAL_RUNNER_LABEL.to_owned()]).collect();
    (labels, if label.spot { Spot::Prefer } else { Spot::Never })
}

impl Link {
    /// How many more runs the bridge's limit and the project's queue allow. `excluded` of the
    /// bridge's open runs do not count against the bridge's limit.
    pub(super) fn remaining_runs(&self, state: &State, excluded: u32) -> u32 {
        let NewBridge { max_runners: most, foreign, project, .. } = &*self.definition;
        let trust = if *foreign { Trust::Foreign } else { Trust::Own };
        let room = state.check_run_quota(&Principal::bridge());
        let room = room.and_then(|()| state.check_queue_limit(&project.name, trust));
        self.set_problem(
            "full",
            room.as_ref().err().map(|why| format!("not accepting jobs: {why}")),
        );
        if room.is_err() {
            return 0;
        }
        let open = Counts::of(state, &self.name, |_, _| true).open() - excluded;
        most.saturating_sub(open).min(state.queue_capacity_left(&project.name, trust))
    }

    /// How many more jobs with this label could start soon: the free slots, plus the slots of pods
    /// that pools can still create.
    ///
    /// The result counts at least one slot if any agent matches, even a busy one. Otherwise a farm
    /// whose own queue is never empty would never accept a job from the forge.
    pub(super) fn capacity(&self, state: &State, label: &str) -> u32 {
        let NewBridge { labels, foreign, .. } = &*self.definition;
        let Some((mut needs, spot)) = labels.get(label).map(agent_requirements) else { return 0 };
        needs
            .iter_mut()
            .filter(|_| *foreign)
            .for_each(|need| need.insert_str(0, UNTRUSTED_LABEL_PREFIX));
        let working = self.farm.sessions.taking_work();
        let fits = |needs: &[String], spot: Spot| -> Vec<&Agent> {
            let all = working.iter().filter_map(|(agent, _)| state.agent(*agent));
            let all = all.filter(|it| it.takes_work() && spot.admits(it.definition.provisioning));
            all.filter(|it| needs.iter().all(|need| it.definition.labels.contains(need))).collect()
        };
        let agents = fits(&needs, spot);
        let free = agents.iter().map(|agent| state.free_slots(agent)).fold(0, u32::saturating_add);
        let grows = |needs: &[String], spot: Spot| {
            self.farm.pools.slots_to_grow(|pool| {
                let kind = if pool.spot { Provisioning::Spot } else { Provisioning::OnDemand };
                spot.admits(kind) && needs.iter().all(|need| pool.labels.contains(need))
            })
        };
        let all = free.saturating_add(grows(&needs, spot)).max(u32::from(!agents.is_empty()));
        let problem = (all == 0).then(|| {
            let kind = if spot == Spot::Never { "on-demand agent" } else { "agent" };
            let untrusted_hint = if *foreign { " started with `--foreign`" } else { "" };
            let own =
                labels[label].agent_labels.iter().map(|need| format!(", with label `{need}`"));
            format!(
                "label `{label}` is not accepting jobs: there is no {kind}{untrusted_hint}{}",
                own.collect::<String>()
            )
        });
        self.set_problem(&format!("room {label}"), problem);
        // Do not count queued jobs that no agent can run, such as untrusted jobs on a farm without
        // agents for them. They would otherwise block other jobs. Only the project's queue limit
        // applies to them.
        let (mut queued, mut excluded, mut known) = (0, 0, BTreeMap::new());
        for (_, hire, job) in state.ephemeral_runners_of(&self.name) {
            let Some(job) = job.filter(|job| job.is_queued()) else { continue };
            let needs = &job.definition.labels;
            let spot = if hire.spot { Spot::Prefer } else { Spot::Never };
            let has_agent = || !fits(needs, spot).is_empty() || grows(needs, spot) > 0;
            match hire.registration.is_empty()
                || *known.entry((needs, hire.spot)).or_insert_with(has_agent)
            {
                true => queued += u32::from(hire.label == label),
                false => excluded += 1,
            }
        }
        all.saturating_sub(queued).min(self.remaining_runs(state, excluded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A job without labels would also match the agents for untrusted jobs.
    #[test]
    fn runner_job_requires_a_label_even_if_the_bridge_names_none() {
        let label = BridgeLabel { spot: false, agent_labels: Vec::new() };
        assert_eq!(agent_requirements(&label).0, [EPHEMERAL_RUNNER_LABEL]);
    }
}
