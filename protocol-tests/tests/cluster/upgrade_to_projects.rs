//! Tests a rolling upgrade from a version without projects while the farm is running jobs.

use std::path::{Path, PathBuf};

use steading_core::{FEATURE_LEVEL, LEVEL_SECOND};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;

use crate::STEAD;

/// A workflow whose first job waits for the file `GATE`. The second job is planned only then, and
/// downloads the first job's artifact.
const PIPELINE: &str = r#"on: push
jobs:
  first:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: tr a-z A-Z < source.txt > made.txt
      - uses: actions/upload-artifact@v4
        with: {name: made, path: made.txt}
      - run: touch GATE.reached || true; until [ -e GATE ]; do sleep 0.05; done
  second:
    needs: first
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {name: made}
      - run: echo "$(cat source.txt) $(cat made.txt) own=${#OWN} project=${#TOKEN}"
        env: {OWN: "${{ secrets.OWN }}", TOKEN: "${{ secrets.TOKEN }}"}
"#;

/// `STEADING_BEFORE` selects a real binary of the old version. By default, the current binary
/// imitates that version by limiting its feature level.
#[test]
fn runs_and_rights_outlast_a_rolling_upgrade_and_no_old_replica_gets_a_foreign_run() {
    let links = tempfile::tempdir().unwrap();
    let before = std::env::var_os("STEADING_BEFORE").map(PathBuf::from).unwrap_or_else(|| {
        let link = links.path().join("stead-before-projects");
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_stead-next-under-test"), &link).unwrap();
        link
    });
    let mut farm = Cluster::start(before.to_str().unwrap(), 3, 1, 2);
    wait_for("the level of that version", || farm.status()["feature_level"] == LEVEL_SECOND);
    let (token, endpoints) = (farm.token(&["--role", "client", "--name", "ada"]), farm.endpoints());
    assert_prints(&farm, &before, &format!("login --token {token} --coordinator {endpoints}"), "");
    let gate = farm.farm().dir().join("gate");
    let pipeline = PIPELINE.replace("GATE", gate.to_str().unwrap());
    farm.farm().project("web", &pipeline, &[("source.txt", "hay")]);
    let submit = "submit web --project Acme/Web";
    assert_prints(&farm, &before, &format!("{submit} --secret OWN=1234"), "run-1");
    wait_for("the first job", || gate.with_extension("reached").exists());

    let new = Path::new(STEAD);
    for number in 0..3 {
        farm.terminate(number);
        farm.start_coordinator_as(number, new);
        farm.wait_until_healthy();
        // Check with both an old and a new coordinator as the leader.
        for leader in [0, 2] {
            let id = farm.member(leader)["id"].to_string();
            wait_for("it to lead", || {
                farm.output(&["cluster", "transfer", &id]);
                farm.leader() == leader
            });
            assert_prints(
                &farm,
                new,
                &format!("{submit} --trust foreign"),
                "upgrade all coordinators first",
            );
            assert_prints(
                &farm,
                new,
                &format!("{submit} --job first"),
                "would run the whole workflow",
            );
            assert_prints(&farm, new, "project list", "upgrade all coordinators, then run");
            assert_prints(&farm, new, "explain run-1 first", "first");
        }
    }
    assert_prints(&farm, new, submit, "run-2");
    wait_for("all to say what they know", || !farm.status()["upgrade"].is_null());
    farm.stead(&["cluster", "commit-upgrade"]);
    assert_eq!(farm.status()["feature_level"], FEATURE_LEVEL);

    // Existing permissions and project names survive the upgrade.
    assert_prints(&farm, new, "project list", "Acme/Web  run");
    let admin = farm.farm().dir().join("c0/admin.sock");
    let set = "secret set TOKEN --project Acme/Web --from-file web/source.txt";
    assert_prints(
        &farm,
        new,
        &format!("{set} --coordinator unix:{}", admin.display()),
        "set secret `TOKEN`",
    );
    assert_prints(&farm, new, &format!("{submit} --trust foreign"), "run-3");

    // The runs from before the upgrade finish on the old agent with their original blobs. They do
    // not get the project's secret, because any client could have submitted them.
    std::fs::write(&gate, "").unwrap();
    for (run, want) in [("run-1", "own=4 project=0"), ("run-2", "own=0 project=0")] {
        assert_prints(&farm, new, &format!("watch {run}"), "success");
        assert_prints(&farm, new, &format!("logs {run} second"), &format!("hay HAY {want}"));
        assert_prints(&farm, new, &format!("artifacts get {run} --dir {run}"), "made");
    }
    // New runs on the old agent get the secret, masked in the log. The old agent gets no untrusted
    // jobs.
    assert_prints(&farm, new, &format!("{submit} --wait"), "HAY own=0 project=3");
    assert_prints(&farm, new, "explain run-3 first", "no agent was started with `--foreign`");
}

#[test]
fn partial_run_is_refused_until_the_farm_supports_it() {
    let links = tempfile::tempdir().unwrap();
    let before = links.path().join("stead-before-parts");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_stead-next-under-test"), &before).unwrap();
    let (mut farm, new) = (Cluster::start(before.to_str().unwrap(), 1, 0, 1), Path::new(STEAD));
    farm.farm().project("web", PIPELINE, &[]);
    let admin = farm.farm().dir().join("c0/admin.sock");
    let submit = format!("submit web --job first --coordinator unix:{}", admin.display());
    assert_prints(&farm, new, &submit, "would run the whole workflow");
    farm.terminate(0);
    farm.start_coordinator_as(0, new);
    wait_for("it to say what it knows", || !farm.status()["upgrade"].is_null());
    assert_prints(&farm, new, &submit, "would run the whole workflow");
    farm.stead(&["cluster", "commit-upgrade"]);
    assert_prints(&farm, new, &submit, "run-1");
}

/// Runs `program` and asserts that its output contains `want`. The command runs as the client `ada`
/// unless `line` names an admin socket.
fn assert_prints(farm: &Cluster, program: &Path, line: &str, want: &str) {
    let mut words: Vec<&str> = line.split(' ').collect();
    if !line.contains("unix:") {
        words.extend(["--context", "ada.json"]);
    }
    let output = farm.farm().command("client", program, &words).output().expect("run stead");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(said.contains(want), "`stead {line}` does not say `{want}`:\n{said}\n{}", farm.logs());
}
