//! Tests capturing and materializing trees, pattern selection, and the handling of hostile trees.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use proptest::prelude::*;
use prost::Message as _;
use steading_model::DigestFunction;
use steading_proto::{reapi, reapi_digest};
use tempfile::TempDir;

use super::*;
use crate::fs::dir_handle::Dir;
use crate::store::{Store, StoreOptions};

mod capture;
mod follow_symlinks;

const BLAKE3: DigestFunction = DigestFunction::Blake3;

#[test]
fn a_tree_comes_back_as_it_was() {
    let fixture = Fixture::new();
    fixture.write("src/main.c", "int main;", 0o644);
    fixture.write("src/deep/er/x", "x", 0o644);
    fixture.write("run.sh", "#!", 0o755);
    fs::create_dir_all(fixture.dir.path().join("in/empty")).unwrap();
    symlink("../run.sh", fixture.dir.path().join("in/link")).unwrap();
    symlink("/nowhere", fixture.dir.path().join("dangling")).unwrap();

    let tree = fixture.capture(&["**"]);
    assert_eq!((tree.files, tree.bytes), (5, 12));
    let out = TempDir::new().unwrap();
    let written =
        materialize(&fixture.store, &tree.root, out.path(), &Materialize::WRITABLE).unwrap();
    assert_eq!(written, tree);
    assert_eq!(describe(out.path()), describe(fixture.dir.path()));
    assert_eq!(fixture.capture_of(out.path(), &["**"]), tree);
}

#[test]
fn equal_trees_have_equal_digests_whatever_the_umask() {
    let fixture = Fixture::new();
    fixture.write("a", "a", 0o644);
    fixture.write("b", "b", 0o755);
    let tree = fixture.capture(&["**"]);
    fixture.write("a", "a", 0o660);
    fixture.write("b", "b", 0o700);
    assert_eq!(fixture.capture(&["**"]), tree);
    fixture.write("a", "a", 0o744);
    assert_ne!(fixture.capture(&["**"]), tree);
}

#[test]
fn patterns_start_at_the_root_and_the_last_one_decides() {
    let check = |patterns: &[&str], chosen: &[&str], others: &[&str]| {
        let parsed = Patterns::parse(patterns).unwrap();
        for path in chosen {
            assert!(parsed.matches(path), "{patterns:?} should choose {path}");
        }
        for path in others {
            assert!(!parsed.matches(path), "{patterns:?} should not choose {path}");
        }
    };
    check(&["*.c"], &["a.c"], &["d/a.c", "a.h"]);
    check(&["**/*.c"], &["a.c", "d/e/a.c"], &["a.h"]);
    check(&["src"], &["src", "src/a", "src/b/c"], &["x/src", "srcs"]);
    check(&["./src/"], &["src/a"], &["a"]);
    check(&["src/**"], &["src/a", "src/b/c"], &["a"]);
    check(&["src", "!src/gen", "src/gen/keep"], &["src/a", "src/gen/keep"], &["src/gen/x"]);
    check(&["**", "!.git"], &["a", "a/b/c", ".gitignore", "a/.git"], &[".git", ".git/HEAD"]);
    check(&["."], &["a", "a/b"], &[]);
    check(&["a?c", "[xy]z", "{p,q}/r"], &["abc", "xz", "q/r"], &["a/c", "zz", "pq/r"]);
    check(&["*.c{,pp}", "{,d/}e"], &["a.c", "a.cpp", "e", "d/e"], &["a.cp", "d"]);
    check(&["out/*.o"], &["out/a.o"], &["out/a/b.o", "out"]);
    check(&[], &[], &["a"]);
    let check = |patterns: &[&str], chosen: &[&str], left: &[&str]| {
        let parsed = Patterns::declared(patterns).unwrap();
        chosen.iter().for_each(|path| assert!(parsed.matches(path), "{patterns:?} {path}"));
        left.iter().for_each(|path| assert!(!parsed.matches(path), "{patterns:?} {path}"));
    };
    check(&["**"], &["a", "d/.github/x", ".gitignore"], &[".git", ".git/HEAD", "d/.git/HEAD"]);
    check(&[".git/HEAD", "**", "!b"], &["a", ".git/HEAD"], &[".git/index", "b"]);
    check(&["**/.git", "!.git/index"], &["d/.git/HEAD", ".git/HEAD"], &["a", ".git/index"]);
}

#[test]
fn patterns_that_leave_the_workspace_are_refused() {
    for pattern in ["/etc/passwd", "../x", "a/../../x", "!/x"] {
        assert!(matches!(Patterns::parse(&[pattern]), Err(PatternError::Outside(_))), "{pattern}");
    }
    assert!(matches!(Patterns::parse(&[""]), Err(PatternError::Empty(_))));
    assert!(matches!(Patterns::parse(&["a[", "b"]), Err(PatternError::Glob { .. })));
}

#[test]
fn capture_stores_only_the_selected_paths() {
    let fixture = Fixture::new();
    fixture.write("src/a.c", "a", 0o644);
    fixture.write("src/b.h", "b", 0o644);
    fs::create_dir_all(fixture.dir.path().join("empty")).unwrap();
    let chosen = fixture.capture(&["src/*.c", "empty", "gone/*.o", "!src/never"]);
    assert_eq!(fixture.paths(&chosen.root), ["empty/", "src/", "src/a.c"]);
}

#[test]
fn read_only_lowers_are_hard_links_with_fixed_modes_and_times() {
    let fixture = Fixture::new();
    fixture.write("bin/tool", "t", 0o755);
    fixture.write("data", "d", 0o664);
    symlink("data", fixture.dir.path().join("link")).unwrap();
    let tree = fixture.capture(&["**"]);
    let (one, two) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    for out in [&one, &two] {
        materialize(&fixture.store, &tree.root, out.path(), &Materialize::LOWER).unwrap();
    }
    for (path, mode) in [("bin/tool", 0o555), ("data", 0o444)] {
        let [a, b] = [&one, &two].map(|out| fs::metadata(out.path().join(path)).unwrap());
        assert_eq!(a.ino(), b.ino(), "{path}");
        assert_eq!((a.mode() & 0o777, a.mtime()), (mode, 946_684_800), "{path}");
    }
    for path in ["bin", "link", "."] {
        let metadata = fs::symlink_metadata(one.path().join(path)).unwrap();
        assert_eq!(metadata.mtime(), 946_684_800, "{path}");
    }
}

#[test]
fn a_workspace_can_be_changed_without_harm_to_the_store() {
    let fixture = Fixture::new();
    fixture.write("a", "content", 0o755);
    let tree = fixture.capture(&["**"]);
    let lower = TempDir::new().unwrap();
    materialize(&fixture.store, &tree.root, lower.path(), &Materialize::LOWER).unwrap();
    let options = Materialize::WRITABLE;
    let out = TempDir::new().unwrap();
    materialize(&fixture.store, &tree.root, out.path(), &options).unwrap();
    fs::write(out.path().join("a"), "other").unwrap();
    fs::set_permissions(out.path().join("a"), fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(fs::read_to_string(lower.path().join("a")).unwrap(), "content");
    let again = TempDir::new().unwrap();
    materialize(&fixture.store, &tree.root, again.path(), &options).unwrap();
    assert_eq!(fixture.capture_of(again.path(), &["**"]), tree);
}

#[test]
fn a_wide_folder_is_written_whole() {
    let fixture = Fixture::new();
    for n in 0..1500 {
        fixture.write(&format!("wide/{n}"), &n.to_string(), 0o644);
    }
    let tree = fixture.capture(&["**"]);
    for options in [Materialize::WRITABLE, Materialize::LOWER] {
        let out = TempDir::new().unwrap();
        let written = materialize(&fixture.store, &tree.root, out.path(), &options).unwrap();
        assert_eq!(written, tree);
        assert_eq!(fixture.capture_of(out.path(), &["**"]), tree);
    }
}

#[test]
fn a_missing_blob_is_named() {
    let fixture = Fixture::new();
    let gone = crate::hash::digest_of(BLAKE3, b"gone");
    let mut folder = Directory::default();
    let file = FileEntry { digest: gone, executable: true, mode: None };
    folder.insert("a/b", Entry::File(file)).unwrap();
    let root = save(&fixture.store, &folder).unwrap().root;
    for options in [Materialize::WRITABLE, Materialize::LOWER] {
        let out = TempDir::new().unwrap();
        let result = materialize(&fixture.store, &root, out.path(), &options);
        assert!(matches!(result, Err(TreeError::Missing(digest)) if digest == gone));
    }
    assert!(
        matches!(load(&fixture.store, &gone), Err(TreeError::Missing(digest)) if digest == gone)
    );
}

#[test]
fn sockets_and_pipes_are_refused_by_name() {
    let fixture = Fixture::new();
    let dir = fixture.dir.path();
    nix::unistd::mkfifo(&dir.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let all = Patterns::all();
    let refused = snapshot_dir(&fixture.store, dir, &all, None).unwrap_err().to_string();
    assert_eq!(refused, "`pipe` is a named pipe, which cannot be stored; remove or exclude it");
    // A special file is allowed if it is not selected.
    fixture.capture(&["**", "!pipe"]);

    fs::remove_file(dir.join("pipe")).unwrap();
    let _listener = std::os::unix::net::UnixListener::bind(dir.join("sock")).unwrap();
    let refused = snapshot_dir(&fixture.store, dir, &all, None).unwrap_err().to_string();
    assert!(refused.starts_with("`sock` is a socket"), "{refused}");
}

#[test]
fn names_and_links_keep_their_bytes() {
    let fixture = Fixture::new();
    let name: &std::ffi::OsStr = std::os::unix::ffi::OsStrExt::from_bytes(b"a\xff");
    let (dir, out) = (fixture.dir.path().join(name), tempfile::tempdir().unwrap());
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(name), "x").unwrap();
    symlink(name, dir.join("link")).unwrap();
    let root = fixture.capture(&["**"]).root;
    for _ in 0..2 {
        materialize(&fixture.store, &root, out.path(), &Materialize::WRITABLE).unwrap();
        assert_eq!(fs::read(out.path().join(name).join("link")).unwrap(), b"x");
    }
}

#[test]
fn hostile_folders_are_refused() {
    let fixture = Fixture::new();
    let digest = Some(reapi_digest(&fixture.store.put(BLAKE3, b"x").unwrap()));
    let file = |name: &str| reapi::FileNode {
        name: name.to_owned(),
        digest: digest.clone(),
        ..<_>::default()
    };
    let folder =
        |name: &str| reapi::DirectoryNode { name: name.to_owned(), digest: digest.clone() };
    let link = |name: &str, target: &str| reapi::SymlinkNode {
        name: name.to_owned(),
        target: target.to_owned(),
        node_properties: None,
    };
    let long = "n".repeat(256);
    let names = ["", ".", "..", "a/b", "/abs", "../up", "nul\0", &long];
    let mut hostile: Vec<reapi::Directory> = Vec::new();
    for name in names {
        hostile.push(reapi::Directory { files: vec![file(name)], ..<_>::default() });
        hostile.push(reapi::Directory { directories: vec![folder(name)], ..<_>::default() });
        hostile.push(reapi::Directory { symlinks: vec![link(name, "t")], ..<_>::default() });
    }
    hostile.push(reapi::Directory { files: vec![file("b"), file("a")], ..<_>::default() });
    hostile.push(reapi::Directory { files: vec![file("a"), file("a")], ..<_>::default() });
    // A symbolic link and a directory with the same name would allow writing through the link.
    hostile.push(reapi::Directory {
        directories: vec![folder("a")],
        symlinks: vec![link("a", "/etc")],
        ..<_>::default()
    });
    hostile.push(reapi::Directory { symlinks: vec![link("a", "")], ..<_>::default() });
    hostile.push(reapi::Directory {
        files: vec![reapi::FileNode { digest: None, ..file("a") }],
        ..<_>::default()
    });
    for message in hostile {
        let root = fixture.store.put(BLAKE3, &message.encode_to_vec()).unwrap();
        let out = TempDir::new().unwrap();
        let result = materialize(&fixture.store, &root, out.path(), &Materialize::WRITABLE);
        assert!(matches!(result, Err(TreeError::Malformed { .. })), "{message:?}");
        assert!(matches!(load(&fixture.store, &root), Err(TreeError::Malformed { .. })));
        assert_eq!(describe(out.path()), []);
    }
}

#[test]
fn nothing_is_written_or_read_through_a_symbolic_link() {
    let fixture = Fixture::new();
    fixture.write("dir/file", "new", 0o644);
    fixture.write("file", "new", 0o644);
    let tree = fixture.capture(&["**"]);

    let outside = TempDir::new().unwrap();
    fs::write(outside.path().join("file"), "precious").unwrap();
    let out = TempDir::new().unwrap();
    symlink(outside.path(), out.path().join("dir")).unwrap();
    symlink(outside.path().join("file"), out.path().join("file")).unwrap();
    materialize(&fixture.store, &tree.root, out.path(), &Materialize::WRITABLE).unwrap();
    assert_eq!(fs::read_to_string(outside.path().join("file")).unwrap(), "precious");
    assert_eq!(fixture.capture_of(out.path(), &["**"]), tree);

    // Capturing does not follow symbolic links either.
    symlink(outside.path(), out.path().join("way-out")).unwrap();
    let captured = fixture.capture_of(out.path(), &["way-out"]);
    assert_eq!(fixture.paths(&captured.root), ["way-out"]);
}

#[test]
fn exponential_and_overly_deep_trees_are_bounded() {
    let fixture = Fixture::new();
    // Each level references the next one twice, so 41 messages describe 2^40 directories.
    let mut below = fixture.store.put(BLAKE3, b"").unwrap();
    for _ in 0..40 {
        let node = |name: &str| reapi::DirectoryNode {
            name: name.to_owned(),
            digest: Some(reapi_digest(&below)),
        };
        let message =
            reapi::Directory { directories: vec![node("a"), node("b")], ..<_>::default() };
        below = fixture.store.put(BLAKE3, &message.encode_to_vec()).unwrap();
    }
    // Each blob is listed once.
    assert_eq!(blobs_below(&fixture.store, BLAKE3, &below).unwrap().len(), 41);

    let mut deep = fixture.store.put(BLAKE3, b"").unwrap();
    for depth in 0..DEPTH_MAX + 2 {
        assert_eq!(tree_message(&fixture.store, &deep).is_ok(), depth <= DEPTH_MAX, "{depth} deep");
        let node = reapi::DirectoryNode { name: "d".to_owned(), digest: Some(reapi_digest(&deep)) };
        let message = reapi::Directory { directories: vec![node], ..<_>::default() };
        deep = fixture.store.put(BLAKE3, &message.encode_to_vec()).unwrap();
    }
    assert!(matches!(load(&fixture.store, &deep), Err(TreeError::TooDeep { .. })));
    let out = TempDir::new().unwrap();
    let result = materialize(&fixture.store, &deep, out.path(), &Materialize::WRITABLE);
    assert!(matches!(result, Err(TreeError::TooDeep { .. })));
}

#[test]
fn the_message_of_a_tree_holds_every_folder_once() {
    let fixture = Fixture::new();
    for path in ["a/same/x", "b/same/x", "c/y"] {
        fixture.write(path, "x", 0o644);
    }
    let tree = fixture.capture(&["**"]);
    let message = tree_message(&fixture.store, &tree.root).unwrap();
    // Apart from the root, there are three distinct directories: `a` and `b` are identical, as are
    // their subdirectories.
    assert_eq!(message.children.len(), 3);
    assert_eq!(message.root.unwrap().directories.len(), 3);
}

#[test]
fn file_identical_to_a_directory_message_does_not_hide_its_blobs() {
    let store = &Fixture::new().store;
    let file = |digest| Entry::File(FileEntry::with_mode(digest, 0o644));
    let deep = store.put(DigestFunction::Blake3, b"deep").unwrap();
    let (mut inner, mut outer) = (Directory::default(), Directory::default());
    inner.insert("deep", file(deep)).unwrap();
    outer.insert("copy", file(save(store, &inner).unwrap().root)).unwrap();
    outer.insert("inner", Entry::Directory(inner)).unwrap();
    let root = save(store, &outer).unwrap().root;
    assert!(blobs_below(store, DigestFunction::Blake3, &root).unwrap().contains(&deep));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn any_tree_survives_disk_and_store(files in files()) {
        let fixture = Fixture::new();
        let mut folder = Directory::default();
        for (path, content, mode) in &files {
            let entry = match mode {
                0 => Entry::Symlink { target: format!("../{content}x") },
                1 => Entry::Directory(Directory::default()),
                _ => Entry::File(FileEntry::with_mode(
                    fixture.store.put(BLAKE3, content.as_bytes()).unwrap(),
                    *mode,
                )),
            };
            folder.insert(path, entry).unwrap();
        }
        let tree = save(&fixture.store, &folder).unwrap();
        prop_assert_eq!(&load(&fixture.store, &tree.root).unwrap(), &folder);
        let out = TempDir::new().unwrap();
        let written = materialize(&fixture.store, &tree.root, out.path(), &Materialize::WRITABLE);
        prop_assert_eq!(written.unwrap(), tree);
        // Only the executable bit of each mode survives on disk.
        let mut plain = Directory::default();
        folder.visit(&mut |path, entry| {
            let entry = match entry {
                Entry::File(file) => Entry::File(FileEntry { mode: None, ..*file }),
                other => other.clone(),
            };
            plain.insert(path, entry).unwrap();
        });
        let captured = fixture.capture_of(out.path(), &["**"]);
        prop_assert_eq!(load(&fixture.store, &captured.root).unwrap(), plain);
    }

    #[test]
    fn no_bytes_make_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let digest = crate::hash::digest_of(BLAKE3, &bytes);
        let _ = decode_directory(&digest, &bytes);
    }
}

/// Generates paths from only a few names, so that files and directories replace each other.
fn files() -> impl Strategy<Value = Vec<(String, String, u32)>> {
    let name = prop_oneof![Just("a"), Just("b"), Just("ünï"), Just(".h"), Just("c d")];
    let path = prop::collection::vec(name, 1..5).prop_map(|names| names.join("/"));
    let modes = [0, 1, 0o644, 0o755, 0o600, 0o511, 0o4755, 0o2644, 0o1777];
    let mode = prop::sample::select(modes.to_vec());
    prop::collection::vec((path, "[a-c]{0,3}", mode), 0..25)
}

struct Fixture {
    store: Store,
    _store_dir: Option<TempDir>,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let store_dir = TempDir::new().unwrap();
        let options = StoreOptions { bytes_max: u64::MAX, durable: false };
        let store = Store::open(store_dir.path(), options).unwrap();
        Self { store, _store_dir: Some(store_dir), dir: TempDir::new().unwrap() }
    }

    fn share(&self) -> Self {
        Self { store: self.store.clone(), _store_dir: None, dir: TempDir::new().unwrap() }
    }

    fn write(&self, path: &str, content: &str, mode: u32) {
        let path = self.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn capture(&self, patterns: &[&str]) -> TreeSummary {
        self.capture_of(self.dir.path(), patterns)
    }

    fn capture_of(&self, dir: &Path, patterns: &[&str]) -> TreeSummary {
        let patterns = Patterns::parse(patterns).unwrap();
        snapshot_dir(&self.store, dir, &patterns, None).unwrap()
    }

    fn paths(&self, root: &Digest) -> Vec<String> {
        let mut paths = Vec::new();
        walk(&self.store, root, &mut |path, entry| {
            let slash = if matches!(entry, Entry::Directory(_)) { "/" } else { "" };
            paths.push(format!("{path}{slash}"));
        })
        .unwrap();
        paths
    }
}

/// Lists every path with its type, permission bits and content.
fn describe(dir: &Path) -> Vec<(String, String)> {
    let mut rows = BTreeSet::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let metadata = fs::symlink_metadata(&path).unwrap();
            let what = if metadata.is_symlink() {
                format!("-> {}", fs::read_link(&path).unwrap().display())
            } else if metadata.is_dir() {
                folders.push(path.clone());
                format!("{:o}", metadata.mode())
            } else {
                format!("{:o} {}", metadata.mode(), fs::read_to_string(&path).unwrap())
            };
            rows.insert((path.strip_prefix(dir).unwrap().to_str().unwrap().to_owned(), what));
        }
    }
    rows.into_iter().collect()
}
