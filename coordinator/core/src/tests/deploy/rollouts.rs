//! Tests of releases, rollouts, deployment history and rollbacks.

use super::approvals::farm;
use crate::testkit::Stage;

/// A farm in which runs 1 to 3 (with jobs and leases 1 to 3) have created the `app` releases `a`,
/// `b` and `c`.
pub(crate) fn released() -> Stage {
    let mut stage = farm();
    stage.execute(
        "0s environment staging \n 0s environment production after=staging:10m jobs=test refs=main",
    );
    for (at, word) in (1..).zip(["a", "b", "c"]) {
        stage.execute(&format!(
            "0s admit B{at} test trust=trusted by=ci
             0s assign job-{at} agent-1
             0s made L{at} app {word}
             0s made L{at} app {word}
             0s complete L{at} success"
        ));
    }
    stage
}

/// Scenario lines in which job and lease number `at` roll a release out to staging, up to `phase`.
pub(crate) fn roll(time: &str, at: u32, flags: &str, phase: &str) -> String {
    format!(
        "{time} admit R{at} ship(to=staging,rolls,{flags}) trust=trusted by=ci
         {time} assign job-{at} agent-1
         {time} phase L{at} 0 observing
         {time} phase L{at} 1 {phase}"
    )
}

pub(crate) fn live(time: &str, at: u32, flags: &str) -> String {
    format!("{} \n {time} complete L{at} success", roll(time, at, flags, "live"))
}

#[test]
fn production_requires_enough_time_in_staging_without_a_rollback() {
    released().execute(
        "1m  admit P1 ship(to=production,digest=a) trust=trusted by=ci
         1m  cancel run-4 C1
         1m  admit P2 ship(to=production,digest=b) trust=trusted by=ci
         1m  show wait job-5 agent-1  -> request-2 to deploy to `production`: the release has not been live in `staging`
         2m  admit S1 ship(to=staging,digest=b) trust=trusted by=ci
         2m  assign job-6 agent-1
         2m  complete L4 success
         11m review                   -> nothing
         12m review                   -> dispatch
         13m admit S2 ship(to=staging,rolls,digest=c) trust=trusted by=ci
         13m assign job-7 agent-1
         13m phase L5 0 observing
         13m phase L5 1 live
         13m complete L5 success
         30m admit S3 ship(to=staging,digest=b,back=ci) trust=trusted by=ci
         30m assign job-8 agent-1
         30m complete L6 success
         30m show live staging        -> b c(returned) b
         25h admit P3 ship(to=production,digest=c) trust=trusted by=ci
         25h show wait job-9 agent-1  -> request-6 to deploy to `production`: the release was rolled back in `staging`",
    );
}

#[test]
fn one_rollout_runs_at_a_time_and_only_the_newest_waits() {
    released().execute(&format!(
        "{}
         2s admit R5 ship(to=staging,rolls,digest=b) trust=trusted by=ci
         2s show wait job-5 agent-1  -> request-1 of run-4 is deploying to `staging` first
         3s admit R6 ship(to=staging,rolls,digest=c) trust=trusted by=ci
         3s show job-5               -> cancelled cancelled
         3s show queue               ->
         4s admit R7 ship(to=staging,rolls,digest=c,order=ci,supersede) trust=trusted by=ci
         4s show job-4               -> L4 cancelling
         5s phase L4 2 returned
         5s complete L4 cancelled cancelled
         5s show queue               -> job-7",
        roll("1s", 4, "digest=a", "checking")
    ));
}

#[test]
fn next_attempt_resumes_a_rollout_and_stale_reports_are_ignored() {
    released().execute(&format!(
        "{}
         1s phase L4 3 watching
         1s phase L4 2 checking
         1s show live staging     -> [a watching]
         2s admit R5 build trust=trusted by=ci
         9s expire L4
         9s show queue            -> job-4 job-5
         9s assign job-4 agent-1
         9s phase L4 4 live       -> ! the agent no longer holds the job's lease
         9s phase L5 0 observing
         9s show live staging     -> [a watching]
         9s phase L5 1 live
         9s phase L5 2 returning
         9s show live staging     -> a [a live]",
        roll("1s", 4, "digest=a", "shifting")
    ));
}

#[test]
fn stuck_rollout_blocks_everything_except_a_rollback() {
    let stuck = format!(
        "{}
         {}
         2s complete L5 failure user
         2s show live staging        -> a [b stuck]
         3s admit R6 ship(to=staging,rolls,digest=c) trust=trusted by=ci
         3s show queue               ->",
        live("1s", 4, "digest=a"),
        roll("2s", 5, "digest=b", "shifting"),
    );
    released().execute(&format!(
        "{stuck}
         4s settle 2 old by=ada      -> ! this requires the `run` permission in environment `staging`
         4s settle 2 old by=ci       -> dispatch
         4s show live staging        -> a [b returned]"
    ));
    released().execute(&format!(
        "{stuck}
         4s admit R7 ship(to=staging,rolls,digest=a,back=ci) trust=trusted by=ci
         4s show queue               -> job-7"
    ));
}

#[test]
fn rollback_needs_a_previously_live_release_and_stops_at_irreversible_ones() {
    let mut stage = released();
    stage.execute(&format!(
        "{} \n {}",
        live("1s", 4, "digest=a"),
        live("2s", 5, "digest=b,one-way")
    ));
    for (at, word, why) in
        [(6, "c", "was never live in `staging`"), (7, "a", "was deployed with `returns: false`")]
    {
        stage.execute(&format!(
            "3s admit R{at} ship(to=staging,rolls,digest={word},back=ci) trust=trusted by=ci"
        ));
        let job = stage.state.job(steading_model::JobId::from_counter(at));
        let message = &job.and_then(|it| it.outcome()).expect("it has ended").message;
        assert!(message.contains(why), "{message}");
    }
    stage.execute(
        "4s admit R8 ship(to=staging,rolls,digest=c) trust=trusted by=ci
         4s assign job-8 agent-1
         4s phase L6 0 observing one-way  -> ! `returns: false` must be visible to approvers; write it literally, in a step of the job rather than in an action",
    );
}

#[test]
fn releases_outlive_runs_and_expire_unless_they_were_live() {
    let mut stage = released();
    stage.execute(&format!(
        "{}
         1s    retire run-1 run-2 run-3
         2160h admit B4 test trust=trusted by=ci
         2160h assign job-5 agent-1
         2160h made L5 app d
         2160h admit F1 test trust=foreign
         2160h agent A2 on=foreign/self-hosted
         2160h assign job-6 agent-2
         2160h made L6 app e  -> ! untrusted runs and self-hosted runner jobs cannot create releases",
        live("1s", 4, "digest=a")
    ));
    let kept = stage.state.all_releases().map(|it| &it.definition.digest[7..8]);
    assert_eq!(Vec::from_iter(kept), ["a", "c", "d"]);
}

#[test]
fn redeploying_keeps_the_live_time_and_the_rollback_target() {
    let mut stage = released();
    stage.execute(&live("1s", 4, "digest=a"));
    (5..10).for_each(|at| stage.execute(&live(&format!("{}h", at * 24), at, "digest=b")));
    stage.execute(
        "216h show live staging  -> a b [b live]
         216h admit P1 ship(to=production,digest=b) trust=trusted by=ci
         216h show queue         -> job-10",
    );
}

#[test]
fn rollback_obeys_ref_rules_and_release_names_cannot_mimic_ids() {
    released().execute(&format!(
        "{} \n {}
         3s environment staging refs=stable
         4s admit R6 ship(to=staging,rolls,digest=a,back=boss) trust=trusted by=ci
         4s show job-6           -> failure config
         5s admit R7 test trust=own
         5s assign job-7 agent-1
         5s made L6 release-1 x  -> ! `release-1` looks like a release id (`release-N`); choose another name",
        live("1s", 4, "digest=a"), live("2s", 5, "digest=b"),
    ));
}

#[test]
fn rollback_marks_skipped_releases_and_matrix_rollouts_need_separate_environments() {
    released().execute(&format!(
        "{} \n {} \n {} \n {}
         4s show live staging  -> a b(returned) c(returned) a [a live]
         5s admit R8 ship/0(to=staging,rolls,digest=b) ship/1(to=staging,rolls,digest=b) trust=trusted by=ci
         5s show job-9         -> failure config",
        live("1s", 4, "digest=a"), live("2s", 5, "digest=b"), live("3s", 6, "digest=c"), live("4s", 7, "digest=a,back=ci"),
    ));
}

#[test]
fn rollback_is_not_undone_by_an_earlier_request() {
    for (rolls, before) in
        [("rolls,", "live"), ("", "live"), ("rolls,", "shifting"), ("", "shifting")]
    {
        let end = if before == "live" { "success" } else { "failure user" };
        let phases =
            if rolls.is_empty() { "" } else { "4s phase L6 0 observing \n 4s phase L6 1 live" };
        released().execute(&format!(
            "{} \n {}
             3s admit R6 ship(to=staging,rolls,digest=b,order=ci) trust=trusted by=ci
             3s admit R7 ship(to=staging,{rolls}digest=a,back=ci) trust=trusted by=ci
             3s complete L5 {end}
             3s show queue  -> job-7
             4s assign job-7 agent-1
             {phases}
             4s complete L6 success
             4s show job-6  -> cancelled cancelled
             5s admit R8 ship(to=staging,rolls,digest=b,order=ci) trust=trusted by=ci
             5s show queue  -> job-8",
            live("1s", 4, "digest=a"),
            roll("2s", 5, "digest=b", before),
        ));
    }
}

#[test]
fn rollback_is_not_undone_by_a_run_already_in_progress() {
    released().execute(&format!(
        "{} \n {}
         3s admit R6 test(needed) trust=trusted by=ci
         3s cancel run-6 C1
         3s retry run-6 T1
         4s admit R7 ship(to=staging,digest=a,back=ci) trust=trusted by=ci
         4s assign job-7 agent-1
         4s complete L6 success
         5s extend run-6 ship(to=staging,rolls,digest=b,order=ci) r=2
         5s show why job-8  -> the release was rolled back in this environment after the run started; run `stead retry` to deploy it again
         6s force run-6 C2
         7s retry run-6 T2
         7s show queue      -> job-6 job-8",
        live("1s", 4, "digest=a"),
        live("2s", 5, "digest=b"),
    ));
}

#[test]
fn restore_never_reuses_release_or_request_numbers() {
    let mut stage = released();
    stage.execute("1s restore");
    let ledger = stage.state.deploy_counters();
    assert_eq!((ledger.releases, ledger.requests), (3 + crate::RUNS_GAP, crate::RUNS_GAP));
}

#[test]
fn restore_stops_all_rollouts_and_requests() {
    released().execute(&format!(
        "{}
         1s admit P1 ship(to=production,digest=a) trust=trusted by=ci
         2s restore
         2s show live staging  -> [a stuck]
         2s show job-5         -> cancelled cancelled
         3s environment staging approvals=1 of=ada
         3s remove-project p   -> ! the approvers of environment `staging` must approve its removal first; request that with `stead environment remove staging --project p`",
        roll("1s", 4, "digest=a", "checking"),
    ));
}

#[test]
fn run_from_before_a_restore_deploys_only_after_a_retry() {
    released().execute(
        "1s admit R4 test(needed) more trust=trusted by=ci
         1s admit R5 ship(to=staging,digest=a) trust=trusted by=ci
         1s assign job-5 agent-1
         2s restore
         2s show job-5         -> cancelled cancelled
         3s extend run-4 ship(to=staging,digest=b)
         3s show why job-10000000006 -> the farm was restored from a backup; resolve any stuck rollout, then run `stead retry` to request the deployment again
         4s force run-4 C1
         5s retry run-4 T1
         5s show queue         -> job-4 job-10000000006",
    );
}

#[test]
fn release_with_a_revoked_voucher_is_usable_only_for_rollback() {
    released().execute(&format!(
        "{} \n {}
         3s grant ci * run
         3s grant other * run vouch
         4s admit R6 ship(to=staging,digest=c) trust=trusted by=other
         4s show job-6  -> failure config
         5s admit R7 ship(to=staging,digest=a,back=other) trust=trusted by=other
         5s show queue  -> job-7",
        live("1s", 4, "digest=a"),
        live("2s", 5, "digest=b"),
    ));
}

#[test]
fn trusted_redeploy_does_not_extend_an_earlier_history_entry() {
    released().execute(&format!(
        "{} \n {} \n {}
         2h admit P1 ship(to=production,digest=a) trust=trusted by=ci
         2h show wait job-7 agent-1  -> request-4 to deploy to `production`: the release has not yet been live in `staging` for 10m00s",
        live("1s", 4, "digest=a"),
        live("1m", 5, "digest=b").replace("trust=trusted", "trust=own"),
        live("2h", 6, "digest=b"),
    ));
}

#[test]
fn redeploying_the_live_release_cancels_earlier_requests_for_older_releases() {
    released().execute(&format!(
        "{}
         2s environment staging approvals=1 of=ada
         3s admit R5 ship(to=staging,digest=a,order=ci) trust=trusted by=ci
         4s admit R6 ship(to=staging,digest=b,order=ci) trust=trusted by=ci
         5s approve 3 by=ada
         5s assign job-6 agent-1
         5s complete L5 success
         5s show job-5  -> cancelled cancelled",
        live("1s", 4, "digest=b"),
    ));
}

#[test]
fn stuck_rollout_rolls_back_to_the_live_release_unless_leaving_it() {
    for (flags, want) in [("digest=a,order=ci", "b"), ("digest=a,back=ci", "a")] {
        let mut stage = released();
        stage.execute(&format!(
            "{} \n {} \n {}
             3s complete L6 failure user
             3s show live staging  -> a b [a stuck]",
            live("1s", 4, "digest=a"),
            live("2s", 5, "digest=b"),
            roll("3s", 6, flags, "shifting"),
        ));
        assert_eq!(rollback_target(&stage), want);
    }
}

#[test]
fn adopted_digest_keeps_its_release_number() {
    let mut stage = released();
    stage.execute(&format!(
        "{} \n {} \n {}
         3s show live staging  -> a b a [c returned]",
        live("1s", 4, "digest=a"),
        live("2s", 5, "digest=b"),
        roll("3s", 6, "digest=c", "returned old=a"),
    ));
    let project = stage.state.projects().next().expect("there is one").id;
    let history = &stage.state.target(project, "staging", "app").expect("it is there").history;
    assert_eq!(Vec::from_iter(history.iter().map(|it| it.release)), [1, 2, 1]);
}

#[test]
fn stuck_rollback_of_a_stuck_rollout_keeps_its_target() {
    let mut stage = released();
    stage.execute(&format!(
        "{} \n {} \n {} \n 3s complete L6 failure user \n {}
         4s complete L7 failure user
         4s show live staging  -> a b [b stuck]",
        live("1s", 4, "digest=a"),
        live("2s", 5, "digest=b"),
        roll("3s", 6, "digest=c", "shifting"),
        roll("4s", 7, "digest=b,back=ci", "shifting"),
    ));
    assert_eq!(rollback_target(&stage), "b");
}

pub(crate) fn rollback_target(Stage { state, .. }: &Stage) -> &str {
    let project = state.projects().next().expect("there is one").id;
    let back = state.target(project, "staging", "app").and_then(|it| it.rollback_target());
    &back.expect("there is one").digest[7..8]
}
