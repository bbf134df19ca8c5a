//! Compares a job's root file system with the host's.
//!
//! The sandbox mounts the host's files, and the cache key covers those. A job with its own
//! namespaces may see other files at the same paths, or none.

use std::fs::{self, File, Metadata};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use steading_cas::Dir;

use crate::exec::isolation::Namespaces;
use crate::exec::workspace::Workspace;

/// Maximum size of a settings file that is copied into the sandbox, in bytes. Some people block
/// advertisements with an `/etc/hosts` of several megabytes.
const SETTINGS_BYTES_MAX: u64 = 32 << 20;

/// Whether the job sees the host's file or directory at `path`, or a writable copy of it.
pub(super) fn is_from_host(workspace: &Workspace, path: &Path) -> bool {
    let Some(namespaces) = workspace.namespaces() else { return true };
    let (Some(in_job), Ok(on_host)) = (metadata(namespaces, path), fs::metadata(path)) else {
        return false;
    };
    (in_job.dev(), in_job.ino()) == (on_host.dev(), on_host.ino())
        || fs::canonicalize(path).is_ok_and(|real| is_in_overlay(namespaces, &real))
}

/// Whether `path` is in one of the job's directories but shows the host's files, as a toolchain that
/// is mounted in the job's `/tmp` does.
pub(super) fn is_mounted_from_host(workspace: &Workspace, path: &Path) -> bool {
    workspace.namespaces().is_some()
        && workspace.host_path(path) != path
        && is_from_host(workspace, path)
}

/// Like [`Workspace::host_path`], but keeps the paths of the host's files that are mounted in the
/// job's directories.
pub(super) fn host_path(workspace: &Workspace, path: &Path) -> PathBuf {
    match is_mounted_from_host(workspace, path) {
        true => path.to_owned(),
        false => workspace.host_path(path),
    }
}

/// Whether the job has something at `path` that does not come from the host.
pub(super) fn is_only_in_job(workspace: &Workspace, path: &Path) -> bool {
    workspace.namespaces().is_some_and(|namespaces| metadata(namespaces, path).is_some())
        && !is_from_host(workspace, path)
}

/// Whether `real`, a path without symlinks, is in a directory of which the job has a copy.
pub(super) fn is_in_overlay(namespaces: &Namespaces, real: &Path) -> bool {
    namespaces.overlays().iter().any(|overlay| real.starts_with(resolved(&overlay.path)))
}

/// Whether the job has an empty directory at `path`.
pub(super) fn is_empty_dir(namespaces: &Namespaces, path: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    open(namespaces, path, flags, ResolveFlags::empty())
        .is_some_and(|dir| Dir::from_fd(dir.into(), path.to_owned()).has_only(""))
}

/// Whether the job has a copy of the system directories, and therefore its own `sudo`.
pub(super) fn is_disposable(workspace: &Workspace) -> bool {
    let overlays = workspace.namespaces().map_or(&[][..], Namespaces::overlays);
    workspace.user().is_some() && overlays.iter().any(|overlay| overlay.path == Path::new("/usr"))
}

/// Reads the job's version of a settings file, such as `/etc/hosts`. Returns `None` unless it is a
/// regular file that the job's user can read.
pub(super) fn read_settings(workspace: &Workspace, path: &Path) -> Option<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = match workspace.namespaces() {
        // The job can plant symlinks there, and the agent can read more than the job's user.
        Some(namespaces) if is_disposable(workspace) => {
            let path = resolved(path.parent()?).join(path.file_name()?);
            open(namespaces, &path, flags, ResolveFlags::NO_SYMLINKS)?
        }
        Some(namespaces) => open(namespaces, path, flags, ResolveFlags::empty())?,
        None => rustix::fs::open(path, flags, Mode::empty()).ok()?.into(),
    };
    let metadata = file.metadata().ok()?;
    let is_public = || metadata.mode() & 0o4 != 0 && is_way_open(path);
    if !metadata.is_file() || workspace.user().is_some() && !is_public() {
        return None;
    }
    let mut contents = Vec::new();
    file.take(SETTINGS_BYTES_MAX).read_to_end(&mut contents).ok()?;
    Some(contents)
}

/// Whether a user who owns nothing on the host can traverse the directories that lead to `path`.
/// Otherwise the agent must not reveal to that user what is there.
pub(super) fn is_way_open(path: &Path) -> bool {
    let open = |dir: &Path| fs::metadata(dir).is_ok_and(|metadata| metadata.mode() & 0o1 != 0);
    path.ancestors().skip(1).all(open)
}

/// Resolves the symlinks in the part of `path` that exists on the host.
pub(super) fn resolved(path: &Path) -> PathBuf {
    let real = path.ancestors().find_map(|existing| {
        let rest = path.strip_prefix(existing).ok()?;
        Some(fs::canonicalize(existing).ok()?.components().chain(rest.components()).collect())
    });
    real.unwrap_or_else(|| path.to_owned())
}

fn metadata(namespaces: &Namespaces, path: &Path) -> Option<Metadata> {
    open(namespaces, path, OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::empty())?.metadata().ok()
}

fn open(
    namespaces: &Namespaces,
    path: &Path,
    flags: OFlags,
    resolve: ResolveFlags,
) -> Option<File> {
    /// The kernel gives up on a path with `..` if anything is renamed or mounted meanwhile.
    const ATTEMPTS_MAX: usize = 16;
    let resolve = resolve | ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    (0..ATTEMPTS_MAX)
        .map(|_| openat2(namespaces.root(), path, flags, Mode::empty(), resolve))
        .find(|opened| !matches!(opened, Err(rustix::io::Errno::AGAIN)))?
        .ok()
        .map(File::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn path_through_a_private_directory_is_closed_even_if_it_ends_in_a_public_one() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        for (name, mode) in [("", 0o755), ("open", 0o755), ("closed", 0o700)] {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
        assert!(is_way_open(&dir.path().join("open/a")));
        assert!(!is_way_open(&dir.path().join("closed/../open/a")));
    }
}
