//! Opens data that each release wrote with the current binary. `fixtures/generate.sh` describes the
//! data, and writes the archive of a new release.
//!
//! The archives keep their timestamps, so the tests assert only what does not change with age.
//! Finished runs are retained by number, a live release is always retained, and a Unix socket needs
//! no certificate. The timeout of a queued job and the grace period of an upgrade start with the new
//! coordinator. No test expects a cache hit, because a step's key includes the machine's tools and
//! entries of actions/cache expire.

mod checks;
mod stored_farm;

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use steading_core::FEATURE_LEVEL;

use self::stored_farm::{Release, StoredFarm};

const RELEASES: [Release; 2] = [
    Release { version: "0.1.0", feature_level: 1, last_run: "run-4" },
    Release { version: "0.2.0", feature_level: 13, last_run: "run-6" },
];

#[test]
fn farm_starts_from_the_stored_image_and_works_before_the_upgrade_is_committed() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        let _coordinator = farm.start_coordinator("coordinator");
        let opened = farm.startup_record();
        assert_eq!(opened["image"], true, "{opened}");
        // The log starts after index 1, so its last index is `entries + 1`.
        let number = |field: &str| opened[field].as_u64().expect("a number");
        assert!(number("applied") <= number("entries"), "no entry was replayed: {opened}");

        checks::stored_data_is_whole(&farm);
        checks::old_and_new_runs_succeed(&farm);
        // A farm of 0.1.0 cannot be rolled back, so it leaves its level at once.
        if release.has_projects() {
            assert_eq!(farm.cluster_status()["feature_level"], release.feature_level);
        }
    }
}

#[test]
fn farm_works_after_the_upgrade_is_committed_and_the_coordinator_is_killed() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        let coordinator = farm.start_coordinator("coordinator");
        farm.commit_upgrade();
        coordinator.kill_9();

        let _coordinator = farm.start_coordinator("coordinator");
        assert_eq!(farm.cluster_status()["feature_level"], FEATURE_LEVEL);
        checks::stored_data_is_whole(&farm);
        checks::old_and_new_runs_succeed(&farm);
    }
}

#[test]
fn farm_replays_its_whole_log_without_the_image() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        std::fs::remove_dir_all(farm.path("coordinator/replica/image")).unwrap();
        let _coordinator = farm.start_coordinator("coordinator");
        let opened = farm.startup_record();
        assert_eq!((&opened["image"], &opened["applied"]), (&false.into(), &1.into()));
        checks::stored_data_is_whole(&farm);
        checks::old_and_new_runs_succeed(&farm);
    }
}

#[test]
fn backup_restores_to_a_working_farm() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        std::fs::remove_dir_all(farm.path("coordinator")).unwrap();
        farm.offline(
            "restore farm.backup --keys farm.backup.keys --data-dir restored --object-store objects",
        );
        let _coordinator = farm.start_coordinator("restored");
        checks::stored_data_is_whole(&farm);
        farm.stead("cluster resume");

        // A restored farm stops a job at a step with a secret, because the old farm may have run that
        // step after the backup. A retry confirms that the step is safe to run.
        let _agent = farm.start_agent();
        if farm.wait_for_end("run-3") == "cancelled" {
            assert!(farm.stead("explain run-3 second").contains("the farm was restored"));
            farm.stead("retry run-3");
        }
        checks::queued_runs_succeed(&farm);
        checks::new_run_succeeds(&farm);
    }
}

#[test]
fn garbage_collection_keeps_everything_that_stored_runs_need() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        let garbage = farm.path(&format!("objects/cas/blake3/00/{}-7", "0".repeat(64)));
        std::fs::create_dir_all(garbage.parent().unwrap()).unwrap();
        std::fs::write(&garbage, "garbage").unwrap();
        let coordinator = farm.start_coordinator("coordinator");
        farm.commit_upgrade();

        // The first pass lists unreachable blobs, and the second pass deletes them.
        for _ in 0..2 {
            make_two_days_old(&farm.path("objects"));
            farm.stead("cache gc --delete");
        }
        assert!(!garbage.exists(), "the collection deleted nothing");

        // Local copies would hide a blob that is missing from the object store.
        coordinator.kill_9();
        for copies in ["coordinator/cas", "coordinator/logs"] {
            std::fs::remove_dir_all(farm.path(copies)).unwrap();
        }
        let _coordinator = farm.start_coordinator("coordinator");
        checks::stored_data_is_whole(&farm);
        checks::old_and_new_runs_succeed(&farm);
    }
}

#[test]
fn local_state_keeps_its_run_and_accepts_a_new_one() {
    for release in RELEASES {
        let farm = StoredFarm::unpack(release);
        let local = |line: &str| farm.offline(&format!("{line} --data-dir laptop"));
        checks::first_run_is_whole(&farm, local);
        local("run source/tail.yml --source source");
        checks::assert_lines(&local("logs run-2"), &["stored after the checkpoint"]);
        checks::first_run_is_whole(&farm, local);
    }
}

/// Makes every file older than the garbage collector's grace period, and younger than the age at
/// which cached results expire.
fn make_two_days_old(path: &Path) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).expect("list a directory") {
            make_two_days_old(&entry.expect("read an entry").path());
        }
        return;
    }
    let time = SystemTime::now() - Duration::from_hours(48);
    // The coordinator's temporary files may disappear meanwhile.
    if let Ok(file) = File::open(path) {
        file.set_modified(time).expect("set the modification time");
    }
}
