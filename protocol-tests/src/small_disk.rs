//! Small tmpfs file systems for disk-full tests. The mounts are visible only to the test's thread
//! and its child processes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate, posix_fallocate};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::statvfs;

/// Name of the file that is used to fill a disk.
const FILL: &str = "fill";

/// Block size, in bytes, for scanning a log file. An all-zero block marks the end of the written
/// data.
const PAGE: usize = 4096;

/// Preallocated bytes that `release_preallocated` leaves in each log file. On a full disk, writes
/// fail after at most this many more bytes.
const MARGIN: i64 = 4 * PAGE as i64;

/// Maximum number of attempts to allocate the remaining free space.
const FILLS_MAX: usize = 16;

/// A size-limited file system mounted on a directory.
#[derive(Debug)]
pub struct SmallDisk {
    dir: PathBuf,
}

/// Moves the calling thread and its future child processes into a private mount namespace.
///
/// # Errors
///
/// Returns a message if the namespace cannot be created.
pub fn enter_mount_namespace() -> Result<(), String> {
    let failed = |error: nix::Error| format!("no mounts of one's own: {error}");
    unshare(CloneFlags::CLONE_NEWNS).map_err(failed)?;
    let all = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, all, None::<&str>).map_err(failed)
}

/// Mounts an empty tmpfs with a capacity of `bytes` on `dir`.
pub fn mount_small(dir: &Path, bytes: u64) {
    std::fs::create_dir_all(dir).expect("make a folder");
    let options = format!("size={bytes}");
    mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))
        .expect("mount a disk");
}

impl SmallDisk {
    /// Takes ownership of the mount at `dir`, which is unmounted on drop.
    pub fn at(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Returns the free space in bytes.
    pub fn free(&self) -> u64 {
        let stat = statvfs(&self.dir).expect("a disk");
        stat.blocks_available() * stat.fragment_size()
    }

    /// Fills the disk until at most `left` bytes are free.
    pub fn fill(&self, left: u64) {
        let path = self.dir.join(FILL);
        let file = File::options().create(true).append(true).open(path).expect("make a file");
        // Repeat, because other processes may allocate or free space at the same time.
        for _ in 0..FILLS_MAX {
            let size = file.metadata().expect("a file").len();
            let more = self.free().saturating_sub(left);
            let (size, more) = (i64::try_from(size), i64::try_from(more));
            let (Ok(size), Ok(more @ 1..)) = (size, more) else { return };
            let _ = posix_fallocate(&file, size, more);
        }
    }

    /// Frees the space that `fill` allocated.
    pub fn clear(&self) {
        std::fs::remove_file(self.dir.join(FILL)).expect("remove what fills the disk");
    }

    /// Deallocates the unused preallocated space of the files in `log`, to simulate an
    /// overcommitted disk. Further writes then need free space. The process that writes the log
    /// must be paused.
    pub fn release_preallocated(&self, log: &Path) {
        for entry in std::fs::read_dir(self.dir.join(log)).expect("a log") {
            let path = entry.expect("an entry").path();
            let file = File::options().read(true).write(true).open(path).expect("a file");
            let size = i64::try_from(file.metadata().expect("a file").len()).expect("a size");
            let from = written_length(&file) + MARGIN;
            if from < size {
                let punch =
                    FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
                fallocate(&file, punch, from, size - from).expect("punch a hole");
            }
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Ignore errors, because the mount disappears with the thread's namespace anyway.
        let _ = umount2(&self.dir, MntFlags::MNT_DETACH);
    }
}

/// Returns the offset of the first all-zero page in `file`.
fn written_length(file: &File) -> i64 {
    let mut page = [0; PAGE];
    let mut offset = 0;
    while file.read_exact_at(&mut page, offset).is_ok() && page != [0; PAGE] {
        offset += PAGE as u64;
    }
    i64::try_from(offset).expect("a file's size")
}
