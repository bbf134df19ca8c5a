//! Tests deployment approvals through the CLI. The tests of `steading-core` cover each individual
//! reason for rejecting an approval.

use serde_json::Value;

use super::{BUILD, DEPLOY, Shop, now_ms, within_budget};

const SHIP: &str = r#"
      - uses: steading/release/download
        with: {path: got}
      - uses: steading/rollout
        with:
          shift: echo "$(cat got/version) $WEIGHT ${{ vars.PLACE }} ${#KEY} ${EPOCHREALTIME/./}" >> DIR/shifts
        env: {KEY: '${{ secrets.KEY }}'}"#;

const ENVIRONMENTS: &str = "
- {name: staging, workflow: .github/workflows/deploy.yml}
- name: production
  refs: [main]
  after: {staging: 0s}
  jobs: [build]
  approvals: {count: 2, of: [ada, bo, cy]}
  workflow: .github/workflows/deploy.yml";

/// Starts a farm with a protected production environment and `v1` live in staging. Returns the farm
/// and the digest of `v1`.
fn guarded(coordinators: usize) -> (Shop, String) {
    let shop = Shop::start(coordinators, 2);
    for name in ["ada", "bo", "cy"] {
        shop.log_in(name);
        shop.stead("root", &format!("person add {name} --cert {name}"));
    }
    shop.farm.farm().shared_file("shifts");
    shop.write(
        "source/.github/workflows/build.yml",
        &format!("{BUILD}\n      - run: test -z '${{{{ secrets.KEY }}}}'"),
    );
    shop.write("source/.github/workflows/deploy.yml", &format!("{DEPLOY}{SHIP}"));
    shop.write("environments.yml", ENVIRONMENTS);
    shop.write("key", "of production");
    shop.stead("root", "environment apply environments.yml");
    shop.stead("root", "secret set KEY --from-file key --environment production");
    shop.stead("root", "variable set PLACE anywhere");
    shop.stead("root", "variable set PLACE paris --environment production");
    let digest = shop.release("v1");
    shop.stead("ci", &format!("promote {digest} staging --wait"));
    (shop, digest)
}

/// Waits until the run is waiting for approvals.
fn wait_for_approval_request(shop: &Shop, run: &str) {
    shop.until("its request", || shop.stead("ci", &format!("explain {run}")).contains("approvals"));
}

#[test]
fn two_persons_say_yes_to_one_digest_and_only_then_a_job_has_productions_secrets() {
    let (mut shop, digest) = guarded(3);
    let run = shop.start_deployment("ada", &format!("promote {} production", &digest[..19]));
    wait_for_approval_request(&shop, &run);
    shop.refused("ada", &format!("approve {run} --yes"), "another approver must approve it");
    shop.refused("root", &format!("approve {run} --yes"), "is not an approver");
    shop.refused("bo", &format!("approve {run}"), "not confirmed, so nothing was changed");
    shop.refused(
        "bo",
        &format!("approve {run} --digest sha256:0000000000"),
        "does not match the given --digest",
    );
    assert!(
        shop.stead("bo", &format!("approve {run} --digest {digest}"))
            .contains("1 of 2 required approvals")
    );

    // Approvals and secrets are replicated, so they survive the loss of the leader.
    let leader = shop.farm.leader();
    shop.farm.kill_9(leader);
    shop.stead("ci", "submit --wait source/.github/workflows/build.yml");
    let asked = now_ms();
    shop.stead("cy", &format!("approve {run} --digest {digest}"));
    shop.wait_for_run(&run, true);
    let shifts = shop.read("shifts");
    let (said, times): (Vec<_>, Vec<_>) =
        shifts.lines().map(|it| it.rsplit_once(' ').unwrap()).unzip();
    assert_eq!(said, ["v1 0 anywhere 0", "v1 100 anywhere 0", "v1 0 paris 13", "v1 100 paris 13"]);
    within_budget(
        "from `stead approve` to the first shift",
        times[2].parse::<u64>().unwrap() / 1_000 - asked,
        1_000,
    );

    let trail = shop.stead("root", "audit --seal");
    let records =
        Vec::from_iter(trail.lines().map(|it| serde_json::from_str::<Value>(it).unwrap()));
    let begun = records.iter().rfind(|it| it["what"] == "request.begun").unwrap().to_string();
    assert!(begun.contains("`bo`, `cy`") && begun.contains(&digest), "{begun}");
    assert!(trail.contains("refused") && !trail.contains("of production"), "{trail}");
    shop.refused("bo", "audit", "admin");
}

#[test]
fn rule_changes_need_approval_and_audit_tampering_is_detected() {
    let (shop, digest) = guarded(1);
    let run = shop.start_deployment("ci", &format!("promote {digest} production"));
    wait_for_approval_request(&shop, &run);
    shop.write("lower.yml", "{name: production, workflow: .github/workflows/deploy.yml}");
    assert!(
        shop.stead("root", "environment apply lower.yml")
            .contains("request-3 proposes this change")
    );
    shop.stead("ada", "approve request-3 --yes");
    shop.stead("root", &format!("approve {run} --yes --emergency outage"));
    shop.wait_for_run(&run, true);

    let next = shop.start_deployment("ci", &format!("promote {} production", shop.release("v2")));
    wait_for_approval_request(&shop, &next);
    let why = shop.stead("ci", &format!("explain {next}"));
    assert!(why.contains("not been live in `staging`") && why.contains("--sign-off"), "{why}");
    shop.stead("bo", "approve request-2 --sign-off --yes");
    shop.stead("bo", "approve request-3 --yes");
    assert!(
        shop.wait_for_run(&next, false).contains("the rules of environment `production` changed")
    );

    let whole = shop.stead("root", "audit --seal");
    assert!(whole.contains("request.emergency") && whole.contains("outage"), "{whole}");
    let all = crate::pools::files(&shop.path("origin"));
    let segment = all.iter().find(|it| it.to_string_lossy().contains("/audit/")).unwrap();
    let mut bytes = std::fs::read(segment).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    shop.refused("root", "audit", "was modified");
}
