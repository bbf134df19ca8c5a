//! A machine of a test's own: its `/usr`, `/etc`, `/opt`, `/srv` and package database are
//! folders that nobody but the test's thread sees, and what it starts. So a story may change
//! the machine, another one does not notice, nor does it matter what is installed meanwhile;
//! and `/usr` is small, so that an agent has read it soon.

mod story;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::Value;

use steading_capabilities::skip;

use crate::small_disk::own_mounts;

pub use story::{Story, Then, cached, pipeline, without_cache};

/// Lists programs of the machine that the tests run on, and what they need.
const USR: &str = include_str!("usr.sh");

/// What it said, by its parts: asked once, for it takes as long as a run.
static LISTS: Mutex<BTreeMap<String, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Folders of the machine's own, and where they stand in the test's folder.
const OWN: [(&str, &str); 5] =
    [("dpkg", "/var/lib/dpkg"), ("etc", "/etc"), ("opt", "/opt"), ("srv", "/srv"), ("usr", "/usr")];

/// Run as root once the machine is there.
const FURNISH: &str = "tar -c -C / --exclude='python3*/test' --exclude=__pycache__ --exclude='config-*' --exclude=idlelib \
    --exclude=ensurepip --exclude=tkinter --exclude=lib2to3 -T - < list | tar -x
for it in bin lib lib64 sbin share; do mkdir -p usr/$it usr/local/$it; done
rm list
cp -a /etc/. etc/
printf 'Package: base\\nStatus: install ok installed\\nVersion: 1.0\\n' > dpkg/status
chmod 755 . && mkdir src home";

/// How each run is started, see [`Machine::start`].
const START: &str = r#"AS= WITH=
[ ! -e start ] || . ./start
exec $AS "$STEAD" run "$PIPELINE" --source src --data-dir "$DATA" --json --verbose $WITH"#;

/// Searched by every run that `start` tells nothing else.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A machine, as long as this is held and its test's thread lives.
#[derive(Debug)]
pub struct Machine {
    dir: tempfile::TempDir,
    stead: PathBuf,
}

/// How a run ended.
#[derive(Debug)]
pub struct Ran {
    pub code: Option<i32>,
    /// What its steps printed behind `= `.
    pub said: String,
    pub executed: u64,
    pub hit: u64,
    /// All that was printed.
    pub log: String,
}

/// The program under test: `STEADING_PROGRAM`, else the one that was built with the tests.
pub fn program(built: &str) -> PathBuf {
    std::env::var_os("STEADING_PROGRAM").map_or_else(|| built.into(), PathBuf::from)
}

impl Machine {
    /// A machine with a shell and the usual small programs, and with `parts`: `cc`, `python`, or a program's name;
    /// none where this one does not allow it, or lacks them, which is printed.
    pub fn new(stead: &str, parts: &[&str]) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            skip("root", "only root can make a machine of mounts");
            return None;
        }
        if let Err(why) = own_mounts() {
            skip("root", why);
            return None;
        }
        let mut machine =
            Self { dir: tempfile::tempdir().expect("make a folder"), stead: program(stead) };
        OWN.iter().for_each(|(name, _)| {
            std::fs::create_dir(machine.dir().join(name)).expect("make a folder");
        });
        let list = machine.list(parts);
        std::fs::write(machine.dir().join("list"), list).expect("write a file");
        if !machine.shell(FURNISH, &[]).status.success()
            || parts.iter().any(|part| !machine.has(part))
        {
            skip("machine-tools", format!("the machine lacks one of {parts:?}"));
            return None;
        }
        // Where every user gets to it.
        let program = machine.dir().join("stead");
        std::fs::write(&program, "").expect("make a file");
        show(&machine.stead, &program);
        machine.stead = program;
        for (name, at) in OWN.iter().filter(|(_, at)| Path::new(at).is_dir()) {
            show(&machine.dir().join(name), Path::new(at));
        }
        Some(machine)
    }

    /// The program under test. Where it was built may be covered, as `/usr/src` is.
    pub fn stead(&self) -> &str {
        self.stead.to_str().expect("a text")
    }

    /// Where scripts begin; `src` in it is the project's source.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a script as root, to its end, which must be a good one, and returns what it said.
    pub fn sh(&self, script: &str) -> String {
        let out = self.shell(script, &[]);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert!(out.status.success(), "{script}\n{}{}", text(&out.stdout), text(&out.stderr));
        text(&out.stdout)
    }

    /// Runs a pipeline on the state in the folder `data`, which is made if it is new.
    pub fn run(&self, data: &str, pipeline: &str) -> Ran {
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
        Ran { code: out.status.code(), said, executed, hit, log }
    }

    /// How each run is started from now on: shell that may set variables, limits, and what
    /// goes before the program (`AS`) or behind it (`WITH`).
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
        // The thread may go on with another machine, made from this one.
        let _ = umount2(&self.stead, MntFlags::MNT_DETACH);
        for (_, at) in OWN.iter().rev() {
            let _ = umount2(*at, MntFlags::MNT_DETACH);
        }
    }
}

fn show(source: &Path, at: &Path) {
    mount(Some(source), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .unwrap_or_else(|error| panic!("show {} at {}: {error}", source.display(), at.display()));
}
