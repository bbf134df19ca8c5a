//! Expected values for the stored rows of runs, agents, cluster membership and projects.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::{Conclusion, FailureClass, ProjectId, Right};

use super::proposals::{counts, new_agent, new_job, new_run, new_token, new_value, outcome};
use super::{
    agent, check_row, digest, epoch, incarnation, job, lease, principal, project, request, run,
    time,
};
use crate::machine::rows::{AppliedRequest, SupersededJob, Usage};
use crate::machine::state::{Counters, Meta};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{
    Agent, Artifact, Authority, Cancel, Claim, Denial, Drain, EndedAttempt, EnrolledMember, Grant,
    Group, Job, JobCounts, JobStatus, Limits, Matrix, Member, Project, Quarantine, Replica, Rights,
    Run, StaleResults, Token, Value, ValueKind, Waiter,
};

pub(super) fn check(corpus: &mut Corpus) {
    corpus.check("Meta", meta);
    corpus.check_variants(
        "JobStatus",
        &[
            |_| JobStatus::Queued,
            |f| {
                let [cancelling] = f.flags();
                let (agent, incarnation, epoch) = (agent(f), incarnation(f), epoch(f));
                JobStatus::Leased { agent, incarnation, epoch, cancelling }
            },
            |f| JobStatus::Done { outcome: outcome(f) },
        ],
    );
    check_row(corpus, run, a_run);
    check_row(corpus, job, a_job);
    check_row(
        corpus,
        |f| (run(f), f.text()),
        |f| {
            let [failed] = f.flags();
            Matrix { failed, leased: f.small() }
        },
    );
    check_row(corpus, agent, an_agent);
    check_row(
        corpus,
        |f| (project(f), digest(f)),
        |f| Claim { holder: lease(f), since: time(f), waiters: f.small(), next_place: f.n() },
    );
    check_row(corpus, |f| ((project(f), digest(f)), f.n()), |f| Waiter { lease: lease(f) });
    check_row(
        corpus,
        |f| (project(f), principal(f), request(f)),
        |f| AppliedRequest { body: digest(f), run: run(f), at: time(f) },
    );
    check_row(
        corpus,
        |f| (run(f), f.text()),
        |f| Artifact {
            root: digest(f),
            files: f.small(),
            bytes: f.n(),
            job: job(f),
            at: time(f),
            attempt: f.since(2, Fill::small),
            replaces: f.since(14, |_| true),
        },
    );
    check_row(
        corpus,
        |f| (project(f), f.text()),
        |f| Group {
            holder: Member::Run { run: run(f) },
            pending: vec![Member::Job { job: job(f) }, Member::Run { run: run(f) }],
        },
    );
    check_row(corpus, |f| (job(f), f.n()), ended_attempt);
    check_row(
        corpus,
        |f| (run(f), f.text(), job(f)),
        |f| SupersededJob { name: Some(f.text()), attempts: [(f.n(), ended_attempt(f))].into() },
    );
    check_row(corpus, job, |f| StaleResults {
        count: f.small(),
        attempt: f.small(),
        epoch: epoch(f),
        conclusion: Conclusion::Skipped,
        at: time(f),
    });
    check_row(corpus, run, |f| crate::Deletion {
        project: project(f),
        project_id: Some(ProjectId::from_counter(f.n())),
        manifest: digest(f),
        at: time(f),
    });
    check_members(corpus);
    check_projects(corpus);
}

fn check_projects(corpus: &mut Corpus) {
    check_row(corpus, project, |f| {
        let [forks_off, configured, removed] = f.flags();
        Project {
            id: ProjectId::from_counter(f.n()),
            name: project(f),
            repositories: vec![f.text()],
            trusted_refs: vec![f.text()],
            forks_off,
            limits: Limits {
                slots: f.small(),
                queued: f.small(),
                requests: f.small(),
                kept: f.small(),
            },
            created: time(f),
            configured,
            removed,
            isolates_regular_runs: f.since(8, |f| f.flags::<4>()[3]),
        }
    });
    check_row(
        corpus,
        |f| (f.text(), f.text()),
        |f| {
            let [vouch] = f.flags();
            Grant { rights: Rights { right: Right::Manage, vouch }, by: principal(f), at: time(f) }
        },
    );
    check_row(
        corpus,
        |f| (ProjectId::from_counter(f.n()), ValueKind::Variable, f.text()),
        |f| Value { definition: new_value(f), by: principal(f), at: time(f) },
    );
    check_row(corpus, Fill::text, |f| Quarantine { since: time(f), by: principal(f), at: time(f) });
}

fn check_members(corpus: &mut Corpus) {
    check_row(corpus, Fill::n, |f| {
        let [removed, forced] = f.flags();
        Replica {
            id: f.n(),
            storage_id: f.text(),
            endpoint: f.text(),
            level: f.small(),
            admitted: time(f),
            removed,
            forced,
            version: f.n(),
        }
    });
    check_row(corpus, Fill::text, |f| Authority {
        storage_id: f.text(),
        certificate: vec![f.n() as u8, f.n() as u8],
        ancestors: vec![vec![f.n() as u8], vec![f.n() as u8]],
        added: time(f),
        retired: time(f),
    });
    check_row(corpus, Fill::text, |f| Token {
        definition: new_token(f),
        created: time(f),
        expires: time(f),
        redeemed: BTreeMap::from([(f.hash(), f.text())]),
    });
    check_row(corpus, Fill::text, |f| Denial { reason: f.text(), by: principal(f), at: time(f) });
    check_row(corpus, Fill::text, |f| EnrolledMember {
        key: f.hash(),
        until: time(f),
        pool: f.text(),
    });
    check_row(corpus, |f| (f.text(), f.text(), f.text()), |f| Usage { slot_ms: f.n() });
}

fn meta(f: &mut Fill) -> Meta {
    let counters = Counters {
        run: run(f),
        job: job(f),
        agent: agent(f),
        epoch: epoch(f),
        replica: f.n(),
        project: f.since(6, Fill::n),
    };
    Meta {
        applied: f.n(),
        version: f.n(),
        now: time(f),
        chain: f.hash(),
        counters,
        level: f.small(),
        chain_from: f.n(),
        upgraded: f.since(5, |f| f.flags::<1>()[0].then(|| time(f))),
        paused: f.since(6, |f| f.flags::<2>()[1]),
    }
}

fn a_run(f: &mut Fill) -> Run {
    let [sealed, complete, cancelled, ended, stalled, waits, replan] = f.flags();
    let [_, by_farm] = f.flags();
    Run {
        id: run(f),
        definition: Arc::new(new_run(f)),
        sealed,
        complete,
        revision: f.small(),
        needed_planned: f.small(),
        needed_ended: f.small(),
        cancel: cancelled.then(|| Cancel {
            principal: principal(f),
            reason: f.text(),
            at: time(f),
            by_farm,
            forced: f.since(15, |_| true),
        }),
        counts: JobCounts {
            total: f.small(),
            leased: f.small(),
            succeeded: f.small(),
            failed: f.small(),
            cancelled: f.small(),
            skipped: f.small(),
            failing: f.small(),
        },
        steps: counts(f),
        artifacts: f.small(),
        conclusion: ended.then_some(Conclusion::Failure),
        created: time(f),
        finished: time(f),
        version: f.n(),
        stalled,
        waits,
        replan,
        retries: f.small(),
        retried: f.since(11, |f| replan.then(|| time(f))),
        predates_restore: f.since(13, |_| stalled),
        retried_by: f.since(17, |f| Some(f.text().parse().unwrap())),
    }
}

fn a_job(f: &mut Fill) -> Job {
    let [held, avoids, waits] = f.flags();
    Job {
        id: job(f),
        run: run(f),
        definition: Arc::new(new_job(f)),
        priority: f.small() as i32,
        status: JobStatus::Done { outcome: outcome(f) },
        attempts: f.small(),
        infrastructure_retries: f.small(),
        agent: held.then(|| agent(f)),
        queued: time(f),
        started: time(f),
        finished: time(f),
        version: f.n(),
        user_retries: f.small(),
        preemptions: f.small(),
        avoid_pool: avoids.then(|| f.text()),
        waits,
        fairness_penalty: f.since(4, Fill::small),
        run_attempt: f.since(16, |f| Some(f.small())),
        began_side_effects: f.since(18, |f| f.flags::<1>()[0]),
        evictions: f.since(23, Fill::small),
        reserved_mib: f.since(23, Fill::small),
    }
}

fn an_agent(f: &mut Fill) -> Agent {
    let [retired, cordoned, drained, removed] = f.flags();
    let [_, _, ends] = f.flags();
    Agent {
        id: agent(f),
        definition: Arc::new(new_agent(f)),
        incarnation: incarnation(f),
        retired,
        registered: time(f),
        version: f.n(),
        cordoned,
        drain: drained.then(|| Drain {
            request: request(f),
            since: time(f),
            deadline: ends.then(|| time(f)),
        }),
        shutdown_at: time(f),
        removed,
        earlier_starts: vec![f.n(), f.n()],
        project: f.since(22, |f| Some(project(f))),
    }
}

fn ended_attempt(f: &mut Fill) -> EndedAttempt {
    let [held, tried] = f.flags();
    EndedAttempt {
        agent: held.then(|| agent(f)),
        class: tried.then_some(FailureClass::Oom),
        message: f.text(),
        started: time(f),
        ended: time(f),
        result: f.since(3, |f| held.then(|| digest(f))),
    }
}
