//! Tests coordinators whose data directory is restored from an old copy, duplicated or moved to a
//! new address.
//!
//! In any order of stops and starts, every acknowledged run must survive, or the cluster must
//! explain why it is waiting. `STEADING_ORDERS` sets how many of the 36 orders are tested, and
//! `STEADING_ORDERS_FROM` sets the first.

use crate::STEAD;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use steading_protocol_tests::job_workloads::{number, run_states, short_project};
use steading_protocol_tests::test_cluster::{COORDINATORS, Cluster};
use steading_protocol_tests::test_farm::wait_for;

/// All permutations of the three coordinators.
const ORDERS: [[usize; COORDINATORS]; 6] =
    [[0, 2, 1], [0, 1, 2], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

/// Index of the coordinator whose disk is rolled back.
const OLD: usize = 2;

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_disk_that_is_put_back_costs_no_acknowledged_run_in_any_order() {
    let first = number("STEADING_ORDERS_FROM", 0);
    let end = first + number("STEADING_ORDERS", 4);
    for order in first..end.min(ORDERS.len() * ORDERS.len()) {
        let (stops, starts) = (ORDERS[order % 6], ORDERS[(order + order / 6) % 6]);
        println!("stopped in the order {stops:?}, started in the order {starts:?}");
        check_restart_order(stops, starts);
    }
}

/// Follows the `old-disk` runbook after two of three disks were rolled back, and then the
/// `lost-quorum` runbook on the survivor.
#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn two_disks_that_are_put_back_are_a_lost_majority_and_the_third_has_every_run() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let project = short_project(&farm, "nobody");
    let mut acknowledged = vec![farm.submit(&project)];
    let copy = |number: usize| farm.farm().dir().join(format!("copy{number}"));
    let copies = [1, 2].map(|number| {
        farm.signal(number, Signal::SIGSTOP);
        copy_all(&farm.data_dir(number), &copy(number));
        farm.signal(number, Signal::SIGCONT);
        copy(number)
    });
    acknowledged.push(farm.submit(&project));
    wait_for("all to have it all", || (0..3).all(|number| farm.member(number)["lag"] == 0));
    for (number, copy) in [1, 2].into_iter().zip(&copies) {
        farm.kill_9(number);
        farm.wipe(number);
        copy_all(copy, &farm.data_dir(number));
    }
    for number in [1, 2] {
        farm.start_coordinator(number);
        wait_for("it to stop for good", || !farm.is_running(number));
    }
    let mut said = String::new();
    wait_for("the third to say that there is no majority any more", || {
        let out = farm.output(&["cluster", "status"]);
        assert!(!out.status.success());
        said = String::from_utf8_lossy(&out.stderr).into_owned();
        said.contains("2 of 3 coordinators have stopped permanently")
    });
    assert!(said.contains("ops/runbooks/lost-quorum.md"), "{said}");
    let (_, others) = said.rsplit_once("Other voters: ").expect(&said);
    assert_eq!(others.matches(" at https://").count(), 2, "{said}");

    farm.terminate(0);
    let recovered = farm.farm().stead(&["recover", "--data-dir", "c0", "--i-accept-data-loss"]);
    assert!(recovered.status.success(), "{}", String::from_utf8_lossy(&recovered.stderr));
    farm.start_coordinator(0);
    farm.make_tokens();
    farm.log_in();
    assert!(has_all_runs(&farm, &acknowledged));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn duplicate_of_a_running_coordinator_refuses_to_start() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let project = short_project(&farm, "nobody");
    let mut acknowledged = Vec::new();
    let leader = farm.leader();
    let follower = (leader + 1) % COORDINATORS;
    for original in [follower, leader] {
        let copy = farm.reserve_coordinator();
        farm.signal(original, Signal::SIGSTOP);
        copy_all(&farm.data_dir(original), &farm.data_dir(copy));
        farm.signal(original, Signal::SIGCONT);
        // Submit a run, so that the copy is also out of date. The copy must report that the
        // original is already running, and not that the replica has stopped permanently.
        acknowledged.push(farm.submit(&project));
        wait_until_all_see_active(&farm, &[original]);
        let said = farm.coordinator_fails(copy, Path::new(STEAD));
        let there = format!("is already running at `{}`", farm.endpoint(original));
        assert!(said.contains(&there), "{said}");
        // A service manager restarts the copy repeatedly, possibly while the original is restarting
        // too. The copy must keep refusing to start.
        let said = farm.coordinator_fails(copy, Path::new(STEAD));
        assert!(said.contains("refusing to start") && said.contains("second.txt"), "{said}");
        farm.wait_until_healthy();
        assert!(farm.member(original).is_object(), "{}", farm.status());
    }

    // A coordinator's disk moves to another machine, and the old machine then restarts with a copy
    // of that disk.
    let successor = farm.reserve_coordinator();
    farm.terminate(follower);
    std::fs::rename(farm.data_dir(follower), farm.data_dir(successor)).expect("move it");
    copy_all(&farm.data_dir(successor), &farm.data_dir(follower));
    farm.start_coordinator(successor);
    wait_for("its new address to be known", || farm.member(successor).is_object());
    acknowledged.push(farm.submit(&project));
    wait_until_all_see_active(&farm, &[successor]);
    let said = farm.coordinator_fails(follower, Path::new(STEAD));
    assert!(
        said.contains(&format!("is already running at `{}`", farm.endpoint(successor))),
        "{said}"
    );
    farm.wait_until_healthy();
    assert!(farm.member(successor).is_object(), "{}", farm.status());
    assert!(has_all_runs(&farm, &acknowledged));

    // If a rejected copy is the only data that remains, `stead recover` can still use it.
    let name = format!("c{follower}");
    let recovered = farm.farm().stead(&["recover", "--data-dir", &name, "--i-accept-data-loss"]);
    assert!(recovered.status.success(), "{}", String::from_utf8_lossy(&recovered.stderr));
    assert!(!farm.data_dir(follower).join("replica/second.txt").exists());
}

#[test]
fn announcing_a_new_address_does_not_make_a_copy_stale() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let (original, copy) = ((farm.leader() + 1) % COORDINATORS, farm.reserve_coordinator());
    wait_for("it to have it all", || farm.member(original)["lag"] == 0);
    farm.terminate(original);
    copy_all(&farm.data_dir(original), &farm.data_dir(copy));
    farm.start_coordinator(copy);
    wait_for("it to go on or to stop", || {
        !farm.is_running(copy) || farm.member(copy)["active"] == true
    });
    // The copy must keep running, because announcing its new address must not make it look out of
    // date. It may stop only if an election added a log entry that it lacks.
    assert!(farm.is_running(copy) || farm.member(copy).is_null(), "{}", farm.status());
}

#[test]
fn paused_original_exits_after_its_copy_stopped_permanently() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let (original, copy) = (farm.leader(), farm.reserve_coordinator());
    farm.signal(original, Signal::SIGSTOP);
    copy_all(&farm.data_dir(original), &farm.data_dir(copy));
    let run = farm.submit(&short_project(&farm, "nobody"));
    wait_for("it to be missed", || farm.member(original)["silent_ms"].as_i64() > Some(3_000));
    let said = farm.coordinator_fails(copy, Path::new(STEAD));
    let last = said.lines().last().unwrap_or_default();
    assert!(last.contains("disk has lost acknowledged writes"), "{said}");
    assert!(farm.member(copy).is_null(), "its address is noted: {}", farm.status());

    farm.signal(original, Signal::SIGCONT);
    wait_for("the original to end", || !farm.is_running(original));
    let said = farm.farm().log(&format!("c{original}"));
    assert!(said.contains("or a copy of its data directory, has stopped permanently"), "{said}");
    assert!(has_all_runs(&farm, &[run]));
}

#[test]
fn copies_of_all_coordinators_do_not_become_a_second_farm_beside_the_first() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let copies = [0, 1, 2].map(|original| {
        let copy = farm.reserve_coordinator();
        farm.signal(original, Signal::SIGSTOP);
        copy_all(&farm.data_dir(original), &farm.data_dir(copy));
        farm.signal(original, Signal::SIGCONT);
        copy
    });
    wait_until_all_see_active(&farm, &[0, 1, 2]);
    copies.into_iter().for_each(|copy| farm.start_coordinator(copy));
    for copy in copies {
        wait_for("a copy to stop", || !farm.is_running(copy));
        assert!(farm.data_dir(copy).join("replica/second.txt").exists(), "{}", farm.logs());
    }
    wait_until_all_see_active(&farm, &[0, 1, 2]);
}

/// Waits until every member is in contact with the coordinators in `numbers`.
///
/// Only a leader reports which peers are active, so leadership passes to each member in turn and
/// ends with the original leader.
fn wait_until_all_see_active(farm: &Cluster, numbers: &[usize]) {
    let members = farm.status()["members"].as_array().cloned().expect("members");
    let (leader, others): (Vec<_>, Vec<_>) = members.iter().partition(|it| it["leader"] == true);
    for member in others.into_iter().chain(leader) {
        let id = member["id"].to_string();
        wait_for("it to lead", || farm.output(&["cluster", "transfer", &id]).status.success());
        wait_for("it to hear", || numbers.iter().all(|it| farm.member(*it)["active"] == true));
    }
}

#[test]
fn coordinators_that_all_come_back_at_new_addresses_find_each_other() {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let run = farm.submit(&short_project(&farm, "nobody"));
    for number in 0..COORDINATORS {
        farm.kill_9(number);
        farm.change_address(number);
    }
    farm.start_coordinator(0);
    farm.start_coordinator(1);
    farm.log_in();
    wait_for("two addresses to be noted", || (0..2).all(|it| farm.member(it).is_object()));
    assert!(has_all_runs(&farm, &[run]));
    // The other coordinators do not know the third coordinator's new address, so it must contact
    // them.
    farm.start_coordinator(2);
    wait_for("the third to be heard", || farm.member(2)["active"] == true);
}

#[test]
fn a_learner_finds_its_leader_when_both_have_new_addresses() {
    let mut farm = Cluster::without_agents(STEAD, 1);
    let learner = farm.add_coordinator();
    wait_for("it to learn", || farm.member(learner)["lag"] == 0);
    for number in [0, learner] {
        farm.kill_9(number);
        farm.change_address(number);
    }
    [0, learner].into_iter().for_each(|number| farm.start_coordinator(number));
    farm.log_in();
    wait_for("the learner to be heard", || farm.member(learner)["active"] == true);
}

fn check_restart_order(stops: [usize; COORDINATORS], starts: [usize; COORDINATORS]) {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let project = short_project(&farm, "nobody");
    let mut acknowledged = vec![farm.submit(&project)];
    let copy = farm.farm().dir().join("copy");
    farm.signal(OLD, Signal::SIGSTOP);
    copy_all(&farm.data_dir(OLD), &copy);
    farm.signal(OLD, Signal::SIGCONT);

    acknowledged.push(farm.submit(&project));
    farm.terminate(stops[0]);
    acknowledged.push(farm.submit(&project));
    farm.kill_9(stops[1]);
    farm.terminate(stops[2]);
    farm.wipe(OLD);
    copy_all(&copy, &farm.data_dir(OLD));

    farm.start_coordinator(starts[0]);
    farm.start_coordinator(starts[1]);
    let mut said = String::new();
    wait_for("two of them to go on, or to say why not", || {
        let out = farm.output(&["cluster", "status"]);
        said = String::from_utf8_lossy(&out.stderr).into_owned();
        out.status.success()
            || said.contains("restored from a copy")
            || said.contains("stopped permanently")
    });
    println!("two of them: {said}");
    if !said.contains("restored from a copy") && !said.contains("stopped permanently") {
        wait_for("all runs to be known to two", || has_all_runs(&farm, &acknowledged));
    }
    farm.start_coordinator(starts[2]);
    wait_for("all runs to be known", || has_all_runs(&farm, &acknowledged));
    acknowledged.push(farm.submit(&project));

    wait_for("the one with the old disk to stop", || !farm.is_running(OLD));
    wait_for("the others to say so", || farm.member(OLD)["role"] == "stopped for good");
    let said = farm.coordinator_fails(OLD, Path::new(STEAD));
    assert!(said.contains("has stopped permanently"), "{said}");
    assert!(has_all_runs(&farm, &acknowledged));
}

fn has_all_runs(farm: &Cluster, runs: &[String]) -> bool {
    let known = run_states(farm);
    runs.iter().all(|run| known.contains_key(run))
}

fn copy_all(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(copied.success());
}
