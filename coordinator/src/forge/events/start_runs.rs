//! Starts an event's runs once its commit has been fetched: one run for each workflow whose
//! triggers match.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use steading_base::{blocking, now_ms};
use steading_core::{About, Cause, EventEnd, EventKey, NewEvent, Rejection, Schedule, Workflow};
use steading_model::codec::Encode as _;
use steading_model::limits::{REF_BYTES_MAX, WORKFLOWS_MAX, truncate_middle, truncate_utf8};
use steading_model::{Conclusion, DigestFunction, Forge, Principal, RunId, Trust};
use steading_workflow::event::{self, NoMatch};
use steading_workflow::job::ACTIONS_LABEL;
use steading_workflow::job::import_spec::{Imported, OVERLAY_FILE};
use steading_workflow::{
    CalledWorkflows, InputKind, Pipeline, gather_called_workflows, parse_with,
};
use tonic::{Code, Status};

use super::forge_client::RepositoryInfo;
use super::payload::{is_commit, is_edit, text};
use super::{Events, RepositoryLink, schedule};
use crate::runs::intake::admission::{Sources, admit, existing_run};
use crate::runs::intake::submission::{Server, Submission, ValidatedRequest};
use crate::runs::intake::trust;
use crate::util::blocking::at_low_priority;
use crate::util::rpc::invalid;

/// Markers in a commit message that skip all workflows, as on GitHub.
const SKIPS: [&str; 7] = [
    "[skip ci]",
    "[ci skip]",
    "[no ci]",
    "[skip actions]",
    "[actions skip]",
    "\nskip-checks: true",
    "\nskip-checks:true",
];

/// The supported workflow triggers.
const KINDS: [&str; 7] = [
    "push",
    "pull_request",
    "release",
    "merge_group",
    "schedule",
    "workflow_dispatch",
    "workflow_call",
];

/// Maximum encoded size of a repository's workflow list, in bytes, which must fit in one proposal.
/// `NOTE_BYTES_MAX` limits each message about a workflow.
const LISTED_BYTES_MAX: usize = 256 << 10;
const NOTE_BYTES_MAX: usize = 300;

/// How long a partially started event keeps retrying its remaining workflows, in milliseconds.
const PARTIAL_START_TIMEOUT_MS: u64 = 5 * 60_000;

/// Maximum number of schedules, and of `runs-on` label sets, stored for a workflow.
const LISTED_MAX: usize = 20;

/// A `workflow_dispatch` input, as shown in the web UI's form.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DispatchInput {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) required: bool,
    pub(crate) default: String,
    pub(crate) options: Vec<String>,
}

/// A workflow file from the event's commit.
struct WorkflowFile {
    path: String,
    /// The parsed workflow and the reusable workflows that it calls, or the parse error.
    read: Result<(Pipeline, CalledWorkflows), String>,
}

/// The data shared by all runs of one event.
struct EventContext<'a> {
    link: &'a RepositoryLink,
    found: &'a RepositoryInfo,
    number: u64,
    event: &'a NewEvent,
    payload: Value,
    /// Whether the pull request's base branch has changed since its commit was last tested.
    is_moved: bool,
    imported: &'a Imported,
}

impl Events {
    /// Admits the event's runs. Runs that an earlier leader already admitted are reused.
    pub(super) async fn start(
        &self,
        link: &RepositoryLink,
        (key, event): (EventKey, &NewEvent),
        (mut payload, is_moved): (Value, bool),
        imported: Imported,
    ) -> anyhow::Result<EventEnd> {
        anyhow::ensure!(
            is_commit(&imported.commit) && payload.is_object(),
            "the source fetch job returned no commit"
        );
        let (found, imported) =
            (self.repository_info(link, Duration::MAX).await?, Arc::new(imported));
        let texts = Arc::clone(&imported);
        let files = blocking(move || at_low_priority(|| read(&texts))).await?;
        if payload["repository"].is_null() {
            payload["repository"] = found.json.clone();
        }
        if event.kind == "push" && payload["head_commit"].is_null() {
            payload["head_commit"] = json!({"id": imported.commit, "message": imported.message});
        }
        let is_default = event.git_ref == found.default_ref && event.pull == 0;
        let workflows = is_default.then(|| list_workflows(&files));
        let mut end =
            EventEnd { commit: imported.commit.clone(), workflows, ..EventEnd::default() };
        let start = EventContext {
            link,
            found: &found,
            number: key.1,
            event,
            payload,
            is_moved,
            imported: &imported,
        };
        if let Some(why) = start.skip_reason(&files) {
            end.notes.push(why);
            return Ok(end);
        }
        let state = self.replica.view();
        let is_young = state
            .event(key)
            .is_some_and(|it| now_ms().saturating_sub(it.since.as_ms()) < PARTIAL_START_TIMEOUT_MS);
        // Statuses belong to a commit. If another pull request has the same commit, a skipped
        // status could wrongly satisfy its required check.
        let own = format!("refs/pull/{}/head", event.pull);
        let is_shared = state.heads(&link.name).any(|(head, commit)| {
            commit == event.commit && head.starts_with("refs/pull/") && head != own
        });
        // Post no statuses for a branch whose commit already ran on the default branch, so that
        // they cannot overwrite a failure there.
        let was_there = |it: &steading_core::Event| {
            (&it.definition.repository, &it.definition.git_ref, &it.definition.kind, &it.commit)
                == (&link.name, &found.default_ref, &event.kind, &event.commit)
                && (it.is_open() || !it.runs.is_empty())
        };
        end.keeps_statuses = event.kind == "push"
            && !is_default
            && event.git_ref.starts_with("refs/heads/")
            && state.events_of(key.0).any(|it| was_there(it.1));
        for WorkflowFile { path, read } in
            files.into_iter().filter(|it| selects_workflow(&event.file, &it.path))
        {
            let name = path.rsplit('/').next().unwrap_or_default().to_owned();
            let failed = |why: String| (Some(Conclusion::Failure), why);
            let (conclusion, why) = match read {
                // An invalid workflow's triggers cannot be read, so report a failure whether or not
                // this event would have triggered it.
                Err(why) => failed(why),
                Ok((pipeline, called)) => match start.matches(&pipeline) {
                    Ok(activity) => match self.admit(&start, (&path, activity), called).await {
                        Ok(run) => {
                            end.checks.push((path, About::Run { run }));
                            continue;
                        }
                        Err(status) if status.code() == Code::InvalidArgument => {
                            failed(status.message().to_owned())
                        }
                        // Retry a transient error. If other runs of the event have already started,
                        // retry only briefly, because those runs get no commit status until the
                        // event has been processed.
                        Err(status)
                            if is_transient(&status)
                                && (is_young
                                    || !end
                                        .checks
                                        .iter()
                                        .any(|it| matches!(it.1, About::Run { .. }))) =>
                        {
                            anyhow::bail!("cannot start {name} yet: {}", status.message())
                        }
                        Err(status) => {
                            end.failure = format!("cannot start {name}: {}", status.message());
                            failed(format!("not started: {}", status.message()))
                        }
                    },
                    Err(NoMatch::Event(_)) if event.file.is_empty() => continue,
                    // Post a status, or a required check would stay pending forever. Pushes get no
                    // such status, because the same commit may have failed on another branch.
                    Err(NoMatch::Paths) if event.pull > 0 && !is_shared => (
                        Some(Conclusion::Skipped),
                        "skipped: no changed file matches the path filter".to_owned(),
                    ),
                    Err(why) => (None, why.to_string()),
                },
            };
            let why = truncate_middle(&why, NOTE_BYTES_MAX);
            end.notes.push(if why.starts_with(&path) {
                why.clone()
            } else {
                format!("{name}: {why}")
            });
            // A failed manual dispatch is the user's mistake, so it must not mark the commit as
            // failed.
            let posts_status = conclusion.is_some() && event.cause != Cause::User;
            end.checks
                .extend(posts_status.then_some((path, About::Text { conclusion, text: why })));
        }
        if end.checks.is_empty() && end.notes.is_empty() {
            end.notes.push(format!("no workflow is triggered by `{}`", event.kind));
        }
        Ok(end)
    }

    async fn admit(
        &self,
        start: &EventContext<'_>,
        (path, activity): (&str, &str),
        called: CalledWorkflows,
    ) -> Result<RunId, Status> {
        let EventContext { link, found, number, event, payload, imported, .. } = start;
        let mut run_payload = payload.clone();
        if activity != event.activity {
            run_payload["action"] = activity.into();
        }
        let text_of = |path: &str| imported.texts.get(path).cloned().and_then(Result::ok);
        let inputs = payload["inputs"]
            .as_object()
            .filter(|_| event.cause == Cause::User)
            .into_iter()
            .flatten();
        let submission = Submission {
            file: path.to_owned(),
            pipeline: text_of(path).unwrap_or_default(),
            overlay: text_of(OVERLAY_FILE),
            called,
            source: imported.source.clone(),
            git: imported.git.clone(),
            event_name: event.kind.clone(),
            event: run_payload,
            // Use the merge ref even for a closed pull request, whose head commit is tested
            // instead. Concurrency groups are named after this ref.
            git_ref: match link.api.forge == Forge::GitHub
                && event.pull > 0
                && event.git_ref.starts_with("refs/pull/")
            {
                true => format!("refs/pull/{}/merge", event.pull),
                false => event.git_ref.clone(),
            },
            sha: imported.commit.clone(),
            author: imported.author.clone(),
            repository: found.name.clone(),
            repository_url: format!("{}/{}", link.api.url, found.name),
            server: Some(Server { url: link.api.url.clone(), api_url: link.api.root() }),
            actor: if event.actor.is_empty() { "steading".to_owned() } else { event.actor.clone() },
            inputs: inputs
                .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                .collect(),
            ..Submission::default()
        };
        // The request digest covers only the project ID and the path, because variables may have
        // changed since an earlier leader's try. The ID is needed because requests are stored by
        // project name, which can be reused.
        let request_key = format!("{} {path}", link.row.project.id);
        let body = steading_cas::hash::digest_of(DigestFunction::Blake3, request_key.as_bytes());
        let received = ValidatedRequest {
            project: link.row.project.name.clone(),
            request_id: format!("event-{number}-{:.16}", body.hash_hex())
                .parse()
                .map_err(invalid)?,
            source: imported.source.parse().map_err(invalid)?,
            git: imported.git.parse().ok(),
            submission,
            secrets: BTreeMap::new(),
            trust_max: if event.foreign { Trust::Foreign } else { Trust::Trusted },
            ref_is_known: true,
        };
        if let Some(run) =
            existing_run(&self.replica, &self.prices, &received, &Principal::event(), &body)?
        {
            return Ok(run);
        }
        let state = self.replica.view();
        let project = state.project(&received.project).filter(|it| it.id == link.row.project.id);
        let project =
            project.ok_or_else(|| Status::not_found(Rejection::ProjectUnknown.to_string()))?;
        let asked = (Principal::event(), body, trust::of_event(project, &received));
        Ok(admit(&self.replica, &self.documents, Sources::default(), asked, received).await?.0)
    }
}

impl EventContext<'_> {
    fn skip_reason(&self, files: &[WorkflowFile]) -> Option<String> {
        let NewEvent { kind, actor, cause, file, git_ref, .. } = self.event;
        let message = self.imported.message.to_lowercase();
        let skip = SKIPS
            .iter()
            .find(|it| message.contains(**it))
            // Ignore skip markers in an untrusted commit, because its approver wants it tested.
            .filter(|_| ["push", "pull_request"].contains(&kind.as_str()) && !self.event.foreign);
        Some(match skip {
            _ if files.is_empty() => {
                "the commit has no workflow files, for example in .github/workflows".to_owned()
            }
            _ if kind.is_empty() => format!("workflows found: {}", files.len()),
            // Ignore events that the farm's bot account caused. For an event found by polling, this
            // works only for releases, because a poll cannot see who pushed.
            _ if (*cause == Cause::Webhook || kind == "release")
                && !actor.is_empty()
                && !self.is_moved
                && actor.eq_ignore_ascii_case(&self.link.bot) =>
            {
                format!("events caused by the bot account `{actor}` do not start runs")
            }
            _ if !files.iter().any(|it| selects_workflow(file, &it.path)) => {
                format!("`{git_ref}` has no workflow `{file}`")
            }
            Some(skip) => format!("skipped: the commit message contains `{}`", skip.trim()),
            None => return None,
        })
    }

    /// Matches the event against the workflow's triggers, and returns the activity for which the
    /// workflow runs.
    fn matches(&self, pipeline: &Pipeline) -> Result<&str, NoMatch> {
        let NewEvent { kind, activity, git_ref, .. } = self.event;
        let git_ref = match kind.as_str() {
            "pull_request" => text(&self.payload, "/pull_request/base/ref"),
            "merge_group" => text(&self.payload, "/merge_group/base_ref"),
            _ => git_ref,
        };
        let changed = self.imported.changed.as_deref();
        let matches = |activity| {
            let event = event::Event { name: kind, activity, git_ref, changed, workflow: "" };
            event::matches(&event, &pipeline.on).map(|()| activity)
        };
        let is_first = activity == "synchronize" && self.event.head_update.before.is_empty();
        let also = [
            // A workflow that tests every commit must also test this commit against its new base.
            (self.is_moved, "synchronize"),
            (is_edit(&self.payload), "edited"),
            // The `opened` webhook was lost or has not arrived yet.
            (is_first, "opened"),
        ];
        let also = also.into_iter().filter_map(|(is, activity)| is.then_some(activity));
        let is_other = |it: &Result<&str, NoMatch>| matches!(it, Err(NoMatch::Activity(_)));
        match matches(activity.as_str()) {
            own if is_other(&own) => also.map(matches).find(|it| !is_other(it)).unwrap_or(own),
            own => own,
        }
    }
}

fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::Internal)
}

/// Whether `file` selects the workflow at `path`. `file` is a path, a file name with or without its
/// extension, or empty to select all workflows.
fn selects_workflow(file: &str, path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    [path, name, name.rsplit_once('.').map_or(name, |it| it.0), ""].contains(&file)
}

/// Parses the commit's workflow files. CPU-intensive.
fn read(imported: &Imported) -> Vec<WorkflowFile> {
    let overlay = imported.texts.get(OVERLAY_FILE).cloned().transpose();
    let read = |path: &String| {
        let text = imported
            .texts
            .get(path)
            .cloned()
            .unwrap_or_else(|| Err(format!("{path} is not a file")))?;
        let mut lacks = None;
        let Ok::<_, Infallible>(called) =
            gather_called_workflows(path, text.as_bytes(), &mut |name| {
                Ok(imported
                    .texts
                    .get(name)
                    .cloned()
                    .and_then(|text| text.map_err(|why| lacks = Some(why)).ok()))
            });
        lacks.map_or(Ok(()), Err)?;
        let parsed = parse_with(
            path,
            text.as_bytes(),
            overlay.clone()?.as_ref().map(String::as_bytes),
            &called,
        );
        let first = |all: Vec<steading_workflow::Diagnostic>| {
            all.first().map(ToString::to_string).unwrap_or_default()
        };
        Ok((parsed.map_err(first)?.pipeline, called))
    };
    let paths =
        imported.workflows.iter().filter(|path| path.len() <= REF_BYTES_MAX).take(WORKFLOWS_MAX);
    paths.map(|path| WorkflowFile { path: path.clone(), read: read(path) }).collect()
}

fn list_workflows(files: &[WorkflowFile]) -> Vec<Workflow> {
    let mut left = LISTED_BYTES_MAX;
    let list = |WorkflowFile { path, read }: &WorkflowFile| {
        let bare = |why: &str| Workflow {
            file: path.clone(),
            problem: truncate_middle(why, NOTE_BYTES_MAX),
            ..Workflow::default()
        };
        let it = read.as_ref().map_or_else(|why| bare(why), |(pipeline, _)| describe(pipeline));
        match left.checked_sub(it.to_bytes().len()) {
            Some(rest) => {
                left = rest;
                it
            }
            None => bare("the workflow's inputs and schedules are too large to store"),
        }
    };
    files.iter().map(list).collect()
}

fn describe(pipeline: &Pipeline) -> Workflow {
    let (mut listens, mut schedules, mut problems) = (Vec::new(), Vec::new(), Vec::new());
    for trigger in &pipeline.on {
        match trigger.filter("types") {
            Some(types) => listens.extend(types.iter().map(|it| format!("{}:{it}", trigger.event))),
            None => listens.push(trigger.event.clone()),
        }
        if !KINDS.contains(&trigger.event.as_str()) {
            problems.push(format!("the `{}` trigger is not supported", trigger.event));
        }
        for (at, cron) in trigger.filter("cron").unwrap_or_default().iter().enumerate() {
            let zone = trigger
                .filter("timezone")
                .and_then(|zones| zones.get(at))
                .cloned()
                .unwrap_or_default();
            let schedule = Schedule { cron: cron.clone(), zone, ..Schedule::default() };
            match schedule::parse_schedule(&schedule) {
                Ok(_) if schedules.len() < LISTED_MAX => schedules.push(schedule),
                Ok(_) => problems.push(format!("only the first {LISTED_MAX} schedules are used")),
                Err(why) => problems.push(why),
            }
        }
    }
    let of_job = |job: &&steading_workflow::Job| {
        let labels = job.runs_on.labels.iter().map(|it| it.value.trim().to_lowercase());
        Some(labels.filter(|it| !it.contains("${{")).collect::<Vec<_>>().join(","))
            .filter(|it| !it.is_empty())
    };
    let jobs = pipeline.all_jobs();
    let mut labels: BTreeSet<String> = jobs.iter().filter_map(of_job).collect();
    let mut steps = jobs.iter().flat_map(|job| &job.steps);
    labels.extend(
        steps
            .any(|it| it.required_label() == Some(ACTIONS_LABEL))
            .then(|| ACTIONS_LABEL.to_owned()),
    );
    let field = |it: &steading_workflow::Input| DispatchInput {
        name: it.name.clone(),
        description: truncate_middle(&it.description, NOTE_BYTES_MAX),
        required: it.required,
        default: it
            .default
            .as_ref()
            .map(|it| it.as_str().map_or_else(|| it.to_string(), str::to_owned))
            .unwrap_or_default(),
        options: if it.kind == InputKind::Boolean {
            vec!["false".to_owned(), "true".to_owned()]
        } else {
            it.options.clone()
        },
    };
    problems.dedup();
    Workflow {
        file: pipeline.file.clone(),
        name: truncate_utf8(pipeline.title(), NOTE_BYTES_MAX).to_owned(),
        triggers: listens,
        labels: labels.into_iter().take(LISTED_MAX).collect(),
        inputs: json!(pipeline.inputs("workflow_dispatch").iter().map(field).collect::<Vec<_>>())
            .to_string(),
        schedules,
        problem: truncate_middle(&problems.join("; "), NOTE_BYTES_MAX),
    }
}
