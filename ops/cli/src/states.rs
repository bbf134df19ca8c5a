//! Where `stead run` has left its state.

use std::path::{Path, PathBuf};

/// Where `stead run` keeps its state, in the source.
pub const STATE: &str = ".steading/state";

/// Where a state may be that is meant from `here`, the nearest first. That of a checkout around this one is another's.
pub fn states_above(here: &Path) -> impl Iterator<Item = PathBuf> {
    let top = crate::find::repository_of(here).unwrap_or(Path::new("/"));
    here.ancestors().take_while(move |it| it.starts_with(top)).map(|it| it.join(STATE))
}

pub fn state_above(here: &Path) -> Option<PathBuf> {
    // `stead submit` keeps something beside it.
    states_above(here).find(|state| state.join("coordinator").is_dir())
}
