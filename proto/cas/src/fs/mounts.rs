//! Detaches the mounts inside a directory before the directory is deleted, so that the mounted
//! files are not deleted with it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::fs::syscalls;

/// A mount point could not be detached, so its directory cannot be removed.
#[derive(Debug, thiserror::Error)]
#[error("`{path}` is a mount point; run `umount {path}` as root, then try again")]
struct Mounted {
    path: String,
    #[source]
    source: Errno,
}

/// Detaches every mount below `directory`, in preparation for emptying it. A mount at `directory`
/// itself is kept.
///
/// # Errors
///
/// The error names the mount point that this user may not detach.
pub fn detach_below(directory: &Path) -> io::Result<()> {
    match syscalls::open_root(directory) {
        Ok(directory) => detach(&directory, OsStr::new("")),
        Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Lists the mount points strictly below `directory`, parents first.
///
/// # Errors
///
/// Fails if the kernel's mount table cannot be read.
pub fn mounts_below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    // Read this thread's table, because the thread may have its own mount namespace.
    let mounts = std::fs::read("/proc/thread-self/mountinfo")?;
    let mut below: Vec<PathBuf> = mounts
        .split(|byte| *byte == b'\n')
        .filter_map(|line| line.split(|byte| *byte == b' ').nth(4))
        .map(unescape)
        .filter(|point| point.starts_with(directory) && point != directory)
        .collect();
    below.sort();
    Ok(below)
}

/// Detaches the mounts at and below the entry `name` of `directory`. An empty name selects every
/// entry.
pub(crate) fn detach(directory: impl AsFd, name: &OsStr) -> io::Result<()> {
    let place = PathBuf::from(nix::fcntl::readlink(&syscalls::path_to(&directory))?);
    let below = mounts_below(&place)?;
    let below = below.iter().filter_map(|point| point.strip_prefix(&place).ok());
    // Parents come first, and detaching a mount also detaches the mounts nested in it.
    for point in below.filter(|point| point.starts_with(name)) {
        match detach_one(&directory, point) {
            // Already detached. `umount` returns `EINVAL` for a directory that is not a mount
            // point.
            Ok(()) | Err(Errno::ENOENT | Errno::EINVAL) => (),
            Err(source) => {
                let path = place.join(point).display().to_string();
                return Err(io::Error::other(Mounted { path, source }));
            }
        }
    }
    Ok(())
}

fn detach_one(directory: impl AsFd, point: &Path) -> Result<(), Errno> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    // Unmount through a descriptor opened inside the directory, because the path may have been
    // redirected.
    let mounted = syscalls::open_beneath(directory, point.as_os_str(), flags)?;
    let (at, none) = (syscalls::path_to(&mounted), None::<&str>);
    // Make the mount private first. Copies made by `mount --rbind` would otherwise propagate the
    // unmount to their originals.
    mount(none, &at, none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    umount2(&at, MntFlags::MNT_DETACH)
}

/// Returns the mount ID of an open file. This is the fallback for kernels without `openat2`, whose
/// `statx` does not report the ID either.
pub(crate) fn mount_id(file: impl AsFd) -> Result<String, Errno> {
    let about = format!("/proc/self/fdinfo/{}", file.as_fd().as_raw_fd());
    let about = std::fs::read_to_string(about).map_err(|_| Errno::ENOSYS)?;
    let mount = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    mount.map(str::to_owned).ok_or(Errno::ENOSYS)
}

/// Decodes a path from `mountinfo`, which escapes whitespace and backslashes as a backslash and
/// three octal digits.
fn unescape(text: &[u8]) -> PathBuf {
    let (mut path, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match after.split_at_checked(3) {
            Some((digits, after)) if *byte == b'\\' => {
                path.push(digits.iter().fold(0, |code, digit| code << 3 | digit & 7));
                rest = after;
            }
            _ => path.push(*byte),
        }
    }
    PathBuf::from(OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use steading_capabilities::skip;

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::{Dir, remove_tree};

    #[test]
    fn removing_a_directory_preserves_files_mounted_inside_it() {
        if !nix::unistd::geteuid().is_root() {
            skip("root", "only root can mount");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        // Use a separate thread with its own mount namespace, so the mounts disappear when the
        // thread exits.
        let job = std::thread::spawn(move || {
            let (none, tree, theirs) = (None::<&str>, root.join("a job"), root.join("theirs"));
            fs::create_dir_all(theirs.join("disk")).unwrap();
            fs::write(theirs.join("precious"), "x").unwrap();
            let bind = |from: &Path, to: &Path, flags| {
                mount(Some(from), to, none, MsFlags::MS_BIND | flags, none).unwrap();
            };
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            // Use shared propagation, as systemd does. Detaching a mount in a copy then also
            // detaches it in the original.
            bind(&root, &root, MsFlags::empty());
            mount(none, &root, none, MsFlags::MS_SHARED, none).unwrap();
            let disk = theirs.join("disk");
            mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), none).unwrap();
            fs::write(disk.join("precious"), "x").unwrap();
            let removals: [&dyn Fn() -> io::Result<()>; 3] = [
                &|| remove_tree(&tree),
                &|| Dir::open(&tree)?.clear(),
                // This case empties a directory and keeps the directory itself, as an agent does
                // with a job's directories.
                &|| detach_below(&tree).and_then(|()| Dir::open(&tree.join("cache"))?.clear()),
            ];
            for remove in removals {
                fs::create_dir_all(tree.join("deep/copy")).unwrap();
                fs::create_dir_all(tree.join("cache")).unwrap();
                fs::write(tree.join("file"), "").unwrap();
                for _ in 0..2 {
                    bind(&theirs, &tree.join("cache"), MsFlags::empty());
                }
                bind(&theirs, &tree.join("deep/copy"), MsFlags::MS_REC);
                bind(&theirs.join("precious"), &tree.join("file"), MsFlags::empty());
                let mount_at = |path: &Path| mount_id(syscalls::open_root(path).unwrap()).unwrap();
                assert_ne!(mount_at(&tree), mount_at(&tree.join("cache")));
                assert_eq!(mount_at(&tree), mount_at(&tree.join("deep")));
                remove().unwrap();
                assert!(!tree.join("cache/precious").exists());
                assert!(theirs.join("precious").exists());
                assert!(disk.join("precious").exists());
            }
        });
        job.join().unwrap();
    }
}
