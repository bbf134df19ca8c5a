//! Expected values for the stored proposals of runs, agents, cluster membership and projects.

use std::collections::BTreeMap;

use steading_model::{
    Conclusion, FailureClass, ProjectId, Provisioning, Resources, Right, Role, Spot, StepCounts,
    Trust,
};

use super::{agent, digest, incarnation, job, lease, principal, project, request, run};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{
    Assignment, Concurrency, NewAgent, NewJob, NewRun, NewToken, NewValue, Outcome, ProjectChange,
    ProjectKey, Proposal, Request, Resolution, Rights, Tenancy, ValueKind,
};

pub(super) fn check(corpus: &mut Corpus) {
    let all = [RUNS, WORK, FLEET, GROUP, IDENTITIES, super::oidc::PROPOSALS, PROJECTS].concat();
    let all =
        [&all, super::bridges::PROPOSALS, super::events::PROPOSALS, super::promotion::PROPOSALS]
            .concat();
    corpus.check_variants("Proposal", &all);
}

const RUNS: &[fn(&mut Fill) -> Proposal] = &[
    |f| {
        let [sealed, complete] = f.flags();
        Proposal::AdmitRun { run: new_run(f), jobs: vec![new_job(f)], sealed, complete }
    },
    |f| {
        let [sealed] = f.flags();
        Proposal::AppendJobs { run: run(f), offset: f.small(), jobs: vec![new_job(f)], sealed }
    },
    |f| {
        let [complete] = f.flags();
        let (run, revision, seen) = (run(f), f.small(), f.small());
        Proposal::ExtendRun { run, revision, seen, jobs: vec![new_job(f)], complete }
    },
    |f| Proposal::CancelRun { run: run(f), request: a_request(f), reason: f.text() },
    |f| Proposal::ForceCancel { run: run(f), request: a_request(f), reason: f.text() },
    |f| Proposal::RetireRuns { runs: vec![run(f), run(f)] },
    |f| Proposal::DeleteRun { run: run(f), manifest: digest(f), by: principal(f) },
    |f| Proposal::RetryRun {
        run: run(f),
        request: a_request(f),
        revision: f.small(),
        again: vec![f.text(), f.text()],
        concurrency: f.since(17, |f| {
            Some(Some(Concurrency { group: f.text(), cancel_in_progress: false, queue_all: true }))
        }),
    },
    |f| Proposal::FailUnplaceable { jobs: vec![job(f), job(f)] },
];

const WORK: &[fn(&mut Fill) -> Proposal] = &[
    |f| {
        let assignment = Assignment { job: job(f), agent: agent(f), incarnation: incarnation(f) };
        Proposal::Assign { assignments: vec![assignment] }
    },
    |f| Proposal::ExpireLeases { leases: vec![lease(f), lease(f)] },
    |f| {
        let [started] = f.flags();
        Proposal::ReleaseLease { lease: lease(f), class: FailureClass::Cache, started }
    },
    |f| Proposal::CompleteAttempt { lease: lease(f), outcome: outcome(f) },
    |f| Proposal::ClaimAction { scope: project(f), action: digest(f), lease: lease(f) },
    |f| Proposal::ResolveClaim {
        scope: project(f),
        action: digest(f),
        lease: lease(f),
        resolution: Resolution::Failed { detail: digest(f) },
    },
    |f| Proposal::RecordArtifact {
        lease: lease(f),
        name: f.text(),
        root: digest(f),
        files: f.small(),
        bytes: f.n(),
        overwrite: f.since(2, |f| f.flags::<1>()[0]),
    },
    |f| Proposal::BeginSideEffects { lease: lease(f) },
    |f| Proposal::CompleteEvictedAttempt {
        lease: lease(f),
        outcome: outcome(f),
        used_mib: f.small(),
    },
    |f| Proposal::ExplainLostAttempt { job: job(f), attempt: f.small(), cause: f.text() },
    |f| Proposal::RecordStale { lease: lease(f), outcome: outcome(f) },
];

const FLEET: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::RegisterAgent { agent: new_agent(f) },
    |f| Proposal::RetireAgent { agent: agent(f), incarnation: incarnation(f) },
    |f| {
        let [preempted, leaves] = f.flags();
        Proposal::HandBack {
            agent: agent(f),
            incarnation: incarnation(f),
            leases: vec![lease(f)],
            window_ms: leaves.then(|| f.n()),
            preempted,
        }
    },
    |f| {
        let [cordoned] = f.flags();
        Proposal::CordonAgent { name: f.text(), cordoned }
    },
    |f| {
        let [ends] = f.flags();
        let (name, request) = (f.text(), request(f));
        Proposal::DrainAgent { name, request, deadline_ms: ends.then(|| f.n()) }
    },
    |f| Proposal::RemoveAgent { name: f.text() },
];

const GROUP: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::AdmitReplica { storage_id: f.text(), endpoint: f.text(), level: f.small() },
    |f| Proposal::UpdateReplica {
        replica: f.n(),
        storage_id: f.text(),
        endpoint: f.text(),
        level: f.small(),
    },
    |f| {
        let [force] = f.flags();
        Proposal::RemoveReplica { replica: f.n(), force }
    },
    |f| Proposal::SetFeatureLevel { level: f.small() },
    |f| Proposal::CompareChain { index: f.n(), chain: f.hash() },
    |f| Proposal::Probe { note: f.text() },
    |f| Proposal::RecordSlots { slot_ms_by_pool: BTreeMap::from([(f.text(), f.n())]) },
    |f| Proposal::RestoreCluster {
        cluster_id: f.text(),
        held: f.since(6, |f| f.flags::<1>()[0]),
        age_ms: f.since(13, |f| f.n()),
    },
    |_| Proposal::Resume,
];

const IDENTITIES: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::CreateToken { token: new_token(f) },
    |f| Proposal::RevokeToken { id: f.text() },
    |f| Proposal::RedeemToken { id: f.text(), secret: f.hash(), key: f.hash(), name: f.text() },
    |f| Proposal::RenewMember { role: Role::Client, name: f.text(), key: f.hash() },
    |f| Proposal::AddAuthority {
        storage_id: f.text(),
        certificate: vec![f.n() as u8, f.n() as u8],
        ancestors: vec![vec![f.n() as u8], vec![f.n() as u8]],
    },
    |f| Proposal::Deny { subject: f.text(), reason: f.text(), by: principal(f) },
    |f| Proposal::Allow { subject: f.text() },
];

const PROJECTS: &[fn(&mut Fill) -> Proposal] = &[
    |f| Proposal::OpenProject { name: project(f) },
    |f| {
        let [lists, forks, off, limits] = f.flags();
        let change = ProjectChange {
            repositories: lists.then(|| vec![f.text()]),
            trusted_refs: lists.then(|| vec![f.text()]),
            forks_off: forks.then_some(off),
            slots: limits.then(|| f.small()),
            queued: limits.then(|| f.small()),
            requests: limits.then(|| f.small()),
            kept: limits.then(|| f.small()),
            isolates_regular_runs: f.since(8, |_| lists.then_some(off)),
        };
        Proposal::ChangeProject { project: project_key(f), change, by: principal(f) }
    },
    |f| Proposal::RemoveProject { project: project_key(f) },
    |f| {
        let [one, vouch, gives] = f.flags();
        Proposal::SetGrant {
            client: f.text(),
            project: one.then(|| project_key(f)),
            rights: gives.then_some(Rights { right: Right::Run, vouch }),
            by: principal(f),
        }
    },
    |f| {
        let [_, _, sets] = f.flags();
        let (project, kind, name) = (project_key(f), ValueKind::Variable, f.text());
        Proposal::SetValue {
            project,
            kind,
            name,
            value: sets.then(|| new_value(f)),
            by: principal(f),
        }
    },
    |f| Proposal::Quarantine { agent: f.text(), since: super::time(f), by: principal(f) },
    |f| Proposal::LiftQuarantine { agent: f.text() },
];

pub(super) fn project_key(f: &mut Fill) -> ProjectKey {
    ProjectKey { id: ProjectId::from_counter(f.n()), name: project(f) }
}

pub(super) fn new_value(f: &mut Fill) -> NewValue {
    let [trusted_only] = f.flags();
    NewValue {
        bytes: vec![f.n() as u8, f.n() as u8],
        trusted_only,
        repeatable: f.since(18, |_| !trusted_only),
    }
}

fn a_request(f: &mut Fill) -> Request {
    Request { project: project(f), principal: principal(f), id: request(f), body: digest(f) }
}

pub(super) fn new_run(f: &mut Fill) -> NewRun {
    let [alone] = f.flags();
    NewRun {
        request: a_request(f),
        name: f.text(),
        file: f.text(),
        submission: digest(f),
        dialect: f.text(),
        priority: -(f.small() as i32),
        concurrency: alone.then(|| concurrency(f)),
        tenancy: f.since(6, |f| {
            let [_, vouched, known] = f.flags();
            let (project, trust) = (ProjectId::from_counter(f.n()), Trust::Trusted);
            known.then(|| Tenancy { project, trust, vouched, branch: f.text() })
        }),
    }
}

fn concurrency(f: &mut Fill) -> Concurrency {
    let [_, cancel_in_progress, queue_all] = f.flags();
    Concurrency { group: f.text(), cancel_in_progress, queue_all }
}

pub(super) fn new_job(f: &mut Fill) -> NewJob {
    let [needed, fail_fast, continue_on_error, decided, prior, spot, alone] = f.flags();
    NewJob {
        key: f.text(),
        leg: f.small(),
        name: f.text(),
        spec: digest(f),
        labels: vec![f.text(), f.text()],
        resources: resources(f),
        needed,
        fail_fast,
        max_parallel: f.small(),
        continue_on_error,
        decided: decided.then(|| outcome(f)),
        priority: prior.then(|| f.small() as i32),
        spot: spot.then_some(Spot::Never),
        deadline_ms: f.n(),
        user_retries: f.small(),
        concurrency: alone.then(|| concurrency(f)),
        deploy: f.since(9, |f| Some(super::promotion::deploy(f))),
        outlives_cancel: f.since(11, |_| needed),
        is_rollback: f.since(11, |_| !needed),
        credentials: f.since(18, |f| {
            needed.then(|| crate::Credentials { always: alone, secrets: vec![f.text()] }.into())
        }),
    }
}

fn resources(f: &mut Fill) -> Resources {
    Resources { cpu_milli: f.small(), memory_mib: f.small() }
}

pub(super) fn counts(f: &mut Fill) -> StepCounts {
    StepCounts {
        executed: f.small(),
        cached: f.small(),
        skipped: f.small(),
        cacheable_executed: f.small(),
    }
}

pub(super) fn outcome(f: &mut Fill) -> Outcome {
    let [class, result] = f.flags();
    Outcome {
        conclusion: Conclusion::Cancelled,
        class: class.then_some(FailureClass::Config),
        result: result.then(|| digest(f)),
        counts: counts(f),
        message: f.text(),
    }
}

pub(super) fn new_agent(f: &mut Fill) -> NewAgent {
    NewAgent {
        name: f.text(),
        pool: f.text(),
        provisioning: Provisioning::Spot,
        labels: vec![f.text(), f.text()],
        slots: f.small(),
        resources: resources(f),
        cache_endpoint: f.text(),
        properties: BTreeMap::from([(f.text(), f.text())]),
        start: f.n(),
    }
}

pub(super) fn new_token(f: &mut Fill) -> NewToken {
    NewToken {
        id: f.text(),
        secret: f.hash(),
        role: Role::Agent,
        pool: f.text(),
        name: f.text(),
        uses: f.small(),
        ttl_ms: f.n(),
        by: principal(f),
    }
}
