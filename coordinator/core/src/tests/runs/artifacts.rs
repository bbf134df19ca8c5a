//! Tests of artifact ownership across attempts, retries and overwrites.

use steading_model::RunId;

use crate::Rejection;
use crate::testkit::{Stage, check};

#[test]
fn only_later_attempts_replace_an_artifact_without_overwrite() {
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
fn replanned_job_can_record_its_artifacts_again() {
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
fn overwritten_artifact_survives_replanning_of_its_job() {
    let mut stage = Stage::default();
    stage.execute(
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
fn last_upload_of_a_name_wins_at_level_one() {
    Stage::at_level(1).execute(
        "0s  agent A1 slots=9
         0s  admit R1 a b
         0s  assign job-1 agent-1 job-2 agent-1
         1s  artifact L1 results root=one            -> nothing
         1s  artifact L2 results root=two            -> nothing",
    );
}

#[test]
fn artifacts_of_lost_attempts_are_removed_but_failed_attempts_keep_theirs() {
    let mut stage = Stage::default();
    stage.execute(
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
fn lost_attempt_keeps_its_artifacts_if_it_overwrote_another_jobs() {
    let mut stage = Stage::default();
    stage.execute(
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
fn retry_frees_the_artifact_names_of_repeated_jobs() {
    let taken =
        |name: &str, job: &str| Rejection::ArtifactTaken { name: name.into(), job: job.into() };
    Stage::default().execute(&format!(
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
