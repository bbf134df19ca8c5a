//! Creates detached mounts, and attaches them. A detached mount is a file descriptor, so it stays
//! usable after the host's file system has become unreachable.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{chdir, pivot_root};
use rustix::fs::{CWD, Mode, OFlags, StatVfsMountFlags, open, statvfs};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags,
    fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, mount_remount,
    move_mount, open_tree,
};

use crate::exec::isolation::{cannot, in_user_namespace};

/// Returns a copy of the mount at `path`, without the mounts below it.
pub(crate) fn clone(path: &Path) -> io::Result<OwnedFd> {
    clone_with(path, OpenTreeFlags::empty())
}

/// Returns a copy of the mount at `path` and of all mounts below it.
pub(super) fn clone_tree(path: &Path) -> io::Result<OwnedFd> {
    clone_with(path, OpenTreeFlags::AT_RECURSIVE)
}

/// Creates a file system. Each option is `NAME` or `NAME=VALUE`.
pub(super) fn create(kind: &str, options: &[&str], flags: MountAttrFlags) -> io::Result<OwnedFd> {
    let create = || {
        let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", kind)?;
        for option in options {
            match option.split_once('=') {
                Some((name, value)) => fsconfig_set_string(&context, name, value)?,
                None => fsconfig_set_flag(&context, *option)?,
            }
        }
        fsconfig_create(&context)?;
        fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags | MountAttrFlags::MOUNT_ATTR_NOSUID)
    };
    create().map_err(cannot(format_args!("create a file system of type {kind}")))
}

/// Creates an overlay of the directories in `lower`, topmost first. It is read-only without
/// `writable`, which holds the upper directory and the work directory.
pub(super) fn overlay(lower: &[&Path], writable: Option<[&Path; 2]>) -> io::Result<OwnedFd> {
    // Refer to directories by descriptor, because options cannot contain every path.
    let mut opened = Vec::new();
    let mut alias = |dir: &&Path| {
        let dir = open(*dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let alias = format!("/proc/self/fd/{}", dir.as_raw_fd());
        opened.push(dir);
        io::Result::Ok(alias)
    };
    let lower = lower.iter().map(&mut alias).collect::<io::Result<Vec<_>>>()?;
    let mut options = vec![format!("lowerdir={}", lower.join(":"))];
    if let Some([upper, work]) = writable {
        options.push(format!("upperdir={}", alias(&upper)?));
        options.push(format!("workdir={}", alias(&work)?));
        // Without `volatile`, unmounting would flush the whole disk.
        options.push("volatile".to_owned());
    }
    // Renaming a directory of a lower layer needs redirects, which a user namespace cannot have.
    options.push(if in_user_namespace() { "userxattr" } else { "redirect_dir=on" }.to_owned());
    let options = Vec::from_iter(options.iter().map(String::as_str));
    create("overlay", &options, MountAttrFlags::MOUNT_ATTR_NODEV)
}

/// Attaches `mount` at `target`. If `target` is a symlink, the mount covers the symlink itself.
pub(crate) fn attach(mount: impl AsFd, target: &Path) -> io::Result<()> {
    move_mount(mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(cannot(format_args!("mount `{}`", target.display())))
}

pub(super) fn is_read_only(path: &Path) -> bool {
    statvfs(path).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Makes the mount at `target` read-only.
pub(crate) fn make_read_only(target: &Path) -> io::Result<()> {
    let remount = || {
        // Keep the other restrictions, which a user namespace may not lift.
        let restrictions =
            StatVfsMountFlags::NOSUID | StatVfsMountFlags::NODEV | StatVfsMountFlags::NOEXEC;
        let kept = (statvfs(target)?.f_flag & restrictions).bits() as u32;
        let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::from_bits_retain(kept);
        mount_remount(target, flags, "")
    };
    remount().map_err(cannot(format_args!("make `{}` read-only", target.display())))
}

/// Keeps the mounts that this mount namespace adds from appearing on the host.
pub(crate) fn stop_propagation() -> io::Result<()> {
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)
        .map_err(cannot("stop mount propagation to the host"))
}

/// Makes `root` the root of this mount namespace, and detaches the previous root.
pub(super) fn pivot(root: &Path) -> io::Result<()> {
    let pivot = || {
        chdir(root)?;
        // This stacks the previous root on top of the new one.
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        chdir("/")
    };
    pivot().map_err(cannot(format_args!("change the root directory to `{}`", root.display())))
}

fn clone_with(path: &Path, flags: OpenTreeFlags) -> io::Result<OwnedFd> {
    open_tree(CWD, path, flags | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)
        .map_err(cannot(format_args!("bind-mount `{}`", path.display())))
}
