//! Putting what a step made over what is there.

use std::ffi::CStr;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, fchmod, fstat};
use nix::unistd::UnlinkatFlags;
use steading_model::Digest;

use super::materialize::write;
use super::{DEPTH_MAX, Entry, Folder, Materialize, Patterns, TreeError, io_error};
use crate::dir::Dir;
use crate::name::{c_name, os, text_of};
use crate::remove::remove_at;
use crate::store::Store;
use crate::sys;

/// What a step made of what it was given. What it did not change belongs to whoever works
/// beside it: it is neither removed nor written.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// What the step saw.
    pub given: &'a Folder,
    /// What chose that. A folder that it does not choose itself was seen in part.
    pub chosen: &'a Patterns,
    /// What was there afterwards, as far as `replaced` chooses it: the layer.
    pub made: &'a Folder,
    /// Where the step's outputs are.
    pub replaced: &'a Patterns,
}

impl Change<'_> {
    /// Whether the step changed what stands at a path of what it made, but for its date.
    /// What is in a folder does not count as the folder's.
    pub fn is_new(&self, path: &str, made: &Entry) -> bool {
        match (self.given.get(path), made) {
            (Some(Entry::Folder(given)), Entry::Folder(made)) => given.mode != made.mode,
            (given, made) => given != Some(made),
        }
    }

    /// What the step removed, a folder after what is in it. What it did not see is nobody's to
    /// remove.
    fn gone(
        &self,
        given: &Folder,
        made: Option<&Folder>,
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
            if let Entry::Folder(below) = entry {
                let left = left.and_then(|left| match left {
                    Entry::Folder(left) => Some(left),
                    _ => None,
                });
                self.gone(below, left, path, gone);
            }
            if left.is_none() && self.replaced.matches_as(path, !entry.is_folder()) {
                gone.push(path.clone());
            }
            path.truncate(length);
        }
    }
}

/// Applies a layer, whose root is `root`: what the step removed is removed, and of what it made
/// that is written which the times of `options` list, and nothing else. All that
/// [`Change::is_new`] has to be in them.
///
/// # Errors
///
/// [`TreeError::Io`] for what cannot be listed or removed, else as [`materialize`](super::materialize).
pub fn apply_layer(
    store: &Store,
    root: &Digest,
    dest: &Dir,
    change: &Change<'_>,
    options: &Materialize<'_>,
) -> Result<(), TreeError> {
    let mut gone = Vec::new();
    change.gone(change.given, Some(change.made), &mut String::new(), &mut gone);
    for path in &gone {
        remove(dest, path, change)
            .map_err(|source| io_error("remove", dest.path().join(os(path)), source))?;
    }
    write(store, root, dest, options, Some(change.given)).map(drop)
}

/// Removes what a step removed; a folder that others still need stays.
fn remove(dest: &Dir, path: &str, change: &Change<'_>) -> Result<(), Errno> {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let name = c_name(name);
    let removed = |parent: &OwnedFd| {
        let is_folder = sys::kind(&sys::stat_at(parent, name.as_c_str())?) == SFlag::S_IFDIR;
        // With what no tree holds.
        let whole = change.given.get(path).is_some_and(Entry::is_folder)
            && change.chosen.matches(path)
            && !holds_others(parent, &name, path, change.replaced);
        if !is_folder || whole {
            return remove_at(parent, &name);
        }
        nix::unistd::unlinkat(parent, name.as_c_str(), UnlinkatFlags::RemoveDir)
    };
    let removed = sys::open_folder(dest.fd(), &os(parent)).and_then(|parent| {
        match removed(&parent) {
            // The step opened it first, and may have closed it again.
            Err(Errno::EACCES) => {
                let mode = Mode::from_bits_truncate(fstat(&parent)?.st_mode);
                fchmod(&parent, mode | Mode::S_IRWXU)?;
                removed(&parent).and(fchmod(&parent, mode))
            }
            result => result,
        }
    });
    match removed {
        // Somebody else removed it meanwhile, or put something in its place or into it.
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::ENOTEMPTY) => Ok(()),
        result => result,
    }
}

/// Whether something below a folder is not the step's to remove: a repository, or what its outputs exclude,
/// but for what Python compiled. In doubt there is.
fn holds_others(fd: &OwnedFd, name: &CStr, path: &str, outputs: &Patterns) -> bool {
    let is_other = |inner: &OwnedFd, name: &CStr| {
        let path = format!("{path}/{}", text_of(name.to_bytes()));
        let is_folder = sys::stat_at(inner, name).is_ok_and(|it| sys::kind(&it) == SFlag::S_IFDIR);
        name == c".git"
            || !outputs.matches_as(&path, !is_folder)
            || is_folder && holds_others(inner, name, &path, outputs)
    };
    let below = |inner: OwnedFd| {
        Ok(sys::names(&inner)?
            .iter()
            .any(|it| it.as_c_str() != c"__pycache__" && is_other(&inner, it)))
    };
    path.matches('/').count() > DEPTH_MAX
        || sys::open_named(fd, name).and_then(below).unwrap_or(true)
}
