//! Git submodules in a source snapshot.
//!
//! All jobs of a run share one snapshot, so the snapshot always includes the files of checked-out
//! submodules. A checkout step that requests submodules adds a `.git` to each submodule directory.
//! Any other checkout step empties those directories, as in a fresh clone. The submodules' Git
//! history is included only if a workflow sets `submodules`.
//!
//! # Format
//!
//! The snapshot's Git repository is stored as a directory tree (see the `checkout` module). One
//! file in that tree lists the submodules, parents first. Each entry is `COMMIT LEVEL PATH`
//! followed by a NUL. If the repository of submodule number N is included, it is the subtree
//! `submodule-N`, in the same format as the parent repository.
//!
//! # Failure cases
//!
//! - A malicious list is limited in size, and its paths cannot point outside the job's workspace.
//! - A submodule whose repository was not included is emptied, so that Git can fetch it.

use std::path::{Path, PathBuf};

use steading_model::Digest;

use super::checkout::{CheckoutSpec, is_ref, write_git_dir};
use super::git_command::Git;
use super::{GitDirs, GitState, History, SourceError, history};
use crate::fs::dir_handle::Dir;
use crate::fs::name_encoding::to_os_name;
use crate::hash::FUNCTION;
use crate::store::Store;
use crate::tree::{self, Directory, Entry, TreeError, TreeReader, io_error, wire_digest};

const LIST: &str = "submodules";

const BRANCHES: &str = "refs/remotes/origin/";
const DEFAULT_BRANCH_REF: &str = "refs/remotes/origin/HEAD";

/// Maximum number of submodules that are listed, and maximum size of the list. Further submodules
/// remain plain files.
const SUBMODULES_MAX: usize = 1_000;
const LIST_BYTES_MAX: u64 = 8 << 20;

fn name_of(number: usize) -> String {
    format!("submodule-{number}")
}

/// Adds the submodule list and the submodules' repositories to the stored Git repository
/// `repository`. `files` is the content of the source snapshot, and `memory` is the pack cache's
/// path, as for [`history::capture`].
pub(super) fn add(
    store: &Store,
    (repository, files): (Digest, &Directory),
    state: &GitState,
    wanted: &History,
    memory: &Path,
) -> Result<Digest, SourceError> {
    let mut all = Vec::new();
    gather(state, "", 1, &mut all);
    if all.is_empty() {
        return Ok(repository);
    }
    let (mut folder, mut list) = (tree::load(store, &repository)?, String::new());
    let file = |text: &str| history::file(store, text.as_bytes());
    let of_each = History { depths: wanted.depths.clone(), ..History::default() };
    for (number, (path, level, state)) in all.into_iter().take(SUBMODULES_MAX).enumerate() {
        let commit = state.head.as_deref().unwrap_or_default();
        list += &format!("{commit} {level} {path}\0");
        let Some(Entry::Directory(files)) = files.get(&path).filter(|_| wanted.submodules) else {
            continue;
        };
        let root = tree::save(store, files)?.root;
        let name = blake3::hash(path.as_bytes()).to_hex();
        let memory = PathBuf::from(format!("{}-{name:.16}", memory.display()));
        let mut own = match history::capture(store, (&root, files), state, &of_each, &memory) {
            Ok(Some(own)) => tree::load(store, &own)?,
            // Skip a submodule that cannot be captured. The checkout reports it, and the other
            // submodules are unaffected.
            Ok(None) | Err(SourceError::Git { .. }) => continue,
            Err(error) => return Err(error),
        };
        // Record the default branch, which `git submodule update --remote` needs.
        if let Some((branch, tip)) = state.top.as_deref().and_then(default_branch) {
            for depth in &wanted.depths {
                let name = depth.name();
                own.insert(
                    &format!("{name}/{DEFAULT_BRANCH_REF}"),
                    file(&format!("ref: {branch}\n"))?,
                )?;
                // A shallow history includes no branches, so add the default branch if it points at
                // the submodule's commit. Otherwise `origin/HEAD` stays dangling until the branch
                // is fetched.
                if depth.commits > 0 && tip.trim_ascii() == commit.as_bytes() {
                    own.insert(&format!("{name}/{branch}"), file(&format!("{commit}\n"))?)?;
                }
            }
        }
        folder.insert(&name_of(number), Entry::Directory(own))?;
    }
    folder.insert(LIST, file(&list)?)?;
    Ok(tree::save(store, &folder)?.root)
}

/// Returns the ref of the remote's default branch, and that branch's commit as printed by Git.
fn default_branch(top: &Path) -> Option<(String, Vec<u8>)> {
    let text = std::fs::read_to_string(GitDirs::of(top).common.join(DEFAULT_BRANCH_REF)).ok()?;
    let branch = text.trim_end().strip_prefix("ref: ");
    let branch = branch.filter(|it| {
        it.starts_with(BRANCHES) && is_ref(it) && !it.starts_with(DEFAULT_BRANCH_REF)
    })?;
    let tip = Git::at(top, top).and_then(|git| git.run("rev-parse", &["--verify", "-q", branch]));
    Some((branch.to_owned(), tip.unwrap_or_default()))
}

fn gather<'a>(
    state: &'a GitState,
    above: &str,
    level: u32,
    all: &mut Vec<(String, u32, &'a GitState)>,
) {
    for (path, inner) in &state.submodules {
        all.push((format!("{above}{path}"), level, inner));
        gather(inner, &format!("{above}{path}/"), level + 1, all);
    }
}

/// Creates repositories for the included submodules, down to the level that `head` requests, and
/// empties the directories of all other submodules. Call it after [`write_git_dir`]. The remote
/// URLs are set later by `git submodule init` and `git submodule sync`.
///
/// Returns the paths of requested submodules whose repositories were not included. This function
/// blocks.
///
/// # Errors
///
/// Same as [`write_git_dir`].
pub fn write_submodule_git_dirs(
    store: &Store,
    repository: &Digest,
    dest: &Dir,
    head: &CheckoutSpec<'_>,
    owner: Option<(u32, u32)>,
) -> Result<Vec<String>, TreeError> {
    let malformed = |why: &str| TreeError::Malformed { digest: *repository, why: why.to_owned() };
    let parts = TreeReader::new(store, FUNCTION).read(repository)?;
    let Some(list) = parts.files.iter().find(|node| node.name == LIST) else {
        return Ok(Vec::new());
    };
    let mut lacking = Vec::new();
    let list = wire_digest(list.digest.as_ref()).ok().filter(|it| it.size <= LIST_BYTES_MAX);
    let list = list.ok_or_else(|| malformed("the submodule list is too long"))?;
    let list = store.get(FUNCTION, &list)?.ok_or(TreeError::Missing(list))?;
    for (number, line) in
        String::from_utf8_lossy(&list).split_terminator('\0').take(SUBMODULES_MAX).enumerate()
    {
        let [commit, level, path] = Vec::from_iter(line.splitn(3, ' '))[..] else {
            return Err(malformed("the submodule list is invalid"));
        };
        // The directory was inside a submodule that has been emptied.
        let Ok(folder) = dest.beneath(Path::new(&*to_os_name(path))) else { continue };
        let own = parts.directories.iter().find(|node| node.name == name_of(number));
        let is_wanted = level.parse().is_ok_and(|level: u32| level <= head.submodules);
        let failed = |source| io_error("empty", folder.path().to_owned(), source);
        match own.filter(|_| is_wanted) {
            Some(own) => {
                let own = wire_digest(own.digest.as_ref()).map_err(|why| malformed(&why))?;
                let head = CheckoutSpec {
                    commit,
                    git_ref: "",
                    pull_request_branch: "",
                    url: "",
                    config: "",
                    is_reused: false,
                    ..*head
                };
                write_git_dir(store, &own, &folder, &head, owner)?;
            }
            // Keep the submodule's `.git` from an earlier checkout. It is still there only if this
            // checkout has `clean: false`.
            None if folder.kind(".git".as_ref()).map_err(failed)?.is_some() => (),
            None => {
                folder.clear().map_err(failed)?;
                lacking.extend(is_wanted.then(|| path.to_owned()));
            }
        }
    }
    Ok(lacking)
}
