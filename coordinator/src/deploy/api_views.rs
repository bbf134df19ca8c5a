//! Converts between the state's rows for environments, releases and rollouts and their API
//! messages.

use std::collections::BTreeMap;

use steading_core::{
    Ballot, DeployRequest, DeployTarget, Environment, HistoryEntry, Phase, Policy, Project,
    Release, RequestStage, Rollout, RolloutStatus, State, Unmet,
};
use steading_model::{Conclusion, Principal, ProjectId, Timestamp, Trust};
use steading_proto::v1;
use steading_proto::v1::rollout::Phase as Wire;

use super::now;

/// Maximum number of commits listed in a deployment request.
const COMMITS_MAX: usize = 20;

const PHASES: [(Phase, Wire); 9] = [
    (Phase::Observing, Wire::Observing),
    (Phase::Shifting, Wire::Shifting),
    (Phase::Checking, Wire::Checking),
    (Phase::Watching, Wire::Watching),
    (Phase::Returning, Wire::Returning),
    (Phase::Live, Wire::Live),
    (Phase::Returned, Wire::Returned),
    (Phase::Stopped, Wire::Stopped),
    (Phase::Stuck, Wire::Stuck),
];

/// One environment as seen by one caller.
struct EnvironmentView<'a> {
    state: &'a State,
    now: Timestamp,
    project: &'a Project,
    name: &'a str,
    row: &'a Environment,
    caller: &'a Principal,
}

pub(crate) fn environments(
    state: &State,
    project: &Project,
    caller: &Principal,
) -> v1::Environments {
    let view = |(name, row)| {
        EnvironmentView { state, now: now(state), project, name, row, caller }.environment()
    };
    v1::Environments { environments: state.environments(project.id).map(view).collect() }
}

pub(crate) fn policy_of(it: v1::Policy) -> Policy {
    let full = |it: String| if it.starts_with("refs/") { it } else { format!("refs/heads/{it}") };
    Policy {
        refs: it.refs.into_iter().map(full).collect(),
        after: it.after_ms.into_iter().map(|(name, ms)| (name.to_lowercase(), ms)).collect(),
        jobs: it.jobs,
        approvals: it.approvals,
        approvers: it.approvers.into_iter().collect(),
        wait_ms: it.wait_ms,
        freezes: it.closed,
        workflow: it.workflow,
    }
}

pub(crate) fn standing_of(it: v1::Rollout) -> RolloutStatus {
    let phase = PHASES.iter().find(|one| one.1 == it.phase()).map_or(Phase::Stuck, |it| it.0);
    let v1::Rollout { step, weight, old, old_handle, new_handle, why, by_hand, .. } = it;
    RolloutStatus { phase, step, weight, old, old_handle, new_handle, why, manual_command: by_hand }
}

pub(crate) fn rollout(state: &State, it: &Rollout) -> v1::Rollout {
    let RolloutStatus {
        phase,
        step,
        weight,
        old,
        old_handle,
        new_handle,
        why,
        manual_command: by_hand,
    } = it.status.clone();
    let phase = PHASES.iter().find(|one| one.0 == phase).map_or(Wire::Stuck, |it| it.1).into();
    let (new, request, run_id) =
        (it.new.digest.clone(), it.new.request, state.job(it.job).map_or(0, |it| it.run.counter()));
    v1::Rollout {
        phase,
        step,
        weight,
        new,
        old,
        new_handle,
        old_handle,
        why,
        by_hand,
        request,
        at_ms: it.at.as_ms(),
        run_id,
    }
}

pub(crate) fn release(
    state: &State,
    project: ProjectId,
    (number, row): (u64, &Release),
) -> v1::Release {
    let it = &row.definition;
    let mut keys: BTreeMap<&String, bool> = row.passed.iter().map(|key| (key, true)).collect();
    for job in state
        .jobs_of(row.run)
        .filter(|job| job.outcome().is_none_or(|it| it.conclusion != Conclusion::Skipped))
    {
        keys.entry(&job.definition.key)
            .or_insert_with(|| state.has_passed(row, &job.definition.key));
    }
    let keys = |passed: bool| {
        keys.iter()
            .filter(|key| (*key.1 && !row.replaced) == passed)
            .map(|it| (*it.0).clone())
            .collect()
    };
    let is_live = |name: &&str| {
        state
            .target(project, name, &it.name)
            .and_then(|it| it.history.last())
            .is_some_and(|live| live.digest == it.digest)
    };
    v1::Release {
        number,
        name: it.name.clone(),
        digest: it.digest.clone(),
        image: it.image.clone(),
        files: it.files.map(|it| it.to_string()).unwrap_or_default(),
        sboms: it.sboms.map(|it| it.to_string()).unwrap_or_default(),
        run_id: row.run.counter(),
        r#ref: it.source.git_ref.clone(),
        commit: it.source.commit.clone(),
        title: it.source.title.clone(),
        trust: if row.tenancy.trust == Trust::Own && row.tenancy.vouched {
            "vouched".to_owned()
        } else {
            row.tenancy.trust.to_string()
        },
        at_ms: row.at.as_ms(),
        passed: keys(true),
        not_passed: keys(false),
        live: state
            .environments(project)
            .map(|it| it.0)
            .filter(is_live)
            .map(str::to_owned)
            .collect(),
        provenance: String::new(),
    }
}

impl EnvironmentView<'_> {
    fn environment(&self) -> v1::Environment {
        let Self { state, now, project, name, row, .. } = *self;
        let own = state.deploy_requests(project.id).filter(|it| it.1.environment == name);
        let mut requests = Vec::from_iter(own.map(|it| self.deploy(it.1)));
        requests.extend(row.open_change(now).map(|(ballot, policy)| v1::DeployRequest {
            kind: "change".to_owned(),
            rules: policy.as_ref().map_or("remove the environment".to_owned(), Policy::describe),
            ..self.ballot(ballot)
        }));
        requests.extend(row.emergencies.iter().map(|(number, it)| {
            v1::DeployRequest {
                kind: "emergency".to_owned(),
                emergency: format!("{}: {}", it.by, it.reason),
                approvals_needed: 1,
                ..self.ballot(&Ballot {
                    number: *number,
                    parties: [steading_core::alias_of(&it.by)]
                        .into_iter()
                        .filter(|_| row.policy.approvers.len() > 1)
                        .collect(),
                    ..Ballot::default()
                })
            }
        }));
        let persons = state.persons().filter(|it| row.policy.approvers.contains(it.0));
        let aliases = persons.flat_map(|(person, it)| {
            it.aliases
                .iter()
                .map(move |(alias, from)| (format!("alias `{alias}` of {person}"), from))
        });
        let new = row
            .approver_active_from
            .iter()
            .map(|(person, from)| (format!("approver {person}"), from))
            .chain(aliases)
            .filter(|it| *it.1 > now);
        let Policy { refs, after, jobs, approvals, approvers, wait_ms, freezes: closed, workflow } =
            row.policy.clone();
        let (after_ms, approvers) = (after.into_iter().collect(), approvers.into_iter().collect());
        v1::Environment {
            name: name.to_owned(),
            policy: Some(v1::Policy {
                refs,
                after_ms,
                jobs,
                approvals,
                approvers,
                wait_ms,
                closed,
                workflow,
            }),
            rules: row.policy.describe(),
            revision: row.revision,
            requests,
            targets: state.targets(project.id, name).map(|it| self.target(it)).collect(),
            notes: new
                .map(|(who, from)| {
                    format!("{who} was added recently and can approve from {} UTC", from.date())
                })
                .collect(),
        }
    }

    fn ballot(&self, ballot: &Ballot) -> v1::DeployRequest {
        let place = (self.project.name.as_str(), self.row);
        let (approved_by, voter) = (
            self.state.valid_votes(self.now, place, ballot),
            self.state.voter(self.now, place, ballot, self.caller),
        );
        v1::DeployRequest {
            number: ballot.number,
            stage: "asks".to_owned(),
            opened_ms: ballot.opened.as_ms(),
            approvals_needed: self.row.policy.approvals,
            has_approved: voter
                .as_ref()
                .is_ok_and(|person| approved_by.iter().any(|it| it == person)),
            may_not: voter.err().unwrap_or_default(),
            approved_by,
            ..Default::default()
        }
    }

    fn deploy(&self, it: &DeployRequest) -> v1::DeployRequest {
        let (state, project) = (self.state, self.project.id);
        let deploy = state
            .deploy(it.job)
            .map(|it| std::sync::Arc::clone(&it.definition))
            .unwrap_or_default();
        let own = state.release(project, it.release);
        let lacks = match state.evaluate_rules(self.now, project, it) {
            Err(Unmet::NotYet(lacks)) if it.stage < RequestStage::Started => lacks,
            Err(Unmet::Never(why)) if it.stage < RequestStage::Started => vec![why],
            Ok(()) | Err(_) => Vec::new(),
        };
        let stage = match it.stage {
            RequestStage::AwaitingRules => "asks",
            RequestStage::RulesMet => "waits",
            RequestStage::Cleared => "queued",
            RequestStage::Started => "deploys",
        };
        let message = v1::DeployRequest {
            kind: if it.is_rollback() { "rollback" } else { "deploy" }.to_owned(),
            stage: stage.to_owned(),
            subject: state.subject_of(project, it).to_owned(),
            run_id: state.job(it.job).map_or(0, |it| it.run.counter()),
            job_id: it.job.counter(),
            job_name: state.job(it.job).map(|it| it.definition.name.clone()).unwrap_or_default(),
            commit: deploy.source.commit.clone(),
            title: deploy.source.title.clone(),
            release: own.map(|own| release(state, project, (it.release, own))),
            one_way: deploy.irreversible,
            given: deploy.description.clone(),
            lacks,
            approvals_needed: if it.is_rollback() { 0 } else { state.votes_needed(project, it).0 },
            emergency: it
                .emergency
                .as_ref()
                .map(|it| format!("{}: {}", it.by, it.reason))
                .unwrap_or_default(),
            ..self.ballot(&it.ballot)
        };
        own.map_or(message.clone(), |own| self.with_commits_since_live((it.release, own), message))
    }

    /// Adds the commits between the live release and the requested release. The farm has no Git
    /// history, so the list contains only commits that were released.
    fn with_commits_since_live(
        &self,
        (number, own): (u64, &Release),
        message: v1::DeployRequest,
    ) -> v1::DeployRequest {
        let (state, project, new) = (self.state, self.project.id, &own.definition);
        let live = state.target(project, self.name, &new.name).and_then(|it| it.history.last());
        let Some((from, live)) =
            live.and_then(|it| Some((it.release, &state.release(project, it.release)?.definition)))
        else {
            return message;
        };
        let between = state
            .releases(project)
            .rev()
            .skip_while(|it| it.0 > number)
            .take_while(|it| it.0 > from)
            .map(|it| &it.1.definition);
        let between = between
            .filter(|it| (&it.name, &it.source.git_ref) == (&new.name, &new.source.git_ref))
            .take(COMMITS_MAX);
        let mut commits = Vec::from_iter(
            between.map(|it| format!("{:.8} {}", it.source.commit, it.source.title)),
        );
        commits.dedup();
        let repositories = Vec::from_iter(state.repositories_of(project));
        let compare = |(name, it): (&str, &steading_core::Repository)| {
            Some(format!(
                "{}/{name}/compare/{}...{}",
                state.account(&it.definition.forge)?.url,
                live.source.commit,
                new.source.commit
            ))
        };
        let compare_url = repositories
            .first()
            .copied()
            .filter(|_| repositories.len() == 1)
            .and_then(compare)
            .unwrap_or_default();
        v1::DeployRequest {
            live_commit: live.source.commit.clone(),
            commits,
            compare_url,
            ..message
        }
    }

    fn target(&self, (name, it): (&str, &DeployTarget)) -> v1::Target {
        let stay = |it: &HistoryEntry| {
            let source = self
                .state
                .release(self.project.id, it.release)
                .map(|it| it.definition.source.clone())
                .unwrap_or_default();
            let HistoryEntry {
                release, request, rolled_back: returned, irreversible: one_way, ..
            } = *it;
            v1::Stay {
                digest: it.digest.clone(),
                commit: source.commit,
                title: source.title,
                since_ms: it.since.as_ms(),
                request,
                returned,
                one_way,
                release,
            }
        };
        v1::Target {
            name: name.to_owned(),
            history: it.history.iter().rev().map(stay).collect(),
            rollout: it.rollout.as_ref().map(|it| rollout(self.state, it)),
        }
    }
}
