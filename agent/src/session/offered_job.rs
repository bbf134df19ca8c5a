//! Loads an offered job: its specification, its secrets and its cache namespace.

use std::collections::BTreeMap;

use bytes::Bytes;
use steading_cas::Blobs;
use steading_model::limits::truncate_utf8;
use steading_model::{Conclusion, Digest, FailureClass, Space};
use steading_proto::v1;
use steading_workflow::job::{Annotation, ContainerSpec, JobResult, JobSpec};
use steading_workflow::{StoredSpec, StoredSpecError};

use crate::runner::ContainerSetup;
use crate::step_cache::Scopes;

/// Maximum length of the list of secret names in a notice, in bytes.
const NAMES_BYTES_MAX: usize = 400;

/// An offered job, with its specification loaded.
pub(super) struct Job {
    pub(super) space: Space,
    /// The blob store, scoped to the job's project.
    pub(super) blobs: Blobs,
    pub(super) scopes: Scopes,
    pub(super) spec: JobSpec,
    pub(super) secrets: BTreeMap<String, String>,
    pub(super) repetition: v1::Repetition,
    /// The names of the secrets that a step may receive without making the job unsafe to retry.
    pub(super) repeatable_secrets: Vec<String>,
    /// The memory that the farm has reserved because an earlier attempt was evicted, or 0.
    pub(super) reserved_memory_mib: u32,
    /// Whether the job's container image was chosen by a `runs-on` label. The container then
    /// emulates a runner machine.
    pub(super) is_machine: bool,
    pub(super) before: ContainerSetup,
}

impl Job {
    /// Runs the job in the image that one of its `runs-on` labels maps to, unless the job specifies
    /// its own container.
    pub(super) fn with_label_image(mut self, images: &BTreeMap<String, String>) -> Self {
        let image = self.spec.runs_on.iter().find_map(|label| images.get(label));
        if let (None, Some(image)) = (&self.spec.container, image) {
            let image = image.clone();
            self.spec.container = Some(ContainerSpec { image, ..ContainerSpec::default() });
            self.is_machine = true;
        }
        self
    }

    /// For a failed job, returns a notice that lists the referenced secrets that were empty or
    /// unset.
    pub(super) fn empty_secrets_notice(&self, result: &JobResult) -> Option<Annotation> {
        let step =
            result.steps.iter().find(|it| it.conclusion == Conclusion::Failure.as_str())?.index;
        let given = || self.secrets.iter().filter(|(_, value)| !value.is_empty());
        // Skip `GITHUB_TOKEN`, which users do not set themselves.
        let is_known = |name: &str| {
            name == "github_token" || given().any(|(it, _)| it.eq_ignore_ascii_case(name))
        };
        let lacking = self.spec.reads_secrets.iter().flatten().filter(|name| !is_known(name));
        let names = Vec::from_iter(lacking.map(|name| name.to_uppercase())).join(", ");
        let names = truncate_utf8(&names, NAMES_BYTES_MAX);
        let whose = match self.spec.secrets.is_empty() {
            true => " (pass `--secret NAME`, or on a farm run `stead secret set`)",
            false => {
                " (these are the names in the called workflow; check what the calling job passes \
                 in `secrets`)"
            }
        };
        let message = format!("this job references secrets that were empty: {names}{whose}");
        let level = "notice".to_owned();
        (!names.is_empty()).then(|| Annotation { level, message, step, ..Annotation::default() })
    }
}

pub(super) async fn load(blobs: &Blobs, offer: v1::Offer) -> Result<Job, (FailureClass, String)> {
    let (space, scopes) = (Space::from_number(offer.project_number), Scopes::of(&offer));
    let repetition = offer.repetition();
    let bytes: Bytes = if offer.spec.is_empty() {
        let digest: Digest = offer
            .spec_digest
            .parse()
            .map_err(|error| (FailureClass::Config, format!("invalid job spec digest: {error}")))?;
        blob(blobs, &digest).await?
    } else {
        offer.spec
    };
    let unreadable = |error: StoredSpecError| {
        (FailureClass::Config, format!("cannot parse the job spec: {error}"))
    };
    let mut stored = StoredSpec::read(&bytes).map_err(unreadable)?;
    for (place, digest) in stored.parts().map_err(unreadable)? {
        let part = blob(blobs, &digest).await?;
        stored.fill(&place, &part).map_err(unreadable)?;
    }
    let mut spec = stored.spec().map_err(unreadable)?;
    if !spec.kind().is_bridged() {
        set_run_context(&mut spec, offer.run_id, offer.run_attempt, &offer.retried_by);
    }
    spec.forge_owner_urls = offer.forge_owner_urls;
    let secrets = offer.secrets.into_iter().collect();
    Ok(Job {
        space,
        blobs: blobs.clone(),
        scopes,
        spec,
        secrets,
        repetition,
        repeatable_secrets: offer.repeatable_secrets,
        reserved_memory_mib: offer.reserved_memory_mib,
        is_machine: false,
        before: ContainerSetup::default(),
    })
}

/// Fetches a blob that holds all or part of the job specification.
async fn blob(blobs: &Blobs, digest: &Digest) -> Result<Bytes, (FailureClass, String)> {
    let got = blobs.get(digest).await;
    got.map_err(|error| (FailureClass::Cache, format!("cannot fetch the job spec: {error}")))?
        .ok_or_else(|| {
            (FailureClass::Cache, format!("job spec {digest} not found in the blob store"))
        })
}

/// Adds the run's identity to the `github` context. The specification omits it, so that identical
/// jobs of different runs share one blob.
fn set_run_context(spec: &mut JobSpec, run_id: u64, run_attempt: u32, retried_by: &str) {
    if let Some(github) = spec.contexts.get_mut("github").and_then(|github| github.as_object_mut())
    {
        for name in ["run_id", "run_number"] {
            github.insert(name.to_owned(), run_id.to_string().into());
        }
        github.insert("run_attempt".to_owned(), run_attempt.to_string().into());
        if !retried_by.is_empty() {
            github.insert("triggering_actor".to_owned(), retried_by.into());
        }
    }
}
