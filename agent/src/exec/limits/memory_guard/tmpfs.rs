//! Finds, measures and empties the tmpfs mounts that belong to one job, such as its `/dev/shm`.
//!
//! Files in a tmpfs count toward the agent's cgroup, but toward no process. A tmpfs belongs to a job
//! if the job's processes have it mounted and the agent does not.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;
use rustix::fs::{
    Dir, FileType, Mode, OFlags, ResolveFlags, fstat, fstatvfs, makedev, open, openat2,
};

/// A tmpfs that holds fewer bytes is not emptied. It cannot be the cause of a kill, and may hold
/// parts of the job's root that later steps need.
const RELEASE_BYTES_MIN: u64 = 4 << 20;

/// The root directories of a job's own tmpfs mounts, by device number.
#[derive(Debug, Default)]
pub(super) struct JobTmpfs(BTreeMap<u64, OwnedFd>);

impl JobTmpfs {
    /// Finds the mounts in all mount namespaces of `processes`.
    pub(super) fn of(processes: impl IntoIterator<Item = Pid>) -> Self {
        let mut found = Self::default();
        let Ok(own) = fs::read_to_string("/proc/self/mountinfo") else { return found };
        let shared = BTreeSet::from_iter(tmpfs_mounts(&own).map(|(device, _)| device));
        let mut namespaces = BTreeSet::from_iter(fs::read_link("/proc/self/ns/mnt"));
        for pid in processes {
            if !fs::read_link(format!("/proc/{pid}/ns/mnt")).is_ok_and(|it| namespaces.insert(it)) {
                continue;
            }
            let table = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
            for (device, at) in tmpfs_mounts(&table).filter(|(it, _)| !shared.contains(it)) {
                let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
                // Check the device, because another mount may hide this one.
                if !found.contains(device)
                    && let Ok(root) = open(format!("/proc/{pid}/root{at}"), flags, Mode::empty())
                    && fstat(&root).is_ok_and(|stat| stat.st_dev == device)
                {
                    found.0.insert(device, root);
                }
            }
        }
        found
    }

    pub(super) fn contains(&self, device: u64) -> bool {
        self.0.contains_key(&device)
    }

    /// Returns the total size of the files.
    pub(super) fn bytes(&self) -> u64 {
        self.0.values().map(used_bytes).sum()
    }

    /// Frees the memory that killing the job's processes does not free.
    pub(super) fn release(&self) {
        let large = self.0.values().filter(|root| used_bytes(root) >= RELEASE_BYTES_MIN);
        large.for_each(truncate_files);
    }
}

fn used_bytes(root: &OwnedFd) -> u64 {
    fstatvfs(root).map_or(0, |stat| stat.f_blocks.saturating_sub(stat.f_bfree) * stat.f_frsize)
}

/// Returns the device number and mount point of each tmpfs in a `mountinfo` file. Mounts at or below
/// a FUSE mount are left out, because looking them up could block forever.
fn tmpfs_mounts(table: &str) -> impl Iterator<Item = (u64, &str)> {
    let mounts = table.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut fields = mount.split(' ');
        let (major, minor) = fields.nth(2)?.split_once(':')?;
        let device = makedev(major.parse().ok()?, minor.parse().ok()?);
        Some((file_system.split(' ').next()?, device, fields.nth(1)?))
    });
    let fuse = mounts.clone().filter(|(kind, ..)| kind.starts_with("fuse"));
    let fuse = Vec::from_iter(fuse.map(|(.., at)| at));
    mounts.filter_map(move |(kind, device, at)| {
        let is_safe = !fuse.iter().any(|above| Path::new(at).starts_with(above));
        (kind == "tmpfs" && is_safe).then_some((device, at))
    })
}

/// Truncates the regular files below `root`, without following symlinks or entering other mounts.
/// The files are not deleted, because some of them are mount points.
fn truncate_files(root: &OwnedFd) {
    let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let open = |path: &Path, flags: OFlags| {
        openat2(root, path, flags | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty(), confined)
    };
    let mut pending = vec![PathBuf::from(".")];
    while let Some(dir) = pending.pop() {
        let Ok(entries) = open(&dir, OFlags::DIRECTORY).and_then(Dir::new) else { continue };
        for entry in entries.map_while(Result::ok) {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            match entry.file_type() {
                FileType::Directory if name != "." && name != ".." => pending.push(dir.join(name)),
                FileType::RegularFile => _ = open(&dir.join(name), OFlags::WRONLY | OFlags::TRUNC),
                _ => (),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_tmpfs_mounts_outside_fuse_are_listed() {
        let table = "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                     2 1 0:51 / /dev/shm rw,nosuid - tmpfs tmpfs rw\n\
                     3 1 0:52 / /mnt rw - fuse.sshfs host: rw\n\
                     4 3 0:53 / /mnt/t rw - tmpfs tmpfs rw\n";
        assert_eq!(Vec::from_iter(tmpfs_mounts(table)), [(makedev(0, 51), "/dev/shm")]);
    }

    #[test]
    fn truncation_does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("shm/sub")).unwrap();
        let files = ["shm/a", "shm/sub/b", "outside"];
        files.iter().for_each(|file| fs::write(path(file), "data").unwrap());
        symlink(path("outside"), path("shm/file")).unwrap();
        symlink("..", path("shm/parent")).unwrap();
        truncate_files(&fs::File::open(path("shm")).unwrap().into());
        assert_eq!(files.map(|file| fs::metadata(path(file)).unwrap().len()), [0, 0, 4]);
    }
}
