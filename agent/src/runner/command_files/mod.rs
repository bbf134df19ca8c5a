//! Manages a step's command files, such as `GITHUB_ENV` and `GITHUB_OUTPUT`, and converts their
//! contents into effects on the job. Executed steps and cache hits both go through this module.

mod parse;

use std::collections::BTreeMap;
use std::io;

use steading_model::limits::SUMMARY_BYTES_MAX;

use crate::exec::workspace::Workspace;
use crate::process::SideEffects;
use parse::{parse_entries, prepend_path};

/// For each command file: its environment variable, its member of the `github` context, and its
/// file name.
pub(super) const COMMAND_FILES: [(&str, &str, &str); 5] = [
    ("GITHUB_ENV", "env", "set_env"),
    ("GITHUB_OUTPUT", "output", "set_output"),
    ("GITHUB_PATH", "path", "add_path"),
    ("GITHUB_STATE", "state", "save_state"),
    ("GITHUB_STEP_SUMMARY", "step_summary", "step_summary"),
];

/// Creates the empty command files for a step.
pub(super) fn prepare_files(workspace: &Workspace) -> io::Result<()> {
    workspace.begin_step(COMMAND_FILES.iter().map(|(_, _, file)| *file))
}

/// Reads and removes a step's command files.
///
/// As on GitHub's runner, a summary file is kept along with a masked copy, because some actions
/// collect the job's summaries from these files. `is_last` is true if the job has no processes
/// left, in which case empty files can be reused.
pub(super) fn collect_files(
    workspace: &Workspace,
    is_last: bool,
    mask: impl Fn(&str) -> String,
) -> io::Result<SideEffects> {
    let files = || COMMAND_FILES.iter().map(|(_, _, file)| *file);
    // Remove the files on error too, so that the next step gets fresh ones.
    let take = |name: &str| {
        workspace
            .take_shared(&workspace.step_file(name))
            .inspect_err(|_| workspace.end_step(files()))
    };
    let written = SideEffects {
        env: take("set_env")?,
        output: take("set_output")?,
        path: take("add_path")?,
        state: take("save_state")?,
        summary: take("step_summary")?,
    };
    let stays = (1..=SUMMARY_BYTES_MAX).contains(&written.summary.len());
    if stays {
        let copy = format!("{}-scrubbed", workspace.step_file("step_summary"));
        // Ignore a failure to write the copy, such as a full disk. The summary itself is still
        // used.
        let _ = workspace.put_shared(&copy, mask(&text(&written.summary)).as_bytes(), true);
    }
    let SideEffects { env, output, path, state, summary } = &written;
    let each = || files().zip([env, output, path, state, summary]);
    let empty = || each().filter(|(_, bytes)| bytes.is_empty()).map(|(file, _)| file);
    let are_spare = is_last && workspace.spare(empty());
    let goes = |(file, bytes): &(&str, &Vec<u8>)| match bytes.is_empty() {
        true => !are_spare,
        false => !(stays && *file == "step_summary"),
    };
    workspace.end_step(each().filter(goes).map(|(file, _)| file));
    Ok(written)
}

/// The parsed contents of a step's command files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    pub(super) env: Vec<(String, String)>,
    pub(super) output: Vec<(String, String)>,
    path: String,
    /// State saved for later stages of the same action.
    pub(super) state: Vec<(String, String)>,
    pub(super) summary: String,
    /// Parse errors, each of which fails the step. Entries before the error and in other files
    /// still apply.
    pub(super) errors: Vec<String>,
    /// Messages about content that was ignored. As on GitHub, these do not fail the step.
    pub(super) ignored: Vec<String>,
}

/// Returns the directories to prepend to a step's PATH: the `GITHUB_PATH` entries, then the `bin`
/// directories in the job's home. The home's directories are omitted if `env` sets PATH.
pub(super) fn path_before(
    path: &[String],
    workspace: &Workspace,
    env: &BTreeMap<String, String>,
) -> Vec<String> {
    let is_wanted = |folder: &String| !path.contains(folder) && !env.contains_key("PATH");
    let programs = workspace.user_bin_dirs().into_iter().filter(is_wanted);
    path.iter().cloned().chain(programs).collect()
}

impl Effects {
    pub(super) fn read(written: &SideEffects) -> Self {
        let mut effects = Self { path: text(&written.path), ..Self::default() };
        effects.env = effects.entries("GITHUB_ENV", &written.env);
        effects.output = effects.entries("GITHUB_OUTPUT", &written.output);
        effects.state = effects.entries("GITHUB_STATE", &written.state);
        if effects.env.iter().any(is_blocked_variable) {
            effects
                .ignored
                .push("`NODE_OPTIONS` cannot be set through GITHUB_ENV and was ignored".into());
        }
        effects.env.retain(|variable| !is_blocked_variable(variable));
        // Truncate at the first NUL byte, which an environment variable cannot contain.
        effects.env.iter_mut().for_each(|(_, it)| it.truncate(it.find('\0').unwrap_or(it.len())));
        if written.summary.len() > SUMMARY_BYTES_MAX {
            effects.ignored.push(format!(
                "GITHUB_STEP_SUMMARY upload aborted: the summary is {} bytes, and the limit is \
                 {SUMMARY_BYTES_MAX}",
                written.summary.len()
            ));
        } else {
            effects.summary = text(&written.summary);
        }
        effects
    }

    /// Adds the values from the deprecated `set-env` and `add-path` commands. They apply before the
    /// values from the command files.
    pub(super) fn add_unsecure(&mut self, env: Vec<(String, String)>, path: Vec<String>) {
        self.env.splice(..0, env.into_iter().filter(|variable| !is_blocked_variable(variable)));
        if !path.is_empty() {
            self.path = [path.join("\n"), std::mem::take(&mut self.path)].join("\n");
        }
    }

    /// Prepends the `GITHUB_PATH` entries to `path`.
    pub(super) fn prepend_to(&self, path: &mut Vec<String>) {
        prepend_path(path, &self.path);
    }

    fn entries(&mut self, file: &str, bytes: &[u8]) -> Vec<(String, String)> {
        let (entries, error) = parse_entries(&text(bytes));
        self.errors.extend(error.map(|error| format!("{file}: {error}")));
        entries
    }
}

/// Whether a step may not export this variable. `NODE_OPTIONS` would let the step inject code into
/// every later Node.js process.
fn is_blocked_variable((name, _): &(String, String)) -> bool {
    name.eq_ignore_ascii_case("NODE_OPTIONS")
}

/// Returns the size in bytes of `text` when escaped as a JSON string. Coordinators reject documents
/// above a size limit.
pub(super) fn json_escaped_len(text: &str) -> usize {
    let bytes = text.bytes().map(|byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        0..0x20 => 6,
        _ => 1,
    });
    bytes.sum()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_matches_the_json_encoding() {
        for text in ["", "plain é", "\"a\\b\"\n\t\r", "\u{0}\u{1b}[0m\u{7f}"] {
            assert_eq!(json_escaped_len(text) + 2, serde_json::to_string(text).unwrap().len());
        }
    }
}
