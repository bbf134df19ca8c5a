//! Trees without links: each is what it leads to, as files are handed to others.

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

/// How somebody sees this machine for whom a tree is made, where this process may see more.
pub trait Eyes {
    /// Whether they may read a file, or list a folder and pass through it.
    fn may_read(&self, about: &FileStat) -> bool;

    /// Whether they find another folder at this place.
    fn see_another_at(&self, place: &Path) -> bool;

    /// Opens what a link leads to: given the folder that it stands in, and its target. None where
    /// nothing is there.
    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>>;
}

/// Whether nobody wants the tree any more.
pub type Stopped<'a> = &'a (dyn Fn() -> bool + Sync);

/// Puts the files that patterns choose of a folder into the store, as the eyes see them. Links are
/// followed. A folder that was passed on the way to it is left out, what leads nowhere, too, and so
/// are empty folders, sockets and pipes. Ends early, with any error, once `stopped` says so.
///
/// # Errors
///
/// As [`super::capture`], [`TreeError::Io`] for what cannot be opened, and [`TreeError::Followed`].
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

/// Puts one file into the store. A file that is being appended to is cut at its current length.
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
    /// The links that led here: below which folder that was searched, and in which one.
    above: Vec<(PathBuf, PathBuf)>,
    /// Where links led to nothing that is chosen: all packages of a workspace link to the same few.
    barren: HashSet<(PathBuf, Progress)>,
    /// How often a way led back. What is left out for that may be found from elsewhere.
    circles: Cell<usize>,
    entries: usize,
    followed: usize,
}

impl Following<'_> {
    fn folder(&mut self, dir: &Dir, patterns: &Patterns) -> Result<Folder, TreeError> {
        // Asked for each file.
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
        // Links to folders that are full of links name more than there is.
        if self.entries > ENTRIES_MAX {
            return Err(TreeError::TooLarge);
        }
        for (path, target) in links {
            let found = self.link(dir, &path, Path::new(&os(&target)), patterns)?;
            // An empty folder goes below.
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
            // What nobody chose may be closed.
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

/// Where an open folder is.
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
