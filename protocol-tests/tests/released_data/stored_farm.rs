//! Unpacks the archive of a release, and runs the current binary on its data.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::Value;
use steading_core::FEATURE_LEVEL;
use steading_protocol_tests::test_farm::{Farm, Process, wait_for};

use crate::STEAD;

/// A release that has an archive in `fixtures`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Release {
    pub(super) version: &'static str,
    pub(super) feature_level: u32,
    /// The run that was submitted after the checkpoint.
    pub(super) last_run: &'static str,
}

/// A temporary copy of the data that a release wrote.
#[derive(Debug)]
pub(super) struct StoredFarm {
    pub(super) release: Release,
    farm: Farm,
}

impl Release {
    /// Whether the archive has the project `shop`, with `run-4` and `run-5`.
    pub(super) fn has_projects(self) -> bool {
        self.feature_level > 1
    }
}

impl StoredFarm {
    pub(super) fn unpack(release: Release) -> Self {
        println!("data of release {}", release.version);
        let farm = Farm::new(STEAD);
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released_data/fixtures");
        let archive = File::open(fixtures.join(format!("{}.tar.zst", release.version)));
        let tar = zstd::decode_all(archive.expect("open the archive")).expect("decompress");
        std::fs::write(farm.dir().join("data.tar"), tar).expect("write the archive");
        let output = farm.command("tar", Path::new("tar"), &["-xf", "data.tar"]).output();
        stdout_of("tar", output.expect("run tar"));
        Self { release, farm }
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.farm.dir().join(relative)
    }

    pub(super) fn read(&self, relative: &str) -> String {
        std::fs::read_to_string(self.path(relative))
            .unwrap_or_else(|error| panic!("read {relative}: {error}"))
    }

    /// Starts a coordinator and waits until it leads. A coordinator takes a few seconds to lead if
    /// its data directory is a copy.
    pub(super) fn start_coordinator(&self, data_dir: &str) -> Process {
        let endpoint = self.farm.endpoint();
        let args = ["coordinator", "--data-dir", data_dir, "--listen", &endpoint];
        let mut command = self.farm.command("coordinator", self.farm.program(), &args);
        command.args(["--log-format", "json", "--object-store"]).arg(self.path("objects"));
        command.env("STEADING_LOG", "warn,steading_raft::startup=debug");
        let mut process = self.farm.start_command("coordinator", command, false);
        wait_for("the coordinator to lead", || {
            assert!(process.is_running(), "the coordinator exited");
            UnixStream::connect(self.path("s")).is_ok() && {
                let status =
                    self.farm.stead(&["cluster", "status", "--json", "--coordinator", &endpoint]);
                serde_json::from_slice(&status.stdout)
                    .is_ok_and(|status: Value| status["members"][0]["leader"] == true)
            }
        });
        process
    }

    /// Starts the agent that the queued jobs wait for.
    pub(super) fn start_agent(&self) -> Process {
        let endpoint = self.farm.endpoint();
        let line =
            "agent --data-dir agent --name new --slots 2 --labels after-upgrade --coordinator";
        self.farm.spawn("agent", &Vec::from_iter(line.split(' ').chain([&*endpoint])), false)
    }

    /// The log record in which the first coordinator reported where it read its state from.
    pub(super) fn startup_record(&self) -> Value {
        let log = self.farm.log("coordinator");
        let mut records = log.lines().flat_map(serde_json::from_str::<Value>);
        records.find(|record| record["message"] == "log.opened").expect("a `log.opened` record")
    }

    pub(super) fn cluster_status(&self) -> Value {
        self.json("cluster status").remove(0)
    }

    /// Brings the farm to the current feature level. A farm leaves level 1 without a command.
    pub(super) fn commit_upgrade(&self) {
        wait_for("the current feature level", || {
            let status = self.cluster_status();
            if status["feature_level"] != 1 && !status["upgrade"].is_null() {
                self.stead("cluster commit-upgrade");
            }
            status["feature_level"] == FEATURE_LEVEL
        });
    }

    /// Waits until `run` has ended, and returns its result.
    pub(super) fn wait_for_end(&self, run: &str) -> Value {
        let mut state = Value::Null;
        wait_for(&format!("the end of {run}"), || {
            let mut runs = self.json("runs").into_iter();
            let mut listed = runs.find(|listed| listed["run"] == run).expect("the run is listed");
            state = listed["state"].take();
            listed["finished_ms"] != 0
        });
        state
    }

    /// Runs a command against the coordinator. Asserts that it succeeds, and returns its stdout.
    pub(super) fn stead(&self, line: &str) -> String {
        let endpoint = self.farm.endpoint();
        let args = Vec::from_iter(line.split(' ').chain(["--coordinator", &endpoint]));
        stdout_of(line, self.farm.stead(&args))
    }

    /// Like [`Self::stead`], but passes `--json` and parses each line.
    pub(super) fn json(&self, line: &str) -> Vec<Value> {
        json_lines(&self.stead(&format!("{line} --json")))
    }

    /// Like [`Self::stead`], for a command that needs no coordinator.
    pub(super) fn offline(&self, line: &str) -> String {
        stdout_of(line, self.farm.stead(&Vec::from_iter(line.split(' '))))
    }
}

pub(super) fn json_lines(text: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    text.lines().map(parse).collect()
}

fn stdout_of(command: &str, output: Output) -> String {
    let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8);
    let (stdout, stderr) = (stdout.expect("UTF-8"), stderr.expect("UTF-8"));
    assert!(output.status.success(), "`{command}`: {}\n{stdout}{stderr}", output.status);
    stdout
}
