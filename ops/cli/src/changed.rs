//! `--changed`: paths as people and git say them, as the filters of `on:` want them.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use crate::find::repository_of;
use crate::played::git;

/// From the source's root. Each may have several lines, as `git diff --name-only` prints them; one that is only `here` is
/// meant from there, and a folder stands for all that is in it, or that git knows to have been. What lies outside
/// the source is no change of it. None where nothing is said.
pub(crate) fn paths(said: &[String], source: &Path, here: &Path) -> Option<Vec<String>> {
    said.first()?;
    let known = LazyCell::new(|| files_in(source));
    let mut all = Vec::new();
    for line in said.iter().flat_map(|it| it.trim_end_matches('\n').split('\n')).map(unquoted) {
        let path = resolved(&meant(&line, (source, here), &|| known.contains(&line)));
        // A folder above the source has all of it.
        let path = if source.starts_with(&path) { source.to_owned() } else { path };
        let Some(name) = path.strip_prefix(source).ok().filter(|_| !line.is_empty()) else {
            continue;
        };
        let name = name.to_string_lossy().into_owned();
        // To git a link or a submodule is one file.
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
            // Of a submodule.
            all.extend(files_in(&path).iter().map(|file| format!("{folder}{file}")));
        }
        if all.len() == before {
            // Where git knows of nothing, it is something in it.
            all.push(if is_folder.unwrap_or(line.ends_with('/')) { folder } else { name });
        }
    }
    Some(all)
}

/// What git knows of there, also in the last commit if there is one.
fn files_in(folder: &Path) -> BTreeSet<String> {
    let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--with-tree=HEAD"];
    let files = git(folder, &list).or_else(|| git(folder, &list[..list.len() - 1]));
    files.unwrap_or_default().split_terminator('\0').map(str::to_owned).collect()
}

/// `is_known`: whether git has a file of that name in the source.
fn meant(line: &str, (source, here): (&Path, &Path), is_known: &dyn Fn() -> bool) -> PathBuf {
    let (there, from_here) = (source.join(line), here.join(line));
    let is_dotted = matches!(line.split('/').next(), Some("." | ".."));
    if is_dotted
        || !there.exists() && from_here.exists() && (from_here.starts_with(source) || !is_known())
    {
        return from_here;
    }
    // Git names them from the top of the repository, of which the source may be a folder.
    let from_top = repository_of(source).map(|top| top.join(line));
    let is_meant =
        |it: &PathBuf| !there.exists() && (it.starts_with(source) || it.exists() && !is_known());
    from_top.filter(is_meant).unwrap_or(there)
}

/// Without `..` and links, also where it is gone. But for its last part, which may be a link that has changed.
fn resolved(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |so_far, part| {
        let so_far = so_far.canonicalize().unwrap_or(so_far);
        match part {
            Component::ParentDir => so_far.parent().unwrap_or(&so_far).to_owned(),
            part => so_far.join(part),
        }
    })
}

/// Git puts a name with other characters than those of ASCII within quotes, and these in octal.
fn unquoted(line: &str) -> String {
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
