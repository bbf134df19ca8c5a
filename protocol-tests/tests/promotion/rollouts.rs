//! Tests each failure case in the table in `ops/docs/rollouts.md`. The tests send requests through
//! HAProxy to see which version really serves traffic.

use nix::sys::signal::Signal;
use steading_protocol_tests::job_isolation::{JOB_PROCESS, host_pid};
use steading_protocol_tests::job_workloads::number;
use steading_protocol_tests::test_farm::process_state;

use super::haproxy::Proxy;
use super::{Shop, now_ms, within_budget};

/// Deploys `v1` to all `environments`. With no previous version to share traffic with, the rollout
/// checks `v1` at 0% and then goes straight to 100%.
fn first(shop: &Shop, proxy: &Proxy, environments: &[&str]) {
    let runs = Vec::from_iter(environments.iter().map(|it| promote(shop, proxy, "v1", it)));
    for (run, environment) in runs.iter().zip(environments) {
        shop.wait_for_run(run, true);
        assert_eq!(words(shop, environment), "shifting-0 shifting-100");
    }
    shop.write("calls", "");
}

fn promote(shop: &Shop, proxy: &Proxy, version: &str, environment: &str) -> String {
    shop.start_deployment("ci", &format!("promote {} {environment}", proxy.digests[version]))
}

fn words(shop: &Shop, environment: &str) -> String {
    Vec::from_iter(shop.calls(environment).into_iter().map(|it| it.0)).join(" ")
}

/// Asserts that `version` gets all traffic, that the farm records it as live, and that the latest
/// rollout ended in `phase`.
#[track_caller]
fn assert_live(shop: &Shop, proxy: &Proxy, environment: &str, (version, phase): (&str, &str)) {
    let row = (proxy.digests.get(version).cloned().unwrap_or_default(), phase.to_owned());
    assert_eq!(
        (proxy.serves(environment), shop.live_state(environment)),
        (format!("{version} 100"), row),
        "{environment}"
    );
}

#[test]
fn failed_or_cancelled_rollout_rolls_back() {
    // Columns: environment, line injected into the scripts, version to roll out, expected calls,
    // expected message.
    let rows = [
        (
            "probes",
            "",
            "bad",
            "shifting-10 failed failed returning-0",
            "2 probes in a row failed at 10%",
        ),
        (
            "flaps",
            r#"if [ $verb = check ]; then echo >> count; (( $(wc -l < count) % 2 )) || exit 1; fi"#,
            "v2",
            "shifting-10 shifting-50 returning-0",
            "3 of the last 10 probes failed",
        ),
        (
            "shift-fails",
            "[ $verb$WEIGHT != shift50 ] || exit 3",
            "v2",
            "shifting-10 shifting-50 returning-0",
            "`shift`",
        ),
        (
            "ignores",
            "[ $verb$WEIGHT != shift50 ] || exit 0",
            "v2",
            "shifting-10 shifting-50 returning-0",
            "differs from the requested traffic",
        ),
    ];
    let all = ["probes", "flaps", "shift-fails", "ignores", "cancelled", "empty"];
    let Some((shop, proxy)) = Proxy::start(1, 5, &all) else { return };
    first(&shop, &proxy, &all[..5]);
    for (environment, line, version, calls, why) in rows {
        shop.write(&format!("{environment}.sh"), line);
        let log = shop.wait_for_run(&promote(&shop, &proxy, version, environment), false);
        assert!(
            log.contains(why) && words(&shop, environment) == calls,
            "{}\n{log}",
            words(&shop, environment)
        );
        assert_live(&shop, &proxy, environment, ("v1", "returned"));
        if let [(_, shifted), _, (_, failed), (_, returns)] = shop.calls(environment)[..] {
            within_budget("from the second failed probe to the return", returns - failed, 1_000);
            within_budget(
                "from the first shift until the proxy was seen to be back",
                now_ms() - shifted,
                60_000,
            );
        }
    }

    shop.write("cancelled.sh", "[ $verb$WEIGHT != check50 ] || hold");
    let run = promote(&shop, &proxy, "v2", "cancelled");
    shop.wait_until_held("cancelled", 1);
    assert_eq!(proxy.serves("cancelled"), "v1 50, v2 50");
    shop.stead("ci", &format!("cancel {run}"));
    shop.wait_for_run(&run, false);
    assert_live(&shop, &proxy, "cancelled", ("v1", "returned"));

    shop.wait_for_run(&promote(&shop, &proxy, "bad", "empty"), false);
    assert_eq!(words(&shop, "empty"), "shifting-0 failed failed returning-0");
    assert_live(&shop, &proxy, "empty", ("nobody", "returned"));
}

#[test]
fn rollout_stops_for_an_operator_on_drift_or_impossible_rollback() {
    let all = ["stuck", "one-way", "drifted", "adopts"];
    let Some((shop, proxy)) = Proxy::start(1, 4, &all) else { return };
    first(&shop, &proxy, &all);

    shop.write("stuck.sh", "[ $verb$PHASE != shiftreturning ] || exit 1");
    let log = shop.wait_for_run(&promote(&shop, &proxy, "bad", "stuck"), false);
    assert!(words(&shop, "stuck").ends_with("failed returning-0 returning-0 returning-0"));
    assert_eq!((&*proxy.serves("stuck"), &*shop.live_state("stuck").1), ("bad 10, v1 90", "stuck"));
    let next = promote(&shop, &proxy, "v2", "stuck");
    let why = "is stuck (see `stead environment show stuck --project default`";
    shop.until("it waits", || shop.stead("ci", &format!("explain {next} --json")).contains(why));
    shop.refused("root", "status", "a rollout is stuck; see `stead environment show stuck ");
    // The printed manual rollback command must work without changes.
    let rollout = shop.json("environment show stuck")["targets"][0]["rollout"].take();
    let by_hand = rollout["by_hand"].as_str().unwrap();
    assert!(
        log.contains(by_hand) && shop.stead("root", "audit").contains("rollout.stuck"),
        "{log}"
    );
    shop.write("stuck.sh", "");
    super::expect_success(
        std::process::Command::new("bash").args(["-c", by_hand]).current_dir(shop.path("source")),
    );
    assert_eq!(proxy.serves("stuck"), "v1 100");
    shop.stead("ci", &format!("environment settle request-{} --serves old", rollout["request"]));
    shop.wait_for_run(&next, true);
    assert_live(&shop, &proxy, "stuck", ("v2", "live"));

    shop.environments(&["one-way"], "one-way.yml");
    shop.wait_for_run(&promote(&shop, &proxy, "v2", "one-way"), true);
    shop.refused("ci", "rollback one-way", "was deployed with `returns: false`");
    shop.wait_for_run(&promote(&shop, &proxy, "bad", "one-way"), false);
    assert_eq!(
        (&*proxy.serves("one-way"), &*shop.live_state("one-way").1),
        ("bad 10, v2 90", "stuck")
    );

    for environment in ["drifted", "adopts"] {
        [("v1", 0), ("v2", 100)].iter().for_each(|it| proxy.set(environment, it.0, it.1));
        shop.wait_for_run(&promote(&shop, &proxy, "bad", environment), false);
        assert_eq!(proxy.serves(environment), "v2 100");
    }
    assert_eq!((&*words(&shop, "drifted"), &*shop.live_state("drifted").1), ("", "stopped"));
    assert_eq!(words(&shop, "adopts"), "shifting-10 failed failed returning-0");
    assert_live(&shop, &proxy, "adopts", ("v2", "returned"));

    // Promoting the live release only checks it again. If the check fails, no version exists to
    // roll back to.
    shop.write("calls", "");
    shop.write("adopts.sh", "[ $verb != check ] || exit 1");
    shop.wait_for_run(&promote(&shop, &proxy, "v2", "adopts"), false);
    assert_eq!(words(&shop, "adopts"), "shifting-100");
    assert_live(&shop, &proxy, "adopts", ("v2", "stopped"));
}

#[test]
fn rollouts_are_serialized_and_rollbacks_overtake_queued_builds() {
    let Some((shop, proxy)) = Proxy::start(1, 2, &["live"]) else { return };
    first(&shop, &proxy, &["live"]);
    shop.write("live.sh", "[ $verb$WEIGHT != shift10 ] || hold");
    let slow = promote(&shop, &proxy, "bad", "live");
    shop.wait_until_held("live", 1);
    shop.refused("ci", "rollback live", &format!("`stead cancel {slow} --context ci.json`"));
    let waits = promote(&shop, &proxy, "v1", "live");
    shop.until("it waits", || shop.stead("ci", &format!("explain {waits}")).contains("request-2"));
    shop.stead("ci", &format!("cancel {waits}"));
    shop.write("live.sh", "");
    shop.wait_for_run(
        &shop.start_deployment("ci", &format!("promote {} live --supersede", proxy.digests["v2"])),
        true,
    );
    shop.wait_for_run(&slow, false);
    assert_eq!(
        words(&shop, "live"),
        "shifting-10 held returning-0 shifting-10 shifting-50 shifting-100"
    );

    // One build runs beside the rollout while all other builds are queued.
    shop.write("calls", "");
    shop.write("live.sh", "[ $verb$WEIGHT != shift10 ] || hold");
    let run = promote(&shop, &proxy, "bad", "live");
    shop.wait_until_held("live", 1);
    let legs = Vec::from_iter((0..250).map(|it| it.to_string())).join(", ");
    let script = "echo live build 0 >> DIR/calls; until mv DIR/turns/one DIR/turns/taken; do sleep 0.05; done 2> /dev/null";
    shop.write("builds/ci.yml", &format!(
        "on: push\njobs:\n  it:\n    runs-on: ubuntu-latest\n    strategy: {{matrix: {{leg: [{legs}]}}}}\n    steps: [run: '{script}']"));
    let builds = number("STEADING_WAITING", 250).div_ceil(250);
    for _ in 0..builds {
        shop.stead("ci", "submit builds/ci.yml");
    }
    shop.until("a build", || words(&shop, "live").ends_with("build"));
    shop.farm.farm().shared_file("go-live");
    shop.wait_for_run(&run, false);
    let calls = shop.calls("live");
    let at = |what| calls.iter().rfind(|it| it.0 == what).unwrap().1;
    within_budget(
        &format!("a return among {} builds", builds * 250),
        at("returning-0") - at("failed"),
        1_000,
    );
    assert_live(&shop, &proxy, "live", ("v2", "returned"));

    // A rollback gets the next free slot, ahead of the queued builds.
    shop.until("two builds", || words(&shop, "live").matches("build").count() == 2);
    shop.refused(
        "ci",
        &format!("rollback live --to {}", proxy.digests["bad"]),
        "no matching release was previously live",
    );
    let run = shop.start_deployment("ci", "rollback live");
    shop.until("its request", || {
        shop.json("environment show live")["requests"][0]["stage"] == "queued"
    });
    shop.write("turns.new/one", "");
    super::expect_success(
        std::process::Command::new("chmod").arg("777").arg(shop.path("turns.new")),
    );
    std::fs::rename(shop.path("turns.new"), shop.path("turns")).unwrap();
    shop.wait_for_run(&run, true);
    assert!(
        words(&shop, "live").contains("returning-0 build shifting-100"),
        "{}",
        words(&shop, "live")
    );
    assert_live(&shop, &proxy, "live", ("v1", "live"));
}

/// One rollout per phase. Columns: environment (named after the phase), the script call that
/// blocks, version to roll out, traffic split while blocked.
const PHASES: [(&str, &str, &str, &str); 5] = [
    ("shifting", "shiftshifting50", "v2", "v1 90, v2 10"),
    ("checking", "checkchecking50", "v2", "v1 50, v2 50"),
    ("watching", "checkwatching100", "v2", "v2 100"),
    ("returning", "shiftreturning0", "bad", "bad 10, v1 90"),
    // This phase comes last, because an `observe` call times out after 30 s.
    ("observing", "observeobserving0", "v2", "v1 100"),
];

/// Blocks one rollout in each phase, calls `happens`, and then checks that every rollout finishes
/// correctly.
fn in_each_phase(
    coordinators: usize,
    happens: impl FnOnce(&mut Shop, &dyn Fn(&Shop)),
) -> Option<Shop> {
    let (mut shop, proxy) = Proxy::start(coordinators, 5, &PHASES.map(|it| it.0))?;
    first(&shop, &proxy, &PHASES.map(|it| it.0));
    let runs = PHASES.map(|(name, at, version, _)| {
        shop.write(&format!("{name}.sh"), &format!("[ $verb$PHASE$WEIGHT != {at} ] || hold"));
        let run = promote(&shop, &proxy, version, name);
        shop.wait_until_held(name, 1);
        run
    });
    let weights_stay =
        |_: &Shop| PHASES.iter().for_each(|it| assert_eq!(proxy.serves(it.0), it.3, "{}", it.0));
    weights_stay(&shop);
    PHASES.iter().for_each(|it| {
        assert_eq!(shop.live_state(it.0), (proxy.digests["v1"].clone(), it.0.to_owned()))
    });
    happens(&mut shop, &weights_stay);
    PHASES.iter().for_each(|it| shop.farm.farm().shared_file(&format!("go-{}", it.0)));
    for ((name, _, version, _), run) in PHASES.iter().zip(runs) {
        shop.wait_for_run(&run, *version == "v2");
        assert_live(
            &shop,
            &proxy,
            name,
            if *version == "v2" { ("v2", "live") } else { ("v1", "returned") },
        );
    }
    Some(shop)
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn the_agent_is_killed_in_each_phase_and_the_next_attempt_does_it_again() {
    let mut other = None;
    let Some(shop) = in_each_phase(1, |shop, weights_stay| {
        shop.farm.agents().remove(0).kill_9();
        let (killed, before) = (now_ms(), PHASES.map(|it| shop.calls(it.0).len()));
        other = Some(shop.farm.start_agent("other", 5, &[]));
        PHASES.iter().for_each(|it| shop.wait_until_held(it.0, 2));
        let again = PHASES.iter().zip(before).map(|(it, at)| shop.calls(it.0)[at].1 - killed);
        within_budget(
            "from the agent's death to the last one's next attempt",
            again.max().unwrap(),
            20_000,
        );
        weights_stay(shop);
    }) else {
        return;
    };
    assert_eq!(
        words(&shop, "checking"),
        "shifting-10 shifting-50 held shifting-50 held shifting-100"
    );
    assert_eq!(
        words(&shop, "returning"),
        "shifting-10 failed failed returning-0 held returning-0 held"
    );
}

#[test]
fn the_leader_is_killed_in_each_phase_and_it_goes_on() {
    let Some(shop) = in_each_phase(3, |shop, weights_stay| {
        let leader = shop.farm.leader();
        shop.farm.kill_9(leader);
        weights_stay(shop);
    }) else {
        return;
    };
    assert_eq!(words(&shop, "shifting"), "shifting-10 shifting-50 held shifting-100");
}

#[test]
fn without_a_majority_the_weights_stay() {
    let Some((shop, proxy)) = Proxy::start(1, 1, &["live"]) else { return };
    first(&shop, &proxy, &["live"]);
    shop.farm.farm().shared_file("pid");
    let script =
        format!("[ $verb$WEIGHT != shift50 ] || {{ echo {JOB_PROCESS} > DIR/pid; hold; }}");
    shop.write("live.sh", &script);
    let run = promote(&shop, &proxy, "v2", "live");
    shop.wait_until_held("live", 1);
    shop.farm.signal(0, Signal::SIGSTOP);
    let pid = host_pid(&shop.read("pid")).unwrap();
    shop.until("frozen", || process_state(pid) == Some('T'));
    shop.farm.farm().shared_file("go-live");
    assert_eq!(proxy.serves("live"), "v1 90, v2 10");
    shop.farm.signal(0, Signal::SIGCONT);
    shop.wait_for_run(&run, true);
    assert_live(&shop, &proxy, "live", ("v2", "live"));
}
