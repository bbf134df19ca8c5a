//! Runs `git` in the user's repository, isolated from environment variables and settings that would
//! change its results.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::SourceError;

/// The error message when Git is not installed. Callers compare against this constant.
pub(super) const NO_GIT: &str = "git is not installed";

/// Prefix of Git's warning about an unreadable directory. Git continues without that directory's
/// untracked files.
const UNREADABLE_DIR_WARNING: &str = "warning: could not open directory ";

/// Environment variables, set by hooks or users, that would make Git use another repository or
/// present this one differently.
const CLEARED_VARIABLES: [&str; 17] = [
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

/// Configuration keys that make another user's repository unsafe to read, because they can run
/// programs or load further configuration.
const UNSAFE_CONFIG_KEYS: [&str; 6] = [
    "filter.",
    "include.",
    "includeif.",
    "extensions.partialclone",
    "extensions.worktreeconfig",
    "remote.",
];

/// Runs Git commands in one directory.
#[derive(Debug)]
pub(super) struct Git<'a> {
    dir: &'a Path,
    /// The repository's root, if the repository belongs to another user and must be passed as
    /// `safe.directory`.
    safe_directory: Option<&'a Path>,
    /// An object directory to use instead of the repository's own.
    objects: Option<&'a Path>,
}

impl<'a> Git<'a> {
    /// Prepares to run Git in `dir`, inside the repository at `top`.
    ///
    /// Git rejects a repository that another user owns, because its configuration may run programs.
    /// Such a repository is allowed here if its configuration runs none. A clone mounted into a
    /// container is a common case.
    pub(super) fn at(dir: &'a Path, top: &'a Path) -> Result<Self, SourceError> {
        let mut git = Self { dir, safe_directory: None, objects: None };
        let us = nix::unistd::geteuid().as_raw();
        let repository = top.join(".git");
        let owners = [top, repository.as_path()].map(|path| path.metadata().map(|meta| meta.uid()));
        if owners.into_iter().all(|owner| owner.is_ok_and(|owner| owner == us)) {
            return Ok(git);
        }
        // If `.git` is a file that points elsewhere, leave the ownership check to Git.
        let Ok(config) = repository.join("config").canonicalize() else { return Ok(git) };
        let named =
            git.run("config", &["--file", &config.to_string_lossy(), "--name-only", "--list"])?;
        let named = String::from_utf8_lossy(&named).to_lowercase();
        let strange = |name: &str| {
            UNSAFE_CONFIG_KEYS.iter().any(|strange| name.starts_with(strange))
                && (!name.starts_with("remote.") || name.ends_with(".promisor"))
        };
        if !named.lines().any(strange) {
            git.safe_directory = Some(top);
        }
        Ok(git)
    }

    /// Returns a runner that uses `objects` as its object directory.
    pub(super) fn with_objects(&self, objects: &'a Path) -> Self {
        Self { objects: Some(objects), ..*self }
    }

    /// Runs a command to completion and returns its standard output.
    pub(super) fn run(
        &self,
        command: &'static str,
        arguments: &[&str],
    ) -> Result<Vec<u8>, SourceError> {
        self.finish(self.start(command, arguments)?, command)
    }

    /// Like `run`, with a file as standard input. A pipe could deadlock if both the input and the
    /// output buffers filled up.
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
        for name in CLEARED_VARIABLES {
            git.env_remove(name);
        }
        git.arg("-C")
            .arg(self.dir)
            // Do not run the repository's file system monitor, and take no locks that could disturb
            // the user.
            .args(["-c", "core.fsmonitor=false", "-c", "core.quotePath=false"])
            .arg("--no-optional-locks")
            // Make `pack-objects` write a single pack.
            .args(["-c", "pack.packSizeLimit=0"])
            .env("GIT_NO_REPLACE_OBJECTS", "1")
            .env("LC_ALL", "C");
        if let Some(top) = self.safe_directory {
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
        let stderr = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(self.failed(command, stderr.trim().to_owned()));
        }
        if let Some(folder) =
            stderr.lines().find_map(|line| line.strip_prefix(UNREADABLE_DIR_WARNING))
        {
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
