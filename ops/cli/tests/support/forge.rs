//! A fake forge that publishes actions as Git repositories in a local directory.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use steading_capabilities::skip;

use super::{CommandOutput, TestDir};

/// A fake `node` that runs actions as shell scripts, so that tests work on machines without
/// Node.js.
const NODE: &str = "#!/bin/sh\n[ \"$1\" = --version ] && echo v24.0.0 && exit\n. \"$1\"\n";

/// A directory of action repositories, with helpers to run workflows that use them.
pub struct Forge {
    pub place: TestDir,
}

impl Forge {
    /// Creates an empty forge. Returns `None` and records a skip if Node.js 20 or later is not
    /// installed.
    pub fn new() -> Option<Self> {
        let version = Command::new("node").arg("--version").output();
        let version = version.map(|said| String::from_utf8_lossy(&said.stdout).into_owned());
        let release = version.ok().and_then(|version| {
            version.trim().strip_prefix('v')?.split('.').next()?.parse::<u32>().ok()
        });
        if release.is_none_or(|release| release < 20) {
            skip("node", "Node.js 20 or later is not installed");
            return None;
        }
        Some(Self { place: TestDir::empty() })
    }

    /// Commits `files` to `repository` and points `tag` at the new commit.
    pub fn publish(&self, repository: &str, tag: &str, files: &[(&str, &str)]) {
        let folder = format!("forge/{repository}");
        for (name, text) in files {
            self.place.write(&format!("{folder}/{name}"), text);
        }
        for words in
            [&["init", "-q"][..], &["add", "."], &["commit", "-qm", tag], &["tag", "-f", tag]]
        {
            let mut git = Command::new("git");
            git.args(["-c", "user.name=a", "-c", "user.email=a@b.example"]).args(words);
            assert!(
                git.current_dir(self.place.path().join(&folder)).output().unwrap().status.success()
            );
        }
    }

    /// Runs a workflow with one job, `a`, that has the YAML keys in `job`. Node.js actions run as
    /// shell scripts through the fake `node`.
    pub fn run_job(&self, job: &str) -> CommandOutput {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    {job}\n");
        self.place.write("src/p.yml", text);
        let node = self.fake_node();
        let source = format!("*={}", self.place.path().join("forge").display());
        let words = ["run", "src/p.yml", "--source", "src", "--data-dir", "data", "--verbose"];
        // `--host-env` lets the actions write files for the test in the host's `/tmp`.
        let actions = ["--actions", &source, "--node", &node, "--host-env"];
        self.place.run(&[&words[..], &actions].concat())
    }

    /// Installs the fake `node`, which runs actions as shell scripts, and returns its path.
    pub fn fake_node(&self) -> String {
        let node = self.place.write("node", NODE);
        std::fs::set_permissions(&node, Permissions::from_mode(0o755)).unwrap();
        node.display().to_string()
    }

    /// Runs a workflow with one job that has the given steps.
    pub fn run(&self, steps: &str) -> CommandOutput {
        let head = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n";
        self.run_pipeline(&format!("{head}{steps}"))
    }

    /// Returns the commit that `tag` currently points to in `repository`.
    pub fn commit_of(&self, repository: &str, tag: &str) -> String {
        let folder = self.place.path().join("forge").join(repository);
        let said = Command::new("git").args(["rev-parse", tag]).current_dir(folder).output();
        String::from_utf8(said.unwrap().stdout).unwrap().trim().to_owned()
    }

    pub fn run_pipeline(&self, text: &str) -> CommandOutput {
        self.run_file("p.yml", text)
    }

    /// Like `run_pipeline`, but the steps can access the forge's directory.
    pub fn run_with_host_env(&self, text: &str) -> CommandOutput {
        self.run_with("p.yml", text, &["--host-env"])
    }

    /// Writes the workflow to `file` in the source directory and runs the workflow.
    pub fn run_file(&self, file: &str, text: &str) -> CommandOutput {
        self.run_with(file, text, &[])
    }

    fn run_with(&self, file: &str, text: &str, more: &[&str]) -> CommandOutput {
        let file = format!("src/{file}");
        self.place.write(&file, text);
        let source = format!("*={}", self.place.path().join("forge").display());
        let words = ["run", &file, "--source", "src", "--data-dir", "data", "--verbose"];
        self.place.run(&[&words[..], &["--actions", &source], more].concat())
    }
}

/// Asserts that stdout contains all `texts` in the given order.
pub fn check_order(said: &CommandOutput, texts: &[&str]) {
    let mut from = 0;
    for text in texts {
        let found = said.out[from..].find(text);
        from += found.unwrap_or_else(|| panic!("no `{text}` from {from} on in {said}"));
    }
}
