//! What a farm must show and do, however it was opened. The expected values come from the workflows
//! and commands in `fixtures/generate.sh`.

use serde_json::{Value, json};

use super::stored_farm::{StoredFarm, json_lines};

/// A workflow for the project `shop` that needs its secrets, its variable and its environment.
const PROJECT_WORKFLOW: &str = r#"on: push
jobs:
  build:
    runs-on: after-upgrade
    steps:
      - run: test "${{ secrets.TOKEN }} ${{ vars.COLOUR }}" = "stored-secret green"
  deploy:
    runs-on: after-upgrade
    environment: production
    steps:
      - run: test "${{ secrets.TOKEN }}" = production-secret
"#;

/// Reads everything back. Call this before an agent starts.
pub(super) fn stored_data_is_whole(farm: &StoredFarm) {
    let runs = farm.json("runs");
    let last_run = farm.release.last_run;
    assert_eq!(runs[0]["run"], last_run);
    let states =
        [("run-1", "success"), ("run-2", "failure"), ("run-3", "running"), (last_run, "success")];
    for (run, state) in states {
        assert_listed(&runs, &json!({"run": run, "state": state, "project": "default"}));
    }
    first_run_is_whole(farm, |line| farm.stead(line));
    assert_lines(&farm.stead("logs run-2"), &["stored failure of stored source"]);
    assert_lines(&farm.stead(&format!("logs {last_run}")), &["stored after the checkpoint"]);
    let jobs = farm.json("explain run-3");
    assert_listed(&jobs, &json!({"key": "first", "result": "success", "agent": "before-upgrade"}));
    assert_listed(&jobs, &json!({"key": "second", "result": null, "agent": null}));

    // This command fails if a run or the cached step refers to a missing or corrupt blob.
    let report = farm.json("cache verify --content").remove(0);
    let namespaces = report["projects"].as_array().expect("a list");
    assert!(namespaces.iter().any(|it| it["results"].as_u64() > Some(0)), "{report}");

    if farm.release.has_projects() {
        for mut run in json_lines(&farm.read("exported/runs.jsonl")) {
            // The suggested commands contain the coordinator's address.
            run.as_object_mut().expect("an object").remove("next");
            assert_listed(&runs, &run);
        }
        project_is_whole(farm);
        release_verifies(farm);
    }
}

/// Checks the run of `build.yml`. `stead` runs a command against the farm or the local state.
pub(super) fn first_run_is_whole(farm: &StoredFarm, stead: impl Fn(&str) -> String) {
    assert_lines(&stead("logs run-1"), &["stored log line", "stored cached step"]);
    assert_lines(&stead("summary run-1"), &["stored summary"]);
    let expected = json!({
        "result": "success",
        "steps": {"executed": 5, "cached": 0, "skipped": 0},
        "cacheable": {"hit": 0, "executed": 1},
        "artifacts": ["numbers"],
        "unread": [],
    });
    assert_listed(&json_lines(&stead("watch run-1 --json")), &expected);

    stead("artifacts get run-1 numbers --dir artifact");
    let numbers = Vec::from_iter((1..=1000).map(|number| format!("{number}\n")));
    assert_eq!(farm.read("artifact/numbers/numbers.txt"), numbers.concat());
    std::fs::remove_dir_all(farm.path("artifact")).expect("remove the download");
}

/// Starts an agent, and runs the queued jobs, a retry and a new run on it.
pub(super) fn old_and_new_runs_succeed(farm: &StoredFarm) {
    let _agent = farm.start_agent();
    queued_runs_succeed(farm);
    failed_run_can_be_retried(farm);
    new_run_succeeds(farm);
}

pub(super) fn queued_runs_succeed(farm: &StoredFarm) {
    assert_succeeds(farm, "run-3");
    let lines = [
        "second has stored source and a secret of 12 bytes",
        "third has the artifact and the output",
    ];
    assert_lines(&farm.stead("logs run-3"), &lines);
    if farm.release.has_projects() {
        assert_succeeds(farm, "run-5");
        let lines = ["the large value has 70000 bytes", "downloaded the stored release"];
        assert_lines(&farm.stead("logs run-5"), &lines);
    }
}

pub(super) fn new_run_succeeds(farm: &StoredFarm) {
    let submit = if farm.release.has_projects() {
        std::fs::write(farm.path("source/new.yml"), PROJECT_WORKFLOW).expect("write a workflow");
        "submit source/new.yml --source source --project shop"
    } else {
        "submit source/queued.yml --source source"
    };
    assert_succeeds(farm, farm.json(submit)[0]["run"].as_str().expect("a run ID"));
}

#[track_caller]
pub(super) fn assert_lines(text: &str, expected: &[&str]) {
    for line in expected {
        assert!(text.lines().any(|it| it == *line), "no line `{line}` in:\n{text}");
    }
}

/// The job fails again, but only after it has read its stored specification and source.
fn failed_run_can_be_retried(farm: &StoredFarm) {
    farm.stead("retry run-2");
    assert_eq!(farm.wait_for_end("run-2"), "failure");
    assert_listed(&farm.json("explain run-2"), &json!({"class": "user", "agent": "new"}));
    assert_lines(&farm.stead("logs run-2"), &["stored failure of stored source"]);
}

fn project_is_whole(farm: &StoredFarm) {
    let lists = [
        ("project list", json!({"name": "shop", "runs": 2, "jobs_queued": 1})),
        ("grant list", json!({"name": "grace", "project": "shop", "right": "manage"})),
        ("secret list --project shop", json!({"name": "TOKEN", "lost": false})),
        ("variable list --project shop", json!({"name": "COLOUR", "value": "green"})),
        ("environment list --project shop", json!({"name": "production"})),
        ("release list --project shop", json!({"name": "shop", "live": ["production"]})),
    ];
    for (line, expected) in lists {
        assert_listed(&farm.json(line), &expected);
    }

    // A restore or a yearly key rotation may have appended records.
    let stored = json_lines(&farm.read("exported/audit.jsonl"));
    assert_listed(&stored, &json!({"what": "rollout.live"}));
    let records = json_lines(&farm.stead("audit --since 2020-01-01"));
    assert_eq!(records.get(..stored.len()), Some(&*stored));
}

fn release_verifies(farm: &StoredFarm) {
    // The files that a user downloaded before the upgrade, with the keys of then and of now.
    farm.offline("verify exported/shop --key exported/keys.pem --untrusted");
    farm.stead("verify exported/shop --project shop --untrusted");

    farm.stead("release get shop --project shop --dir downloaded");
    assert_eq!(farm.read("downloaded/shop/shop.txt"), "stored release\n");
    farm.stead("verify downloaded/shop --project shop --untrusted");
}

fn assert_succeeds(farm: &StoredFarm, run: &str) {
    assert_eq!(farm.wait_for_end(run), "success", "{}", farm.stead(&format!("explain {run}")));
}

/// Asserts that one of `rows` has every field of `expected`.
#[track_caller]
fn assert_listed(rows: &[Value], expected: &Value) {
    let fields = expected.as_object().expect("an object");
    let matches = |row: &Value| fields.iter().all(|(name, value)| row.get(name) == Some(value));
    assert!(rows.iter().any(matches), "no row has {expected}: {rows:#?}");
}
