//! Open handles on the store's `blobs/` and `tmp/` directories. The directories are recreated if a
//! user deletes the cache while it is in use.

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
pub(super) struct StoreDirs {
    blobs: RwLock<Arc<OwnedFd>>,
    tmp: RwLock<Arc<OwnedFd>>,
}

impl StoreDirs {
    pub(super) fn open(blobs: &Path, tmp: &Path) -> Result<Self, StoreError> {
        let open = |path| open_dir(path).map(|it| RwLock::new(Arc::new(it)));
        Ok(Self { blobs: open(blobs)?, tmp: open(tmp)? })
    }

    /// The `blobs/` directory, to which blob paths are relative.
    pub(super) fn blobs(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.blobs.read())
    }

    pub(super) fn tmp(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.tmp.read())
    }
}

impl Shared {
    /// Runs `make`, which creates an entry directly in `blobs/` or `tmp/`. If the directory has
    /// been deleted, recreates it and retries. The parent of the store's root is never created.
    pub(super) fn retry_if_deleted<T>(
        &self,
        make: impl Fn() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        match make() {
            Err(Errno::ENOENT) => {
                self.recreate_if_deleted("blobs", &self.directories.blobs);
                self.recreate_if_deleted("tmp", &self.directories.tmp);
                make()
            }
            made => made,
        }
    }

    fn recreate_if_deleted(&self, name: &str, directory: &RwLock<Arc<OwnedFd>>) {
        let (mut directory, path) = (directory.write(), self.root.join(name));
        let is_made = |path: &Path| {
            let made = fs::DirBuilder::new().mode(0o700).create(path);
            made.err().is_none_or(|error| error.kind() == ErrorKind::AlreadyExists)
        };
        if fstat(&*directory).is_ok_and(|it| it.st_nlink == 0)
            && is_made(&self.root)
            && is_made(&path)
            && let Ok(new) = open_dir(&path)
            && (!self.options.durable || nix::unistd::syncfs(&new).is_ok())
        {
            tracing::warn!(path = %path.display(), "re-created a missing blob store directory");
            *directory = Arc::new(new);
        }
    }

    /// Creates the missing parent directories of a blob's path, and returns how many levels it
    /// created.
    pub(super) fn create_parents(&self, path: &str) -> Result<usize, Errno> {
        let Some((directory, _)) = path.rsplit_once('/') else { return Ok(0) };
        let make = || match mkdirat(self.directories.blobs(), directory, Mode::S_IRWXU) {
            Err(Errno::EEXIST) => Ok(()),
            made => made,
        };
        match make() {
            Err(Errno::ENOENT) => {
                let above = self.create_parents(directory)?;
                self.retry_if_deleted(make).map(|()| above + 1)
            }
            made => made.map(|()| 1),
        }
    }
}

/// Returns the first blob directory of the store in `dir` that this user cannot write to. This
/// function blocks.
pub fn find_unwritable_directory(dir: &Path) -> Option<PathBuf> {
    find_directory(&dir.join("blobs"), 0, &|it| {
        faccessat(AT_FDCWD, it, AccessFlags::W_OK, AtFlags::AT_EACCESS) == Err(Errno::EACCES)
    })
}

/// Finds the first store directory that matches `predicate`, without listing any blobs. `depth` is
/// the depth of `directory`, not counting the `@PROJECT` level.
fn find_directory(
    directory: &Path,
    depth: u8,
    predicate: &dyn Fn(&Path) -> bool,
) -> Option<PathBuf> {
    if predicate(directory) {
        return Some(directory.to_owned());
    }
    // Stop at the shard directories. The layout is `@PROJECT/FUNCTION/AB`, and `@PROJECT` is
    // optional.
    if depth == 2 {
        return None;
    }
    fs::read_dir(directory)
        .ok()?
        .flatten()
        .filter(|it| it.file_type().is_ok_and(|it| it.is_dir()) && it.file_name() != "lost+found")
        .find_map(|it| {
            let is_project = it.file_name().as_encoded_bytes().starts_with(b"@");
            find_directory(&it.path(), depth + u8::from(!is_project), predicate)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_covers_all_directories_but_not_shard_contents() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["@1/blake3/ab/x", "sha256/cd/x"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let finds = |name: &&str| find_directory(dir.path(), 0, &|it| it.ends_with(name)).is_some();
        assert_eq!(["@1", "ab", "cd", "x"].each_ref().map(finds), [true, true, true, false]);
    }
}
