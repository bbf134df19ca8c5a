//! Expected values for the stored proposals and rows of environments, releases and rollouts.

use std::sync::Arc;

use steading_model::{ProjectId, Trust};

use super::proposals::project_key;
use super::{check_row, digest, epoch, job, lease, principal, run, time};
use crate::deploy::rows::{
    AuditRecord, Ballot, CommitSource, Deploy, DeployCounters, DeployOrder, DeployRequest,
    DeployTarget, Emergency, Environment, HistoryEntry, NewDeploy, NewRelease, Person, Phase,
    Policy, Refusals, Release, ReleaseKey, RequestStage, Rollout, RolloutStatus,
};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{Promotion, Proposal, Tenancy, Word};

pub(super) const PROPOSALS: &[fn(&mut Fill) -> Proposal] =
    &[|f| Promotion::RecordRefusal { by: principal(f), why: f.text() }.into()];

const PROMOTIONS: &[fn(&mut Fill) -> Promotion] = &[
    |f| Promotion::SetPerson { name: f.text(), aliases: [f.text()].into(), by: principal(f) },
    |f| Promotion::SetEnvironment {
        project: project_key(f),
        name: f.text(),
        revision: f.n(),
        policy: Some(policy(f)),
        by: principal(f),
    },
    |f| Promotion::Vote {
        project: project_key(f),
        request: f.n(),
        subject: f.text(),
        word: Word::SignOff,
        by: principal(f),
    },
    |f| Promotion::Review { open: vec![(((project(f), f.text()), f.n()), time(f))] },
    |f| Promotion::RecordRelease { lease: lease(f), release: release(f) },
    |f| Promotion::RecordPhase {
        lease: lease(f),
        count: f.small(),
        one_way: f.flags::<1>()[0],
        standing: standing(f),
    },
    |f| Promotion::SettleRollout {
        project: project_key(f),
        request: f.n(),
        serves_new: f.flags::<1>()[0],
        by: principal(f),
    },
    |f| Promotion::AddKey {
        after: f.n(),
        public: f.text().into(),
        sealed: f.text().into(),
        stolen_since: Some(time(f)),
        by: principal(f),
    },
    |f| Promotion::AddProjectKey {
        after: f.n(),
        project: project_key(f),
        trusted: f.flags::<1>()[0],
        public: f.text().into(),
        sealed: f.text().into(),
    },
    |f| Promotion::SealAudit { before: f.text(), last: f.n(), segment: f.text() },
    |f| Promotion::RecordRefusal { by: principal(f), why: f.text() },
];

pub(super) fn check(corpus: &mut Corpus) {
    use Phase::{
        Checking, Live, Observing, Returned, Returning, Shifting, Stopped, Stuck, Watching,
    };
    use RequestStage::{AwaitingRules, Cleared, RulesMet, Started};
    corpus.check_variants("Promotion", PROMOTIONS);
    corpus.check_variants(
        "Word",
        &[
            |_| Word::Approve,
            |_| Word::Withdraw,
            |f| Word::Reject { reason: f.text() },
            |f| Word::Emergency { reason: f.text() },
            |_| Word::SignOff,
        ],
    );
    corpus.check_variants(
        "RequestStage",
        &[|_| AwaitingRules, |_| RulesMet, |_| Cleared, |_| Started],
    );
    corpus.check_variants(
        "Phase",
        &[
            |_| Observing,
            |_| Shifting,
            |_| Checking,
            |_| Watching,
            |_| Returning,
            |_| Live,
            |_| Returned,
            |_| Stopped,
            |_| Stuck,
        ],
    );
    of_people(corpus);
    of_releases(corpus);
}

fn of_people(corpus: &mut Corpus) {
    check_row(corpus, Fill::n, |f| DeployCounters {
        requests: f.n(),
        releases: f.n(),
        records: f.n(),
        segment: f.text(),
        setup_until: time(f),
    });
    check_row(corpus, Fill::text, |f| Person {
        aliases: [(f.text(), time(f))].into(),
        former: [(f.text(), time(f))].into(),
    });
    check_row(
        corpus,
        |f| (project(f), f.text()),
        |f| Environment {
            policy: policy(f),
            revision: f.n(),
            approver_active_from: [(f.text(), time(f))].into(),
            open_until: time(f),
            change: Some((ballot(f), Some(policy(f)))),
            emergencies: [(f.n(), emergency(f))].into(),
        },
    );
    check_row(corpus, job, |f| Deploy { definition: deploy(f), request: f.n() });
    check_row(
        corpus,
        |f| (project(f), f.n()),
        |f| DeployRequest {
            job: job(f),
            environment: f.text(),
            release: f.n(),
            ballot: ballot(f),
            emergency: Some(emergency(f)),
            order: Some(order(f)),
            stage: RequestStage::RulesMet,
        },
    );
    check_row(corpus, Fill::n, |f| AuditRecord {
        at: time(f),
        action: f.text(),
        by: f.text(),
        project: Some((f.text(), project(f))),
        fields: [(f.text(), f.text())].into(),
    });
    check_row(corpus, |f| (f.n(), f.text()), |f| Refusals { count: f.n(), why: f.text() });
}

fn of_releases(corpus: &mut Corpus) {
    check_row(
        corpus,
        |f| (project(f), f.n()),
        |f| Release {
            definition: release(f),
            run: run(f),
            job: job(f),
            tenancy: Tenancy::new(project(f), Trust::Own, true, &f.text()),
            submission: digest(f),
            at: time(f),
            passed: [f.text()].into(),
            replaced: f.flags::<1>()[0],
            by: principal(f),
        },
    );
    check_row(
        corpus,
        |f| (project(f), f.text(), f.text()),
        |f| DeployTarget {
            history: vec![stay(f)],
            rollout: Some(Rollout {
                job: job(f),
                new: stay(f),
                last_report: (epoch(f), f.small()),
                status: standing(f),
                at: time(f),
                is_rollback: f.since(10, |f| f.flags::<1>()[0]),
            }),
        },
    );
    check_row(corpus, Fill::n, |f| ReleaseKey {
        public: f.text().into(),
        sealed: f.text().into(),
        from: time(f),
        stolen_since: Some(time(f)),
        project: f.since(20, |f| Some(ProjectId::from_counter(f.n()))),
        trusted: f.since(20, |f| f.flags::<1>()[0]),
    });
}

pub(super) fn deploy(f: &mut Fill) -> Arc<NewDeploy> {
    let [rolls_out, one_way, opens] = f.flags();
    Arc::new(NewDeploy {
        environment: f.text(),
        release: f.text(),
        source: source(f),
        rolls_out,
        irreversible: one_way,
        creates_environment: opens,
        order: Some(order(f)),
        description: f.text(),
        is_auxiliary: f.since(12, |_| rolls_out != opens),
    })
}

fn project(f: &mut Fill) -> ProjectId {
    ProjectId::from_counter(f.n())
}

fn policy(f: &mut Fill) -> Policy {
    Policy {
        refs: vec![f.text()],
        after: [(f.text(), f.n())].into(),
        jobs: vec![f.text()],
        approvals: f.small(),
        approvers: [f.text()].into(),
        wait_ms: f.n(),
        freezes: vec![f.text()],
        workflow: f.text(),
    }
}

fn ballot(f: &mut Fill) -> Ballot {
    Ballot {
        number: f.n(),
        opened: time(f),
        parties: [f.text()].into(),
        persons: [f.text()].into(),
        votes: [(f.text(), principal(f))].into(),
    }
}

fn emergency(f: &mut Fill) -> Emergency {
    Emergency { by: principal(f), reason: f.text() }
}

fn source(f: &mut Fill) -> CommitSource {
    let [git_ref, commit, title, author] = [(); 4].map(|()| f.text());
    CommitSource { git_ref, commit, title, parties: [f.text()].into(), author }
}

fn order(f: &mut Fill) -> DeployOrder {
    let [is_return, supersede] = f.flags();
    DeployOrder { by: principal(f), is_rollback: is_return, supersede }
}

fn release(f: &mut Fill) -> Arc<NewRelease> {
    let ([files, sboms, statement], [name, own, image]) =
        ([(); 3].map(|()| digest(f)), [(); 3].map(|()| f.text()));
    Arc::new(NewRelease {
        name,
        digest: own,
        image,
        files: Some(files),
        sboms: Some(sboms),
        statement,
        source: source(f),
    })
}

fn stay(f: &mut Fill) -> HistoryEntry {
    let [trusted, one_way, returned, by_its_own] = f.flags();
    HistoryEntry {
        release: f.n(),
        digest: f.text(),
        handle: f.text(),
        since: time(f),
        request: f.n(),
        trusted,
        irreversible: one_way,
        rolled_back: returned,
        deployed_from_own_commit: by_its_own,
        requested_at: f.since(17, |f| Some(time(f))),
    }
}

fn standing(f: &mut Fill) -> RolloutStatus {
    let [old, old_handle, new_handle, why, by_hand] = [(); 5].map(|()| f.text());
    RolloutStatus {
        phase: Phase::Watching,
        step: f.small(),
        weight: f.small(),
        old,
        old_handle,
        new_handle,
        why,
        manual_command: by_hand,
    }
}
