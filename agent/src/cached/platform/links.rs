//! Links in folders of PATH, to programs that stand elsewhere.

use std::collections::HashMap;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Instant;

/// Most links that lead to one program: what Linux follows.
const LINKS_MAX: usize = 40;

/// What every step sees, and is watched to its full depth.
pub(super) const WATCHED: [&str; 3] = ["/usr", "/opt", "/etc/alternatives"];

/// Which links of folders have to be followed each time. Of a few hundred in `/usr/bin` that is
/// hardly one: all else leads by watched folders to what is seen anyway.
#[derive(Debug, Default)]
pub(super) struct Links {
    loose: HashMap<PathBuf, (Instant, Vec<PathBuf>)>,
}

impl Links {
    /// Forgets what was found at such a time.
    pub(super) fn forget(&mut self, old: impl Fn(&Instant) -> bool) {
        self.loose.retain(|_, (at, _)| !old(at));
    }

    /// The links in a folder and the files that they lead to now, but for those that every step sees.
    pub(super) fn leading_out(&mut self, dir: &Path) -> Vec<(PathBuf, PathBuf)> {
        let Ok(dir) = fs::canonicalize(dir) else { return Vec::new() };
        let is_watched = WATCHED.iter().any(|watched| dir.starts_with(watched));
        let now = Instant::now();
        let (_, loose) = match is_watched {
            true => self.loose.entry(dir).or_insert_with_key(|dir| (now, loose(dir, true))),
            false => &mut (now, loose(&dir, false)),
        };
        let targets =
            loose.iter().filter_map(|link| Some((link.clone(), fs::canonicalize(link).ok()?)));
        targets.filter(|(_, target)| target.is_file()).collect()
    }
}

fn loose(dir: &Path, is_watched: bool) -> Vec<PathBuf> {
    let Ok(listing) = fs::read_dir(dir) else { return Vec::new() };
    let links = listing
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()))
        .map(|entry| entry.path());
    links.filter(|link| !is_watched || !is_settled(link)).collect()
}

/// Whether the kernel would tell if it led elsewhere.
fn is_settled(link: &Path) -> bool {
    let mut at = link.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&at) else { return true };
        let Some(folder) = at.parent() else { return false };
        at = normal(&folder.join(target));
        let Some(folder) = at.parent() else { return false };
        // No folder on the way is a link itself.
        let straight = fs::canonicalize(folder).is_ok_and(|real| real == folder);
        if !straight || !WATCHED.iter().any(|watched| at.starts_with(watched)) {
            return false;
        }
    }
    false
}

/// Without `.` and `..`, by its words alone.
pub(crate) fn normal(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(out.pop()),
            Component::CurDir => (),
            part => out.push(part),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_to_where_they_lead_now() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| fs::canonicalize(dir.path()).unwrap().join(path);
        for version in ["v1", "v2", "bin"] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("tool"), version).unwrap();
        }
        symlink("v1", at("now")).unwrap();
        symlink("../now/tool", at("bin/link")).unwrap();
        symlink("nothing", at("bin/dangling")).unwrap();
        let mut links = Links::default();
        assert_eq!(links.leading_out(&at("bin")), [(at("bin/link"), at("v1/tool"))]);
        fs::remove_file(at("now")).unwrap();
        symlink("v2", at("now")).unwrap();
        assert_eq!(links.leading_out(&at("bin")), [(at("bin/link"), at("v2/tool"))]);
    }
}
