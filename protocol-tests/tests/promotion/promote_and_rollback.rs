//! Tests `stead promote` and `stead rollback` with deployment jobs that need no external platform.

use super::{BUILD, DEPLOY, Shop};

/// Starts a farm that deploys to the environment `live` with the workflow `deploy`. Also returns
/// the digests of three releases.
fn shop(deploy: &str) -> (Shop, [String; 3]) {
    let shop = Shop::start(1, 2);
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.write("source/.github/workflows/deploy.yml", deploy);
    shop.farm.farm().shared_file("calls");
    shop.environments(&["live"], "deploy.yml");
    let digests = ["v1", "v2", "v3"].map(|it| shop.release(it));
    (shop, digests)
}

#[test]
fn no_rollback_skips_what_is_live_for_a_deploy_that_is_under_way() {
    let step = "cat version >> DIR/calls; while grep -q v3 version; do sleep 0.05; done";
    let (shop, digests) = shop(&format!("{DEPLOY}\n      - run: {step}"));
    let promote = |at: usize| shop.start_deployment("ci", &format!("promote {} live", digests[at]));
    shop.wait_for_run(&promote(0), true);
    shop.wait_for_run(&promote(1), true);
    let bad = promote(2);
    shop.until("it deploys", || shop.read("calls").ends_with("v3"));
    shop.refused("ci", "rollback live", &format!("{bad} is currently deploying to `live`"));
    shop.stead("ci", &format!("cancel {bad}"));
    shop.wait_for_run(&bad, false);
    shop.wait_for_run(&shop.start_deployment("ci", "rollback live"), true);
    assert_eq!(shop.read("calls"), "v1v2v3v2");
}

#[test]
fn retry_after_going_live_repeats_only_the_finish_command() {
    let steps = "
      - uses: steading/rollout
        with: {shift: echo shift >> DIR/calls, finish: echo finish >> DIR/calls, for: 0s}
      - run: test $(grep -c finish DIR/calls) = 2";
    let (shop, digests) = shop(&(DEPLOY.replace("{release: '", "{retry: 1, release: '") + steps));
    shop.wait_for_run(&shop.start_deployment("ci", &format!("promote {} live", digests[0])), true);
    assert_eq!(shop.read("calls"), "shift\nshift\nfinish\nfinish\n");
}

#[test]
fn a_migration_does_not_make_a_release_live_whose_rollout_is_skipped() {
    let shop = Shop::start(1, 1);
    let rollout = "
  rollout:
    needs: deploy
    if: inputs.environment == 'live'
    runs-on: ubuntu-latest
    environment: ${{ inputs.environment }}
    x-steading: {release: '${{ inputs.release }}'}
    steps: [{uses: steading/rollout, with: {shift: 'true'}}]";
    shop.write("source/.github/workflows/build.yml", BUILD);
    shop.write("source/.github/workflows/deploy.yml", &format!("{DEPLOY}{rollout}"));
    shop.environments(&["held", "live"], "deploy.yml");
    let digest = shop.release("v1");
    for (environment, live) in [("held", ""), ("live", &*digest)] {
        shop.stead("ci", &format!("promote shop {environment} --wait"));
        assert_eq!(shop.live_state(environment).0, live, "{environment}");
    }
}
