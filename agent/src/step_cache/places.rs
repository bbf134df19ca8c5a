//! Classifies paths by the job directory that contains them, and applies `cache.ignore`.

use std::path::Path;

use steading_cas::tree::{PatternError, Patterns};

use super::Request;
use super::job_files::{JobFiles, below, join, printable, split};

/// Listing this variable in `cache.ignore` also ignores the event payload file. Users cannot list
/// the file itself, because its path depends on the agent.
const EVENT_VARIABLE: &str = "GITHUB_EVENT_PATH";

/// The job's directories, and the paths that the step cache leaves out.
#[derive(Debug)]
pub(super) struct Places {
    pub(super) workspace: String,
    home: Option<String>,
    /// Whether other jobs use the same home directory.
    is_home_shared: bool,
    temporary: [String; 3],
    /// The file with the event's payload.
    event: Option<String>,
    /// The script and the command files, which are keyed and stored separately.
    runner_files: Vec<String>,
    /// The patterns of `cache.ignore`, grouped by the directory that they are relative to.
    ignored: Vec<(String, Patterns)>,
}

impl Places {
    pub(super) fn of(request: &Request, files: &JobFiles) -> Result<Self, PatternError> {
        let paths = request.workspace.step_paths();
        let workspace = files.canonical(&paths.workspace);
        let home_variable = request.variable("HOME").filter(|it| it.len() > 1);
        let home = home_variable.map(|it| files.canonical(Path::new(it)));

        let mut lists = [Vec::new(), Vec::new(), Vec::new()];
        for entry in &request.spec.ignore {
            let in_home = entry.strip_prefix("~/").or_else(|| below(home_variable?, entry));
            match (in_home, entry.strip_prefix('/')) {
                (Some(pattern), _) => lists[1].push(pattern),
                (None, Some(pattern)) => lists[2].push(pattern),
                (None, None) => lists[0].push(entry.as_str()),
            }
        }
        let mut ignored = Vec::new();
        let dirs = [Some(workspace.clone()), home.clone(), Some(String::new())];
        for (dir, list) in dirs.into_iter().zip(lists).filter(|(_, list)| !list.is_empty()) {
            let patterns = Patterns::parse(&list)?;
            ignored.extend(dir.map(|dir| (dir, patterns)));
        }

        // The command files do not exist yet, so resolve their directory.
        let runner_file = |path: &String| {
            let (dir, name) = split(path);
            join(&files.canonical(Path::new(dir)), name)
        };
        Ok(Self {
            workspace,
            home,
            is_home_shared: !request.workspace.has_home(),
            event: request.variable(EVENT_VARIABLE).map(|it| files.canonical(Path::new(it))),
            temporary: [&paths.temp, Path::new("/tmp"), Path::new("/var/tmp")]
                .map(|dir| files.canonical(dir)),
            runner_files: request.runner_files.iter().map(runner_file).collect(),
            ignored,
        })
    }

    pub(super) fn is_ignored(&self, path: &str) -> bool {
        let matches = |(dir, patterns): &(String, Patterns)| {
            below(dir, path).is_some_and(|rest| !rest.is_empty() && patterns.matches(rest))
        };
        self.runner_files.iter().any(|file| file == path)
            || self.ignored.iter().any(matches)
            || self.event.as_deref() == Some(path) && self.is_variable_ignored(EVENT_VARIABLE)
    }

    /// Whether `cache.ignore` matches a variable. The setting does not distinguish variable names
    /// from workspace-relative paths, so the workspace patterns apply to both.
    pub(super) fn is_variable_ignored(&self, name: &str) -> bool {
        self.ignored.iter().any(|(dir, it)| *dir == self.workspace && it.matches(name))
    }

    /// Returns a path relative to the workspace, if it lies inside the workspace.
    pub(super) fn in_workspace<'a>(&self, path: &'a str) -> Option<&'a str> {
        below(&self.workspace, path).filter(|rest| !rest.is_empty())
    }

    /// Whether `path` is in the workspace, the home directory or a temporary directory.
    pub(super) fn belongs_to_job(&self, path: &str) -> bool {
        let mut dirs = [&self.workspace].into_iter().chain(&self.home).chain(&self.temporary);
        dirs.any(|dir| below(dir, path).is_some())
    }

    pub(super) fn is_in_home(&self, path: &str) -> bool {
        let in_home = self.home.as_ref().is_some_and(|home| below(home, path).is_some());
        in_home && self.in_workspace(path).is_none()
    }

    pub(super) fn is_in_shared_home(&self, path: &str) -> bool {
        self.is_home_shared && self.is_in_home(path)
    }

    /// Formats a path for a message, in the form that `cache.ignore` accepts.
    pub(super) fn display(&self, path: &str) -> String {
        if self.event.as_deref() == Some(path) {
            return format!("the file in `{EVENT_VARIABLE}`");
        }
        match (below(&self.workspace, path), self.home.as_ref().and_then(|it| below(it, path))) {
            (Some(""), _) => "`.`".to_owned(),
            (Some(rest), _) => format!("`{}`", printable(rest)),
            (None, Some(rest)) => format!("`~/{}`", printable(rest)),
            (None, None) => format!("`{}`", printable(path)),
        }
    }

    /// Formats the first few of `paths` for a message.
    pub(super) fn display_all<'a>(&self, paths: impl IntoIterator<Item = &'a String>) -> String {
        const SHOWN_MAX: usize = 10;
        let mut paths = paths.into_iter();
        let shown = Vec::from_iter(paths.by_ref().take(SHOWN_MAX).map(|it| self.display(it)));
        match paths.count() {
            0 => shown.join(", "),
            more => format!("{} and {more} more", shown.join(", ")),
        }
    }
}
