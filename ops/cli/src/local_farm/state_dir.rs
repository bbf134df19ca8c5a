//! Locates the state directory of `stead run`.

use std::path::{Path, PathBuf};

/// The default state directory, relative to the source directory.
pub const STATE_DIR: &str = ".steading/state";

/// The possible state directories for `here`, nearest first. The search stops at the repository
/// root, because the state of an enclosing checkout belongs to another project.
pub fn candidate_state_dirs(here: &Path) -> impl Iterator<Item = PathBuf> {
    let top = crate::workflow_files::repository_root(here).unwrap_or(Path::new("/"));
    here.ancestors().take_while(move |it| it.starts_with(top)).map(|it| it.join(STATE_DIR))
}

pub fn find_state_dir(here: &Path) -> Option<PathBuf> {
    // Require the coordinator's subdirectory, because `stead submit` also creates a state
    // directory.
    candidate_state_dirs(here).find(|state| state.join("coordinator").is_dir())
}
