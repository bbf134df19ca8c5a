//! Tests the cache across jobs and agents: identical steps execute only once, build tools share
//! entries, and cache misses are explained.

use std::collections::BTreeMap;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;

use super::{can_cache_steps, has_program, submit};
use crate::STEAD;

/// Number of cached steps per run. For a larger version, see `steading-bench once`: ten agents,
/// fifty steps and twenty runs.
const STEPS: usize = 8;
const RUNS: usize = 4;

#[test]
fn simultaneous_identical_steps_execute_once_although_the_leader_dies() {
    if !can_cache_steps() {
        return;
    }
    let mut cluster = Cluster::without_agents(STEAD, 3);
    let step = |number| {
        format!(
            "      - run: head -c 9 /dev/urandom | base64 | tee out{number} | sed 's/^/made {number} /'\n        \
             x-steading: {{cache: {{inputs: [none], outputs: [out{number}]}}}}\n"
        )
    };
    let steps: String = (0..STEPS).map(step).collect();
    let pipeline =
        format!("on: push\njobs:\n  all:\n    runs-on: ubuntu-latest\n    steps:\n{steps}");
    let project = cluster.farm().project("web", &pipeline, &[]);
    let runs: Vec<String> = (0..RUNS).map(|_| cluster.submit(&project)).collect();
    cluster.add_agents(2, 2);
    wait_for("the second step", || cluster.stead(&["logs", &runs[0]]).contains("\nmade 1 "));
    let leader = cluster.leader();
    cluster.kill_9(leader);
    let before = cluster.stead(&["logs", &runs[0]]).matches("made ").count();

    let (mut executed, mut hit, mut made) = (0, 0, BTreeMap::<String, usize>::new());
    for run in &runs {
        let summary: serde_json::Value =
            serde_json::from_str(&cluster.stead(&["watch", run, "--json"])).expect("a summary");
        let count = |what: &str| summary["cacheable"][what].as_u64().expect("a number") as usize;
        (executed, hit) = (executed + count("executed"), hit + count("hit"));
        for line in cluster.stead(&["logs", run]).lines().filter(|it| !it.contains("urandom")) {
            line.split_once("made ")
                .into_iter()
                .for_each(|(_, what)| *made.entry(what.to_owned()).or_default() += 1);
        }
    }
    println!(
        "{RUNS} runs of {STEPS} steps, the leader killed by step {before}: {executed} executed, {hit} hits"
    );
    assert_eq!((executed, hit), (STEPS, STEPS * (RUNS - 1)), "{}", cluster.logs());
    assert_eq!(Vec::from_iter(made.into_values()), [RUNS; STEPS], "all have the same of each");
}

#[test]
fn the_next_step_runs_while_a_result_waits_to_be_uploaded() {
    if !can_cache_steps() {
        return;
    }
    // Each step sleeps until the test kills the process. Waiting for a file would make that file an
    // input that changes while the step runs.
    let [first, next] = [601, 602].map(|it| format!("sleep {it}.{}", std::process::id()));
    let cache = "x-steading: {cache: {inputs: [], outputs: [out]}}";
    let steps = format!(
        "[{{run: {first} || date >out, {cache}}}, {{run: {next} || true, if: github.run_id == 1}}]"
    );
    let cluster = Cluster::start(STEAD, 1, 1, 1);
    let pipeline = format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}}}");
    let project = cluster.farm().project("web", &pipeline, &[]);
    let run = cluster.submit(&project);
    for (step, signal) in [(first, Signal::SIGSTOP), (next, Signal::SIGCONT)] {
        wait_for(&step, || process(&step).is_some());
        cluster.signal(0, signal);
        kill(process(&step).expect("it waits"), Signal::SIGKILL).expect("it is this user's");
    }
    assert!(cluster.output(&["watch", &run]).status.success(), "{}", cluster.logs());
    assert_eq!(submit(&cluster, &project, &[])["cacheable"]["hit"], 1);
}

fn process(command: &str) -> Option<Pid> {
    let words = command.replace(' ', "\0") + "\0";
    let mut all = std::fs::read_dir("/proc").ok()?.flatten();
    let found = all.find(|it| {
        std::fs::read(it.path().join("cmdline")).is_ok_and(|it| it == words.as_bytes())
    })?;
    found.file_name().to_str()?.parse().ok().map(Pid::from_raw)
}

const BUILD: &str = "on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - name: compile
        run: cat a.c b.c > program
        x-steading: {cache: {inputs: ['*.c'], outputs: [program]}}
";

#[test]
fn miss_is_explained_by_an_agent_that_never_ran_the_step() {
    if !can_cache_steps() {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let project = cluster.farm().project("web", BUILD, &[("a.c", "a"), ("b.c", "b")]);
    let payload = cluster.farm().dir().join("event.json");
    std::fs::write(&payload, r#"{"repository": {"default_branch": "main"}}"#).expect("write it");
    let payload = payload.display().to_string();
    for (run, (git_ref, change, want)) in [
        ("main", None, None),
        ("main", Some(("b.c", "b2")), Some("`b.c`")),
        // A new branch is first compared with the default branch, and afterwards with its own
        // previous run.
        ("topic", Some(("a.c", "a2")), Some("`a.c`")),
        ("topic", Some(("b.c", "b3")), Some("`b.c`")),
        ("main", Some(("a.c", "a3")), Some("`a.c`")),
    ]
    .into_iter()
    .enumerate()
    {
        change
            .iter()
            .for_each(|(file, text)| std::fs::write(project.join(file), text).expect("write it"));
        let agent = cluster.start_agent(&format!("new{run}"), 1, &[]);
        submit(&cluster, &project, &["--ref", git_ref, "--event-payload", &payload]);
        agent.terminate();
        let (run, want) =
            ((run + 1).to_string(), want.map(|it| format!("cache miss: {it} changed")));
        for words in [&["explain", &run][..], &["explain", &run, "--json"], &["logs", &run]] {
            let told =
                cluster.stead(words).replace("cache miss: the step has no stored result", "");
            assert!(
                want.as_ref().map_or(!told.contains("cache miss:"), |it| told.contains(it)),
                "{words:?}: {told}"
            );
        }
    }
}

#[test]
fn step_that_a_run_skipped_is_compared_with_an_earlier_run() {
    if !can_cache_steps() {
        return;
    }
    let check = "      - {run: cat a.h, if: vars.QUICK != 'yes', x-steading: {cache: {inputs: [a.h], outputs: []}}}\n";
    let files = [("a.c", "a"), ("b.c", "b"), ("a.h", "h")];
    let cluster = Cluster::without_agents(STEAD, 1);
    let project = cluster.farm().project("web", &[BUILD, check].concat(), &files);
    for (run, (file, quick)) in [("a.c", "no"), ("b.c", "yes"), ("a.h", "no")].iter().enumerate() {
        std::fs::write(project.join(file), "edited").expect("write it");
        let agent = cluster.start_agent(&format!("new{run}"), 1, &[]);
        submit(&cluster, &project, &["--var", &format!("QUICK={quick}")]);
        agent.terminate();
        let told = cluster.stead(&["explain", &(run + 1).to_string()]);
        let why = Vec::from_iter(told.split("cache miss: ").skip(1));
        assert_eq!(why.len(), run.min(1), "{told}");
        assert!(why.iter().all(|it| it.starts_with(&format!("`{file}`"))), "{told}");
    }
}

#[test]
fn changed_step_and_its_dependents_execute_between_hits() {
    if !can_cache_steps() {
        return;
    }
    let steps =
        [("a.c", "a"), ("a", "b"), ("b.c", "c"), ("c", "d"), ("b", "e")].map(|(from, to)| {
            format!(
                "      - run: cp {from} {to}\n        \
             x-steading: {{cache: {{inputs: [{from}], outputs: [{to}]}}}}\n"
            )
        });
    let pipeline = format!("{BUILD}{}      - run: echo \"left $(cat d e)\"\n", steps.concat());
    let mut cluster = Cluster::without_agents(STEAD, 1);
    cluster.add_agents(1, 1);
    let project = cluster.farm().project("web", &pipeline, &[("a.c", "a")]);
    for (run, (text, executed)) in [("1", 6), ("1", 0), ("2", 3), ("1", 0)].into_iter().enumerate()
    {
        std::fs::write(project.join("b.c"), text).expect("write it");
        assert_eq!(submit(&cluster, &project, &[])["cacheable"]["executed"], executed, "run {run}");
        let log = cluster.stead(&["logs", &(run + 1).to_string()]);
        assert!(log.contains(&format!("left {text}a")), "{log}");
    }
}

const TOOL: &str = r#"on: push
jobs:
  tool:
    runs-on: ubuntu-latest
    steps:
      - run: test -z "$TURBO_API" && echo "BEFORE=$SCCACHE_SERVER_UDS" >>"$GITHUB_ENV"
      - uses: actions/checkout@v4
      - run: |
          ask() { curl -s -H "authorization: Bearer $TURBO_TOKEN" "$@"; }
          echo "finds $(for key in main topic fork; do ask "$TURBO_API/v8/artifacts/$key"; done), by $TURBO_TOKEN"
          ask -T - "$TURBO_API/v8/artifacts/$KEY" < <(printf %s. $KEY)
        env: {KEY: '${{ github.ref_name }}', DEPLOY: '${{ secrets.DEPLOY }}'}
      - run: test -z "$TURBO_API" -a -n "$NX_SELF_HOSTED_REMOTE_CACHE_SERVER"
        env: {TURBO_TOKEN: of-another-cache}
      - run: test -n "$SCCACHE_WEBDAV_ENDPOINT" -a -n "$CCACHE_REMOTE_STORAGE"
        env: {SCCACHE_DIRECT: 'true', SCCACHE_WEBDAV_KEY_PREFIX: a, CCACHE_REMOTE_ONLY: 'true'}
      - run: test -z "$SCCACHE_WEBDAV_ENDPOINT$CCACHE_REMOTE_STORAGE"
        env: {SCCACHE_REDIS_ENDPOINT: elsewhere, CCACHE_CONFIGPATH: its-own}
      - run: test -n "$SCCACHE_SERVER_UDS" -a "$SCCACHE_SERVER_UDS" != "$BEFORE"
"#;

#[test]
fn job_without_a_cache_proxy_still_gets_its_own_sccache_server() {
    let workflow = r#"on: push
jobs:
  tool:
    runs-on: ubuntu-latest
    cache-mode: none
    steps:
      - run: test "$SCCACHE_SERVER_UDS" = "$RUNNER_TEMP/sccache-$SCCACHE_SERVER_PORT.sock" -a "${SCCACHE_SERVER_PORT:-4226}" != 4226
      - run: test -z "$SCCACHE_SERVER_UDS$SCCACHE_WEBDAV_ENDPOINT" -a "$SCCACHE_SERVER_PORT" = 1
        env: {SCCACHE_SERVER_PORT: 1}
"#;
    let cluster = Cluster::without_agents(STEAD, 1);
    let _agent = cluster.start_agent("a", 1, &[]);
    let project = cluster.farm().project("web", workflow, &[]);
    assert_eq!(submit(&cluster, &project, &[])["result"], "success");
}

#[test]
fn build_tools_get_entries_of_their_trust_level_without_configuration() {
    if !has_program("curl") {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let project = cluster.farm().project("web", TOOL, &[("turbo.json", "{}")]);
    for words in ["init -q", "add .", "-c user.name=a -c user.email=a@b commit -qm one"] {
        assert!(
            Command::new("git")
                .args(words.split(' '))
                .current_dir(&project)
                .status()
                .expect("git")
                .success()
        );
    }
    cluster.stead(&["project", "add", "default"]);
    cluster.stead(&["grant", "add", "local", "run", "--vouch", "--project", "default"]);
    let socket = format!("unix:{}", cluster.data_dir(0).join("admin.sock").display());
    let _agents = [cluster.start_agent("a", 1, &[]), cluster.start_agent("f", 1, &["--foreign"])];
    for (run, (git_ref, more, want)) in [
        ("fork", &["--trust", "foreign"][..], ""),
        ("main", &["--secret", "DEPLOY=a-long-secret"], ""),
        ("topic", &[], ""),
        ("main", &[], ""),
        ("fork", &["--trust", "foreign"], "main.fork."),
        ("topic", &[], "main.topic."),
        ("main", &[], "main."),
        ("main", &["--project", "shop"], ""),
    ]
    .into_iter()
    .enumerate()
    {
        let words = ["submit", "--wait", "--coordinator", &socket, "--ref", git_ref, "web"];
        let out = cluster.farm().stead(&[&words[..], more].concat());
        let log = cluster.stead(&["logs", &(run + 1).to_string()]);
        assert!(
            out.status.success() && log.contains(&format!("finds {want}, by ***")),
            "{git_ref}: {log}"
        );
        let kept = if more.contains(&"--secret") {
            "0 stored; the cache is read-only for this job"
        } else {
            "1 stored"
        };
        assert!(log.contains(kept), "{log}");
    }
}

#[test]
fn the_forge_token_stops_tool_cache_writes_only_where_a_step_is_given_it() {
    if !has_program("curl") || !has_program("node") {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let _agent = cluster.start_agent("a", 1, &["--actions", "*=/forge"]);
    let build = r#"ask() { curl -s -H "authorization: Bearer $TURBO_TOKEN" "$@"; }
        ask "$TURBO_API/v8/artifacts/missing"
        ask -X PUT -d entry "$TURBO_API/v8/artifacts/$GITHUB_RUN_ID-$1""#;
    let action = "name: a\ndescription: a\ninputs: {token: {default: '${{ github.token }}'}}\n\
                  runs: {using: node24, main: a.js}";
    let files = [
        ("turbo.json", "{}"),
        ("build.sh", build),
        ("a/action.yml", action),
        ("a/a.js", "require('child_process').execSync('sh build.sh action')"),
    ];
    let in_env = "{run: sh build.sh first, env: {T: '${{ github.token }}'}}";
    let stopped = "0 stored; the cache became read-only";
    for (run, (setting, first, want)) in [
        ("", "run: sh build.sh first", "2 stored"),
        ("", "uses: ./a", "1 stored"),
        ("", "{uses: ./a, with: {token: none}}", "2 stored"),
        ("", in_env, stopped),
        ("", "run: test -n '${{ secrets.GITHUB_TOKEN }}'", stopped),
        ("cache-mode: write", in_env, "2 stored"),
        ("permissions: {id-token: write}", "run: 'true'", "0 stored; the cache is read-only"),
    ]
    .into_iter()
    .enumerate()
    {
        let workflow = format!(
            "{setting}\non: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n    \
             - uses: actions/checkout@v4\n    - {first}\n    - run: sh build.sh last\n"
        );
        let project = cluster.farm().project(&format!("web{run}"), &workflow, &files);
        submit(&cluster, &project, &["--secret", "GITHUB_TOKEN=a-long-token", "--ref", "main"]);
        let log = cluster.stead(&["logs", &(run + 1).to_string()]);
        assert!(log.contains(want), "{setting} {first}: {log}");
    }
}
