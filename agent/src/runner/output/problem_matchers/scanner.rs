//! Applies a job's problem matchers to a step's output, and resolves the file paths in the
//! resulting annotations.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

use steading_workflow::job::Annotation;

use super::{Matchers, PartialMatches};
use crate::containers::to_step_path;
use crate::exec::workspace::Workspace;
use crate::mask::Secrets;
use crate::process::Stream;

/// Maximum size of a matcher file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Lines longer than this many bytes are not matched.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Scans one step's output for problems.
#[derive(Debug, Default)]
pub(crate) struct ProblemScanner {
    matchers: Matchers,
    /// If `None`, no matcher files are read and no paths are resolved.
    workspace: Option<Workspace>,
    /// Directory of the source checkout, relative to the workspace.
    source_dir: PathBuf,
    /// The incomplete last line of each stream.
    open: [String; 2],
    /// Multi-line match state. As on GitHub's runner, each stream has its own.
    found: [PartialMatches; 2],
}

impl ProblemScanner {
    pub(crate) fn new(matchers: Matchers, workspace: Workspace, source_at: PathBuf) -> Self {
        Self { matchers, workspace: Some(workspace), source_dir: source_at, ..Self::default() }
    }

    /// Consumes text from one stream and returns the problems found. Lines are masked before
    /// matching, because a capture group could split a secret.
    pub(crate) fn text(
        &mut self,
        stream: Stream,
        text: &str,
        secrets: &Secrets,
    ) -> Vec<Annotation> {
        if self.matchers.is_empty() {
            return Vec::new();
        }
        let open = &mut self.open[stream as usize];
        let mut problems = Vec::new();
        for part in text.split_inclusive('\n') {
            if open.len() <= LINE_BYTES_MAX {
                open.push_str(part);
            }
            if !part.ends_with('\n') {
                continue;
            }
            let line = std::mem::take(open);
            // Skip overlong lines. Truncating before masking could leave part of a secret.
            if line.len() <= LINE_BYTES_MAX {
                for line in secrets.mask(&line).trim_end_matches(['\r', '\n']).split('\r') {
                    problems.extend(self.matchers.read(line, &mut self.found[stream as usize]));
                }
            }
        }
        if let Some(workspace) = &self.workspace {
            problems.iter_mut().for_each(|problem| self.in_workspace(workspace, problem));
        }
        problems
    }

    /// Matches the stream's last line if it has no line ending.
    pub(crate) fn end(&mut self, stream: Stream, secrets: &Secrets) -> Vec<Annotation> {
        let end = if self.open[stream as usize].is_empty() { "" } else { "\n" };
        self.text(stream, end, secrets)
    }

    /// Adds the matchers in the file `path`, or removes them if `adds` is false. `path` is as seen
    /// by the step.
    pub(crate) fn read_file(&self, path: &str, adds: bool) -> Result<(), String> {
        let Some(workspace) = &self.workspace else { return Ok(()) };
        let path = &to_step_path(workspace, Path::new(path.trim()));
        let read = || {
            let file = open(workspace, path)?;
            let mut text = String::new();
            file.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
            Ok::<_, io::Error>(text)
        };
        let text = read().map_err(|error| error.to_string())?;
        if adds { self.matchers.add(&text) } else { self.matchers.remove_all(&text) }
    }

    pub(crate) fn remove(&self, owner: &str) {
        self.matchers.remove(owner);
    }

    /// Converts an absolute path in the workspace to a path relative to the source checkout. Other
    /// paths are returned unchanged.
    pub(crate) fn in_source(&self, file: &str) -> String {
        let inside = self.workspace.as_ref().and_then(|workspace| {
            let path = to_step_path(workspace, Path::new(file));
            let inside = path.strip_prefix(&workspace.step_paths().workspace).ok()?;
            Some(inside.strip_prefix(&self.source_dir).unwrap_or(inside).display().to_string())
        });
        inside.filter(|it| !it.is_empty()).unwrap_or_else(|| file.to_owned())
    }

    /// Makes the problem's file path relative to the source checkout. Clears the path if the file
    /// does not exist in the workspace.
    fn in_workspace(&self, workspace: &Workspace, problem: &mut Annotation) {
        let root = &workspace.step_paths().workspace;
        problem.file = problem.file.take().and_then(|file| {
            let file = to_step_path(workspace, Path::new(&file));
            let inside = file.strip_prefix(root).unwrap_or(&file);
            // Resolve `..` components lexically.
            let mut parts = Vec::new();
            for part in inside.components() {
                match part {
                    Component::ParentDir => drop(parts.pop()?),
                    Component::Normal(name) => parts.push(name),
                    _ => (),
                }
            }
            let inside: PathBuf = parts.into_iter().collect();
            open(workspace, &inside).ok()?;
            Some(inside.strip_prefix(&self.source_dir).unwrap_or(&inside).display().to_string())
        });
    }
}

/// Opens a file by the path that the step uses.
fn open(workspace: &Workspace, path: &Path) -> io::Result<File> {
    let dir = workspace.open_dir(path.parent().unwrap_or(Path::new(".")))?;
    dir.file(Path::new(path.file_name().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_stream_does_not_interrupt_a_multi_line_match() {
        let mut problems = ProblemScanner::default();
        let file = r#"{"problemMatcher": [{"owner": "o", "pattern": [
            {"regexp": "^in (.*)", "file": 1}, {"regexp": "^- (.*)", "message": 1, "loop": true}]}]}"#;
        problems.matchers.add(file).unwrap();
        let said =
            [(Stream::Out, "in a\n- one\n"), (Stream::Err, "50%\n"), (Stream::Out, "- two\n")];
        let found =
            said.into_iter().flat_map(|(it, text)| problems.text(it, text, &Secrets::default()));
        assert_eq!(Vec::from_iter(found.map(|it| it.message)), ["one", "two"]);
    }
}
