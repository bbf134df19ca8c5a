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
fn capture_includes_only_files_that_the_user_may_read() {
    let fixture = Fixture::new();
    fixture.write("open/file", "mine", 0o644);
    fixture.write("closed/file", "theirs", 0o644);
    fixture.write("secret", "theirs", 0o600);
    let closed = fixture.dir.path().join("closed");
    fs::set_permissions(closed, fs::Permissions::from_mode(0o700)).unwrap();
    let view = OtherUser::default();
    assert_eq!(view.captured(&fixture, "*/file").unwrap(), ["open/file"]);
    for pattern in ["secret", "closed"] {
        let refused = view.captured(&fixture, pattern).unwrap_err();
        assert!(refused.to_string().contains(pattern), "{refused}");
    }
}

#[test]
fn redirected_directory_yields_the_users_files() {
    let fixture = Fixture::new();
    fixture.write("tmp/theirs", "theirs", 0o644);
    fixture.write("own/mine", "mine", 0o644);
    let at = |name| fixture.dir.path().join(name);
    let view = OtherUser { instead: Some((at("tmp"), at("own"))), ..OtherUser::default() };
    assert_eq!(view.captured(&fixture, "t?p/*").unwrap(), ["tmp/mine"]);
    assert_eq!(view.captured(&fixture, "**/theirs").unwrap(), Vec::<String>::new());
}

#[test]
fn links_are_followed_whatever_bytes_their_names_have() {
    let fixture = Fixture::new();
    let [cafe, the] =
        [b"caf\xe9", &b"th\xe9"[..]].map(|name| fixture.dir.path().join(OsStr::from_bytes(name)));
    fs::create_dir(&cafe).unwrap();
    fs::write(&the, "tea").unwrap();
    symlink("../plain", cafe.join("link")).unwrap();
    symlink(the.file_name().unwrap(), fixture.dir.path().join("green")).unwrap();
    fixture.write("plain", "", 0o644);
    let captured = OtherUser::default().captured(&fixture, "**").unwrap();
    assert_eq!(captured, ["caf\u{10ffe9}/link", "green", "plain", "th\u{10ffe9}"]);
}

#[test]
fn only_links_that_may_lead_to_a_match_are_followed() {
    let fixture = Fixture::new();
    fixture.write("a/dist/x.tgz", "", 0o644);
    fixture.write("a/src/deep/x.tgz", "", 0o644);
    for name in ["b", "a/dist/up", "a/src/up", "x.log"] {
        symlink(fixture.dir.path().join("a"), fixture.dir.path().join(name)).unwrap();
    }
    for (pattern, captured, followed) in [
        ("*/dist/*.tgz", vec!["a/dist/x.tgz", "b/dist/x.tgz", "x.log/dist/x.tgz"], 2),
        ("b/**/*.tgz", vec!["b/dist/x.tgz", "b/src/deep/x.tgz"], 3),
        ("*.tgz", vec![], 0),
        // Braces may contain `/`.
        ("{a/src,b}/d*/x.tgz", vec!["a/src/deep/x.tgz", "b/dist/x.tgz"], 8),
    ] {
        let view = OtherUser::default();
        assert_eq!(view.captured(&fixture, pattern).unwrap(), captured, "{pattern}");
        assert_eq!(view.followed.get(), followed, "{pattern}");
    }
}

/// Uses pnpm's workspace layout, in which packages link to each other so that billions of paths
/// lead from the last package to the first.
#[test]
fn directory_without_matches_is_searched_only_once() {
    let fixture = Fixture::new();
    for package in 0..40_usize {
        fixture.write(&format!("{package}/node_modules/index.js"), "", 0o644);
        for other in package.saturating_sub(4)..package {
            let link = fixture.dir.path().join(format!("{package}/node_modules/{other}"));
            symlink(format!("../../{other}"), link).unwrap();
        }
    }
    fixture.write("38/junit.xml", "", 0o644);
    let captured = OtherUser::default().captured(&fixture, "**/junit.xml").unwrap();
    assert_eq!(captured, ["38/junit.xml", "39/node_modules/38/junit.xml"]);
}

#[test]
fn directory_without_matches_may_match_through_another_path() {
    let fixture = Fixture::new();
    fixture.write("a/x", "", 0o644);
    fixture.write("b/y", "", 0o644);
    fixture.write("c/z", "", 0o644);
    for (link, to) in [("a/b", "b"), ("b/a", "a"), ("d", "b"), ("e", "c"), ("f", "c")] {
        symlink(fixture.dir.path().join(to), fixture.dir.path().join(link)).unwrap();
    }
    let captured = |pattern| OtherUser::default().captured(&fixture, pattern).unwrap();
    assert_eq!(captured("**/x"), ["a/x", "b/a/x", "d/a/x"], "the first way led back");
    assert_eq!(captured("**/f/z"), ["f/z"], "the first way had another name");
}

/// The view of a user who can read only world-readable files.
#[derive(Default)]
struct OtherUser {
    /// A directory, and the directory that the user sees in its place.
    instead: Option<(PathBuf, PathBuf)>,
    /// Number of symbolic links followed.
    followed: Cell<usize>,
}

impl UserView for OtherUser {
    fn may_read(&self, about: &FileStat) -> bool {
        about.st_mode & 0o4 != 0
    }

    fn is_redirected(&self, place: &Path) -> bool {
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

impl OtherUser {
    fn captured(&self, fixture: &Fixture, pattern: &str) -> Result<Vec<String>, TreeError> {
        let dir = Dir::open(fixture.dir.path()).unwrap();
        let patterns = Patterns::parse(&[pattern]).unwrap();
        let folder = capture_followed(&fixture.store, &dir, &patterns, self, &|| false)?;
        let mut files = Vec::new();
        folder.visit(&mut |path, entry| {
            if !matches!(entry, Entry::Directory(_)) {
                files.push(path.to_owned());
            }
        });
        Ok(files)
    }
}
