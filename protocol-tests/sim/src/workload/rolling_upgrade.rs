//! Simulates a rolling upgrade from the last version without multi-project support.
//!
//! The operator upgrades one replica at a time and rolls some replicas back. The operator also
//! tries too early to raise the feature level, the cluster-wide version that enables new behaviour.
//! Users submit untrusted runs as soon as the farm accepts them.
//!
//! The old version has no trust levels, so it would give an untrusted run the access of a regular
//! run. The simulator cannot observe that directly, because it runs the same code for both
//! versions. It checks instead that an old replica's state never contains a run with a trust level.

use steading_core::{
    Effect, LEVEL_SECOND, LEVEL_THIRD, NewRun, NewValue, PROJECT_DEFAULT, Proposal, State, Tenancy,
    ValueKind,
};
use steading_model::{Trust, UNTRUSTED_LABEL_PREFIX};

use super::workflow_generator;
use crate::checks::coverage_counters::{Seen, Tally};
use crate::checks::invariants::ensure;
use crate::event_queue::{MS, S};
use crate::faults::schedule::Focus;
use crate::world::World;

impl World {
    /// Performs the operator's next step in the upgrade scenario.
    pub(crate) fn upgrade(&mut self) {
        if self.options.focus != Some(Focus::Upgrade) {
            return;
        }
        if self.audit.state.feature_level() >= LEVEL_THIRD {
            return self.set_up_project();
        }
        let replica = self.dice.below(self.hosts.len() as u64) as usize;
        let goes_back = self.dice.chance(1, 8);
        let host = &mut self.hosts[replica];
        if host.supported_level < LEVEL_THIRD {
            self.start_new_version(replica);
        } else if goes_back && !host.is_empty {
            (host.supported_level, host.downgraded) = (LEVEL_SECOND, true);
            self.count_event(Seen::WentBack);
            self.crash(replica, 200 * MS);
        }
        if self.clients[0].calls.len() < 2 {
            self.operate(Proposal::SetFeatureLevel { level: LEVEL_THIRD });
        }
    }

    /// Upgrades a replica that stopped because it does not support the cluster's feature level.
    /// This is a violation unless the replica was downgraded or removed.
    pub(crate) fn upgrade_outdated_replica(&mut self, replica: usize) {
        let host = &self.hosts[replica];
        let has_left = self.audit.state.replica(host.id).is_none_or(|row| row.removed);
        let (id, excused) = (host.id, host.downgraded || has_left);
        self.ensure(ensure(excused, || format!("the level was raised above replica {id}")));
        self.start_new_version(replica);
    }

    /// Assigns a new run to the project with a random trust level, once the upgrade scenario has
    /// created the project.
    pub(crate) fn with_random_trust(&mut self, run: NewRun) -> NewRun {
        let project =
            self.audit.state.project(&workflow_generator::project()).map(|project| project.id);
        let Some(project) = project.filter(|_| self.options.focus == Some(Focus::Upgrade)) else {
            return run;
        };
        let trust = [Trust::Foreign, Trust::Own, Trust::Trusted][self.dice.below(3) as usize];
        NewRun { tenancy: Some(Tenancy::new(project, trust, false, "main")), ..run }
    }

    fn start_new_version(&mut self, replica: usize) {
        self.count_event(Seen::Upgraded);
        self.hosts[replica].supported_level = LEVEL_THIRD;
        let down = 50 * MS + self.dice.below(S);
        self.crash(replica, down);
    }

    fn set_up_project(&mut self) {
        let (state, name) = (&self.audit.state, workflow_generator::project());
        let proposal = match state.project(&name) {
            _ if self.clients[0].calls.len() >= 2 => return,
            None => Proposal::OpenProject { name },
            Some(project) if state.values(project.id, ValueKind::Secret).count() > 0 => return,
            Some(project) => Proposal::SetValue {
                project: project.key(),
                kind: ValueKind::Secret,
                name: "TOKEN".to_owned(),
                value: Some(NewValue { bytes: vec![7], trusted_only: false, repeatable: false }),
                by: steading_model::Principal::farm(),
            },
        };
        self.operate(proposal);
    }
}

/// Checks the trust invariants on one replica's state and effects. `knows` is the highest feature
/// level that the replica supports.
pub(crate) fn check(
    (state, knows): (&State, u32),
    effects: &[Effect],
    tally: &mut Tally,
) -> Result<(), String> {
    let would_skip = || state.runs_newest_first().any(|run| run.definition.tenancy.is_some());
    ensure(knows >= LEVEL_THIRD || !would_skip(), || {
        "a replica of the version before has a run whose trust it cannot read".to_owned()
    })?;
    for effect in effects {
        let Effect::Offer { agent, lease, .. } = effect else { continue };
        let Some(run) = state.leased_job(*lease).and_then(|job| state.run(job.run)) else {
            continue;
        };
        let (id, has_secrets) = (run.id, state.secrets_of(run).next().is_some());
        tally.record_many(Seen::SecretsGiven, has_secrets.into());
        if run.definition.trust() == Trust::Foreign {
            tally.record(Seen::ForeignOffered);
            let mut labels = state.agent(*agent).into_iter().flat_map(|it| &it.definition.labels);
            let is_for_strangers = labels.any(|label| label.starts_with(UNTRUSTED_LABEL_PREFIX));
            ensure(is_for_strangers, || format!("a job of the foreign {id} is on {agent}"))?;
        }
        let may = run.definition.tenancy.as_ref().is_some_and(|it| it.trust != Trust::Foreign);
        ensure(may || !has_secrets, || format!("{id} is handed a secret of the project"))?;
    }
    let level = state.feature_level();
    ensure(level < LEVEL_THIRD || state.rights("u", PROJECT_DEFAULT).is_some(), || {
        "a right was lost".to_owned()
    })
}
