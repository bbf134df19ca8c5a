//! Tests how a bridge provisions ephemeral runners for GitHub jobs and determines each job's trust
//! level.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use scaleset::JobRequestId;
use scaleset::testing::{Endpoint, Fault};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{wait_for, within_budget};

use super::fake_github::{FakeGitHub, Job};
use super::forge_server::Trap;
use super::forge_server::When::{After, Before};
use super::{
    bridge_when, cache_action_script, final_run_states, install_node, objects, ok, refused,
    replace_leader, tool,
};
use crate::STEAD;

/// The API calls between GitHub's job message and a working runner. The test kills the leader at
/// each call.
const STEPS: [Trap; 11] = [
    Trap("GET", "/queue/", After),
    Trap("POST", "/acquirejobs", Before),
    Trap("POST", "/acquirejobs", After),
    Trap("DELETE", "/queue/", Before),
    Trap("DELETE", "/queue/", After),
    Trap("GET", "/runnerscalesets/", After),
    Trap("POST", "/generatejitconfig", Before),
    Trap("POST", "/generatejitconfig", After),
    Trap("GET", "/actions/runs/", Before),
    Trap("GET", "/actions/runs/", After),
    Trap("GET", "/agents?", After),
];

/// The API calls that take over a message session, or replace a session that GitHub has lost.
const TAKEOVER: [Trap; 3] = [
    Trap("PATCH", "/sessions/", Before),
    Trap("PATCH", "/sessions/", After),
    Trap("POST", "/sessions", Before),
];

#[test]
fn unused_runner_package_survives_garbage_collection() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
    hub.bridge(&farm, &["--labels", "org"]);
    crate::cache::farm_wide::garbage_collection::collect(&farm);
    farm.add_agents(1, 1);
    assert_eq!(hub.result(hub.queue("org", Job::on_main("true"))), "succeeded");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn each_of_500_jobs_gets_one_runner_despite_faults() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::start(STEAD, 3, 2, 4));
    hub.bridge(&farm, &["--labels", "org", "--most", "40"]);
    let queue = |count| {
        (0..count)
            .map(|_| hub.queue("org", Job::on_main("mark ran-$GITHUB_RUN_ID")))
            .collect::<Vec<_>>()
    };
    let all_succeed =
        |jobs: Vec<i64>| jobs.into_iter().for_each(|job| assert_eq!(hub.result(job), "succeeded"));
    for step in STEPS {
        let leader = farm.leader();
        hub.server.set(step);
        let jobs = queue(25);
        hub.server.wait_for_trap();
        replace_leader(&mut farm, leader);
        all_succeed(jobs);
    }
    for step in TAKEOVER {
        let (jobs, leader) = (queue(25), farm.leader());
        hub.server.set(step);
        if step.0 == "POST" {
            hub.front.emulator.expire_session(hub.set("org"));
        }
        replace_leader(&mut farm, leader);
        hub.server.wait_for_trap();
        let leader = farm.leader();
        replace_leader(&mut farm, leader);
        all_succeed(jobs);
    }
    let (emulator, set) = (&hub.front.emulator, hub.set("org"));
    let troubles: [&dyn Fn(); 5] = [
        &|| emulator.expire_admin_tokens(),
        &|| emulator.expire_queue_token(set),
        &|| emulator.expire_session(set),
        &|| emulator.inject(Fault::status(Endpoint::Any, 500).times(10)),
        &|| {
            emulator.inject(
                Fault::too_many_requests(Endpoint::GenerateJitConfig, Some(Duration::from_secs(1)))
                    .times(5),
            )
        },
    ];
    for trouble in troubles {
        let jobs = queue(25);
        trouble();
        all_succeed(jobs);
    }
    hub.server.runtime.block_on(emulator.client().delete_runner_scale_set(set)).unwrap();
    assert_ne!(hub.set("org"), set);
    all_succeed(queue(25));

    assert_eq!(final_run_states(&farm, 500), vec!["success"; 500], "none hired twice");
    let ran = hub.server.marks("ran-");
    assert_eq!((ran.len(), ran.iter().map(|it| &it.0).collect::<BTreeSet<_>>().len()), (500, 500));
    let bridge = bridge_when(&farm, |it| it["problems"] == serde_json::json!([]));
    assert_eq!((&bridge["hired"], hub.runners()), (&500.into(), 0), "none left over");
    assert!(emulator.requests().iter().filter_map(|it| it.max_capacity).all(|told| told <= 40));
}

#[test]
fn github_app_bridge_is_added_runs_a_job_and_is_removed() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 2));
    let (url, dir) = (format!("{}/org", hub.server.url), farm.farm().dir());
    std::fs::write(dir.join("wrong"), "ghp_wrong").unwrap();
    let said = refused(&farm, &["bridge", "github", &url, "--key", "wrong"]);
    assert!(
        said.contains("401: Bad credentials") && said.contains("Self-hosted runners"),
        "{said}"
    );
    assert!(
        refused(&farm, &["bridge", "github", &url, "--key", "wrong", "--app", "7"])
            .contains("is not a GitHub App private key")
    );

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap().serialize_pem();
    std::fs::write(dir.join("app.pem"), &key).unwrap();
    let said = ok(
        &farm,
        &["bridge", "github", &url, "--app", "7", "--key", "app.pem", "--project", "web"],
    );
    assert!(said.contains("runs-on: org ") && said.contains("runs-on: org-spot "), "{said}");
    bridge_when(&farm, |it| it["problems"].to_string().contains("stead bridge runner org FILE"));
    assert!(farm.stead(&["status"]).contains("bridge `org`: no runner package was uploaded"));
    let again = refused(
        &farm,
        &[
            "bridge", "github", &url, "--app", "7", "--key", "app.pem", "--name", "other",
            "--labels", "org",
        ],
    );
    assert!(again.contains("bridge `org` already serves label `org`"), "{again}");

    let mut tar = std::process::Command::new("tar");
    let archive = "actions-runner-linux-x64-2.336.0.tar";
    assert!(
        tar.current_dir(dir)
            .args(["-cf", archive, "-C"])
            .arg(FakeGitHub::runner(&farm))
            .arg(".")
            .status()
            .unwrap()
            .success()
    );
    assert!(
        refused(&farm, &["bridge", "runner", "org", "app.pem"])
            .contains("cannot unpack the archive")
    );
    ok(&farm, &["bridge", "runner", "org", archive]);
    let job = hub.queue("org", Job::on_main("mark began; gate end"));
    hub.server.marked("began", 1);
    let run = objects(&farm, &["runs", "--json"]).remove(0);
    assert_eq!((&run["name"], &run["project"]), (&"org/repo: CI / build".into(), &"web".into()));
    assert_eq!(run["link"], format!("{}/org/repo/actions/runs/{job}", hub.server.url));

    // Replacing the key leaves the bridge's other settings unchanged.
    let before = objects(&farm, &["bridge", "list", "--json"]);
    ok(&farm, &["bridge", "github", &url, "--key", "app.pem"]);
    assert_eq!(objects(&farm, &["bridge", "list", "--json"]), before);
    assert!(
        refused(&farm, &["bridge", "github", &url, "--foreign"])
            .contains("remove that bridge first")
    );

    // Removing the bridge lets the running job finish.
    assert!(
        ok(&farm, &["bridge", "remove", "org"])
            .contains("removed when no runners remain (currently 1 runner)")
    );
    hub.server.open("end");
    assert_eq!(
        (hub.result(job), final_run_states(&farm, 1)),
        ("succeeded".into(), vec!["success".into()])
    );
    bridge_when(&farm, serde_json::Value::is_null);
    assert!(hub.front.emulator.state().scale_sets.is_empty());
    let log = ok(&farm, &["logs", run["run"].as_str().unwrap()]);
    assert!(log.contains("the job is trusted"), "{log}");
    let mut grep = std::process::Command::new("grep");
    assert_eq!(
        grep.arg("-rqF")
            .arg(key.lines().nth(2).unwrap())
            .arg(farm.data_dir(0))
            .status()
            .unwrap()
            .code(),
        Some(1)
    );
}

#[test]
fn fork_job_runs_only_on_an_agent_for_untrusted_jobs() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 2));
    let _foreign = farm.start_agent("outside", 1, &["--foreign"]);
    hub.bridge(&farm, &["--labels", "org"]);
    hub.bridge(&farm, &["--name", "forks", "--labels", "forks", "--foreign"]);
    let fork = Job { always: "mark always".to_owned(), ..Job::from_fork("mark step") };
    assert_eq!(hub.result(hub.queue("org", fork.clone())), "failed");
    assert_eq!(final_run_states(&farm, 1), ["failure"]);
    assert!(hub.server.marks("step").is_empty() && hub.server.marks("always").is_empty());
    let log = farm.stead(&["logs", "run-1"]);
    assert!(
        log.contains("::error::this job comes from a fork") && log.contains("`--foreign`"),
        "{log}"
    );

    assert_eq!(hub.result(hub.queue("forks", fork)), "succeeded");
    assert_eq!((hub.server.marks("step").len(), hub.server.marks("always").len()), (1, 1));
    assert_eq!(final_run_states(&farm, 2)[1], "success");
    assert!(farm.stead(&["logs", "run-2"]).contains("Agent `outside`"));

    // A job cannot change its trust level by calling the job-started hook again.
    let asks_again = "GITHUB_RUN_ID=1 \"${ACTIONS_RUNNER_HOOK_JOB_STARTED%/*}/stead\" __job-started || mark refused";
    assert_eq!(hub.result(hub.queue("org", Job::on_main(asks_again))), "succeeded");
    assert_eq!(hub.server.marks("refused").len(), 1);
}

#[test]
fn caches_are_scoped_by_ref_and_artifacts_go_to_github() {
    let Some(toolkit) = tool("STEADING_TOOLKIT", "toolkit") else { return };
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
    farm.farm().share_directory(&toolkit);
    farm.add_agents(1, 1);
    let _foreign = farm.start_agent("outside", 1, &["--foreign"]);
    install_node(&FakeGitHub::runner(&farm));
    hub.bridge(&farm, &["--labels", "org"]);
    hub.bridge(&farm, &["--name", "forks", "--labels", "forks", "--foreign"]);
    let (main, topic) = (Job::on_main(":"), Job { branch: "topic", ..Job::on_main(":") });
    for (label, job, who, found) in [
        ("forks", Job::from_fork(":"), "fork", "nothing"),
        ("org", topic.clone(), "topic", "nothing"),
        ("org", main.clone(), "main", "nothing"),
        ("org", main.clone(), "later", "main"),
        ("org", topic, "again", "topic"),
        ("org", Job { branch: "other", ..main.clone() }, "other", "main"),
        ("forks", Job::from_fork(":"), "pushed", "fork"),
    ] {
        let action = cache_action_script(&toolkit, &hub.server.url_for_jobs(), who);
        assert_eq!(hub.result(hub.queue(label, Job { action, ..job })), "succeeded", "{who}");
        assert_eq!(hub.server.marked(&format!("cache-{who}-"), 1), found, "{who}");
    }
    let action = "const {ACTIONS_RESULTS_URL: url, ACTIONS_RUNTIME_TOKEN: token} = process.env;
        const asked = {method: 'POST', headers: {authorization: `Bearer ${token}`}, body: '{}'};
        const answer = await fetch(`${url}twirp/github.actions.results.api.v1.ArtifactService/CreateArtifact`, asked);
        process.exit((await answer.json()).ok && process.env['INPUT_WITH-DASH'] == 'kept' ? 0 : 1);";
    assert_eq!(
        hub.result(hub.queue("org", Job { action: action.to_owned(), ..main })),
        "succeeded"
    );
    assert_eq!(*hub.front.artifacts.lock(), ["CreateArtifact \"Bearer githubs\""]);
}

#[test]
fn idle_runner_exits_and_failing_runner_is_retried_with_backoff() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &["--labels", "org", "--idle", "1s"]);
    *hub.front.holds_jobs.lock() = true;
    // GitHub deletes the first runner's registration, but the farm never receives the response.
    hub.server.set(Trap("DELETE", "/agents/", After));
    let jobs = [(); 3].map(|()| hub.queue("org", Job::on_main(":")));
    hub.server.marked("listening-", 1);
    jobs.into_iter().for_each(|job| hub.give_up(job));
    hub.server.wait_for_trap();
    assert!(final_run_states(&farm, 1).iter().all(|end| end != "failure"), "{}", farm.logs());
    wait_for("registrations to go", || hub.runners() == 0);

    *hub.front.holds_jobs.lock() = false;
    let runner = FakeGitHub::runner(&farm);
    std::fs::write(runner.join("bin/Runner.Listener"), "#!/bin/sh\necho 'no libicu' >&2; exit 1\n")
        .unwrap();
    ok(&farm, &["bridge", "runner", "org", runner.to_str().unwrap()]);
    let (before, began) = (bridge_when(&farm, |_| true)["hired"].as_u64().unwrap(), Instant::now());
    let job = hub.queue("org", Job::on_main(":"));
    let bridge = bridge_when(&farm, |it| it["hired"].as_u64().unwrap() >= before + 3);
    assert!(began.elapsed() >= Duration::from_secs(3), "it rests a second, then two");
    assert!(bridge["problems"].to_string().contains("exited with code 1: no libicu"), "{bridge}");
    ok(&farm, &["bridge", "runner", "org", FakeGitHub::runner(&farm).to_str().unwrap()]);
    assert_eq!(hub.result(job), "succeeded");
    bridge_when(&farm, |it| it["problems"] == serde_json::json!([]));
    wait_for("registrations to go", || hub.runners() == 0);
}

#[test]
fn bridge_waits_for_an_unrecorded_session_to_expire() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.server.set(Trap("POST", "/sessions", After));
    hub.bridge(&farm, &["--labels", "org"]);
    hub.server.wait_for_trap();
    replace_leader(&mut farm, 0);
    let job = hub.queue("org", Job::on_main(":"));
    bridge_when(&farm, |it| {
        it["problems"].to_string().contains("another listener holds the session for `org`")
    });
    hub.front.emulator.expire_session(hub.set("org"));
    assert_eq!(hub.result(job), "succeeded");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn broken_agents_do_not_block_jobs_and_lingering_runners_are_stopped() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    let _larger = ["broken", "broken-too"].map(|name| farm.start_agent(name, 3, &[]));
    wait_for("all agents", || {
        objects(&farm, &["agents", "--json"]).iter().filter(|it| it["connected"] == true).count()
            == 3
    });
    let listener = FakeGitHub::runner(&farm).join("bin/Runner.Listener");
    let text = std::fs::read_to_string(&listener).unwrap();
    // The runner fails on the first two agents that start it. The scheduler would keep choosing
    // those agents, because they have the most free slots.
    farm.farm().shared_file("first");
    let (first, agent) = (farm.farm().dir().join("first"), "${RUNNER_TRACKING_ID%_*}");
    let fails = format!(
        "[ $(sort -u {0} | wc -l) = 2 ] || echo {agent} >>{0}; ! grep -q {agent} {0} || exit 1",
        first.display()
    );
    let text = text.replace("\nroot=", &format!("\n{fails}\nroot="));
    let own = farm.farm().dir().join("own/bin");
    std::fs::create_dir_all(&own).unwrap();
    std::fs::write(&listener, text.replace("  exit 0\n", "  exec sleep 600\n")).unwrap();
    std::fs::copy(listener, own.join("Runner.Listener")).unwrap();
    hub.bridge(&farm, &["--labels", "org", "--idle", "8s", "--runner", "own"]);
    assert_eq!(hub.result(hub.queue("org", Job::on_main(":"))), "succeeded");
    assert_eq!(final_run_states(&farm, 2), ["failure", "success"]);
    assert!(farm.stead(&["explain", "2"]).contains("attempt 1 on broken"));
}

#[test]
fn the_jobs_of_another_controller_are_left_to_it_and_a_bridge_stays_in_its_group() {
    let (hub, mut farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &["--labels", "org"]);
    let (set, emulator) = (hub.set("org"), &hub.front.emulator);
    let url = format!("{}/org", hub.server.url);
    let moved = refused(&farm, &["bridge", "github", &url, "--labels", "org", "--group", "other"]);
    assert!(moved.contains("the bridge has scale sets in the current group"), "{moved}");

    farm.kill_9(0);
    emulator.expire_session(set);
    let other = hub.server.runtime.block_on(emulator.client().create_message_session(set, "other"));
    let job = hub.queue("org", Job::on_main(":"));
    hub.server.runtime.block_on(other.unwrap().acquire_jobs(&[JobRequestId(job)])).unwrap();
    farm.start_coordinator(0);
    let asked =
        || emulator.requests().iter().filter(|it| it.endpoint == Endpoint::Sessions).count();
    let before = asked();
    // Wait until the bridge has had ample time to inspect the queued jobs.
    wait_for("it to ask again and again", || asked() >= before + 5);
    let bridge = bridge_when(&farm, |it| it["problems"].to_string().contains("another listener"));
    assert_eq!((&bridge["hired"], hub.runners()), (&0.into(), 0));
}

#[test]
fn rate_limit_is_respected_and_reported() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &["--labels", "org"]);
    let (emulator, rest) = (&hub.front.emulator, Duration::from_secs(2));
    emulator.inject(Fault::too_many_requests(Endpoint::GenerateJitConfig, None).times(1));
    let (began, job) = (Instant::now(), hub.queue("org", Job::on_main(":")));
    assert_eq!(hub.result(job), "succeeded");
    assert!(began.elapsed() >= rest);
    assert!(farm.logs().contains("bridge has a problem"));
}

#[test]
fn a_job_that_was_offered_to_a_lost_session_is_found_by_the_next() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 1, 1, 1));
    hub.bridge(&farm, &["--labels", "org"]);
    assert_eq!(hub.result(hub.queue("org", Job::on_main(":"))), "succeeded");
    *hub.front.hides_offers.lock() = true;
    let job = hub.queue("org", Job::on_main(":"));
    hub.front.emulator.expire_session(hub.set("org"));
    assert_eq!(hub.result(job), "succeeded");
}

#[test]
fn on_an_idle_farm_a_runner_listens_soon_after_its_job_was_offered() {
    let (hub, farm) = (FakeGitHub::start(), Cluster::start(STEAD, 3, 1, 2));
    hub.bridge(&farm, &["--labels", "org"]);
    hub.set("org");
    let mut times: Vec<Duration> = (0..11)
        .map(|round| {
            let (offered, job) = (Instant::now(), hub.queue("org", Job::on_main(":")));
            assert_eq!(hub.result(job), "succeeded");
            final_run_states(&farm, round + 1);
            hub.server.marks("listening-")[round].1 - offered
        })
        .collect();
    times.sort();
    let what = format!("from the message to a runner that listens (median {:?})", times[5]);
    within_budget(&what, times[10].as_millis() as u64, 1_000);
}
