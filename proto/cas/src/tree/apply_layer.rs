//! Applies a cached step's outputs to a workspace, touching only the paths that the step changed.
//! The outputs are stored as a directory tree, called a *layer*.

use std::ffi::CStr;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, fchmod, fstat};
use nix::unistd::UnlinkatFlags;
use steading_model::Digest;

use super::materialize::write;
use super::{DEPTH_MAX, Directory, Entry, Materialize, Patterns, TreeError, io_error};
use crate::fs::dir_handle::Dir;
use crate::fs::name_encoding::{to_c_name, to_os_name, to_tree_name};
use crate::fs::recursive_remove::remove_at;
use crate::fs::syscalls;
use crate::store::Store;

/// The state of a directory before and after a step. Unchanged paths are neither removed nor
/// rewritten, because concurrent steps may be using them.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The step's input tree.
    pub given: &'a Directory,
    /// The step's input patterns, which selected `given`. If they match files in a directory but
    /// not the directory itself, the step saw only part of that directory.
    pub chosen: &'a Patterns,
    /// The step's outputs: the paths that matched `replaced` after the step ran.
    pub made: &'a Directory,
    /// The step's output patterns.
    pub replaced: &'a Patterns,
}

impl Change<'_> {
    /// Whether the step changed the entry at `path`, ignoring its modification time. For a
    /// directory, only the mode is compared.
    pub fn is_new(&self, path: &str, made: &Entry) -> bool {
        match (self.given.get(path), made) {
            (Some(Entry::Directory(given)), Entry::Directory(made)) => given.mode != made.mode,
            (given, made) => given != Some(made),
        }
    }

    /// Collects the paths that the step removed, each directory after its content. Only paths that
    /// the step saw can count as removed.
    fn collect_removed(
        &self,
        given: &Directory,
        made: Option<&Directory>,
        path: &mut String,
        gone: &mut Vec<String>,
    ) {
        let length = path.len();
        for (name, entry) in &given.entries {
            if length > 0 {
                path.push('/');
            }
            path.push_str(name);
            let left = made.and_then(|made| made.entries.get(name));
            if let Entry::Directory(below) = entry {
                let left = left.and_then(|left| match left {
                    Entry::Directory(left) => Some(left),
                    _ => None,
                });
                self.collect_removed(below, left, path, gone);
            }
            if left.is_none() && self.replaced.matches_as(path, !entry.is_directory()) {
                gone.push(path.clone());
            }
            path.truncate(length);
        }
    }
}

/// Applies the step outputs whose root digest is `root`. This removes the paths that the step
/// removed, and writes only the paths that `options.mtime` lists. That list must include every path
/// for which [`Change::is_new`] is true.
///
/// # Errors
///
/// [`TreeError::Io`] if a path cannot be listed or removed. Otherwise the same as
/// [`materialize`](crate::tree::materialize).
pub fn apply_layer(
    store: &Store,
    root: &Digest,
    dest: &Dir,
    change: &Change<'_>,
    options: &Materialize<'_>,
) -> Result<(), TreeError> {
    let mut gone = Vec::new();
    change.collect_removed(change.given, Some(change.made), &mut String::new(), &mut gone);
    for path in &gone {
        remove(dest, path, change)
            .map_err(|source| io_error("remove", dest.path().join(to_os_name(path)), source))?;
    }
    write(store, root, dest, options, Some(change.given)).map(drop)
}

/// Removes a path that the step removed. A directory is kept if it still contains files that are
/// not the step's.
fn remove(dest: &Dir, path: &str, change: &Change<'_>) -> Result<(), Errno> {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let name = to_c_name(name);
    let removed = |parent: &OwnedFd| {
        let is_folder =
            syscalls::kind(&syscalls::stat_at(parent, name.as_c_str())?) == SFlag::S_IFDIR;
        // If the step saw the whole directory, remove the directory recursively. This also removes
        // special files, such as sockets, which the step's input tree cannot list.
        let whole = change.given.get(path).is_some_and(Entry::is_directory)
            && change.chosen.matches(path)
            && !has_protected_entries(parent, &name, path, change.replaced);
        if !is_folder || whole {
            return remove_at(parent, &name);
        }
        nix::unistd::unlinkat(parent, name.as_c_str(), UnlinkatFlags::RemoveDir)
    };
    let removed = syscalls::open_directory(dest.fd(), &to_os_name(parent)).and_then(|parent| {
        match removed(&parent) {
            // The parent is read-only. The original step must have made it writable for the
            // removal, so do the same and then restore the mode.
            Err(Errno::EACCES) => {
                let mode = Mode::from_bits_truncate(fstat(&parent)?.st_mode);
                fchmod(&parent, mode | Mode::S_IRWXU)?;
                removed(&parent).and(fchmod(&parent, mode))
            }
            result => result,
        }
    });
    match removed {
        // Another process has removed or replaced the path, or added entries to it.
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::ENOTEMPTY) => Ok(()),
        result => result,
    }
}

/// Whether a directory contains anything that the step must not remove: a `.git`, or a path that
/// `outputs` excludes. `__pycache__` is ignored. Returns true if the directory cannot be checked.
fn has_protected_entries(fd: &OwnedFd, name: &CStr, path: &str, outputs: &Patterns) -> bool {
    let is_other = |inner: &OwnedFd, name: &CStr| {
        let path = format!("{path}/{}", to_tree_name(name.to_bytes()));
        let is_folder =
            syscalls::stat_at(inner, name).is_ok_and(|it| syscalls::kind(&it) == SFlag::S_IFDIR);
        name == c".git"
            || !outputs.matches_as(&path, !is_folder)
            || is_folder && has_protected_entries(inner, name, &path, outputs)
    };
    let below = |inner: OwnedFd| {
        Ok(syscalls::names(&inner)?
            .iter()
            .any(|it| it.as_c_str() != c"__pycache__" && is_other(&inner, it)))
    };
    path.matches('/').count() > DEPTH_MAX
        || syscalls::open_named(fd, name).and_then(below).unwrap_or(true)
}
