//! Updates a checkout of the run's source snapshot from `origin`.
//!
//! On GitHub, a checkout with `ref`, `fetch-depth: 0` or `fetch-tags` gets the remote's state at
//! the time of the step, including what an earlier job pushed. The snapshot was taken when the run
//! was submitted, and may have local work that the remote lacks.
//!
//! # Design
//!
//! - A checkout moves away from the run's commit only if the remote branch has moved since the
//!   submitter last fetched it. Local work is never dropped: the checkout keeps uncommitted
//!   changes, or fails.
//! - A checkout without credentials continues if `origin` cannot be read. Local runs must work
//!   offline, and for private repositories without a token.

use std::time::Duration;

use steading_cas::source::{Depth, Upstream};
use steading_model::FailureClass;

use super::CheckoutProgress;
use super::fetch::{BRANCHES, TAGS};
use super::git::{FETCH_TRIES, Git, exited_with_error};
use crate::actions::fetch::is_permanent_or_auth_error;
use crate::runner::outcome::StepEnd;

/// How long a checkout without credentials waits for `origin` to list its refs.
const ANONYMOUS_WAIT_MAX: Duration = Duration::from_secs(10);

/// Hooks are off because Git would run `reference-transaction` once for every fetched ref.
const FETCH: [&str; 7] = [
    "-c",
    "protocol.version=2",
    "-c",
    "core.hooksPath=/dev/null",
    "fetch",
    "--no-tags",
    "--no-recurse-submodules",
];

const HISTORY_HINT: &str = "to include the history in the run's source, set the checkout inputs in the \
    workflow file itself and start the run from a clone that has that history";

/// The part of the remote's history that a checkout may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Missing {
    /// Only branches. Used if the remote has no tags, because a shallow fetch of tags would then
    /// match no ref and fail.
    Branches,
    /// Branches and tags.
    Refs,
    /// Branches, tags and the ancestors of the run's commit. Git cannot fetch the ancestors if that
    /// commit was never pushed.
    Ancestors,
}

impl Git<'_, '_> {
    /// Updates the checkout from `origin`. Returns the checked-out commit if it differs from the
    /// run's commit.
    pub(super) async fn catch_up(
        &mut self,
        written: &CheckoutProgress,
    ) -> Result<Option<String>, StepEnd> {
        let checkout = self.checkout;
        if written.lacks_history {
            self.fetch_history(Missing::Ancestors).await?;
        }
        let needs_refs = checkout.depth.tags && !written.lacks_history;
        if checkout.has_no_remote || !needs_refs && checkout.follows.is_none() {
            return Ok(None);
        }
        let name = checkout.follows.as_deref().unwrap_or("HEAD");
        let Some(listed) = self.list(name).await? else { return Ok(None) };
        if needs_refs {
            let has_tags = listed.contains("\trefs/tags/");
            self.fetch_history(if has_tags { Missing::Refs } else { Missing::Branches }).await?;
        }
        let commit_of = |name: &str| {
            listed.lines().find_map(|line| line.strip_suffix(name)?.strip_suffix('\t'))
        };
        match commit_of(&format!("{name}^{{}}")).or_else(|| commit_of(name)) {
            Some(tip) if checkout.follows.is_some() => {
                self.follow(name, tip, &written.upstream).await
            }
            _ => Ok(None),
        }
    }

    /// Returns the output of `git ls-remote` for a ref and any requested tags, or `None` if the
    /// checkout continues without `origin`.
    async fn list(&mut self, name: &str) -> Result<Option<String>, StepEnd> {
        const STALE: &str = "cannot read `origin`, so this checkout has the branches and tags of \
            the run's source, without any later pushes; a private repository requires the `token` \
            input or the GITHUB_TOKEN secret";
        let checkout = self.checkout;
        let has_credentials =
            checkout.ssh.is_some() || checkout.origin.is_some() && !checkout.token.is_empty();
        let (peeled, timeout) = (format!("{name}^{{}}"), self.timeout);
        let mut arguments = vec!["ls-remote", "--quiet", "origin", name, &peeled];
        arguments.extend(checkout.depth.tags.then_some("refs/tags/*"));
        let is_bounded = !has_credentials && timeout.is_none_or(|it| it > ANONYMOUS_WAIT_MAX);
        if is_bounded {
            self.timeout = Some(ANONYMOUS_WAIT_MAX);
        }
        let listed = self.capture(&arguments).await;
        self.timeout = timeout;
        let end = match listed {
            Ok(listed) => return Ok(Some(listed)),
            Err(end) => end,
        };
        let lacks_git = end.exit.is_none() && end.class == Some(FailureClass::Config);
        let is_silent = is_bounded && end.exit.is_some_and(|exit| exit.timed_out);
        if !exited_with_error(&end) && !lacks_git && !is_silent {
            return Err(end);
        }
        if has_credentials && !lacks_git && !is_permanent_or_auth_error(&self.last_stderr) {
            return self.capture_with_retries(&arguments).await.map(Some);
        }
        if has_credentials || checkout.has_earlier_jobs {
            self.output.warning(STALE);
        } else {
            self.output.line(&format!("Note: {STALE}"));
        }
        Ok(None)
    }

    /// Replaces the checkout's branches and tags with the remote's, as far as its depth includes
    /// them.
    async fn fetch_history(&mut self, missing: Missing) -> Result<(), StepEnd> {
        let deepens = missing == Missing::Ancestors;
        let Depth { commits, tags } = self.checkout.depth;
        let commit = self.capture(&["rev-parse", "HEAD"]).await?;
        let commit = commit.trim();
        // This maximum depth is equivalent to `--unshallow`.
        let depth = format!("--depth={}", if commits == 0 { i32::MAX as u32 } else { commits });
        let mut arguments = [&FETCH[..], &["--prune"]].concat();
        arguments.extend((deepens || commits > 0 && missing == Missing::Refs).then_some(&*depth));
        arguments.push("origin");
        arguments.extend(deepens.then_some(commit));
        arguments.extend((commits == 0).then_some(BRANCHES));
        arguments.extend(tags.then_some(TAGS));
        let format = "--format=%(refname) %(objectname)";
        let own = self.checkout.source_ref.replacen("refs/heads/", "refs/remotes/origin/", 1);
        let pulled = self
            .checkout
            .synthetic_pr_branch
            .as_ref()
            .map(|it| format!("refs/remotes/origin/{it}"));
        let own = Vec::from_iter([&*own].into_iter().chain(pulled.as_deref()));
        let before = self.capture(&[&["for-each-ref", format, "--"], &own[..]].concat()).await?;
        match deepens {
            true => self.fetch_or_warn(&arguments).await?,
            false => drop(self.capture_with_retries(&arguments).await?),
        }
        // Keep the run's own branch or tag at the run's commit, even if it has moved on the remote.
        let before = before.lines().filter_map(|line| line.split_once(' '));
        for (name, object) in before.filter(|(name, _)| own.contains(name)) {
            let there = ["rev-parse", "--quiet", "--verify", &format!("{name}^{{commit}}")];
            if !self.capture(&there).await.is_ok_and(|it| it.trim() == commit) {
                // This may fail, for example if the remote has a branch `fix/a` and the run's
                // branch is `fix`.
                self.succeeds(&["update-ref", name, object]).await?;
            }
        }
        Ok(())
    }

    /// Fetches missing history. On a farm, retries during an outage and then fails. In a local run,
    /// warns immediately and continues.
    async fn fetch_or_warn(&mut self, arguments: &[&str]) -> Result<(), StepEnd> {
        let insists = self.host.library.is_patient() && !self.checkout.has_no_remote;
        for left in (0..FETCH_TRIES).rev() {
            match self.capture(arguments).await {
                Ok(_) => break,
                Err(end) if !exited_with_error(&end) => return Err(end),
                Err(_) if !insists || is_permanent_or_auth_error(&self.last_stderr) => {
                    self.output.warning(&format!(
                        "the checkout has less history or fewer tags than requested, and git \
                         cannot fetch the rest; {HISTORY_HINT}"
                    ));
                    break;
                }
                Err(end) if left == 0 => {
                    return Err(StepEnd {
                        message: format!("{}; {HISTORY_HINT}", end.message),
                        ..end
                    });
                }
                Err(_) => self.pause().await,
            }
        }
        Ok(())
    }

    /// Checks out the remote's ref `name` if it has moved, and returns the new commit. `tip` is the
    /// ref's current commit on the remote.
    async fn follow(
        &mut self,
        name: &str,
        tip: &str,
        upstream: &Upstream,
    ) -> Result<Option<String>, StepEnd> {
        let commit = self.capture(&["rev-parse", "HEAD"]).await?.trim().to_owned();
        let last_seen = match upstream {
            Upstream::Forge => Some(&*commit),
            Upstream::Tracked(tracked) => Some(&**tracked),
            Upstream::Unknown => None,
        };
        if [Some(&*commit), last_seen, self.checkout.pull_head.as_deref()].contains(&Some(tip)) {
            return Ok(None);
        }
        // For an unpushed commit, fetch without a depth limit to find out whether the tip contains
        // the commit.
        let (is_pushed, commits) = (last_seen == Some(&*commit), self.checkout.depth.commits);
        let depth = format!("--depth={commits}");
        let mut arguments = FETCH.to_vec();
        arguments.extend((is_pushed && commits > 0).then_some(&*depth));
        self.capture_with_retries(&[&arguments[..], &["--refmap=", "origin", name]].concat())
            .await?;
        let tip = self.capture(&["rev-parse", "FETCH_HEAD^{commit}"]).await?.trim().to_owned();
        let conflict = |work: &str| {
            StepEnd::failure(format!(
                "actions/checkout: `{name}` has new commits on `origin` that cannot be combined \
                 with the run's {work}; run `git pull` to include them, or `git fetch` to run \
                 without them"
            ))
        };
        if !is_pushed && !self.succeeds(&["merge-base", "--is-ancestor", &commit, &tip]).await? {
            if self.succeeds(&["merge-base", "--is-ancestor", &tip, &commit]).await? {
                return Ok(None);
            }
            if last_seen.is_some() {
                return Err(conflict("unpushed commits"));
            }
            self.output.warning(&format!(
                "keeping the run's commit, which `{name}` on `origin` does not contain"
            ));
            return Ok(None);
        }
        let (branch, is_from_forge) =
            (name.strip_prefix("refs/heads/"), *upstream == Upstream::Forge);
        let mut switch = vec!["checkout", "--quiet"];
        switch.extend(is_from_forge.then_some("--force"));
        switch.extend(branch.map_or_else(|| vec!["--detach"], |branch| vec!["-B", branch]));
        switch.push(&tip);
        if !self.succeeds(&switch).await? {
            return Err(conflict("uncommitted changes"));
        }
        let local = name.replacen("refs/heads/", "refs/remotes/origin/", 1);
        self.capture(&["-c", "core.hooksPath=/dev/null", "update-ref", &local, "FETCH_HEAD"])
            .await?;
        let moved =
            format!("`{name}` has moved on `origin`: checked out {tip} instead of {commit}");
        if is_from_forge {
            self.output.line(&moved)
        } else {
            self.output.warning(&moved)
        }
        Ok(Some(tip))
    }

    /// Runs Git and returns whether it exited with 0. Returns an error if Git did not run to
    /// completion.
    async fn succeeds(&mut self, arguments: &[&str]) -> Result<bool, StepEnd> {
        match self.capture(arguments).await {
            Err(end) if !exited_with_error(&end) => Err(end),
            ended => Ok(ended.is_ok()),
        }
    }
}
