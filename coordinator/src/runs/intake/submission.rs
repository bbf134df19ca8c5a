//! The submission: the stored document from which every plan of a run is computed. Also validates
//! submit requests.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use steading_model::limits::{CALLED_FILES_MAX, EVENT_BYTES_MAX, PIPELINE_BYTES_MAX};
use steading_model::{Digest, ProjectName, RequestId, Trust};
use steading_planner::JobSelection;
use steading_proto::v1;

/// Maximum length of a path, ref, repository or other name in a submission, in bytes.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum total size of each set of inputs, variables or secrets, in bytes. GitHub allows 48 KiB
/// per secret. With the workflow, overlay and event, a request should stay below 4 MiB.
const VALUES_BYTES_MAX: usize = 512 << 10;
/// Maximum number of `--matrix` values, because every matrix job is compared with all of them.
const MATRIX_VALUES_MAX: usize = 32;

/// A submission as it is stored. As with every stored document, fields may only be added. The maps
/// are sorted, so that equal submissions serialize to equal bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Submission {
    pub(crate) file: String,
    pub(crate) pipeline: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) overlay: Option<String>,
    /// The texts of the reusable workflows that the workflow calls, by path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) called: BTreeMap<String, String>,
    /// Digest of the source tree's root `Directory`, as `HASH/SIZE`.
    pub(crate) source: String,
    pub(crate) event_name: String,
    /// The event's payload, a JSON object.
    pub(crate) event: serde_json::Value,
    #[serde(rename = "ref")]
    pub(crate) git_ref: String,
    pub(crate) sha: String,
    pub(crate) repository: String,
    pub(crate) actor: String,
    #[serde(default)]
    pub(crate) inputs: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) vars: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) dirty: bool,
    /// Digest of the encrypted secrets, as `HASH/SIZE`. Empty if there are none.
    #[serde(default)]
    pub(crate) secrets: String,
    /// Digest of the Git data from which a checkout creates `.git`, as `HASH/SIZE`. Empty if there
    /// is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) git: String,
    /// The repository's Git URL. If empty, the URL is derived from `repository`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) repository_url: String,
    /// Whether the project had secrets at admission and the run may use them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_secrets: bool,
    /// Whether the run is on one of the project's trusted refs, and the farm has verified its ref
    /// and commit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_protected: bool,
    /// Set for a job that a bridge took from a forge's own CI system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) of_forge: Option<ForgeContexts>,
    /// The forge that reported the run's event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) server: Option<Server>,
    /// The email address of the commit's author.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) author: String,
    /// The evaluated `run-name` of the workflow.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) run_name: String,
    /// The variables of the project's environments, by environment name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) environment_vars: BTreeMap<String, BTreeMap<String, String>>,
    /// The names in `vars` that came from the submitter instead of the project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) own_vars: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) order: Option<Ordered>,
    #[serde(default, skip_serializing_if = "JobSelection::is_whole")]
    pub(crate) part: JobSelection,
    /// Whether the run was submitted with `--cache`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cache: bool,
}

/// Placeholder for the run's ID in its name, which is evaluated before the ID is assigned.
pub(crate) const RUN_ID_PLACEHOLDER: &str = "\u{fffc}";

/// `github.server_url` and `github.api_url`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) url: String,
    pub(crate) api_url: String,
}

/// The promotion or rollback that `stead promote` or `stead rollback` requested.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ordered {
    pub(crate) by: String,
    pub(crate) environment: String,
    /// The release, as `release-N`.
    pub(crate) release: String,
    pub(crate) rollback: bool,
    pub(crate) supersede: bool,
}

/// The expression contexts that a forge supplied for a bridged job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForgeContexts {
    pub(crate) github: serde_json::Value,
    pub(crate) inputs: serde_json::Value,
}

impl Submission {
    pub(crate) fn is_pull_request(&self) -> bool {
        self.event_name.starts_with("pull_request") || self.event.get("pull_request").is_some()
    }
}

/// A submit request that has been parsed and checked against the size limits.
#[derive(Debug)]
pub(crate) struct ValidatedRequest {
    pub(crate) project: ProjectName,
    pub(crate) request_id: RequestId,
    pub(crate) source: Digest,
    /// Digest of the Git data that accompanies the source snapshot, if any was uploaded.
    pub(crate) git: Option<Digest>,
    pub(crate) submission: Submission,
    pub(crate) secrets: BTreeMap<String, String>,
    /// The highest trust level that the run may get.
    pub(crate) trust_max: Trust,
    pub(crate) ref_is_known: bool,
}

/// Why a submit request is invalid. Always a user error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubmissionError {
    #[error("{0}")]
    Name(#[from] steading_model::ParseNameError),
    #[error("invalid `source_digest`: {0}")]
    Source(#[from] steading_model::ParseDigestError),
    #[error("`{field}` is too long: {len} bytes, the limit is {max}")]
    TooLong { field: &'static str, len: usize, max: usize },
    #[error("too many called workflows: {0}, the limit is {CALLED_FILES_MAX}")]
    Called(usize),
    #[error("`{field}` is empty")]
    Empty { field: &'static str },
    #[error("{file}: invalid UTF-8 at byte {at}; save the file as UTF-8")]
    Utf8 { file: String, at: usize },
    #[error("`event_payload` is not a JSON object: {0}")]
    Event(String),
    #[error("invalid `repository_digest`: {0}")]
    Repository(#[source] steading_model::ParseDigestError),
    #[error("invalid `sha`: expected 40 hexadecimal digits")]
    Sha,
    #[error("invalid name `{name}` in `{field}`: expected only letters, digits and `_`")]
    EntryName { field: &'static str, name: String },
    #[error("invalid `matrix` entry `{0}`: expected KEY=VALUE")]
    Matrix(String),
    #[error("too many `--matrix` values: {0}, the limit is {MATRIX_VALUES_MAX}")]
    MatrixValues(usize),
    #[error("{0}")]
    Input(String),
}

impl ValidatedRequest {
    /// Validates and converts a submit request.
    pub(crate) fn from_wire(request: v1::SubmitRequest) -> Result<Self, SubmissionError> {
        let project = match request.project.as_str() {
            "" => steading_core::PROJECT_DEFAULT.parse()?,
            project => project.parse()?,
        };
        let request_id = request.request_id.parse()?;
        let trust_max = match request.trust_max {
            0 => Trust::Trusted,
            // Treat an unknown level from a newer client as the lowest, so that it can never grant
            // more trust than intended.
            _ => request.trust_max().to_model().unwrap_or(Trust::Foreign),
        };
        let file = bounded("file", request.file)?;
        if file.is_empty() {
            return Err(SubmissionError::Empty { field: "file" });
        }
        let pipeline = text(&file, request.pipeline)?;
        let overlay = match request.overlay {
            overlay if overlay.is_empty() => None,
            overlay => Some(text(".steading/overlay.yml", overlay)?),
        };
        let called = called(request.called, pipeline.len())?;
        let secrets = entries("secrets", request.secrets)?;
        let submission = Submission {
            pipeline,
            overlay,
            called,
            source: request.source_digest,
            event_name: match bounded("event_name", request.event_name)? {
                name if name.is_empty() => "push".to_owned(),
                name => name,
            },
            event: event(&request.event_payload)?,
            git_ref: bounded("ref", request.r#ref)?,
            sha: sha(request.sha)?,
            repository: bounded("repository", request.repository)?,
            actor: bounded("actor", request.actor)?,
            inputs: request.inputs.into_iter().collect(),
            own_vars: std::collections::BTreeSet::from_iter(request.vars.keys().cloned())
                .into_iter()
                .collect(),
            vars: entries("vars", request.vars)?,
            env: request.env.into_iter().collect(),
            dirty: request.dirty,
            git: request.repository_digest,
            repository_url: bounded("repository_url", request.repository_url)?,
            file,
            author: bounded("author", request.author)?,
            part: part(request.jobs, &request.matrix)?,
            cache: request.cache,
            ..Submission::default()
        };
        for (field, map) in [("inputs", &submission.inputs), ("env", &submission.env)] {
            bounded_map(field, map)?;
        }
        let source = submission.source.parse()?;
        let git = match submission.git.as_str() {
            "" => None,
            digest => Some(digest.parse().map_err(SubmissionError::Repository)?),
        };
        let ref_is_known = request.ref_is_known;
        Ok(Self { project, request_id, source, git, submission, secrets, trust_max, ref_is_known })
    }
}

impl Submission {
    /// Serializes the submission as JSON.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("text and JSON values are always written")
    }
}

fn text(file: &str, bytes: Bytes) -> Result<String, SubmissionError> {
    let len = bytes.len();
    if len > PIPELINE_BYTES_MAX {
        let field = if file.ends_with("overlay.yml") { "overlay" } else { "pipeline" };
        return Err(SubmissionError::TooLong { field, len, max: PIPELINE_BYTES_MAX });
    }
    String::from_utf8(bytes.into()).map_err(|error| SubmissionError::Utf8 {
        file: file.to_owned(),
        at: error.utf8_error().valid_up_to(),
    })
}

/// Checks the called workflows. They travel in one message with the main workflow of `pipeline_len`
/// bytes, and share its size limit.
fn called(
    files: HashMap<String, String>,
    pipeline_len: usize,
) -> Result<BTreeMap<String, String>, SubmissionError> {
    let count = steading_workflow::count_workflows(files.keys());
    if count > CALLED_FILES_MAX {
        return Err(SubmissionError::Called(count));
    }
    let len = files.iter().map(|(path, text)| path.len() + text.len()).sum::<usize>();
    let len = len + pipeline_len;
    if !files.is_empty() && len > PIPELINE_BYTES_MAX {
        let field = "pipeline` with `called";
        return Err(SubmissionError::TooLong { field, len, max: PIPELINE_BYTES_MAX });
    }
    Ok(files.into_iter().collect())
}

fn part(jobs: Vec<String>, pairs: &[String]) -> Result<JobSelection, SubmissionError> {
    if pairs.len() > MATRIX_VALUES_MAX {
        return Err(SubmissionError::MatrixValues(pairs.len()));
    }
    // Add one byte per entry, so that empty entries count too.
    let len = jobs.iter().chain(pairs).map(|text| text.len() + 1).sum();
    if len > TEXT_BYTES_MAX {
        return Err(SubmissionError::TooLong {
            field: "--job` with `--matrix",
            len,
            max: TEXT_BYTES_MAX,
        });
    }
    let mut matrix = BTreeMap::<String, Vec<String>>::new();
    for pair in pairs {
        let (key, value) =
            pair.split_once('=').ok_or_else(|| SubmissionError::Matrix(pair.clone()))?;
        matrix.entry(key.to_owned()).or_default().push(value.to_owned());
    }
    Ok(JobSelection { jobs, matrix })
}

fn event(payload: &[u8]) -> Result<serde_json::Value, SubmissionError> {
    if payload.len() > EVENT_BYTES_MAX {
        let (len, max) = (payload.len(), EVENT_BYTES_MAX);
        return Err(SubmissionError::TooLong { field: "event_payload", len, max });
    }
    if payload.is_empty() {
        return Ok(serde_json::Value::Object(serde_json::Map::new()));
    }
    match serde_json::from_slice(payload) {
        Ok(event @ serde_json::Value::Object(_)) => Ok(event),
        Ok(_) => Err(SubmissionError::Event("found a different JSON type".to_owned())),
        Err(error) => Err(SubmissionError::Event(error.to_string())),
    }
}

fn sha(sha: String) -> Result<String, SubmissionError> {
    if sha.is_empty() || steading_model::is_commit(&sha) {
        Ok(sha.to_ascii_lowercase())
    } else {
        Err(SubmissionError::Sha)
    }
}

fn bounded(field: &'static str, value: String) -> Result<String, SubmissionError> {
    match value.len() {
        len if len > TEXT_BYTES_MAX => {
            Err(SubmissionError::TooLong { field, len, max: TEXT_BYTES_MAX })
        }
        _ => Ok(value),
    }
}

/// Validates secrets or variables, whose names must be usable in expressions.
fn entries(
    field: &'static str,
    map: impl IntoIterator<Item = (String, String)>,
) -> Result<BTreeMap<String, String>, SubmissionError> {
    let map: BTreeMap<String, String> = map.into_iter().collect();
    bounded_map(field, &map)?;
    match map.keys().find(|name| !is_entry_name(name)) {
        Some(name) => Err(SubmissionError::EntryName { field, name: name.clone() }),
        None => Ok(map),
    }
}

/// Whether `name` is a valid name for a secret or variable.
pub(crate) fn is_entry_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn bounded_map(field: &'static str, map: &BTreeMap<String, String>) -> Result<(), SubmissionError> {
    let len = map.iter().map(|(name, value)| name.len() + value.len()).sum();
    if len > VALUES_BYTES_MAX {
        return Err(SubmissionError::TooLong { field, len, max: VALUES_BYTES_MAX });
    }
    match map.keys().find(|name| name.is_empty() || name.contains(['=', '\0'])) {
        Some(name) => Err(SubmissionError::EntryName { field, name: name.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_request_error_names_the_problem() {
        check(|_| (), "ok");
        check(|request| request.project = "no spaces".into(), "character ` ` in project name");
        check(|request| request.request_id.clear(), "the request id is empty");
        check(|request| request.file.clear(), "`file` is empty");
        check(|request| request.source_digest = "x".into(), "no `/` between hash and size");
        check(|request| request.matrix = vec!["os".into()], "invalid `matrix` entry `os`");
        check(
            |request| request.jobs = vec![String::new(); 5000],
            "`--matrix` is too long: 5000 bytes",
        );
        check(|request| request.matrix = vec!["a=b".into(); 33], "`--matrix` values: 33");
        check(|request| request.sha = "main".into(), "`sha`: expected 40 hexadecimal digits");
        check(
            |request| request.event_payload = Bytes::from_static(b"[]"),
            "found a different JSON type",
        );
        check(|request| request.event_payload = Bytes::from_static(b"{"), "EOF while parsing");
        check(
            |request| request.pipeline = Bytes::from_static(b"on: \xff"),
            "ci.yml: invalid UTF-8 at byte 4",
        );
        check(
            |request| request.pipeline = vec![b'#'; PIPELINE_BYTES_MAX + 1].into(),
            "`pipeline` is too long: 1048577 bytes, the limit is 1048576",
        );
        let called = |count: usize, text: &str| {
            let files = (0..count).map(|n| (format!("{n}.yml"), text.to_owned()));
            files.collect::<HashMap<_, _>>()
        };
        check(|request| request.called = called(50, "x"), "ok");
        check(|request| request.called = called(51, "x"), "too many called workflows: 51");
        let half = "x".repeat(PIPELINE_BYTES_MAX / 2);
        check(
            |request| request.called = called(2, &half),
            "with `called` is too long: 1048586 bytes",
        );
        check(
            |request| request.secrets = [("a-b".to_owned(), String::new())].into(),
            "invalid name `a-b` in `secrets`",
        );
        check(
            |request| request.env = [("A".to_owned(), "x".repeat(VALUES_BYTES_MAX))].into(),
            "`env` is too long: 524289 bytes",
        );
    }

    fn check(change: impl FnOnce(&mut v1::SubmitRequest), want: &str) {
        let mut request = v1::SubmitRequest {
            request_id: "1".into(),
            file: "ci.yml".into(),
            source_digest: format!("{}/0", "0".repeat(64)),
            ..Default::default()
        };
        change(&mut request);
        match ValidatedRequest::from_wire(request) {
            Ok(_) => assert_eq!(want, "ok"),
            Err(error) => {
                assert!(error.to_string().contains(want), "want `{want}`, got `{error}`");
            }
        }
    }
}
