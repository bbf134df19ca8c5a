//! Tests `stead cache stats`, `gc` and `verify`. The tests backdate the files in the object store
//! to simulate the passing of days.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use steading_cas::hash::digest_of;
use steading_cas::{Blobs, RemoteBlobs};
use steading_model::DigestFunction;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;

use super::{can_cache_steps, submit};
use crate::STEAD;

const PIPELINE: &str = r#"on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: team/greet@main
      - uses: actions/cache@v4
        id: cache
        with: {path: fetched, key: packages}
      - run: test -e fetched && echo "has $(cat fetched)" || echo packages > fetched
      - run: mkdir out; rev < input > out/program
        x-steading: {cache: {inputs: [input], outputs: [out]}}
      - run: echo "release $GITHUB_RUN_ID of ${#TOKEN}" > notes
        env: {TOKEN: '${{ secrets.TOKEN }}'}
      - uses: actions/upload-artifact@v4
        with: {name: notes, path: notes}
"#;

const LOST: &str = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: 'echo said-$((6 * 7)); sleep 600'}]}}";

const ACTION: &str = "runs: {using: composite, steps: [{run: echo greetings, shell: bash}]}";

#[test]
fn only_blobs_referenced_by_runs_and_caches_survive_collection() {
    if !can_cache_steps() {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 3);
    let (dir, origin) = (cluster.farm().dir(), cluster.farm().dir().join("origin"));
    let action = dir.join("team/greet");
    fs::create_dir_all(&action).expect("make it");
    fs::write(action.join("action.yml"), ACTION).expect("write it");
    let script =
        "git init -qb main && git add . && git -c user.name=a -c user.email=a@b commit -qm one";
    assert!(
        std::process::Command::new("sh")
            .args(["-c", script])
            .current_dir(&action)
            .status()
            .expect("sh")
            .success()
    );
    let actions = format!("*={}/{{owner}}/{{repo}}", dir.display());
    let agent = |name: &str| cluster.start_agent(name, 1, &["--actions", &actions]);

    let doomed = agent("doomed");
    let lost = cluster.submit(&cluster.farm().project("lost", LOST, &[]));
    wait_for("its line", || cluster.stead(&["logs", &lost]).contains("said-42"));
    doomed.kill_9();
    cluster.stead(&["cancel", &lost]);
    cluster.stead(&["agent", "remove", "doomed"]);
    let first = agent("first");
    let project = cluster.farm().project("web", PIPELINE, &[("input", "the source")]);
    submit(&cluster, &project, &["--secret", "TOKEN=a-long-secret"]);
    first.terminate();
    wait_for("the log of the lost attempt", || !files(&origin.join("logs")).is_empty());
    let needed = files(&origin.join("cas"));
    let garbage = put(&cluster, "nobody names this");
    assert_eq!(survey(&cluster, &["stats"])["stored"]["blobs"], needed.len() + 1);

    let mut deleted = Vec::new();
    for words in
        [&["gc"][..], &["gc", "--delete"], &["gc"], &["gc", "--delete"], &["gc", "--delete"]]
    {
        age(&origin, 2);
        deleted.push((
            survey(&cluster, words)["due"]["blobs"].as_u64().expect("a number"),
            garbage.exists(),
        ));
    }
    // Three blobs are deleted: the garbage blob, and the two `Action` messages for the cached
    // step's index and result entries. The messages are needed only to write the entries.
    assert_eq!(deleted, [(0, true), (0, true), (3, true), (3, false), (0, false)]);
    assert_eq!(files(&origin.join("cas")).len(), needed.len() - 2);
    assert!(cluster.stead(&["logs", &lost]).contains("said-42"));
    assert_eq!(survey(&cluster, &["verify", "--content"])["missing"], 0);
    let second = agent("second");
    let again = || {
        submit(&cluster, &project, &["--secret", "TOKEN=a-long-secret"])["cacheable"]["hit"].clone()
    };
    assert_eq!(again(), 1);
    assert!(cluster.stead(&["logs", "3"]).contains("has packages"));
    second.terminate();

    // A cache hit does not check that its blobs exist, so a missing blob is detected only when it
    // is read.
    let program = blob(&origin, "ecruos eht");
    fs::write(&program, "ecruos ehT").expect("spoil it");
    let out = cluster.output(&["cache", "verify", "--content"]);
    assert_eq!((out.status.code(), program.exists()), (Some(3), false));
    let told = cluster.stead(&["cache", "verify"]);
    assert!(told.contains(&digest_of(DigestFunction::Blake3, b"ecruos eht").to_string()), "{told}");
    assert!(cluster.stead(&["cache", "gc"]).contains("the object store is missing 1 blob"));
    for number in 0..3 {
        let copies = files(&cluster.data_dir(number).join("cas"));
        for copy in copies.iter().filter(|it| it.file_name() == program.file_name()) {
            fs::remove_file(copy).expect("its copy is evicted");
        }
    }
    let _third = agent("third");
    assert_eq!([again(), again()], [0, 1]);

    age(&origin, 31);
    assert_eq!(
        survey(&cluster, &["gc", "--delete"])["results_old"],
        3,
        "the step's index, its result and its last execution"
    );
    age(&origin, 2);
    survey(&cluster, &["gc", "--delete"]);
    assert!(!program.exists());
    assert_eq!(survey(&cluster, &["verify"])["missing"], 0);

    assert_eq!([again(), again()], [0, 1]);
    cluster.stead(&["project", "remove", "default", "--yes"]);
    assert_eq!(survey(&cluster, &["gc", "--delete"])["results_old"], 3, "however young they are");

    let away = origin.with_extension("away");
    fs::rename(&origin, &away).expect("somebody moves it");
    let _asking = cluster.spawn("stats", &["cache", "stats"], false);
    wait_for("its answer", || cluster.farm().log("stats").contains("has disappeared"));
    assert!(!origin.join("collector").exists());
    fs::rename(&away, &origin).expect("and puts it back");

    fs::write(origin.join("clusters/other"), "").expect("another farm comes");
    let refused =
        String::from_utf8_lossy(&cluster.output(&["cache", "gc", "--delete"]).stderr).into_owned();
    assert!(refused.contains("shared with farm `other`"), "{refused}");
    let is_told = || {
        let status = cluster.output(&["status", "--json"]).stdout;
        String::from_utf8_lossy(&status)
            .contains("last garbage collection failed: the object store is shared")
    };
    // Only the leader that attempted the collection can report the failure.
    let fails = || !cluster.output(&["cache", "gc", "--delete"]).status.success();
    wait_for("`status` to tell of it", || fails() && is_told());
    fs::remove_file(origin.join("clusters/other")).expect("and goes");
    cluster.stead(&["cache", "gc", "--delete"]);
    assert!(!is_told());
}

/// Deletes every blob that no GC root reaches, and evicts the first coordinator's local copies of
/// the remaining blobs. Other tests use this to check the roots of releases, runner packages and
/// events.
pub(crate) fn collect(cluster: &Cluster) {
    for _ in 0..2 {
        age(&cluster.farm().dir().join("origin"), 2);
        survey(cluster, &["gc", "--delete"]);
    }
    assert_eq!(survey(cluster, &["gc"])["unreached"]["blobs"], 0);
    for copy in files(&cluster.data_dir(0).join("cas/blobs")) {
        fs::remove_file(copy).expect("it is evicted");
    }
}

/// Runs a `stead cache` subcommand and returns the JSON report for the farm's only project.
fn survey(cluster: &Cluster, words: &[&str]) -> Value {
    let out = cluster.output(&[&["cache"], words, &["--json"]].concat());
    assert!(out.status.success(), "{words:?}: {out:?}");
    serde_json::from_slice::<Value>(&out.stdout).expect("one object")["projects"][0].take()
}

fn put(cluster: &Cluster, text: &'static str) -> PathBuf {
    let socket = format!("unix:{}", cluster.data_dir(0).join("admin.sock").display());
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(async {
            let channel = steading_agent::connect(&socket, false).expect("an endpoint");
            Blobs::Remote(RemoteBlobs::new(channel, "default".to_owned()))
                .put(text.into())
                .await
                .expect("put");
        });
    blob(&cluster.farm().dir().join("origin"), text)
}

fn blob(origin: &Path, text: &str) -> PathBuf {
    let hash = digest_of(DigestFunction::Blake3, text.as_bytes()).hash_hex();
    origin.join(format!("cas/@1/blake3/{}/{hash}-{}", &hash[..2], text.len()))
}

fn age(origin: &Path, days: u64) {
    for path in ["cas", "ac", "collector"].iter().flat_map(|it| files(&origin.join(it))) {
        let file = fs::File::open(path).expect("open it");
        let written = file.metadata().and_then(|it| it.modified()).expect("a date");
        file.set_modified(written - Duration::from_secs(days * 86_400)).expect("date it");
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    let mut all: Vec<PathBuf> =
        fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|it| below(it.path())).collect();
    all.sort();
    all
}
