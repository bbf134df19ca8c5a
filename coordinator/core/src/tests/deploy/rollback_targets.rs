//! Tests of the live release and the rollback target after deployments without a rollout, retries,
//! cancellations and manual resolution.

use super::rollouts::{live, released, roll, rollback_target};
use crate::testkit::Stage;

/// A farm in which jobs 4 and 5 have made `a` and then `b` live in staging.
pub(crate) fn two_live() -> Stage {
    let mut stage = released();
    stage.execute(&format!("{} \n {}", live("1s", 4, "digest=a"), live("2s", 5, "digest=b")));
    stage
}

#[test]
fn stuck_rollback_can_be_settled_manually_but_not_retried() {
    let stuck = roll("3s", 6, "digest=a,back=ci", "shifting") + "\n 3s complete L6 failure user";
    two_live().execute(&format!(
        "{stuck}
         4s settle 3 new by=ci
         4s show live staging  -> a b(returned) a [a live]"
    ));
    two_live().execute(&format!(
        "{stuck}
         4s retry run-6 T1
         4s show why job-6  -> a rollback cannot be retried; run `stead rollback staging --to app@sha256:aaaaaaaa`"
    ));
}

#[test]
fn jobs_before_and_after_a_rollout_do_not_make_its_release_live() {
    two_live().execute(
        "3s admit R6 more migrate(needed,to=staging,digest=c) seed(needed,to=staging,digest=c) trust=trusted by=ci
         3s assign job-6 agent-1
         3s complete L6 success
         3s assign job-7 agent-1
         4s complete L7 success
         4s extend run-6 seen=2 ship(to=staging,rolls,digest=c) tidy(to=staging,digest=c)
         4s show live staging  -> a b
         5s assign job-8 agent-1
         5s phase L8 0 observing
         5s phase L8 1 returned
         5s complete L8 failure user
         6s assign job-9 agent-1
         6s complete L9 success
         6s show live staging  -> a b [c returned]",
    );
}

#[test]
fn auxiliary_job_changes_no_history_even_in_a_rollback() {
    two_live().execute(&format!(
        "{}
         3s complete L6 failure user
         4s admit R7 migrate(to=staging,digest=b,beside,back=ci) trust=trusted by=ci
         4s assign job-7 agent-1
         4s complete L7 success
         4s show live staging  -> a b [c stuck]",
        roll("3s", 6, "digest=c", "shifting"),
    ));
}

#[test]
fn release_that_was_already_live_stays_live_when_a_rollout_is_requested() {
    two_live().execute(
        "3s admit R6 more migrate(needed,to=staging,digest=b) trust=trusted by=ci
         3s assign job-6 agent-1
         4s complete L6 success
         4s extend run-6 seen=1 ship(to=staging,rolls,digest=b)
         4s show live staging  -> a b",
    );
}

#[test]
fn failed_deployment_without_a_rollout_rolls_back_to_the_live_release() {
    // In the second case, the failed job had the release that was already live.
    for (digest, want) in [("c", "b"), ("b", "a")] {
        let mut stage = two_live();
        stage.execute(&format!(
            "3s admit R6 ship(to=staging,digest={digest}) trust=trusted by=ci
             3s assign job-6 agent-1
             4s complete L6 failure user"
        ));
        assert_eq!(rollback_target(&stage), want);
        stage.execute(
            "5s admit R7 ship(to=staging,digest=b,order=ci) trust=trusted by=ci
             5s assign job-7 agent-1
             5s complete L7 success",
        );
        assert_eq!(rollback_target(&stage), "a");
    }
}

#[test]
fn cancelled_promotion_does_not_mark_its_release_as_rolled_back() {
    two_live().execute(&format!(
        "{}
         3s cancel run-6 C1
         3s phase L6 2 returned
         3s show live staging  -> a b [a returned]",
        roll("3s", 6, "digest=a,order=ci", "checking"),
    ));
}

#[test]
fn retry_for_another_job_does_not_undo_a_rollback() {
    let mut stage = released();
    stage.execute(&format!(
        "{}
         2s admit R5 ship(to=staging,digest=b) other trust=trusted by=ci
         2s assign job-5 agent-1 job-6 agent-1
         2s complete L5 success
         2s complete L6 failure user
         3s admit R6 ship(to=staging,digest=a,back=ci) trust=trusted by=ci
         3s assign job-7 agent-1
         3s complete L7 success
         4s retry run-5 T1 ship
         4s extend run-5 r=1 ship(to=staging,digest=b)
         4s show why job-8  -> the release was rolled back in this environment after the run started; run `stead promote` to deploy it again",
        live("1s", 4, "digest=a"),
    ));
}

#[test]
fn retry_results_count_only_for_a_rebuilt_release() {
    let mut stage = released();
    stage.execute(
        "1s admit R4 test pack trust=trusted by=ci
         1s assign job-4 agent-1 job-5 agent-1
         1s complete L4 failure user
         1s made L5 app d
         1s complete L5 success
         2s admit R5 test trust=trusted by=ci
         2s assign job-6 agent-1
         2s made L6 app e
         2s complete L6 success
         3s retry run-4 T1 pack
         3s assign job-4 agent-1
         3s complete L7 success",
    );
    let project = stage.state.projects().next().expect("there is one").id;
    let find = |stage: &Stage, named: &str| {
        stage.state.find_release(project, None, named).expect(named).1.clone()
    };
    assert!(!stage.state.has_passed(&find(&stage, "sha256:dddddddd"), "test"));
    stage.execute("4s extend run-4 r=1 pack \n 4s assign job-7 agent-1 \n 4s made L8 app d");
    assert!(stage.state.has_passed(&find(&stage, "sha256:dddddddd"), "test"));
    assert_eq!(stage.state.releases(project).count(), 5, "it is the same one");
    assert_eq!(find(&stage, "app").definition.digest, "sha256:eeeeeeee");
}
