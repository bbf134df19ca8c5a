//! Syncs many files and directories to disk without waiting for other processes' writes.
//!
//! One `syncfs` is cheaper than an `fsync` per file, but it also flushes the dirty pages of every
//! build on the same file system. Those pages can amount to gigabytes, mostly of files that would
//! have been deleted before reaching the disk.

use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{fsync, syncfs};

use crate::util::threads;

/// Minimum number of paths for using `syncfs`. Fewer paths are always synced individually.
pub(crate) const SYNCFS_PATHS_MIN: usize = 8;

/// Approximate number of bytes that a disk can write in the time of one additional `fsync`.
const SYNC_BYTES: u64 = 128 << 10;

/// The number of concurrent `fsync` calls, and the number of paths that a thread takes at a time.
/// Concurrent calls share journal commits and disk flushes.
const SYNCS: (usize, usize) = (8, 4);

/// Syncs the files or directories at `paths`, which are relative to `directory`. `bytes` is the
/// total amount written to them.
pub(crate) fn sync(directory: &OwnedFd, paths: &[&str], bytes: u64) -> Result<(), Errno> {
    let meminfo = || std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let at_once =
        paths.len() >= SYNCFS_PATHS_MIN && is_syncfs_cheaper(&meminfo(), paths.len(), bytes);
    if at_once || !sync_each(directory, paths)? { syncfs(directory) } else { Ok(()) }
}

/// Whether flushing all of the machine's dirty pages would be faster than `count` individual syncs.
fn is_syncfs_cheaper(meminfo: &str, count: usize, bytes: u64) -> bool {
    let kib = |name| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        value.trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    let unwritten: Option<u64> = ["Dirty:", "Writeback:"].into_iter().map(kib).sum();
    unwritten.is_some_and(|kib| kib <= (bytes + count as u64 * SYNC_BYTES) >> 10)
}

/// Syncs each path. Returns false if a path cannot be opened, for example for lack of file
/// descriptors.
fn sync_each(directory: &OwnedFd, paths: &[&str]) -> Result<bool, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let one = |path: &&str| match openat(directory, *path, flags, Mode::empty()) {
        Ok(opened) => fsync(opened).map(|()| true),
        Err(_) => Ok(false),
    };
    threads::map(paths, SYNCS, one).into_iter().try_fold(true, |all, one| Ok(one? && all))
}

/// Iterates over the ancestors of a relative path, from its parent up to `.`.
pub(crate) fn parent_directories(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/').map(|(at, _)| &path[..at]).chain(["."])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncfs_is_used_only_when_little_other_data_is_dirty() {
        let machine = |dirty: u64, under_way: u64| {
            format!("Dirty: {dirty:>12} kB\nWriteback: {under_way:>8} kB\nWritebackTmp: 0 kB\n")
        };
        assert!(is_syncfs_cheaper(&machine(400, 0), 20, 60_000));
        assert!(!is_syncfs_cheaper(&machine(1_500_000, 0), 1024, 8 << 20), "behind a build");
        assert!(!is_syncfs_cheaper(&machine(400, 1_500_000), 20, 60_000), "while that is written");
        assert!(is_syncfs_cheaper(&machine(1 << 20, 0), 20, 1 << 30), "all of it is the caller's");
        assert!(!is_syncfs_cheaper("", 20, 60_000), "nobody knows");
    }

    #[test]
    fn failed_sync_is_reported_at_any_position() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "x").unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe"), Mode::S_IRWXU).unwrap();
        let directory = crate::fs::syscalls::open_root(dir.path()).unwrap();
        assert_eq!(sync_each(&directory, &["file", "."].repeat(7)), Ok(true));
        for at in 1..14 {
            let mut paths = ["file"; 14];
            paths[at - 1] = "gone";
            assert_eq!(sync_each(&directory, &paths), Ok(false));
            paths[at] = "pipe";
            assert_eq!(sync_each(&directory, &paths), Err(Errno::EINVAL));
        }
    }
}
