//! Test helpers that run the real `stead` binary in temporary directories and check its output.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

pub use steading_capabilities::tool;
pub mod forge;
pub mod job_isolation;
pub mod registry;

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// A temporary directory for one test, deleted on drop.
pub struct TestDir {
    dir: tempfile::TempDir,
}

/// The exit code, stdout and stderr of a finished command.
pub struct CommandOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl TestDir {
    /// Creates an empty temporary directory.
    pub fn empty() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    /// Copies the named example project, without any state left by earlier runs.
    pub fn example(name: &str) -> Self {
        let place = Self::empty();
        let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name);
        copy(&from, place.path());
        place
    }

    /// Publishes the example's bundled actions as local Git repositories, and returns the matching
    /// `--actions` value.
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

    /// Writes a file, creating its parent directories, and returns its path.
    pub fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Replaces every `old` with `new` in a file. Panics if the file does not contain `old`.
    pub fn replace(&self, name: &str, old: &str, new: &str) {
        let path = self.path().join(name);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "{name} has no `{old}`");
        std::fs::write(&path, text.replace(old, new)).unwrap();
    }

    /// Builds a `stead` command that runs in this directory and ignores the user's own Steading
    /// settings.
    pub fn stead(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_stead"));
        match words {
            // Without separate networks, jobs run one at a time, and many tests need more.
            ["run", rest @ ..] if !job_isolation::has_job_networks() => {
                command.args(["run", "--network=shared"]).args(rest)
            }
            _ => command.args(words),
        };
        command.current_dir(self.path()).stdin(Stdio::null());
        for name in ["STEADING_COORDINATOR", "STEADING_CONTEXT", "STEADING_LOG", "STEADING_PROJECT"]
        {
            command.env_remove(name);
        }
        // The tests themselves may run for a pull request from a fork.
        command.env_remove("GITHUB_EVENT_PATH").env_remove("GITHUB_HEAD_REF");
        // Hide the user's own farm logins from the test.
        command.env("XDG_CONFIG_HOME", self.path().join("config"));
        command
    }

    /// Runs `stead` in this directory to completion. Fails the test if `stead` panics or is killed
    /// by a signal.
    pub fn run(&self, words: &[&str]) -> CommandOutput {
        let output = self.stead(words).output().unwrap();
        assert_eq!(output.status.signal(), None, "stead {words:?} died of a signal");
        let said = CommandOutput::of(output);
        assert!(!said.err.contains("panicked"), "stead {words:?} panicked: {}", said.err);
        said
    }

    /// Runs a workflow with one job that has the given steps. `HOME` is a new directory, so the job
    /// starts with an empty home even with `--host-env`.
    pub fn run_with_new_home(&self, steps: &str, options: &[&str]) -> CommandOutput {
        let head = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n";
        self.write("p.yml", format!("{head}{steps}"));
        let home = Self::empty();
        let mut run = self.stead(&[&["run", "p.yml", "--verbose"], options].concat());
        CommandOutput::of(run.env("HOME", home.path()).output().unwrap())
    }
}

impl CommandOutput {
    pub fn of(output: Output) -> Self {
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Parses stdout as a single JSON value.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self}"))
    }

    /// Asserts that the command exited with `code`.
    pub fn assert_exit(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// Asserts that stdout or stderr contains `text`.
    pub fn assert_contains(self, text: &str) -> Self {
        assert!(self.out.contains(text) || self.err.contains(text), "no `{text}` in {self}");
        self
    }
}

impl std::fmt::Display for CommandOutput {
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

/// Reserves a port for a server that starts later. The socket stays bound without listening, so the
/// kernel does not assign the port to anyone else as an ephemeral port.
pub fn reserve_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    Box::leak(Box::new(socket)).local_addr().unwrap().port()
}

/// Waits until the child's stdout contains all `texts`, calls `then`, and waits for the child to
/// exit.
pub fn wait_for(mut child: Child, texts: &[&str], then: impl FnOnce()) -> CommandOutput {
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let (mut seen, mut line) = (String::new(), String::new());
    while !texts.iter().all(|text| seen.contains(text)) {
        line.clear();
        assert!(out.read_line(&mut line).unwrap() > 0, "it ended too soon: {seen}");
        seen.push_str(&line);
    }
    then();
    out.read_to_string(&mut seen).unwrap();
    CommandOutput { out: seen, ..CommandOutput::of(child.wait_with_output().unwrap()) }
}

/// Creates a temporary directory that the test shares with the jobs of `stead run`. Jobs have a
/// private `/tmp` and private copies of the system directories, so the home directory is used if
/// Cargo's target directory is in one of them.
pub fn job_visible_dir() -> tempfile::TempDir {
    let built = std::fs::canonicalize(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let is_hidden = ["/tmp", "/var", "/opt", "/usr"].iter().any(|it| built.starts_with(it));
    tempfile::tempdir_in(std::env::home_dir().filter(|_| is_hidden).unwrap_or(built)).unwrap()
}
