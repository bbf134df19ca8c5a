//! Assembles a job's root file system. This runs in the job's init process, in a new mount
//! namespace, before any process of the job exists.

mod accounts;
mod disposable;
mod host;
pub(super) mod mounts;
mod plan;

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::mount::MountAttrFlags;

use super::spec::{Overlay, Root, Spec};
use plan::{Entry, Plan};

/// The read-only mount of the agent's binary in [`Spec::dir`], for a disposable root.
pub(super) const PROGRAM_COPY: &str = "stead";

const RESOLVER: &str = "/etc/resolv.conf";

/// Replaces this process's root with the one that `spec` describes, and returns its overlays.
/// `program` is the path of the agent's binary. `users` is the user namespace of a disposable root.
pub(super) fn assemble(
    spec: &Spec,
    program: &Path,
    users: Option<&File>,
) -> io::Result<Vec<Overlay>> {
    let mut files = spec.files.clone();
    files.extend(accounts::files(spec)?);
    let (mut plan, root) = match (&spec.root, users) {
        (Root::Disposable(root), Some(users)) => {
            let mut plan = Plan::new(spec, Some(root.ids.root()));
            // The host's file is often a symlink into `/run`, which the job does not see.
            if !files.iter().any(|(path, _)| path == RESOLVER) {
                files.extend(fs::read_to_string(RESOLVER).map(|text| (RESOLVER.into(), text)));
            }
            let top = disposable::add_system(&mut plan, spec, root, (program, users))?;
            for file in
                root.mounted_files.iter().filter(|it| !files.iter().any(|own| own.0 == **it))
            {
                plan.add(file, Entry::ReadOnlyMount(mounts::clone(file)?));
            }
            files.into_iter().for_each(|(path, contents)| plan.add(path, Entry::File(contents)));
            (plan, top)
        }
        (Root::Host { overlays }, _) => {
            let mut plan = Plan::new(spec, None);
            let root = host::add_system(&mut plan, spec, overlays, program)?;
            host::add_files(&mut plan, files)?;
            (plan, root)
        }
        (Root::Disposable(_), None) => {
            return Err(io::Error::other("a disposable root requires a separate user for the job"));
        }
    };
    if spec.own_processes {
        let (none, no_devices) = (MountAttrFlags::empty(), MountAttrFlags::MOUNT_ATTR_NODEV);
        let no_programs = no_devices | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        plan.add("/proc", Entry::Mount(mounts::create("proc", &[], no_programs)?));
        plan.add("/dev/shm", Entry::Mount(mounts::create("tmpfs", &["mode=1777"], no_devices)?));
        if Path::new("/dev/mqueue").is_dir() {
            plan.add("/dev/mqueue", Entry::Mount(mounts::create("mqueue", &[], none)?));
        }
    }
    for (source, target) in &spec.view.folders {
        plan.add(target, Entry::Mount(mounts::clone_tree(source)?));
    }
    for (path, target) in &spec.view.links {
        plan.add(path, Entry::Link(target.clone()));
    }
    plan.install(root)
}
