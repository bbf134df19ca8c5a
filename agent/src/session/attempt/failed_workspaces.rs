//! Preserves the directories of failed jobs for debugging (`stead run --keep`).

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use steading_base::blocking;
use steading_cas::remove_tree;

use crate::exec::workspace::{CONSTANT_REAL_HOME, JOB_DIR, StepPaths, Workspace};
use crate::session::Agent;
use crate::session::slots::SlotGuard;

/// Maximum number of preserved jobs. The oldest are deleted first.
const KEPT_MAX: usize = 10;

/// File name of the script that opens a shell in a preserved workspace.
const ENTER: &str = "enter";

/// Returns the path of the script that opens a shell in a failed job's workspace. The script exists
/// only if the workspace was preserved.
pub fn enter_script_path(data_dir: &Path, job: u64) -> PathBuf {
    data_dir.join("kept").join(format!("job-{job}")).join(ENTER)
}

/// Moves a failed job's directories aside, so that the slot's next job creates new ones. `seen`
/// holds the paths that the steps used, and `variables` their environment.
pub(crate) async fn preserve_workspace(
    agent: &Agent,
    place: &mut SlotGuard<'_>,
    job: u64,
    (seen, variables): (StepPaths, BTreeMap<String, String>),
) {
    let enter_script_path = enter_script_path(&agent.config.data_dir, job);
    let root = agent.data_dir.slot(place.index).join(JOB_DIR);
    place.workspace = None;
    let moved = blocking(move || move_away(&root, &enter_script_path, &seen, variables)).await;
    if let Err(error) = moved.unwrap_or_else(|panicked| Err(io::Error::other(panicked))) {
        tracing::warn!(%error, job, "cannot keep the directories of the failed job");
    }
}

fn move_away(
    root: &Path,
    enter_script_path: &Path,
    seen: &StepPaths,
    mut variables: BTreeMap<String, String>,
) -> io::Result<()> {
    let dir = enter_script_path.parent().expect("it lies in the job's folder");
    let kept = dir.parent().expect("that lies among others");
    DirBuilder::new().recursive(true).mode(0o700).create(kept)?;
    let mut others: Vec<(SystemTime, PathBuf)> = fs::read_dir(kept)?
        .flatten()
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    others.sort();
    for (_, oldest) in others.iter().take((others.len() + 1).saturating_sub(KEPT_MAX)) {
        remove_tree(oldest)?;
    }
    remove_tree(dir)?;
    Workspace::remove_secrets(root)?;
    fs::rename(root, dir)?;
    let kept = StepPaths::below(dir, seen.workspace.file_name().unwrap_or_default());
    let [workspace, temp, home, tools] =
        [kept.workspace, kept.temp, kept.home, kept.tools].map(|path| path.display().to_string());
    for value in variables.values_mut() {
        for (from, to) in [
            (seen.workspace.as_path(), &workspace),
            (&seen.temp, &temp),
            (&seen.home, &home),
            (Path::new(CONSTANT_REAL_HOME), &home),
            (&seen.tools, &tools),
        ] {
            *value = replace_path(value, &from.to_string_lossy(), to);
        }
    }
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let path = variables.remove("PATH").map(|added| format!("{}:", quoted(&added)));
    let own = [("GITHUB_WORKSPACE", &workspace), ("RUNNER_TEMP", &temp), ("HOME", &home)];
    variables.extend(own.map(|(name, value)| (name.to_owned(), value.clone())));
    // Drop other names, which `env` could mistake for options.
    variables.retain(|name, _| name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_'));
    let all = variables.iter().map(|(name, value)| quoted(&format!("{name}={value}")));
    let script = format!(
        "#!/bin/sh\ncd {} || exit\nexec env {} PATH={}\"$PATH\" \"${{SHELL:-/bin/sh}}\"\n",
        quoted(&workspace),
        all.collect::<Vec<_>>().join(" "),
        path.unwrap_or_default(),
    );
    fs::write(enter_script_path, script)?;
    fs::set_permissions(enter_script_path, Permissions::from_mode(0o700))
}

/// Replaces the path `from` with `to` in `text`. Skips matches that are part of an unrelated path,
/// such as `/a` in `/ab` or `/b/a`.
fn replace_path(text: &str, from: &str, to: &str) -> String {
    let is_name = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    let (mut replaced, mut copied) = (String::new(), 0);
    for (start, _) in text.match_indices(from) {
        let end = start + from.len();
        if !text[..start].ends_with(|it| is_name(it) || it == '/')
            && !text[end..].starts_with(is_name)
        {
            replaced.extend([&text[copied..start], to]);
            copied = end;
        }
    }
    replaced + &text[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_and_their_children_are_replaced() {
        let text = "/a/w:/a/w/bin:/a/work:/x/a/w:-I /a/w";
        assert_eq!(replace_path(text, "/a/w", "/k"), "/k:/k/bin:/a/work:/x/a/w:-I /k");
    }
}
