//! Prepares the `.git` of an earlier checkout for another checkout of the same repository.
//!
//! As with `actions/checkout`, settings, hooks, tags, other remotes and objects stay. Local branches
//! and the branches of `origin` are removed. A job can write to all these files, so reads are
//! bounded and follow no symbolic links.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::Path;

use super::git_dir_writer::{put, quoted};
use super::unpushed_changes::{PIN_SECTION, REFUSAL_SECTION};
use crate::fs::dir_handle::Dir;

/// Maximum number of bytes that are read from a file in a job's `.git`.
const FILE_BYTES_MAX: u64 = 64 << 20;

const BRANCHES: [&str; 2] = ["refs/heads/", "refs/remotes/origin/"];

/// Entries of `.git` that describe the earlier working tree or branches, as directory and name.
const STALE: [(&str, &str); 12] = [
    (".", "index"),
    (".", "index.lock"),
    (".", "shallow.lock"),
    (".", "config.worktree"),
    (".", "MERGE_HEAD"),
    (".", "CHERRY_PICK_HEAD"),
    (".", "REVERT_HEAD"),
    ("info", "sparse-checkout"),
    ("refs", "heads"),
    ("refs/remotes", "origin"),
    ("logs/refs", "heads"),
    ("logs/refs/remotes", "origin"),
];

/// Whether `dest` holds a checkout of the repository at `url`. This function blocks.
pub fn is_checkout_of(dest: &Dir, url: &str) -> bool {
    let settings = read(dest, ".git/config");
    let mut urls = settings.lines().filter_map(|line| line.trim_start().strip_prefix("url = "));
    urls.any(|known| known == url || known == quoted(url))
}

/// Removes the branches, the index and the per-checkout settings from the `.git` in `dest`. With
/// `clean`, also removes the working tree and the submodules. `credentials` is a substring of every
/// credentials file's name. This function blocks.
///
/// # Errors
///
/// Fails if an entry cannot be removed or written.
pub fn reuse(
    dest: &Dir,
    clean: bool,
    credentials: &str,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    let git = dest.beneath(Path::new(".git"))?;
    if clean {
        dest.clear_except(".git")?;
        git.remove("modules")?;
    }
    for (folder, name) in STALE {
        if let Ok(folder) = git.beneath(Path::new(folder)) {
            folder.remove(name)?;
        }
    }
    let refs = read(&git, "packed-refs");
    let refs = refs.lines().filter(|line| !BRANCHES.iter().any(|it| line.contains(it)));
    put(&git, "packed-refs", packed_refs(refs).as_bytes(), owner)?;
    put(&git, "config", persistent_settings(&read(&git, "config"), credentials).as_bytes(), owner)
}

/// Returns a file's text, or an empty string if the file cannot be read.
pub(super) fn read(folder: &Dir, path: &str) -> String {
    let mut bytes = Vec::new();
    let file = folder.file(Path::new(path));
    let _ = file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Joins lines of `packed-refs` files. For each ref, the last line wins.
pub(super) fn packed_refs<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let rows = lines.filter(|line| !line.starts_with('#')).filter_map(|it| it.split_once(' '));
    let mut refs = BTreeMap::new();
    refs.extend(rows.map(|(object, name)| (name, object)));
    refs.iter().flat_map(|(name, object)| [*object, " ", *name, "\n"]).collect()
}

/// Drops the settings that belong to one checkout: its branches, credentials, sparse checkout, and
/// the settings for unpushed work.
fn persistent_settings(config: &str, credentials: &str) -> String {
    let mut section = "";
    let lasting = config.split_inclusive('\n').filter(|line| {
        let line = line.trim_start();
        if line.starts_with('[') {
            section = line.trim_end();
        }
        let key = line.split('=').next().unwrap_or_default().trim_end().to_ascii_lowercase();
        let is_dropped = ["[branch ", PIN_SECTION, REFUSAL_SECTION]
            .iter()
            .any(|start| section.starts_with(start))
            || section.starts_with("[includeIf ") && line.contains(credentials)
            || section == "[core]" && (key == "sshcommand" || key.starts_with("sparsecheckout"));
        !is_dropped
    });
    lasting.chain(["\n"]).collect()
}
