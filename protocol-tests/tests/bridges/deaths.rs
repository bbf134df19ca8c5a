//! Tests how GitHub jobs behave when a coordinator, an agent or GitHub itself fails. The tests
//! cover the rows of the failure table in `ops/docs/runners.md`.

use nix::sys::signal::Signal;
use steading_protocol_tests::cluster::Cluster;
use steading_protocol_tests::farm::{process_state, wait_for};

use super::hub::{Hub, Job};
use super::{bridge_when, ends, objects, replace_leader};
use crate::STEAD;

/// Returns a job that reports its PID in a mark and then waits at the gate `name`.
fn waiting(name: &str) -> Job {
    Job::of_main(&format!("mark {name}-$$; gate {name}; mark done-{name}"))
}

/// Returns the output of `stead explain` for a run.
fn story(farm: &Cluster, run: usize) -> String {
    farm.stead(&["explain", &format!("run-{run}")])
}

#[test]
fn jobs_notice_no_leaders_end_and_without_any_coordinator_only_those_freeze_that_may_run_twice() {
    let (hub, mut farm) = (Hub::start(), Cluster::start(STEAD, 3, 1, 3));
    hub.bridge(&farm, &[]);
    let [once, spot] = [("org", "once"), ("org-spot", "spot")]
        .map(|(label, name)| hub.queue(label, waiting(name)));
    let [goes_on, freezes] =
        ["once-", "spot-"].map(|name| hub.server.marked(name, 1).parse().unwrap());
    let leader = farm.leader();
    replace_leader(&mut farm, leader);
    assert_eq!(hub.result(hub.queue("org", Job::of_main(":"))), "succeeded");

    (0..3).for_each(|number| farm.kill_9(number));
    let new = hub.queue("org", Job::of_main(":"));
    wait_for("the spot job to freeze", || process_state(freezes) == Some('T'));
    assert_eq!(process_state(goes_on), Some('S'));
    hub.server.open("once");
    hub.server.open("spot");
    assert_eq!(hub.result(once), "succeeded");
    assert!(hub.front.result(spot).is_none() && hub.front.result(new).is_none());

    (0..3).for_each(|number| farm.start_coordinator(number));
    assert_eq!([spot, new].map(|job| hub.result(job)), ["succeeded"; 2]);
    assert_eq!(ends(&farm, 4), ["success"; 4]);
}

#[test]
fn a_runner_that_dies_without_a_job_is_hired_anew_elsewhere() {
    let (hub, mut farm) = (Hub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &[]);
    *hub.front.holds_jobs.lock() = true;
    let job = hub.queue("org", Job::of_main(":"));
    hub.server.marked("listening-", 1);
    let _other = farm.start_agent("other", 1, &[]);
    farm.agents().remove(0).kill_9();
    hub.server.marked("listening-", 2);
    assert_eq!(hub.runners(), 1, "the dead one's registration is gone");
    *hub.front.holds_jobs.lock() = false;
    assert_eq!((hub.result(job), ends(&farm, 1)), ("succeeded".into(), vec!["success".into()]));
}

#[test]
fn a_job_that_never_runs_twice_goes_on_while_its_agent_is_cut_off_and_ends_when_github_says_so() {
    let (hub, farm) = (Hub::start(), Cluster::without_agents(STEAD, 1));
    hub.bridge(&farm, &[]);
    let agent = |name| farm.start_agent(name, 1, &[]);
    let (cut_off, first) = (agent("cut-off"), hub.queue("org", waiting("first")));
    hub.server.marked("first-", 1);
    let (killed, second) = (agent("killed"), hub.queue("org", waiting("second")));
    hub.server.marked("second-", 1);
    // This agent serves as a timer: its lease expires no earlier than the leases of the other two
    // agents.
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
    assert_eq!(ends(&farm, 3), ["success", "failure", "failure"]);
    assert_eq!(hub.server.marks("second-").len(), 1);
    assert!(hub.front.reruns.lock().is_empty());
    assert!(
        String::from_utf8_lossy(&farm.output(&["retry", "run-2"]).stderr)
            .contains("re-run it on the forge")
    );
}

#[test]
fn a_spot_job_that_lost_its_machine_runs_again_on_demand_once_its_workflow_has_ended_and_nothing_else_failed()
 {
    let (hub, mut farm) = (Hub::start(), Cluster::without_agents(STEAD, 1));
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
    assert_eq!(ends(&farm, 2), ["failure"; 2]);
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
    assert_eq!(hub.result(hub.queue("org-spot", Job::of_main(":"))), "succeeded");
    assert!(story(&farm, 3).contains("sure"), "{}", story(&farm, 3));
    assert_eq!(hub.result(hub.queue("org-spot", Job::of_main(":"))), "succeeded");
    assert!(story(&farm, 4).contains("spare"), "{}", story(&farm, 4));
    farm.stead(&["bridge", "remove", "org"]);
    bridge_when(&farm, serde_json::Value::is_null);
    assert_eq!(*hub.front.reruns.lock(), [job]);
}

#[test]
fn at_a_spot_notice_what_ends_in_time_ends_and_the_rest_is_red_at_once_and_runs_again() {
    let (hub, farm) = (Hub::start(), Cluster::without_agents(STEAD, 1));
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
    assert_eq!(ends(&farm, 2), ["failure", "success"]);
    assert!(hub.server.marks("always").is_empty());
}

#[test]
fn while_github_is_away_jobs_go_on_and_the_farm_says_so() {
    let (hub, farm) = (Hub::start(), Cluster::start(STEAD, 1, 1, 2));
    hub.bridge(&farm, &["--labels", "org"]);
    let job = hub.queue("org", waiting("job"));
    hub.server.marked("job-", 1);
    let mut new = 0;
    hub.server.away(3, || {
        new = hub.queue("org", Job::of_main(":"));
        hub.server.open("job");
        hub.server.marked("done-job", 1);
        bridge_when(&farm, |it| it["problems"].to_string().contains("503"));
    });
    assert_eq!([job, new].map(|job| hub.result(job)), ["succeeded"; 2]);
    assert_eq!(ends(&farm, 2), ["success"; 2]);
}
