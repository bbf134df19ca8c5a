//! Tests of the lifecycle of runs: admission, planning, `fail-fast`, cancellation and removal.

mod artifacts;
mod called_workflow_concurrency;
mod client_quotas;
mod concurrency_groups;
mod evictions;
mod lost_attempts;
mod retry;
mod side_effects;

use crate::machine::limits::JOBS_PER_RUN_MAX;
use crate::testkit::{Stage, check};

#[test]
fn a_run_goes_from_its_admission_to_its_end() {
    check(
        "0s  agent A1                             -> agent-1 incarnation-1
         0s  admit R1 build                       -> run-1, dispatch
         0s  show run-1                           -> open
         1s  assign job-1 agent-1                 -> offer L1 agent-1 job-1#1
         2s  complete L1 success                  -> run-1 is success
         3s  complete L1 success                  -> ! the agent no longer holds the job's lease
         3s  show job-1                           -> success
         3s  show outstanding                     -> nothing",
    );
}

#[test]
fn a_repeated_submission_has_one_effect() {
    check(
        "0s  admit R1 build               -> run-1, dispatch
         1s  admit R1 build               -> run-1 again
         1s  admit R1 build body=other    -> ! this request id was already used for a different request
         1s  admit R1 build by=you        -> run-2, dispatch
         1s  admit R1 build project=q     -> run-3, dispatch
         2s  show queue                   -> job-1 job-2 job-3
         25h admit R1 build body=other    -> run-4, dispatch",
    );
}

#[test]
fn nothing_of_a_run_starts_before_it_is_sealed() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 open a b             -> run-1
         0s  show queue                    ->
         0s  assign job-1 agent-1          -> not job-1: the run is still being submitted
         1s  append run-1 at=1 c           -> ! the batch of jobs starts at job 1, but the run has 2 jobs
         1s  append run-1 at=2 c           -> nothing
         1s  append run-1 at=2 c           -> ! the batch of jobs starts at job 2, but the run has 3 jobs
         1s  extend run-1 d                -> ! the run is still being submitted
         2s  append run-1 at=3 d seal      -> dispatch
         2s  append run-1 at=4 e           -> ! the run's submission is already complete
         2s  show queue                    -> job-1 job-2 job-3 job-4
         3s  append run-9 at=0 e           -> ! run not found",
    );
}

#[test]
fn duplicate_job_key_is_rejected() {
    check(
        "0s  admit R1 a/0 a/0              -> ! the run already has a job with the key `a`
         0s  admit R1 a/0 a/1              -> run-1, dispatch
         0s  show queue                    -> job-1 job-2",
    );
}

#[test]
fn the_end_of_a_needed_job_leaves_a_plan_due() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 more a(needed) b(needed) c  -> run-1, dispatch
         1s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         2s  complete L1 success                  -> plan run-1 r0
         2s  show outstanding                     -> offer L2 agent-1 job-2#1, offer L3 agent-1 job-3#1, plan run-1 r0
         3s  complete L2 success                  -> nothing
         4s  extend run-1 r=0 seen=1 d more       -> plan run-1 r1, dispatch
         4s  extend run-1 r=0 seen=1 d more       -> ! the plan is for revision 0 of the run, which is now at revision 1
         5s  extend run-1 r=1 seen=3              -> ! the number of finished jobs is 3, but the limit is 2
         5s  extend run-1 r=1 seen=2 e            -> dispatch
         5s  extend run-1 r=2 seen=2 f            -> ! every job of the run is already planned
         6s  assign job-4 agent-1 job-5 agent-1
         7s  complete L3 success
         7s  complete L4 success
         7s  complete L5 success                  -> run-1 is success",
    );
}

#[test]
fn plan_that_saw_all_finished_jobs_triggers_no_further_plan() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 more a(needed) b(needed)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  complete L1 success                  -> plan run-1 r0
         2s  extend run-1 r=0 seen=1 more         -> nothing
         2s  show outstanding                     -> offer L2 agent-1 job-2#1
         3s  complete L2 success                  -> plan run-1 r1
         4s  extend run-1 r=1 seen=1 more         -> plan run-1 r2
         5s  extend run-1 r=2 seen=2              -> run-1 is success",
    );
}

#[test]
fn skipped_and_impossible_jobs_are_done_at_once() {
    check(
        "0s  admit R1 a(skipped) b(skipped)    -> run-1, run-1 is success
         0s  show job-1                        -> skipped
         1s  admit R2 a(failed)                -> run-2, run-2 is failure
         1s  show job-3                        -> failure config
         2s  admit R3 more a(skipped,needed)   -> run-3, plan run-3 r0
         3s  extend run-3 r=0 seen=1 b(skipped,needed) more -> plan run-3 r1
         4s  extend run-3 r=1 seen=2           -> run-3 is success",
    );
}

#[test]
fn an_empty_first_plan_is_followed_by_another_and_a_stuck_one_fails() {
    check(
        "0s  admit R1 more              -> run-1, plan run-1 r0
         1s  extend run-1 r=0 more      -> run-1 is failure
         2s  admit R2                   -> run-2, run-2 is success",
    );
}

#[test]
fn run_at_its_job_limit_can_still_report_a_planning_error() {
    let legs = (0..JOBS_PER_RUN_MAX - 1).map(|leg| format!("a/{leg}(skipped)"));
    let full = legs.collect::<Vec<_>>().join(" ");
    let refused = "! the number of jobs in the run is 25, but the limit is 24";
    let scenario = |end: &str| {
        format!(
            "0s  admit R1 more {full} b(skipped,needed)  -> run-1, plan run-1 r0
             1s  extend run-1 r=0 seen=1 c               -> {refused}
             {end}"
        )
    };
    check(&scenario("2s  extend run-1 r=0 seen=1 plan/256(failed)  -> run-1 is failure"));
    // At feature level 1, the job that reports a planning error is not exempt from the limit on
    // jobs.
    let end = format!(
        "2s  extend run-1 r=0 seen=1 plan/256(failed)  -> {refused}
         3s  extend run-1 r=0 seen=1 more              -> run-1 is failure"
    );
    Stage::at_level(1).execute(&scenario(&end));
}

#[test]
fn incomplete_plan_triggers_another_plan() {
    check(
        "0s  agent A1
         0s  admit R1 more                        -> run-1, plan run-1 r0
         1s  extend run-1 r=0 a more              -> dispatch
         1s  assign job-1 agent-1
         2s  complete L1 success                  -> plan run-1 r1
         3s  extend run-1 r=1 b(skipped) more     -> plan run-1 r2
         4s  extend run-1 r=2                     -> run-1 is success",
    );
}

#[test]
fn a_failure_fails_the_run_unless_its_job_may_fail() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a b
         0s  admit R2 a(coe)
         0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s  complete L1 failure user      -> nothing
         2s  complete L2 success           -> run-1 is failure
         3s  complete L3 failure user      -> run-2 is success",
    );
}

#[test]
fn fail_fast_cancels_the_other_matrix_jobs() {
    check(
        "0s  agent A1 slots=2
         0s  admit R1 more a/0(fast) a/1(fast) a/2(fast) b(needed)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  complete L1 failure user      -> cancel L2 agent-1, dispatch
         1s  show job-2                    -> L2 cancelling
         1s  show job-3                    -> cancelled cancelled
         1s  show queue                    -> job-4
         2s  assign job-4 agent-1
         3s  complete L3 success           -> plan run-1 r0
         4s  extend run-1 r=0 seen=1 a/3(fast) a/4  -> dispatch
         4s  show job-5                    -> cancelled cancelled
         4s  show job-6                    -> queued
         5s  complete L2 cancelled cancelled
         6s  assign job-6 agent-1
         7s  complete L4 success           -> run-1 is failure",
    );
}

#[test]
fn continue_on_error_does_not_trigger_fail_fast() {
    check(
        "0s  agent A1 slots=2
         0s  admit R1 a/0(fast,coe) a/1(fast)
         0s  assign job-1 agent-1
         1s  complete L1 failure user      -> dispatch
         1s  show job-2                    -> queued",
    );
}

#[test]
fn cancellation_ends_queued_jobs_and_signals_leased_jobs() {
    check(
        "0s  agent A1
         0s  admit R1 a b
         0s  assign job-1 agent-1
         1s  cancel run-1 C1                 -> cancel L1 agent-1
         1s  cancel run-1 C1                 -> nothing
         1s  cancel run-1 C2                 -> nothing
         1s  cancel run-1 C2 body=other      -> ! this request id was already used for a different request
         1s  show outstanding                -> offer L1 agent-1 job-1#1, cancel L1 agent-1
         2s  show job-2                      -> cancelled cancelled
         3s  complete L1 cancelled cancelled -> run-1 is cancelled
         4s  cancel run-1 C1                 -> nothing
         4s  cancel run-1 C3                 -> ! the run has already finished
         4s  cancel run-2 C4                 -> ! run not found",
    );
}

#[test]
fn cancellation_invalidates_a_plan_in_flight() {
    check(
        "0s  agent A1
         0s  admit R1 more a(needed)
         0s  assign job-1 agent-1
         1s  complete L1 success                    -> plan run-1 r0
         2s  cancel run-1 C1                        -> plan run-1 r1
         3s  extend run-1 r=0 seen=1 b              -> ! the plan is for revision 0 of the run, which is now at revision 1
         3s  extend run-1 r=1 seen=1 b(skipped) always -> dispatch
         3s  show queue                             -> job-3
         4s  assign job-3 agent-1
         5s  complete L2 success                    -> run-1 is cancelled",
    );
}

#[test]
fn forced_cancellation_skips_cleanup_jobs() {
    check(
        "0s  agent A1
         0s  admit R1 more a(needed)
         0s  assign job-1 agent-1
         1s  force run-1 C1                     -> cancel L1 agent-1
         2s  complete L1 cancelled cancelled    -> run-1 is cancelled",
    );
    check(
        "0s  agent A1
         0s  admit R1 more a(needed)
         0s  assign job-1 agent-1
         1s  complete L1 success
         2s  cancel run-1 C1
         3s  extend run-1 r=1 seen=1 more one two
         4s  assign job-2 agent-1
         5s  force run-1 C2                     -> cancel L2 agent-1
         5s  force run-1 C2                     -> nothing
         5s  show job-3                         -> cancelled cancelled
         6s  complete L2 cancelled cancelled    -> run-1 is cancelled",
    );
}

#[test]
fn a_cancelled_run_that_was_never_sealed_ends_at_once() {
    check(
        "0s  admit R1 open more a b        -> run-1
         1s  cancel run-1 C1               -> run-1 is cancelled
         2s  append run-1 at=2 c seal      -> ! the run has already finished",
    );
}

#[test]
fn cancelled_job_on_a_lost_agent_ends_when_its_lease_expires() {
    check(
        "0s  agent A1
         0s  admit R1 a
         0s  assign job-1 agent-1
         1s  cancel run-1 C1             -> cancel L1 agent-1
         9s  expire L1                   -> revoke L1 agent-1, run-1 is cancelled
         9s  show job-1                  -> cancelled cancelled",
    );
}

#[test]
fn finished_and_abandoned_runs_can_be_removed() {
    check(
        "0s  agent A1
         0s  admit R1 a(skipped) b(fast,skipped)
         0s  admit R2 a
         0s  admit R3 open a
         1s  show retirable                   ->
         1s  retire run-1 run-2 run-3 run-9   -> nothing
         1s  show run-1                       -> gone
         1s  show job-1                       -> gone
         1s  show run-2                       -> open
         1s  show run-3                       -> unsealed
         1s  admit R1                         -> run-1 again
         25h agent A1                         -> agent-1 incarnation-2, dispatch
         25h show retirable                   -> run-3
         25h retire run-3
         25h show run-3                       -> gone
         25h show queue                       -> job-3",
    );
}
