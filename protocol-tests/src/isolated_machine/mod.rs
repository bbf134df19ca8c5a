//! A private system image for a test, built from bind mounts.
//!
//! The test's thread and its child processes get their own `/usr`, `/etc`, `/opt` and `/srv`, so a
//! test can modify the system without affecting other tests. The private `/usr` has only a few
//! programs, which makes it quick to copy.

mod cache_scenario;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::Value;

use steading_capabilities::skip;

use crate::small_disk::enter_mount_namespace;

pub use cache_scenario::{CacheScenario, Then, cached, pipeline, without_cache};

/// Script that lists the host's programs to copy, with their dependencies.
const USR: &str = include_str!("usr.sh");

/// Cached output of the `USR` script for each set of requested tools, because the script takes as
/// long as a workflow run.
static LISTS: Mutex<BTreeMap<String, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// The private directories, as pairs of a name in the test's directory and a mount point.
const PRIVATE_DIRS: [(&str, &str); 4] =
    [("etc", "/etc"), ("opt", "/opt"), ("srv", "/srv"), ("usr", "/usr")];

/// Script, run as root, that fills the private directories with files from the host.
const POPULATE_SCRIPT: &str = "tar -c -C / --exclude='python3*/test' --exclude=__pycache__ --exclude='config-*' --exclude=idlelib \
    --exclude=ensurepip --exclude=tkinter --exclude=lib2to3 -T - < list | tar -x
for it in bin lib lib64 sbin share; do mkdir -p usr/$it usr/local/$it; done
rm list
cp -a /etc/. etc/
chmod 755 . && mkdir src home";

/// Script that starts each run. See [`Machine::start`].
const START: &str = r#"AS= WITH=
[ ! -e start ] || . ./start
exec $AS "$STEAD" run "$PIPELINE" --source src --data-dir "$DATA" --json --verbose $WITH"#;

/// The `PATH` of every run, unless the start script overrides it.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A private system image. Its mounts last until this value is dropped or the test's thread exits.
#[derive(Debug)]
pub struct Machine {
    dir: tempfile::TempDir,
    stead: PathBuf,
}

/// The result of one `stead run`.
#[derive(Debug)]
pub struct RunResult {
    pub code: Option<i32>,
    /// The lines that steps printed with the prefix `= `, without that prefix.
    pub step_output: String,
    pub executed: u64,
    pub hit: u64,
    /// The complete log of the run.
    pub log: String,
}

/// Returns the binary under test: `STEADING_PROGRAM` if set, otherwise `built`.
pub fn program(built: &str) -> PathBuf {
    std::env::var_os("STEADING_PROGRAM").map_or_else(|| built.into(), PathBuf::from)
}

impl Machine {
    /// Creates a system with a shell, basic utilities and the given `parts`: `cc`, `python` or the
    /// name of a program.
    ///
    /// Reports a skipped test and returns `None` if the host does not allow mounts or lacks one of
    /// the parts.
    pub fn new(stead: &str, parts: &[&str]) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            skip("root", "only root can make a machine of mounts");
            return None;
        }
        // All tests share the result, so it must describe the host and not this system.
        crate::job_isolation::probe(&program(stead));
        if let Err(why) = enter_mount_namespace() {
            skip("root", why);
            return None;
        }
        let mut machine =
            Self { dir: tempfile::tempdir().expect("make a folder"), stead: program(stead) };
        PRIVATE_DIRS.iter().for_each(|(name, _)| {
            std::fs::create_dir(machine.dir().join(name)).expect("make a folder");
        });
        let list = machine.list(parts);
        std::fs::write(machine.dir().join("list"), list).expect("write a file");
        if !machine.shell(POPULATE_SCRIPT, &[]).status.success()
            || parts.iter().any(|part| !machine.has(part))
        {
            skip("machine-tools", format!("the machine lacks one of {parts:?}"));
            return None;
        }
        // Mount the binary at a path that every user can access.
        let program = machine.dir().join("stead");
        std::fs::write(&program, "").expect("make a file");
        bind_mount(&machine.stead, &program);
        machine.stead = program;
        for (name, at) in PRIVATE_DIRS.iter().filter(|(_, at)| Path::new(at).is_dir()) {
            bind_mount(&machine.dir().join(name), Path::new(at));
        }
        Some(machine)
    }

    /// Returns the path of the binary inside this system. Its original path may be hidden by a
    /// mount, for example under `/usr/src`.
    pub fn stead(&self) -> &str {
        self.stead.to_str().expect("a text")
    }

    /// Returns the working directory of scripts. Its `src` subdirectory holds the project's source.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a script as root, asserts that it succeeds, and returns its stdout.
    pub fn sh(&self, script: &str) -> String {
        let out = self.shell(script, &[]);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert!(out.status.success(), "{script}\n{}{}", text(&out.stdout), text(&out.stderr));
        text(&out.stdout)
    }

    /// Runs a workflow with `data` as the data directory, which is created if needed.
    pub fn run(&self, data: &str, pipeline: &str) -> RunResult {
        let path = self.dir().join(format!("{data}.yml"));
        std::fs::write(&path, pipeline).expect("write the pipeline");
        let mut command = self.command(START, &[]);
        let out = command.env("PIPELINE", &path).env("DATA", data).output().expect("bash runs");
        let log = String::from_utf8_lossy(&out.stderr).into_owned();
        let summary = String::from_utf8_lossy(&out.stdout);
        let summary: Value = serde_json::from_str(&summary)
            .unwrap_or_else(|error| panic!("{error}: {summary}\n{log}\n{pipeline}"));
        let count = |name: &str| summary["cacheable"][name].as_u64().expect("a number");
        let said = log.lines().filter_map(|line| line.split_once(" | = "));
        let said = said.map(|(_, text)| format!("{text}\n")).collect();
        let (executed, hit) = (count("executed"), count("hit"));
        RunResult { code: out.status.code(), step_output: said, executed, hit, log }
    }

    /// Sets a shell script that is sourced before each later run. The script may set variables and
    /// limits, a command prefix in `AS`, and extra arguments in `WITH`.
    pub fn start(&self, script: &str) {
        std::fs::write(self.dir().join("start"), script).expect("write a file");
    }

    fn list(&self, parts: &[&str]) -> Vec<u8> {
        let mut lists = LISTS.lock().unwrap_or_else(PoisonError::into_inner);
        lists.entry(parts.join(" ")).or_insert_with(|| self.shell(USR, parts).stdout).clone()
    }

    fn has(&self, part: &str) -> bool {
        let program = if part == "python" { "python3" } else { part };
        self.dir().join("usr/bin").join(program).exists()
    }

    fn shell(&self, script: &str, args: &[&str]) -> Output {
        self.command(script, args).output().expect("bash runs")
    }

    fn command(&self, script: &str, args: &[&str]) -> Command {
        let mut command = Command::new("bash");
        command.args(["-ec", script, "machine"]).args(args).current_dir(self.dir());
        command.env_clear().env("PATH", PATH).env("HOME", self.dir().join("home"));
        command.env("STEAD", &self.stead).stdin(Stdio::null());
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Unmount now instead of at thread exit. The thread may create another `Machine`, which
        // must be copied from the host's directories and not from these mounts.
        let _ = umount2(&self.stead, MntFlags::MNT_DETACH);
        for (_, at) in PRIVATE_DIRS.iter().rev() {
            let _ = umount2(*at, MntFlags::MNT_DETACH);
        }
    }
}

fn bind_mount(source: &Path, at: &Path) {
    mount(Some(source), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .unwrap_or_else(|error| panic!("show {} at {}: {error}", source.display(), at.display()));
}
