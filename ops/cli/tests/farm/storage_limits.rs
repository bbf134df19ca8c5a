//! Tests that a job cannot fill the farm's storage or evict another project's data.

use std::time::{Duration, Instant};

use super::{Farm, start_coordinator};
use crate::support::{CommandOutput, TestDir, job_visible_dir};

/// How long a test waits for the farm before it fails.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Configuration with the smallest blob store that a coordinator accepts (64 MiB).
const SMALL_STORE: &str = r#"{"store_bytes_max": 67108864}"#;

#[test]
fn a_live_log_gives_way_before_the_disk_is_low_and_is_reported_as_truncated() {
    let (place, shared) = (TestDir::empty(), job_visible_dir());
    // Set the low-disk threshold just below the disk's current free space.
    let disk = nix::sys::statvfs::statvfs(place.path()).unwrap();
    let low = disk.blocks_available() * disk.fragment_size() / 10 * 9;
    let config = format!(r#"{{"disk_low_bytes": {low}}}"#);
    let mut farm = start(&place, &config, &["--object-store", "store"]);
    let go = shared.path().join("go");
    let wait = format!("echo first words; until [ -e {} ]; do sleep 0.05; done", go.display());
    place.write("p.yml", workflow(&format!("{{run: '{wait}'}}")));
    stead(&farm, &place, "submit p.yml").assert_exit(0);
    let live = until(
        || stead(&farm, &place, "logs 1"),
        |it| it.err.contains("truncated") || it.out.contains("first words\n"),
    );
    live.assert_exit(0).assert_contains("the live log is truncated");

    farm.kill_and_start_agent();
    std::fs::write(go, "").unwrap();
    stead(&farm, &place, "watch 1").assert_exit(0);
    stead(&farm, &place, "logs 1 --attempt 1")
        .assert_exit(3)
        .assert_contains("the log is truncated");
    let whole = stead(&farm, &place, "logs 1").assert_exit(0).assert_contains("first words\n");
    assert_eq!(whole.err, "");
}

#[test]
fn a_log_larger_than_the_local_store_is_kept_whole_in_the_object_store() {
    let place = TestDir::empty();
    let mut farm = start(&place, SMALL_STORE, &["--object-store", "store"]);
    let print = "yes $(printf %09999d 0) | head -c 65M; printf \"THE %s\" END";
    place.write("p.yml", workflow(&format!("{{run: '{print}'}}")));
    stead(&farm, &place, "submit p.yml").assert_exit(0);
    until(|| stead(&farm, &place, "runs"), |it| it.out.contains("success"));
    // Simulate a failover: another coordinator would not have the files of in-progress logs.
    farm.kill_coordinator();
    std::fs::remove_dir_all(farm.place.path().join("coordinator/logs")).unwrap();
    let config = place.path().join("config.json");
    let options = ["--object-store", "store", "--config", config.to_str().unwrap()];
    farm.coordinator = start_coordinator(&farm.place, &farm.endpoint, &options);
    let log = stead(&farm, &place, "logs 1 --step 1");
    assert_eq!((log.code, log.err.as_str()), (Some(0), ""));
    assert!(log.out.len() > 65 << 20 && log.out.contains("THE END"), "{} bytes", log.out.len());
}

#[test]
fn a_project_evicts_only_its_own_artifacts_and_they_leave_the_list() {
    let place = TestDir::empty();
    let farm = start(&place, SMALL_STORE, &[]);
    place.write("p.yml", upload("head -c 14M /dev/urandom"));
    for project in ["quiet", "noisy", "noisy", "noisy", "noisy"] {
        stead(&farm, &place, &format!("submit p.yml --wait --project {project}")).assert_exit(0);
    }
    stead(&farm, &place, "artifacts get 1 --dir got")
        .assert_exit(0)
        .assert_contains("artifact out: 1 file");
    let listed = stead(&farm, &place, "artifacts list 2 --json")
        .assert_exit(0)
        .assert_contains("was evicted");
    assert_eq!(listed.out, "");
    stead(&farm, &place, "artifacts get 2 --dir got").assert_exit(3).assert_contains("was evicted");
}

#[test]
fn a_run_that_has_just_finished_outlasts_its_projects_limit() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    place.write("p.yml", upload("echo built"));
    stead(&farm, &place, "project add p --kept 1").assert_exit(0);
    for _ in 0..3 {
        stead(&farm, &place, "submit p.yml --wait --project p").assert_exit(0);
    }
    stead(&farm, &place, "artifacts get 1 --dir got")
        .assert_exit(0)
        .assert_contains("artifact out: 1 file");
}

#[test]
fn a_farm_backs_itself_up_into_its_object_store_without_the_secrets_key() {
    let place = TestDir::empty();
    let farm = start(&place, "{}", &["--object-store", "store"]);
    let status = until(|| stead(&farm, &place, "status"), |it| !it.out.contains("no backup yet"));
    status.assert_contains("last backup");
    stead(&farm, &place, "cache gc --delete").assert_exit(0);
    let clusters = std::fs::read_dir(farm.place.path().join("store/backups")).unwrap();
    let files = clusters.flat_map(|it| std::fs::read_dir(it.unwrap().path()).unwrap());
    assert!(files.map(|it| it.unwrap().path()).all(|it| it.extension().unwrap() != "keys"));
    let restore = "restore --backup-store store --object-store store --take-over --data-dir new";
    farm.place
        .run(&Vec::from_iter(restore.split(' ')))
        .assert_exit(0)
        .assert_contains("fetched backup");
}

/// Starts a farm with this configuration, which is written to `config.json` in `place`.
fn start(place: &TestDir, config: &str, options: &[&str]) -> Farm {
    let config = place.write("config.json", config);
    Farm::with(&[options, &["--config", config.to_str().unwrap()]].concat())
}

fn stead(farm: &Farm, place: &TestDir, words: &str) -> CommandOutput {
    place.run(&Vec::from_iter(words.split(' ').chain(["--coordinator", &farm.endpoint])))
}

/// Repeats a command until `is_done` accepts its output.
fn until(
    run: impl Fn() -> CommandOutput,
    is_done: impl Fn(&CommandOutput) -> bool,
) -> CommandOutput {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let said = run();
        if is_done(&said) {
            return said;
        }
        assert!(Instant::now() < deadline, "{said}");
    }
}

fn workflow(steps: &str) -> String {
    format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: [{steps}]}}}}")
}

/// A workflow that uploads the output of `command` as the artifact `out`.
fn upload(command: &str) -> String {
    let upload = "{uses: actions/upload-artifact@v4, with: {name: out, path: f}}";
    workflow(&format!("{{run: '{command} > f'}}, {upload}"))
}
