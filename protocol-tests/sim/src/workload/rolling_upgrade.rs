//! Simulates a rolling upgrade from release 0.2.0.
//!
//! The operator upgrades one replica at a time and rolls some replicas back. The operator also
//! tries too early to raise the feature level, the cluster-wide version that enables new behaviour.
//! Once the level is raised, the operator deletes finished runs, which release 0.2.0 cannot do.
//! Users submit runs of every trust level throughout.
//!
//! The simulator runs the same code for both versions, so it cannot observe how the old version
//! would misread the new level's rows. It checks instead that an old replica's state never reaches
//! that level, and that the level's migration takes effect exactly when the level is raised.

use steading_core::{
    Effect, LEVEL_0_2, LEVEL_0_3, NewRun, NewValue, PROJECT_DEFAULT, Proposal, State, Tenancy,
    ValueKind,
};
use steading_model::{Digest, Principal, Trust, UNTRUSTED_LABEL_PREFIX};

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
        match self.audit.state.feature_level() {
            // The first leader has yet to raise the new cluster to the level of the old version.
            ..LEVEL_0_2 => return,
            LEVEL_0_2 => (),
            _ => {
                self.set_up_project();
                return self.delete_finished_run();
            }
        }
        let replica = self.dice.below(self.hosts.len() as u64) as usize;
        let goes_back = self.dice.chance(1, 8);
        let host = &mut self.hosts[replica];
        if host.supported_level < LEVEL_0_3 {
            self.start_new_version(replica);
        } else if goes_back && !host.is_empty {
            (host.supported_level, host.downgraded) = (LEVEL_0_2, true);
            self.count_event(Seen::WentBack);
            self.crash(replica, 200 * MS);
        }
        if self.clients[0].calls.len() < 2 {
            self.operate(Proposal::SetFeatureLevel { level: LEVEL_0_3 });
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

    /// Assigns a new run to the project with a random trust level, in the upgrade scenario and once
    /// the project exists.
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
        self.hosts[replica].supported_level = LEVEL_0_3;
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
                by: Principal::farm(),
            },
        };
        self.operate(proposal);
    }

    /// Sometimes deletes the oldest finished run, with a proposal that needs the new level.
    fn delete_finished_run(&mut self) {
        let finished = self.audit.state.runs_newest_first().filter(|run| run.has_ended());
        let Some(run) = finished.last().map(|run| run.id) else { return };
        if self.clients[0].calls.len() < 2 && self.dice.chance(1, 2) {
            let manifest = Digest { hash: [4; 32], size: run.counter() };
            self.operate(Proposal::DeleteRun { run, manifest, by: Principal::farm() });
        }
    }
}

/// Checks the upgrade and trust invariants on one replica's state and effects. `knows` is the
/// highest feature level that the replica supports.
pub(crate) fn check(
    (state, knows): (&State, u32),
    effects: &[Effect],
    tally: &mut Tally,
) -> Result<(), String> {
    let level = state.feature_level();
    ensure(level <= knows, || {
        format!("a replica that supports level {knows} is at level {level}")
    })?;
    // The migration to level 14 isolates the cached results of every unconfigured project.
    for project in state.projects().filter(|project| !project.configured) {
        ensure(project.isolates_regular_runs == (level >= LEVEL_0_3), || {
            format!("project `{}` does not share results as level {level} requires", project.name)
        })?;
    }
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
    ensure(state.rights("u", PROJECT_DEFAULT).is_some(), || "a right was lost".to_owned())
}
