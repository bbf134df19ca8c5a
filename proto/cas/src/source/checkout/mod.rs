//! The Git repository that accompanies a source snapshot, and how an agent turns that repository
//! into a job's `.git`.
//!
//! The repository is stored as a directory tree in the CAS, the *repository tree*. It contains
//! `objects`, the `index`, and one directory for each requested fetch depth (`Depth`), with the
//! refs and the `shallow` file for that depth. The user's settings, hooks, links and other
//! repository files are not included.
//!
//! # Design
//!
//! - The agent writes the packs, the refs and the index itself, and never runs Git for this. The
//!   index gets the timestamps of the files that the agent has just written.
//! - A submission includes as much history as the workflow's checkouts request. If the workflow
//!   uses an action that might check out the repository, the submission includes one commit, and
//!   Git fetches any other history that the action needs.
//! - Uncommitted changes are in the index, so `git diff` shows only what the job changed.
//! - A job has no `.git` if the snapshot covers only a subdirectory of a repository, or if the
//!   repository has no commit.
//!
//! # Filtered files
//!
//! If the snapshot has Git LFS files, the checkout waits until the clock reaches the next second
//! before it writes the index. Git then trusts the timestamps of those files and does not need the
//! LFS filter. The alternatives do not work:
//!
//! - Marking the files as assumed unchanged would hide what steps write to them.
//! - Backdating the files would cause `make` to rebuild them.
//! - `core.checkStat=minimal` would avoid a false change after `chmod`, but Git would miss a file
//!   that was moved over another.
//!
//! If a Git filter other than LFS changed a file, the file is marked as assumed unchanged. Such a
//! file may contain decrypted data, which must not be committed.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use steading_model::{Digest, DigestFunction};

use super::git_dir_writer::{put, put_with_mode, quoted};
use super::unpushed_changes::{LOCAL_WORK_FILE, LocalWork, PIN_HOOK, PushRefusal, Upstream};
use super::{checkout_reuse, git_index};
use crate::fs::dir_handle::{Dir, Kind};
use crate::fs::recursive_remove::remove_at;
use crate::store::Store;
use crate::tree::{Materialize, TreeError, TreeReader, io_error, materialize_in, wire_digest};

pub(super) const OBJECTS: &str = "objects";
pub(super) const INDEX: &str = "index";

/// Suffix of the empty marker file `DEPTH.cut`, which shows that the user's clone has less history
/// than that fetch depth requests.
pub(super) const TRUNCATED_SUFFIX: &str = ".cut";

/// Suffix of the file `DEPTH.inner`. It lists the commits that are included together with their
/// parents at that fetch depth.
pub(super) const INNER_SUFFIX: &str = ".inner";

/// One second, plus a margin because the kernel's clock for file timestamps lags by up to one tick.
/// A file written this long after the start of a second is stamped with a later second.
const NEXT_SECOND: Duration = Duration::from_millis(1_020);

/// The amount of history that a checkout receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Depth {
    /// Number of commits, counting from the checked-out commit. Zero means the full history with
    /// all branches and tags.
    pub commits: u32,
    /// Whether to include all tags, even if the history is shallow.
    pub tags: bool,
}

impl Depth {
    /// Only the checked-out commit.
    pub const COMMIT: Self = Self { commits: 1, tags: false };
    /// The full history with all branches and tags.
    pub const ALL: Self = Self { commits: 0, tags: true };

    /// The name of this depth's directory in the stored repository.
    pub(super) fn name(self) -> String {
        let tags = if self.tags && self.commits > 0 { "-tags" } else { "" };
        format!("depth-{}{tags}", self.commits)
    }

    fn from_name(name: &str) -> Option<Self> {
        let depth = name.strip_prefix("depth-")?;
        let (commits, tags) = match depth.strip_suffix("-tags") {
            Some(commits) => (commits, true),
            None => (depth, depth == "0"),
        };
        Some(Self { commits: commits.parse().ok()?, tags })
    }

    /// Orders depths by the amount of history, to choose the best substitute for a depth that is
    /// not available.
    fn rank(self) -> (u32, bool) {
        (self.commits.wrapping_sub(1), self.tags)
    }
}

/// Describes the history that a checkout actually received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckoutInfo {
    /// The depth that was used. It differs from the requested depth if the snapshot did not include
    /// that depth.
    pub depth: Depth,
    /// Whether the history is shorter than `depth`, because the user's clone is shallow.
    pub is_truncated: bool,
    pub upstream: Upstream,
    pub push_refusal: Option<PushRefusal>,
}

/// The parameters of a checkout.
#[derive(Clone, Copy, Debug)]
pub struct CheckoutSpec<'a> {
    /// The value of `github.sha`.
    pub commit: &'a str,
    /// The value of `github.ref`.
    pub git_ref: &'a str,
    /// For a pull request, the name of its branch, and otherwise empty. The checkout points
    /// `origin/BRANCH` at `commit`, even if the remote has the branch elsewhere.
    pub pull_request_branch: &'a str,
    pub depth: Depth,
    /// Number of submodule levels to check out.
    pub submodules: u32,
    /// URL of `origin`.
    pub url: &'a str,
    /// Additional lines for the repository's configuration.
    pub config: &'a str,
    /// Whether the checkout installs the Git LFS filter.
    pub lfs: bool,
    /// Whether [`reuse`](fn@super::reuse) has prepared an existing `.git`, which is then extended
    /// instead of replaced.
    pub is_reused: bool,
}

/// Creates `.git` in a directory to which the source snapshot has just been written. An existing
/// `.git` is emptied except for `modules`, unless [`CheckoutSpec::is_reused`] is set.
///
/// This function runs no external program. It blocks, and sleeps for up to a second if the snapshot
/// has Git LFS files. All blobs must be in the store.
///
/// # Errors
///
/// [`TreeError`], as when materializing a tree.
pub fn write_git_dir(
    store: &Store,
    repository: &Digest,
    dest: &Dir,
    head: &CheckoutSpec<'_>,
    owner: Option<(u32, u32)>,
) -> Result<CheckoutInfo, TreeError> {
    let failed = |what| move |source: io::Error| io_error(what, dest.path().join(".git"), source);
    let malformed = |why: &str| TreeError::Malformed { digest: *repository, why: why.to_owned() };
    let function = DigestFunction::Blake3;
    let parts = TreeReader::new(store, function).read(repository)?;
    let folders = parts.directories.iter().map(|node| (&node.name, node.digest.as_ref()));
    let folder = |name: &str| {
        let found = folders.clone().find(|(known, _)| *known == name);
        let (_, digest) =
            found.ok_or_else(|| malformed("a directory of the Git repository is missing"))?;
        wire_digest(digest).map_err(|why| malformed(&why))
    };
    let there = || folders.clone().filter_map(|(name, _)| Depth::from_name(name));
    let depth = there().find(|depth| *depth == head.depth);
    let depth = depth.or_else(|| there().max_by_key(|depth| depth.rank()));
    let depth = depth.ok_or_else(|| malformed("the Git repository has no history"))?;

    let text_of = |name: &str| {
        let Some(node) = parts.files.iter().find(|node| node.name == name) else { return Ok(None) };
        let digest = wire_digest(node.digest.as_ref()).map_err(|why| malformed(&why))?;
        let bytes = store.get(function, &digest)?.ok_or(TreeError::Missing(digest))?;
        Ok::<_, TreeError>(Some(String::from_utf8_lossy(&bytes).into_owned()))
    };
    let local = LocalWork::decode(&text_of(LOCAL_WORK_FILE)?.unwrap_or_default());

    let is_folder = dest.kind(".git".as_ref()).map_err(failed("stat"))? == Some(Kind::Directory);
    // Do not reuse a `.git` in the reftable format, because only Git itself can write refs in that
    // format.
    let is_reused =
        head.is_reused && is_folder && dest.beneath(Path::new(".git/reftable")).is_err();
    match is_folder {
        true if is_reused => Ok(()),
        // Keep `modules`, which holds the repositories of submodules that this checkout does not
        // touch.
        true => dest.beneath(Path::new(".git")).and_then(|git| git.clear_except("modules")),
        false => remove_at(dest.fd(), c".git").map_err(io::Error::from),
    }
    .map_err(failed("remove"))?;
    let make = |path: &str| dest.make_beneath(Path::new(path), owner).map_err(failed("create"));
    let git = make(".git")?;
    let options = Materialize { owner, ..Materialize::WRITABLE };
    materialize_in(store, &folder(OBJECTS)?, &make(".git/objects")?, &options)?;
    let earlier =
        is_reused.then(|| ReusedFiles::take(&git)).transpose().map_err(failed("remove"))?;
    materialize_in(store, &folder(&depth.name())?, &git, &options)?;
    if let Some(earlier) = &earlier {
        let inner = text_of(&(depth.name() + INNER_SUFFIX))?;
        earlier.merge_into(&git, inner.as_deref(), owner).map_err(failed("write"))?;
    }
    // Other tools write into these directories without creating them.
    for path in [".git/hooks", ".git/info", ".git/refs/heads", ".git/refs/tags"] {
        make(path)?;
    }
    let refs = Refs::of(head);
    for name in &refs.at_the_commit {
        let (folder, name) = name.rsplit_once('/').unwrap_or(("refs", name));
        let folder = make(&format!(".git/{folder}"))?;
        put(&folder, name, format!("{}\n", head.commit).as_bytes(), owner)
            .map_err(failed("write"))?;
    }
    let mut settings = earlier.map_or_else(|| initial_config(head), |earlier| earlier.config);
    settings.extend(refs.branch.map(branch_config));
    settings += head.config;
    let branch = refs.branch.unwrap_or(head.pull_request_branch);
    let push_refusal = local.as_ref().and_then(|local| local.push_refusal(head.lfs));
    settings.extend(push_refusal.map(PushRefusal::settings));
    if let Some(local) = &local
        && let Some(pin) = local.pin(branch, head.commit)
    {
        settings += &pin;
        let tracking = format!("refs/remotes/origin/{branch}");
        if let Some((directory, name)) = tracking.rsplit_once('/').filter(|_| is_ref(&tracking)) {
            let directory = make(&format!(".git/logs/{directory}"))?;
            put(&directory, name, local.reflog().as_bytes(), owner).map_err(failed("write"))?;
        }
        let (hooks, hook) = (make(".git/hooks")?, PIN_HOOK.as_bytes());
        put_with_mode(&hooks, "reference-transaction", hook, 0o755, owner)
            .map_err(failed("write"))?;
    }
    put(&git, "config", settings.as_bytes(), owner).map_err(failed("write"))?;
    put(&git, "HEAD", refs.head.as_bytes(), owner).map_err(failed("write"))?;

    let index = parts.files.iter().find(|node| node.name == INDEX);
    let index = index.ok_or_else(|| malformed("the Git repository has no index"))?;
    let index = wire_digest(index.digest.as_ref()).map_err(|why| malformed(&why))?;
    let mut index = store.get(function, &index)?.ok_or(TreeError::Missing(index))?.to_vec();
    let filtered_s = git_index::refresh_stat_data(dest.fd(), &mut index, head.commit.len() / 2)
        .ok_or_else(|| malformed("the Git index is invalid"))?;
    // Wait, so that the index gets a later timestamp than the LFS files, in whole seconds.
    // Otherwise Git would distrust their timestamps and compare their content, which needs an LFS
    // filter that the job may lack.
    let later = UNIX_EPOCH + Duration::from_secs(filtered_s.min(u32::MAX.into())) + NEXT_SECOND;
    if let Ok(wait) = later.duration_since(SystemTime::now()) {
        #[expect(clippy::disallowed_methods, reason = "the clock itself is waited for")]
        std::thread::sleep(wait.min(NEXT_SECOND));
    }
    put(&git, "index", &index, owner).map_err(failed("write"))?;
    let cut = depth.name() + TRUNCATED_SUFFIX;
    let is_cut = parts.files.iter().any(|node| node.name == cut);
    let upstream = local.map_or(Upstream::Forge, |local| local.upstream(branch));
    Ok(CheckoutInfo { depth, is_truncated: is_cut, upstream, push_refusal })
}

/// The files of a reused `.git` that must be merged with the snapshot's versions.
struct ReusedFiles {
    config: String,
    packed_refs: String,
    shallow: String,
}

impl ReusedFiles {
    fn take(git: &Dir) -> io::Result<Self> {
        let [config, packed_refs, shallow] =
            ["config", "packed-refs", "shallow"].map(|name| checkout_reuse::read(git, name));
        git.remove("shallow")?;
        Ok(Self { config, packed_refs, shallow })
    }

    /// Merges the earlier checkout's `packed-refs` and `shallow` files into the new ones.
    ///
    /// `inner` lists the commits whose parents are now present, so these commits are no longer
    /// shallow. `None` means that the history is complete.
    fn merge_into(
        &self,
        git: &Dir,
        inner: Option<&str>,
        owner: Option<(u32, u32)>,
    ) -> io::Result<()> {
        let refs = checkout_reuse::read(git, "packed-refs");
        let refs = checkout_reuse::packed_refs(self.packed_refs.lines().chain(refs.lines()));
        put(git, "packed-refs", refs.as_bytes(), owner)?;
        let Some(inner) = inner.map(|it| BTreeSet::from_iter(it.lines())) else { return Ok(()) };
        let shallow = checkout_reuse::read(git, "shallow");
        let earlier = self.shallow.lines().filter(|commit| !inner.contains(commit));
        let all = BTreeSet::from_iter(earlier.chain(shallow.lines()));
        if all.is_empty() {
            return Ok(());
        }
        let text = String::from_iter(all.into_iter().flat_map(|commit| [commit, "\n"]));
        put(git, "shallow", text.as_bytes(), owner)
    }
}

/// The refs that a checkout creates, matching the behaviour of `actions/checkout`.
struct Refs<'a> {
    /// Content of the `HEAD` file.
    head: String,
    branch: Option<&'a str>,
    at_the_commit: Vec<String>,
}

impl<'a> Refs<'a> {
    fn of(head: &CheckoutSpec<'a>) -> Self {
        let named = if is_ref(head.git_ref) { head.git_ref } else { "" };
        if let Some(branch) = named.strip_prefix("refs/heads/") {
            return Self {
                head: format!("ref: {named}\n"),
                branch: Some(branch),
                at_the_commit: vec![named.to_owned(), format!("refs/remotes/origin/{branch}")],
            };
        }
        let pull = named.strip_prefix("refs/pull/").map(|pull| format!("refs/remotes/pull/{pull}"));
        let pulled = Some(format!("refs/remotes/origin/{}", head.pull_request_branch))
            .filter(|it| is_ref(it));
        let head = format!("{}\n", head.commit);
        Self { head, branch: None, at_the_commit: pull.into_iter().chain(pulled).collect() }
    }
}

/// Whether `name` is a valid ref name and a safe file path. This approximates Git's rules.
pub(super) fn is_ref(name: &str) -> bool {
    let fine = |part: &str| {
        !part.is_empty() && !part.starts_with('.') && !part.ends_with(".lock") && part.len() < 250
    };
    let odd = |c: char| c.is_control() || " ~^:?*[\\".contains(c);
    name.starts_with("refs/")
        && !name.contains(odd)
        && !name.contains("..")
        && !name.contains("@{")
        && name.split('/').all(fine)
}

/// Builds the configuration of a new repository. It also disables `maintenance.auto`, because Git
/// 2.54 repacks in the background even with `gc.auto = 0`.
fn initial_config(head: &CheckoutSpec<'_>) -> String {
    let (version, format) = match head.commit.len() {
        64 => (1, "[extensions]\n\tobjectformat = sha256\n"),
        _ => (0, ""),
    };
    format!(
        "[core]\n\trepositoryformatversion = {version}\n\tfilemode = true\n\tbare = false\n\
         \tlogallrefupdates = true\n{format}[remote \"origin\"]\n\turl = {}\n\
         \tfetch = +refs/heads/*:refs/remotes/origin/*\n[gc]\n\tauto = 0\n\
         [maintenance]\n\tauto = false\n",
        quote_if_needed(head.url),
    )
}

fn branch_config(branch: &str) -> String {
    let merge = quote_if_needed(&format!("refs/heads/{branch}"));
    format!("[branch {}]\n\tremote = origin\n\tmerge = {merge}\n", quoted(branch))
}

/// Quotes a configuration value only if necessary, as Git does. `npm init` parses the file itself
/// and would keep the quotes.
fn quote_if_needed(value: &str) -> String {
    let is_plain = |c: char| !c.is_whitespace() && !c.is_control() && !"#;\"\\".contains(c);
    if value.chars().all(is_plain) { value.to_owned() } else { quoted(value) }
}

#[cfg(test)]
mod tests;
