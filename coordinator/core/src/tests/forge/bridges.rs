//! Tests of provisioning, retrying and cleaning up ephemeral runners.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::{Forge, JobId, Principal, RunId, Timestamp, Trust};

use crate::testkit::Stage;
use crate::{
    BridgeLabel, EphemeralRunner, ForgeJob, NewBridge, NewRun, Proposal, Rejection, Tenancy,
};

const NOW: Timestamp = Timestamp::from_ms(1_000_000);

#[test]
fn provisioning_rejects_duplicates_and_respects_the_runner_limit() {
    let mut stage = stage();
    hire(&mut stage, (0, 2), false, b"").unwrap();
    assert_eq!(hire(&mut stage, (0, 2), false, b""), Err(Rejection::ProvisionedCountStale));
    assert!(matches!(hire(&mut stage, (2, 2), false, b""), Err(Rejection::Limit { .. })));
    hire(&mut stage, (2, 1), false, b"").unwrap();
    assert_eq!(stage.state.ephemeral_runners_of("b").count(), 3);
}

#[test]
fn started_job_restarts_only_if_spot_and_executed_by_the_farm() {
    // Each case lists the spot setting, the registration, whether the job has started, whether the
    // lease survives a disconnect, and whether the job is retried.
    for (spot, registration, begun, waits, again) in [
        (false, &b""[..], false, false, true),
        (false, b"", true, true, false),
        (true, b"", true, false, false),
        (false, b"r", false, false, true),
        (false, b"r", true, true, false),
        (true, b"r", true, false, true),
    ] {
        for end in ["expire L1", "release L1 preempted", "agent A1", "restore"] {
            let mut stage = stage();
            hire(&mut stage, (0, 1), spot, registration).unwrap();
            stage.execute("0s assign job-2 agent-1");
            let job = JobId::from_counter(2);
            let lease = stage.state.job(job).unwrap().lease().unwrap();
            if begun {
                stage
                    .apply(NOW, Proposal::BeginRunnerJob { lease, job: None, title: None })
                    .unwrap();
            }
            assert_eq!(stage.state.lease_survives_disconnect(lease), waits);
            match end {
                "restore" => drop(
                    stage
                        .apply(
                            NOW,
                            Proposal::RestoreCluster {
                                cluster_id: "c".into(),
                                held: true,
                                age_ms: 0,
                            },
                        )
                        .unwrap(),
                ),
                end => stage.execute(&format!("1s {end}")),
            }
            assert_eq!(
                stage.state.job(job).unwrap().is_queued(),
                // After a restore, a non-repeatable job counts as started, because it may have
                // started since the backup.
                again && (spot || registration.is_empty() || end != "restore"),
                "{spot} {registration:?} {begun} {end}"
            );
        }
    }
}

#[test]
fn restore_marks_non_repeatable_forge_jobs_as_started() {
    for spot in [false, true] {
        let mut stage = stage();
        hire(&mut stage, (0, 1), spot, b"r").unwrap();
        stage
            .apply(NOW, Proposal::RestoreCluster { cluster_id: "c".into(), held: true, age_ms: 0 })
            .unwrap();
        assert_eq!(stage.state.ephemeral_runners_of("b").next().unwrap().1.begun, !spot);
    }
}

#[test]
fn only_the_first_report_of_a_forge_job_counts() {
    let mut stage = stage();
    hire(&mut stage, (0, 1), false, b"").unwrap();
    stage.execute("0s assign job-2 agent-1");
    let lease = stage.state.job(JobId::from_counter(2)).unwrap().lease().unwrap();
    for trust in [Trust::Own, Trust::Trusted] {
        let job = Some(ForgeJob {
            repository: "o/r".into(),
            run: 1,
            attempt: 1,
            trust,
            refs: Vec::new(),
        });
        stage.apply(NOW, Proposal::BeginRunnerJob { lease, job, title: None }).unwrap();
    }
    assert_eq!(
        stage.state.ephemeral_runner(RunId::from_counter(2)).unwrap().job.as_ref().unwrap().trust,
        Trust::Own
    );
}

#[test]
fn removed_bridge_stays_until_its_runners_and_sessions_are_gone() {
    let mut stage = stage();
    let note =
        |session| Proposal::SetBridgeSession { bridge: "b".into(), label: "l".into(), session };
    let settle = || Proposal::SettleRunners { runs: vec![RunId::from_counter(2)] };
    hire(&mut stage, (0, 1), false, b"").unwrap();
    stage.apply(NOW, note(Some(vec![1]))).unwrap();
    stage.apply(NOW, settle()).unwrap();
    assert_eq!(stage.state.ephemeral_runners_of("b").count(), 1, "its run goes on");

    let project = stage.state.bridge("b").unwrap().definition.project.clone();
    stage.apply(NOW, Proposal::RemoveProject { project }).unwrap();
    assert_eq!(hire(&mut stage, (1, 1), false, b""), Err(Rejection::BridgeUnknown));
    stage.apply(NOW, settle()).unwrap();
    assert!(stage.state.bridge("b").is_some_and(|it| it.removed), "it has a session");
    stage.apply(NOW, note(None)).unwrap();
    assert_eq!(stage.state.bridges().count(), 0);
}

/// A farm with one agent, a run that serves as the template for runners, and a bridge `b` that
/// allows three runners.
fn stage() -> Stage {
    let mut stage = Stage::default();
    stage.execute("0s agent A1\n0s admit R1 model");
    let name = &stage.state.run(RunId::from_counter(1)).unwrap().definition.request.project;
    let bridge = NewBridge {
        forge: Forge::Gitea,
        url: "https://forge".into(),
        project: stage.state.project(name).unwrap().key(),
        labels: BTreeMap::from([(
            "l".into(),
            BridgeLabel { spot: false, agent_labels: Vec::new() },
        )]),
        max_runners: 3,
        foreign: false,
        group: String::new(),
        app: String::new(),
        sealed: vec![1],
        idle_ms: 1_000,
        by: Principal::farm(),
    };
    stage
        .apply(NOW, Proposal::SetBridge { name: "b".into(), bridge: Some(bridge), runner: None })
        .unwrap();
    stage
}

fn hire(
    stage: &mut Stage,
    (hired, count): (u64, u32),
    spot: bool,
    registration: &[u8],
) -> Result<(), Rejection> {
    let project = stage.state.bridge("b").unwrap().definition.project.id;
    let mut run = NewRun::clone(&stage.state.run(RunId::from_counter(1)).unwrap().definition);
    (run.request.principal, run.tenancy) =
        (Principal::bridge(), Some(Tenancy::new(project, Trust::Own, false, "")));
    let job = Arc::clone(&stage.state.job(JobId::from_counter(1)).unwrap().definition);
    let (bridge, label, registration) = ("b".into(), "l".into(), registration.to_vec());
    let hire =
        Arc::new(EphemeralRunner { bridge, label, spot, registration, job: None, begun: false });
    stage
        .apply(NOW, Proposal::ProvisionRunners { hire, hired, count, run: run.into(), job })
        .map(drop)
}
