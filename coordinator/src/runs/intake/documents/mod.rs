//! Reads and writes the coordinator's documents in the blob store: submissions, job specifications
//! and job results. Recently used documents are kept in bounded in-memory caches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde_json::Value;
use steading_cas::{DurableStoreError, TieredStore};
use steading_model::limits::{NAME_BYTES_MAX, truncate_utf8};
use steading_model::{Digest, DigestFunction, Space};
use steading_planner::{ExecutionSite, LocalMachine};
use steading_workflow::job::{JobResult, JobSpec};
use steading_workflow::{Diagnostic, Pipeline, StoredSpec};

use crate::runs::intake::github_context;
use crate::runs::intake::secrets::{Sealer, SecretsError};
use crate::runs::intake::submission::{ForgeContexts, Submission, SubmissionError};
use crate::util::lru_cache::WeightedLru;

/// Size of the submission cache, in bytes of JSON. A parsed submission takes several times as much
/// memory.
const SUBMISSION_BYTES_MAX: usize = 8 << 20;
/// Size of the parsed workflow cache, in bytes. Consecutive runs usually have the same workflow.
const PIPELINE_BYTES_MAX: usize = 2 << 20;
/// Size of the job specification cache, in bytes. A planned job is usually offered soon afterwards.
const SPEC_BYTES_MAX: usize = 32 << 20;
/// Size of the job result cache, in bytes.
const RESULT_BYTES_MAX: usize = 16 << 20;
/// Number of cached submission summaries, which lists of runs use.
const FACTS_MAX: usize = 10_000;
/// Maximum size of a document, in bytes. The farm never writes a larger one.
const DOCUMENT_BYTES_MAX: u64 = 64 << 20;

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// An error from reading, storing or planning a document.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DocumentError {
    #[error("{what} `{digest}` is no longer in the store: submit the run again")]
    Missing { what: &'static str, digest: Digest },
    #[error("{what} `{digest}` exceeds the size limit")]
    TooLarge { what: &'static str, digest: Digest },
    #[error("cannot read {what} `{digest}`: {why}")]
    Unreadable { what: &'static str, digest: Digest, why: String },
    #[error("{0}")]
    CallersSecrets(String),
    /// The workflow cannot be planned. Always a user error.
    #[error("{0}")]
    Plan(String),
    #[error("cannot access the store")]
    Store(#[from] DurableStoreError),
    #[error("cannot decrypt the secrets of submission `{digest}`")]
    Secrets {
        digest: Digest,
        #[source]
        source: SecretsError,
    },
}

impl DocumentError {
    /// Whether a retry may succeed, because the store was merely unavailable or full.
    pub(crate) const fn is_transient(&self) -> bool {
        let Self::Store(error) = self else { return false };
        !matches!(error, DurableStoreError::Setting { .. } | DurableStoreError::NotShared { .. })
    }
}

/// Converts a permanent error, such as a missing or invalid document, to `None`. Transient errors
/// are passed on.
pub(crate) fn unless_gone<T>(read: Result<T, DocumentError>) -> Result<Option<T>, DocumentError> {
    match read {
        Err(error) if error.is_transient() => Err(error),
        read => Ok(read.ok()),
    }
}

/// A parsed submission: everything that planning needs apart from job results.
pub(crate) struct ParsedSubmission {
    pub(crate) submission: Submission,
    pub(crate) pipeline: Arc<Pipeline>,
    pub(crate) warnings: Vec<Diagnostic>,
    pub(crate) github: Value,
    pub(crate) inputs: Value,
    pub(crate) vars: Value,
    pub(crate) env: Vec<(String, String)>,
    secrets: OnceLock<Arc<BTreeMap<String, String>>>,
}

/// Shows only the file name, because the other fields hold secrets.
impl std::fmt::Debug for ParsedSubmission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parsed").field("file", &self.submission.file).finish_non_exhaustive()
    }
}

/// Why a submission cannot be parsed. Always a user error.
#[derive(Debug)]
pub(crate) enum ParseError {
    Diagnostics(Vec<Diagnostic>),
    Inputs(SubmissionError),
}

impl std::fmt::Display for ParseError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Diagnostics(diagnostics) => {
                let lines: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
                f.write_str(&lines.join("\n"))
            }
            Self::Inputs(error) => error.fmt(f),
        }
    }
}

impl ParsedSubmission {
    /// Parses the workflow and validates the inputs.
    pub(crate) fn new(submission: Submission) -> Result<Self, ParseError> {
        let read = read_pipeline(&submission)?;
        Self::with(submission, read)
    }

    fn with(
        submission: Submission,
        (pipeline, warnings): ParsedWorkflow,
    ) -> Result<Self, ParseError> {
        let inputs = submission.inputs_context(&pipeline).map_err(ParseError::Inputs)?;
        let (github, inputs) = match submission.of_forge.clone() {
            Some(ForgeContexts { github, inputs }) => (github, inputs),
            None => (github_context::context(&submission, pipeline.title(), &inputs), inputs),
        };
        Ok(Self {
            github,
            inputs,
            vars: serde_json::json!(submission.vars),
            env: submission.env.clone().into_iter().collect(),
            pipeline,
            warnings,
            submission,
            secrets: OnceLock::new(),
        })
    }

    /// The keys of the workflow's jobs that a partial run omits.
    pub(crate) fn left_out(&self) -> BTreeSet<&str> {
        let Ok(Some(chosen)) = self.submission.part.chosen(&self.pipeline) else {
            return BTreeSet::new();
        };
        self.pipeline.jobs.iter().map(|job| &*job.key).filter(|key| !chosen.contains(key)).collect()
    }

    /// Caches the plaintext secrets, so that they need not be read and decrypted again.
    pub(crate) fn cache_secrets(&self, secrets: BTreeMap<String, String>) {
        // If the secrets are already set, they are the same.
        let _ = self.secrets.set(Arc::new(secrets));
    }
}

/// A parsed workflow and its warnings.
type ParsedWorkflow = (Arc<Pipeline>, Vec<Diagnostic>);

fn read_pipeline(submission: &Submission) -> Result<ParsedWorkflow, ParseError> {
    let Submission { file, pipeline, overlay, called, .. } = submission;
    let overlay = overlay.as_ref().map(String::as_bytes);
    let parsed = steading_workflow::parse_with(file, pipeline.as_bytes(), overlay, called);
    let mut parsed = parsed.map_err(ParseError::Diagnostics)?;
    if submission.cache {
        parsed.pipeline.cache_by_default();
    }
    Ok((Arc::new(parsed.pipeline), parsed.warnings))
}

/// The details of a submission that lists of runs display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubmissionSummary {
    pub(crate) git_ref: String,
    pub(crate) sha: String,
    pub(crate) event_name: String,
    pub(crate) schedule: String,
    pub(crate) run_name: String,
    /// The pull request's title, or the first line of the commit message.
    pub(crate) title: String,
    pub(crate) actor: String,
    /// The job selection of a partial run. Empty for a full run.
    pub(crate) part: String,
}

/// The blobs that a submission refers to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubmissionBlobs {
    pub(crate) source: Digest,
    pub(crate) secrets: Option<Digest>,
    /// The Git data that accompanies the source snapshot.
    pub(crate) git: Option<Digest>,
}

/// The parts of a job's result that the coordinator uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResultFacts {
    pub(crate) outputs: BTreeMap<String, String>,
    /// The log blob of each stream.
    pub(crate) logs: BTreeMap<u32, Digest>,
    pub(crate) tests: Option<Digest>,
}

/// The document store for all projects. Use [`Documents::of`] to read or write one project's
/// documents.
#[derive(Debug)]
pub(crate) struct Documents {
    front: TieredStore,
    sealer: Sealer,
    /// Set for `stead run` on the user's own machine.
    alone: Option<LocalMachine>,
    submissions: WeightedLru<Digest, Arc<ParsedSubmission>>,
    /// Keyed by cache namespace and the digest of all workflow texts. The namespace keeps response
    /// times from revealing other projects' workflows.
    pipelines: WeightedLru<(Space, Digest), ParsedWorkflow>,
    specs: WeightedLru<Digest, Bytes>,
    /// Keyed by cache namespace as well as digest, because agents supply these digests and could
    /// name another project's result. The other caches need no namespace if their digests come from
    /// the state.
    results: WeightedLru<(Space, Digest), Arc<ResultFacts>>,
    facts: WeightedLru<Digest, Arc<SubmissionSummary>>,
}

impl Documents {
    pub(crate) fn new(front: TieredStore, sealer: Sealer, alone: Option<LocalMachine>) -> Self {
        Self {
            front,
            sealer,
            alone,
            submissions: WeightedLru::new(SUBMISSION_BYTES_MAX),
            pipelines: WeightedLru::new(PIPELINE_BYTES_MAX),
            specs: WeightedLru::new(SPEC_BYTES_MAX),
            results: WeightedLru::new(RESULT_BYTES_MAX),
            facts: WeightedLru::new(FACTS_MAX),
        }
    }

    /// The tiered store, for data that belongs to no project.
    pub(crate) fn front(&self) -> &TieredStore {
        &self.front
    }

    /// Whether jobs run on a farm or on the user's own machine.
    pub(crate) fn site(&self) -> ExecutionSite<'_> {
        self.alone.as_ref().map_or(ExecutionSite::Farm, ExecutionSite::LocalMachine)
    }

    pub(crate) fn sealer(&self) -> &Sealer {
        &self.sealer
    }

    /// Returns the document store for one project's cache namespace.
    pub(crate) fn of(self: &Arc<Self>, space: Space) -> ProjectDocuments {
        ProjectDocuments { front: self.front.for_space(space), all: Arc::clone(self) }
    }
}

/// The documents in one cache namespace. Methods that access the store block on I/O.
#[derive(Clone, Debug)]
pub(crate) struct ProjectDocuments {
    all: Arc<Documents>,
    front: TieredStore,
}

impl ProjectDocuments {
    /// The project's blob store.
    pub(crate) fn front(&self) -> &TieredStore {
        &self.front
    }

    /// A handle whose reads do not count as uses for eviction.
    pub(crate) fn untracked(self) -> Self {
        Self { front: self.front.untracked(), ..self }
    }

    /// The document store shared by all projects.
    pub(crate) fn all(&self) -> &Documents {
        &self.all
    }

    /// Stores blobs, which are durable when this returns. Blocks on I/O.
    pub(crate) fn put_many<'a>(
        &self,
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        self.front.put_many_blocking(FUNCTION, blobs)
    }

    /// Like [`Parsed::new`], but reuses a cached parse of the same workflow.
    pub(crate) fn parse(&self, submission: Submission) -> Result<ParsedSubmission, ParseError> {
        let Submission { file, pipeline, overlay, called, cache, .. } = &submission;
        let texts = serde_json::json!([file, pipeline, overlay, called, cache]).to_string();
        let key = (self.front.space(), steading_cas::hash::digest_of(FUNCTION, texts.as_bytes()));
        let read = self.all.pipelines.get(&key).map_or_else(|| read_pipeline(&submission), Ok)?;
        let warned: usize = read.1.iter().map(|warning| warning.to_string().len()).sum();
        self.all.pipelines.insert(key, read.clone(), texts.len().max(read.0.weight()) + warned);
        ParsedSubmission::with(submission, read)
    }

    /// Caches a submission that was just stored.
    pub(crate) fn cache_submission(&self, digest: Digest, parsed: Arc<ParsedSubmission>) {
        self.all.facts.insert(digest, Arc::new(facts_of(&parsed.submission)), 1);
        let weight = usize::try_from(digest.size).unwrap_or(usize::MAX);
        // Cap the workflow's weight so that it always fits in the cache, because every plan of the
        // run needs it.
        let weight = weight.max(parsed.pipeline.weight().min(SUBMISSION_BYTES_MAX));
        self.all.submissions.insert(digest, parsed, weight);
    }

    /// Caches a job specification that was just stored.
    pub(crate) fn cache_spec(&self, digest: Digest, bytes: Bytes) {
        let weight = bytes.len();
        self.all.specs.insert(digest, bytes, weight);
    }

    /// Reads and parses a submission. Blocks on a cache miss.
    pub(crate) fn submission(
        &self,
        digest: &Digest,
    ) -> Result<Arc<ParsedSubmission>, DocumentError> {
        if let Some(parsed) = self.all.submissions.get(digest) {
            return Ok(parsed);
        }
        let submission = self.read_submission(digest)?;
        let parsed = self.parse(submission).map_err(unreadable(SUBMISSION, digest))?;
        let parsed = Arc::new(parsed);
        self.cache_submission(*digest, Arc::clone(&parsed));
        Ok(parsed)
    }

    /// Returns the blobs that a submission refers to. Blocks on a cache miss.
    pub(crate) fn submission_blobs(
        &self,
        digest: &Digest,
    ) -> Result<SubmissionBlobs, DocumentError> {
        let named = |submission: &Submission| {
            let source = submission.source.parse().map_err(unreadable(SUBMISSION, digest))?;
            let [secrets, git] = [&submission.secrets, &submission.git].map(|d| d.parse().ok());
            Ok(SubmissionBlobs { source, secrets, git })
        };
        match self.all.submissions.get(digest) {
            Some(parsed) => named(&parsed.submission),
            None => named(&self.read_submission(digest)?),
        }
    }

    /// Returns a submission's summary. Blocks on a cache miss.
    pub(crate) fn facts(&self, digest: &Digest) -> Result<Arc<SubmissionSummary>, DocumentError> {
        if let Some(facts) = self.all.facts.get(digest) {
            return Ok(facts);
        }
        let facts = Arc::new(facts_of(&self.read_submission(digest)?));
        self.all.facts.insert(*digest, Arc::clone(&facts), 1);
        Ok(facts)
    }

    /// Returns a submission's summary if it is cached.
    pub(crate) fn cached_facts(&self, digest: &Digest) -> Option<Arc<SubmissionSummary>> {
        self.all.facts.get(digest)
    }

    /// Returns a submission's decrypted secrets. Blocks on a cache miss.
    pub(crate) fn secrets(
        &self,
        parsed: &ParsedSubmission,
    ) -> Result<Arc<BTreeMap<String, String>>, DocumentError> {
        if let Some(secrets) = parsed.secrets.get() {
            return Ok(Arc::clone(secrets));
        }
        let secrets = match parsed.submission.secrets.as_str() {
            "" => BTreeMap::new(),
            digest => {
                let digest = digest.parse().map_err(|_| DocumentError::Unreadable {
                    what: "reference to encrypted secrets",
                    digest: Digest { hash: [0; 32], size: 0 },
                    why: format!("`{digest}` is not a valid digest"),
                })?;
                let sealed = self.read("encrypted secrets", &digest)?;
                self.all
                    .sealer
                    .open_sealed(&sealed)
                    .map_err(|source| DocumentError::Secrets { digest, source })?
            }
        };
        Ok(Arc::clone(parsed.secrets.get_or_init(|| Arc::new(secrets))))
    }

    /// Returns a job specification's bytes if they are cached.
    pub(crate) fn cached_spec(&self, digest: &Digest) -> Option<Bytes> {
        self.all.specs.get(digest)
    }

    /// Returns a submission if it is cached together with its secrets.
    pub(crate) fn cached_submission(&self, digest: &Digest) -> Option<Arc<ParsedSubmission>> {
        self.all
            .submissions
            .get(digest)
            .filter(|parsed| parsed.submission.secrets.is_empty() || parsed.secrets.get().is_some())
    }

    /// Reads a job specification's bytes. Blocks on a cache miss.
    pub(crate) fn spec(&self, digest: &Digest) -> Result<Bytes, DocumentError> {
        if let Some(bytes) = self.all.specs.get(digest) {
            return Ok(bytes);
        }
        let bytes = self.read(SPEC, digest)?;
        self.cache_spec(*digest, bytes.clone());
        Ok(bytes)
    }

    /// Returns the digests of a job specification's separately stored parts. Blocks on a cache
    /// miss.
    pub(crate) fn parts_of_spec(&self, digest: &Digest) -> Result<Vec<Digest>, DocumentError> {
        let parts = StoredSpec::read(&self.spec(digest)?).and_then(|stored| stored.parts());
        let parts = parts.map_err(unreadable(SPEC, digest))?;
        Ok(parts.into_iter().map(|(_, part)| part).collect())
    }

    /// Reads a job specification and fills in its separately stored parts. Blocks on a cache miss.
    pub(crate) fn whole_spec(&self, digest: &Digest) -> Result<JobSpec, DocumentError> {
        let unreadable = unreadable(SPEC, digest);
        let mut stored = StoredSpec::read(&self.spec(digest)?).map_err(&unreadable)?;
        for (place, part) in stored.parts().map_err(&unreadable)? {
            stored.fill(&place, &self.spec(&part)?).map_err(&unreadable)?;
        }
        stored.spec().map_err(unreadable)
    }

    /// Reads a job's result. Blocks on a cache miss.
    pub(crate) fn result(&self, digest: &Digest) -> Result<Arc<ResultFacts>, DocumentError> {
        if let Some(facts) = self.all.results.get(&(self.front.space(), *digest)) {
            return Ok(facts);
        }
        let bytes = self.read(RESULT, digest)?;
        let result: JobResult =
            serde_json::from_slice(&bytes).map_err(unreadable(RESULT, digest))?;
        let logs =
            result.logs.iter().filter_map(|(stream, blob)| Some((*stream, blob.parse().ok()?)));
        let facts = Arc::new(ResultFacts {
            logs: logs.collect(),
            outputs: result.outputs,
            tests: result.tests.and_then(|it| it.cases.parse().ok()),
        });
        self.all.results.insert((self.front.space(), *digest), Arc::clone(&facts), bytes.len());
        Ok(facts)
    }

    /// Reads a document's bytes. `what` names the kind of document in errors. Blocks on I/O.
    pub(crate) fn read(&self, what: &'static str, digest: &Digest) -> Result<Bytes, DocumentError> {
        if digest.size > DOCUMENT_BYTES_MAX {
            return Err(DocumentError::TooLarge { what, digest: *digest });
        }
        let bytes = self.front.get_blocking(FUNCTION, digest)?;
        bytes.ok_or(DocumentError::Missing { what, digest: *digest })
    }

    fn read_submission(&self, digest: &Digest) -> Result<Submission, DocumentError> {
        let bytes = self.read(SUBMISSION, digest)?;
        serde_json::from_slice(&bytes).map_err(unreadable(SUBMISSION, digest))
    }
}

const SUBMISSION: &str = "submission";
pub(crate) const SPEC: &str = "job spec";
const RESULT: &str = "job result";

/// Returns a function that builds the error for a document that exists but cannot be parsed.
pub(crate) fn unreadable<E: ToString>(
    what: &'static str,
    &digest: &Digest,
) -> impl Fn(E) -> DocumentError {
    move |why| DocumentError::Unreadable { what, digest, why: why.to_string() }
}

fn facts_of(submission: &Submission) -> SubmissionSummary {
    let places = ["/pull_request/title", "/head_commit/message", "/release/name"];
    let title =
        places.iter().find_map(|place| submission.event.pointer(place)?.as_str()?.lines().next());
    SubmissionSummary {
        title: truncate_utf8(title.unwrap_or_default(), NAME_BYTES_MAX).to_owned(),
        actor: truncate_utf8(&submission.actor, NAME_BYTES_MAX).to_owned(),
        part: truncate_utf8(&submission.part.to_string(), NAME_BYTES_MAX).to_owned(),
        schedule: truncate_utf8(
            submission.event["schedule"].as_str().unwrap_or_default(),
            NAME_BYTES_MAX,
        )
        .to_owned(),
        run_name: submission.run_name.clone(),
        git_ref: submission.git_ref.clone(),
        sha: submission.sha.clone(),
        event_name: submission.event_name.clone(),
    }
}

#[cfg(test)]
mod tests;
