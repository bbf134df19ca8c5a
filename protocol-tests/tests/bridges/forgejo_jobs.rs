//! Tests Forgejo jobs that the farm executes itself, including during failures of agents,
//! coordinators and the forge.

use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::json;
use steading_protocol_tests::job_isolation::{JOB_PROCESS, host_pid};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{process_state, wait_for};

use super::fake_forgejo::Forgejo;
use super::forge_server::Trap;
use super::forge_server::When::{After, Before};
use super::{bridge_when, final_run_states, ok, replace_leader};
use crate::STEAD;

#[test]
fn job_gets_only_forge_secrets_and_reports_each_step() {
    let (forge, farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 2));
    forge.bridge(&farm, &[]);
    std::fs::write(farm.farm().dir().join("secret"), "of-the-project").unwrap();
    ok(&farm, &["secret", "set", "OURS", "--from-file", "secret"]);
    let job = json!({
        "if": "forgejo.ref_name != 'x' && needs.plan.result == 'success'",
        "strategy": {"fail-fast": "false", "matrix": {"os": ["one"]}},
        "outputs": {"made": "${{ steps.make.outputs.it }}"},
        "steps": [
            {"run": "echo ${{ needs.plan.outputs.word }} ${{ matrix.os }} ${{ vars.V }} $FORGEJO_RUN_NUMBER ${{ github.run_id }}"},
            {"if": "false", "run": "echo never"},
            {"id": "make", "run": "echo [${{ secrets.KEY }} ${{ github.token }} ${{ secrets.OURS }}]; echo it=yes >>$GITHUB_OUTPUT"},
        ],
    });
    let task = forge.queue_with("org", &job, |given| {
        given["needs"] =
            json!({"plan": {"result": "RESULT_SUCCESS", "outputs": {"word": "planned"}}});
        given["vars"] = json!({"V": "v"});
    });
    let task = forge.task(task, |task| task.result.is_some());
    assert_eq!(
        (task.result.as_deref(), task.is_closed, &task.outputs),
        (Some("success"), true, &json!({"made": "yes"})),
        "{task:#?}"
    );
    let rows = |step: usize| {
        let [index, length] =
            ["logIndex", "logLength"].map(|it| task.steps[step][it].as_u64().unwrap() as usize);
        task.rows[index..index + length].last().cloned().unwrap_or_default()
    };
    assert_eq!([rows(0), rows(2)], ["planned one v 7 70", "[*** *** ]"], "{task:#?}");
    assert_eq!(task.steps[1]["result"], "RESULT_SKIPPED");

    for (job, result, said) in [
        (json!({"steps": [{"run": "exit 3"}]}), "failure", "Job failed: step `Run exit 3`"),
        (json!({"if": "false", "steps": [{"run": ":"}]}), "skipped", "Skipped"),
        (
            json!({"steps": [{"run": "${{ nonsense( }}"}]}),
            "failure",
            "Steading cannot run this job: ci.yml:",
        ),
        (json!({"uses": "./other.yml"}), "failure", "calls the workflow `./other.yml`"),
    ] {
        let (ended, log) = forge.ended(forge.queue_with("org", &job, |_| ()));
        assert!(ended == result && log.contains(said), "{job}: {ended}, {log}");
    }
    let removed = ok(&farm, &["bridge", "remove", "org", "--json"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&removed).unwrap()["removed"], true);
    bridge_when(&farm, serde_json::Value::is_null);
    assert!(forge.state.lock().runners.is_empty());
}

#[test]
fn fork_job_waits_without_blocking_others_and_cancellation_propagates_both_ways() {
    let (forge, farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 1));
    forge.bridge(&farm, &["--most", "1"]);
    let of_fork = |head: serde_json::Value| {
        let job = json!({"steps": [{"run": "echo on $RUNNER_NAME [${{ secrets.KEY }}]"}]});
        forge.queue_with("org", &job, |given| {
            given["context"]["event"] = json!({"pull_request": {"head": head}});
        })
    };
    let fork = of_fork(json!({"repo": {"full_name": "eve/repo"}}));
    let withdrawn = of_fork(json!({"label": "", "repo": {"full_name": "org/repo"}}));
    assert_eq!(forge.ended(forge.queue("org", &[":"])).0, "success");
    let waits = forge.task(fork, |task| task.updates > 1).rows.join("\n");
    assert!(waits.contains("Queued as Steading run 1") && waits.contains("foreign"), "{waits}");
    forge.stop(withdrawn, "cancelled");
    bridge_when(&farm, |it| it["queued"] == 1);
    let _foreign = farm.start_agent("outside", 1, &["--foreign"]);
    assert!(forge.ended(fork).1.contains("on outside []"));

    let there = forge.queue("org", &["mark there; gate never"]);
    forge.server.marked("there", 1);
    forge.stop(there, "cancelled");
    let here = forge.queue("org", &["mark here; gate never"]);
    forge.server.marked("here", 1);
    ok(&farm, &["cancel", "run-5"]);
    assert_eq!(forge.ended(here).0, "cancelled");
    assert_eq!(
        final_run_states(&farm, 5),
        ["success", "cancelled", "success", "cancelled", "cancelled"]
    );
}

#[test]
fn jobs_beyond_the_project_queue_limit_wait_at_the_forge() {
    let (forge, farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 4));
    forge.bridge(&farm, &["--labels", "org"]);
    ok(&farm, &["project", "set", "default", "--slots", "1", "--queued", "1"]);
    let tasks = [(); 4].map(|()| forge.queue("org", &["mark began; gate end"]));
    bridge_when(&farm, |it| it["queued"] == 1 && it["busy"] == 1);
    forge.task(tasks[1], |task| task.updates > 1);
    forge.server.open("end");
    assert_eq!(tasks.map(|task| forge.ended(task).0), ["success"; 4]);
}

#[test]
fn no_job_is_lost_or_doubled_where_the_leader_dies_while_it_takes_one() {
    let (forge, mut farm) = (Forgejo::start(), Cluster::start(STEAD, 3, 1, 2));
    forge.bridge(&farm, &["--labels", "org"]);
    let running = forge.queue("org", &["mark running; gate end"]);
    forge.server.marked("running", 1);
    let steps = [
        Trap("POST", "/Register", Before),
        Trap("POST", "/FetchTask", Before),
        Trap("POST", "/FetchTask", After),
    ];
    for step in steps {
        let leader = farm.leader();
        forge.server.set(step);
        // Queue two jobs. The first may use a runner that the leader registered in advance, and
        // would then skip the trapped request.
        let tasks = [(); 2].map(|()| forge.queue("org", &["mark ran"]));
        forge.server.wait_for_trap();
        replace_leader(&mut farm, leader);
        assert_eq!(tasks.map(|task| forge.ended(task).0), ["success"; 2], "{step:?}");
    }
    forge.server.open("end");
    assert_eq!(
        (forge.ended(running).0, final_run_states(&farm, 7)),
        ("success".into(), vec!["success".into(); 7])
    );
    assert_eq!((forge.server.marks("ran").len(), forge.server.marks("running").len()), (6, 1));
}

#[test]
fn leadership_transfer_waits_for_a_job_fetch_until_a_timeout() {
    let (forge, farm) = (Forgejo::start(), Cluster::start(STEAD, 3, 1, 2));
    forge.bridge(&farm, &["--labels", "org"]);
    forge.server.set(Trap("POST", "/FetchTask", After));
    let (leader, task) = (farm.leader(), forge.queue("org", &[":"]));
    forge.server.wait_for_trap();
    // The transfer should wait for the blocked `FetchTask` request. On a stalled host, leadership
    // may have moved already, and there is then nothing to wait for.
    let (has_moved, asked) = (farm.leader() != leader, Instant::now());
    // Ignore the result: whether the new leader takes over in time is irrelevant here.
    farm.output(&["cluster", "transfer"]);
    assert!(has_moved || asked.elapsed() >= Duration::from_secs(3), "{}", farm.logs());
    assert_eq!(forge.ended(task).0, "success");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn agent_crash_restarts_a_spot_job_and_fails_a_regular_job() {
    let (forge, mut farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 2));
    forge.bridge(&farm, &[]);
    let spot = forge
        .queue("org-spot", &["echo first on $RUNNER_NAME", "mark spot; gate end; echo second"]);
    let once = forge.queue("org", &["mark once; gate end"]);
    forge.server.marked("once", 1);
    forge.task(spot, |task| task.rows.iter().any(|row| row == "first on a0"));
    let _other = farm.start_agent("other", 2, &[]);
    farm.agents().remove(0).kill_9();
    wait_for("the second attempt", || {
        forge.state.lock().tasks[spot].rows.iter().any(|row| row == "first on other")
    });
    forge.server.open("end");
    let (result, log) = forge.ended(spot);
    let said = [
        "first on a0",
        "Restarting the job from its first step: lost contact with the agent",
        "first on other",
        "\nsecond\nJob succeeded",
    ];
    assert!(
        result == "success"
            && said.map(|it| log.find(it).unwrap_or_else(|| panic!("{log}"))).is_sorted(),
        "{log}"
    );

    // Nothing sends heartbeats for the non-spot job, so the forge will time it out.
    let updates = forge.task(once, |_| true).updates;
    bridge_when(&farm, |it| it["busy"] == 1);
    assert_eq!(forge.task(once, |_| true).updates, updates);
    forge.stop(once, "failure");
    let mut ends = final_run_states(&farm, 2);
    ends.sort();
    assert_eq!(
        (ends, forge.server.marks("once").len()),
        (vec!["failure".into(), "success".into()], 1)
    );
}

#[test]
fn spot_notice_moves_a_job_to_an_on_demand_agent() {
    let (forge, farm) = (Forgejo::start(), Cluster::without_agents(STEAD, 1));
    forge.bridge(&farm, &[]);
    let leaves =
        farm.start_agent("leaves", 1, &["--spot", "--pool", "cheap", "--leave-window-ms", "6000"]);
    let task = forge.queue("org-spot", &["mark on-$RUNNER_NAME; gate end"]);
    forge.server.marked("on-", 1);
    let _others = [
        farm.start_agent("spare", 1, &["--spot", "--pool", "cheap"]),
        farm.start_agent("sure", 1, &[]),
    ];
    wait_for("the agents", || {
        ["spare", "sure"].iter().all(|name| farm.stead(&["agents"]).contains(name))
    });
    leaves.signal(Signal::SIGTERM);
    assert_eq!(forge.server.marked("on-", 2), "sure");
    forge.server.open("end");
    let (result, log) = forge.ended(task);
    assert!(
        result == "success"
            && log.contains("Restarting the job from its first step: its machine was preempted"),
        "{log}"
    );
}

#[test]
fn jobs_survive_coordinator_and_forge_outages() {
    let (forge, mut farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 2));
    forge.bridge(&farm, &[]);
    let once = forge.queue("org", &["mark once; gate once", "echo to its end"]);
    let script = format!("mark spot-{JOB_PROCESS}; gate spot; echo while away; mark done");
    let spot = forge.queue("org-spot", &[&script]);
    forge.server.marked("once", 1);
    let freezes = host_pid(&forge.server.marked("spot-", 1)).unwrap();
    farm.kill_9(0);
    let new = forge.queue("org", &[":"]);
    wait_for("the spot job to freeze", || process_state(freezes) == Some('T'));
    forge.server.open("once");
    assert!(forge.ended(once).1.ends_with("to its end\nJob succeeded"));

    farm.start_coordinator(0);
    assert_eq!(forge.ended(new).0, "success");
    forge.server.simulate_outage(8, || {
        forge.server.open("spot");
        forge.server.marked("done", 1);
    });
    let log = forge.ended(spot).1;
    assert!(log.contains("while away\n##[warning]the job was paused for "), "{log}");
    assert!(
        log.ends_with("s because its agent could not reach a coordinator\nJob succeeded"),
        "{log}"
    );
    assert_eq!(final_run_states(&farm, 3), ["success"; 3]);
}

#[test]
fn forgejo_runner_is_provisioned_per_job_and_cancellation_is_reported() {
    let (forge, farm) = (Forgejo::start(), Cluster::start(STEAD, 1, 1, 2));
    // A script that imitates `forgejo-runner one-job` and takes its credentials from its arguments.
    let runner = format!(
        r#"#!/bin/bash
{}
[ "$3 $4 $9 ${{10}}" = "one-job --wait --label org:host" ] || exit 1
call() {{
  (exec 3<>/dev/tcp/127.0.0.1/{port}
   printf 'POST /git/api/actions/runner.v1.RunnerService/%s HTTP/1.0\r\nx-runner-uuid: %s\r\nx-runner-token: %s\r\ncontent-length: %s\r\n\r\n%s' "$1" "$uuid" "$token" ${{#2}} "$2" >&3
   cat <&3)
}}
uuid=$8 token=$(cat "${{12#file://}}")
id=$(call FetchTask '{{}}' | sed -n 's/.*"task":{{"id":"\([0-9]*\)".*/\1/p')
echo "level=info msg=\"task $id repo is org/repo\"" >&2
mark has-$id; gate end-$id
call UpdateTask '{{"state":{{"result":"RESULT_SUCCESS"}}}}' >/dev/null
"#,
        forge.server.script(":"),
        port = forge.server.url.rsplit(':').next().unwrap(),
    );
    let program = farm.farm().dir().join("forgejo-runner");
    std::fs::write(&program, runner).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    forge.bridge(&farm, &["--labels", "org", "--runner", "forgejo-runner"]);
    let ended = forge.queue("org", &[]);
    forge.server.marked("has-1", 1);
    bridge_when(&farm, |it| it["busy"] == 1);
    ok(&farm, &["cancel", "run-1"]);
    assert_eq!(
        forge.ended(ended),
        ("failure".into(), "Steading stopped the runner: cancelled".into())
    );

    (2..=6).for_each(|id| forge.server.open(&format!("end-{id}")));
    let tasks = [(); 5].map(|()| forge.queue("org", &[]));
    assert_eq!(tasks.map(|task| forge.ended(task).0), ["success"; 5]);
    assert_eq!(final_run_states(&farm, 6)[1..], ["success"; 5]);
    assert_eq!((forge.state.lock().registered, forge.server.marks("has-").len()), (6, 6));
}
