//! Fetches an event's commit from the forge. An agent does this in a dedicated job, called the
//! source fetch.
//!
//! The job is the only job of a separate run, so it has the usual leases, logs and cancellation.
//!
//! # Design
//!
//! - A failed fetch is retried only once the leader itself can reach the forge's Git server. Until
//!   then the event waits without using up a fetch attempt, as the event also does when the forge's
//!   API is down.
//! - If GitHub has no merge commit for a pull request, the leader asks the API for the reason. That
//!   request also makes GitHub start computing the merge.
//! - If a pull request's base branch has changed since its commit was last tested, the job checks
//!   that the merge commit's first parent is the new base. For other pull requests the comparison
//!   would be unreliable, because the payload's `base.sha` is often older than the merge.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use steading_base::{blocking, now_ms};
use steading_core::{
    About, Event, EventEnd, EventKey, NewEvent, NewJob, NewRun, Progress, Proposal, Request, State,
    Tenancy, Workflow,
};
use steading_model::limits::{PRIORITY_MAX, WORKFLOWS_MAX};
use steading_model::{
    Conclusion, DigestFunction, FailureClass, Principal, ProjectId, RunId, Trust,
};
use steading_proto::forge::ForgeError;
use steading_workflow::job::import_spec::{DiffBase, ImportSpec, NO_MERGE, OUTPUT, TOKEN};
use steading_workflow::job::{DIALECT, IMPORT_LABEL, JobSpec};

use super::forge_client::RepositoryInfo;
use super::payload::{is_commit, is_null_commit, reports_base_change, text};
use super::{Events, REPOSITORY_CACHE_TTL, RepositoryLink, event_of};
use crate::runs::intake::documents::unless_gone;
use crate::runs::intake::submission::Submission;

/// The key of the source fetch job, and the suffix of its run's request ID.
pub(super) const KEY: &str = "import";

/// Placeholder workflow for the run's submission. The job's specification is built directly, not
/// planned from this text.
const PIPELINE: &str = "on: push\njobs: {import: {runs-on: self-hosted, steps: [run: ':']}}\n";

/// JSON pointer to a pull request's base branch in a payload.
pub(super) const BASE: &str = "/pull_request/base/ref";

const IMPORT_MS_MAX: u64 = 15 * 60_000;

/// Maximum number of fetch attempts when the leader can reach the forge but the agent's Git cannot.
/// The delay after attempt N is N² seconds.
const IMPORTS_MAX: u32 = 6;

/// How long an event waits for the forge or for queue space before it fails, in milliseconds.
const WAIT_MS_MAX: u64 = 86_400_000;

/// Whether the leader can advance the event now, provided that it is the oldest open event of its
/// ref.
pub(super) fn is_ready(state: &State, event: &Event) -> bool {
    match event.progress {
        Progress::Waits => true,
        Progress::Imports { run } => state.run(run).is_none_or(|it| {
            let pause_ms = if is_retryable_failure(state, event, run) {
                1_000 * u64::from(event.imports).pow(2)
            } else {
                0
            };
            it.has_ended() && (pause_ms == 0 || now_ms().abs_diff(it.finished.as_ms()) >= pause_ms)
        }),
        Progress::Asks | Progress::Done | Progress::Failed => false,
    }
}

/// Whether the source fetch failed in a way that another attempt could fix, and attempts remain.
fn is_retryable_failure(state: &State, event: &Event, run: RunId) -> bool {
    let outcome = state.jobs_of(run).next().and_then(|job| job.outcome());
    let failed = outcome.filter(|it| it.conclusion == Conclusion::Failure);
    event.imports < IMPORTS_MAX && failed.is_some_and(|it| it.class != Some(FailureClass::User))
}

impl Events {
    /// Advances the event by one step: starts its source fetch, or starts its runs and ends the
    /// event.
    pub(super) async fn advance(&self, key: EventKey) -> anyhow::Result<()> {
        let state = self.replica.view_after_barrier().await?;
        let Some(event) = state.event(key).filter(|it| is_ready(&state, it)) else { return Ok(()) };
        let after = if let Progress::Imports { run } = event.progress { Some(run) } else { None };
        let of = (key, &*event.definition);
        // If the payload is lost, the activity is the only sign that the pull request's base branch
        // changed: such a change is recorded as `reopened`.
        let mut is_moved = of.1.activity == "reopened";
        let stepped = async {
            let payload = match self.payload_of(key.0, event).await? {
                Ok(payload) => payload,
                Err(lost) => return Ok(Some(failure(lost))),
            };
            is_moved = self.base_has_changed(&state, of, &payload).await?;
            self.step(&state, (key, after), event, (payload, is_moved)).await
        };
        let mut end = match stepped.await {
            Ok(None) => return Ok(()),
            Ok(Some(end)) => end,
            Err(error) => {
                // Keep waiting on all errors except 404. Once a rejected token is replaced, the
                // waiting events continue.
                let is_gone = error.downcast_ref().and_then(ForgeError::status) == Some(404);
                if !is_gone && now_ms().saturating_sub(event.since.as_ms()) < WAIT_MS_MAX {
                    return Err(error);
                }
                failure(format!("{error:#}"))
            }
        };
        if is_moved && !end.failure.is_empty() {
            fail_stale_statuses(&state, of, &mut end);
        }
        self.replica.propose(Proposal::EndEvent { event: key, after, end: Arc::new(end) }).await?;
        Ok(())
    }

    /// Reads the event's payload. The inner error means that the payload is permanently lost.
    pub(super) async fn payload_of(
        &self,
        project: ProjectId,
        event: &Event,
    ) -> anyhow::Result<Result<Value, String>> {
        let (documents, digest) = (self.documents.of(project.into()), event.definition.payload);
        Ok(match blocking(move || documents.read("payload", &digest)).await? {
            Err(error) if !error.is_transient() => Err(error.to_string()),
            read => Ok(serde_json::from_slice(&read?)?),
        })
    }

    /// The base branch of a pull request event. An event recorded before feature level 14 has the
    /// base only in its payload, so the result is `None` once the garbage collector has deleted
    /// that payload.
    pub(super) async fn base_of(
        &self,
        project: ProjectId,
        event: &Event,
    ) -> anyhow::Result<Option<String>> {
        let base = &event.definition.head_update.base;
        if !base.is_empty() {
            return Ok(Some(base.clone()));
        }
        Ok(self.payload_of(project, event).await?.ok().map(|it| text(&it, BASE).to_owned()))
    }

    /// Whether a pull request's base branch has changed since its commit was last tested. This
    /// works even if the event that reported the change failed or was lost. An unknown base counts
    /// as changed.
    async fn base_has_changed(
        &self,
        state: &State,
        of: (EventKey, &NewEvent),
        payload: &Value,
    ) -> anyhow::Result<bool> {
        let (project, number) = of.0;
        let is_reported = reports_base_change(payload);
        if is_reported || payload["pull_request"]["state"] != "open" {
            return Ok(is_reported);
        }
        let earlier = || events_of_same_commit(state, of).filter(|it| it.0 < number).map(|it| it.1);
        let tested = earlier().filter(|it| workflow_files_run(state, it).next().is_some()).last();
        let Some(tested) = tested.or_else(|| earlier().next()) else { return Ok(false) };
        Ok(self.base_of(project, tested).await?.as_deref() != Some(text(payload, BASE)))
    }

    /// Returns the event's final outcome, or `None` if a job was started to fetch its commit.
    async fn step(
        &self,
        state: &State,
        (key, after): (EventKey, Option<RunId>),
        event: &Event,
        (payload, is_moved): (Value, bool),
    ) -> anyhow::Result<Option<EventEnd>> {
        let link = self.link(&event.definition.repository)?;
        let job = after
            .filter(|run| !is_retryable_failure(state, event, *run))
            .and_then(|run| state.jobs_of(run).next());
        let mut outcome = job.and_then(|job| job.outcome());
        let has_failed = outcome.is_some_and(|it| it.message.starts_with(NO_MERGE));
        let is_stale = outcome.is_none() && state.is_event_superseded(&event.definition);
        if is_merge(&event.definition) && (has_failed || is_stale) {
            if let Some(end) = self.why_no_merge(&link, event, &payload).await? {
                return Ok(Some(end));
            }
            // The forge has not computed the merge commit yet, so fetch again if attempts remain.
            outcome = outcome.filter(|_| event.imports >= IMPORTS_MAX);
        }
        let Some(outcome) = outcome else {
            return self.import(&link, (key, after), &event.definition, (&payload, is_moved)).await;
        };
        let Some(result) = outcome.result.filter(|_| outcome.conclusion == Conclusion::Success)
        else {
            return Ok(Some(failure(format!("cannot fetch the commit: {}", outcome.message))));
        };
        let documents = self.documents.of(key.0.into());
        let read = unless_gone(blocking(move || documents.result(&result)).await?)?;
        match read.and_then(|it| serde_json::from_str(it.outputs.get(OUTPUT)?).ok()) {
            Some(imported) => self
                .start(&link, (key, &event.definition), (payload, is_moved), imported)
                .await
                .map(Some),
            None => Ok(Some(failure("the result of the source fetch job was lost".to_owned()))),
        }
    }

    /// Queries the forge for why a pull request has no merge commit. Returns `None` if the forge
    /// may still create one; the query itself starts that computation.
    async fn why_no_merge(
        &self,
        link: &RepositoryLink,
        row: &Event,
        payload: &Value,
    ) -> anyhow::Result<Option<EventEnd>> {
        let (found, event) =
            (self.repository_info(link, REPOSITORY_CACHE_TTL).await?, &row.definition);
        let pull = link.api.pull(&found, event.pull).await?;
        // If a pending commit status was already posted, fail the event. Ending the event without a
        // failure would turn that status into a success.
        let note = |why: &str| match row.has_status {
            true => failure(why.to_owned()),
            false => EventEnd { notes: vec![why.to_owned()], ..EventEnd::default() },
        };
        Ok(if pull["state"] != "open" {
            Some(note("the pull request was closed before its workflows ran"))
        } else if pull["head"]["sha"] != *event.commit {
            Some(note("superseded by a newer commit"))
        } else if pull["base"]["ref"] != payload["pull_request"]["base"]["ref"] {
            Some(note("the pull request's base branch has changed"))
        } else {
            let why = "the pull request has merge conflicts: push a fix, or run `stead approve` \
                 for this event once they are resolved";
            (pull["mergeable"] == false).then(|| failure(why.to_owned()))
        })
    }

    async fn import(
        &self,
        link: &RepositoryLink,
        (key, after): (EventKey, Option<RunId>),
        event: &NewEvent,
        (payload, is_moved): (&Value, bool),
    ) -> anyhow::Result<Option<EventEnd>> {
        // Bypass the cache, because someone else may have taken the old name of a renamed
        // repository.
        let found = self.repository_info(link, Duration::ZERO).await?;
        if after.is_some() {
            // While the forge's Git server is down or rejects the token, the event waits without
            // using up a fetch attempt.
            link.api.refs(&found).await.context("cannot fetch the commit")?;
        }
        let mut wanted = wanted(event, payload, &found);
        let has_failed_before = |(_, it): (u64, &Event)| {
            let NewEvent { repository, head_update: moved, .. } = &*it.definition;
            (repository, &moved.head, &moved.after)
                == (&event.repository, &event.head_update.head, &event.head_update.before)
                && it.progress == Progress::Failed
        };
        if event.kind == "push" && self.replica.view().events_of(key.0).any(has_failed_before) {
            // The previous push failed before its workflows ran, so its changes were never tested.
            // Treat the changed files as unknown, so that path filters skip no workflow.
            wanted.changed = DiffBase::Unknown;
        }
        if is_moved && is_merge(event) {
            text(payload, "/pull_request/base/sha").clone_into(&mut wanted.moved_onto);
        }
        if event.commit.is_empty() {
            // Resolve the exact ref name here. Given `refs/tags/v1`, Git would also match a branch
            // with that name.
            let Some(commit) = link.api.refs(&found).await?.remove(&event.git_ref) else {
                return Ok(Some(failure(format!("{} has no ref `{}`", found.name, event.git_ref))));
            };
            // The ref may already include later pushes, whose events are still queued. Those events
            // run after this one, so use the commit from before the first of them.
            let state = self.replica.view();
            let mut later = state
                .events_of(key.0)
                .filter(|it| it.0 > key.1 && it.1.is_open())
                .map(|it| &it.1.definition);
            let next = later.find(|it| {
                (&it.repository, &it.head_update.head) == (&event.repository, &event.git_ref)
            });
            wanted.wanted = next
                .map(|it| it.head_update.before.clone())
                .filter(|it| is_commit(it))
                .unwrap_or(commit);
        }
        let nothing = steading_cas::hash::digest_of(DigestFunction::Blake3, b"").to_string();
        let spec = JobSpec {
            dialect: DIALECT.to_owned(),
            key: KEY.to_owned(),
            name: KEY.to_owned(),
            source: nothing.clone(),
            contexts: json!({}),
            timeout_ms: IMPORT_MS_MAX,
            reads_secrets: Some(BTreeSet::from([TOKEN.to_owned()])),
            import: Some(ImportSpec { url: link.api.git_url(&found), ..wanted }),
            ..JobSpec::default()
        };
        let sealed = self
            .documents
            .sealer()
            .seal(&BTreeMap::from([(TOKEN.to_owned(), link.api.token.clone())]))?;
        let submission = Submission {
            file: found.name.clone(),
            pipeline: PIPELINE.to_owned(),
            source: nothing,
            event_name: KEY.to_owned(),
            git_ref: event.git_ref.clone(),
            sha: event.commit.clone(),
            secrets: steading_cas::hash::digest_of(DigestFunction::Blake3, &sealed).to_string(),
            ..Submission::default()
        };
        let (documents, blobs) = (
            self.documents.of(key.0.into()),
            [submission.to_bytes(), serde_json::to_vec(&spec)?, sealed],
        );
        let put = blocking(move || documents.put_many(blobs.iter().map(Vec::as_slice))).await??;
        let [submission, spec, _] = put[..] else { anyhow::bail!("the store returned no digest") };
        let (project, id) =
            (link.row.project.name.clone(), format!("event-{}-{KEY}", key.1).parse()?);
        let run = NewRun {
            request: Request { project, principal: Principal::event(), id, body: submission },
            name: KEY.to_owned(),
            file: found.name.clone(),
            submission,
            dialect: DIALECT.to_owned(),
            // Highest priority: until the fetch finishes, the commit has no status and cannot
            // cancel older runs.
            priority: PRIORITY_MAX,
            concurrency: None,
            // Use a regular agent even for an untrusted commit, so that the forge's token never
            // reaches agents that run untrusted jobs.
            tenancy: Some(Tenancy::new(key.0, Trust::Own, false, KEY)),
        };
        let job = NewJob { labels: vec![IMPORT_LABEL.to_owned()], ..NewJob::standalone(KEY, spec) };
        let proposal =
            Proposal::ImportEvent { event: key, after, run: Arc::new(run), job: Arc::new(job) };
        self.replica
            .propose(proposal)
            .await
            .context("cannot start the source fetch job")
            .map(|_| None)
    }
}

fn failure(failure: String) -> EventEnd {
    EventEnd { failure, ..EventEnd::default() }
}

/// Whether the event's runs use a merge commit that the forge creates.
fn is_merge(event: &NewEvent) -> bool {
    event.git_ref.starts_with("refs/pull/") && event.git_ref.ends_with("/merge")
}

/// All events of the same pull request and commit, with their numbers.
fn events_of_same_commit<'a>(
    state: &'a State,
    (key, event): (EventKey, &'a NewEvent),
) -> impl Iterator<Item = (u64, &'a Event)> {
    let name = |it: &'a NewEvent| (&it.repository, it.pull, &it.git_ref, &it.commit);
    state.events_of(key.0).filter(move |it| name(&it.1.definition) == name(event))
}

/// The workflow files of the runs that the event started.
fn workflow_files_run<'a>(state: &'a State, event: &'a Event) -> impl Iterator<Item = &'a String> {
    let runs = event.runs.iter().filter_map(|run| Some(&state.run(*run)?.definition));
    runs.filter(|run| event_of(run).is_some_and(|(_, is_import)| !is_import)).map(|run| &run.file)
}

/// Adds failing statuses for a pull request that could not be tested against its new base branch.
/// They replace the statuses from the previous base.
///
/// The runs that posted those statuses may have been deleted, so this also covers every pull
/// request workflow on the default branch.
fn fail_stale_statuses(state: &State, of: (EventKey, &NewEvent), end: &mut EventEnd) {
    let mut later = events_of_same_commit(state, of).filter(|it| it.0 > of.0.1);
    if later.any(|it| workflow_files_run(state, it.1).next().is_some()) {
        return;
    }
    let mut files = BTreeSet::from_iter(
        events_of_same_commit(state, of).flat_map(|it| workflow_files_run(state, it.1)),
    );
    let again = ["pull_request", "pull_request:synchronize", "pull_request:reopened"];
    for Workflow { file, triggers: listens, .. } in state.workflows(&of.1.repository) {
        if listens.iter().any(|it| again.contains(&it.as_str())) {
            files.insert(file);
        } else if listens.iter().any(|it| it.starts_with("pull_request:")) {
            // A change of base branch never triggers this workflow, so nothing would clear a
            // failing status.
            files.remove(file);
        }
    }
    files.retain(|file| end.checks.iter().all(|it| it.0 != **file));
    let text = "Not tested against the new base branch".to_owned();
    let about = About::Text { conclusion: Some(Conclusion::Failure), text };
    end.checks.extend(files.into_iter().map(|file| (file.clone(), about.clone())));
    end.checks.truncate(WORKFLOWS_MAX);
}

/// The first commit of a newly pushed branch. Only GitHub's webhooks list a new branch's own
/// commits, oldest first. They are recognized by the `distinct` field.
fn first_pushed(payload: &Value) -> Option<String> {
    /// GitHub may truncate a commit list of this length.
    const LISTED_MAX: usize = 2_048;
    let all = payload["commits"].as_array().filter(|all| all.len() < LISTED_MAX)?;
    let first =
        all.first().filter(|it| payload["created"] == true && it["distinct"].is_boolean())?;
    Some(text(first, "/id").to_owned()).filter(|it| is_commit(it))
}

/// Describes which commit to fetch and how to find the changed files. A pull request uses the same
/// commit as its forge's own CI: the merge commit on GitHub, and the head commit elsewhere.
fn wanted(event: &NewEvent, payload: &Value, found: &RepositoryInfo) -> ImportSpec {
    let NewEvent { git_ref, commit, .. } = event;
    let is_merge = is_merge(event);
    let before = Some(text(payload, "/before")).filter(|it| is_commit(it) && !is_null_commit(it));
    // Prefer `merge_base`, because on Gitea the `base` of a merged pull request already includes
    // the merge.
    let bases = ["/pull_request/merge_base", "/pull_request/base/sha"].map(|it| text(payload, it));
    let base = bases.into_iter().find(|it| is_commit(it) && it != commit);
    let head = text(payload, "/pull_request/head/sha");
    let (mut first, mut merged) = (None, "");
    let changed = match (event.kind.as_str(), before) {
        ("pull_request", _) if git_ref.starts_with("refs/pull/") => {
            DiffBase::Beside(format!("refs/heads/{}", text(payload, BASE)))
        }
        ("pull_request", _) => base.map_or(DiffBase::Unknown, |base| {
            merged = if is_commit(head) { head } else { "" };
            DiffBase::Since(base.to_owned())
        }),
        ("push", _) if git_ref.starts_with("refs/tags/") => DiffBase::Unknown,
        ("push", Some(before)) => DiffBase::Since(before.to_owned()),
        // The branch existed before, but the payload does not name its previous commit.
        ("push", None) if !event.head_update.before.is_empty() => DiffBase::Unknown,
        ("push", None) if *git_ref != found.default_ref => {
            first = first_pushed(payload);
            DiffBase::Beside(found.default_ref.clone())
        }
        _ => DiffBase::Unknown,
    };
    ImportSpec {
        url: String::new(),
        wanted: if is_merge { git_ref } else { commit }.clone(),
        merges: if is_merge { commit.clone() } else { String::new() },
        moved_onto: String::new(),
        git_ref: git_ref.clone(),
        changed,
        first: first.unwrap_or_default(),
        merged: merged.to_owned(),
    }
}
