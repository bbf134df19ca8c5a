//! A root that consists of writable copies of the host's system directories.
//!
//! Each copy is an overlay of these layers, from top to bottom:
//!
//! 1. The job's changes.
//! 2. The mask, in which the private entries that the agent has found are empty (see `system`).
//! 3. A read-only overlay of the host's directory, mounted by a user without privileges. The kernel
//!    accesses an overlay's files as the user who mounted it, so even root in the job cannot read
//!    more than any user of the host. This also covers files that appear while the job runs.
//!
//! Overlays nest only twice. If the host's directory is already on an overlay, as in a pod, the
//! third layer is that directory itself, and the mask covers all private entries of the image.
//!
//! On a host, the lower layers are idmapped mounts. The host's root-owned files then appear to
//! belong to the job's root user, who is an unprivileged user on the host.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::path::{Path, PathBuf};

use composefs_ioctls::mount::mount_setattr_idmap;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid, setgroups};
use rustix::mount::MountAttrFlags;

use super::plan::{Entry, Plan};
use super::{PROGRAM_COPY, mounts};
use crate::exec::isolation::cannot;
use crate::exec::isolation::spec::{DisposableRoot, Ids, Layer, Network, Spec};
use crate::exec::isolation::system::{PROGRAM_IN_JOB, SYSTEM_DIRS};
use crate::exec::uids::KEEPER;

/// The directories that every job has, with their modes.
const STANDARD_DIRS: [(&str, u32); 7] = [
    ("/home", 0o755),
    ("/media", 0o755),
    ("/mnt", 0o755),
    ("/opt", 0o777),
    ("/root", 0o700),
    ("/run/lock", 0o1777),
    ("/srv", 0o755),
];

const DEVICE_LINKS: [(&str, &str); 6] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/run/shm", "/dev/shm"),
];

/// Adds the system directories and devices to `plan`, and returns the mount for the new root
/// directory. `users` is the job's user namespace.
pub(super) fn add_system(
    plan: &mut Plan,
    spec: &Spec,
    root: &DisposableRoot,
    (program, users): (&Path, &File),
) -> io::Result<OwnedFd> {
    for (path, target) in &root.links {
        plan.add(path, Entry::Link(target.clone()));
    }
    let idmap = matches!(root.ids, Ids::Subordinate { .. }).then_some(users);
    let mut stage = Stage::new(&spec.dir.join("stage"), idmap)?;
    for layer in &root.layers {
        add_layer(plan, &mut stage, layer)?;
    }
    for (path, mode) in STANDARD_DIRS {
        plan.add(path, Entry::Dir(mode));
    }
    add_devices(plan, root)?;
    add_sysfs(plan, spec)?;
    for path in [Path::new(PROGRAM_IN_JOB), program] {
        plan.add(path, Entry::Mount(mounts::clone(&spec.dir.join(PROGRAM_COPY))?));
    }
    let job = &spec.view.job;
    if !spec.view.folders.iter().any(|(source, _)| source == job) {
        plan.add(job, Entry::Mount(mounts::clone(job)?));
    }
    let top = spec.dir.join("root");
    DirBuilder::new().mode(0o755).create(&top)?;
    chown(&top, Some(root.ids.root()), Some(root.ids.root()))?;
    mounts::clone(&top)
}

fn add_layer(plan: &mut Plan, stage: &mut Stage<'_>, layer: &Layer) -> io::Result<()> {
    let path = layer.path.as_path();
    let is_required = SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir));
    // With subordinate IDs, root in the job has no special access to a plain mount.
    let may_bind = stage.idmap.is_some() && !is_required;
    if !(may_bind && mounts::is_read_only(path)) {
        let copied = stage
            .lower_dirs(layer)
            .and_then(|[mask, host]| plan.add_overlay(path, &[&mask, &host]));
        if copied.is_ok() || is_required {
            return copied;
        }
    }
    // Not every file system supports overlays and idmapped mounts.
    if let Some(mount) = may_bind.then(|| mounts::clone(path).ok()).flatten() {
        plan.add(path, Entry::ReadOnlyMount(mount));
    }
    Ok(())
}

fn add_devices(plan: &mut Plan, root: &DisposableRoot) -> io::Result<()> {
    let owner = ["uid", "gid"].map(|name| format!("{name}={}", root.ids.root()));
    let no_programs = MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let options = ["mode=755", &owner[0], &owner[1]];
    plan.add("/dev", Entry::Mount(mounts::create("tmpfs", &options, no_programs)?));
    let options = ["ptmxmode=666", "mode=620"];
    plan.add("/dev/pts", Entry::Mount(mounts::create("devpts", &options, no_programs)?));
    for device in &root.devices {
        // A device is writable even through a read-only mount, but its owner and mode are not.
        plan.add(device, Entry::ReadOnlyMount(mounts::clone(device)?));
    }
    for (path, target) in DEVICE_LINKS {
        plan.add(path, Entry::Link(target.into()));
    }
    Ok(())
}

fn add_sysfs(plan: &mut Plan, spec: &Spec) -> io::Result<()> {
    // A new sysfs lists the interfaces of the job's network instead of the host's.
    let read_only = MountAttrFlags::MOUNT_ATTR_RDONLY | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let sysfs = match spec.network {
        Network::Host => mounts::clone_tree(Path::new("/sys")),
        Network::Own | Network::Join(_) => mounts::create("sysfs", &[], read_only),
    };
    plan.add("/sys", Entry::ReadOnlyMount(sysfs?));
    // Runtimes such as Java read their memory and CPU limits from here.
    if let Ok(cgroups) = mounts::clone_tree(Path::new("/sys/fs/cgroup")) {
        plan.add("/sys/fs/cgroup", Entry::ReadOnlyMount(cgroups));
    }
    Ok(())
}

/// A temporary place for the lower layers, which must be attached before an overlay can use them.
/// It is this process's working directory, and disappears with the host's root.
#[derive(Debug)]
struct Stage<'a> {
    /// The user namespace that maps the owners of the host's files, if they need mapping.
    idmap: Option<&'a File>,
    mounts: u32,
}

impl<'a> Stage<'a> {
    /// An overlay without an upper directory needs two lower directories. This one is empty.
    const EMPTY: &'static str = "empty";

    fn new(dir: &Path, idmap: Option<&'a File>) -> io::Result<Self> {
        fs::create_dir(dir)?;
        mounts::attach(mounts::create("tmpfs", &["mode=755"], MountAttrFlags::empty())?, dir)?;
        std::env::set_current_dir(dir)?;
        fs::create_dir(Self::EMPTY)?;
        setgroups(&[])?;
        Ok(Self { idmap, mounts: 0 })
    }

    /// Returns the mask and the host's directory, ready to be the lower directories of an overlay.
    fn lower_dirs(&mut self, layer: &Layer) -> io::Result<[PathBuf; 2]> {
        let (mask, host) = (self.mapped(&layer.mask)?, self.mapped(&layer.path)?);
        if layer.is_fully_masked {
            return Ok([mask, host]);
        }
        // Changing the file system user drops the capabilities that override file permissions, and
        // keeps the one that allows mounting.
        let set_user = |id| (setfsuid(Uid::from_raw(id)), setfsgid(Gid::from_raw(id)));
        set_user(KEEPER);
        // These calls report no errors, so read the IDs back by setting them again.
        let filtered = match set_user(KEEPER) == (KEEPER.into(), KEEPER.into()) {
            true => mounts::overlay(&[&host, Path::new(Self::EMPTY)], None),
            false => Err(io::Error::other("cannot switch to an unprivileged user")),
        };
        set_user(0);
        Ok([mask, self.attach(&filtered?)?])
    }

    fn mapped(&mut self, dir: &Path) -> io::Result<PathBuf> {
        let mount = mounts::clone(dir)?;
        if let Some(users) = self.idmap {
            mount_setattr_idmap(&mount, users)
                .map_err(cannot(format_args!("create an idmapped mount of `{}`", dir.display())))?;
        }
        self.attach(&mount)
    }

    fn attach(&mut self, mount: &OwnedFd) -> io::Result<PathBuf> {
        self.mounts += 1;
        let path = PathBuf::from(self.mounts.to_string());
        fs::create_dir(&path)?;
        mounts::attach(mount, &path).map(|()| path)
    }
}
