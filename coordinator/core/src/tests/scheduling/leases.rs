//! Tests of granting, expiring and releasing leases, and of automatic retries.

use crate::testkit::{Stage, check};

#[test]
fn an_expired_lease_cannot_report() {
    check(
        "0s   agent A1
         0s   agent A2
         0s   admit R1 a
         0s   assign job-1 agent-1           -> offer L1 agent-1 job-1#1
         0s   assign job-1 agent-2           -> not job-1: the job is not queued
         15s  expire L1                      -> revoke L1 agent-1, dispatch
         15s  expire L1                      -> nothing
         16s  complete L1 success            -> ! the agent no longer holds the job's lease
         16s  release L1 preempted started   -> ! the agent no longer holds the job's lease
         16s  artifact L1 bin                -> ! the agent no longer holds the job's lease
         16s  claim L1 X                     -> ! the agent no longer holds the job's lease
         17s  assign job-1 agent-2           -> offer L2 agent-2 job-1#2
         18s  complete L1 success            -> ! the agent no longer holds the job's lease
         19s  complete L2 success            -> run-1 is success",
    );
}

#[test]
fn a_job_that_loses_every_agent_ends() {
    check(
        "0s  agent A1
         0s  admit R1 a
         0s  assign job-1 agent-1
         1s  expire L1                  -> revoke L1 agent-1, dispatch
         1s  assign job-1 agent-1
         2s  expire L2                  -> revoke L2 agent-1, dispatch
         2s  assign job-1 agent-1
         3s  complete L3 failure cache  -> dispatch
         3s  assign job-1 agent-1
         4s  complete L4 failure image_pull -> dispatch
         4s  assign job-1 agent-1
         5s  agent A1                   -> revoke L5 agent-1, agent-1 incarnation-2, dispatch
         5s  assign job-1 agent-1
         6s  expire L6                  -> revoke L6 agent-1, run-1 is failure
         6s  show job-1                 -> failure agent_lost",
    );
}

#[test]
fn job_survives_many_preemptions_up_to_a_limit() {
    let preempted = |from: u64, to: u64| {
        let line = |n| format!("1s assign job-1 agent-1\n1s release L{n} preempted started\n");
        (from..=to).map(line).collect::<String>()
    };
    let mut stage = Stage::default();
    stage.execute("0s agent A1\n0s admit R1 a");
    stage.execute(&preempted(1, 30));
    stage.execute(
        "2s  assign job-1 agent-1
         3s  complete L31 failure cache -> dispatch
         3s  show job-1                 -> queued
         4s  assign job-1 agent-1
         5s  release L32 preempted started -> run-1 is failure",
    );
    // At feature level 1, preemptions count toward the same limit as other infrastructure failures.
    let mut stage = Stage::at_level(1);
    stage.execute("0s agent A1\n0s admit R1 a");
    stage.execute(&preempted(1, 6));
    stage.execute("2s show job-1 -> failure preempted");
}

#[test]
fn preemptions_before_a_job_starts_use_no_retries() {
    let mut stage = Stage::default();
    stage.execute("0s admit R1 a");
    for lease in 1..=30 {
        stage.execute(&format!(
            "1s agent A1
             1s assign job-1 agent-1
             1s hand-back agent-1 L{lease} window=15s incarnation={lease}"
        ));
    }
    stage.execute(
        "2s  agent A1
         2s  assign job-1 agent-1
         3s  release L31 preempted started -> dispatch",
    );
}

#[test]
fn releasing_an_unstarted_job_uses_no_retries() {
    check(
        "0s  agent A1
         0s  admit R1 a
         0s  assign job-1 agent-1
         1s  release L1 preempted   -> dispatch
         1s  assign job-1 agent-1
         2s  release L2 preempted   -> dispatch
         2s  assign job-1 agent-1
         3s  release L3 preempted   -> dispatch
         3s  assign job-1 agent-1
         4s  release L4 preempted   -> dispatch
         4s  assign job-1 agent-1
         5s  release L5 preempted   -> dispatch
         5s  assign job-1 agent-1
         6s  release L6 preempted   -> dispatch
         6s  assign job-1 agent-1   -> offer L7 agent-1 job-1#7",
    );
}

#[test]
fn a_users_failure_is_not_tried_again() {
    check(
        "0s  agent A1
         0s  admit R1 a
         0s  admit R2 a
         0s  assign job-1 agent-1
         1s  complete L1 failure oom       -> run-1 is failure, dispatch
         1s  assign job-2 agent-1
         2s  release L2 timeout started    -> run-2 is failure
         2s  show job-2                    -> failure timeout",
    );
}

#[test]
fn a_retried_job_is_at_the_head_of_its_queue() {
    check(
        "0s  agent A1
         0s  admit R1 a
         1s  admit R2 a
         2s  admit R3 a priority=5
         2s  show queue           -> job-3 job-1 job-2
         3s  assign job-1 agent-1
         4s  admit R4 a
         5s  expire L1
         5s  show queue           -> job-3 job-1 job-2 job-4",
    );
}

#[test]
fn an_assignment_is_checked_when_it_is_applied() {
    check(
        "0s  agent A1 slots=2 cpu=2000 mem=100 on=linux
         0s  agent A2
         0s  admit R1 a(cpu=1500,on=linux) b(cpu=501) c(mem=101) d(on=linux+gpu) e(cpu=500) f
         1s  assign job-1 agent-1         -> offer L1 agent-1 job-1#1
         1s  assign job-2 agent-1         -> not job-2: the agent has no free capacity
         1s  assign job-3 agent-1         -> not job-3: the agent has no free capacity
         1s  assign job-4 agent-1         -> not job-4: the agent does not have label `gpu`
         1s  assign job-5 agent-9         -> not job-5: agent not found
         1s  assign job-9 agent-1         -> not job-9: the job is not queued
         2s  assign job-5 agent-1 job-6 agent-1 -> offer L2 agent-1 job-5#1, not job-6: the agent has no free capacity
         3s  retire-agent agent-2
         3s  assign job-6 agent-2         -> not job-6: the agent has left the farm and accepts no more jobs",
    );
}

#[test]
fn max_parallel_limits_leased_matrix_jobs() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a/0(max=2) a/1(max=2) a/2(max=2)
         0s  show place agent-1        -> job-1 agent-1, job-2 agent-1
         1s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1 -> offer L1 agent-1 job-1#1, offer L2 agent-1 job-2#1, not job-3: the job's matrix has reached its `max-parallel` limit
         1s  show place agent-1        ->
         2s  complete L2 success       -> dispatch
         2s  show place agent-1        -> job-3 agent-1
         3s  assign job-3 agent-1      -> offer L3 agent-1 job-3#1",
    );
}

#[test]
fn user_failure_is_retried_as_often_as_the_workflow_allows() {
    check(
        "0s  agent A1 slots=2
         0s  admit R1 a(retry=2) b
         0s  assign job-1 agent-1
         1s  complete L1 failure user   -> dispatch
         1s  assign job-1 agent-1       -> offer L2 agent-1 job-1#2
         2s  expire L2                  -> revoke L2 agent-1, dispatch
         2s  assign job-1 agent-1
         3s  complete L3 cancelled timeout -> dispatch
         3s  assign job-1 agent-1
         4s  complete L4 failure oom    -> dispatch
         4s  show job-1                 -> failure oom",
    );
}

#[test]
fn a_cancelled_job_and_one_that_can_never_run_are_not_tried_again() {
    check(
        "0s  agent A1 slots=2
         0s  admit R1 a(retry=2) b(retry=2)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  complete L1 failure config
         1s  show job-1                 -> failure config
         2s  cancel run-1 C1            -> cancel L2 agent-1
         3s  complete L2 failure user   -> run-1 is failure",
    );
}
