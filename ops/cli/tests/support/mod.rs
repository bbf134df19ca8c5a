//! Runs the real `stead` on temporary copies of examples.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

pub use steading_capabilities::tool;
pub mod forge;
pub mod registry;

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// A folder of its own for one test, which is gone afterwards.
pub struct Place {
    dir: tempfile::TempDir,
}

/// How a command ended, and what it said.
pub struct Said {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Place {
    /// An empty folder.
    pub fn empty() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    /// A copy of an example, without the state that a run may have left in it.
    pub fn example(name: &str) -> Self {
        let place = Self::empty();
        let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name);
        copy(&from, place.path());
        place
    }

    /// Makes repositories of an example's own actions, and says what `--actions` wants for them.
    pub fn publish(&self) -> String {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
        let mut publish = Command::new(examples.join("publish.sh"));
        let said = publish.args(["actions", "forge"]).current_dir(self.path()).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        format!("*={}", self.path().join("forge").display())
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Writes a file, and the folders that it lies in.
    pub fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Changes a file.
    pub fn replace(&self, name: &str, old: &str, new: &str) {
        let path = self.path().join(name);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "{name} has no `{old}`");
        std::fs::write(&path, text.replace(old, new)).unwrap();
    }

    /// `stead` in this folder.
    pub fn stead(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_stead"));
        command.args(words).current_dir(self.path()).stdin(Stdio::null());
        for name in ["STEADING_COORDINATOR", "STEADING_CONTEXT", "STEADING_LOG", "STEADING_PROJECT"]
        {
            command.env_remove(name);
        }
        // The tests themselves may run for a pull request from a fork.
        command.env_remove("GITHUB_EVENT_PATH").env_remove("GITHUB_HEAD_REF");
        // What somebody logged into here is none of a test's.
        command.env("XDG_CONFIG_HOME", self.path().join("config"));
        command
    }

    /// Runs `stead` in this folder to its end.
    pub fn run(&self, words: &[&str]) -> Said {
        let output = self.stead(words).output().unwrap();
        assert_eq!(output.status.signal(), None, "stead {words:?} died of a signal");
        let said = Said::of(output);
        assert!(!said.err.contains("panicked"), "stead {words:?} panicked: {}", said.err);
        said
    }
}

impl Said {
    pub fn of(output: Output) -> Self {
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// The one JSON object on stdout.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self}"))
    }

    /// Fails the test unless it ended so.
    pub fn ended(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// Fails the test unless it said so, on either stream.
    pub fn said(self, text: &str) -> Self {
        assert!(self.out.contains(text) || self.err.contains(text), "no `{text}` in {self}");
        self
    }
}

impl std::fmt::Display for Said {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "exit {:?}\n--- stdout\n{}--- stderr\n{}", self.code, self.out, self.err)
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            if entry.file_name() != "state" {
                copy(&entry.path(), &target);
            }
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// A port for a server to come. It stays bound, and nobody listens: the kernel gives it to nobody who asks for any.
pub fn kept_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    Box::leak(Box::new(socket)).local_addr().unwrap().port()
}

/// Waits until each of the texts is a line of stdout, does something, and waits for the end.
pub fn wait_for(mut child: Child, texts: &[&str], then: impl FnOnce()) -> Said {
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let (mut seen, mut line) = (String::new(), String::new());
    while !texts.iter().all(|text| seen.contains(text)) {
        line.clear();
        assert!(out.read_line(&mut line).unwrap() > 0, "it ended too soon: {seen}");
        seen.push_str(&line);
    }
    then();
    out.read_to_string(&mut seen).unwrap();
    Said { out: seen, ..Said::of(child.wait_with_output().unwrap()) }
}

/// A folder that jobs see as it is. They have their own `/tmp` and `/var/tmp`, where a clone may lie.
pub fn seen_by_jobs() -> tempfile::TempDir {
    let built = std::fs::canonicalize(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let is_hidden = ["/tmp", "/var/tmp"].iter().any(|it| built.starts_with(it));
    tempfile::tempdir_in(std::env::home_dir().filter(|_| is_hidden).unwrap_or(built)).unwrap()
}
