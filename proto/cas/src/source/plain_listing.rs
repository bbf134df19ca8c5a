//! Lists the source files of a directory that is not in a Git repository.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use ignore::WalkBuilder;

use super::{ListedPath, Listing, STATE_DIR, SourceError};
use crate::fs::name_encoding::to_tree_name;

/// Lists every path that no `.gitignore` excludes, including empty directories.
pub(super) fn list(dir: &Path) -> Result<Listing, SourceError> {
    let mut listing = Listing::new();
    // Do not descend into the state directory, which may belong to another user and be unreadable.
    let state = dir.join(STATE_DIR);
    let walk = WalkBuilder::new(dir)
        .hidden(false)
        .parents(false)
        .git_global(false)
        .git_exclude(false)
        .ignore(false)
        .git_ignore(true)
        .require_git(false)
        .follow_links(false)
        .filter_entry(move |entry| entry.file_name() != ".git" && entry.path() != state)
        .build();
    for entry in walk {
        let entry = entry.map_err(SourceError::Walk)?;
        let Ok(path) = entry.path().strip_prefix(dir) else { continue };
        if path.as_os_str().is_empty() {
            continue;
        }
        let text = to_tree_name(path.as_os_str().as_bytes());
        let folder = entry.file_type().is_some_and(|kind| kind.is_dir());
        let listed =
            if folder { ListedPath::Directory } else { ListedPath::Entry { executable: None } };
        listing.insert(text.into_owned(), listed);
    }
    Ok(listing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_directory_is_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join(STATE_DIR).join("agent")).unwrap();
        assert_eq!(list(dir.path()).unwrap().into_keys().collect::<Vec<_>>(), [".steading"]);
    }
}
