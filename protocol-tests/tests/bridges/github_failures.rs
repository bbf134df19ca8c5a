//! Tests how GitHub jobs behave when a coordinator, an agent or GitHub itself fails. The tests
//! cover the rows of the failure table in `ops/docs/runners.md`.

use nix::sys::signal::Signal;
use steading_protocol_tests::job_isolation::{JOB_PROCESS, host_pid};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{process_state, wait_for};

use super::fake_github::{FakeGitHub, Job};
use super::{bridge_when, final_run_states, objects, replace_leader};
use crate::STEAD;

/// Returns a job that reports its PID in a mark and then waits at the gate `name`.
fn waiting(name: &str) -> Job {
    Job::on_main(&format!("mark {name}-{JOB_PROCESS}; gate {name}; mark done-{name}"))
}

/// Returns the output of `stead explain` for a run.
fn explain_run(farm: &Cluster, run: usize) -> String {
    farm.stead(&["explain", &format!("run-{run}")])
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn jobs_survive_failover_and_only_spot_jobs_freeze_without_coordinators() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::start(STEAD, 3, 1, 3));
    hub.bridge(&farm, &[]);
    let [once, spot] = [("org", "once"), ("org-spot", "spot")]
        .map(|(label, name)| hub.queue(label, waiting(name)));
    let [goes_on, freezes] =
        ["once-", "spot-"].map(|name| host_pid(&hub.server.marked(name, 1)).unwrap());
    let leader = farm.leader();
    replace_leader(&mut farm, leader);
    assert_eq!(hub.result(hub.queue("org", Job::on_main(":"))), "succeeded");

    (0..3).for_each(|number| farm.kill_9(number));
    let new = hub.queue("org", Job::on_main(":"));
    wait_for("the spot job to freeze", || process_state(freezes) == Some('T'));
    assert_eq!(process_state(goes_on), Some('S'));
    hub.server.open("once");
    hub.server.open("spot");
    assert_eq!(hub.result(once), "succeeded");
    assert!(hub.front.result(spot).is_none() && hub.front.result(new).is_none());

    (0..3).for_each(|number| farm.start_coordinator(number));
    assert_eq!([spot, new].map(|job| hub.result(job)), ["succeeded"; 2]);
    assert_eq!(final_run_states(&farm, 4), ["success"; 4]);
}

#[test]
fn idle_runner_that_dies_is_provisioned_on_another_agent() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &[]);
    *hub.front.holds_jobs.lock() = true;
    let job = hub.queue("org", Job::on_main(":"));
    hub.server.marked("listening-", 1);
    let _other = farm.start_agent("other", 1, &[]);
    farm.agents().remove(0).kill_9();
    hub.server.marked("listening-", 2);
    assert_eq!(hub.runners(), 1, "the dead one's registration is gone");
    *hub.front.holds_jobs.lock() = false;
    assert_eq!(
        (hub.result(job), final_run_states(&farm, 1)),
        ("succeeded".into(), vec!["success".into()])
    );
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn unrepeatable_job_outlives_its_lease_until_github_ends_it() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
    hub.bridge(&farm, &[]);
    let agent = |name| farm.start_agent(name, 1, &[]);
    let (cut_off, first) = (agent("cut-off"), hub.queue("org", waiting("first")));
    hub.server.marked("first-", 1);
    let (killed, second) = (agent("killed"), hub.queue("org", waiting("second")));
    hub.server.marked("second-", 1);
    // This agent is killed last and serves as a timer. Once its lease has expired, the leases of
    // the other two agents have expired too.
    let (clock, _) = (agent("clock"), hub.queue("org-spot", waiting("clock")));
    hub.server.marked("clock-", 1);
    cut_off.signal(Signal::SIGSTOP);
    killed.kill_9();
    let _idle = agent("idle");
    wait_for("the idle agent", || farm.stead(&["agents"]).contains("idle"));
    clock.kill_9();
    bridge_when(&farm, |it| it["busy"] == 2);

    cut_off.signal(Signal::SIGCONT);
    hub.server.open("first");
    assert_eq!(hub.result(first), "succeeded");
    bridge_when(&farm, |it| it["busy"] == 1);
    hub.give_up(second);
    assert_eq!(final_run_states(&farm, 3), ["success", "failure", "failure"]);
    assert_eq!(hub.server.marks("second-").len(), 1);
    assert!(hub.front.reruns.lock().is_empty());
    assert!(
        String::from_utf8_lossy(&farm.output(&["retry", "run-2"]).stderr)
            .contains("re-run it on the forge")
    );
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn lost_spot_job_reruns_on_demand_unless_a_sibling_failed() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
    hub.bridge(&farm, &[]);
    let lost = farm.start_agent("lost", 2, &["--spot", "--pool", "cheap"]);
    let job = hub.queue("org-spot", waiting("job"));
    let among_failures = hub.queue("org-spot", Job { has_failing_sibling: true, ..waiting("job") });
    hub.server.marked("job-", 2);
    let _others = [
        farm.start_agent("spare", 2, &["--spot", "--pool", "cheap"]),
        farm.start_agent("sure", 1, &[]),
    ];
    lost.kill_9();
    assert_eq!(final_run_states(&farm, 2), ["failure"; 2]);
    assert!(hub.front.reruns.lock().is_empty(), "GitHub has not given them up yet");

    // The pending re-run survives a leader restart.
    replace_leader(&mut farm, 0);
    wait_for("the agents", || {
        objects(&farm, &["agents", "--json"]).iter().filter(|it| it["connected"] == true).count()
            == 2
    });
    hub.give_up(among_failures);
    hub.give_up(job);
    wait_for("the job to be run again", || !hub.front.reruns.lock().is_empty());
    assert_eq!(hub.result(hub.queue("org-spot", Job::on_main(":"))), "succeeded");
    assert!(explain_run(&farm, 3).contains("sure"), "{}", explain_run(&farm, 3));
    assert_eq!(hub.result(hub.queue("org-spot", Job::on_main(":"))), "succeeded");
    assert!(explain_run(&farm, 4).contains("spare"), "{}", explain_run(&farm, 4));
    farm.stead(&["bridge", "remove", "org"]);
    bridge_when(&farm, serde_json::Value::is_null);
    assert_eq!(*hub.front.reruns.lock(), [job]);
}

#[test]
fn spot_notice_lets_short_jobs_finish_and_reruns_the_rest() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
    hub.bridge(&farm, &[]);
    let agent = farm.start_agent("leaves", 2, &["--spot", "--leave-window-ms", "15000"]);
    let long = hub.queue("org-spot", Job { always: "mark always".to_owned(), ..waiting("long") });
    hub.server.marked("long-", 1);
    let short = hub.queue("org-spot", waiting("short"));
    hub.server.marked("short-", 1);
    agent.signal(Signal::SIGTERM);
    wait_for("it to leave", || farm.stead(&["agents"]).contains("leaving"));
    hub.server.open("short");
    assert_eq!([short, long].map(|job| hub.result(job)), ["succeeded", "failed"]);
    wait_for("the job to be run again", || *hub.front.reruns.lock() == [long]);
    assert_eq!(final_run_states(&farm, 2), ["failure", "success"]);
    assert!(hub.server.marks("always").is_empty());
}

#[test]
fn jobs_continue_during_a_github_outage_and_the_bridge_reports_it() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 2));
    hub.bridge(&farm, &["--labels", "org"]);
    let job = hub.queue("org", waiting("job"));
    hub.server.marked("job-", 1);
    let mut new = 0;
    hub.server.simulate_outage(3, || {
        new = hub.queue("org", Job::on_main(":"));
        hub.server.open("job");
        hub.server.marked("done-job", 1);
        bridge_when(&farm, |it| it["problems"].to_string().contains("503"));
    });
    assert_eq!([job, new].map(|job| hub.result(job)), ["succeeded"; 2]);
    assert_eq!(final_run_states(&farm, 2), ["success"; 2]);
}
