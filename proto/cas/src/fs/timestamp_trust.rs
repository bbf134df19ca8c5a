//! Determines whether a file system's timestamps can be trusted to reveal changes to file content.

use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::statfs::{self, FsType, Statfs};
use nix::sys::statvfs::FsFlags;
use rustix::fs::{AtFlags, StatxFlags};

/// File systems on which the kernel sets the ctime for every change, and programs cannot override
/// it. For a memory-mapped page, only the first write updates the time until the page is written
/// back.
const TRUSTED_FILE_SYSTEMS: [FsType; 4] = [
    // ext2, ext3 and ext4 share one magic number.
    statfs::EXT4_SUPER_MAGIC,
    statfs::XFS_SUPER_MAGIC,
    statfs::BTRFS_SUPER_MAGIC,
    statfs::F2FS_SUPER_MAGIC,
];

/// Read-only image formats, which cannot change while mounted: ISO 9660, squashfs and EROFS.
const IMAGES: [FsType; 3] = [statfs::ISOFS_SUPER_MAGIC, FsType(0x7371_7368), FsType(0xe0f5_e1e2)];

/// `STATX_MNT_ID_UNIQUE` (Linux 6.8 and later) requests a mount ID that is not reused until the
/// next boot.
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// Returns a fingerprint of the file system that holds `file`. If the fingerprint and a file's
/// device, inode, size and timestamps are all unchanged, so is the file's content. Returns `None`
/// if the timestamps cannot be trusted, so files must be read again.
///
/// This takes a few system calls, so call it once per device.
///
/// - File systems whose ctime the kernel maintains are trusted. A read-only mount may be an image,
///   which could be replaced by another image with the same inodes and times. Images are therefore
///   trusted only for the lifetime of the mount.
/// - An overlay exposes the inodes and times of its layers. It is trusted for the lifetime of the
///   mount if its upper layer is on a trusted file system or is not visible. An invisible upper
///   layer belongs to a container engine and is on that engine's disk.
/// - In-memory file systems miss writes through memory maps, and network file servers set times
///   arbitrarily, so neither is trusted.
pub fn file_system_fingerprint(file: impl AsFd) -> Option<u64> {
    let about = statfs::fstatfs(file.as_fd()).ok()?;
    let kind = about.filesystem_type();
    if TRUSTED_FILE_SYSTEMS.contains(&kind) {
        return Some(if is_read_only(&about) { mount_fingerprint(file).unwrap_or(0) } else { 0 });
    }
    if kind == statfs::OVERLAYFS_SUPER_MAGIC {
        let mount = mount_line(&file)?;
        if let Some(upper) = option(&mount, "upperdir")
            && let Ok(upper) = statfs::statfs(Path::new(upper))
            && !TRUSTED_FILE_SYSTEMS.contains(&upper.filesystem_type())
        {
            return None;
        }
        // Older kernels reuse mount IDs, so fall back to the `mountinfo` line, which includes the
        // paths of the overlay's layers.
        return mount_fingerprint(file).or_else(|| Some(hash_with_boot_id(mount.as_bytes())));
    }
    if IMAGES.contains(&kind) { mount_fingerprint(file) } else { None }
}

fn is_read_only(about: &Statfs) -> bool {
    about.flags().contains(FsFlags::ST_RDONLY)
}

/// Returns a fingerprint that is unique to the file's mount, or `None` if the kernel has no unique
/// mount IDs.
fn mount_fingerprint(file: impl AsFd) -> Option<u64> {
    let about = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, MNT_ID_UNIQUE).ok()?;
    let known = about.stx_mask & MNT_ID_UNIQUE.bits() != 0;
    known.then(|| hash_with_boot_id(&about.stx_mnt_id.to_le_bytes()))
}

/// Returns the `mountinfo` line of the file's mount.
fn mount_line(file: impl AsFd) -> Option<String> {
    let about = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID).ok()?;
    // Read this thread's table, because the thread may have its own mount namespace.
    let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").ok()?;
    let id = format!("{} ", about.stx_mnt_id);
    mounts.lines().find(|line| line.starts_with(&id)).map(str::to_owned)
}

/// Returns the value of a file system option, from the last field of a `mountinfo` line.
fn option<'a>(mount: &'a str, name: &str) -> Option<&'a str> {
    let options = mount.rsplit(' ').next()?;
    options.split(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
}

/// Hashes a mount's identity together with the boot ID, because mount IDs restart at every boot.
fn hash_with_boot_id(mount: &[u8]) -> u64 {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let hash = blake3::hash(&[&boot[..], mount].concat());
    let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    // Zero is reserved for file systems that need no fingerprint.
    u64::from_le_bytes(*first).max(1)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use steading_capabilities::skip;

    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn overlay_is_trusted_per_mount_depending_on_its_upper_layer() {
        let dir = tempfile::tempdir().unwrap();
        if file_system_fingerprint(File::open(dir.path()).unwrap()) != Some(0) {
            skip("change-times", "the file system has no reliable change times");
            return;
        }
        let root = dir.path().to_owned();
        // Use a separate thread with its own mount namespace, so the mounts disappear when the
        // thread exits.
        let marks = std::thread::spawn(move || -> nix::Result<_> {
            unshare(CloneFlags::CLONE_NEWNS)?;
            let (none, private) = (None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE);
            mount(none, "/", none, private, none)?;
            for name in ["disk", "memory", "lower", "at"] {
                std::fs::create_dir(root.join(name)).unwrap();
            }
            mount(Some("tmpfs"), &root.join("memory"), Some("tmpfs"), MsFlags::empty(), none)?;
            let mut marks = Vec::new();
            for upper in ["disk", "disk", "memory"] {
                let (upper, at) = (root.join(upper), root.join("at"));
                let (over, work) = (upper.join("upper"), upper.join("work"));
                std::fs::create_dir_all(&over).unwrap();
                std::fs::create_dir_all(&work).unwrap();
                let options = format!(
                    "lowerdir={},upperdir={},workdir={}",
                    root.join("lower").display(),
                    over.display(),
                    work.display()
                );
                let options = Some(options.as_str());
                mount(Some("overlay"), &at, Some("overlay"), MsFlags::empty(), options)?;
                let ask = || file_system_fingerprint(File::open(&at).unwrap());
                assert_eq!(ask(), ask());
                marks.push(ask());
                umount2(&at, MntFlags::MNT_DETACH)?;
            }
            marks.push(file_system_fingerprint(File::open(root.join("memory")).unwrap()));
            Ok(marks)
        });
        match marks.join().unwrap() {
            Ok(marks) => {
                assert!(marks[0].is_some() && marks[0] != Some(0), "{marks:?}");
                if mount_fingerprint(File::open(dir.path()).unwrap()).is_some() {
                    assert_ne!(marks[0], marks[1], "another mount may show other files");
                }
                assert_eq!(marks[2..], [None, None]);
            }
            Err(error) => skip("root", format!("cannot mount an overlay: {error}")),
        }
    }
}
