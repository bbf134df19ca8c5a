//! Tests of concurrency groups that span a called workflow, and of jobs that survive a
//! cancellation.

use crate::testkit::check;

/// Run 1 holds group `g` for its called workflow `d`, whose first job runs under lease `L1`.
const HELD: &str = "0s agent A1 slots=9
    0s admit R1 d:(group=g,fast,needed) more
    0s show job-1 -> success
    0s extend run-1 d:a(needed) r=0 seen=1 more
    0s assign job-2 agent-1";

#[test]
fn called_workflow_holds_its_group_until_its_last_job_ends() {
    check(&format!(
        "{HELD}
         1s admit R2 d:(group=g,fast,needed) more
         2s complete L1 success
         2s show group g   -> job-1 job-3
         2s extend run-1 d:b(needed) r=1 seen=2 more
         2s assign job-4 agent-1
         3s complete L2 success
         3s show group g   -> job-1 job-3
         3s extend run-1 last r=2 seen=3
         3s show group g   -> job-3
         3s show job-3     -> success
         3s extend run-2 d:a(skipped) r=0 seen=1
         3s show group g   -> free"
    ));
}

#[test]
fn cancelled_called_workflow_holds_its_group_during_cleanup() {
    check(&format!(
        "{HELD}
         1s admit R2 d:(group=g,fast,needed,cancels) more
         1s show job-2     -> L1 cancelling
         2s complete L1 cancelled cancelled
         2s extend run-1 d:b r=1 seen=2   -> ! the plan is for revision 1 of the run, which is now at revision 2
         2s extend run-1 d:tidy(always) r=2 seen=2
         3s admit R3 d:(group=g,fast,needed,cancels) more
         3s show job-3     -> cancelled cancelled
         3s show queue     -> job-4
         3s assign job-4 agent-1
         4s complete L2 success
         4s show group g   -> job-5"
    ));
}

#[test]
fn waiting_member_goes_before_the_runs_next_called_workflow() {
    check(&format!(
        "{HELD}
         1s admit R2 a(group=g)
         2s complete L1 success
         2s extend run-1 e:(group=g,fast,needed) r=1 seen=2 more
         2s show group g -> job-3 job-4"
    ));
}

#[test]
fn rollback_cancels_a_called_workflow_that_awaits_approval() {
    crate::tests::deploy::approvals::farm().execute(
        "0s environment production approvals=1 of=ada
         0s admit R1 d:(group=g,fast,needed) more trust=trusted by=ci
         0s extend run-1 d:a(needed) r=0 seen=1 more
         0s assign job-2 agent-1
         1s admit R2 d:(group=g,fast,needed,returning) more trust=trusted by=ci
         1s admit R3 d:(group=g,fast,needed) more trust=trusted by=ci
         1s show group g -> job-1 job-3 job-4
         2s complete L1 success
         2s extend run-1 d:ship(to=production) r=1 seen=2
         2s show why job-5 -> a rollback (job-3) needs concurrency group `g`; run `stead retry` to request the deployment again
         2s show group g -> job-3 job-4",
    );
}

#[test]
fn rollback_takes_the_run_group_from_a_lock_awaiting_approval() {
    crate::tests::deploy::approvals::farm().execute(
        "0s environment production approvals=1 of=ada
         0s admit R1 d:(group=g,fast,needed) more group=whole trust=trusted by=ci
         0s extend run-1 d:ship(to=production) r=0 seen=1
         0s show group whole -> run-1
         1s admit R2 more group=whole trust=trusted by=ci
         1s extend run-2 first(returning) r=0 more
         1s show why job-2   -> a rollback (run-2) needs concurrency group `whole`; run `stead retry` to request the deployment again
         1s show group whole -> run-2
         2s admit R3 a group=whole cancels trust=trusted by=ci
         2s show queue       -> job-3",
    );
}

#[test]
fn retried_rollback_queues_like_any_other_run() {
    check(
        "0s admit R1 a group=g
         0s admit R2 first(returning) group=g
         1s cancel run-2 C1
         2s retry run-2 T1
         2s show group g -> run-1 run-2
         3s admit R3 a group=g
         3s show group g -> run-1 run-3",
    );
}

#[test]
fn removing_a_project_cancels_its_cleanup_jobs() {
    crate::tests::deploy::approvals::farm().execute(
        "0s admit R1 a(always,needed) more trust=trusted by=ci
         1s cancel run-1 C1
         1s show queue  -> job-1
         2s remove-project p
         2s show run-1  -> cancelled",
    );
}

#[test]
fn deadlock_involving_called_workflows_cancels_the_newest_run() {
    check(&format!(
        "{HELD}
         1s extend run-1 other(group=g) r=1 seen=1 more
         1s show group g    -> job-1 job-3
         1s extend run-1 d:b(group=g) r=2 seen=1 more
         1s show why run-1  -> deadlock: a job is waiting for concurrency group `g`, which its own run holds"
    ));
    check(&format!(
        "{HELD}
         1s admit R2 e:(group=h,fast,needed) more
         1s extend run-2 e:a(group=g) r=0 seen=1
         1s extend run-1 d:b(group=h) r=1 seen=1
         1s show why run-2  -> deadlock on concurrency group `h`: this run and run-1 are waiting for each other
         1s show group h    -> job-5"
    ));
}

#[test]
fn always_jobs_survive_a_cancellation_unless_it_is_forced() {
    check(
        "0s agent A1 slots=9
         0s admit R1 a runs(always) waits(always)
         0s assign job-2 agent-1
         1s cancel run-1 C1
         1s show job-1   -> cancelled cancelled
         1s show job-2   -> L1
         1s show queue   -> job-3
         2s force run-1 C2
         2s show job-2   -> L1 cancelling
         2s show job-3   -> cancelled cancelled",
    );
}
