//! The minimal file system interface that the log and the snapshots need, so that tests can
//! substitute the fault-injecting `SimFs`.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::SystemTime;

/// Directory operations. A change to a directory is durable only after [`Vfs::sync_dir`].
pub trait Vfs: Debug + Send + Sync {
    /// Creates or truncates a file, and opens it for reading and writing.
    ///
    /// # Errors
    ///
    /// Any operating system error, as for all methods of this trait.
    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn VfsFile>>;

    /// Returns the sorted names in a directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Durably creates a directory and its parents. An existing directory is not an error.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file within its directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the file's inode number and creation time, which distinguish the file from a copy.
    /// `None` if the file system does not provide them.
    fn creation_stamp(&self, path: &Path) -> Option<(u64, u64)>;
}

/// An open file. Writes are durable only after a successful sync. A failed sync must not be
/// retried, because the kernel may have marked the lost pages clean.
pub trait VfsFile: Debug + Send {
    /// Returns the length in bytes.
    ///
    /// # Errors
    ///
    /// Any operating system error, as for all methods of this trait.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`. Reads fewer bytes only at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Syncs the file's data, like `fdatasync`.
    fn sync_data(&mut self) -> io::Result<()>;

    /// Syncs the file's data and metadata, like `fsync`.
    fn sync_all(&mut self) -> io::Result<()>;

    /// Advises the kernel to drop the file's cached pages, so that the next read comes from the
    /// disk.
    fn forget_cache(&self) {}
}

/// Reads a whole file.
///
/// # Errors
///
/// Any operating system error.
pub fn read_all(file: &dyn VfsFile) -> io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealFs;

impl Vfs for RealFs {
    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        Ok(Box::new(RealFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        Ok(Box::new(RealFile(OpenOptions::new().read(true).write(true).open(path)?)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // The replica never creates names that are not UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = dir
            .ancestors()
            .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
            .collect();
        std::fs::create_dir_all(dir)?;
        for made in missing.iter().rev() {
            match made.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => self.sync_dir(parent)?,
                _ => self.sync_dir(Path::new("."))?,
            }
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn creation_stamp(&self, path: &Path) -> Option<(u64, u64)> {
        let metadata = std::fs::metadata(path).ok()?;
        let made = metadata.created().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        Some((metadata.ino(), u64::try_from(made.as_nanos()).ok()?))
    }
}

#[derive(Debug)]
struct RealFile(File);

impl VfsFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        steading_base::read_at(&self.0, buffer, offset)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn forget_cache(&self) {
        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
        // This is only advice, so ignore errors.
        let _ = posix_fadvise(&self.0, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}
