//! Tests of creating a new cluster from the state of an old cluster.

use steading_model::{Conclusion, StepCounts, Timestamp};

use crate::testkit::Stage;
use crate::{EPOCHS_GAP, FEATURE_LEVEL, Job, Outcome, Proposal, RUNS_GAP, Rejection};

const NOW: Timestamp = Timestamp::from_ms(2_000_000);

#[test]
fn restore_continues_runs_and_invalidates_old_leases_and_ids() {
    let mut stage = Stage::default();
    stage.execute(
        "0s  agent A1 slots=2
         0s  admit R1 a b
         0s  admit R2 c
         0s  assign job-1 agent-1
         0s  assign job-3 agent-1
         0s  claim L1 X
         0s  cancel run-2 C1",
    );
    let update = Proposal::UpdateReplica {
        replica: 1,
        storage_id: "a".repeat(32),
        endpoint: "unix:/a".into(),
        level: FEATURE_LEVEL,
    };
    stage.apply(NOW, update).unwrap();
    let before = stage.state.clone();
    let lease = before.leased().find_map(Job::lease).unwrap();
    let agent = before.agent_by_name("A1").unwrap();

    stage
        .apply(NOW, Proposal::RestoreCluster { cluster_id: "b".repeat(32), held: false, age_ms: 0 })
        .unwrap();
    let state = &stage.state;
    assert_eq!((state.leased().count(), state.queue_len(), state.replicas().count()), (0, 2, 0));
    assert!(state.version() > before.version() + EPOCHS_GAP);
    assert_ne!(state.chain(), before.chain());
    // The run that was being cancelled has ended. The running job is queued again without using a
    // retry.
    let run = |number: usize| state.runs_newest_first().nth(number).unwrap().clone();
    assert!(run(0).has_ended() && !run(1).has_ended());
    assert_eq!(state.job(lease.work.job).unwrap().infrastructure_retries, 0);
    // The run's version exceeds any version that a watcher of the old cluster could have seen.
    assert!(run(1).version > before.version() + EPOCHS_GAP);

    let outcome = Outcome {
        conclusion: Conclusion::Success,
        class: None,
        result: None,
        counts: StepCounts::default(),
        message: String::new(),
    };
    let late = Proposal::CompleteAttempt { lease, outcome };
    assert_eq!(stage.apply(NOW, late), Err(Rejection::LeaseStale));
    let known = stage.state.agent(agent.id).unwrap().incarnation;
    assert!(known.counter() > agent.incarnation.counter() + RUNS_GAP - 1);
    stage.execute("2000s  admit R3 d");
    let newest = stage.state.runs_newest_first().next().unwrap();
    assert!(newest.id.counter() > RUNS_GAP);
    assert!(stage.state.jobs_of(newest.id).all(|job| job.id.counter() > EPOCHS_GAP));
}

#[test]
fn later_restore_of_the_same_backup_issues_higher_ids() {
    let found = |age_ms, runs| {
        let mut stage = Stage::default();
        stage
            .apply(NOW, Proposal::RestoreCluster { cluster_id: "b".into(), held: false, age_ms })
            .unwrap();
        (1..=runs).for_each(|run| stage.execute(&format!("2000s  admit R{run} a")));
        let newest = stage.state.runs_newest_first().next().unwrap().id;
        (newest, stage.state.jobs_of(newest).next().unwrap().id)
    };
    let (first, second) = (found(60_000, 8), found(61_000, 1));
    assert!(first.0 < second.0 && first.1 < second.1, "{first:?} {second:?}");
    assert!(found(u64::MAX, 1).1.counter() < (1 << 53) / 1_000);
}
