//! Checks whether other users can traverse the path to a directory. Jobs that run as dedicated
//! users need search permission on every ancestor of their workspace.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use steading_base::if_exists;

/// The mode bit that grants search permission to other users (`o+x`).
const OTHERS_SEARCH: u32 = 0o001;

/// Returns the directories among `dir` and its ancestors that lack `o+x`, outermost first.
/// Directories that do not exist yet are skipped, because their creator sets the mode.
///
/// # Errors
///
/// A directory's metadata cannot be read.
pub fn closed_to_others(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let dir = std::path::absolute(dir)?;
    let mut above = dir.ancestors();
    let real = loop {
        let Some(folder) = above.next() else { return Ok(Vec::new()) };
        if let Some(real) = if_exists(folder.canonicalize())? {
            break real;
        }
    };
    let mut closed = Vec::new();
    for folder in real.ancestors() {
        if std::fs::metadata(folder)?.permissions().mode() & OTHERS_SEARCH == 0 {
            closed.push(folder.to_owned());
        }
    }
    closed.reverse();
    Ok(closed)
}

/// Returns the shell command that makes the directories in `closed` traversable.
pub fn command_to_open(closed: &[PathBuf]) -> String {
    let folders: Vec<String> = closed.iter().map(|folder| folder.display().to_string()).collect();
    format!("chmod o+x {}", folders.join(" "))
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, create_dir, set_permissions};

    use super::*;

    #[test]
    fn every_ancestor_needs_search_permission() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let (outer, inner) = (top.join("outer"), top.join("outer/inner"));
        create_dir(&outer).unwrap();
        create_dir(&inner).unwrap();
        let mode = |path: &Path, mode| set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let work = inner.join("not/there/yet");
        // Ignore the ancestors of the test's own directory.
        let closed = |path: &Path| -> Vec<PathBuf> {
            let closed = closed_to_others(path).unwrap().into_iter();
            closed.filter(|folder| folder.starts_with(&top)).collect()
        };
        for (modes, want) in [
            ([0o711, 0o711, 0o755], vec![]),
            ([0o700, 0o711, 0o711], vec![&top]),
            ([0o711, 0o750, 0o711], vec![&outer]),
            // Read permission does not imply search permission.
            ([0o711, 0o754, 0o710], vec![&outer, &inner]),
        ] {
            let [first, second, third] = modes;
            mode(&inner, third);
            mode(&outer, second);
            mode(&top, first);
            assert_eq!(closed(&work).iter().collect::<Vec<_>>(), want, "{modes:?}");
        }
        // For a symlink, the ancestors of its target are checked.
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&inner, &link).unwrap();
        assert_eq!(closed(&link), [outer.clone(), inner.clone()]);
        let command = command_to_open(&[outer.clone(), inner.clone()]);
        assert_eq!(command, format!("chmod o+x {} {}", outer.display(), inner.display()));
    }
}
