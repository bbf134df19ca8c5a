//! Tests of retrying finished runs, and of the records of earlier attempts and stale results.

use crate::testkit::check;

#[test]
fn retry_repeats_failed_jobs_and_replans_their_dependents() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 more a(needed) b(needed)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  retry run-1 Q1                          -> ! the run is still in progress
         1s  complete L1 success                     -> plan run-1 r0
         1s  complete L2 failure user                -> nothing
         2s  extend run-1 seen=2 c(skipped) d(needed) more -> dispatch
         2s  assign job-4 agent-1
         3s  complete L3 success                     -> plan run-1 r1
         3s  extend run-1 r=1 seen=3                 -> run-1 is failure
         4s  retry run-1 Q1 c r=1                    -> ! the plan is for revision 1 of the run, which is now at revision 2
         4s  retry run-1 Q1 c                        -> plan run-1 r3, dispatch
         4s  retry run-1 Q1 c                        -> nothing
         4s  show run-1                              -> open
         4s  show queue                              -> job-2
         4s  show job-1                              -> success
         4s  show job-3                              -> gone
         4s  show attempts job-2                     -> #1 user
         5s  extend run-1 r=3 seen=2 more            -> nothing
         6s  assign job-2 agent-1                    -> offer L4 agent-1 job-2#2
         7s  complete L4 success                     -> plan run-1 r4
         7s  extend run-1 r=4 seen=3 c               -> dispatch
         8s  assign job-5 agent-1
         9s  complete L5 success                     -> run-1 is success
         9s  retry run-1 Q2                          -> ! the run has no failed or cancelled jobs to retry
         9s  retry run-9 Q3                          -> ! run not found",
    );
}

#[test]
fn replanned_job_inherits_the_attempts_of_its_predecessor() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a b c
         0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s  complete L1 failure user
         1s  complete L2 success
         1s  complete L3 failure oom
         2s  retry run-1 Q1 b c
         2s  show aside run-1              -> 2
         3s  cancel run-1 C1
         3s  extend run-1 r=2              -> run-1 is cancelled
         4s  retry run-1 Q2
         4s  extend run-1 r=4 b(skipped)
         4s  show attempts job-4           -> #1 none
         4s  show aside run-1              -> 1
         5s  cancel run-1 C2
         6s  retry run-1 Q3 b
         6s  extend run-1 r=7 b
         6s  assign job-5 agent-1          -> offer L4 agent-1 job-5#2
         6s  show attempts job-5           -> #1 none
         7s  late L2 failure user          -> ! job not found
         8s  complete L4 success
         8s  cancel run-1 C3
         9s  retire run-1
         9s  show aside run-1              -> 0",
    );
}

#[test]
fn uninherited_attempts_do_not_accumulate() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a/0 a/1
         0s  assign job-1 agent-1 job-2 agent-1
         1s  complete L1 failure user
         1s  complete L2 failure user
         2s  retry run-1 Q1 a
         2s  extend run-1 r=1 a/0
         2s  assign job-3 agent-1          -> offer L3 agent-1 job-3#2
         2s  show aside run-1              -> 1
         3s  complete L3 failure user
         4s  retry run-1 Q2 a
         4s  extend run-1 r=3 a/0
         4s  show attempts job-4           -> #1 user, #2 user
         4s  show aside run-1              -> 0",
    );
}

#[test]
fn retry_clears_the_cancellation_of_a_run() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a/0(fast) a/1(fast,max=1) b(failed) group=g
         0s  admit R2 c group=g
         1s  cancel run-1 C1                   -> run-1 is failure, dispatch
         2s  retry run-1 Q1                    -> plan run-1 r2, dispatch
         2s  show group g                      -> run-2 run-1
         2s  show job-3                        -> gone
         3s  extend run-1 r=2 b                -> dispatch
         3s  show queue                        -> job-4
         4s  assign job-4 agent-1
         5s  complete L1 success               -> run-2 is success, dispatch
         5s  show queue                        -> job-1 job-2 job-5
         6s  cancel run-1 C2                   -> run-1 is cancelled",
    );
}

#[test]
fn a_retry_with_nothing_left_to_plan_ends_with_its_jobs() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a
         0s  assign job-1 agent-1
         1s  artifact L1 bin
         1s  complete L1 failure user      -> run-1 is failure
         2s  retry run-1 Q1                -> plan run-1 r1, dispatch
         2s  assign job-1 agent-1
         3s  complete L2 success           -> nothing
         3s  show run-1                    -> open
         4s  extend run-1 r=1              -> run-1 is success",
    );
}

#[test]
fn stale_result_is_recorded_but_a_duplicate_is_not() {
    check(
        "0s   agent A1
         0s   agent A2
         0s   admit R1 a
         0s   assign job-1 agent-1
         15s  expire L1
         15s  show attempts job-1          -> #1 agent_lost
         16s  complete L1 success          -> ! the agent no longer holds the job's lease
         16s  late L1 success
         16s  show stale job-1             -> 1 #1 success
         17s  assign job-1 agent-2
         18s  late L2 success              -> ! the result is not stale
         18s  late L1 failure user
         18s  show stale job-1             -> 2 #1 failure
         19s  complete L2 success
         19s  late L2 success              -> ! the result is not stale
         19s  late L9 success              -> ! job not found
         20s  retire run-1
         20s  show stale job-1             -> none",
    );
}

#[test]
fn duplicate_report_after_a_retry_is_not_stale() {
    check(
        "0s   agent A1
         0s   admit R1 a(retry=1)
         0s   assign job-1 agent-1
         1s   complete L1 failure user     -> dispatch
         1s   late L1 failure user         -> ! the result is not stale
         2s   assign job-1 agent-1
         2s   late L1 failure user         -> ! the result is not stale
         3s   complete L2 failure user     -> run-1 is failure
         4s   retry run-1 Q1               -> plan run-1 r1, dispatch
         4s   late L2 failure user         -> ! the result is not stale
         4s   show stale job-1             -> none",
    );
}

#[test]
fn only_the_latest_attempts_are_kept() {
    check(
        "0s  agent A1
         0s  admit R1 a(retry=9)
         1s  assign job-1 agent-1
         1s  complete L1 failure user
         2s  assign job-1 agent-1
         2s  complete L2 failure oom
         3s  assign job-1 agent-1
         3s  complete L3 failure timeout
         4s  assign job-1 agent-1
         4s  release L4 preempted started
         4s  show attempts job-1           -> #2 oom, #3 timeout, #4 preempted",
    );
}

#[test]
fn a_retried_run_takes_turns_as_a_new_one_does() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a b c
         0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s  complete L1 failure user
         1s  complete L2 failure user
         1s  complete L3 failure user
         2s  retry run-1 Q1
         3s  admit R2 d
         3s  show queue                    -> job-1 job-4 job-2 job-3",
    );
}

#[test]
fn retry_removes_the_fairness_penalty_for_finished_jobs() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a b c
         0s  assign job-1 agent-1 job-2 agent-1
         1s  complete L1 success
         1s  complete L2 success
         1s  cancel run-1 C1
         2s  retry run-1 Q1
         3s  admit R2 d
         3s  show queue                    -> job-3 job-4",
    );
}
