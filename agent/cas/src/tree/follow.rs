//! Captures a directory while following symbolic links, as uploads such as artifacts require. The
//! resulting tree contains each link's target instead of the link.

use std::cell::Cell;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::sys::stat::{FileStat, SFlag};
use steading_model::Digest;

use super::capture::{CaptureOptions, Modes, Way, capture_with};
use super::hashing::Refuse;
use super::{
    ENTRIES_MAX, Entry, FOLLOWED_MAX, FileEntry, Folder, Patterns, Progress, TreeError, io_error,
};
use crate::dir::Dir;
use crate::hash::FUNCTION;
use crate::name::{os, text_of};
use crate::store::Store;
use crate::sys;

/// The file system as seen by the user for whom a tree is captured. This process may have more
/// privileges or different mounts.
pub trait Eyes {
    /// Whether the user may read a file, or list and enter a directory.
    fn may_read(&self, about: &FileStat) -> bool;

    /// Whether the user sees a different directory at `place` than this process does.
    fn see_another_at(&self, place: &Path) -> bool;

    /// Opens the `target` of a symbolic link that is in `directory`. Returns `None` if the target
    /// does not exist.
    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>>;
}

/// Returns true if the capture has been cancelled.
pub type Stopped<'a> = &'a (dyn Fn() -> bool + Sync);

/// Stores the files that `patterns` selects, as seen through `view` and following symbolic links.
///
/// The result omits link cycles, dangling links, empty directories, sockets and FIFOs. Once
/// `stopped` returns true, the capture ends early with an unspecified error.
///
/// # Errors
///
/// Same as [`super::capture`], as well as [`TreeError::Io`] if a link's target cannot be opened,
/// and [`TreeError::TooManySymlinks`].
pub fn capture_followed(
    store: &Store,
    dir: &Dir,
    patterns: &Patterns,
    eyes: &dyn Eyes,
    stopped: Stopped<'_>,
) -> Result<Folder, TreeError> {
    let (above, barren, circles) = Default::default();
    Following { store, eyes, stopped, above, barren, circles, entries: 0, followed: 0 }
        .folder(dir, patterns)
}

/// Stores one file. A file that is being appended to is stored up to its current length.
///
/// # Errors
///
/// [`TreeError::Store`].
pub fn capture_file(store: &Store, file: OwnedFd, path: &Path) -> Result<Entry, TreeError> {
    let about = nix::sys::stat::fstat(&file).map_err(|source| io_error("stat", path, source))?;
    let ask = &|_: &mut dyn io::Read| Ok::<_, TreeError>(());
    let digest = store.put_growing_file(FUNCTION, &mut File::from(file), path, ask)?;
    Ok(Entry::File(FileEntry::plain(digest, about.st_mode)))
}

struct Following<'a> {
    store: &'a Store,
    eyes: &'a dyn Eyes,
    stopped: Stopped<'a>,
    /// For each link followed to get here: the root of the search that found the link, and the
    /// directory that contains the link.
    above: Vec<(PathBuf, PathBuf)>,
    /// Directories already known to contain nothing selected. This avoids repeated searches,
    /// because the packages of a workspace all link to the same few directories.
    barren: HashSet<(PathBuf, Progress)>,
    /// Number of cycles detected. A directory that was cut short by a cycle may still yield files
    /// through another path.
    circles: Cell<usize>,
    entries: usize,
    followed: usize,
}

impl Following<'_> {
    fn folder(&mut self, dir: &Dir, patterns: &Patterns) -> Result<Folder, TreeError> {
        // The reject filter runs for every file, so use it to check for cancellation.
        let refuse = |_: &str, _: Option<&Digest>, _: &mut dyn io::Read| match (self.stopped)() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(false),
        };
        let refuse: Option<Refuse<'_>> = Some(&refuse);
        let options = CaptureOptions {
            patterns,
            modes: Modes::Executable,
            memo: None,
            refuse,
            bytes_max: None,
        };
        let ask = |about: &FileStat, folder: Option<&OwnedFd>| self.way(about, folder);
        let mut folder = capture_with(self.store, dir, &options, Some(&ask))?.folder;
        let mut links = Vec::new();
        folder.visit(&mut |path, entry| {
            self.entries += 1;
            if let Entry::Symlink { target } = entry {
                links.push((path.to_owned(), target.clone()));
            }
        });
        // Links to directories full of links can multiply the number of entries.
        if self.entries > ENTRIES_MAX {
            return Err(TreeError::TooLarge);
        }
        for (path, target) in links {
            let found = self.link(dir, &path, Path::new(&os(&target)), patterns)?;
            // Replace an unresolved link with an empty directory, which `remove_empty` then drops.
            folder.insert(&path, found.unwrap_or(Entry::Folder(Folder::default())))?;
        }
        remove_empty(&mut folder);
        Ok(folder)
    }

    fn way(&self, about: &FileStat, folder: Option<&OwnedFd>) -> Way {
        let place = folder.and_then(|folder| place_of(folder).ok());
        if let Some(place) = place.as_ref().filter(|place| self.eyes.see_another_at(place)) {
            Way::Elsewhere(text_of(place.as_os_str().as_bytes()).into_owned())
        } else if place.is_some_and(|place| self.was_passed(&place)) {
            Way::Back
        } else if self.eyes.may_read(about) {
            Way::On
        } else {
            Way::Closed
        }
    }

    fn was_passed(&self, place: &Path) -> bool {
        let was =
            self.above.iter().any(|(top, at)| at.starts_with(place) && place.starts_with(top));
        self.circles.update(|count| count + usize::from(was));
        was
    }

    fn link(
        &mut self,
        dir: &Dir,
        path: &str,
        target: &Path,
        patterns: &Patterns,
    ) -> Result<Option<Entry>, TreeError> {
        let failed = |source| io_error("follow symlink", dir.path().join(path), source);
        let top = place_of(dir.fd()).map_err(failed)?;
        let here = top.join(os(path));
        let here = here.parent().unwrap_or(Path::new("/"));
        let found = match self.eyes.follow(here, target) {
            Ok(found) => found,
            // An inaccessible target is an error only if the link is selected.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                if patterns.matches(path) {
                    return Err(failed(error));
                }
                None
            }
            Err(error) => return Err(failed(error)),
        };
        let Some(found) = found else { return Ok(None) };
        let about = nix::sys::stat::fstat(&found).map_err(|errno| failed(errno.into()))?;
        match sys::kind(&about) {
            SFlag::S_IFREG if patterns.matches(path) => {
                capture_file(self.store, found, &dir.path().join(path)).map(Some)
            }
            SFlag::S_IFDIR if patterns.may_descend(path) => {
                let (place, circles) = (place_of(&found).map_err(failed)?, self.circles.get());
                let search = patterns.progress(path).map(|progress| (place.clone(), progress));
                if search.as_ref().is_some_and(|search| self.barren.contains(search)) {
                    return Ok(None);
                }
                self.followed += 1;
                if self.followed > FOLLOWED_MAX {
                    return Err(TreeError::Followed { path: dir.path().join(path) });
                }
                self.above.push((top.clone(), here.to_owned()));
                if self.was_passed(&place) {
                    self.above.pop();
                    return Ok(None);
                }
                let folder = self.folder(&Dir::of(found, place), &patterns.below(path))?;
                self.above.pop();
                if folder.entries.is_empty() && self.circles.get() == circles {
                    self.barren.extend(search);
                }
                Ok(Some(Entry::Folder(folder)))
            }
            _ => Ok(None),
        }
    }
}

/// Returns the current path of an open directory.
fn place_of(folder: &OwnedFd) -> io::Result<PathBuf> {
    std::fs::read_link(sys::path_to(folder))
}

fn remove_empty(folder: &mut Folder) {
    folder.entries.retain(|_, entry| match entry {
        Entry::Folder(below) => {
            remove_empty(below);
            !below.entries.is_empty()
        }
        Entry::File(_) | Entry::Symlink { .. } => true,
    });
}
