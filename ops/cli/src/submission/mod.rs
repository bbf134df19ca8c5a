//! Builds the request that `stead run` and `stead submit` send: reads the workflow, determines the
//! event and snapshots the source tree.

pub(crate) mod changed_paths;
mod git_remote;
pub(crate) mod synthetic_event;
pub(crate) mod workflow_selection;

use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};
use steading_agent::{ActionSource, Commits, DefaultSources, fetch_workflow};
use steading_base::blocking;
use steading_cas::Store;
use steading_cas::source::{self, Files, History, Source, SourceError};
use steading_cas::tree::TreeError;
use steading_model::{RunId, limits};
use steading_proto::v1;
use steading_workflow::job::ACTIONS_LABEL;
use steading_workflow::{NOT_FOR_GITHUB, Trigger, parse_with};

use crate::args;
use crate::args::key_value;
use crate::args::values::json_object;
use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::rpc_failure;
use crate::client::services::Pipelines;
use crate::ui::diagnostics::{CheckedFile, check_result};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count, full_ref};
use crate::workflow_files::{self, WorkflowFile};
pub(crate) use git_remote::{clone_url, owner_and_name};
use git_remote::{remote, repository};
use synthetic_event::{Event, GitInfo};

/// Maximum number of warnings shown before a run. `stead lint` shows all warnings.
const WARNINGS_MAX: usize = 3;

/// The ref for a source tree that is not a Git checkout.
const DEFAULT_REF: &str = "refs/heads/main";

/// A submission that is complete except for the snapshot of its source tree.
#[derive(Debug)]
pub struct PreparedSubmission {
    pub found: WorkflowFile,
    /// The Git history to include in the snapshot.
    history: History,
    /// Whether any step uses an action that is not built in.
    pub uses_actions: bool,
    /// The events that trigger the workflow.
    pub triggers: Vec<Trigger>,
    request: v1::SubmitRequest,
    /// See [`Event::is_simulated`].
    is_simulated: bool,
    /// A background thread that reads the Git information for the event payload.
    git_info: JoinHandle<GitInfo>,
    /// A background thread that lists the source files.
    files: Option<JoinHandle<Result<Files, SourceError>>>,
}

/// Reads the workflow and options, and performs all checks that need no farm. Prints the workflow's
/// warnings and errors. `sources` are used to fetch reusable workflows from other repositories.
///
/// # Errors
///
/// [`Failure::Pipeline`] if the workflow is invalid, and [`Failure::Usage`] for any other problem.
pub fn prepare(
    args: &args::Submission,
    event: &Event,
    sources: &[ActionSource],
) -> Result<PreparedSubmission, Failure> {
    let commits = Commits::default();
    prepare_with(args, event, &|name| Some(fetch(sources, name, &commits)))
}

/// Like [`prepare`], but gets reusable workflows of other repositories from `fetch`.
pub(crate) fn prepare_with(
    args: &args::Submission,
    event: &Event,
    fetch: &workflow_files::Fetch<'_>,
) -> Result<PreparedSubmission, Failure> {
    // Parse the secrets first. With `--secret NAME VALUE`, a later error would print the value as
    // the name of a missing workflow file.
    let secrets = key_value::secrets(&args.secrets, |name| std::env::var_os(name))?;
    let here = std::env::current_dir()?;
    let file = match &args.pipeline {
        None => workflow_selection::select_workflow(&args.jobs, event)?,
        named => named.clone(),
    };
    let found = workflow_files::pipeline(file.as_deref(), args.source.as_deref(), &here)?;
    key_value::parse_pairs("matrix", &args.matrix)?;
    let (source, commit) = (found.source.clone(), args.sha.clone().unwrap_or_default());
    let forge = git_remote::name(&source);
    let named = forge.clone();
    let known = std::thread::spawn(move || GitInfo::read(&source, &commit, &named));
    let pipeline = workflow_files::read(&found.file)?;
    let overlay = workflow_files::overlay(&found.source)?;
    let parse = |calling: &[u8]| {
        let called = workflow_files::called(&found, calling, fetch)?;
        Ok::<_, Failure>((parse_with(&found.name, &pipeline, overlay.as_deref(), &called), called))
    };
    // First parse without collecting reusable workflows. Most workflows call none, and are then
    // parsed only once.
    let (mut parsed, called) = match parse(b"")? {
        (Err(_), _) => parse(&pipeline)?,
        alone => alone,
    };
    workflow_files::add_overlay_warnings(parsed.as_mut().ok(), &found.source, overlay.as_deref());
    let remote = remote(&found.source);
    // GitHub rejects workflows that contain `x-steading`. Warn about that only if the remote is on
    // GitHub, so that other users do not see the warning on every run. `stead lint` always shows
    // it.
    if let Ok(parsed) = &mut parsed
        && !remote.as_ref().is_some_and(|it| it.to_ascii_lowercase().contains("github"))
    {
        parsed.warnings.retain(|it| it.message != NOT_FOR_GITHUB);
    }
    let checked = CheckedFile {
        check_result: check_result(&parsed),
        found: &found,
        text: &pipeline,
        overlay: overlay.as_deref(),
        called: &called,
    };
    output::eprint_wrapped(checked.render_all(WARNINGS_MAX).0);
    let all = Vec::from_iter(checked.with_sources().0.into_iter().map(|(one, _)| one));
    let parsed = parsed.map_err(|_| Failure::Pipeline(all))?.pipeline;
    let text_of = |path: &str| workflow_files::read(&found.source.join(path)).ok();
    let mut steps = parsed.all_jobs().into_iter().flat_map(|job| &job.steps);
    let uses_actions = steps.any(|step| step.required_label() == Some(ACTIONS_LABEL));
    let payload = event.payload.as_deref().map_or_else(|| Ok(Vec::new()), read_payload)?;
    let mut request = v1::SubmitRequest {
        project: args.project.clone(),
        request_id: steading_base::uuid(),
        file: found.name.clone(),
        pipeline: pipeline.into(),
        overlay: overlay.unwrap_or_default().into(),
        called: called.into_iter().collect(),
        event_name: synthetic_event::event_name((event, &payload), args, &parsed.on)?,
        event_payload: payload.into(),
        r#ref: args
            .git_ref
            .as_deref()
            .filter(|it| !it.is_empty())
            .map(full_ref)
            .unwrap_or_default(),
        sha: args.sha.clone().unwrap_or_default(),
        repository: repository(&found.source, remote.as_deref()),
        repository_url: remote.as_deref().map(clone_url).unwrap_or_default(),
        actor: actor(),
        inputs: key_value::parse_case_insensitive("input", &args.inputs)?,
        vars: key_value::parse_case_insensitive("var", &args.vars)?,
        env: key_value::parse_pairs("env", &args.env)?,
        secrets,
        jobs: args.jobs.clone(),
        matrix: args.matrix.clone(),
        cache: args.cache,
        ..Default::default()
    };
    warn_ignored_env_overrides(&request);
    if event.is_simulated && request.r#ref.is_empty() {
        request.r#ref = synthetic_event::synthetic_ref(&request, &found.source).unwrap_or_default();
    }
    infer_ref(&mut request, &found.source);
    args.git_ref.iter().for_each(|said| warn_ambiguous_ref(said, &found.source));
    let given = |text: &String| (!text.is_empty()).then(|| text.clone());
    let history = History {
        commit: given(&request.sha),
        git_ref: given(&request.r#ref),
        remote: Some(forge),
        ..steading_agent::required_history(&parsed, &text_of)
    };
    let (source, wanted) = (found.source.clone(), history.clone());
    let files = Some(std::thread::spawn(move || Files::list(&source, &wanted)));
    Ok(PreparedSubmission {
        found,
        history,
        uses_actions,
        triggers: parsed.on,
        request,
        is_simulated: event.is_simulated,
        git_info: known,
        files,
    })
}

/// Fetches a reusable workflow from another repository. Uses a separate thread, because the current
/// thread may already belong to a Tokio runtime.
fn fetch(sources: &[ActionSource], name: &str, commits: &Commits) -> Result<String, String> {
    let fetch = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        runtime.block_on(fetch_workflow(sources, &DefaultSources::default(), name, commits))
    };
    let fetched = std::thread::scope(|scope| scope.spawn(fetch).join());
    fetched.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// If no ref was given, takes the ref from the event payload or from a checked-out tag.
///
/// An inferred ref leaves `ref_is_known` false, so that it cannot make the run trusted. A pull
/// request's ref sets the flag, which is safe because such a ref is never trusted.
fn infer_ref(request: &mut v1::SubmitRequest, source: &Path) {
    request.ref_is_known = !request.r#ref.is_empty();
    if request.r#ref.is_empty() {
        let of_event = synthetic_event::payload_ref(&request.event_name, &request.event_payload);
        request.ref_is_known = of_event.is_some() && request.event_name.starts_with("pull_request");
        request.r#ref =
            of_event.or_else(|| synthetic_event::tag(source, &request.sha)).unwrap_or_default();
    }
}

/// Prints a note for each `--env` value that tries to override a runner variable. As on GitHub,
/// such values have no effect.
fn warn_ignored_env_overrides(request: &v1::SubmitRequest) {
    for (name, instead) in [
        ("GITHUB_REF", "`--ref`"),
        ("GITHUB_REF_NAME", "`--ref`"),
        ("GITHUB_SHA", "`--sha`"),
        ("GITHUB_EVENT_NAME", "`--event`"),
        ("GITHUB_REPOSITORY", "the Git remote"),
    ] {
        if request.env.contains_key(name) {
            output::eprint_wrapped(format!(
                "note: `--env` cannot override {name}, which is set from {instead}\n"
            ));
        }
    }
}

/// Prints a note if `--ref` looks like a remote branch or a tag.
///
/// A short name always means a branch. Otherwise a user who can create a branch could obtain the
/// trust level of a tag.
fn warn_ambiguous_ref(said: &str, source: &Path) {
    // Jenkins uses this form in `GIT_BRANCH`.
    if let Some(branch) = said.strip_prefix("origin/") {
        output::eprint_wrapped(format!(
            "note: treating `{said}` as a literal branch name; for the remote's branch, pass \
             `--ref {branch}`\n"
        ));
    }
    let tag = format!("refs/tags/{said}");
    if !said.starts_with("refs/")
        && synthetic_event::git(source, &["show-ref", "--verify", &tag]).is_some()
    {
        output::eprint_wrapped(format!(
            "note: treating `{said}` as a branch; for the tag, pass `--ref {tag}`\n"
        ));
    }
}

impl PreparedSubmission {
    /// Uses the CI system's actor as the run's actor, because the local user name is meaningless on
    /// a CI machine.
    pub fn use_ci_actor(&mut self) {
        if let Some(actor) = ["GITHUB_ACTOR", "GITLAB_USER_LOGIN"]
            .into_iter()
            .find_map(crate::env::non_empty_env_var)
        {
            self.request.actor = actor;
        }
    }

    /// The event payload that the user provided, or an empty vector.
    pub fn payload(&self) -> Vec<u8> {
        self.request.event_payload.to_vec()
    }

    /// Snapshots the source tree into `store`, and caches file metadata in `dir` to speed up the
    /// next snapshot. May be called only once.
    ///
    /// # Errors
    ///
    /// See [`snapshot_failure`].
    pub async fn snapshot_source(&mut self, store: Store, dir: &Path) -> Result<Source, Failure> {
        let files = self.files.take().expect("a source is taken once");
        let (history, memo) = (self.history.clone(), dir.join("source-memo"));
        let taken = blocking(move || {
            let files = files.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            source::snapshot_with(&store, files, &memo, &history)
        });
        taken
            .await
            .map_err(anyhow::Error::from)?
            .map_err(|it| snapshot_failure(&self.found.source, it))
    }

    /// Completes the request with the source snapshot, and fills in the ref, the commit and the
    /// event payload.
    pub fn with_source(self, source: &Source) -> v1::SubmitRequest {
        let mut request = self.request;
        request.source_digest = source.root.to_string();
        request.dirty = source.dirty;
        request.repository_digest =
            source.repository.map(|digest| digest.to_string()).unwrap_or_default();
        if let Some(why) = &source.no_history_reason {
            eprintln_wrapped!("warning: jobs will have no `.git` directory: {}", clean(why));
        }
        if source.sparse_omitted > 0 {
            let files = count(source.sparse_omitted as u64, "file");
            output::eprint_wrapped(format!(
                "warning: this is a sparse checkout, so jobs will be missing {files}; run \
                 `git sparse-checkout disable` to include all files\n"
            ));
        }
        let known = self.git_info.join().unwrap_or_default();
        if request.r#ref.is_empty() {
            request.r#ref = source.git_ref.clone().unwrap_or_else(|| DEFAULT_REF.to_owned());
            if source.git_ref.is_none() && source.head.is_some() {
                request.r#ref = known.detached_ref();
                let git_ref = clean(&request.r#ref);
                output::eprint_wrapped(format!(
                    "note: HEAD is detached, so the run uses {git_ref}; pass `--ref` to change it\n"
                ));
            }
        }
        request.ref_is_known |= source.git_ref.as_ref() == Some(&request.r#ref);
        if request.sha.is_empty() {
            request.sha = source.head.clone().unwrap_or_default();
        }
        request.dirty |=
            !source.head.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(&request.sha));
        request.author = known.author();
        if request.event_payload.is_empty() || self.is_simulated {
            synthesize_payload(&mut request, known, &self.found.source, &self.triggers);
        }
        request
    }
}

/// Synthesizes the event payload, or adds the missing fields to the payload that the user provided.
fn synthesize_payload(
    request: &mut v1::SubmitRequest,
    mut known: GitInfo,
    source: &Path,
    on: &[Trigger],
) {
    let mut given: Value = serde_json::from_slice(&request.event_payload).unwrap_or(json!({}));
    let base = &given["pull_request"]["base"];
    if request.event_name.starts_with("pull_request") && base.get("sha").is_none() {
        match base["ref"].as_str() {
            Some(branch) => known.set_base_branch(source, branch),
            None => {
                let note = known.choose_base_branch(source, &request.event_name, on);
                note.iter()
                    .for_each(|note| output::eprint_wrapped(format!("note: {}\n", clean(note))));
            }
        }
        if known.is_in_base(source, &request.sha) {
            output::eprint_wrapped(
                "note: this commit is already on the base branch, so the simulated pull request \
                 has no changes to check\n",
            );
        }
    }
    synthetic_event::missing_details_note(request)
        .iter()
        .for_each(|lack| output::eprint_wrapped(format!("note: {lack}\n")));
    if synthetic_event::user_payload::complete(
        &mut given,
        synthetic_event::payload(request, known, on),
    ) {
        request.event_payload = given.to_string().into();
    }
}

/// Classifies a snapshot error. A problem with the source files is a usage error, and a disk
/// failure is a farm failure.
fn snapshot_failure(dir: &Path, error: SourceError) -> Failure {
    let cause = match &error {
        SourceError::Tree(TreeError::Io(error)) => Some(&error.source),
        SourceError::Walk(error) => error.io_error(),
        _ => None,
    };
    let is_closed = cause.is_some_and(|it| it.kind() == std::io::ErrorKind::PermissionDenied);
    let is_user_error = match &error {
        SourceError::Git { .. } => true,
        SourceError::Tree(error) => matches!(
            error,
            TreeError::Unsupported { .. } | TreeError::TooDeep { .. } | TreeError::TooLarge
        ),
        _ => false,
    };
    let error = anyhow::Error::from(error)
        .context(format!("cannot snapshot the source directory `{}`", dir.display()));
    if is_closed {
        let hint = "make the file readable, or add it to `.gitignore` if Git does not track it";
        return Failure::usage(format!("{error:#}\n  hint: {hint}"));
    }
    if is_user_error { Failure::Usage(error) } else { Failure::Farm(error) }
}

/// Submits the request, and retries until the farm has recorded it. Retries reuse the request ID,
/// so they cannot create a second run.
///
/// # Errors
///
/// [`Failure`] if the farm rejects the request or stays unreachable for longer than `timeout`.
pub(crate) async fn submit(
    coordinators: &Coordinators,
    request: &v1::SubmitRequest,
    timeout: Duration,
) -> Result<RunId, Failure> {
    let submitted = coordinators.call(timeout, request, Pipelines::submit);
    match submitted.await {
        Ok(response) => {
            if !response.notice.is_empty() {
                eprintln_wrapped!("note: {}", clean(&response.notice));
            }
            Ok(RunId::from_counter(response.run_id))
        }
        Err(status) if status.code() == tonic::Code::InvalidArgument => {
            Err(print_rejection(status.message()))
        }
        Err(status) => Err(rpc_failure("submit the workflow", status)),
    }
}

/// Prints the diagnostics with which the coordinator rejected a workflow. `message` has one
/// diagnostic per line.
fn print_rejection(message: &str) -> Failure {
    for line in message.lines() {
        let level = if line.starts_with(' ') { "" } else { "error: " };
        output::eprint_wrapped(format!("{level}{}\n", clean(line)));
    }
    Failure::Printed(message.lines().next().unwrap_or_default().to_owned())
}

fn read_payload(path: &Path) -> Result<Vec<u8>, Failure> {
    let shown = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        Failure::usage(format!("cannot read the event payload `{shown}`: {error}"))
    })?;
    if bytes.len() > limits::EVENT_BYTES_MAX {
        return Err(Failure::usage(format!(
            "the event payload `{shown}` is too large: {} bytes, limit {}",
            bytes.len(),
            limits::EVENT_BYTES_MAX
        )));
    }
    // Strip the byte order mark that PowerShell writes.
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    json_object(&format!("the event payload `{shown}`"), bytes).map(|_| bytes.to_vec())
}

fn actor() -> String {
    let name = ["USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
    name.filter(|name| !name.is_empty()).unwrap_or_else(|| "local".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_source_file_is_a_usage_error() {
        let failure_for = |errno: nix::errno::Errno| {
            let error = TreeError::Io(steading_base::io_error("open", "db")(errno.into()));
            snapshot_failure(Path::new("."), error.into())
        };
        let closed = failure_for(nix::errno::Errno::EACCES);
        assert!(matches!(closed, Failure::Usage(_)) && closed.to_string().contains(".gitignore"));
        assert!(matches!(failure_for(nix::errno::Errno::EIO), Failure::Farm(_)));
    }

    #[test]
    fn ref_inferred_from_payload_or_tag_is_not_verified() {
        let dir = synthetic_event::tests::repository();
        synthetic_event::tests::run_git_commands(dir.path(), "tag v1; checkout v1");
        for (payload, want) in [("", "refs/tags/v1"), (r#"{"ref":"refs/heads/a"}"#, "refs/heads/a")]
        {
            let (event_name, event_payload) = ("push".into(), payload.into());
            let mut request = v1::SubmitRequest { event_name, event_payload, ..Default::default() };
            infer_ref(&mut request, dir.path());
            assert_eq!((&*request.r#ref, request.ref_is_known), (want, false));
        }
    }

    #[test]
    fn a_short_ref_is_a_branch() {
        assert_eq!(full_ref("main"), "refs/heads/main");
        assert_eq!(full_ref("refs/tags/v1"), "refs/tags/v1");
    }

    #[test]
    fn payload_must_be_a_json_object() {
        let dir = tempfile::tempdir().unwrap();
        for (text, good) in [("{\"a\":1}", true), ("\u{feff}{}", true), ("[]", false), ("{", false)]
        {
            let path = dir.path().join("event.json");
            std::fs::write(&path, text).unwrap();
            assert_eq!(read_payload(&path).is_ok(), good, "{text}");
        }
    }
}
