//! Tests that jobs with side effects are not repeated automatically, and that they prefer on-demand
//! agents.

use crate::testkit::check;

#[test]
fn a_job_is_not_retried_once_its_side_effects_have_begun() {
    for (loss, class) in [
        ("expire L1", "agent_lost"),
        ("release L1 preempted started", "preempted"),
        ("release L1 preempted", "preempted"),
        ("complete L1 failure cache", "cache"),
    ] {
        check(&format!(
            "0s agent A1 slots=2
             0s admit R1 a b
             0s assign job-1 agent-1
             0s assign job-2 agent-1  -> offer L2 agent-1 job-2#1
             1s side-effects L1
             1s side-effects L1
             2s {loss}
             2s expire L2
             2s show job-1         -> failure {class}
             2s show queue         -> job-2
             3s side-effects L2    -> ! the agent no longer holds the job's lease"
        ));
    }
}

#[test]
fn each_attempt_that_the_workflow_asked_for_records_its_own_side_effects() {
    check(
        "0s agent A1 slots=2
         0s admit R1 a(retry=1)
         0s assign job-1 agent-1
         1s side-effects L1
         2s complete L1 failure user
         2s assign job-1 agent-1
         3s expire L2
         3s show queue -> job-1",
    );
}

#[test]
fn a_restored_run_repeats_no_side_effects() {
    check(
        "0s agent A1 slots=2
         0s admit R1 begun later plain
         0s assign job-1 agent-1
         0s assign job-2 agent-1  -> offer L2 agent-1 job-2#1
         1s side-effects L1
         2s restore
         2s resume
         2s show job-1  -> cancelled cancelled
         2s show queue  -> job-2 job-3
         3s agent A1 slots=2
         3s assign job-2 agent-1  -> offer L10000000003 agent-1 job-2#2
         4s side-effects L10000000003
         4s show job-2  -> cancelled cancelled
         4s show queue  -> job-3",
    );
}

#[test]
fn a_job_with_side_effects_waits_briefly_for_an_on_demand_agent() {
    check(
        "0s  agent A1 slots=9 spot
         0s  agent A2 slots=1
         0s  admit R1 a(publishes) b(publishes) c(publishes,spot=prefer) d
         0s  show place agent-1 agent-2  -> job-1 agent-2, job-3 agent-1, job-4 agent-1
         0s  show place agent-1          -> job-1 agent-1, job-2 agent-1, job-3 agent-1, job-4 agent-1
         30s show place agent-1 agent-2  -> job-1 agent-2, job-2 agent-1, job-3 agent-1, job-4 agent-1",
    );
}

#[test]
fn only_a_secret_that_exists_and_is_not_repeatable_keeps_a_job_off_spot_agents() {
    check(
        "0s agent A1 slots=9 spot
         0s agent A2 slots=4
         0s project p
         0s secret p publish
         0s secret p read repeatable
         0s admit R1 a(secret=publish) b(secret=read) c(secret=unset) trust=own
         0s show place agent-1 agent-2  -> job-1 agent-2, job-2 agent-1, job-3 agent-1",
    );
}
