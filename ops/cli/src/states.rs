//! Locates the state directory of `stead run`.

use std::path::{Path, PathBuf};

/// The default state directory, relative to the source directory.
pub const STATE: &str = ".steading/state";

/// The possible state directories for `here`, nearest first. The search stops at the repository
/// root, because the state of an enclosing checkout belongs to another project.
pub fn states_above(here: &Path) -> impl Iterator<Item = PathBuf> {
    let top = crate::find::repository_of(here).unwrap_or(Path::new("/"));
    here.ancestors().take_while(move |it| it.starts_with(top)).map(|it| it.join(STATE))
}

pub fn state_above(here: &Path) -> Option<PathBuf> {
    // Require the coordinator's subdirectory, because `stead submit` also creates a state
    // directory.
    states_above(here).find(|state| state.join("coordinator").is_dir())
}
