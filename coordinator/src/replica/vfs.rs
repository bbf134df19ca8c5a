//! The file system as the log and the snapshots see it: as little as they need,
//! so that the fault-injecting twin ([`super::sim_fs`]) can stand in for it.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::SystemTime;

/// Directories and names. A name is durable only after [`Vfs::sync_dir`] of its directory.
pub trait Vfs: Debug + Send + Sync {
    /// Makes an empty file for reading and writing; empties one that is there.
    ///
    /// # Errors
    ///
    /// Whatever the operating system says. The same holds for all of this trait.
    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>>;

    /// Opens a file that is there, for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn VfsFile>>;

    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Makes a directory and its parents, durable with their names; one that is
    /// there is fine.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Gives a file another name in the same directory, replacing what has that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file's name.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// What tells the file from a copy that took its place, if the file system can say.
    fn born(&self, path: &Path) -> Option<(u64, u64)>;
}

/// An open file. What was written is durable only after a sync that succeeded;
/// a sync that failed must not be tried again, since the kernel may have marked
/// the lost pages clean.
pub trait VfsFile: Debug + Send {
    /// Length in bytes.
    ///
    /// # Errors
    ///
    /// Whatever the operating system says. The same holds for all of this trait.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buffer.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all bytes.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// fdatasync.
    fn sync_data(&mut self) -> io::Result<()>;

    /// fsync: the length as well.
    fn sync_all(&mut self) -> io::Result<()>;

    /// Lets go of cached pages, so that the next read comes from the disk. A hint.
    fn forget_cache(&self) {}
}

/// Reads a whole file.
///
/// # Errors
///
/// Whatever the operating system says.
pub fn read_all(file: &dyn VfsFile) -> io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// The operating system's files.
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
            // A name that is not UTF-8 is none of ours.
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

    fn born(&self, path: &Path) -> Option<(u64, u64)> {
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
        // Only a hint: what cannot be dropped is read from memory.
        let _ = posix_fadvise(&self.0, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}
