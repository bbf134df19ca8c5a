//! How a snapshot of a user's clone differs from the remote, and the Git settings that keep those
//! differences from causing harm in a job.
//!
//! # Design
//!
//! - A checkout whose files differ from a fresh clone's cannot push, because any commit that a step
//!   makes could publish them. The setting is `pushInsteadOf`, which applies to every remote and
//!   URL. A `pre-push` hook would be skipped by `--no-verify` and `core.hooksPath`, and would make
//!   `git lfs install` fail.
//! - A job sees unpushed commits as if they had been pushed: `origin/BRANCH` is at the run's commit.
//!   A fetch would move that ref back, and a step that compares branches would then find no changes.
//!   No refspec prevents this, so a `reference-transaction` hook restores the ref.
//! - `git pull --rebase` must keep the unpushed commits. Git looks up the earlier positions of
//!   `origin/BRANCH` in that ref's reflog. If a commit was once on `origin/BRANCH` and is missing
//!   from the remote, Git assumes that a force push removed it, and drops it from the rebase. Our
//!   unpushed commits would look exactly like that. We therefore write the reflog ourselves and
//!   leave them out of it. The reflog cannot be empty, because Git then uses the ref's current
//!   position. See "Discussion on fork-point mode" in `git help merge-base`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::git_dir_writer::quoted;
use super::git_index::Filtered;

/// Name of the file that holds the encoded [`LocalWork`] in the snapshot's stored repository.
pub(super) const LOCAL_WORK_FILE: &str = "local";

/// The Git hook that keeps `origin/BRANCH` at an unpushed commit. The hook reads its settings from
/// [`PIN_SECTION`].
pub(super) const PIN_HOOK: &str = include_str!("keep-unpushed.sh");
pub(super) const PIN_SECTION: &str = "[steading]";

/// Start of the Git configuration section that blocks pushes by rewriting their URL. The URL spells
/// out the reason, because Git prints the URL in its error message.
pub(super) const REFUSAL_SECTION: &str = "[url \"/push-refused-because-the-checkout-has-";

/// Content of [`LOCAL_WORK_FILE`] for a commit that was fetched from the forge.
const FROM_FORGE: &str = "forge\n";

/// How a user's clone differs from its remote.
#[derive(Debug, Default)]
pub(super) struct LocalWork {
    /// The files differ from the run's commit.
    pub(super) is_dirty: bool,
    /// No branch of the remote contains the run's commit.
    pub(super) is_unpushed: bool,
    /// The commits on the remote that the user's unpushed work is built on. There is usually one,
    /// but there can be more if the unpushed work includes a merge.
    pub(super) fork_points: BTreeSet<String>,
    pub(super) filtered: Filtered,
    /// The remote's branches and their commits, as of the clone's last fetch.
    pub(super) tracked: BTreeMap<String, String>,
}

/// The position of the run's branch on the remote, as recorded in the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// The run's commit itself came from the forge.
    Forge,
    /// The user's clone last saw the branch at this commit.
    Tracked(String),
    /// The user's clone does not track the branch.
    Unknown,
}

/// Why a checkout cannot push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushRefusal {
    Uncommitted,
    /// A filter such as git-crypt has decoded files, and the job's Git cannot encode them again.
    Filtered,
    /// The checkout has the content of Git LFS files, but lacks the filter that converts them to
    /// pointers.
    LargeFiles,
}

impl LocalWork {
    /// Encodes the content of [`LOCAL_WORK_FILE`]. `None` represents a commit that was fetched from
    /// the forge.
    pub(super) fn encode(local: Option<&Self>) -> String {
        let Some(local) = local else { return FROM_FORGE.to_owned() };
        let mut text = String::from(if local.is_dirty { "dirty\n" } else { "" });
        text += if local.is_unpushed { "unpushed\n" } else { "" };
        text += match local.filtered {
            Filtered::No => "",
            Filtered::Lfs => "lfs\n",
            Filtered::Other => "filtered\n",
        };
        for commit in &local.fork_points {
            let _ = writeln!(text, "base {commit}");
        }
        for (branch, commit) in &local.tracked {
            let _ = writeln!(text, "{commit} {branch}");
        }
        text
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut local = (text != FROM_FORGE).then(Self::default)?;
        for line in text.lines() {
            match line {
                "dirty" => local.is_dirty = true,
                "unpushed" => local.is_unpushed = true,
                "lfs" => local.filtered = Filtered::Lfs,
                "filtered" => local.filtered = Filtered::Other,
                _ => match line.split_once(' ') {
                    Some(("base", commit)) => drop(local.fork_points.insert(commit.to_owned())),
                    Some((commit, name)) => drop(local.tracked.insert(name.into(), commit.into())),
                    None => (),
                },
            }
        }
        Some(local)
    }

    pub(super) fn upstream(&self, branch: &str) -> Upstream {
        self.tracked.get(branch).cloned().map_or(Upstream::Unknown, Upstream::Tracked)
    }

    pub(super) fn push_refusal(&self, has_lfs_filter: bool) -> Option<PushRefusal> {
        match self.filtered {
            _ if self.is_dirty => Some(PushRefusal::Uncommitted),
            Filtered::Other => Some(PushRefusal::Filtered),
            Filtered::Lfs if !has_lfs_filter => Some(PushRefusal::LargeFiles),
            Filtered::Lfs | Filtered::No => None,
        }
    }

    /// Returns the Git configuration for [`PIN_HOOK`], if the run's `commit` on `branch` has not
    /// been pushed.
    pub(super) fn pin(&self, branch: &str, commit: &str) -> Option<String> {
        let pushed = self.tracked.get(branch).map_or("", String::as_str);
        (!branch.is_empty() && self.is_unpushed).then(|| {
            let value = quoted(&format!("refs/remotes/origin/{branch} {commit} {pushed}"));
            format!("{PIN_SECTION}\n\tunpushed = {value}\n")
        })
    }

    /// Returns the content of the reflog for `origin/BRANCH`. The reflog shows `git pull --rebase`
    /// where the unpushed commits begin, so that the rebase keeps them.
    pub(super) fn reflog(&self) -> String {
        self.fork_points
            .iter()
            .map(|commit| format!("{commit} {commit} Steading <> 1 +0000\tpushed\n"))
            .collect()
    }
}

impl PushRefusal {
    /// The reason and the remedy, for the job's log.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Uncommitted => {
                "the run's source has uncommitted changes or untracked files; commit, stash or \
                 ignore them"
            }
            Self::Filtered => {
                "the run's source has files that a Git filter such as git-crypt has decoded; \
                 start the run from a clone without that filter"
            }
            Self::LargeFiles => "the run's source has Git LFS files; set `lfs: true`",
        }
    }

    /// Returns Git configuration that redirects every push to a nonexistent path.
    pub(super) fn settings(self) -> String {
        let reason = match self {
            Self::Uncommitted => "uncommitted-changes",
            Self::Filtered => "decrypted-or-filtered-files",
            Self::LargeFiles => "lfs-files-without-lfs-true",
        };
        format!("{REFUSAL_SECTION}{reason}/\"]\n\tpushInsteadOf = \"\"\n")
    }
}
