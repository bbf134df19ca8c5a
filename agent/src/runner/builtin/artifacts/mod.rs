//! Implements `actions/upload-artifact` and `actions/download-artifact`.

mod file_selection;
mod forge_client;
mod merge;
mod name_pattern;
pub(crate) mod release;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use steading_base::{blocking, format_error_chain};
use steading_cas::tree::{Directory, Entry, Materialize, TreeSummary, load, materialize_in, save};
use steading_cas::{Blobs, Store};
use steading_model::{Digest, DigestFunction, FailureClass};
use steading_proto::v1;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{Done, With, flag, input};
use crate::actions::runtime_api::{artifact_of, id_of, single_file_tree};
use crate::exec::workspace::leaves_workspace;
use crate::runner::Host;
use crate::runner::outcome::StepEnd;
use crate::runner::output::StepOutput;
use crate::runner::state::JobState;
use crate::runner::step_context::StepContext;
use crate::util::paths::normalize;
use file_selection::{FileSelection, SelectionError};
use forge_client::{FORGE_ID_PREFIX, ForgeArtifacts};
pub(super) use merge::merge;

/// Characters that are not allowed in an artifact name, because the name is used as a directory
/// name.
const NAME_FORBIDDEN: &str = "\":<>|*?\r\n\\/";

/// Characters that are not allowed in an artifact's file paths, because some file systems reject
/// them.
const FILE_FORBIDDEN: &str = "\":<>|*?\r\n";

/// Versions of `upload-artifact` that include hidden files by default.
const VERSIONS_WITH_HIDDEN_FILES: [&str; 8] =
    ["v1", "v2", "v3.0", "v3.1", "v4.0", "v4.1", "v4.2", "v4.3"];

pub(super) async fn upload(work: StepContext<'_, '_, '_>, uses: &str, with: &With) -> Done {
    let StepContext { state, host, output, .. } = work;
    let is_archive = strict_flag(with, "archive", true)?;
    // With `archive: false`, this name is replaced by the file's name below.
    let name = if is_archive { name_of(with, "artifact")? } else { "artifact".to_owned() };
    let paths = input(with, "path").ok_or_else(|| {
        StepEnd::failure("upload-artifact: Input required and not supplied: path")
    })?;
    let hidden = strict_flag(
        with,
        "include-hidden-files",
        matches_version(uses, &VERSIONS_WITH_HIDDEN_FILES),
    )?;
    let overwrite = strict_flag(with, "overwrite", false)?;
    validate_inputs(with)?;
    let home = home_of(state, host);
    let failed =
        |error: &dyn std::fmt::Display| StepEnd::failure(format!("upload-artifact: {error}"));
    let seen = &state.workspace.step_paths().workspace;
    let chosen = FileSelection::parse(paths, hidden, seen, home.as_deref())
        .map_err(|error| failed(&error))?;
    // Pin the captured files against eviction until they are uploaded.
    let blobs = host.blobs.pinning_unsynced();
    let store = blobs
        .local()
        .cloned()
        .ok_or_else(|| storage_failure("this agent has no local blob store"))?;
    let workspace = state.workspace.clone();
    // Stop reading files if the step is cancelled.
    let stop = CancellationToken::new();
    let _stopped = stop.clone().drop_guard();
    let take = move || {
        let mut folder = chosen.capture(&store, &workspace, &stop)?;
        check_names(&folder)?;
        let alone = if is_archive { None } else { Some(alone(&mut folder)?) };
        let sum =
            folder.entries.values().next().filter(|_| !is_archive).map(|it| sha256(&store, it));
        Ok::<_, SelectionError>((save(&store, &folder)?, alone, sum))
    };
    let (summary, alone, sum) = state
        .blocking(take)
        .await
        .map_err(|error| storage_failure(&error.to_string()))?
        .map_err(|error| failed(&format_error_chain(&error)))?;
    // With `archive: false`, the artifact is named after its only file.
    let name = alone.flatten().unwrap_or(name);
    if summary.files == 0 {
        return no_files(with, &name, paths, output);
    }
    let sum = sum.transpose().map_err(|error| {
        storage_failure(&format!("cannot compute the digest of artifact `{name}`: {error:#}"))
    })?;
    publish_artifact(state, host, (&name, &summary, overwrite), sum, output).await
}

/// Computes the SHA-256 of a file uploaded with `archive: false`. Attestations identify the file by
/// this digest.
fn sha256(store: &Store, entry: &Entry) -> anyhow::Result<String> {
    let Entry::File(file) = entry else { anyhow::bail!("not a regular file") };
    if file.digest.size == 0 {
        return Ok(hex::encode(Sha256::digest([])));
    }
    let blob = store.open_blob(DigestFunction::Blake3, &file.digest)?;
    let mut blob =
        blob.ok_or_else(|| anyhow::anyhow!("the file is missing from the agent's blob store"))?;
    Ok(hex::encode(steading_cas::hash_reader(DigestFunction::Sha256, &mut blob)?.hash))
}

/// Whether the version in `uses` is one of `tags` or a more specific version of one, such as `v4.1`
/// for `v4`.
fn matches_version(uses: &str, tags: &[&str]) -> bool {
    let tag = uses.split_once('@').map_or("", |(_, tag)| tag);
    let mut rests = tags.iter().filter_map(|it| tag.strip_prefix(it));
    rests.any(|rest| !rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// Parses a boolean input. Like the original action, rejects an empty value.
fn strict_flag(with: &With, name: &str, default: bool) -> Result<bool, StepEnd> {
    match with.get(name).is_some_and(|value| value.trim().is_empty()) {
        true => Err(StepEnd::failure(format!(
            "invalid input `{name}`: expected `true` or `false`, found an empty string"
        ))),
        false => flag(with, name, default),
    }
}

/// Validates the inputs that the original action would reject, including those that have no effect
/// here.
fn validate_inputs(with: &With) -> Result<(), StepEnd> {
    let is = |name: &str, good: &dyn Fn(&str) -> bool, want: &str| match with.get(name) {
        Some(value) if !good(value.trim()) => Err(StepEnd::failure(format!(
            "invalid input `{name}`: expected {want}, found `{value}`"
        ))),
        _ => Ok(()),
    };
    let is_number = |value: &str| value.is_empty() || value.parse::<u32>().is_ok();
    let is_level =
        |value: &str| value.is_empty() || value.parse::<u8>().is_ok_and(|level| level <= 9);
    let is_known = |value: &str| matches!(value, "warn" | "error" | "ignore");
    is("retention-days", &is_number, "a number of days")?;
    is("compression-level", &is_level, "a number from 0 to 9")?;
    is("if-no-files-found", &is_known, "`warn`, `error` or `ignore`")
}

/// Returns the validated artifact name. `usual` is the default.
fn name_of(with: &With, usual: &str) -> Result<String, StepEnd> {
    let name = with.get("name").map_or(usual, |name| name.trim());
    match name.chars().find(|&c| NAME_FORBIDDEN.contains(c)) {
        Some(bad) => Err(StepEnd::failure(format!(
            "invalid artifact name `{name}`: the character `{bad}` is not allowed"
        ))),
        None if name.is_empty() => Err(StepEnd::failure("invalid artifact name: `name` is empty")),
        // The name is used as a directory name on download.
        None if matches!(name, "." | "..") => Err(StepEnd::failure(format!(
            "invalid artifact name `{name}`: `.` and `..` are not allowed"
        ))),
        None => Ok(name.to_owned()),
    }
}

/// Moves the tree's only file to its root. Returns the file's name, or `None` if the tree has no
/// files.
fn alone(folder: &mut Directory) -> Result<Option<String>, SelectionError> {
    let mut files = Vec::new();
    folder.visit(&mut |path, entry| {
        if !matches!(entry, Entry::Directory(_)) {
            files.push((path.to_owned(), entry.clone()));
        }
    });
    if files.len() > 1 {
        return Err(SelectionError::Several(files.len()));
    }
    let Some((path, entry)) = files.pop() else { return Ok(None) };
    let name = path.rsplit('/').next().unwrap_or(&path).to_owned();
    *folder = Directory { entries: BTreeMap::from([(name.clone(), entry)]), mode: None };
    Ok(Some(name))
}

/// Records the artifact, and sets the step's `artifact-id`, `artifact-url` and `artifact-digest`
/// outputs.
async fn publish_artifact(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    (name, summary, overwrite): (&str, &TreeSummary, bool),
    sha256: Option<String>,
    output: &mut StepOutput,
) -> Done {
    let artifact = record(state, host, (name, summary, overwrite)).await?;
    output.line(&format!(
        "Uploaded artifact `{name}`: {}, {} bytes",
        super::format_file_count(summary.files),
        summary.bytes
    ));
    let mut end = StepEnd::success();
    let id = artifact_id(&artifact);
    let github = state.github_variables("").into_iter().collect::<BTreeMap<_, _>>();
    let of = |name: &str| github.get(name).map_or("", String::as_str);
    let (run, artifact_in_url) = match ForgeArtifacts::of(state) {
        Some(_) => (
            of("GITHUB_RUN_NUMBER"),
            percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC)
                .to_string(),
        ),
        None => (of("GITHUB_RUN_ID"), id.clone()),
    };
    let (server, repository) = (of("GITHUB_SERVER_URL"), of("GITHUB_REPOSITORY"));
    let url = format!("{server}/{repository}/actions/runs/{run}/artifacts/{artifact_in_url}");
    end.outputs.extend([
        ("artifact-id".to_owned(), id),
        ("artifact-url".to_owned(), url),
        ("artifact-digest".to_owned(), sha256.unwrap_or_else(|| summary.root.hash_hex())),
    ]);
    Ok(end)
}

/// Rejects the same file names as the original action, so that the artifact can be extracted on any
/// file system.
fn check_names(files: &Directory) -> Result<(), SelectionError> {
    let mut bad = None;
    files.visit(&mut |path, _| {
        let found = path.chars().find(|&c| FILE_FORBIDDEN.contains(c));
        bad = bad.take().or(found.map(|character| (path.to_owned(), character)));
    });
    match bad {
        Some((path, character)) => Err(SelectionError::Name { path, character }),
        None => Ok(()),
    }
}

/// Returns the artifact ID that workflows see.
fn artifact_id(artifact: &v1::Artifact) -> String {
    let of_forge = artifact.root_digest.strip_prefix(FORGE_ID_PREFIX);
    of_forge.map_or_else(|| id_of(artifact).to_string(), str::to_owned)
}

async fn record(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    (name, summary, overwrite): (&str, &TreeSummary, bool),
) -> Result<v1::Artifact, StepEnd> {
    if let Some(forge) = ForgeArtifacts::of(state) {
        // The forge keeps artifacts from earlier attempts, so a retry must overwrite them.
        let is_again = host.lease.attempt > 1
            || state.github_member("run_attempt").is_some_and(|it| it != "1");
        let write_artifact =
            Box::pin(forge.put(&host.blobs.pinning(), (name, summary), overwrite || is_again))
                .await;
        return write_artifact.map_err(|error| {
            StepEnd::failure(format!("cannot upload artifact `{name}`: {error:#}"))
        });
    }
    host.blobs
        .outlasting_outages()
        .upload_tree(&summary.root)
        .await
        .map_err(|error| storage_failure(&format!("cannot store artifact `{name}`: {error}")))?;
    let artifact = artifact_of(name, summary);
    let request = v1::RecordArtifactRequest {
        lease: Some(host.lease),
        artifact: Some(artifact.clone()),
        overwrite: Some(overwrite),
    };
    match host
        .agents
        .call(&request, async |mut client, request| client.record_artifact(request).await)
        .await
    {
        Ok(_) => Ok(artifact),
        Err(status) if status.code() == Code::AlreadyExists => Err(StepEnd::failure(format!(
            "an artifact with the name `{name}` already exists in this run; use a unique name \
             (in a matrix, add `${{{{ strategy.job-index }}}}`) or set `overwrite: true`"
        ))),
        Err(status) => {
            Err(StepEnd::failure(format!("cannot upload artifact `{name}`: {}", status.message())))
        }
    }
}

fn no_files(with: &With, name: &str, paths: &str, output: &mut StepOutput) -> Done {
    let text = format!(
        "No files were found with the provided path: {}. Artifact `{name}` will not be uploaded.",
        paths.trim()
    );
    match input(with, "if-no-files-found").unwrap_or("warn") {
        "error" => return Err(StepEnd::failure(text)),
        "ignore" => output.line(&text),
        _ => output.warning(&text),
    }
    Ok(StepEnd::success())
}

pub(super) async fn download(work: StepContext<'_, '_, '_>, uses: &str, with: &With) -> Done {
    let StepContext { state, host, output, .. } = work;
    // Without a token, the original action ignores `run-id` and `repository` and uses the current
    // run.
    let this = state.github_variables("").into_iter().collect::<BTreeMap<_, _>>();
    for (name, own) in [("run-id", "GITHUB_RUN_ID"), ("repository", "GITHUB_REPOSITORY")] {
        let other = input(with, name).filter(|other| this.get(own).is_none_or(|own| own != other));
        if other.is_some() && input(with, "github-token").is_some() {
            return Err(StepEnd::failure(format!(
                "download-artifact: a different `{name}` is not supported yet; only artifacts \
                 from the current run can be downloaded"
            )));
        }
    }
    let wanted = input(with, "name");
    let ids = input(with, "artifact-ids").map(|ids| ids.split(',').map(str::trim));
    let ids: Option<Vec<&str>> = ids.map(|ids| ids.filter(|id| !id.is_empty()).collect());
    if wanted.is_some() && ids.is_some() {
        let why = "Inputs 'name' and 'artifact-ids' cannot be used together. Please specify only \
            one.";
        return Err(StepEnd::failure(why));
    }
    if let Some(id) = ids.iter().flatten().find(|id| !id.starts_with(|c: char| c.is_ascii_digit()))
    {
        return Err(StepEnd::failure(format!(
            "invalid artifact ID `{id}` in `artifact-ids`: expected a number; use `name` to \
             download an artifact by name"
        )));
    }
    let as_archives = flag(with, "skip-decompress", false)?;
    let merges = strict_flag(with, "merge-multiple", false)?;
    let path = input(with, "path").unwrap_or(".");
    let home = home_of(state, host);
    let dest = absolute(path, &state.workspace.step_paths().workspace, home.as_deref());
    let mut found = list(state, host).await?;
    match (wanted, &ids, input(with, "pattern")) {
        (Some(name), ..) => found.retain(|it| it.name == name),
        (None, Some(ids), _) => found.retain(|it| ids.contains(&artifact_id(it).as_str())),
        (None, None, Some(pattern)) => found = matching(state, pattern, found).await?,
        (None, None, None) => (),
    }
    if let (Some(name), true) = (wanted.or(input(with, "artifact-ids")), found.is_empty()) {
        return Err(StepEnd::failure(format!("artifact `{name}` not found in this run")));
    }
    for id in ids.iter().flatten().filter(|id| found.iter().all(|it| artifact_id(it) != **id)) {
        output.warning(&format!(
            "artifact `{id}` not found in this run; downloading the other artifacts"
        ));
    }
    if found.is_empty() {
        let which = input(with, "pattern").map(|pattern| format!(" matching `{pattern}`"));
        let which = which.unwrap_or_default();
        output.warning(&format!("no artifacts{which} found in this run; nothing was downloaded"));
    }
    // Before v5, a single artifact is extracted directly into the target directory only if it was
    // selected by name.
    let is_old = matches_version(uses, &["v1", "v2", "v3", "v4"]);
    let flat = merges || wanted.is_some() || found.len() == 1 && !is_old;
    for artifact in &found {
        let blobs = host.blobs.pinning().outlasting_outages();
        let artifact = &fetch_artifact(state, &blobs, artifact).await?;
        let target = if flat { dest.clone() } else { dest.join(&artifact.name) };
        write_artifact(state, host, artifact, (target, as_archives)).await?;
        state.downloaded.extend(artifact.root_digest.parse::<Digest>());
        output.line(&format!(
            "Downloaded artifact `{}`: {}",
            artifact.name,
            super::format_file_count(artifact.files)
        ));
    }
    let mut end = StepEnd::success();
    end.outputs.push(("download-path".to_owned(), dest.to_string_lossy().into_owned()));
    Ok(end)
}

async fn matching(
    state: &JobState<'_>,
    pattern: &str,
    all: Vec<v1::Artifact>,
) -> Result<Vec<v1::Artifact>, StepEnd> {
    let pattern = pattern.to_owned();
    let found = state.blocking(move || name_pattern::matching(&pattern, all)).await;
    found.map_err(|error| storage_failure(&error.to_string()))?.map_err(StepEnd::failure)
}

/// Lists the artifacts of the current run.
async fn list(state: &JobState<'_>, host: &mut Host<'_>) -> Result<Vec<v1::Artifact>, StepEnd> {
    if let Some(forge) = ForgeArtifacts::of(state) {
        let listed = Box::pin(forge.list()).await;
        return listed.map_err(|error| StepEnd::failure(format!("cannot list artifacts: {error}")));
    }
    let request = v1::ListRunArtifactsRequest { lease: Some(host.lease) };
    let listed = host
        .agents
        .call(&request, async |mut client, request| client.list_run_artifacts(request).await)
        .await;
    let failed = |status: tonic::Status| {
        storage_failure(&format!("cannot list artifacts: {}", status.message()))
    };
    Ok(listed.map_err(failed)?.artifacts)
}

/// Makes a listed artifact's files available through `blobs`, downloading them from the forge if
/// necessary.
async fn fetch_artifact(
    state: &JobState<'_>,
    blobs: &Blobs,
    it: &v1::Artifact,
) -> Result<v1::Artifact, StepEnd> {
    let Some(forge) = ForgeArtifacts::of(state) else { return Ok(it.clone()) };
    let brought = Box::pin(forge.download(blobs, &it.name)).await;
    brought.map_err(|error| {
        StepEnd::failure(format!("cannot download artifact `{}`: {error:#}", it.name))
    })
}

async fn write_artifact(
    state: &JobState<'_>,
    host: &Host<'_>,
    artifact: &v1::Artifact,
    (target, as_archive): (PathBuf, bool),
) -> Result<(), StepEnd> {
    let failed = |why: String| {
        storage_failure(&format!("cannot download artifact `{}`: {why}", artifact.name))
    };
    let root: Digest = artifact.root_digest.parse().map_err(|error| failed(format!("{error}")))?;
    let blobs = host.blobs.pinning().outlasting_outages();
    let root = match as_archive {
        true => packed(host, &blobs, artifact, &root)
            .await
            .map_err(|error| failed(format!("{error:#}")))?,
        false => root,
    };
    let tree = blobs.fetch_tree(&root).await.map_err(|it| failed(format_error_chain(&it)))?;
    let folder = state
        .workspace
        .create_dir(&target)
        .map_err(|error| open_failure("download-artifact", &target.to_string_lossy(), &error))?;
    let store = host
        .blobs
        .local()
        .cloned()
        .ok_or_else(|| failed("this agent has no local blob store".to_owned()))?;
    let options = Materialize { owner: state.workspace.user(), ..Materialize::WRITABLE };
    let write = move || materialize_in(&store, &root, &folder, &options);
    state.blocking(write).await.map_err(|error| failed(error.to_string()))?.map_err(|error| {
        StepEnd::failure(format!(
            "cannot write the files of artifact `{}`: {}",
            artifact.name,
            format_error_chain(&error)
        ))
    })?;
    drop(tree);
    Ok(())
}

/// Returns a tree that contains the artifact as a zip archive. An artifact uploaded with
/// `archive: false` is returned unchanged.
async fn packed(
    host: &Host<'_>,
    blobs: &Blobs,
    artifact: &v1::Artifact,
    root: &Digest,
) -> anyhow::Result<Digest> {
    let archive = host.runtime_api.zip_tree(blobs, root).await?;
    let (blobs, artifact, root) = (blobs.clone(), artifact.clone(), *root);
    let save = move || {
        let store =
            blobs.local().ok_or_else(|| anyhow::anyhow!("this agent has no local blob store"))?;
        if artifact.files == 1 && load(store, &root)?.get(&artifact.name).is_some() {
            return Ok(root);
        }
        Ok(single_file_tree(store, &format!("{}.zip", artifact.name), archive)?.root)
    };
    blocking(save).await?
}

/// Returns the value of `HOME` for the job's steps.
fn home_of(state: &JobState<'_>, host: &Host<'_>) -> Option<PathBuf> {
    state.env.get("HOME").or_else(|| host.machine.environment.get("HOME")).map(PathBuf::from)
}

/// Resolves `path` lexically against the workspace. As in GitHub's actions, a leading `~` means the
/// home directory.
fn absolute(path: &str, workspace: &Path, home: Option<&Path>) -> PathBuf {
    normalize(&match (path.strip_prefix('~'), home) {
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => {
            home.join(rest.trim_start_matches('/'))
        }
        _ => workspace.join(path),
    })
}

/// Builds the error for a directory that cannot be opened. `folder` is the path as written in the
/// workflow.
fn open_failure(action: &str, folder: &str, error: &std::io::Error) -> StepEnd {
    let folder = folder.trim();
    StepEnd::failure(if leaves_workspace(error) {
        format!("{action}: `{folder}` is not inside the workspace")
    } else {
        format!("{action}: cannot open `{folder}`: {error}")
    })
}

fn storage_failure(message: &str) -> StepEnd {
    StepEnd::failed(FailureClass::Cache, message)
}
