//! Tests of the order of deployments, and of the requests that a rollback overtakes.

use super::approvals::farm;
use super::rollback_targets::two_live;
use super::rollouts::{live, released, roll, rollback_target};

const BY_CI: &str = "trust=trusted by=ci";

#[test]
fn sequential_matrix_job_waits_for_its_blocked_predecessor() {
    released().execute(&format!(
        "0s environment dev
         {}
         2s admit R5 ship/0(to=staging,digest=b,max=1) ship/1(to=dev,digest=b,max=1) {BY_CI} group=g
         2s show wait job-6 agent-1  -> request-3 to deploy to `dev`: matrix job `ship/0` deploys first because of `max-parallel`
         3s phase L4 2 live
         3s complete L4 success
         3s assign job-5 agent-1
         3s admit R6 build {BY_CI} group=g
         4s complete L5 success
         4s show queue               -> job-6",
        roll("1s", 4, "digest=a", "checking"),
    ));
}

#[test]
fn fail_fast_cancels_matrix_jobs_after_a_cancelled_deployment() {
    for (fast, queue) in [(",fast", ""), ("", "job-2")] {
        farm().execute(&format!(
            "0s environment staging wait=1h \n 0s environment dev
             1s admit R1 ship/0(to=staging,max=1{fast}) ship/1(to=dev,max=1{fast}) {BY_CI}
             2s environment staging wait=2h
             2s show queue  -> {queue}"
        ));
    }
}

#[test]
fn promotion_is_cancelled_if_a_newer_release_went_live_meanwhile() {
    released().execute(&format!(
        "1s admit R4 check(needed) more {BY_CI}
         1s assign job-4 agent-1
         {}
         3s complete L4 success
         3s extend run-4 seen=1 ship(to=staging,digest=b,order=ci)
         3s show why job-6  -> a newer release is already live (request-1); use `stead promote` to deploy an older one
         4s admit R6 ship(to=staging,digest=b,order=ci) {BY_CI}
         4s show queue      -> job-7",
        live("2s", 5, "digest=c,order=ci"),
    ));
}

#[test]
fn promotion_is_cancelled_even_if_the_newer_release_was_redeployed() {
    released().execute(&format!(
        "1s admit R4 check(needed) more {BY_CI}
         2s admit R5 check(needed) more {BY_CI}
         3s admit R6 ship(to=staging,digest=c,order=ci) {BY_CI}
         3s assign job-4 agent-1 job-5 agent-1 job-6 agent-1
         4s complete L6 success
         5s complete L4 success
         5s extend run-4 seen=1 ship(to=staging,digest=c,order=ci)
         5s assign job-7 agent-1
         6s complete L7 success
         7s complete L5 success
         7s extend run-5 seen=1 ship(to=staging,digest=b,order=ci)
         7s show job-8  -> cancelled cancelled"
    ));
}

#[test]
fn promotion_replaces_a_newer_release_that_was_requested_earlier() {
    released().execute(&format!(
        "{}
         2s admit R5 check(needed) more {BY_CI}
         2s assign job-5 agent-1
         3s phase L4 2 live
         3s complete L4 success
         4s complete L5 success
         4s extend run-5 seen=1 ship(to=staging,digest=b,order=ci)
         4s show queue  -> job-6",
        roll("1s", 4, "digest=c,order=ci", "checking"),
    ));
}

#[test]
fn next_matrix_job_is_not_overtaken_by_a_queued_run() {
    farm().execute(&format!(
        "0s environment staging \n 0s environment production
         1s admit R1 ship/0(to=staging,max=1) ship/1(to=production,max=1) {BY_CI} group=g
         1s assign job-1 agent-1
         2s admit R2 other(to=production) {BY_CI} group=g
         3s complete L1 success
         3s show queue  -> job-2"
    ));
}

#[test]
fn next_matrix_job_is_not_overtaken_while_its_run_rejoins() {
    farm().execute(&format!(
        "0s environment staging approvals=1 of=ada \n 0s environment production
         1s admit R1 build ship/0(to=staging,max=1) ship/1(to=production,max=1) {BY_CI} group=g
         1s assign job-1 agent-1
         2s complete L1 success
         3s admit R2 build {BY_CI} group=g
         3s assign job-4 agent-1
         4s approve 1 by=ada
         5s admit R3 docs(to=production) {BY_CI} group=g
         6s complete L2 success
         6s assign job-2 agent-1
         7s complete L3 success
         7s show queue  -> job-3"
    ));
}

#[test]
fn next_matrix_job_is_superseded_in_its_job_level_group() {
    farm().execute(&format!(
        "0s environment staging \n 0s environment production
         1s admit R1 ship/0(to=staging,max=1) ship/1(to=production,max=1,group=g) {BY_CI}
         1s assign job-1 agent-1
         2s admit R2 fix(to=production,group=g) {BY_CI}
         2s show job-2  -> cancelled cancelled"
    ));
}

#[test]
fn rollback_does_not_queue_behind_a_promotion_awaiting_approval() {
    two_live().execute(&format!(
        "3s environment staging approvals=1 of=ada
         4s admit R6 migrate(to=staging) {BY_CI} group=g queues
         5s admit R7 migrate(to=staging,returning) {BY_CI} group=g queues
         6s approve 4 by=ada
         6s show queue  -> job-7"
    ));
}

#[test]
fn rollback_queues_behind_an_earlier_rollback() {
    two_live().execute(&format!(
        "3s environment staging approvals=1 of=ada
         4s admit R6 migrate(to=staging,returning) {BY_CI} group=g queues
         5s admit R7 migrate(to=staging,returning) {BY_CI} group=g queues
         6s approve 4 by=ada
         6s show queue  ->
         7s approve 3 by=ada
         7s show queue  -> job-6"
    ));
}

#[test]
fn sequential_matrix_jobs_do_not_displace_each_other_in_a_group() {
    for flag in ["", ",cancels"] {
        let leg = |at| format!("a/{at}(max=1,group=g{flag})");
        farm().execute(&format!(
            "1s admit R1 {} {} {} {BY_CI}
             1s assign job-1 agent-1
             2s complete L1 success
             2s show queue  -> job-2",
            leg(0),
            leg(1),
            leg(2),
        ));
    }
}

#[test]
fn queue_waits_for_rejoined_runs_but_not_for_ineligible_releases() {
    farm().execute(&format!(
        "0s environment production approvals=1 of=ada
         1s admit R1 ship(to=production) {BY_CI} group=g queues
         2s admit R2 build ship(to=production) {BY_CI} group=g queues
         2s assign job-2 agent-1
         3s approve 1 by=ada
         4s approve 2 by=ada
         4s show queue  ->
         5s complete L1 success
         5s show queue  -> job-1
         5s assign job-1 agent-1
         6s complete L2 success
         6s show queue  -> job-3"
    ));
    released().execute(&format!(
        "{}
         1h admit P1 ship(to=production,digest=a) {BY_CI} group=g queues
         1h admit P2 ship(to=production,digest=b) {BY_CI} group=g queues
         1h show queue  -> job-6",
        live("1s", 4, "digest=b"),
    ));
}

#[test]
fn run_holding_a_lock_does_not_wait_for_earlier_requests() {
    farm().execute(&format!(
        "0s environment production approvals=1 of=ada
         1s admit R1 ship(to=production) {BY_CI} group=g queues
         2s admit R2 c:(group=h,fast,needed) more {BY_CI} group=g queues
         2s extend run-2 r=0 seen=1 c:ship(to=production)
         3s approve 2 by=ada
         3s show queue  -> job-3"
    ));
}

#[test]
fn queue_max_waits_for_an_earlier_request_awaiting_approval() {
    for (of_job, of_run) in [(",group=g,queues", ""), ("", "group=g queues")] {
        farm().execute(&format!(
            "0s environment production approvals=1 of=ada
             1s admit R1 ship(to=production{of_job}) {BY_CI} {of_run}
             2s admit R2 ship(to=production{of_job}) {BY_CI} {of_run}
             3s approve 2 by=ada
             3s show wait job-2 agent-1  -> request-2 to deploy to `production`: request-1 is ahead in concurrency group `g`
             4s approve 1 by=ada
             4s show queue               -> job-1
             4s assign job-1 agent-1
             5s complete L1 success
             5s show queue               -> job-2"
        ));
    }
}

#[test]
fn queue_max_waits_for_an_earlier_run_at_another_environment() {
    farm().execute(&format!(
        "0s environment canary approvals=1 of=ada \n 0s environment production approvals=1 of=ada
         1s admit R1 try(to=canary,needed) more {BY_CI} group=g queues
         2s admit R2 ship(to=production,group=j,queues) {BY_CI} group=g queues
         3s approve 2 by=ada
         3s show wait job-2 agent-1  -> request-2 to deploy to `production`: request-1 is ahead in concurrency group `g`
         4s approve 1 by=ada
         4s assign job-1 agent-1
         5s complete L1 success
         5s extend run-1 seen=1 ship(to=production,group=j,queues)
         5s show wait job-2 agent-1  -> request-2 to deploy to `production`: request-3 is ahead in concurrency group `j`
         6s approve 3 by=ada
         6s show queue               -> job-3
         6s assign job-3 agent-1
         7s complete L2 success
         7s show queue               -> job-2"
    ));
}

#[test]
fn earlier_run_blocks_a_later_run_while_it_may_still_deploy() {
    for (earlier, queue) in [
        ("ship(skipped) gate(to=canary,needed) more", ""),
        ("ship(to=canary,needed) more", ""),
        ("gate(to=canary)", "job-2"),
    ] {
        farm().execute(&format!(
            "0s environment canary approvals=1 of=ada \n 0s environment production
             1s admit R1 {earlier} {BY_CI} group=g queues
             2s admit R2 ship(to=production) {BY_CI} group=g queues
             2s show queue -> {queue}"
        ));
    }
}

#[test]
fn overtaken_run_does_not_deploy_over_the_later_run() {
    farm().execute(&format!(
        "0s environment canary wait=1h \n 0s environment production
         1s admit R1 try(to=canary,needed) more {BY_CI} group=g
         2s admit R2 ship(to=production) {BY_CI} group=g
         2s assign job-2 agent-1
         3s complete L1 success
         2h review
         2h assign job-1 agent-1
         2h complete L2 success
         2h extend run-1 seen=1 ship(to=production) other(to=production)
         2h show why job-3  -> run-2, a later run in the same concurrency group, has already deployed to this environment; run `stead retry` to deploy anyway
         2h show queue      -> job-4"
    ));
}

#[test]
fn retry_overrides_earlier_deployments_but_not_later_ones() {
    let retry = "retry run-1 Q2 \n 3s extend run-1 r=2 seen=0 more";
    let later = format!(
        "admit R2 ship(to=production) {BY_CI} group=g \n 3s assign job-2 agent-1 \n 3s complete L1 success"
    );
    for (first, second, queue) in [(&*later, retry, "job-3 job-4"), (retry, &later, "job-4")] {
        farm().execute(&format!(
            "0s environment canary wait=1h \n 0s environment production \n 0s environment staging
             1s admit R1 try(to=canary,needed) more {BY_CI} group=g
             1s cancel run-1 Q1
             2s {first}
             4s {}
             2h review
             2h assign job-1 agent-1
             2h complete L2 success
             2h extend run-1 r=3 seen=1 ship(to=production) other(to=staging)
             2h show queue      -> {queue}",
            second.replace("3s", "4s")
        ));
    }
}

#[test]
fn started_run_stays_queued_unless_cancel_in_progress_is_set() {
    for (cancels, want) in [("", "queued"), ("cancels", "cancelled cancelled")] {
        farm().execute(&format!(
            "0s environment production approvals=1 of=ada
             1s admit R1 build ship(to=production) {BY_CI} group=g
             1s assign job-1 agent-1
             2s complete L1 success
             3s admit R2 build {BY_CI} group=g
             3s assign job-3 agent-1
             4s approve 1 by=ada
             5s admit R3 build {BY_CI} group=g {cancels}
             5s show job-2  -> {want}"
        ));
    }
}

#[test]
fn promotion_does_not_supersede_jobs_of_its_own_run() {
    let flags = "to=staging,digest=a,order=ci,supersede";
    released().execute(&format!(
        "1s admit R4 web({flags}) assets({flags},beside) {BY_CI}
         1s assign job-4 agent-1
         2s complete L4 success
         2s show queue  -> job-5"
    ));
}

#[test]
fn rollback_overtakes_deployments_that_have_not_started() {
    two_live().execute(&format!(
        "3s admit R6 ship(to=staging,digest=c) {BY_CI}
         4s admit R7 ship(to=staging,digest=a,back=ci) {BY_CI}
         4s show queue  -> job-7
         4s assign job-6 agent-1 job-7 agent-1
         5s complete L6 success
         5s show live staging  -> a b(returned) a
         5s show queue  -> job-6"
    ));
    two_live().execute(&format!(
        "3s admit R6 ship(to=staging,digest=c) {BY_CI}
         4s admit R7 ship(to=staging,digest=a,back=ci,supersede) {BY_CI}
         4s show job-6  -> cancelled cancelled"
    ));
    two_live().execute(&format!(
        "3s admit R6 build {BY_CI} group=g queues
         3s admit R7 build {BY_CI} group=g queues
         4s admit R8 ship(to=staging,digest=a,back=ci) {BY_CI} group=g queues
         4s assign job-6 agent-1
         5s complete L6 success
         5s show queue  -> job-8"
    ));
}

#[test]
fn stuck_rollback_remembers_the_stuck_release_it_was_leaving() {
    // Job 7 requests release `c` again, and request 5 is the rollback.
    let stuck = || {
        let mut stage = two_live();
        stage.execute(&format!(
            "{}
             3s complete L6 failure user
             4s admit R7 ship(to=staging,digest=c,order=ci) {BY_CI}
             5s admit R8 ship(to=staging,rolls,digest=b,back=ci) {BY_CI}
             5s assign job-8 agent-1
             5s phase L7 0 observing
             5s complete L7 failure user",
            roll("3s", 6, "digest=c", "shifting"),
        ));
        stage
    };
    let again = |rolls| {
        format!(
            "25h admit R9 ship(to=staging,{rolls}digest=b,back=ci) {BY_CI} \n 25h assign job-9 agent-1"
        )
    };
    for way in [
        again("rolls,") + "\n 25h phase L8 0 observing \n 25h phase L8 1 live",
        again("") + "\n 25h complete L8 success",
        "25h settle 5 new by=ci".to_owned(),
    ] {
        stuck().execute(&format!("{way} \n 25h show job-7  -> cancelled cancelled"));
    }
    let mut stage = stuck();
    stage.execute("25h settle 5 old by=ci \n 25h show live staging  -> a b c [b returned]");
    assert_eq!(rollback_target(&stage), "b");
}
