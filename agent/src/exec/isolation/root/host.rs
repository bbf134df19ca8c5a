//! A root that shows the host's whole file system, for `stead run` and for agents that cannot
//! create a disposable root.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::mount::MountAttrFlags;
use steading_base::if_exists;
use steading_cas::mounts_below;

use super::mounts;
use super::plan::{Entry, Plan};
use crate::exec::isolation::spec::Spec;
use crate::exec::isolation::system::{SYSTEM_DIRS, is_reachable};

/// Adds the host's files to `plan`, and returns the mount for the new root directory.
pub(super) fn add_system(
    plan: &mut Plan,
    spec: &Spec,
    overlays: &[PathBuf],
    program: &Path,
) -> io::Result<OwnedFd> {
    let view = &spec.view;
    let bound = Vec::from_iter(view.folders.iter().map(|(_, target)| target));
    let is_covered =
        |path: &Path| overlays.iter().chain(bound.clone()).any(|it| path.starts_with(it));

    // The host's directories must not change, so replace each directory that needs a new entry
    // with a tmpfs that mirrors it.
    let links = view.links.iter().map(|(path, _)| path);
    let missing = bound.iter().copied().filter(|target| !target.exists());
    let new = Vec::from_iter(missing.chain(links).filter_map(|path| {
        path.ancestors().skip(1).find(|dir| dir.is_dir()).filter(|dir| !is_covered(dir))
    }));
    let replaced = Vec::from_iter(view.links.iter().map(|(path, _)| path.as_path()));
    let root = mirror(plan, Path::new("/"), &replaced)?;
    for dir in BTreeSet::from_iter(new).into_iter().filter(|dir| dir.parent().is_some()) {
        let copy = mirror(plan, dir, &replaced)?;
        plan.add(dir, Entry::Mount(copy));
    }

    let host_mounts = if overlays.is_empty() { Vec::new() } else { mounts_below(Path::new("/"))? };
    for dir in overlays {
        add_overlay(plan, dir, &host_mounts, &bound)?;
    }
    for path in [&view.job, program].into_iter().filter(|path| is_covered(path) && path.exists()) {
        plan.add(path, Entry::Mount(mounts::clone(path)?));
    }
    Ok(root)
}

/// Replaces files of the host. A file that the host lacks is added only inside an overlay.
pub(super) fn add_files(plan: &mut Plan, files: Vec<(PathBuf, String)>) -> io::Result<()> {
    for (number, (path, contents)) in files.into_iter().enumerate() {
        if path.symlink_metadata().is_ok() {
            let copy = plan.dir.join(format!("file-{number}"));
            fs::write(&copy, contents)?;
            plan.add(path, Entry::Mount(mounts::clone(&copy)?));
        } else if plan.is_in_overlay(&path) {
            plan.add(path, Entry::File(contents));
        }
    }
    Ok(())
}

/// Adds the entries of the host's `dir` except those in `replaced`, and returns a tmpfs for them.
fn mirror(plan: &mut Plan, dir: &Path, replaced: &[&Path]) -> io::Result<OwnedFd> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if replaced.contains(&path.as_path()) {
            continue;
        }
        let entry = match fs::read_link(&path) {
            Ok(target) => Ok(Entry::Link(target)),
            Err(_) => mounts::clone_tree(&path).map(Entry::Mount),
        };
        // The entry may have been deleted in the meantime, which is common in `/run`.
        if let Some(entry) = if_exists(entry)? {
            plan.add(path, entry);
        }
    }
    let mode = format!("mode={:o}", fs::metadata(dir)?.mode() & 0o7777);
    mounts::create("tmpfs", &[&mode], MountAttrFlags::MOUNT_ATTR_NODEV)
}

/// Keeps the job from changing the host's `dir`. `bound` lists the targets of the job's own mounts.
fn add_overlay(
    plan: &mut Plan,
    dir: &Path,
    host_mounts: &[PathBuf],
    bound: &[&PathBuf],
) -> io::Result<()> {
    match plan.add_overlay(dir, &[dir]) {
        Ok(()) => (),
        Err(error) if SYSTEM_DIRS.iter().any(|system| dir == Path::new(system)) => {
            return Err(error);
        }
        // Without privileges, the kernel refuses an overlay of a directory that has mounts below
        // it. A toolchain is still usable if it is read-only.
        Err(_) => {
            plan.add(dir, Entry::ReadOnlyMount(mounts::clone_tree(dir)?));
            return Ok(());
        }
    }
    // An overlay does not include the mounts below its directories.
    let is_hidden = |point: &Path| {
        bound.iter().any(|target| target.starts_with(dir) && point.starts_with(target))
    };
    let mut outer: Option<&Path> = None;
    for point in host_mounts.iter().filter(|it| it.starts_with(dir) && *it != dir) {
        if is_hidden(point) || outer.is_some_and(|outer| point.starts_with(outer)) {
            continue;
        }
        outer = Some(point);
        // Leave private mounts alone, such as those of a container engine.
        if is_reachable(point) && point.is_dir() && !mounts::is_read_only(point) {
            add_overlay(plan, point, host_mounts, bound)?;
        } else if let Some(mount) = if_exists(mounts::clone_tree(point))? {
            plan.add(point, Entry::Mount(mount));
        }
    }
    Ok(())
}
