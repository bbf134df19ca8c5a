//! Symlinks that keep the cache entries of release 0.2.0 usable. That release had the workspace at
//! `/runner/work/w`, one level higher than it is now.
//!
//! - Cached files, such as Python virtual environments, contain the old absolute paths. Those paths
//!   are now symlinks to the new ones.
//! - `@actions/cache` names files relative to the workspace, so it now extracts an old entry for
//!   `/PATH` to `/runner/PATH`. For the home and temporary directories, that is the same directory.
//!   A dedicated user cannot create other entries in `/runner`, so the restore fails and counts as
//!   a miss. The agent's user can, so its jobs get symlinks from `/runner/PATH` to `/PATH`.
//!
//! All links are relative. Seen from the host, none of them leads out of the slot's directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs};

use super::layout::{PARENTS, TEMP, TOOLS};

/// The old name of the workspace, in [`super::layout::WORK`].
pub(super) const OLD_WORKSPACE: &str = "w";

/// A symlink's name and target.
pub(super) type Link = (OsString, PathBuf);

/// Returns the links in `parent`, which is one of [`PARENTS`].
pub(super) fn links_in(parent: &str, has_dedicated_user: bool) -> Vec<Link> {
    static TO_HOST: LazyLock<Vec<(&str, Link)>> = LazyLock::new(links_to_host);
    let renamed = [("temp", TEMP), ("tools", TOOLS)].into_iter().filter(|_| parent.is_empty());
    let mut links: Vec<Link> = renamed.map(|(old, new)| (old.into(), new.into())).collect();
    if !has_dedicated_user {
        let is_free = |name: &OsString| links.iter().all(|(taken, _)| taken != name);
        let to_host = TO_HOST.iter().filter(|(dir, (name, _))| *dir == parent && is_free(name));
        links.extend(Vec::from_iter(to_host.map(|(_, link)| link.clone())));
    }
    links
}

/// Returns the link from the old workspace to the workspace `name`, unless its parent has that
/// name.
pub(super) fn workspace_link(name: &str) -> Option<Link> {
    (name != OLD_WORKSPACE).then(|| (OLD_WORKSPACE.into(), Path::new(name).join(name)))
}

fn links_to_host() -> Vec<(&'static str, Link)> {
    let mut links = Vec::new();
    for (parent, taken) in PARENTS {
        let up = Path::new(if parent.is_empty() { ".." } else { "../.." }).join(parent);
        for name in subdirectories(&Path::new("/").join(parent)) {
            if taken.iter().all(|it| name != *it) {
                links.push((parent, (name.clone(), up.join(name))));
            }
        }
    }
    links
}

/// Lists the host's subdirectories of `dir`. Of the home directories, which can be very many, only
/// the user's own is listed.
fn subdirectories(dir: &Path) -> Vec<OsString> {
    if dir == Path::new("/home") {
        let home = env::home_dir().unwrap_or_default();
        let name = home.strip_prefix(dir).ok().and_then(|rest| rest.iter().next());
        return name.map(OsString::from).into_iter().collect();
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.map(|entry| entry.file_name()).collect()
}
