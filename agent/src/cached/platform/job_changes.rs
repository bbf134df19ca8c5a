//! Detects that a job changed its own copy of the tools that a cached step would use, for example
//! with `sudo apt-get install`. The sandbox has the host's tools, so such a step runs uncached.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use steading_cas::Dir;

use super::walk::{holds_bytecode, is_covered};
use super::watch::BYTECODE;
use super::{PlatformError, ToolQuery, Toolset};
use crate::cached::job_root::{host_path, is_empty_dir, is_in_overlay, is_only_in_job, resolved};
use crate::cached::path::Place;
use crate::exec::isolation::Overlay;
use crate::exec::workspace::Workspace;

/// A change below these directories can affect any program. The sandbox has only a part of `/etc`,
/// but a job that changes the rest does so for its later steps.
const SYSTEM_DIRS: [&str; 3] = ["/etc", "/opt", "/usr"];

/// The attributes that mark a directory which replaced the host's, with and without privileges.
const OPAQUE_ATTRIBUTES: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];

/// Maximum depth of a search. A deeper directory counts as changed.
const DEPTH_MAX: usize = 100;

/// Checks the system directories and the paths that the step asks for.
pub(super) fn check_query(query: &ToolQuery<'_>) -> Result<(), PlatformError> {
    let on_path = query.path.iter().filter_map(|place| match place {
        Place::Machine(dir) => Some(dir.as_path()),
        Place::Job(_) => None,
    });
    // These two may name the job's own directories, which are inputs of the step.
    let named = query.tools.iter().map(String::as_str).chain(query.java).map(Path::new);
    let named = named.filter(|path| host_path(query.workspace, path) == *path);
    let linked = query.linked.iter().map(PathBuf::as_path);
    let system = SYSTEM_DIRS.into_iter().map(Path::new);
    check(query.workspace, system.chain(on_path).chain(named).chain(linked))
}

/// Checks the tools that were chosen for the step, and the files that chose them.
pub(super) fn check_tools(workspace: &Workspace, tools: &Toolset) -> Result<(), PlatformError> {
    let paths = tools.binds.iter().map(|bind| &bind.source).chain(&tools.selectors);
    let is_checked = |path: &&Path| SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir));
    check(workspace, paths.map(PathBuf::as_path).filter(|path| !is_checked(path)))
}

fn check<'a>(
    workspace: &Workspace,
    paths: impl Iterator<Item = &'a Path>,
) -> Result<(), PlatformError> {
    let Some(namespaces) = workspace.namespaces() else { return Ok(()) };
    let mut used = Vec::new();
    for path in paths.filter(|path| path.is_absolute()) {
        let real = resolved(path);
        // In an overlay, the search below finds what the job added.
        if !is_in_overlay(namespaces, &real)
            && is_only_in_job(workspace, path)
            && !is_empty_dir(namespaces, path)
        {
            return Err(PlatformError::OnlyInJob(path.to_owned()));
        }
        used.extend([path.to_owned(), real]);
    }
    match namespaces.overlays().iter().find_map(|overlay| first_change(overlay, &used)) {
        Some(path) => Err(PlatformError::ChangedByJob(path)),
        None => Ok(()),
    }
}

/// Returns a changed path that is at, above or below one of the `used` paths.
fn first_change(overlay: &Overlay, used: &[PathBuf]) -> Option<PathBuf> {
    if !overlaps(&overlay.path, used) && !overlaps(&resolved(&overlay.path), used) {
        return None;
    }
    let path = resolved(&overlay.path);
    match Dir::open(&overlay.changes) {
        Ok(changes) => search(&changes, &path, used, 0),
        Err(_) => Some(path),
    }
}

/// Searches `changes`, the upper directory of the host's `dir`. Follows no symlink out of it,
/// because the job's processes may still be running.
fn search(changes: &Dir, dir: &Path, used: &[PathBuf], depth: usize) -> Option<PathBuf> {
    let Some(mut entries) = changes.entries().ok().filter(|_| depth < DEPTH_MAX) else {
        return Some(dir.to_owned());
    };
    entries.sort();
    entries.into_iter().find_map(|(name, _)| {
        let (path, upper) = (dir.join(&name), changes.fd_path().join(&name));
        let metadata = overlaps(&path, used).then(|| fs::symlink_metadata(&upper).ok())??;
        if is_outside_key(&name, &upper, &metadata) {
            return None;
        }
        if !metadata.is_dir() {
            return (!is_from_setup(&path, &metadata)).then_some(path);
        }
        // The kernel also copies the directories that lead to a change.
        let is_new = metadata.mtime() != 0 && !path.is_dir();
        match changes.beneath(Path::new(&name)) {
            Ok(below) if !is_new && !is_opaque(&upper) => search(&below, &path, used, depth + 1),
            _ => Some(path),
        }
    })
}

fn overlaps(path: &Path, used: &[PathBuf]) -> bool {
    used.iter().any(|other| other.starts_with(path) || path.starts_with(other))
}

/// Whether the cache key would ignore the contents of this entry on the host too.
fn is_outside_key(name: &OsStr, upper: &Path, metadata: &Metadata) -> bool {
    name == BYTECODE && holds_bytecode(upper) || is_covered(name.as_encoded_bytes(), metadata)
}

/// Whether the agent wrote this entry before the job started, as it does `/etc/hosts` and the links
/// to `sudo`. The time alone is no proof, because reproducible archives have the same time.
fn is_from_setup(path: &Path, metadata: &Metadata) -> bool {
    let is_sudo = metadata.is_symlink() && path.ends_with("bin/sudo");
    metadata.mtime() == 0 && (is_sudo || path.parent() == Some(Path::new("/etc")))
}

fn is_opaque(upper: &Path) -> bool {
    OPAQUE_ATTRIBUTES.into_iter().any(|name| {
        let mut value = [0_u8; 1];
        rustix::fs::lgetxattr(upper, name, &mut value[..]).is_ok() && value == *b"y"
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_changes_to_used_paths_are_reported() {
        for (script, changed) in [
            ("true", None),
            ("mkdir -p sdk/bin sdk/lib", None),
            ("mkdir -p registry; touch registry/crate sdk-2", None),
            ("mkdir -p sdk/lib/__pycache__; touch sdk/lib/__pycache__/a.pyc sdk/run.log", None),
            ("mkdir -p sdk/bin; ln -s stead sdk/bin/sudo; touch -hd @0 sdk/bin/sudo", None),
            ("mkdir -p sdk/bin; ln -s other sdk/bin/sudo", Some("sdk/bin/sudo")),
            ("mkdir -p sdk/lib; touch -d @0 sdk/lib/data", Some("sdk/lib/data")),
            (
                "mkdir -p sdk/lib/__pycache__; touch sdk/lib/__pycache__/a",
                Some("sdk/lib/__pycache__"),
            ),
            ("mkdir -p sdk/empty", Some("sdk/empty")),
            ("ln -s elsewhere versions", Some("versions")),
        ] {
            let (host, changes) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let path = host.path().canonicalize().unwrap();
            for dir in ["sdk/bin", "sdk/lib", "versions/1"] {
                fs::create_dir_all(path.join(dir)).unwrap();
            }
            let status = Command::new("sh").args(["-ec", script]).current_dir(&changes).status();
            assert!(status.unwrap().success(), "{script}");
            let used = ["sdk", "versions/1"].map(|dir| path.join(dir));
            let overlay = Overlay { path: path.clone(), changes: changes.path().to_owned() };
            assert_eq!(first_change(&overlay, &used), changed.map(|it| path.join(it)), "{script}");
        }
    }
}
