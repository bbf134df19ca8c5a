//! Lists the source files and the state of a Git repository by running `git`.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::git_command::{Git, NO_GIT};
use super::{GitState, ListedPath, Listing, STATE_DIR, SourceError, is_below};
use crate::fs::name_encoding::{to_os_name, to_tree_name};

/// Maximum nesting depth of submodules.
const SUBMODULE_DEPTH_MAX: usize = 16;

/// File modes used in Git's index.
const MODE_EXECUTABLE: &str = "100755";
const MODE_SUBMODULE: &str = "160000";

/// The locations of a repository's Git directories, found without running Git.
#[derive(Debug)]
pub struct GitDirs {
    /// The worktree's own Git directory, which contains `HEAD`.
    pub own: PathBuf,
    /// The directory that all worktrees share, which contains `config`, `objects` and `shallow`.
    pub common: PathBuf,
}

impl GitDirs {
    /// Resolves the Git directories of the worktree at `top`. In a linked worktree or a submodule,
    /// `.git` is a file that points to the real directory.
    pub fn of(top: &Path) -> Self {
        let led = |from: &Path, file: &str, prefix: &[u8]| {
            let text = std::fs::read(from.join(file)).ok()?;
            Some(from.join(OsStr::from_bytes(text.strip_prefix(prefix)?.trim_ascii_end())))
        };
        let own = led(top, ".git", b"gitdir: ").unwrap_or_else(|| top.join(".git"));
        Self { common: led(&own, "commondir", b"").unwrap_or_else(|| own.clone()), own }
    }
}

/// Lists the files of the repository that lie under `dir`. Returns `None` if `dir` is not in a
/// repository. `refs` holds the patterns of the refs to collect.
pub(super) fn list(
    dir: &Path,
    refs: &[String],
) -> Result<Option<(Listing, GitState)>, SourceError> {
    let Some(top) = repository_root(dir) else { return Ok(None) };
    let mut listing = Listing::new();
    let mut state = match list_into(dir, &top, "", &mut listing, refs, 0) {
        Ok(state) => state,
        // If Git is not installed, fall back to listing a plain directory.
        Err(SourceError::Git { message, .. }) if message == NO_GIT => return Ok(None),
        Err(error) => return Err(error),
    };
    // A directory that the enclosing repository ignores, such as a scratch directory, is treated as
    // a plain directory.
    if listing.is_empty() && dir != top {
        return Ok(None);
    }
    state.top = (dir == top).then_some(top);
    Ok(Some((listing, state)))
}

/// Returns the nearest ancestor of `dir`, or `dir` itself, that contains `.git`.
fn repository_root(dir: &Path) -> Option<PathBuf> {
    dir.ancestors().find(|path| path.join(".git").exists()).map(Path::to_owned)
}

fn list_into(
    dir: &Path,
    top: &Path,
    prefix: &str,
    listing: &mut Listing,
    refs: &[String],
    depth: usize,
) -> Result<GitState, SourceError> {
    let git = Git::at(dir, top)?;
    // Run the Git commands concurrently, because two of them are slow: they examine every file.
    let status = git.start(
        "status",
        &[
            "--porcelain=v2",
            "--branch",
            "-z",
            "--untracked-files=all",
            "--ignored=no",
            "--no-renames",
            "--",
            ".",
        ],
    )?;
    let index = git.start("ls-files", &["--stage", "-t", "-z"])?;
    let named = match refs {
        [] => None,
        refs => {
            let mut arguments = vec!["--format=%(objectname) %(refname)"];
            arguments.extend(refs.iter().map(String::as_str));
            Some(git.start("for-each-ref", &arguments)?)
        }
    };
    let index = git.finish(index, "ls-files")?;
    let status = git.finish(status, "status")?;
    let named = named.map(|named| git.finish(named, "for-each-ref")).transpose()?;
    let below = dir.strip_prefix(top).unwrap_or(Path::new("")).as_os_str();
    let status = parse_status(&status, &to_tree_name(below.as_bytes()));

    let mut nested = Vec::new();
    for record in records(&index) {
        let Some(IndexEntry { path, mode, .. }) = IndexEntry::read(record) else { continue };
        let path = &*to_tree_name(path);
        if mode == MODE_SUBMODULE {
            nested.push(path.to_owned());
            continue;
        }
        let executable = match status.modes.get(path) {
            Some(&executable) => executable,
            None => mode == MODE_EXECUTABLE,
        };
        let listed = ListedPath::Entry { executable: Some(executable) };
        listing.insert(format!("{prefix}{path}"), listed);
    }
    let submodules = nested.len();
    for path in status.untracked {
        match path.strip_suffix('/') {
            // Skip a linked worktree of the same repository.
            Some(path) if is_worktree_of(&dir.join(to_os_name(path)), top) => (),
            // A nested repository that is not registered as a submodule.
            Some(path) => nested.push(path.to_owned()),
            None => {
                let listed = ListedPath::Entry { executable: None };
                listing.insert(format!("{prefix}{path}"), listed);
            }
        }
    }
    let mut state = status.state;
    state.changed = status.changed;
    state.refs = named.unwrap_or_default();
    state.nested.clone_from(&nested);
    for (number, path) in nested.into_iter().enumerate() {
        let inner = dir.join(to_os_name(&path));
        listing.insert(format!("{prefix}{path}"), ListedPath::Directory);
        // A submodule that is not checked out stays an empty directory, as in a clone without
        // submodules.
        if !inner.join(".git").exists() {
            continue;
        }
        if depth >= SUBMODULE_DEPTH_MAX {
            let message =
                format!("submodules are nested more than {SUBMODULE_DEPTH_MAX} levels deep");
            return Err(SourceError::Git { command: "status", dir: inner, message });
        }
        let prefix = format!("{prefix}{path}/");
        let own = list_into(&inner, &inner, &prefix, listing, refs, depth + 1)?;
        state.dirty |= own.dirty;
        if number < submodules {
            state.submodules.insert(path, GitState { top: Some(inner), ..own });
        }
    }
    state.index = index;
    Ok(state)
}

fn is_worktree_of(folder: &Path, top: &Path) -> bool {
    let common = |top| GitDirs::of(top).common.canonicalize().ok();
    common(folder).is_some_and(|it| Some(it) == common(top))
}

/// An entry of Git's index, parsed from `git ls-files --stage -t -z`.
pub(super) struct IndexEntry<'a> {
    pub(super) path: &'a [u8],
    pub(super) mode: &'a str,
    pub(super) object: &'a str,
    /// Whether a sparse checkout omits the file.
    pub(super) skipped: bool,
}

impl<'a> IndexEntry<'a> {
    fn read(record: &'a [u8]) -> Option<Self> {
        // The record format is `TAG MODE OBJECT STAGE\tPATH`.
        let at = record.iter().position(|&byte| byte == b'\t')?;
        let mut fields = std::str::from_utf8(&record[..at]).ok()?.split(' ');
        let (tag, mode, object) = (fields.next()?, fields.next()?, fields.next()?);
        Some(Self { path: &record[at + 1..], mode, object, skipped: tag == "S" })
    }

    /// Parses every entry in the output of `git ls-files`.
    pub(super) fn all(index: &'a [u8]) -> impl Iterator<Item = Self> {
        records(index).filter_map(Self::read)
    }
}

/// The parsed output of `git status`.
#[derive(Default)]
struct Status {
    state: GitState,
    /// For each modified tracked file, whether the file is executable in the worktree.
    modes: HashMap<String, bool>,
    /// Tracked paths that differ from the last commit.
    changed: BTreeSet<String>,
    /// Untracked paths, relative to the source directory. A trailing `/` marks a nested repository.
    untracked: Vec<String>,
}

/// Parses `git status --porcelain=v2 --branch -z`. Git prints paths relative to the repository
/// root, and `below` is the source directory's path from that root.
fn parse_status(bytes: &[u8], below: &str) -> Status {
    let mut status = Status::default();
    for record in records(bytes) {
        let record = &*to_tree_name(record);
        let (kind, rest) = record.split_once(' ').unwrap_or((record, ""));
        match kind {
            "#" => parse_header(rest, &mut status.state),
            // Ignore Steading's state directory. It may be created while Git runs, before its
            // `.gitignore` exists.
            "?" if relative(rest, below).is_some_and(|path| is_below(&path, STATE_DIR)) => (),
            "?" => {
                status.state.dirty = true;
                status.untracked.extend(relative(rest, below));
            }
            // The record format is `XY SUB MODE_HEAD MODE_INDEX MODE_WORKTREE HASH HASH PATH`.
            "1" => {
                status.state.dirty = true;
                let fields: Vec<&str> = rest.splitn(8, ' ').collect();
                if let [_, _, _, _, here, _, _, path] = fields[..]
                    && let Some(path) = relative(path, below)
                {
                    if here.starts_with("100") {
                        status.modes.insert(path.clone(), here == MODE_EXECUTABLE);
                    }
                    status.changed.insert(path);
                }
            }
            // An unmerged entry, whose path follows nine fields, or a record type from a newer Git
            // version.
            _ => {
                status.state.dirty = true;
                let path = rest.splitn(10, ' ').nth(9).and_then(|path| relative(path, below));
                status.changed.extend(path);
            }
        }
    }
    status
}

fn parse_header(header: &str, state: &mut GitState) {
    match header.split_once(' ') {
        Some(("branch.oid", "(initial)")) => state.dirty = true,
        Some(("branch.oid", head)) => state.head = Some(head.to_owned()),
        Some(("branch.head", name)) if name != "(detached)" => {
            state.git_ref = Some(format!("refs/heads/{name}"));
        }
        _ => (),
    }
}

fn relative(path: &str, below: &str) -> Option<String> {
    if below.is_empty() {
        return Some(path.to_owned());
    }
    path.strip_prefix(below)?.strip_prefix('/').map(str::to_owned)
}

fn records(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split(|&byte| byte == 0).filter(|record| !record.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unignored_state_directory_does_not_make_the_tree_dirty() {
        for (path, below, is_change) in [
            (".steading/state/.gitignore", "", false),
            ("web/.steading/state/LOCK", "web", false),
            ("web/.steading/state/LOCK", "", true),
            (".steading/overlay.yml", "", true),
            (".steading/state.yml", "", true),
        ] {
            let status = parse_status(format!("? {path}\0").as_bytes(), below);
            assert_eq!(
                [status.state.dirty, !status.untracked.is_empty()],
                [is_change; 2],
                "{path}"
            );
        }
    }
}
