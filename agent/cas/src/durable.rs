//! Many files and folders made durable, without waiting for what others have written.
//!
//! One `syncfs` is cheaper than a sync of each, but it also writes out all that builds on the same file system
//! have left in memory: gigabytes, most of which would have been removed before they reached the disk.

use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{fsync, syncfs};

use crate::threads;

/// Fewer are always synced one by one.
pub(crate) const MANY: usize = 8;

/// What a disk writes in the time that one more file's sync takes, bytes; roughly.
const SYNC_BYTES: u64 = 128 << 10;

/// Syncs under way at once, which share the journal's commits and the disk's flushes, and how many a thread
/// takes at a time.
const SYNCS: (usize, usize) = (8, 4);

/// Syncs the files or folders at these paths below a folder. `bytes`: how much was written to them.
pub(crate) fn sync(folder: &OwnedFd, paths: &[&str], bytes: u64) -> Result<(), Errno> {
    let meminfo = || std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let at_once = paths.len() >= MANY && is_quiet(&meminfo(), paths.len(), bytes);
    if at_once || !sync_each(folder, paths)? { syncfs(folder) } else { Ok(()) }
}

/// Whether all that the machine has yet to write takes less time than so many syncs.
fn is_quiet(meminfo: &str, count: usize, bytes: u64) -> bool {
    let kib = |name| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        value.trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    let unwritten: Option<u64> = ["Dirty:", "Writeback:"].into_iter().map(kib).sum();
    unwritten.is_some_and(|kib| kib <= (bytes + count as u64 * SYNC_BYTES) >> 10)
}

/// False where one of them cannot be opened, as for want of descriptors.
fn sync_each(folder: &OwnedFd, paths: &[&str]) -> Result<bool, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let one = |path: &&str| match openat(folder, *path, flags, Mode::empty()) {
        Ok(opened) => fsync(opened).map(|()| true),
        Err(_) => Ok(false),
    };
    threads::map(paths, SYNCS, one).into_iter().try_fold(true, |all, one| Ok(one? && all))
}

/// Those that a relative path leads through, from the nearest up to `.`.
pub(crate) fn folders_above(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/').map(|(at, _)| &path[..at]).chain(["."])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_file_system_is_synced_only_where_others_have_written_little() {
        let machine = |dirty: u64, under_way: u64| {
            format!("Dirty: {dirty:>12} kB\nWriteback: {under_way:>8} kB\nWritebackTmp: 0 kB\n")
        };
        assert!(is_quiet(&machine(400, 0), 20, 60_000));
        assert!(!is_quiet(&machine(1_500_000, 0), 1024, 8 << 20), "behind a build");
        assert!(!is_quiet(&machine(400, 1_500_000), 20, 60_000), "while that is written");
        assert!(is_quiet(&machine(1 << 20, 0), 20, 1 << 30), "all of it is the caller's");
        assert!(!is_quiet("", 20, 60_000), "nobody knows");
    }

    #[test]
    fn no_failed_sync_is_passed_over_wherever_it_stands() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "x").unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe"), Mode::S_IRWXU).unwrap();
        let folder = crate::sys::open_root(dir.path()).unwrap();
        assert_eq!(sync_each(&folder, &["file", "."].repeat(7)), Ok(true));
        for at in 1..14 {
            let mut paths = ["file"; 14];
            paths[at - 1] = "gone";
            assert_eq!(sync_each(&folder, &paths), Ok(false));
            paths[at] = "pipe";
            assert_eq!(sync_each(&folder, &paths), Err(Errno::EINVAL));
        }
    }
}
