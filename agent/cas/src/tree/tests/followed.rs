//! Tests captures that follow symbolic links on behalf of another user.

use std::cell::Cell;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use nix::sys::stat::FileStat;

use super::*;

#[test]
fn who_hands_files_on_takes_only_those_that_their_receiver_may_read() {
    let farm = Farm::new();
    farm.write("open/file", "mine", 0o644);
    farm.write("closed/file", "theirs", 0o644);
    farm.write("secret", "theirs", 0o600);
    let closed = farm.dir.path().join("closed");
    fs::set_permissions(closed, fs::Permissions::from_mode(0o700)).unwrap();
    let eyes = Everybody::default();
    assert_eq!(eyes.taken(&farm, "*/file").unwrap(), ["open/file"]);
    for pattern in ["secret", "closed"] {
        let refused = eyes.taken(&farm, pattern).unwrap_err();
        assert!(refused.to_string().contains(pattern), "{refused}");
    }
}

#[test]
fn who_sees_another_folder_at_a_place_gets_the_files_of_that_one() {
    let farm = Farm::new();
    farm.write("tmp/theirs", "theirs", 0o644);
    farm.write("own/mine", "mine", 0o644);
    let at = |name| farm.dir.path().join(name);
    let eyes = Everybody { instead: Some((at("tmp"), at("own"))), ..Everybody::default() };
    assert_eq!(eyes.taken(&farm, "t?p/*").unwrap(), ["tmp/mine"]);
    assert_eq!(eyes.taken(&farm, "**/theirs").unwrap(), Vec::<String>::new());
}

#[test]
fn links_are_followed_whatever_bytes_their_names_have() {
    let farm = Farm::new();
    let [cafe, the] =
        [b"caf\xe9", &b"th\xe9"[..]].map(|name| farm.dir.path().join(OsStr::from_bytes(name)));
    fs::create_dir(&cafe).unwrap();
    fs::write(&the, "tea").unwrap();
    symlink("../plain", cafe.join("link")).unwrap();
    symlink(the.file_name().unwrap(), farm.dir.path().join("green")).unwrap();
    farm.write("plain", "", 0o644);
    let taken = Everybody::default().taken(&farm, "**").unwrap();
    assert_eq!(taken, ["caf\u{10ffe9}/link", "green", "plain", "th\u{10ffe9}"]);
}

#[test]
fn only_links_are_followed_that_may_lead_to_something_chosen() {
    let farm = Farm::new();
    farm.write("a/dist/x.tgz", "", 0o644);
    farm.write("a/src/deep/x.tgz", "", 0o644);
    for name in ["b", "a/dist/up", "a/src/up", "x.log"] {
        symlink(farm.dir.path().join("a"), farm.dir.path().join(name)).unwrap();
    }
    for (pattern, taken, followed) in [
        ("*/dist/*.tgz", vec!["a/dist/x.tgz", "b/dist/x.tgz", "x.log/dist/x.tgz"], 2),
        ("b/**/*.tgz", vec!["b/dist/x.tgz", "b/src/deep/x.tgz"], 3),
        ("*.tgz", vec![], 0),
        // Braces may contain `/`.
        ("{a/src,b}/d*/x.tgz", vec!["a/src/deep/x.tgz", "b/dist/x.tgz"], 8),
    ] {
        let eyes = Everybody::default();
        assert_eq!(eyes.taken(&farm, pattern).unwrap(), taken, "{pattern}");
        assert_eq!(eyes.followed.get(), followed, "{pattern}");
    }
}

/// This is pnpm's workspace layout, in which billions of paths lead from the last package to the
/// first.
#[test]
fn a_folder_that_has_nothing_is_not_searched_again_for_each_way_to_it() {
    let farm = Farm::new();
    for package in 0..40_usize {
        farm.write(&format!("{package}/node_modules/index.js"), "", 0o644);
        for other in package.saturating_sub(4)..package {
            let link = farm.dir.path().join(format!("{package}/node_modules/{other}"));
            symlink(format!("../../{other}"), link).unwrap();
        }
    }
    farm.write("38/junit.xml", "", 0o644);
    let taken = Everybody::default().taken(&farm, "**/junit.xml").unwrap();
    assert_eq!(taken, ["38/junit.xml", "39/node_modules/38/junit.xml"]);
}

#[test]
fn a_folder_that_had_nothing_by_one_way_may_have_something_by_another() {
    let farm = Farm::new();
    farm.write("a/x", "", 0o644);
    farm.write("b/y", "", 0o644);
    farm.write("c/z", "", 0o644);
    for (link, to) in [("a/b", "b"), ("b/a", "a"), ("d", "b"), ("e", "c"), ("f", "c")] {
        symlink(farm.dir.path().join(to), farm.dir.path().join(link)).unwrap();
    }
    let taken = |pattern| Everybody::default().taken(&farm, pattern).unwrap();
    assert_eq!(taken("**/x"), ["a/x", "b/a/x", "d/a/x"], "the first way led back");
    assert_eq!(taken("**/f/z"), ["f/z"], "the first way had another name");
}

/// The view of a user who can read only world-readable files.
#[derive(Default)]
struct Everybody {
    /// A directory, and the directory that the user sees in its place.
    instead: Option<(PathBuf, PathBuf)>,
    /// Number of symbolic links followed.
    followed: Cell<usize>,
}

impl Eyes for Everybody {
    fn may_read(&self, about: &FileStat) -> bool {
        about.st_mode & 0o4 != 0
    }

    fn see_another_at(&self, place: &Path) -> bool {
        self.instead.as_ref().is_some_and(|(there, _)| there == place)
    }

    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>> {
        self.followed.set(self.followed.get() + 1);
        let path = folder.join(target);
        let path = self
            .instead
            .as_ref()
            .filter(|(there, _)| *there == path)
            .map_or(path, |(_, own)| own.clone());
        Ok(Some(fs::File::open(path)?.into()))
    }
}

impl Everybody {
    fn taken(&self, farm: &Farm, pattern: &str) -> Result<Vec<String>, TreeError> {
        let dir = Dir::open(farm.dir.path()).unwrap();
        let patterns = Patterns::parse(&[pattern]).unwrap();
        let folder = capture_followed(&farm.store, &dir, &patterns, self, &|| false)?;
        let mut files = Vec::new();
        folder.visit(&mut |path, entry| {
            if !matches!(entry, Entry::Folder(_)) {
                files.push(path.to_owned());
            }
        });
        Ok(files)
    }
}
