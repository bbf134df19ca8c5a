//! The source fetch job, which fetches the commit of a push or pull request from the Git server and
//! stores it as a source snapshot. No hook, submodule, filter or step of the repository runs.
//!
//! # Design
//!
//! - The job checks the commit out and takes the same snapshot as `stead submit`, so both produce
//!   the same cache keys. The checkout runs as the slot's user, after a check of the commit's total
//!   file size.
//! - Commits from forks are also fetched on trusted agents, because agents for untrusted runs must
//!   never see the Git server's token.
//! - Every job makes a fresh shallow fetch, over HTTP(S) only. The repository is not kept between
//!   jobs, because a later job in the same slot could modify it.

mod git;
mod workflows;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use steading_base::{blocking, now_ms};
use steading_cas::source::{self, Depth, Files, History};
use steading_cas::tree::ENTRIES_MAX;
use steading_model::limits::truncate_utf8;
use steading_model::{Conclusion, Digest, FailureClass};
use steading_proto::v1;
use steading_workflow::job::import_spec::{
    DiffBase, ImportSpec, Imported, NO_MERGE, OUTPUT, TOKEN,
};

use super::Agent;
use super::leases::HeldLease;
use super::offered_job::Job;
use crate::actions::fetch::DefaultSources;
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::logs::JobLogs;
use crate::runner::JobEnd;
use git::{FetchError, Git};

/// Maximum total size of a commit's files, in bytes.
const FILES_BYTES_MAX: u64 = 2 << 30;

/// Size limits in bytes for the list of changed paths and for the commit message.
const CHANGED_BYTES_MAX: usize = 1 << 20;
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The fetch depths tried in turn when searching for a merge base.
const MERGE_BASE_DEPTHS: [&str; 2] = ["--depth=64", "--depth=4096"];

/// Number of attempts to fetch a pull request's merge commit, and the delay between them. GitHub
/// creates that commit some time after it sends the webhook.
const MERGE_TRIES: u32 = 8;
const MERGE_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct SourceFetch<'a> {
    pub(super) agent: &'a Agent,
    pub(super) held: &'a HeldLease,
    pub(super) job: &'a Job,
    pub(super) spec: &'a ImportSpec,
    pub(super) workspace: &'a Workspace,
    pub(super) logs: &'a JobLogs,
}

impl SourceFetch<'_> {
    /// Runs the fetch as the only step of its job.
    pub(super) async fn run(
        self,
        supervisor: &mut Supervisor,
        environment: BTreeMap<String, String>,
    ) -> JobEnd {
        let Self { agent, held, job, spec, workspace, logs } = self;
        let (name, started_ms) = (format!("Fetch {}", spec.git_ref), now_ms());
        let status = v1::step_progress::Status::Running.into();
        let running = v1::StepProgress { name, status, started_ms, ..Default::default() };
        agent.report_step(held, running.clone());
        let (token, cancel) =
            (job.secrets.get(TOKEN).map_or("", String::as_str), held.signals.cancel.child_token());
        let mut git = Git {
            supervisor,
            env: git::environment(environment, &spec.url, token),
            dir: workspace.step_paths().workspace.clone(),
            user: workspace.user(),
            until: Instant::now() + Duration::from_millis(job.spec.timeout_ms),
            cancel: &cancel,
            logs,
        };
        let stopped = async {
            held.signals.stop.cancelled().await;
            cancel.cancel();
            std::future::pending().await
        };
        let imported = tokio::select! {
            imported = self.fetch_and_snapshot(&mut git) => imported,
            never = stopped => never,
        };
        let mut end = JobEnd::empty();
        match imported {
            Ok(imported) => {
                end.result
                    .outputs
                    .insert(OUTPUT.to_owned(), serde_json::json!(imported).to_string());
            }
            Err(FetchError(class, message)) => {
                logs.append(0, format!("##[error]{message}\n").as_bytes());
                end.conclusion = if class == FailureClass::Cancelled {
                    Conclusion::Cancelled
                } else {
                    Conclusion::Failure
                };
                end.lost = class == FailureClass::AgentLost || held.revoked.is_cancelled();
                (end.class, end.message) = (Some(class), message);
            }
        }
        end.counts.executed = 1;
        end.result.steps.push(end.interrupted_step_result(&running));
        end
    }

    async fn fetch_and_snapshot(&self, git: &mut Git<'_>) -> Result<Imported, FetchError> {
        let spec = self.spec;
        let is_sha256 = spec.wanted.len() == 64 && !spec.wanted.contains('/');
        let format = if is_sha256 { "--object-format=sha256" } else { "--object-format=sha1" };
        git.bytes(&["init", "--quiet", "--template=", format]).await?;
        git.bytes(&["config", "remote.origin.url", &spec.url]).await?;
        let commit = self.fetch(git).await?;
        check_size(&git.bytes(&["ls-tree", "-r", "-l", "-z", &commit]).await?)?;
        git.bytes(&["checkout", "--quiet", "--force", "--detach", &commit]).await?;
        let said = if spec.merges.is_empty() { &commit } else { &spec.merges };
        let said = git.text(&["log", "-1", "--format=%ae%x00%B", said]).await?;
        let (author, message) = said.split_once('\0').unwrap_or_default();

        let (root, sources) =
            (self.workspace.open().map_err(retryable)?, self.agent.config.actions.sources.clone());
        let defaults = DefaultSources::of_job(&self.job.spec);
        let found = blocking(move || workflows::read(&root, &sources, &defaults)).await;
        let found = found.map_err(retryable)?.map_err(|why| FetchError(FailureClass::User, why))?;
        let mut imported = Imported {
            message: truncate_utf8(message, MESSAGE_BYTES_MAX).to_owned(),
            author: truncate_utf8(author, steading_model::limits::NAME_BYTES_MAX).to_owned(),
            commit,
            workflows: found.paths,
            texts: found.texts,
            ..Imported::default()
        };
        if found.has_path_filter {
            imported.changed = self.changed(git, &imported.commit).await?;
        }
        if !imported.workflows.is_empty() {
            let depths = Vec::from_iter(found.depths);
            self.fetch_history(git, &imported.commit, &depths).await?;
            self.store(&mut imported, depths).await?;
        }
        Ok(imported)
    }

    /// Fetches the requested commit, and returns its ID.
    async fn fetch(&self, git: &mut Git<'_>) -> Result<String, FetchError> {
        let ImportSpec { wanted, merges, .. } = self.spec;
        if merges.is_empty() {
            git.fetch(&["--depth=1"], &[wanted]).await?;
            return git.text(&["rev-parse", "--verify", "FETCH_HEAD^{commit}"]).await;
        }
        for _ in 0..MERGE_TRIES {
            let parents = match git.fetch(&["--depth=2"], &[wanted]).await {
                Ok(()) => git.text(&["rev-list", "--parents", "-1", "FETCH_HEAD"]).await?,
                Err(FetchError(_, why)) if why.contains("couldn't find remote ref") => {
                    String::new()
                }
                Err(stopped) => return Err(stopped),
            };
            // Accept only a merge of the event's head commit. A later commit on the pull request
            // has not been approved.
            if let [merge, first, second] = parents.split(' ').collect::<Vec<_>>()[..]
                && second == merges
                && self.is_base(git, first).await?
            {
                return Ok(merge.to_owned());
            }
            git.cancel.run_until_cancelled(tokio::time::sleep(MERGE_PAUSE)).await;
        }
        Err(FetchError(FailureClass::User, format!("{NO_MERGE} with its base")))
    }

    /// Whether `commit` is the tip of the pull request's base branch.
    async fn is_base(&self, git: &mut Git<'_>, commit: &str) -> Result<bool, FetchError> {
        let ImportSpec { moved_onto, changed, .. } = self.spec;
        match changed {
            DiffBase::Beside(base) if !moved_onto.is_empty() && moved_onto != commit => {
                let listed = git.text(&["ls-remote", "origin", base]).await?;
                Ok(listed.lines().any(|line| line.split_once('\t') == Some((commit, base))))
            }
            _ => Ok(true),
        }
    }

    async fn changed(
        &self,
        git: &mut Git<'_>,
        commit: &str,
    ) -> Result<Option<Vec<String>>, FetchError> {
        let ImportSpec { merges, changed, first, merged, .. } = self.spec;
        let until = if merged.is_empty() { commit } else { merged };
        let since = match changed {
            _ if !merges.is_empty() => Some(format!("{commit}^1")),
            _ if !first.is_empty() => {
                unless_gone(git.fetch(&["--depth=2"], &[first]).await)?;
                git.text(&["rev-parse", "--verify", "--quiet", &format!("{first}^")]).await.ok()
            }
            DiffBase::Unknown => None,
            DiffBase::Since(base) if !merged.is_empty() => {
                merge_base(git, base, merged).await?.filter(|it| it != merged)
            }
            // After a force push, the previous commit may no longer exist.
            DiffBase::Since(before) => {
                unless_gone(git.fetch(&["--depth=1"], &[before]).await)?.map(|()| before.clone())
            }
            // If the pull request has been merged in the meantime, its diff would be empty. Report
            // the changes as unknown instead.
            DiffBase::Beside(branch) => merge_base(git, branch, commit)
                .await?
                .filter(|it| it != commit || !self.spec.git_ref.starts_with("refs/pull/")),
        };
        let Some(since) = since else { return Ok(None) };
        let names = git
            .bytes(&["diff-tree", "-r", "-z", "--name-only", "--no-renames", &since, until])
            .await?;
        let paths =
            || String::from_utf8_lossy(&names).split_terminator('\0').map(str::to_owned).collect();
        Ok((names.len() <= CHANGED_BYTES_MAX).then(paths))
    }

    /// Fetches as much history as any workflow's checkouts need.
    async fn fetch_history(
        &self,
        git: &mut Git<'_>,
        commit: &str,
        depths: &[Depth],
    ) -> Result<(), FetchError> {
        const TAGS: &str = "+refs/tags/*:refs/tags/*";
        if depths.iter().any(|depth| depth.commits == 0) {
            // This depth is equivalent to `--unshallow`, but also works in a complete repository.
            return git
                .fetch(
                    &["--depth=2147483647"],
                    &["+refs/heads/*:refs/remotes/origin/*", TAGS, commit],
                )
                .await;
        }
        let Some(most) = depths.iter().map(|depth| depth.commits).max() else { return Ok(()) };
        let (depth, git_ref) = (format!("--depth={most}"), &self.spec.git_ref);
        if depths.iter().any(|depth| depth.tags) {
            git.fetch(&[&depth], &[TAGS, commit]).await?;
        } else if git_ref.starts_with("refs/tags/") {
            unless_gone(git.fetch(&[&depth], &[&format!("+{git_ref}:{git_ref}"), commit]).await)?;
        } else if most > 1 {
            git.fetch(&[&depth], &[commit]).await?;
        }
        Ok(())
    }

    /// Uploads the snapshot and records it as artifacts. The artifacts protect it from garbage
    /// collection until the runs that the event triggers refer to it.
    async fn store(&self, imported: &mut Imported, depths: Vec<Depth>) -> Result<(), FetchError> {
        let (blobs, folder) = (self.job.blobs.pinning(), self.workspace.dir());
        let store =
            blobs.local().cloned().ok_or_else(|| retryable("the agent has no local blob store"))?;
        let history = History {
            submodules: false,
            is_from_forge: true,
            remote: None,
            depths,
            commit: Some(imported.commit.clone()),
            git_ref: Some(self.spec.git_ref.clone()),
        };
        let take = move || {
            let memos = tempfile::tempdir()?;
            let files = Files::list(&folder, &history)?;
            anyhow::Ok(source::snapshot_with(&store, files, &memos.path().join("memo"), &history)?)
        };
        let source = blocking(take)
            .await
            .map_err(retryable)?
            .map_err(|error| retryable(format!("{error:#}")))?;
        if let Some(why) = source.no_history_reason {
            return Err(retryable(format!("cannot capture the commit's Git history: {why}")));
        }
        for (name, root) in [("source", Some(source.root)), ("git", source.repository)] {
            let Some(root) = root else { continue };
            blobs.upload_tree(&root).await.map_err(retryable)?;
            let (name, root_digest, files, bytes) =
                (name.to_owned(), root.to_string(), source.files, source.bytes);
            let artifact = Some(v1::Artifact { name, root_digest, files, bytes });
            let request = v1::RecordArtifactRequest {
                lease: Some(self.held.lease),
                artifact,
                overwrite: Some(true),
            };
            let recorded = self
                .agent
                .agents
                .call(&request, async |mut it, request| it.record_artifact(request).await);
            recorded.await.map_err(|status| retryable(status.message()))?;
        }
        imported.source = source.root.to_string();
        imported.git = source.repository.as_ref().map(Digest::to_string).unwrap_or_default();
        Ok(())
    }
}

/// Returns the merge base of `base` and `head`, fetching more history as necessary.
async fn merge_base(
    git: &mut Git<'_>,
    base: &str,
    head: &str,
) -> Result<Option<String>, FetchError> {
    for depth in MERGE_BASE_DEPTHS {
        let fetched = git.fetch(&[depth], &[&format!("+{base}:refs/beside"), head]).await;
        if unless_gone(fetched)?.is_some()
            && let Ok(found) = git.text(&["merge-base", "refs/beside", head]).await
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Checks a commit's size before checkout, because a few Git objects can expand to any number of
/// files. `listed` is the output of `git ls-tree -l -z`.
fn check_size(listed: &[u8]) -> Result<(), FetchError> {
    let (mut files, mut bytes) = (0_usize, 0_u64);
    for line in listed.split(|byte| *byte == 0) {
        let size = line
            .split(|byte| *byte == b'\t')
            .next()
            .and_then(|head| head.rsplit(|byte| *byte == b' ').next());
        let size = size.and_then(|size| std::str::from_utf8(size).ok()?.parse().ok());
        (files, bytes) = (files + 1, bytes.saturating_add(size.unwrap_or(0)));
    }
    match files <= ENTRIES_MAX && bytes <= FILES_BYTES_MAX {
        true => Ok(()),
        false => Err(FetchError(
            FailureClass::User,
            format!(
                "the commit is too large: {} MiB in {files} files; the limits are 2 GiB and \
                 {ENTRIES_MAX} files",
                bytes >> 20
            ),
        )),
    }
}

/// Maps a permanent fetch error, such as a missing ref, to `None`.
fn unless_gone<T>(fetched: Result<T, FetchError>) -> Result<Option<T>, FetchError> {
    match fetched {
        Err(FetchError(FailureClass::User, _)) => Ok(None),
        other => other.map(Some),
    }
}

fn retryable(why: impl ToString) -> FetchError {
    FetchError(FailureClass::Config, why.to_string())
}
