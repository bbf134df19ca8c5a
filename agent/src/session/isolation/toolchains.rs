//! Finds the directories in which the tools on a job's `PATH` are installed.

use std::collections::BTreeSet;
use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access, geteuid};

use crate::exec::isolation::SYSTEM_DIRS;
use crate::session::host::environment::toolchain_dirs;

/// The directories that every job replaces with its own.
const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];

/// Returns the installations that a disposable root needs for the programs on `path` and for the
/// files in `others`. This includes those that the programs are symlinks into.
pub(super) fn installations(path: &str, others: &[PathBuf]) -> Vec<PathBuf> {
    let named = Vec::from_iter(env::split_paths(path).filter(|dir| dir.is_absolute()));
    let real = BTreeSet::from_iter(named.iter().flat_map(|dir| dir.canonicalize()));
    let others =
        others.iter().flat_map(|file| file.canonicalize().into_iter().chain([file.clone()]));
    let files = BTreeSet::from_iter(real.iter().flat_map(|dir| link_targets(dir)).chain(others));
    let is_needed = |path: &&PathBuf| !is_system(path);
    let dirs =
        named.iter().chain(&real).filter(is_needed).filter_map(|it| installation_of(it, None));
    let files = files.iter().filter(is_needed).map(|file| {
        // A top-level directory such as `/srv` holds more than this file's installation.
        let dir = file.parent().filter(|dir| dir.parent() != Some(Path::new("/")));
        dir.and_then(|dir| installation_of(dir, None)).unwrap_or_else(|| file.clone())
    });
    outermost(dirs.chain(files).collect())
}

/// Returns the toolchains of a developer's machine that a job could change, and those that the
/// job's own temporary directories would hide. For root, these include the system directories.
pub(super) fn find(path: &str) -> Vec<PathBuf> {
    let home = env::var_os("HOME").and_then(|home| Path::new(&home).canonicalize().ok());
    let system = SYSTEM_DIRS.iter().filter(|_| geteuid().is_root()).map(PathBuf::from);
    let named = env::split_paths(path).chain(toolchain_dirs()).filter(|dir| dir.is_absolute());
    let mut named = Vec::from_iter(named.chain(system));
    // Searching the system's large directories for symlinks would delay every run.
    let linked = env::split_paths(path).filter(|dir| dir.is_absolute() && !is_system(dir));
    let linked = linked.flat_map(|dir| link_targets(&dir));
    named.extend(BTreeSet::from_iter(linked.filter_map(|file| file.parent().map(Path::to_owned))));
    let hidden = named.iter().filter(|dir| is_temporary(dir)).cloned();
    let dirs = named.iter().flat_map(|dir| dir.canonicalize()).chain(hidden);
    let is_writable = |dir: &Path| access(dir, AccessFlags::W_OK).is_ok();
    let installations = dirs.filter(|dir| dir.is_dir()).filter_map(|dir| {
        let installation = installation_of(&dir, home.as_deref())?;
        if is_temporary(&dir) || is_writable(&installation) {
            return Some(installation);
        }
        is_writable(&dir).then_some(dir)
    });
    outermost(installations.collect())
}

/// Returns the directory of the tool that has programs in `dir`. Directories that hold much else,
/// such as `/`, `/tmp` and home directories, never count.
fn installation_of(dir: &Path, home: Option<&Path>) -> Option<PathBuf> {
    let is_own = |dir: &&Path| {
        let is_temporary = TEMPORARY.iter().any(|temporary| *dir == Path::new(temporary));
        let is_home = dir.parent() == Some(Path::new("/home"))
            || home.is_some_and(|home| home.starts_with(dir));
        dir.parent().is_some() && !is_temporary && !is_home
    };
    let has_programs = ["bin", "sbin", "shims"].iter().any(|name| dir.ends_with(name));
    dir.parent().filter(|_| has_programs).into_iter().chain([dir]).find(is_own).map(Path::to_owned)
}

/// Drops the directories that another one shows already.
fn outermost(dirs: BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let is_shown = |dir: &Path| {
        let mut parents = dir.ancestors().skip(1);
        parents.any(|parent| dirs.contains(parent) && is_temporary(parent) == is_temporary(dir))
    };
    dirs.iter().filter(|dir| !is_shown(dir)).cloned().collect()
}

/// Returns the files that the symlinks in `dir` lead to, and the symlinks on the way.
fn link_targets(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let links = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_symlink()));
    let follow = |link: &PathBuf| {
        let target = link.parent()?.join(fs::read_link(link).ok()?);
        Some(target.parent()?.canonicalize().ok()?.join(target.file_name()?))
    };
    // A link that ends at a file has no loop.
    let links = links.map(|link| link.path()).filter(|link| link.is_file());
    links.flat_map(|link| std::iter::successors(follow(&link), follow)).collect()
}

fn is_system(path: &Path) -> bool {
    !is_temporary(path) && SYSTEM_DIRS.iter().any(|system| path.starts_with(system))
}

fn is_temporary(dir: &Path) -> bool {
    TEMPORARY.iter().any(|temporary| dir.starts_with(temporary))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn installation_is_never_a_general_directory() {
        let of = |dir: &str| installation_of(Path::new(dir), Some(Path::new("/home/ann")));
        assert_eq!(of("/home/ann/.pyenv/shims"), Some("/home/ann/.pyenv".into()));
        for dir in ["/home/ann/bin", "/home/bob/bin", "/tmp/bin", "/bin", "/srv/tools"] {
            assert_eq!(of(dir), Some(dir.into()));
        }
        assert_eq!([of("/home/ann"), of("/tmp"), of("/")], [None, None, None]);
    }

    #[test]
    fn symlinked_program_brings_its_installation() {
        let dir = tempfile::tempdir().unwrap();
        let [links, go] = ["links", "go"].map(|name| dir.path().canonicalize().unwrap().join(name));
        fs::create_dir_all(go.join("bin")).unwrap();
        fs::create_dir(&links).unwrap();
        fs::write(go.join("bin/go"), "").unwrap();
        symlink("../go/bin/go", links.join("go")).unwrap();
        assert_eq!(installations(&format!("{}:relative", links.display()), &[]), [go, links]);
    }
}
