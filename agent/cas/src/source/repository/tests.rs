//! Tests the path from a user's repository to a job's `.git`, using the real `git` on both sides.

mod filters;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};

use steading_capabilities::skip;
use tempfile::TempDir;

use super::super::{Files, History, Source, snapshot_with};
use super::*;
use crate::store::StoreOptions;

#[test]
fn a_checkout_is_at_the_commit_and_on_its_branch() {
    let person = Person::new();
    person.commit("a", "1");
    person.commit("a", "2");
    let job = person.checkout(Depth::COMMIT);
    let head = person.git(&["rev-parse", "HEAD"]);
    assert_eq!(job.git(&["rev-parse", "HEAD"]), head);
    assert_eq!(job.git(&["rev-parse", "origin/main"]), head);
    let status = job.git(&["status"]);
    assert!(status.contains("On branch main\nYour branch is up to date"), "{status}");
    assert!(status.contains("nothing to commit, working tree clean"), "{status}");
    assert_eq!(job.git(&["log", "--format=%s"]), "a 2");
    assert_eq!(job.git(&["remote", "get-url", "origin"]), "https://forge.example/o/r");
    job.git(&["diff", "--exit-code"]);
    job.git(&["diff-files", "--exit-code"]);
    job.git(&["fsck", "--strict"]);
    fs::write(job.path("a"), "3").unwrap();
    assert_eq!(job.git(&["status", "--porcelain"]), "M a");
    job.git(&["commit", "-qam", "three"]);
}

#[test]
fn what_no_commit_has_is_in_the_index() {
    let person = Person::new();
    for path in ["changed", "deleted", "kept", "run.sh", "staged", "to-link"] {
        fs::write(person.path(path), path).unwrap();
    }
    person.git(&["add", "."]);
    person.git(&["commit", "-qm", "one"]);
    fs::write(person.path("changed"), "otherwise").unwrap();
    fs::remove_file(person.path("deleted")).unwrap();
    fs::remove_file(person.path("to-link")).unwrap();
    symlink("kept", person.path("to-link")).unwrap();
    fs::write(person.path("staged"), "new").unwrap();
    person.git(&["add", "staged"]);
    person.git(&["update-index", "--chmod=+x", "run.sh"]);
    fs::create_dir(person.path("d")).unwrap();
    for name in ["d/new", "new\nline", "quo\"te", "back\\slash", "ünï"] {
        fs::write(person.path(name), name).unwrap();
    }
    symlink("/nowhere", person.path("link")).unwrap();
    fs::write(person.path("d/empty"), "").unwrap();

    let job = person.checkout(Depth::COMMIT);
    job.git(&["diff", "--exit-code"]);
    job.git(&["diff-files", "--exit-code"]);
    job.git(&["fsck", "--strict"]);
    assert_eq!(job.git(&["ls-files", "--others"]), "");
    let staged = job.git(&["-c", "core.quotePath=false", "status", "--porcelain", "--no-renames"]);
    let mut staged: Vec<&str> = staged.lines().map(str::trim).collect();
    staged.sort_unstable();
    let want = [
        "A  \"back\\\\slash\"",
        "A  \"new\\nline\"",
        "A  \"quo\\\"te\"",
        "A  d/empty",
        "A  d/new",
        "A  link",
        "A  ünï",
        "D  deleted",
        "M  changed",
        "M  staged",
        "T  to-link",
    ];
    assert_eq!(staged, want);
    // The uncommitted objects exist, so later Git commands can use them.
    job.git(&["stash"]);
    job.git(&["stash", "pop", "--index"]);
    assert_eq!(job.git(&["cat-file", "blob", ":changed"]), "otherwise");
}

#[test]
fn history_is_as_long_as_was_asked_for() {
    let person = Person::new();
    for n in 1..=6 {
        person.commit("a", &n.to_string());
    }
    person.git(&["tag", "-a", "v1", "-m", "annotated", "HEAD~4"]);
    person.git(&["tag", "-a", "v1-again", "-m", "a tag of a tag", "v1"]);
    person.git(&["tag", "light", "HEAD~2"]);
    person.git(&["branch", "topic", "HEAD~1"]);
    let depths = [
        Depth::COMMIT,
        Depth { commits: 3, tags: false },
        Depth { commits: 1, tags: true },
        Depth { commits: 99, tags: false },
        Depth::ALL,
    ];
    for together in [false, true] {
        for (depth, commits, tags) in depths
            .into_iter()
            .zip([1, 3, 1, 6, 6])
            .zip([0, 0, 3, 0, 3])
            .map(|((d, c), t)| (d, c, t))
        {
            let wanted = if together { depths.to_vec() } else { vec![depth] };
            let history = History { depths: wanted, ..History::default() };
            let job = person.checkout_of(&history, depth, "refs/heads/main");
            let count = job.git(&["rev-list", "--count", "HEAD"]);
            assert_eq!(count, commits.to_string(), "{depth:?} {together}");
            assert_eq!(job.git(&["tag"]).lines().count(), tags, "{depth:?}");
            job.git(&["fsck", "--strict"]);
            if depth == Depth::ALL {
                assert!(job.git(&["describe", "--tags"]).starts_with("light-2-g"));
                assert!(job.git(&["describe"]).starts_with("v1"));
                assert_eq!(job.git(&["log", "-1", "--format=%s", "origin/topic"]), "a 5");
                assert_eq!(job.git(&["rev-parse", "--is-shallow-repository"]), "false");
            }
        }
    }
}

#[test]
fn the_next_commit_brings_only_what_is_new() {
    // Content that compresses poorly.
    let large: String =
        (0..20_000).map(|n: u32| blake3::hash(&n.to_le_bytes()).to_string()).collect();
    for depth in [Depth::COMMIT, Depth::ALL] {
        let person = Person::new();
        person.commit("large", &large);
        for n in 0..14 {
            person.commit("small", &format!("{depth:?} {n}"));
            let before = person.store.bytes();
            let job = person.checkout(depth);
            let more = person.store.bytes() - before;
            assert!(n % 12 == 0 || more < 400_000, "{n}: {more} bytes");
            job.git(&["fsck", "--strict"]);
            job.git(&["diff", "HEAD", "--exit-code"]);
        }
        // Previously packed commits may no longer exist in the repository.
        person.git(&["commit", "--amend", "-qm", "otherwise"]);
        person.git(&["reflog", "expire", "--expire=now", "--all"]);
        person.git(&["gc", "-q", "--prune=now"]);
        person.checkout(depth).git(&["fsck", "--strict"]);
    }
}

#[test]
fn a_second_snapshot_asks_git_for_no_objects() {
    let person = Person::new();
    person.commit("a", "1");
    fs::write(person.path("b"), "new").unwrap();
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let first = person.snapshot(&history);
    // Hide the pack directory, so that any attempt to pack would fail.
    fs::rename(person.path(".git/objects/pack"), person.path(".git/objects/away")).unwrap();
    assert_eq!(person.snapshot(&history).repository, first.repository);
    fs::write(person.dir.path().join("memo-git"), "torn").unwrap();
    fs::rename(person.path(".git/objects/away"), person.path(".git/objects/pack")).unwrap();
    assert_eq!(person.snapshot(&history).repository, first.repository);
}

#[test]
fn a_tag_and_a_pull_request_are_checked_out_by_their_commit() {
    let person = Person::new();
    person.commit("a", "1");
    person.git(&["tag", "-a", "v1", "-m", "first"]);
    let head = person.git(&["rev-parse", "HEAD"]);
    for (name, describes) in [("refs/tags/v1", true), ("refs/tags/else", false)] {
        let git_ref = Some(name.to_owned());
        let history = History { depths: vec![Depth::COMMIT], git_ref, ..History::default() };
        let job = person.checkout_of(&history, Depth::COMMIT, name);
        assert_eq!(job.git(&["rev-parse", &format!("{name}^{{commit}}")]), head);
        assert_eq!(job.git(&["rev-parse", "--abbrev-ref", "HEAD"]), "HEAD");
        assert_eq!(job.try_git(&["describe", "--exact-match"]).status.success(), describes);
    }
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let job = person.checkout_of(&history, Depth::COMMIT, "refs/pull/7/merge");
    assert_eq!(job.git(&["rev-parse", "refs/remotes/pull/7/merge"]), head);
    // An invalid ref name must not escape the directory or inject configuration lines.
    for odd in ["refs/heads/../../../x", "refs/heads/a\n[core]", "refs/heads//b", "main", ""] {
        let job = person.checkout_of(&history, Depth::COMMIT, odd);
        assert_eq!(job.git(&["rev-parse", "--abbrev-ref", "HEAD"]), "HEAD", "{odd:?}");
    }
}

#[test]
fn settings_and_hooks_of_a_person_stay_with_them() {
    let person = Person::new();
    person.commit("a", "1");
    let touched = person.dir.path().join("touched");
    let program = format!("touch {}", touched.display());
    for name in ["core.fsmonitor", "core.pager", "core.sshCommand", "alias.log", "diff.external"] {
        person.git(&["config", name, &program]);
    }
    fs::create_dir_all(person.path(".git/hooks")).unwrap();
    let hook = person.path(".git/hooks/post-index-change");
    fs::write(&hook, format!("#!/bin/sh\n{program}\n")).unwrap();
    fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let job = person.checkout(Depth::ALL);
    assert!(!touched.exists());
    assert_eq!(fs::read_dir(job.path(".git/hooks")).unwrap().count(), 0);
    assert!(!fs::read_to_string(job.path(".git/config")).unwrap().contains("touch"));
}

#[test]
fn somebody_else_s_repository_is_a_source_unless_it_names_programs() {
    if !nix::unistd::geteuid().is_root() {
        skip("root", "only root can change the owner of a file");
        return;
    }
    let person = Person::new();
    person.commit("a", "1");
    for path in ["", ".git"] {
        std::os::unix::fs::chown(person.path(path), Some(65_534), None).unwrap();
    }
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    assert!(person.snapshot(&history).repository.is_some());
    let config = fs::read_to_string(person.path(".git/config")).unwrap();
    fs::write(person.path(".git/config"), config + "[filter \"x\"]\n\tclean = touch ran\n")
        .unwrap();
    let memo = person.dir.path().join("memo");
    let refused = Files::of(&person.source, &history)
        .and_then(|files| snapshot_with(&person.store, files, &memo, &history))
        .unwrap_err();
    assert!(refused.to_string().contains("dubious ownership"), "{refused}");
}

#[test]
fn repositories_of_every_kind_are_sources() {
    let origin = Person::new();
    for n in 1..=4 {
        origin.commit("a", &n.to_string());
    }
    let url = format!("file://{}", origin.path("").display());
    for (kind, words, commits) in [
        ("shallow", &["clone", "-q", "--depth=2", &*url][..], "2"),
        ("alternates", &["clone", "-q", "--shared", &*url], "4"),
        ("partial", &["clone", "-q", "--filter=blob:none", &*url], "4"),
    ] {
        let person = Person::cloned(words);
        for depth in [Depth::ALL, Depth { commits: 2, tags: false }, Depth::COMMIT] {
            let job = person.checkout(depth);
            let count = job.git(&["rev-list", "--count", "HEAD"]);
            let want = if depth == Depth::ALL { commits } else { &*depth.commits.to_string() };
            assert_eq!(count, want, "{kind} {depth:?}");
            job.git(&["diff", "HEAD", "--exit-code"]);
        }
        if kind == "shallow" {
            person.checkout(Depth::ALL);
            person.git(&["fetch", "-q", "--unshallow"]);
            assert_eq!(person.checkout(Depth::ALL).git(&["rev-list", "--count", "HEAD"]), "4");
        }
    }
    // A linked worktree on another branch, and a detached `HEAD`.
    let linked = origin.dir.path().join("linked");
    origin.git(&["worktree", "add", "-q", "-b", "topic", &linked.to_string_lossy(), "HEAD~1"]);
    let worktree = Person { source: linked, ..Person::new() };
    let job = worktree.checkout(Depth::ALL);
    assert_eq!(job.git(&["log", "-1", "--format=%s"]), "a 3");
    origin.git(&["checkout", "-q", "--detach", "HEAD~2"]);
    assert_eq!(origin.checkout(Depth::COMMIT).git(&["log", "--format=%s"]), "a 2");
}

#[test]
fn neither_another_file_system_nor_a_limit_of_packs_is_in_the_way() {
    let Ok(elsewhere) = TempDir::new_in("/dev/shm") else {
        return skip("shm", "/dev/shm is not writable");
    };
    let person = Person { source: elsewhere.path().to_owned(), ..Person::new() };
    person.git(&["init", "-q", "-b", "main"]);
    person.git(&["config", "pack.packSizeLimit", "1m"]);
    let noise = (0..40_000).map(|n: u32| blake3::hash(&n.to_le_bytes()).to_string());
    person.commit("large", &noise.collect::<String>());
    let dated = |folder| person.source.join(folder).metadata().unwrap().modified().unwrap();
    let dates = || [".git/objects", ".git/objects/pack"].map(dated);
    let before = dates();
    person.checkout(Depth::COMMIT).git(&["fsck", "--strict"]);
    assert_eq!(dates(), before, "nothing is written there");
}

#[test]
fn a_repository_that_counts_in_sha_256_stays_one() {
    let person = Person::made(&["init", "-q", "-b", "main", "--object-format=sha256"]);
    person.commit("a", "1");
    fs::write(person.path("b"), "new").unwrap();
    let job = person.checkout(Depth::ALL);
    assert_eq!(job.git(&["rev-parse", "HEAD"]), person.git(&["rev-parse", "HEAD"]));
    assert_eq!(job.git(&["status", "--porcelain"]), "A  b");
    job.git(&["fsck", "--strict"]);
}

#[test]
fn a_sparse_source_misses_nothing_that_it_left_out() {
    let person = Person::new();
    for path in ["in/a", "out/b", "top"] {
        person.commit(path, path);
    }
    person.git(&["sparse-checkout", "set", "in"]);
    let job = person.checkout(Depth::COMMIT);
    assert!(!job.path("out").exists());
    assert_eq!(job.git(&["status", "--porcelain"]), "");
}

#[test]
fn submodules_are_neither_new_nor_changed() {
    let library = Person::new();
    library.commit("lib.c", "l");
    let person = Person::new();
    person.commit("a", "1");
    let url = library.path("").display().to_string();
    let add = ["-c", "protocol.file.allow=always", "submodule", "add", "-q", &url, "vendor/lib"];
    person.git(&add);
    person.git(&["commit", "-qm", "with a library"]);
    let job = person.checkout(Depth::COMMIT);
    assert!(job.path("vendor/lib/lib.c").exists());
    assert_eq!(job.git(&["status", "--porcelain"]), "");
    assert!(job.git(&["submodule", "status"]).starts_with('-'));
}

#[test]
fn without_a_commit_there_is_no_repository_and_no_complaint() {
    let person = Person::new();
    fs::write(person.path("a"), "a").unwrap();
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let source = person.snapshot(&history);
    assert_eq!((source.repository, source.without), (None, None));
    person.commit("a", "1");
    let commit = Some("1".repeat(40));
    let source = person.snapshot(&History { commit, ..history });
    assert_eq!(source.repository, None);
    assert!(source.without.unwrap().contains(&format!("commit `{}` not found", "1".repeat(40))));
}

#[test]
fn bytes_that_are_no_repository_are_refused() {
    let person = Person::new();
    person.commit("a", "1");
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let source = person.snapshot(&history);
    // A source tree is a valid tree, but not a repository tree.
    let head = person.head("refs/heads/main", Depth::COMMIT);
    let dest = TempDir::new().unwrap();
    let dest = Dir::open(dest.path()).unwrap();
    let refused = lay_out(&person.store, &source.root, &dest, &head.borrowed(), None);
    assert!(matches!(refused, Err(TreeError::Malformed { .. })), "{refused:?}");
    let root = dest.fd();
    for bytes in [&b""[..], b"DIRC", b"DIRC\0\0\0\x02\xff\xff\xff\xff", &[0x44; 100]] {
        let mut bytes = [bytes, &[0; 30]].concat();
        let _ = index::look_at(root, &mut bytes, 20);
    }
}

/// A user's repository, with a store for its snapshots.
struct Person {
    dir: TempDir,
    source: PathBuf,
    store: Store,
}

/// A job's workspace.
struct Job {
    dir: TempDir,
}

struct OwnHead {
    commit: String,
    git_ref: String,
    depth: Depth,
}

impl OwnHead {
    fn borrowed(&self) -> Head<'_> {
        let Self { commit, git_ref, depth } = self;
        let (depth, url) = (*depth, "https://forge.example/o/r");
        Head {
            commit,
            git_ref,
            pulled: "",
            depth,
            url,
            config: "",
            submodules: 0,
            lfs: false,
            is_reused: false,
        }
    }
}

impl Person {
    fn new() -> Self {
        Self::made(&["init", "-q", "-b", "main"])
    }

    fn cloned(words: &[&str]) -> Self {
        Self::made(&[words, &["."]].concat())
    }

    fn made(words: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        let source = dir.path().join("source");
        fs::create_dir(&source).unwrap();
        let options = StoreOptions { bytes_max: u64::MAX, durable: false };
        let store = Store::open(&dir.path().join("store"), options).unwrap();
        let person = Self { dir, source, store };
        person.git(words);
        person
    }

    fn path(&self, path: &str) -> PathBuf {
        self.source.join(path)
    }

    fn git(&self, words: &[&str]) -> String {
        said(&git(&self.source, words), words)
    }

    fn commit(&self, path: &str, content: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
        self.git(&["add", path]);
        self.git(&["commit", "-qm", &format!("{path} {:.20}", content)]);
    }

    fn snapshot(&self, history: &History) -> Source {
        let memo = self.dir.path().join("memo");
        snapshot_with(&self.store, Files::of(&self.source, history).unwrap(), &memo, history)
            .unwrap()
    }

    fn head(&self, git_ref: &str, depth: Depth) -> OwnHead {
        let commit = self.git(&["rev-parse", "HEAD"]);
        OwnHead { commit, git_ref: git_ref.to_owned(), depth }
    }

    fn checkout(&self, depth: Depth) -> Job {
        let history = History { depths: vec![depth], ..History::default() };
        self.checkout_of(&history, depth, "refs/heads/main")
    }

    fn checkout_of(&self, history: &History, depth: Depth, git_ref: &str) -> Job {
        let source = self.snapshot(history);
        let repository = source.repository.unwrap_or_else(|| panic!("{source:?}"));
        let job = Job { dir: TempDir::new().unwrap() };
        let dest = Dir::open(job.dir.path()).unwrap();
        materialize_in(&self.store, &source.root, &dest, &Materialize::WRITABLE).unwrap();
        let head = self.head(git_ref, depth);
        let laid = lay_out(&self.store, &repository, &dest, &head.borrowed(), None).unwrap();
        assert_eq!(laid.depth, depth);
        job
    }
}

impl Job {
    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    fn try_git(&self, words: &[&str]) -> Output {
        git(self.dir.path(), words)
    }

    fn git(&self, words: &[&str]) -> String {
        said(&self.try_git(words), words)
    }
}

fn git(dir: &Path, words: &[&str]) -> Output {
    Command::new("git")
        .current_dir(dir)
        .args(["-c", "user.name=t", "-c", "user.email=t@example.org"])
        // Otherwise a recent Git keeps writing in the background after the command exits.
        .args(["-c", "maintenance.auto=false"])
        .args(words)
        .envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_CONFIG_SYSTEM", "/dev/null")])
        .output()
        .unwrap()
}

fn said(output: &Output, words: &[&str]) -> String {
    let (out, error) = (&output.stdout, String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "git {words:?}: {}{error}", String::from_utf8_lossy(out));
    String::from_utf8_lossy(out).trim().to_owned()
}
