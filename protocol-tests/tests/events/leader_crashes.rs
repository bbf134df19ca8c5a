//! Kills the leader at each step between a webhook delivery and the final commit status. Set
//! `STEADING_KILLS=200` for a longer test.

use std::time::Duration;

use serde_json::Value;

use super::fake_github::FakeGitHub;
use super::{Site, size, workflow};

#[derive(Clone, Copy, Debug, PartialEq)]
enum KillPoint {
    /// A random time after the webhook is sent, without waiting for the response.
    Hook,
    /// Kill the leader while the forge blocks the request that contains this text. The flag is true
    /// to block after handling the request, and false to block before.
    Call(&'static str, bool),
    /// A random time after the farm has fetched the commit, while it is creating the event's runs
    /// one by one.
    Admission,
    /// While the forge blocks the request for the `pending` status. The forge applies that status
    /// late, after the next leader has reported the final status.
    Overtaken,
}

const STEPS: [KillPoint; 10] = [
    KillPoint::Hook,
    KillPoint::Call("GET /api/v3/repositories/", false),
    KillPoint::Call("info/refs", false),
    KillPoint::Admission,
    KillPoint::Call("\"pending\"", false),
    KillPoint::Call("\"pending\"", true),
    KillPoint::Overtaken,
    KillPoint::Admission,
    KillPoint::Call("\"success\"", false),
    KillPoint::Call("\"success\"", true),
];

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn push_runs_once_and_gets_its_final_status_despite_leader_crashes() {
    let (kills, seed) =
        (size("STEADING_KILLS", 10), size("STEADING_SEED", u64::from(std::process::id())));
    println!("STEADING_SEED={seed}");
    // The farm resends the final status after 10 s. The delayed `pending` status must arrive before
    // that, even on a busy machine.
    let mut site = Site::with_status_in_doubt_ms(3, 10_000);
    let it = workflow("push", &site.gate("$GITHUB_SHA"));
    let hub = FakeGitHub::start(&site, &[("one.yml", &it), ("two.yml", &it)], "");
    let mut commits = Vec::new();
    for (round, at) in (0..kills).zip(STEPS.iter().cycle()) {
        let share = (seed + round).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 54;
        let payload = hub.commit("main", &format!("{round} {at:?}"), &[]);
        let commit = payload["after"].as_str().unwrap().to_owned();
        run_round(&mut site, &hub, (*at, share as u32), &payload, &commit);
        commits.push(commit);
    }
    let last = hub.push("main", "The last one", &[]);
    site.open(&last);
    hub.status(&site, &last, "two.yml", "success");
    let (runs, events) = (site.runs(), site.events());
    for commit in &commits {
        for context in ["one.yml", "two.yml"] {
            hub.status(&site, commit, context, "success");
            let mut links: Vec<Value> =
                hub.statuses(commit, context).iter().map(|it| it["target_url"].clone()).collect();
            links.dedup();
            assert_eq!(links.len(), 1, "{commit} {context}: {links:?}");
        }
        assert_eq!(events.iter().filter(|it| it["commit"] == **commit).count(), 1, "{commit}");
    }
    assert_eq!(runs.len() as u64, 2 * (kills + 1), "{runs:#?}");
    let statuses = hub.state.lock().statuses.len();
    println!(
        "{kills} kills: {} runs of two workflows, each with `success` last; {statuses} statuses",
        runs.len() - 2
    );
}

#[test]
fn pending_event_survives_garbage_collection() {
    let mut site = Site::start(1);
    let hub = FakeGitHub::start(&site, &[("one.yml", &workflow("push", "true"))], "");
    let payload = hub.commit("main", "One", &[]);
    let commit = payload["after"].as_str().unwrap();
    hub.state.lock().trap = Some(("GET /api/v3/repositories/", false));
    assert!(hub.deliver("push", &payload).starts_with("202"));
    site.until("the forge to hold it up", || *hub.holds.borrow());
    crate::cache::farm_wide::garbage_collection::collect(&site.farm);
    site.restart(0);
    hub.holds.send_replace(false);
    hub.status(&site, commit, "one.yml", "success");
}

/// Delivers one push and kills the leader at `at`. `share` is the delay before the kill, in
/// 1,024ths of the step's time window.
fn run_round(
    site: &mut Site,
    hub: &FakeGitHub,
    (at, share): (KillPoint, u32),
    payload: &Value,
    commit: &str,
) {
    // Restrict the trap to this commit, because a new leader may resend the previous round's
    // statuses.
    hub.state.lock().trap = match at {
        KillPoint::Hook => None,
        KillPoint::Call(words, after) => Some((words, after)),
        KillPoint::Admission => Some(("command=fetch", true)),
        KillPoint::Overtaken => Some(("\"pending\"", false)),
    };
    commit.clone_into(&mut hub.state.lock().trapped_commit);
    if matches!(at, KillPoint::Call("\"success\"", _)) {
        site.open(commit);
    }
    let leader = site.farm.leader();
    let answer = std::thread::scope(|scope| {
        let answer = scope.spawn(|| hub.deliver("push", payload));
        if at != KillPoint::Hook {
            site.until(&format!("{at:?}"), || *hub.holds.borrow());
        }
        hub.holds.send_modify(|holds| *holds &= at != KillPoint::Admission);
        let span_ms = if at == KillPoint::Hook {
            30
        } else if at == KillPoint::Admission {
            400
        } else {
            0
        };
        std::thread::park_timeout(Duration::from_millis(span_ms) * share / 1_024);
        site.restart(leader);
        answer.join().unwrap()
    });
    // Redeliver the webhook if it was rejected. Polling would also find the push, but only a minute
    // later.
    site.until("the hook to be taken", || {
        answer.starts_with("202") || hub.deliver("push", payload).starts_with("202")
    });
    hub.holds.send_modify(|holds| *holds &= at == KillPoint::Overtaken);
    site.open(commit);
    let ended =
        || ["one.yml", "two.yml"].map(|context| hub.status(site, commit, context, "success"));
    ended();
    if at == KillPoint::Overtaken {
        let before = hub.statuses(commit, "").len();
        hub.holds.send_replace(false);
        site.until("the late one", || {
            hub.statuses(commit, "")[before..].iter().any(|it| it["state"] == "pending")
        });
        ended();
    }
    site.farm.wait_until_healthy();
}
