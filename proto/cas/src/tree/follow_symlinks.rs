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

use super::capture::{CaptureOptions, Traversal, capture_with};
use super::file_hasher::RejectFilter;
use super::{
    Directory, ENTRIES_MAX, Entry, FOLLOWED_MAX, FileEntry, Patterns, Progress, TreeError, io_error,
};
use crate::fs::dir_handle::Dir;
use crate::fs::name_encoding::{to_os_name, to_tree_name};
use crate::fs::syscalls;
use crate::hash::FUNCTION;
use crate::store::Store;

/// The file system as seen by the user for whom a tree is captured. This process may have more
/// privileges or different mounts.
pub trait UserView {
    /// Whether the user may read a file, or list and enter a directory.
    fn may_read(&self, about: &FileStat) -> bool;

    /// Whether the user sees a different directory at `place` than this process does.
    fn is_redirected(&self, place: &Path) -> bool;

    /// Opens the `target` of a symbolic link that is in `directory`. Returns `None` if the target
    /// does not exist.
    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>>;
}

/// Returns true if the capture has been cancelled.
pub type CancelCheck<'a> = &'a (dyn Fn() -> bool + Sync);

/// Stores the files that `patterns` selects, as seen through `view` and following symbolic links.
///
/// The result omits link cycles, dangling links, empty directories, sockets and FIFOs. Once
/// `stopped` returns true, the capture ends early with an unspecified error.
///
/// # Errors
///
/// Same as [`super::snapshot_dir`], as well as [`TreeError::Io`] if a link's target cannot be
/// opened, and [`TreeError::TooManySymlinks`].
pub fn capture_followed(
    store: &Store,
    dir: &Dir,
    patterns: &Patterns,
    view: &dyn UserView,
    stopped: CancelCheck<'_>,
) -> Result<Directory, TreeError> {
    let (above, empty_searches, cycles) = Default::default();
    SymlinkWalk { store, view, stopped, above, empty_searches, cycles, entries: 0, followed: 0 }
        .directory(dir, patterns)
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

struct SymlinkWalk<'a> {
    store: &'a Store,
    view: &'a dyn UserView,
    stopped: CancelCheck<'a>,
    /// The directories on the current path, for cycle detection. Each pair belongs to one followed
    /// link: the directory where that part of the walk began, and the directory that contains the
    /// link.
    above: Vec<(PathBuf, PathBuf)>,
    /// Directories already known to contain no selected path. This avoids repeated searches,
    /// because the packages in a pnpm workspace all link to the same few directories.
    empty_searches: HashSet<(PathBuf, Progress)>,
    /// Number of link cycles detected. A search that hit a cycle is not recorded in
    /// `empty_searches`, because the same directory may yield files when reached through another
    /// path.
    cycles: Cell<usize>,
    entries: usize,
    followed: usize,
}

impl SymlinkWalk<'_> {
    fn directory(&mut self, dir: &Dir, patterns: &Patterns) -> Result<Directory, TreeError> {
        // The reject filter runs for every file, so use it to check for cancellation.
        let refuse = |_: &str, _: Option<&Digest>, _: &mut dyn io::Read| match (self.stopped)() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(false),
        };
        let refuse: Option<RejectFilter<'_>> = Some(&refuse);
        let options = CaptureOptions { patterns, hash_cache: None, refuse };
        let ask = |about: &FileStat, directory: Option<&OwnedFd>| self.traversal(about, directory);
        let mut directory = capture_with(self.store, dir, &options, Some(&ask))?;
        let mut links = Vec::new();
        directory.visit(&mut |path, entry| {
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
            let found = self.link(dir, &path, Path::new(&to_os_name(&target)), patterns)?;
            // Replace an unresolved link with an empty directory, which `remove_empty` then drops.
            directory.insert(&path, found.unwrap_or(Entry::Directory(Directory::default())))?;
        }
        remove_empty(&mut directory);
        Ok(directory)
    }

    fn traversal(&self, about: &FileStat, directory: Option<&OwnedFd>) -> Traversal {
        let place = directory.and_then(|directory| path_of(directory).ok());
        if let Some(place) = place.as_ref().filter(|place| self.view.is_redirected(place)) {
            Traversal::Redirect(to_tree_name(place.as_os_str().as_bytes()).into_owned())
        } else if place.is_some_and(|place| self.was_passed(&place)) {
            Traversal::Cycle
        } else if self.view.may_read(about) {
            Traversal::Enter
        } else {
            Traversal::Denied
        }
    }

    fn was_passed(&self, place: &Path) -> bool {
        let was =
            self.above.iter().any(|(top, at)| at.starts_with(place) && place.starts_with(top));
        self.cycles.update(|count| count + usize::from(was));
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
        let top = path_of(dir.fd()).map_err(failed)?;
        let here = top.join(to_os_name(path));
        let here = here.parent().unwrap_or(Path::new("/"));
        let found = match self.view.follow(here, target) {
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
        match syscalls::kind(&about) {
            SFlag::S_IFREG if patterns.matches(path) => {
                capture_file(self.store, found, &dir.path().join(path)).map(Some)
            }
            SFlag::S_IFDIR if patterns.may_descend(path) => {
                let (place, cycles) = (path_of(&found).map_err(failed)?, self.cycles.get());
                let search = patterns.progress(path).map(|progress| (place.clone(), progress));
                if search.as_ref().is_some_and(|search| self.empty_searches.contains(search)) {
                    return Ok(None);
                }
                self.followed += 1;
                if self.followed > FOLLOWED_MAX {
                    return Err(TreeError::TooManySymlinks { path: dir.path().join(path) });
                }
                self.above.push((top.clone(), here.to_owned()));
                if self.was_passed(&place) {
                    self.above.pop();
                    return Ok(None);
                }
                let directory =
                    self.directory(&Dir::from_fd(found, place), &patterns.below(path))?;
                self.above.pop();
                if directory.entries.is_empty() && self.cycles.get() == cycles {
                    self.empty_searches.extend(search);
                }
                Ok(Some(Entry::Directory(directory)))
            }
            _ => Ok(None),
        }
    }
}

/// Returns the current path of an open directory.
fn path_of(directory: &OwnedFd) -> io::Result<PathBuf> {
    std::fs::read_link(syscalls::path_to(directory))
}

fn remove_empty(directory: &mut Directory) {
    directory.entries.retain(|_, entry| match entry {
        Entry::Directory(below) => {
            remove_empty(below);
            !below.entries.is_empty()
        }
        Entry::File(_) | Entry::Symlink { .. } => true,
    });
}
