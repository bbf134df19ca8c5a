//! What a step leaves for its job through files. Executed or replayed from the
//! cache, it is applied here and nowhere else.

use std::collections::BTreeMap;
use std::io;

use steading_model::limits::SUMMARY_BYTES_MAX;

use super::files::{parse_entries, prepend_path};
use crate::cached::SideEffects;
use crate::workspace::Workspace;

/// Variable, name in the `github` context and name of the file.
pub(super) const FILES: [(&str, &str, &str); 5] = [
    ("GITHUB_ENV", "env", "set_env"),
    ("GITHUB_OUTPUT", "output", "set_output"),
    ("GITHUB_PATH", "path", "add_path"),
    ("GITHUB_STATE", "state", "save_state"),
    ("GITHUB_STEP_SUMMARY", "step_summary", "step_summary"),
];

/// Makes the empty files.
pub(super) fn prepare_files(workspace: &Workspace) -> io::Result<()> {
    workspace.begin_step(FILES.iter().map(|(_, _, file)| *file))
}

/// Takes what the step left in them. A summary stays, beside a copy without secrets, as under GitHub's runner:
/// actions gather those of their job so. `is_last`: the job has no process any more.
pub(super) fn collect_files(
    workspace: &Workspace,
    is_last: bool,
    mask: impl Fn(&str) -> String,
) -> io::Result<SideEffects> {
    let files = || FILES.iter().map(|(_, _, file)| *file);
    // The next step has others, also where these are broken.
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
        // On a full disk the summary itself counts all the same.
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

/// What the files say, understood.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    pub(super) env: Vec<(String, String)>,
    pub(super) output: Vec<(String, String)>,
    path: String,
    /// For later stages of the same step.
    pub(super) state: Vec<(String, String)>,
    pub(super) summary: String,
    /// What could not be understood. Each fails the step; what stands before it and the other files
    /// count.
    pub(super) errors: Vec<String>,
    /// What does not count, though the step goes well, as on GitHub.
    pub(super) ignored: Vec<String>,
}

/// What comes before PATH for a step with this `env`: what GITHUB_PATH got, then the home's folders for programs, unless
/// the workflow has a PATH of its own.
pub(super) fn path_before(
    path: &[String],
    workspace: &Workspace,
    env: &BTreeMap<String, String>,
) -> Vec<String> {
    let is_wanted = |folder: &String| !path.contains(folder) && !env.contains_key("PATH");
    let programs = workspace.programs().into_iter().filter(is_wanted);
    path.iter().cloned().chain(programs).collect()
}

impl Effects {
    pub(super) fn read(written: &SideEffects) -> Self {
        let mut effects = Self { path: text(&written.path), ..Self::default() };
        effects.env = effects.entries("GITHUB_ENV", &written.env);
        effects.output = effects.entries("GITHUB_OUTPUT", &written.output);
        effects.state = effects.entries("GITHUB_STATE", &written.state);
        if effects.env.iter().any(is_barred) {
            effects
                .ignored
                .push("`NODE_OPTIONS` cannot be set through GITHUB_ENV and was ignored".into());
        }
        effects.env.retain(|variable| !is_barred(variable));
        // No process can be given more of it.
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

    /// Adds what the step's output set, before what its files did.
    pub(super) fn add_unsecure(&mut self, env: Vec<(String, String)>, path: Vec<String>) {
        self.env.splice(..0, env.into_iter().filter(|variable| !is_barred(variable)));
        if !path.is_empty() {
            self.path = [path.join("\n"), std::mem::take(&mut self.path)].join("\n");
        }
    }

    /// Puts GITHUB_PATH's entries in front of `path`.
    pub(super) fn prepend_to(&self, path: &mut Vec<String>) {
        prepend_path(path, &self.path);
    }

    fn entries(&mut self, file: &str, bytes: &[u8]) -> Vec<(String, String)> {
        let (entries, error) = parse_entries(&text(bytes));
        self.errors.extend(error.map(|error| format!("{file}: {error}")));
        entries
    }
}

/// It would let a step run code inside every later program that uses node.
fn is_barred((name, _): &(String, String)) -> bool {
    name.eq_ignore_ascii_case("NODE_OPTIONS")
}

/// What a text takes in a document, bytes: a coordinator reads none above its bound.
pub(super) fn written(text: &str) -> usize {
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
    fn texts_count_as_documents_have_them() {
        for text in ["", "plain é", "\"a\\b\"\n\t\r", "\u{0}\u{1b}[0m\u{7f}"] {
            assert_eq!(written(text) + 2, serde_json::to_string(text).unwrap().len());
        }
    }
}
