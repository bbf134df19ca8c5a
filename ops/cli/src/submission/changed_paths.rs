//! Converts the values of `--changed` into the file list that a workflow's `paths` filters are
//! matched against.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use crate::submission::synthetic_event::git;
use crate::workflow_files::repository_root;

/// Returns the changed files relative to `source`, or `None` if `--changed` was not passed.
///
/// - A value may contain several lines, such as the output of `git diff --name-only`.
/// - A path that exists only relative to the working directory `here` is resolved from there.
/// - A directory expands to all files in it, including deleted files that Git still tracks.
/// - Paths outside `source` are ignored.
pub(crate) fn paths(arguments: &[String], source: &Path, here: &Path) -> Option<Vec<String>> {
    arguments.first()?;
    let known = LazyCell::new(|| git_files(source));
    let mut all = Vec::new();
    for line in arguments.iter().flat_map(|it| it.trim_end_matches('\n').split('\n')).map(unquote) {
        let path = normalize(&locate(&line, (source, here), &|| known.contains(&line)));
        // An ancestor of the source directory stands for the whole source directory.
        let path = if source.starts_with(&path) { source.to_owned() } else { path };
        let Some(name) = path.strip_prefix(source).ok().filter(|_| !line.is_empty()) else {
            continue;
        };
        let name = name.to_string_lossy().into_owned();
        // Git treats a symlink or a submodule as a single file.
        let is_folder = path
            .symlink_metadata()
            .ok()
            .map(|it| it.is_dir() && (name.is_empty() || !path.join(".git").exists()));
        if is_folder == Some(false) {
            all.push(name);
            continue;
        }
        let (folder, before) =
            (if name.is_empty() { String::new() } else { format!("{name}/") }, all.len());
        all.extend(known.range(folder.clone()..).take_while(|it| it.starts_with(&folder)).cloned());
        if all.len() == before && is_folder == Some(true) {
            // The directory is inside a submodule, whose files the outer repository does not list.
            all.extend(git_files(&path).iter().map(|file| format!("{folder}{file}")));
        }
        if all.len() == before {
            // Git lists no files under this path. A directory gets a trailing slash, so that it
            // matches filters for the directory's contents.
            all.push(if is_folder.unwrap_or(line.ends_with('/')) { folder } else { name });
        }
    }
    Some(all)
}

/// Lists the tracked and untracked files in `folder`, plus the files of the last commit if there is
/// one. Excludes ignored files.
fn git_files(folder: &Path) -> BTreeSet<String> {
    let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--with-tree=HEAD"];
    let files = git(folder, &list).or_else(|| git(folder, &list[..list.len() - 1]));
    files.unwrap_or_default().split_terminator('\0').map(str::to_owned).collect()
}

/// Resolves the path `line` against the working directory, the repository root or the source
/// directory.
///
/// `is_known` returns whether Git lists that path in the source directory.
fn locate(line: &str, (source, here): (&Path, &Path), is_known: &dyn Fn() -> bool) -> PathBuf {
    let (there, from_here) = (source.join(line), here.join(line));
    let is_dotted = matches!(line.split('/').next(), Some("." | ".."));
    if is_dotted
        || !there.exists() && from_here.exists() && (from_here.starts_with(source) || !is_known())
    {
        return from_here;
    }
    // Git prints paths relative to the repository root, and the source may be a subdirectory of the
    // repository.
    let from_top = repository_root(source).map(|top| top.join(line));
    let is_meant =
        |it: &PathBuf| !there.exists() && (it.starts_with(source) || it.exists() && !is_known());
    from_top.filter(is_meant).unwrap_or(there)
}

/// Resolves `..` and symlinks, even if the path no longer exists. The last component is not
/// followed, because the symlink itself may be the changed file.
fn normalize(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |so_far, part| {
        let so_far = so_far.canonicalize().unwrap_or(so_far);
        match part {
            Component::ParentDir => so_far.parent().unwrap_or(&so_far).to_owned(),
            part => so_far.join(part),
        }
    })
}

/// Decodes a path that Git has quoted. Git quotes paths with non-ASCII characters and writes those
/// bytes as octal escapes.
fn unquote(line: &str) -> String {
    let Some(inner) = line.strip_prefix('"').and_then(|it| it.strip_suffix('"')) else {
        return line.to_owned();
    };
    let (mut bytes, mut rest) = (Vec::new(), inner.as_bytes());
    loop {
        let byte;
        (byte, rest) = match rest {
            [b'\\', a @ b'0'..=b'3', b, c, rest @ ..] => {
                (((a & 7) << 6) | ((b & 7) << 3) | (c & 7), rest)
            }
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (*byte, rest),
            [] => return String::from_utf8_lossy(&bytes).into_owned(),
        };
        bytes.push(byte);
    }
}
