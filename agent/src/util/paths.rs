//! Operations on paths that do not access the file system.

use std::path::{Component, Path, PathBuf};

/// Removes the `.` and `..` components of `path`, without resolving symlinks.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(normalized.pop()),
            Component::CurDir => (),
            component => normalized.push(component),
        }
    }
    normalized
}
