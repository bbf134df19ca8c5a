//! The shell scripts of its inputs that a step's own script runs. What generators write, as `configure`, looks into every
//! corner of a machine, and is not among them: it has no shell's ending.

use std::collections::BTreeSet;

use steading_cas::Dir;
use steading_cas::tree::Directory;

use super::words::{SCRIPTS_BYTES_MAX, path_of, text_within};

/// What may stand before a file that is run, besides options and variables.
const BEFORE: [&str; 14] = [
    "!", ".", "bash", "do", "else", "env", "exec", "if", "pipefail", "sh", "source", "then",
    "time", "{",
];

/// Their paths and texts. Where the way to one is not plain, all that have its name.
pub(crate) fn shell_scripts(
    script: &str,
    workspace: &Dir,
    working_directory: &str,
    inputs: &Directory,
) -> Vec<(String, String)> {
    let (mut paths, mut names) = (BTreeSet::new(), BTreeSet::new());
    for file in called(script) {
        match path_of(inputs, working_directory, file) {
            Some(path) => paths.insert(path),
            None => names.insert(name_of(file)),
        };
    }
    if !names.is_empty() {
        inputs.visit(&mut |path, _| {
            paths.extend(names.contains(name_of(path)).then(|| path.to_owned()))
        });
    }
    let mut room = SCRIPTS_BYTES_MAX;
    let read = |path: String| text_within(workspace, &path, &mut room).map(|text| (path, text));
    paths.into_iter().filter_map(read).collect()
}

fn called(script: &str) -> impl Iterator<Item = &str> {
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let commands = code.flat_map(|line| line.split([';', '|', '&', '(', ')', '`']));
    let leads =
        |word: &str| BEFORE.contains(&name_of(word)) || word.starts_with('-') || word.contains('=');
    let programs = commands.filter_map(move |it| it.split_whitespace().find(|word| !leads(word)));
    let programs = programs.map(|it| it.trim_matches(['"', '\'']));
    programs.filter(|it| [".sh", ".bash"].iter().any(|end| it.ends_with(end)))
}

fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_counts_where_it_is_run_and_not_where_it_is_named() {
        for (script, want) in [
            ("cd ci && A=1 ./a.sh >b.sh", "./a.sh"),
            ("if /bin/bash -eo pipefail a.sh; then . b.bash; fi", "a.sh b.bash"),
            ("v=$(\"${GITHUB_WORKSPACE}/a.sh\")", "${GITHUB_WORKSPACE}/a.sh"),
            ("shellcheck a.sh; cp a.sh dist\n# first; a.sh\n./configure", ""),
        ] {
            assert_eq!(Vec::from_iter(called(script)).join(" "), want, "{script}");
        }
    }
}
