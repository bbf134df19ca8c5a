//! Tests removing an agent while it runs a job, and finding the farm again after its coordinators
//! have been replaced.

use crate::STEAD;
use std::time::Instant;

use serde_json::Value;
use steading_protocol_tests::job_workloads::LongJobs;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;

#[test]
fn a_removed_agent_gives_back_its_job_and_is_never_let_in_again() {
    let farm = Cluster::without_agents(STEAD, 1);
    let removed = farm.start_agent("a0", 1, &[]);
    let jobs = LongJobs::start(&farm, 1);
    let _other = farm.start_agent("a1", 1, &[]);

    let asked = Instant::now();
    let out = farm.output(&["agent", "remove", "a0"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let agents: Vec<String> = jobs.started(2).into_iter().map(|job| job.agent).collect();
    assert_eq!(agents, ["a0", "a1"]);
    println!("its job started elsewhere {:?} after it was removed", asked.elapsed());
    wait_for("it to hold nothing", || {
        let agents = farm.stead(&["agents", "--json"]);
        let mut agents = agents.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let row = agents.find(|agent| agent["name"] == "a0");
        row.is_some_and(|row| row["state"] == "removed" && row["slots_used"] == 0)
    });

    // The agent must be rejected although its certificate is valid for a day and its join token has
    // uses left.
    removed.kill_9();
    let said = String::from_utf8(farm.output(&["allow", "agent/a0"]).stderr).unwrap();
    assert!(said.contains("can rejoin only under a different name"), "{said}");
    let refusals = [
        ("with its certificate", "access for this identity was revoked"),
        ("with the token", "removed or denied: choose another `--name`"),
    ];
    for (data, why) in refusals {
        let before = farm.farm().log("a0").len();
        let mut again = farm.start_agent("a0", 1, &[]);
        wait_for(&format!("it to be refused {data}"), || !again.is_running());
        let said = farm.farm().log("a0")[before..].to_owned();
        assert!(said.contains(why), "{data}: {said}");
        let _ = std::fs::remove_dir_all(farm.farm().dir().join("a0/identity"));
    }
    jobs.finish_after(&farm, agents.len());
}

/// A coordinator is offline while a new one joins and becomes the leader. On its return it must
/// connect to that leader, although it does not know the leader's CA and no other coordinator is
/// running.
#[test]
fn a_coordinator_that_was_off_while_another_joined_makes_a_majority_with_it() {
    let mut farm = Cluster::without_agents(STEAD, 3);
    farm.terminate(2);
    let new = farm.add_coordinator();
    farm.log_in();
    wait_for("the first to leave", || farm.output(&["cluster", "remove", "1"]).status.success());
    farm.stead(&["cluster", "transfer", "4"]);
    assert_eq!(farm.leader(), new);
    farm.kill_9(1);
    farm.start_coordinator(2);
    wait_for("the two to agree", || farm.member(2)["lag"] == 0);
}

#[test]
fn restarted_agent_finds_the_farm_without_its_configured_coordinator() {
    let mut farm = Cluster::without_agents(STEAD, 3);
    let (told, token) = (farm.endpoint(2), farm.token(&["--role", "agent"]));
    let words =
        ["agent", "--coordinator", &told, "--data-dir", "a", "--name", "a", "--join", &token];
    let agent = farm.farm().spawn("a", &words, false);
    wait_for("it to have noted the others", || {
        let noted = std::fs::read_to_string(farm.farm().dir().join("a/coordinators"));
        noted.is_ok_and(|it| it.contains(&farm.endpoint(0)))
    });
    wait_for("it to connect", || farm.farm().log("a").contains("connected as"));
    agent.kill_9();
    farm.terminate(2);
    let _again = farm.farm().spawn("again", &words, false);
    wait_for("it to connect again", || farm.farm().log("again").contains("connected as"));
}
