//! Tests the retries of jobs that ran out of memory only because they shared an agent.

use steading_model::JobId;

use crate::testkit::{Stage, check};

#[test]
fn evicted_job_waits_until_its_reservation_fits() {
    check(
        "0s agent A1 slots=3 mem=1000
         0s admit R1 a b(mem=500)
         0s assign job-1 agent-1
         0s assign job-2 agent-1
         1s evict L1 300
         1s evict L1 300           -> ! the agent no longer holds the job's lease
         1s show attempts job-1    -> #1 oom
         1s show reserved job-1    -> 600
         1s assign job-1 agent-1
         1s show job-1             -> queued
         2s complete L2 success
         2s assign job-1 agent-1   -> offer L3 agent-1 job-1#2
         2s admit R2 c(mem=500)
         2s assign job-3 agent-1
         2s show job-3             -> queued
         3s complete L3 success
         3s assign job-3 agent-1   -> offer L4 agent-1 job-3#1",
    );
}

#[test]
fn reservation_grows_to_a_whole_agent_and_retries_are_bounded() {
    check(
        "0s agent A1 mem=1000
         0s admit R1 a
         0s assign job-1 agent-1
         1s evict L1 100
         1s show reserved job-1    -> 200
         1s assign job-1 agent-1
         2s evict L2 150
         2s show reserved job-1    -> 400
         2s assign job-1 agent-1
         3s evict L3 410
         3s show reserved job-1    -> 1000
         3s assign job-1 agent-1
         4s evict L4 900
         4s show job-1             -> failure oom",
    );
}

#[test]
fn reservation_exceeds_neither_the_agent_nor_the_jobs_own_request() {
    check(
        "0s agent A1 slots=2 mem=1000
         0s admit R1 a b(mem=300)
         0s assign job-1 agent-1
         0s assign job-2 agent-1
         1s evict L1 800
         1s evict L2 250
         1s show reserved job-1    -> 1000
         1s show reserved job-2    -> 300
         1s show job-2             -> queued",
    );
}

#[test]
fn eviction_does_not_use_the_jobs_own_retries() {
    check(
        "0s agent A1
         0s admit R1 a(retry=1)
         0s assign job-1 agent-1
         1s evict L1 100
         1s assign job-1 agent-1
         2s complete L2 failure user
         2s show job-1             -> queued
         2s assign job-1 agent-1
         3s complete L3 failure user
         3s show job-1             -> failure user",
    );
}

#[test]
fn cancelled_job_is_not_retried_after_an_eviction() {
    check(
        "0s agent A1
         0s admit R1 a
         0s assign job-1 agent-1
         1s cancel run-1 R2
         2s evict L1 100
         2s show job-1             -> failure oom",
    );
}

#[test]
fn only_a_job_without_side_effects_is_retried_and_both_messages_explain_it() {
    let mut stage = Stage::default();
    stage.execute(
        "0s agent A1 slots=2
         0s admit R1 a b
         0s assign job-1 agent-1
         0s assign job-2 agent-1
         1s side-effects L1
         2s evict L1 100
         2s evict L2 100
         2s show job-1             -> failure oom
         2s show queue             -> job-2",
    );
    let [failed, retried] = [1, 2].map(JobId::from_counter);
    let message = stage.state.why_ended(stage.state.job(failed).unwrap());
    assert!(message.contains("not retried, because it may have had side effects"), "{message}");
    let (_, attempt) = stage.state.earlier_attempts(retried).next().unwrap();
    assert_eq!(
        attempt.display_message(),
        "out of memory at 100 MiB while sharing the agent; retried with 200 MiB reserved"
    );
}
