//! Tests of who may approve a deployment, and of the other rules of environments.

use crate::testkit::Stage;

/// A farm in which `ci` submits runs and attests to their commits, `dev` writes the commits, `boss`
/// manages the project, and every client may read.
pub(crate) fn farm() -> Stage {
    let mut stage = Stage::default();
    stage.execute(
        "0s project p
         0s grant * p read
         0s grant ci * run vouch
         0s grant boss * manage
         0s person dev cert:dev+mail:dev
         0s person ada
         0s person bo
         0s person cy
         0s agent A1 slots=9",
    );
    stage
}

fn guarded() -> Stage {
    let mut stage = farm();
    stage.execute("0s environment production approvals=2 of=ada+bo+cy by=boss");
    stage
}

const DEPLOY: &str = "admit R1 ship(to=production) trust=trusted by=ci";

#[test]
fn job_waits_for_two_approvals_and_a_retry_needs_new_ones() {
    guarded().execute(&format!(
        "1s {DEPLOY}
         1s show queue                ->
         1s show wait job-1 agent-1   -> request-1 to deploy to `production`: 0 of 2 required approvals
         1s assign job-1 agent-1
         1s show job-1                -> queued
         2s approve 1 by=ada          -> nothing
         2s approve 1 by=ada          -> nothing
         2s approve 1 by=dev          -> ! `dev` is not an approver; the approvers are `ada`, `bo`, `cy`
         2s approve 1 by=local        -> ! `local` is not an approver; the approvers are `ada`, `bo`, `cy`
         2s approve 1 by=bo shown=x   -> ! request-1 deploys `c0ffee`, which differs from the release or commit that you reviewed
         3s approve 1 by=bo           -> dispatch
         4s withdraw 1 by=ada
         4s show queue                ->
         5s approve 1 by=cy           -> dispatch
         6s assign job-1 agent-1      -> offer L1 agent-1 job-1#1
         7s withdraw 1 by=cy          -> ! request-1 is already deploying; use `stead cancel` to stop its run
         8s complete L1 failure user
         9s retry run-1 R2 job-1 by=ci
         9s show wait job-1 agent-1   -> request-2 to deploy to `production`: 0 of 2 required approvals
         9s show trail 8              -> request.asks request.approved request.approved request.withdrawn request.approved request.begun request.ended request.asks"
    ));
}

#[test]
fn submitter_cannot_approve_under_another_alias() {
    let own = "! `ada` requested this change, or pushed or wrote its commit, so another approver must approve it";
    guarded().execute(&format!(
        "0s person ada cert:ada+cert:ci+mail:ada
         1s {DEPLOY}
         2s approve 1 by=ada            -> {own}
         3s person ada cert:ada
         3s approve 1 by=ada            -> {own}
         4s admit R2 ship(to=production,author=mail:ada) trust=trusted
         4s approve 2 by=ada            -> {own}"
    ));
}

#[test]
fn person_has_one_vote_and_new_aliases_wait_a_day() {
    guarded().execute(&format!(
        "0s  person ada cert:ada+cert:laptop
         25h {DEPLOY}
         25h approve 1 by=ada
         25h approve 1 by=laptop         -> nothing
         25h person bo cert:laptop       -> ! `cert:laptop` already belongs to person `ada`; remove it from that person first
         25h person bo cert:bo+cert:spare
         25h approve 1 by=spare          -> ! `spare` is a new approver and can approve from 1970-01-03 01:16:40 UTC
         25h person bo by=boss           -> ! you no longer have permission to do this
         49h approve 1 by=spare          -> dispatch"
    ));
}

#[test]
fn unknown_author_requires_one_extra_approval() {
    guarded().execute(
        "1s admit R1 ship(to=production,author=mail:who) trust=trusted by=ci
         2s approve 1 by=ada
         2s approve 1 by=bo          -> nothing
         2s show wait job-1 agent-1  -> request-1 to deploy to `production`: 2 of 3 required approvals (one more than usual, because the commit's author, `mail:who`, is unknown; an admin can register the author with `stead person add`)
         2s approve 1 by=cy          -> dispatch",
    );
}

#[test]
fn manager_cannot_weaken_rules_without_approval() {
    guarded().execute(&format!(
        "1s environment production by=boss
         1s {DEPLOY}
         1s show queue                            ->
         2s environment production remove by=boss
         2s show queue                            ->
         3s emergency 3 by=boss                   -> ! a change to an environment's rules cannot be approved as an emergency
         3s approve 1 by=ada                      -> ! request-1 has finished or does not belong to project `p`
         3s environment production by=ada         -> ! you no longer have permission to do this
         4s show trail 3                          -> change.asks request.asks change.asks"
    ));
}

#[test]
fn two_approvals_and_a_change_at_once_end_the_same_in_any_order() {
    let lines = ["approve 1 by=ada", "approve 1 by=bo", "approve 2 by=bo"];
    for order in [[0, 1, 2], [0, 2, 1], [2, 0, 1]] {
        let mut stage = guarded();
        stage.execute(&format!(
            "1s {DEPLOY}
             1s environment production approvals=1 of=ada by=boss
             1s approve 2 by=cy"
        ));
        for line in order.map(|at| lines[at]) {
            let _ = stage.apply(stage.state.meta.now, stage.proposal_of(line));
        }
        stage.execute(
            "2s show job-1            -> cancelled cancelled
             2s assign job-1 agent-1  -> not job-1: the job is not queued",
        );
    }
}

#[test]
fn vote_stops_counting_when_the_approver_loses_access() {
    for taken in ["grant * p none", "person ada none", "deny client/ada"] {
        guarded().execute(&format!(
            "1s {DEPLOY}
             1s grant bo p read
             2s approve 1 by=ada
             2s approve 1 by=bo        -> dispatch
             3s {taken}
             4s assign job-1 agent-1
             4s show job-1             -> queued
             4s show queue             ->"
        ));
    }
    guarded().execute(&format!(
        "1s {DEPLOY}
         2s grant * p none
         3s approve 1 by=ada  -> ! `ada` no longer has read access to the project"
    ));
}

#[test]
fn timers_freezes_and_request_expiry_use_log_time() {
    farm().execute(&format!(
        "0s   environment production wait=5m closed=nights
         0s   {DEPLOY}
         4m   review open=10m          -> nothing
         5m   review                   -> dispatch
         10m  assign job-1 agent-1
         10m  show wait job-1 agent-1  -> request-1 to deploy to `production`: a deployment freeze is in effect: `nights`
         168h review
         168h show job-1               -> failure config"
    ));
}

#[test]
fn freeze_can_start_without_log_time_advancing() {
    farm().execute(&format!(
        "1s environment production closed=nights
         1s {DEPLOY}
         1s review open=1h           -> dispatch
         1s review open=no
         1s show wait job-1 agent-1  -> request-1 to deploy to `production`: a deployment freeze is in effect: `nights`
         1s review open=1h           -> dispatch"
    ));
}

#[test]
fn emergency_deploys_immediately_and_blocks_later_requests_until_sign_off() {
    guarded().execute(&format!(
        "1s {DEPLOY}
         2s emergency 1 by=ada        -> ! you no longer have permission to do this
         2s emergency 1 by=boss       -> dispatch
         3s assign job-1 agent-1
         4s admit R2 ship(to=production) trust=trusted by=ci
         5s approve 2 by=ada
         5s approve 2 by=bo           -> nothing
         5s show wait job-2 agent-1   -> request-2 to deploy to `production`: an earlier emergency deployment needs sign-off (`stead approve request-1 --sign-off --project p`)
         6s sign-off 1 by=boss        -> ! `boss` is not an approver; the approvers are `ada`, `bo`, `cy`
         6s sign-off 1 by=cy          -> dispatch"
    ));
}

#[test]
fn run_awaiting_approval_releases_its_group_and_rejoins_at_the_front() {
    farm().execute(
        "0s environment production approvals=1 of=ada
         1s admit R1 ship(to=production) trust=trusted by=ci group=main queues
         2s admit R2 build trust=trusted by=ci group=main queues
         2s admit R3 build trust=trusted by=ci group=main queues
         2s show queue             -> job-2
         3s assign job-2 agent-1
         4s approve 1 by=ada
         4s show queue             ->
         5s complete L1 success
         5s show queue             -> job-1",
    );
}

#[test]
fn unsatisfiable_request_fails_immediately_with_a_reason() {
    let mut stage = farm();
    stage.execute(
        "0s environment dev
         0s environment production refs=main
         0s environment gated jobs=test
         0s environment x approvals=2 of=ada   -> ! invalid `approvals`: `count` is 2, but must be from 1 to the number of approvers (1)
         0s environment x approvals=1 of=zed   -> ! approver `zed` not found; an admin can run `stead person add zed --cert NAME`
         0s environment dev wait=1s on=0       -> ! another user changed environment `dev` at the same time; review its rules and apply again",
    );
    let cases = [
        ("ship(to=typo) trust=trusted", "environment `typo` not found"),
        ("ship(to=dev) trust=foreign", "an untrusted run cannot deploy"),
        ("ship(to=production) trust=own", "accepts only trusted runs"),
        ("ship(to=production,ref=topic) trust=trusted", "this run is for `refs/heads/topic`"),
        ("ship(to=gated) trust=trusted", "add `x-steading: {release: NAME}` to the job"),
        ("ship(to=dev,release=app) trust=own", "has not created a release `app`"),
    ];
    for (at, (run, why)) in (1..).zip(cases) {
        stage.execute(&format!("1s admit R{at} {run}"));
        let job = stage.state.job(steading_model::JobId::from_counter(at));
        let message = &job.and_then(|it| it.outcome()).expect("it has ended").message;
        assert!(message.contains(why), "{run}: {message}");
    }
}

#[test]
fn deployment_is_not_retried_automatically_or_placed_on_spot() {
    farm().execute(
        "0s environment dev
         0s agent A2 spot
         1s admit R1 ship(to=dev,spot=never) trust=own
         1s show place agent-2  ->
         2s assign job-1 agent-1
         3s expire L1
         3s show job-1          -> failure agent_lost",
    );
}

#[test]
fn rejoining_runs_keep_their_order_and_never_deploy_after_newer_runs() {
    let run = |at: u32, flag: &str| {
        format!("{at}s admit R{at} ship(to=slow) trust=trusted by=ci group=main {flag}")
    };
    farm().execute(&format!(
        "0s environment slow wait=5m \n {} \n {} \n {}
         6m review
         6m show queue             -> job-1
         6m assign job-1 agent-1
         7m complete L1 success
         7m show queue             -> job-2",
        run(1, "queues"),
        run(2, "queues"),
        run(3, "queues"),
    ));
    farm().execute(
        "0s environment production approvals=1 of=ada
         1s admit R1 ship(to=production,group=g,cancels) trust=trusted by=ci
         2s admit R2 ship(to=production,group=g,cancels) trust=trusted by=ci
         3s approve 2 by=ada
         3s show job-1        -> cancelled cancelled
         3s show queue        -> job-2",
    );
}

#[test]
fn run_that_rejoins_behind_a_newer_run_does_not_deploy() {
    farm().execute(
        "0s environment production approvals=1 of=ada
         1s admit R1 ship(to=production) trust=trusted by=ci group=main
         2s admit R2 build ship(to=production) trust=trusted by=ci group=main
         2s assign job-2 agent-1
         3s approve 1 by=ada
         4s approve 2 by=ada
         4s show job-1  -> cancelled cancelled
         4s show queue  -> job-3",
    );
}

#[test]
fn unapproved_run_does_not_cancel_the_group_holder() {
    guarded().execute(
        "1s admit R1 build trust=trusted by=ci group=main
         1s assign job-1 agent-1
         2s admit R2 ship(to=production) trust=trusted by=ci group=main cancels
         2s show job-1  -> L1",
    );
}

#[test]
fn run_cancelled_while_awaiting_approval_rejoins_its_group_for_cleanup() {
    guarded().execute(
        "1s admit R1 up ship(to=production,needed) trust=trusted by=ci group=main more
         1s assign job-1 agent-1
         2s complete L1 success
         3s admit R2 build trust=trusted by=ci group=main
         3s assign job-3 agent-1
         4s cancel run-1 C1                      -> plan run-1 r1
         4s extend run-1 down last(to=production) r=1 seen=1
         4s admit R3 build trust=trusted by=ci group=main
         4s show queue                           ->
         5s complete L2 success
         5s show queue                           -> job-4
         5s assign job-4 agent-1
         6s complete L3 success
         6s show queue                           -> job-6
         7s cancel run-1 C2
         7s show run-1                           -> cancelled",
    );
}

#[test]
fn sequential_matrix_job_waits_for_an_earlier_job_awaiting_approval() {
    guarded().execute(
        "0s environment dev
         1s admit R1 ship/0(to=production,max=1) ship/1(to=dev,max=1) trust=trusted by=ci
         1s show wait job-2 agent-1  -> request-2 to deploy to `dev`: matrix job `ship/0` deploys first because of `max-parallel`
         2s approve 1 by=ada
         2s approve 1 by=bo
         2s show place agent-1       -> job-1 agent-1",
    );
}

#[test]
fn actor_is_the_forge_login_or_else_the_certificate_name() {
    let mut stage = farm();
    stage.execute("0s person eve cert:admin:eve+forge:eve-l");
    for (by, want) in
        [("admin:eve", "eve-l"), ("eve", "eve"), ("admin:root", "root"), ("ada", "ada")]
    {
        assert_eq!(stage.state.actor_of(&by.parse().unwrap()), want);
    }
}
