//! Runs GitHub's official, unmodified runner on the farm. The runner receives its jobs from
//! `service.mjs`.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use hyper::Method;
use scaleset::JobRequestId;
use serde_json::{Value, json};
use steading_proto::forge::{request, send_json};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Process, WAIT_MAX, wait_for};

use super::fake_github::{FakeGitHub, Job};
use super::{cache_action_script, final_run_states, install_node, tool};
use crate::STEAD;

const IMAGE: &str = "steading-test/for-runner:1";

struct OfficialRunner {
    hub: FakeGitHub,
    farm: Cluster,
    service: String,
    /// The `service.mjs` process, which exits when its stdin closes.
    _process: Child,
}

impl OfficialRunner {
    fn start() -> Option<Self> {
        let installed = tool("STEADING_GITHUB_RUNNER", "github-runner")?;
        let (hub, farm) = (FakeGitHub::start(), Cluster::without_agents(STEAD, 1));
        let runner = farm.farm().dir().join("official");
        std::fs::create_dir(&runner).unwrap();
        assert!(
            Command::new("cp")
                .arg("-r")
                .arg(installed.join("bin"))
                .arg(&runner)
                .status()
                .unwrap()
                .success()
        );
        install_node(&runner);
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/bridges/service.mjs");
        let mut process = Command::new("node")
            .arg(script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let service =
            BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        farm.farm().forward_port(service.split(':').nth(2).unwrap().parse().unwrap());
        *hub.front.service.lock() = Some(service.clone());
        hub.bridge(&farm, &["--labels", "org", "--runner", runner.to_str().unwrap()]);
        Some(Self { hub, farm, service, _process: process })
    }

    fn ask(&self, path: &str, body: Option<Value>) -> Value {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let asked = request(method, &format!("{}/_test/{path}", self.service)).unwrap();
        let asked = asked.timeout(WAIT_MAX);
        let answer = self.hub.server.runtime.block_on(async {
            send_json(if let Some(body) = body { asked.json(&body) } else { asked }).await
        });
        answer.unwrap_or_else(|error| {
            panic!("{error}\n{}\n{}", self.farm.stead(&["logs", "run-1"]), self.farm.logs())
        })
    }

    fn publish(&self, name: &str, main: &str) {
        let files =
            json!({"action.yml": "runs: {using: node20, main: main.mjs}", "main.mjs": main});
        self.ask("actions", Some(json!({"name": name, "files": files})));
    }

    /// Runs a job and returns its conclusion and log.
    fn run(&self, job: Job, mut spec: Value) -> (String, String) {
        let git_ref = if job.event == "push" { "refs/heads/main" } else { "refs/pull/1/merge" };
        let (event, id) = (job.event, self.hub.queue("org", job));
        for (name, value) in [
            ("repository", json!("org/repo")),
            ("run_id", json!(id)),
            ("event_name", json!(event)),
            ("ref", json!(git_ref)),
        ] {
            spec[name] = value;
        }
        wait_for("a runner", || self.hub.runners() == 1);
        self.hub.front.emulator.start_job(JobRequestId(id), None);
        let given = self.ask("jobs", Some(spec));
        let done = self.ask(&format!("jobs/{}?wait=done", given["id"].as_str().unwrap()), None);
        let [conclusion, log] =
            ["conclusion", "log"].map(|name| done[name].as_str().unwrap().to_owned());
        self.hub.front.emulator.complete_job(JobRequestId(id), Some(&conclusion));
        (conclusion, log)
    }

    fn agent(&self, more: &[&str]) -> Process {
        self.farm.start_agent("a", 1, more)
    }
}

#[test]
fn the_official_runner_finds_our_cache_keeps_artifacts_at_github_and_runs_nothing_of_a_fork() {
    let Some((it, toolkit)) = OfficialRunner::start().zip(tool("STEADING_TOOLKIT", "toolkit"))
    else {
        return;
    };
    it.farm.farm().share_directory(&toolkit);
    let (_agent, server) = (it.agent(&[]), &it.hub.server);
    let url = server.url_for_jobs();
    let upload = format!(
        "await (await import('{}/@actions/artifact/lib/artifact.js')).default.uploadArtifact('it', ['made'], '.');",
        toolkit.display()
    );
    it.publish("me/first@v1", &(cache_action_script(&toolkit, &url, "first") + &upload));
    it.publish("me/second@v1", &cache_action_script(&toolkit, &url, "second"));
    for (action, found) in [("first", "nothing"), ("second", "first")] {
        let steps = json!({"steps": [{"run": "echo hello from $RUNNER_NAME"}, {"uses": format!("me/{action}@v1")}]});
        let (conclusion, log) = it.run(Job::on_main(""), steps);
        assert!(
            conclusion == "succeeded"
                && log.contains("hello from steading-")
                && log.contains("Agent `a`"),
            "{log}"
        );
        assert_eq!(server.marked(&format!("cache-{action}-"), 1), found);
    }
    assert_eq!(
        it.ask("calls", None),
        json!(["ArtifactService/CreateArtifact", "ArtifactService/FinalizeArtifact"])
    );

    let steps = ["success()", "always()", "failure()", "cancelled()"]
        .map(|when| json!({"run": server.script("mark fork"), "if": when}));
    let (conclusion, log) = it.run(Job::from_fork(""), json!({"steps": steps}));
    assert!(conclusion == "failed" && log.contains("this job comes from a fork"), "{log}");
    // Confirm two behaviours that Steading's own runner must match: SIGPIPE is ignored, and stdin
    // is a pipe.
    let run = "{ while echo line; do :; done; } 2>&- | grep -q line; test -p /dev/stdin; exit 3";
    let (conclusion, log) =
        it.run(Job::on_main(""), json!({"steps": [{"run": run, "shell": "bash"}]}));
    assert!(conclusion == "failed" && log.contains("with exit code 3"), "{log}");
    assert_eq!(final_run_states(&it.farm, 4), ["success", "success", "failure", "failure"]);
    assert!(server.marks("fork").is_empty());
}

#[test]
fn official_runner_uses_the_agents_container_engine() {
    let Some((it, engine)) = OfficialRunner::start().zip(tool("STEADING_ENGINE", "engine")) else {
        return;
    };
    let (host, dir) = (format!("unix://{}", engine.display()), it.farm.farm().dir());
    // Build an image from BusyBox, the shared libraries of the host's `node`, and the host's
    // `ld.so.cache`.
    let image = format!(
        "mkdir -p root/bin && cp \"$(command -v busybox)\" root/bin && for it in sh cat nc sleep; do ln -s busybox root/bin/$it; done
         ldd official/externals/node20/bin/node | grep -o '/[^ ]*' | xargs cp -L --parents -t root /etc/ld.so.cache
         echo 'the image' >root/where && tar -C root -c . | docker import - {IMAGE}"
    );
    let made = Command::new("sh")
        .args(["-ec", &image])
        .env("DOCKER_HOST", &host)
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let (endpoints, token) = (it.farm.endpoints(), it.farm.token(&["--role", "agent"]));
    let words = [
        "agent",
        "--coordinator",
        &endpoints,
        "--join",
        &token,
        "--data-dir",
        "a",
        "--containers",
        "trusted",
    ];
    let mut agent = it.farm.farm().command("a", STEAD.as_ref(), &words);
    agent.args(it.farm.farm().agent_options()).env("DOCKER_HOST", &host);
    let _agent = it.farm.farm().start_command("a", agent, false);

    let serves = format!(
        "FROM {IMAGE}\nCMD [\"nc\", \"-ll\", \"-p\", \"7000\", \"-e\", \"cat\", \"/where\"]\n"
    );
    std::fs::write(dir.join("root/Dockerfile"), serves).unwrap();
    let mut build = Command::new("docker");
    assert!(
        build
            .args(["build", "-qt", "steading-test/serves:1", "root"])
            .env("DOCKER_HOST", &host)
            .current_dir(dir)
            .output()
            .unwrap()
            .status
            .success()
    );
    let asks = "const {ACTIONS_RESULTS_URL: url, ACTIONS_RUNTIME_TOKEN: token} = process.env;
        const headers = {authorization: `Bearer ${token}`, 'content-type': 'application/json'};
        const answer = await fetch(`${url}twirp/github.actions.results.api.v1.CacheService/CreateCacheEntry`,
            {method: 'POST', headers, body: JSON.stringify({key: 'k', version: 'v'})});
        console.log(`the cache says ${(await answer.json()).ok}`);";
    it.publish("me/asks@v1", asks);
    let files = json!({"action.yml": "runs: {using: docker, image: Dockerfile}", "Dockerfile": format!("FROM {IMAGE}\nCMD [\"cat\", \"left\"]\n")});
    it.ask("actions", Some(json!({"name": "me/built@v1", "files": files})));
    let (conclusion, log) = it.run(Job::on_main(""), json!({
        "container": {"image": IMAGE, "env": {"OF_JOB": "yes"}},
        "services": {"store": {"image": "steading-test/serves:1"}},
        "steps": [
            {"run": "echo \"in $(cat /where), $OF_JOB, at $HOME\"; echo \"left by $((1 + 1))\" >left; echo A=b >>$GITHUB_ENV"},
            {"run": "until said=$(nc store 7000); do sleep 0.1; done; echo \"store has $said, A is $A\""},
            {"run": "(sleep 1000 >/dev/null 2>&1 & echo $! >pid)"},
            {"run": "kill $(cat pid) && echo \"it has $((2 + 1)) lives\""},
            {"uses": "me/asks@v1"},
            {"uses": format!("docker://{IMAGE}"), "with": {"args": "sh -c \"echo an action sees $(cat left)\""}},
            {"uses": "me/built@v1"},
            {"run": "exit 5"},
        ],
    }));
    for line in [
        "in the image, yes, at /github/home",
        "store has the image, A is b",
        "it has 3 lives",
        "the cache says true",
        "an action sees left by 2",
        "Z left by 2",
        "exit code 5",
    ] {
        assert!(log.contains(line), "no `{line}` in {log}");
    }
    assert_eq!(
        (&*conclusion, final_run_states(&it.farm, 1)),
        ("failed", vec!["failure".to_owned()])
    );
    let label = format!("label=steading.agent={}", dir.join("a").display());
    let left = Command::new("docker")
        .args(["ps", "-aq", "--filter", &label])
        .env("DOCKER_HOST", &host)
        .output()
        .unwrap();
    assert_eq!(left.stdout, b"");
}
