//! Tests of artifact ownership across attempts, retries and overwrites.

use steading_model::RunId;

use crate::Rejection;
use crate::testkit::{Stage, check};

#[test]
fn an_artifact_is_replaced_by_later_attempts_of_its_job_and_by_nobody_else_unasked() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 test/0(retry=1) test/1 other
         0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s  artifact L1 results root=one
         1s  artifact L1 results root=one            -> nothing
         1s  artifact L1 results root=two            -> ! job `test/0` already uploaded an artifact named `results`; choose another name, or set `overwrite: true` to replace it
         1s  artifact L2 results root=two            -> ! job `test/0` already uploaded an artifact named `results`; choose another name, or set `overwrite: true` to replace it
         1s  artifact L2 others                      -> nothing
         2s  complete L1 failure user                -> dispatch
         2s  assign job-1 agent-1                    -> offer L4 agent-1 job-1#2
         2s  artifact L4 results root=two            -> nothing
         3s  artifact L3 results overwrite           -> nothing
         3s  artifact L4 results root=two            -> ! job `other` already uploaded an artifact named `results`; choose another name, or set `overwrite: true` to replace it",
    );
}

#[test]
fn what_is_planned_anew_records_its_artifacts_anew() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 more a(needed)
         0s  assign job-1 agent-1
         1s  artifact L1 first root=one
         1s  complete L1 failure user                -> plan run-1 r0
         1s  extend run-1 seen=1 b                   -> dispatch
         1s  assign job-2 agent-1
         1s  artifact L2 second root=one
         1s  complete L2 success                     -> run-1 is failure
         2s  retry run-1 Q1 b                        -> plan run-1 r2, dispatch
         2s  assign job-1 agent-1                    -> offer L3 agent-1 job-1#2
         2s  artifact L3 first root=two              -> nothing
         2s  complete L3 success                     -> nothing
         2s  extend run-1 r=2 seen=1 b               -> dispatch
         2s  assign job-3 agent-1                    -> offer L4 agent-1 job-3#2
         2s  artifact L4 second root=two             -> nothing",
    );
}

#[test]
fn what_a_job_overwrote_is_there_when_it_is_planned_anew() {
    let mut stage = Stage::default();
    stage.tell(
        "0s  agent A1 slots=9
         0s  admit R1 more build(needed) test(needed)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  artifact L1 dist root=built
         1s  complete L1 success
         1s  complete L2 failure user
         1s  extend run-1 seen=2 sign                -> dispatch
         1s  assign job-3 agent-1
         1s  artifact L3 dist root=signed overwrite
         1s  complete L3 success                     -> run-1 is failure
         2s  retry run-1 Q1 sign                     -> plan run-1 r2, dispatch",
    );
    let kept = stage.state.artifacts_of(RunId::from_counter(1));
    assert_eq!(kept.map(|(name, _)| name).collect::<Vec<_>>(), ["dist"]);
}

#[test]
fn in_a_group_with_older_replicas_the_last_upload_of_a_name_wins() {
    Stage::at_level(1).tell(
        "0s  agent A1 slots=9
         0s  admit R1 a b
         0s  assign job-1 agent-1 job-2 agent-1
         1s  artifact L1 results root=one            -> nothing
         1s  artifact L2 results root=two            -> nothing",
    );
}

#[test]
fn what_only_a_lost_attempt_recorded_goes_and_what_a_failed_one_did_stays() {
    let mut stage = Stage::default();
    stage.tell(
        "0s  agent A1 slots=9
         0s  admit R1 a(retry=1) other
         0s  assign job-1 agent-1 job-2 agent-1
         1s  artifact L1 part-of-first
         1s  artifact L2 others
         2s  release L1 preempted started
         2s  assign job-1 agent-1
         3s  artifact L3 screenshot
         3s  complete L3 failure user
         4s  assign job-1 agent-1
         5s  complete L4 success",
    );
    let names = stage.state.artifacts_of(RunId::from_counter(1)).map(|(name, _)| name);
    assert_eq!(names.collect::<Vec<_>>(), ["others", "screenshot"]);
}

#[test]
fn what_a_lost_attempt_made_of_another_jobs_artifact_stays() {
    let mut stage = Stage::default();
    stage.tell(
        "0s  agent A1 slots=9
         0s  admit R1 build sign
         0s  assign job-1 agent-1 job-2 agent-1
         1s  artifact L1 app
         1s  artifact L2 app root=two overwrite
         1s  artifact L2 signature
         2s  release L2 preempted started
         2s  assign job-2 agent-1
         3s  complete L3 success",
    );
    assert_eq!(stage.state.artifacts_of(RunId::from_counter(1)).count(), 2);
}

#[test]
fn a_retry_frees_the_names_that_the_jobs_which_it_repeats_had_taken() {
    let taken =
        |name: &str, job: &str| Rejection::ArtifactTaken { name: name.into(), job: job.into() };
    Stage::default().tell(&format!(
        "0s  agent A1 slots=9
         0s  admit R1 build one two
         0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s  artifact L1 dist
         1s  artifact L2 logs
         1s  complete L1 success
         1s  complete L2 failure user
         1s  complete L3 failure user
         2s  retry run-1 Q1
         2s  assign job-2 agent-1 job-3 agent-1
         3s  artifact L5 logs root=two    -> nothing
         3s  artifact L4 logs root=three  -> ! {}
         3s  artifact L5 dist root=two    -> ! {}",
        taken("logs", "two"),
        taken("dist", "build"),
    ));
}
