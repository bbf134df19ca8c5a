//! Tests snapshotting a user's repository and recreating it as a job's `.git`, using the real `git`
//! on both sides.

mod filters;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};

use steading_capabilities::skip;
use tempfile::TempDir;

use super::*;
use crate::source::{Files, History, Source, snapshot_with};
use crate::store::StoreOptions;

#[test]
fn a_checkout_is_at_the_commit_and_on_its_branch() {
    let user = UserClone::new();
    user.commit("a", "1");
    user.commit("a", "2");
    let job = user.checkout(Depth::COMMIT);
    let head = user.git(&["rev-parse", "HEAD"]);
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
fn uncommitted_changes_are_in_the_index() {
    let user = UserClone::new();
    for path in ["changed", "deleted", "kept", "run.sh", "staged", "to-link"] {
        fs::write(user.path(path), path).unwrap();
    }
    user.git(&["add", "."]);
    user.git(&["commit", "-qm", "one"]);
    fs::write(user.path("changed"), "otherwise").unwrap();
    fs::remove_file(user.path("deleted")).unwrap();
    fs::remove_file(user.path("to-link")).unwrap();
    symlink("kept", user.path("to-link")).unwrap();
    fs::write(user.path("staged"), "new").unwrap();
    user.git(&["add", "staged"]);
    user.git(&["update-index", "--chmod=+x", "run.sh"]);
    fs::create_dir(user.path("d")).unwrap();
    for name in ["d/new", "new\nline", "quo\"te", "back\\slash", "ünï"] {
        fs::write(user.path(name), name).unwrap();
    }
    symlink("/nowhere", user.path("link")).unwrap();
    fs::write(user.path("d/empty"), "").unwrap();

    let job = user.checkout(Depth::COMMIT);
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
fn history_has_the_requested_depth() {
    let user = UserClone::new();
    for n in 1..=6 {
        user.commit("a", &n.to_string());
    }
    user.git(&["tag", "-a", "v1", "-m", "annotated", "HEAD~4"]);
    user.git(&["tag", "-a", "v1-again", "-m", "a tag of a tag", "v1"]);
    user.git(&["tag", "light", "HEAD~2"]);
    user.git(&["branch", "topic", "HEAD~1"]);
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
            let job = user.checkout_of(&history, depth, "refs/heads/main");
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
fn later_commits_are_packed_incrementally() {
    // Content that compresses poorly.
    let large: String =
        (0..20_000).map(|n: u32| blake3::hash(&n.to_le_bytes()).to_string()).collect();
    for depth in [Depth::COMMIT, Depth::ALL] {
        let user = UserClone::new();
        user.commit("large", &large);
        for n in 0..14 {
            user.commit("small", &format!("{depth:?} {n}"));
            let before = user.store.bytes();
            let job = user.checkout(depth);
            let more = user.store.bytes() - before;
            assert!(n % 12 == 0 || more < 400_000, "{n}: {more} bytes");
            job.git(&["fsck", "--strict"]);
            job.git(&["diff", "HEAD", "--exit-code"]);
        }
        // Previously packed commits may no longer exist in the repository.
        user.git(&["commit", "--amend", "-qm", "otherwise"]);
        user.git(&["reflog", "expire", "--expire=now", "--all"]);
        user.git(&["gc", "-q", "--prune=now"]);
        user.checkout(depth).git(&["fsck", "--strict"]);
    }
}

#[test]
fn unchanged_repository_is_not_packed_again() {
    let user = UserClone::new();
    user.commit("a", "1");
    fs::write(user.path("b"), "new").unwrap();
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let first = user.snapshot(&history);
    // Hide the pack directory. Packing would now fail, so the snapshot must reuse its cached
    // result.
    fs::rename(user.path(".git/objects/pack"), user.path(".git/objects/away")).unwrap();
    assert_eq!(user.snapshot(&history).repository, first.repository);
    fs::write(user.dir.path().join("memo-git"), "torn").unwrap();
    fs::rename(user.path(".git/objects/away"), user.path(".git/objects/pack")).unwrap();
    assert_eq!(user.snapshot(&history).repository, first.repository);
}

#[test]
fn a_tag_and_a_pull_request_are_checked_out_by_their_commit() {
    let user = UserClone::new();
    user.commit("a", "1");
    user.git(&["tag", "-a", "v1", "-m", "first"]);
    let head = user.git(&["rev-parse", "HEAD"]);
    for (name, describes) in [("refs/tags/v1", true), ("refs/tags/else", false)] {
        let git_ref = Some(name.to_owned());
        let history = History { depths: vec![Depth::COMMIT], git_ref, ..History::default() };
        let job = user.checkout_of(&history, Depth::COMMIT, name);
        assert_eq!(job.git(&["rev-parse", &format!("{name}^{{commit}}")]), head);
        assert_eq!(job.git(&["rev-parse", "--abbrev-ref", "HEAD"]), "HEAD");
        assert_eq!(job.try_git(&["describe", "--exact-match"]).status.success(), describes);
    }
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let job = user.checkout_of(&history, Depth::COMMIT, "refs/pull/7/merge");
    assert_eq!(job.git(&["rev-parse", "refs/remotes/pull/7/merge"]), head);
    // An invalid ref name must not escape the directory or inject configuration lines.
    for odd in ["refs/heads/../../../x", "refs/heads/a\n[core]", "refs/heads//b", "main", ""] {
        let job = user.checkout_of(&history, Depth::COMMIT, odd);
        assert_eq!(job.git(&["rev-parse", "--abbrev-ref", "HEAD"]), "HEAD", "{odd:?}");
    }
}

#[test]
fn user_settings_and_hooks_are_neither_run_nor_copied() {
    let user = UserClone::new();
    user.commit("a", "1");
    let touched = user.dir.path().join("touched");
    let program = format!("touch {}", touched.display());
    for name in ["core.fsmonitor", "core.pager", "core.sshCommand", "alias.log", "diff.external"] {
        user.git(&["config", name, &program]);
    }
    fs::create_dir_all(user.path(".git/hooks")).unwrap();
    let hook = user.path(".git/hooks/post-index-change");
    fs::write(&hook, format!("#!/bin/sh\n{program}\n")).unwrap();
    fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let job = user.checkout(Depth::ALL);
    assert!(!touched.exists());
    assert_eq!(fs::read_dir(job.path(".git/hooks")).unwrap().count(), 0);
    assert!(!fs::read_to_string(job.path(".git/config")).unwrap().contains("touch"));
}

#[test]
fn other_users_repository_is_accepted_unless_it_runs_programs() {
    if !nix::unistd::geteuid().is_root() {
        skip("root", "only root can change the owner of a file");
        return;
    }
    let user = UserClone::new();
    user.commit("a", "1");
    for path in ["", ".git"] {
        std::os::unix::fs::chown(user.path(path), Some(65_534), None).unwrap();
    }
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    assert!(user.snapshot(&history).repository.is_some());
    let config = fs::read_to_string(user.path(".git/config")).unwrap();
    fs::write(user.path(".git/config"), config + "[filter \"x\"]\n\tclean = touch ran\n").unwrap();
    let memo = user.dir.path().join("memo");
    let refused = Files::list(&user.source, &history)
        .and_then(|files| snapshot_with(&user.store, files, &memo, &history))
        .unwrap_err();
    assert!(refused.to_string().contains("dubious ownership"), "{refused}");
}

#[test]
fn repositories_of_every_kind_are_sources() {
    let origin = UserClone::new();
    for n in 1..=4 {
        origin.commit("a", &n.to_string());
    }
    let url = format!("file://{}", origin.path("").display());
    for (kind, arguments, commits) in [
        ("shallow", &["clone", "-q", "--depth=2", &*url][..], "2"),
        ("alternates", &["clone", "-q", "--shared", &*url], "4"),
        ("partial", &["clone", "-q", "--filter=blob:none", &*url], "4"),
    ] {
        let user = UserClone::cloned(arguments);
        for depth in [Depth::ALL, Depth { commits: 2, tags: false }, Depth::COMMIT] {
            let job = user.checkout(depth);
            let count = job.git(&["rev-list", "--count", "HEAD"]);
            let want = if depth == Depth::ALL { commits } else { &*depth.commits.to_string() };
            assert_eq!(count, want, "{kind} {depth:?}");
            job.git(&["diff", "HEAD", "--exit-code"]);
        }
        if kind == "shallow" {
            user.checkout(Depth::ALL);
            user.git(&["fetch", "-q", "--unshallow"]);
            assert_eq!(user.checkout(Depth::ALL).git(&["rev-list", "--count", "HEAD"]), "4");
        }
    }
    // A linked worktree on another branch, and a detached `HEAD`.
    let linked = origin.dir.path().join("linked");
    origin.git(&["worktree", "add", "-q", "-b", "topic", &linked.to_string_lossy(), "HEAD~1"]);
    let worktree = UserClone { source: linked, ..UserClone::new() };
    let job = worktree.checkout(Depth::ALL);
    assert_eq!(job.git(&["log", "-1", "--format=%s"]), "a 3");
    origin.git(&["checkout", "-q", "--detach", "HEAD~2"]);
    assert_eq!(origin.checkout(Depth::COMMIT).git(&["log", "--format=%s"]), "a 2");
}

#[test]
fn packing_works_across_file_systems_and_ignores_pack_size_limit() {
    let Ok(elsewhere) = TempDir::new_in("/dev/shm") else {
        return skip("shm", "/dev/shm is not writable");
    };
    let user = UserClone { source: elsewhere.path().to_owned(), ..UserClone::new() };
    user.git(&["init", "-q", "-b", "main"]);
    user.git(&["config", "pack.packSizeLimit", "1m"]);
    let noise = (0..40_000).map(|n: u32| blake3::hash(&n.to_le_bytes()).to_string());
    user.commit("large", &noise.collect::<String>());
    let dated = |folder| user.source.join(folder).metadata().unwrap().modified().unwrap();
    let dates = || [".git/objects", ".git/objects/pack"].map(dated);
    let before = dates();
    user.checkout(Depth::COMMIT).git(&["fsck", "--strict"]);
    assert_eq!(dates(), before, "nothing is written there");
}

#[test]
fn sha256_repository_keeps_its_object_format() {
    let user = UserClone::made(&["init", "-q", "-b", "main", "--object-format=sha256"]);
    user.commit("a", "1");
    fs::write(user.path("b"), "new").unwrap();
    let job = user.checkout(Depth::ALL);
    assert_eq!(job.git(&["rev-parse", "HEAD"]), user.git(&["rev-parse", "HEAD"]));
    assert_eq!(job.git(&["status", "--porcelain"]), "A  b");
    job.git(&["fsck", "--strict"]);
}

#[test]
fn sparse_checkout_reports_no_deleted_files() {
    let user = UserClone::new();
    for path in ["in/a", "out/b", "top"] {
        user.commit(path, path);
    }
    user.git(&["sparse-checkout", "set", "in"]);
    let job = user.checkout(Depth::COMMIT);
    assert!(!job.path("out").exists());
    assert_eq!(job.git(&["status", "--porcelain"]), "");
}

#[test]
fn submodules_are_neither_new_nor_changed() {
    let library = UserClone::new();
    library.commit("lib.c", "l");
    let user = UserClone::new();
    user.commit("a", "1");
    let url = library.path("").display().to_string();
    let add = ["-c", "protocol.file.allow=always", "submodule", "add", "-q", &url, "vendor/lib"];
    user.git(&add);
    user.git(&["commit", "-qm", "with a library"]);
    let job = user.checkout(Depth::COMMIT);
    assert!(job.path("vendor/lib/lib.c").exists());
    assert_eq!(job.git(&["status", "--porcelain"]), "");
    assert!(job.git(&["submodule", "status"]).starts_with('-'));
}

#[test]
fn without_a_commit_there_is_no_repository_and_no_complaint() {
    let user = UserClone::new();
    fs::write(user.path("a"), "a").unwrap();
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let source = user.snapshot(&history);
    assert_eq!((source.repository, source.no_history_reason), (None, None));
    user.commit("a", "1");
    let commit = Some("1".repeat(40));
    let source = user.snapshot(&History { commit, ..history });
    assert_eq!(source.repository, None);
    assert!(
        source
            .no_history_reason
            .unwrap()
            .contains(&format!("commit `{}` not found", "1".repeat(40)))
    );
}

#[test]
fn bytes_that_are_no_repository_are_refused() {
    let user = UserClone::new();
    user.commit("a", "1");
    let history = History { depths: vec![Depth::COMMIT], ..History::default() };
    let source = user.snapshot(&history);
    // The digest of the source files is a valid tree, but it does not hold a Git repository.
    let head = user.head("refs/heads/main", Depth::COMMIT);
    let dest = TempDir::new().unwrap();
    let dest = Dir::open(dest.path()).unwrap();
    let refused = write_git_dir(&user.store, &source.root, &dest, &head.borrowed(), None);
    assert!(matches!(refused, Err(TreeError::Malformed { .. })), "{refused:?}");
    let root = dest.fd();
    for bytes in [&b""[..], b"DIRC", b"DIRC\0\0\0\x02\xff\xff\xff\xff", &[0x44; 100]] {
        let mut bytes = [bytes, &[0; 30]].concat();
        let _ = git_index::refresh_stat_data(root, &mut bytes, 20);
    }
}

/// A user's repository, with a store for its snapshots.
struct UserClone {
    dir: TempDir,
    source: PathBuf,
    store: Store,
}

/// A job's workspace.
struct Job {
    dir: TempDir,
}

struct OwnedCheckoutSpec {
    commit: String,
    git_ref: String,
    depth: Depth,
}

impl OwnedCheckoutSpec {
    fn borrowed(&self) -> CheckoutSpec<'_> {
        let Self { commit, git_ref, depth } = self;
        let (depth, url) = (*depth, "https://forge.example/o/r");
        CheckoutSpec {
            commit,
            git_ref,
            pull_request_branch: "",
            depth,
            url,
            config: "",
            submodules: 0,
            lfs: false,
            is_reused: false,
        }
    }
}

impl UserClone {
    fn new() -> Self {
        Self::made(&["init", "-q", "-b", "main"])
    }

    fn cloned(arguments: &[&str]) -> Self {
        Self::made(&[arguments, &["."]].concat())
    }

    fn made(arguments: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        let source = dir.path().join("source");
        fs::create_dir(&source).unwrap();
        let options = StoreOptions { bytes_max: u64::MAX, durable: false };
        let store = Store::open(&dir.path().join("store"), options).unwrap();
        let user = Self { dir, source, store };
        user.git(arguments);
        user
    }

    fn path(&self, path: &str) -> PathBuf {
        self.source.join(path)
    }

    fn git(&self, arguments: &[&str]) -> String {
        checked_stdout(&git(&self.source, arguments), arguments)
    }

    fn commit(&self, path: &str, content: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
        self.git(&["add", path]);
        self.git(&["commit", "-qm", &format!("{path} {:.20}", content)]);
    }

    fn snapshot(&self, history: &History) -> Source {
        let memo = self.dir.path().join("memo");
        snapshot_with(&self.store, Files::list(&self.source, history).unwrap(), &memo, history)
            .unwrap()
    }

    fn head(&self, git_ref: &str, depth: Depth) -> OwnedCheckoutSpec {
        let commit = self.git(&["rev-parse", "HEAD"]);
        OwnedCheckoutSpec { commit, git_ref: git_ref.to_owned(), depth }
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
        let laid = write_git_dir(&self.store, &repository, &dest, &head.borrowed(), None).unwrap();
        assert_eq!(laid.depth, depth);
        job
    }
}

impl Job {
    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    fn try_git(&self, arguments: &[&str]) -> Output {
        git(self.dir.path(), arguments)
    }

    fn git(&self, arguments: &[&str]) -> String {
        checked_stdout(&self.try_git(arguments), arguments)
    }
}

fn git(dir: &Path, arguments: &[&str]) -> Output {
    Command::new("git")
        .current_dir(dir)
        .args(["-c", "user.name=t", "-c", "user.email=t@example.org"])
        // Disable automatic maintenance, or a recent Git keeps writing in the background after the
        // command exits.
        .args(["-c", "maintenance.auto=false"])
        .args(arguments)
        .envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_CONFIG_SYSTEM", "/dev/null")])
        .output()
        .unwrap()
}

fn checked_stdout(output: &Output, arguments: &[&str]) -> String {
    let (out, error) = (&output.stdout, String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "git {arguments:?}: {}{error}", String::from_utf8_lossy(out));
    String::from_utf8_lossy(out).trim().to_owned()
}
