//! The program `git`, in a repository of the person's.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::SourceError;

/// What is said when there is no git. Compared with, so it stands once.
pub(super) const NO_GIT: &str = "git is not installed";

/// How git tells of a folder whose untracked files it cannot list. It goes on without them.
const CLOSED: &str = "warning: could not open directory ";

/// Set in hooks and by people, where they name another repository than the folder's, or show
/// it otherwise than it is.
const MISLEADING: [&str; 17] = [
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_DEFAULT_HASH",
    "GIT_DIR",
    "GIT_GLOB_PATHSPECS",
    "GIT_GRAFT_FILE",
    "GIT_ICASE_PATHSPECS",
    "GIT_IMPLICIT_WORK_TREE",
    "GIT_INDEX_FILE",
    "GIT_LITERAL_PATHSPECS",
    "GIT_NAMESPACE",
    "GIT_NOGLOB_PATHSPECS",
    "GIT_OBJECT_DIRECTORY",
    "GIT_PREFIX",
    "GIT_REPLACE_REF_BASE",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
];

/// What a repository's own settings may not hold if it belongs to somebody else: they name
/// programs that git would run here, or lead to more settings.
const STRANGE: [&str; 6] = [
    "filter.",
    "include.",
    "includeif.",
    "extensions.partialclone",
    "extensions.worktreeconfig",
    "remote.",
];

/// `git` in one folder.
#[derive(Debug)]
pub(super) struct Git<'a> {
    dir: &'a Path,
    /// The repository's folder, where it belongs to somebody else.
    foreign: Option<&'a Path>,
    /// Where objects are written to and read from, instead of the repository.
    objects: Option<&'a Path>,
}

impl<'a> Git<'a> {
    /// Git refuses a repository of another user, for its settings may name programs. One that
    /// names none is read all the same: a container with somebody's clone is such a case.
    pub(super) fn at(dir: &'a Path, top: &'a Path) -> Result<Self, SourceError> {
        let mut git = Self { dir, foreign: None, objects: None };
        let us = nix::unistd::geteuid().as_raw();
        let repository = top.join(".git");
        let owners = [top, repository.as_path()].map(|path| path.metadata().map(|meta| meta.uid()));
        if owners.into_iter().all(|owner| owner.is_ok_and(|owner| owner == us)) {
            return Ok(git);
        }
        // A file of that name leads elsewhere: git may decide.
        let Ok(config) = repository.join("config").canonicalize() else { return Ok(git) };
        let named =
            git.run("config", &["--file", &config.to_string_lossy(), "--name-only", "--list"])?;
        let named = String::from_utf8_lossy(&named).to_lowercase();
        let strange = |name: &str| {
            STRANGE.iter().any(|strange| name.starts_with(strange))
                && (!name.starts_with("remote.") || name.ends_with(".promisor"))
        };
        if !named.lines().any(strange) {
            git.foreign = Some(top);
        }
        Ok(git)
    }

    /// The same with another place for objects.
    pub(super) fn with_objects(&self, objects: &'a Path) -> Self {
        Self { objects: Some(objects), ..*self }
    }

    /// Runs it to its end.
    pub(super) fn run(
        &self,
        command: &'static str,
        arguments: &[&str],
    ) -> Result<Vec<u8>, SourceError> {
        self.finish(self.start(command, arguments)?, command)
    }

    /// Likewise, with a file as its input: a pipe could fill up while its answer does.
    pub(super) fn run_with(
        &self,
        command: &'static str,
        arguments: &[&str],
        input: File,
    ) -> Result<Vec<u8>, SourceError> {
        self.finish(self.spawn(command, arguments, input.into())?, command)
    }

    pub(super) fn start(
        &self,
        command: &'static str,
        arguments: &[&str],
    ) -> Result<Child, SourceError> {
        self.spawn(command, arguments, Stdio::null())
    }

    fn spawn(
        &self,
        command: &'static str,
        arguments: &[&str],
        input: Stdio,
    ) -> Result<Child, SourceError> {
        let mut git = Command::new("git");
        for name in MISLEADING {
            git.env_remove(name);
        }
        git.arg("-C")
            .arg(self.dir)
            // Neither a program of the repository's choice nor a lock that gets in the way.
            .args(["-c", "core.fsmonitor=false", "-c", "core.quotePath=false"])
            .arg("--no-optional-locks")
            // What is packed at once is one pack.
            .args(["-c", "pack.packSizeLimit=0"])
            .env("GIT_NO_REPLACE_OBJECTS", "1")
            .env("LC_ALL", "C");
        if let Some(top) = self.foreign {
            git.arg("-c").arg(format!("safe.directory={}", top.display()));
        }
        if let Some(objects) = self.objects {
            git.env("GIT_OBJECT_DIRECTORY", objects);
        }
        git.arg(command).args(arguments).stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        git.spawn().map_err(|error| {
            let message = match error.kind() {
                std::io::ErrorKind::NotFound => NO_GIT.to_owned(),
                _ => error.to_string(),
            };
            self.failed(command, message)
        })
    }

    pub(super) fn finish(
        &self,
        child: Child,
        command: &'static str,
    ) -> Result<Vec<u8>, SourceError> {
        let output = child.wait_with_output();
        let output = output.map_err(|error| self.failed(command, error.to_string()))?;
        let said = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(self.failed(command, said.trim().to_owned()));
        }
        if let Some(folder) = said.lines().find_map(|line| line.strip_prefix(CLOSED)) {
            tracing::warn!(
                "omitted from the source snapshot: cannot open directory {folder}; make it \
                 readable or add it to `.gitignore`"
            );
        }
        Ok(output.stdout)
    }

    pub(super) fn failed(&self, command: &'static str, message: String) -> SourceError {
        SourceError::Git { command, dir: self.dir.to_owned(), message }
    }
}
