//! The store's two folders, open. People clear caches while they are used: then they are made anew.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::stat::{Mode, fstat, mkdirat};
use nix::unistd::{AccessFlags, faccessat};
use parking_lot::RwLock;

use super::{Shared, StoreError, open_dir};

#[derive(Debug)]
pub(super) struct Folders {
    blobs: RwLock<Arc<OwnedFd>>,
    tmp: RwLock<Arc<OwnedFd>>,
}

impl Folders {
    pub(super) fn open(blobs: &Path, tmp: &Path) -> Result<Self, StoreError> {
        let open = |path| open_dir(path).map(|it| RwLock::new(Arc::new(it)));
        Ok(Self { blobs: open(blobs)?, tmp: open(tmp)? })
    }

    /// Paths of blobs are relative to it.
    pub(super) fn blobs(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.blobs.read())
    }

    pub(super) fn tmp(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.tmp.read())
    }
}

impl Shared {
    /// Makes something right in one of the two. The folder that the store lies in is its owner's, and is not made.
    pub(super) fn in_folders<T>(&self, make: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
        match make() {
            Err(Errno::ENOENT) => {
                self.renew("blobs", &self.folders.blobs);
                self.renew("tmp", &self.folders.tmp);
                make()
            }
            made => made,
        }
    }

    fn renew(&self, name: &str, folder: &RwLock<Arc<OwnedFd>>) {
        let (mut folder, path) = (folder.write(), self.root.join(name));
        let is_made = |path: &Path| {
            let made = fs::DirBuilder::new().mode(0o700).create(path);
            made.err().is_none_or(|error| error.kind() == ErrorKind::AlreadyExists)
        };
        if fstat(&*folder).is_ok_and(|it| it.st_nlink == 0)
            && is_made(&self.root)
            && is_made(&path)
            && let Ok(new) = open_dir(&path)
            && (!self.options.durable || nix::unistd::syncfs(&new).is_ok())
        {
            tracing::warn!(path = %path.display(), "re-created a missing blob store directory");
            *folder = Arc::new(new);
        }
    }

    /// Makes the folder that a blob's path lies in, and those above it that are missing: how many.
    pub(super) fn make_folders(&self, path: &str) -> Result<usize, Errno> {
        let Some((folder, _)) = path.rsplit_once('/') else { return Ok(0) };
        let make = || match mkdirat(self.folders.blobs(), folder, Mode::S_IRWXU) {
            Err(Errno::EEXIST) => Ok(()),
            made => made,
        };
        match make() {
            Err(Errno::ENOENT) => {
                let above = self.make_folders(folder)?;
                self.in_folders(make).map(|()| above + 1)
            }
            made => made.map(|()| 1),
        }
    }
}

/// The first folder for blobs of the store in `dir` that this user may not write. Blocks.
pub fn closed_folder(dir: &Path) -> Option<PathBuf> {
    first_below(&dir.join("blobs"), 0, &|it| {
        faccessat(AT_FDCWD, it, AccessFlags::W_OK, AtFlags::AT_EACCESS) == Err(Errno::EACCES)
    })
}

/// Of the folders of a store, without looking at its blobs. `depth`: of this one, below a project's.
fn first_below(folder: &Path, depth: u8, is_it: &dyn Fn(&Path) -> bool) -> Option<PathBuf> {
    if is_it(folder) {
        return Some(folder.to_owned());
    }
    // `@PROJECT/FUNCTION/AB`, or without the first.
    if depth == 2 {
        return None;
    }
    fs::read_dir(folder)
        .ok()?
        .flatten()
        .filter(|it| it.file_type().is_ok_and(|it| it.is_dir()) && it.file_name() != "lost+found")
        .find_map(|it| {
            let is_project = it.file_name().as_encoded_bytes().starts_with(b"@");
            first_below(&it.path(), depth + u8::from(!is_project), is_it)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_folder_of_a_store_is_looked_at_and_nothing_among_its_blobs() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["@1/blake3/ab/x", "sha256/cd/x"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let finds = |name: &&str| first_below(dir.path(), 0, &|it| it.ends_with(name)).is_some();
        assert_eq!(["@1", "ab", "cd", "x"].each_ref().map(finds), [true, true, true, false]);
    }
}
