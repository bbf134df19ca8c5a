//! Whether the times of a file tell that its content changed.

use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::statfs::{self, FsType, Statfs};
use nix::sys::statvfs::FsFlags;
use rustix::fs::{AtFlags, StatxFlags};

/// File systems that date every change by the kernel's clock, and let nobody set the time of the change. Through a memory
/// map only the first write counts until the page has gone to the disk.
const KERNEL_DATED: [FsType; 4] = [
    // ext2, ext3 and ext4 have one number.
    statfs::EXT4_SUPER_MAGIC,
    statfs::XFS_SUPER_MAGIC,
    statfs::BTRFS_SUPER_MAGIC,
    statfs::F2FS_SUPER_MAGIC,
];

/// Images, which cannot change while they are mounted: ISO 9660, squashfs, EROFS.
const IMAGES: [FsType; 3] = [statfs::ISOFS_SUPER_MAGIC, FsType(0x7371_7368), FsType(0xe0f5_e1e2)];

/// `STATX_MNT_ID_UNIQUE`, since Linux 6.8: the number of a mount, never given again before
/// the next boot.
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// What must be remembered beside device, inode, size and times of files on the file system
/// of `file`, so that equal ones mean equal content; none where nothing does, and files have
/// to be read again. Costs a few system calls: ask once for each device.
///
/// - File systems whose kernel dates every change are believed. Mounted read-only they may
///   be images, which another one replaces with the same inodes and times: those count, as
///   all images do, for as long as they are mounted.
/// - An overlay shows inodes and times of what is below it, so it is believed for as long as
///   it is mounted if its upper layer is on such a file system, or cannot be seen: then it
///   was made by a container engine, on its disk.
/// - Files in memory miss writes through memory maps, and servers set times as they like.
pub fn change_mark(file: impl AsFd) -> Option<u64> {
    let about = statfs::fstatfs(file.as_fd()).ok()?;
    let kind = about.filesystem_type();
    if KERNEL_DATED.contains(&kind) {
        return Some(if is_read_only(&about) { mount_mark(file).unwrap_or(0) } else { 0 });
    }
    if kind == statfs::OVERLAYFS_SUPER_MAGIC {
        let mount = mount_line(&file)?;
        if let Some(upper) = option(&mount, "upperdir")
            && let Ok(upper) = statfs::statfs(Path::new(upper))
            && !KERNEL_DATED.contains(&upper.filesystem_type())
        {
            return None;
        }
        // Older kernels give numbers of mounts again; the names of its layers tell most.
        return mount_mark(file).or_else(|| Some(mark_of(mount.as_bytes())));
    }
    if IMAGES.contains(&kind) { mount_mark(file) } else { None }
}

fn is_read_only(about: &Statfs) -> bool {
    about.flags().contains(FsFlags::ST_RDONLY)
}

/// Of this mount and no other; none where the kernel is too old to tell.
fn mount_mark(file: impl AsFd) -> Option<u64> {
    let about = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, MNT_ID_UNIQUE).ok()?;
    let known = about.stx_mask & MNT_ID_UNIQUE.bits() != 0;
    known.then(|| mark_of(&about.stx_mnt_id.to_le_bytes()))
}

/// The file's mount as the kernel lists it.
fn mount_line(file: impl AsFd) -> Option<String> {
    let about = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID).ok()?;
    // Of this thread, which may have a mount namespace of its own.
    let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").ok()?;
    let id = format!("{} ", about.stx_mnt_id);
    mounts.lines().find(|line| line.starts_with(&id)).map(str::to_owned)
}

/// The value of an option of the file system, which stand last on the line.
fn option<'a>(mount: &'a str, name: &str) -> Option<&'a str> {
    let options = mount.rsplit(' ').next()?;
    options.split(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
}

/// Numbers of mounts begin anew with each boot.
fn mark_of(mount: &[u8]) -> u64 {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let hash = blake3::hash(&[&boot[..], mount].concat());
    let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    // Zero says that no mark is needed.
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
    fn an_overlay_is_believed_while_it_is_mounted_and_by_what_is_below_it() {
        let dir = tempfile::tempdir().unwrap();
        if change_mark(File::open(dir.path()).unwrap()) != Some(0) {
            skip("change-times", "the file system has no reliable change times");
            return;
        }
        let root = dir.path().to_owned();
        // The mounts are this thread's own, and go with it.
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
                let ask = || change_mark(File::open(&at).unwrap());
                assert_eq!(ask(), ask());
                marks.push(ask());
                umount2(&at, MntFlags::MNT_DETACH)?;
            }
            marks.push(change_mark(File::open(root.join("memory")).unwrap()));
            Ok(marks)
        });
        match marks.join().unwrap() {
            Ok(marks) => {
                assert!(marks[0].is_some() && marks[0] != Some(0), "{marks:?}");
                if mount_mark(File::open(dir.path()).unwrap()).is_some() {
                    assert_ne!(marks[0], marks[1], "another mount may show other files");
                }
                assert_eq!(marks[2..], [None, None]);
            }
            Err(error) => skip("root", format!("cannot mount an overlay: {error}")),
        }
    }
}
