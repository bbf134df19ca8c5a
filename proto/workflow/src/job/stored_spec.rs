//! The storage format of a job spec.
//!
//! Large values that many specs share are stored as separate blobs. A 1 MiB event payload is
//! therefore stored once, and not in each of ten thousand matrix legs.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};
use steading_model::{Digest, ParseDigestError};

use crate::job::JobSpec;

/// The JSON member that maps locations in the spec to the blobs that belong there.
const PARTS: &str = "parts";

/// JSON pointer to the spec's contexts, such as `github`.
const CONTEXTS: &str = "/contexts";

/// An error in reading or assembling a stored job spec.
#[derive(Debug, thiserror::Error)]
pub enum StoredSpecError {
    #[error("invalid job spec")]
    Json(#[from] serde_json::Error),
    #[error("invalid blob digest at `{place}` in the job spec")]
    Digest {
        place: String,
        #[source]
        source: ParseDigestError,
    },
    #[error("the job spec has no field `{0}`")]
    Place(String),
}

/// A value that is shared by several specs.
#[derive(Clone, Debug)]
pub enum SharedValue {
    /// Serialized JSON that is copied into each spec.
    Inline(Arc<[u8]>),
    /// The digest of a separately stored blob.
    Part(Digest),
}

impl SharedValue {
    /// Sets `github.job` if the `github` context is inline. A separately stored context is shared
    /// by all jobs, so there `github.job` is set when the spec is read.
    pub fn with_job_key(self, key: &str) -> serde_json::Result<Self> {
        let Self::Inline(json) = &self else { return Ok(self) };
        let mut github = serde_json::from_slice(json)?;
        set_job_key(&mut github, key.into());
        Ok(Self::Inline(serde_json::to_vec(&github)?.into()))
    }
}

/// The JSON document of a job spec, whose separately stored parts may still need to be filled in.
#[derive(Debug)]
pub struct StoredSpec(Value);

impl StoredSpec {
    /// Serializes a spec. Each shared value in `parts` is paired with the JSON pointer to its
    /// location.
    pub fn write(
        spec: &JobSpec,
        parts: &[(String, SharedValue)],
    ) -> Result<Vec<u8>, StoredSpecError> {
        let mut document = Self(serde_json::to_value(spec)?);
        let (mut elsewhere, mut members) = (Map::new(), BTreeMap::new());
        for (at, part) in parts {
            match (part, at.rsplit_once('/')) {
                // Copy large members such as the steps and the event verbatim, without parsing them
                // again.
                (SharedValue::Inline(json), Some(("" | CONTEXTS, _))) => {
                    document.put(at, Value::Null)?;
                    members.insert(at.as_str(), &**json);
                }
                (SharedValue::Inline(json), _) => document.fill(at, json)?,
                (SharedValue::Part(digest), _) => {
                    drop(elsewhere.insert(at.clone(), digest.to_string().into()))
                }
            }
        }
        if !elsewhere.is_empty() {
            document.0[PARTS] = elsewhere.into();
        }
        let mut bytes = Vec::new();
        write_object((&document.0, ""), &members, &mut bytes)?;
        Ok(bytes)
    }

    /// Parses the stored document.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is not JSON.
    pub fn read(bytes: &[u8]) -> Result<Self, StoredSpecError> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }

    /// Lists the blobs that the spec refers to, each with the location to pass to
    /// [`StoredSpec::fill`].
    ///
    /// # Errors
    ///
    /// Fails if a digest is malformed.
    pub fn parts(&self) -> Result<Vec<(String, Digest)>, StoredSpecError> {
        let parts = self.0.get(PARTS).and_then(Value::as_object).into_iter().flatten();
        let parts = parts.map(|(place, digest)| {
            let digest = digest.as_str().unwrap_or_default().parse();
            let named = |source| StoredSpecError::Digest { place: place.clone(), source };
            Ok((place.clone(), digest.map_err(named)?))
        });
        parts.collect()
    }

    /// Inserts a blob's content at its location in the spec.
    ///
    /// # Errors
    ///
    /// Fails if the blob is not JSON or the location does not exist.
    pub fn fill(&mut self, place: &str, blob: &[u8]) -> Result<(), StoredSpecError> {
        self.put(place, serde_json::from_slice(blob)?)
    }

    /// Converts the document into a `JobSpec`. All parts must have been filled in.
    ///
    /// # Errors
    ///
    /// Fails if the document is not a valid job spec.
    pub fn spec(mut self) -> Result<JobSpec, StoredSpecError> {
        // The contexts are most of the document, so move them out instead of copying them.
        let mut contexts = self.0.get_mut("contexts").map(Value::take).unwrap_or_default();
        if let Some(github) = contexts.get_mut("github") {
            set_job_key(github, self.0.get("key").cloned().unwrap_or_default());
        }
        Ok(JobSpec { contexts, ..serde_json::from_value(self.0)? })
    }

    fn put(&mut self, place: &str, value: Value) -> Result<(), StoredSpecError> {
        let (above, name) = place.rsplit_once('/').unwrap_or_default();
        let found = match self.0.pointer_mut(above) {
            Some(Value::Object(members)) => Some(members.entry(name).or_insert(Value::Null)),
            Some(Value::Array(items)) => name.parse().ok().and_then(|at: usize| items.get_mut(at)),
            _ => None,
        };
        *found.ok_or_else(|| StoredSpecError::Place(place.to_owned()))? = value;
        Ok(())
    }
}

/// Sets `github.job`, the one member that differs between jobs that share a `github` context.
fn set_job_key(github: &mut Value, key: Value) {
    if let Value::Object(github) = github {
        github.insert("job".to_owned(), key);
    }
}

/// Serializes the object at the JSON pointer `at`, copying the already serialized members in
/// `written` verbatim.
fn write_object(
    (object, at): (&Value, &str),
    written: &BTreeMap<&str, &[u8]>,
    bytes: &mut Vec<u8>,
) -> serde_json::Result<()> {
    bytes.push(b'{');
    for (before, (name, value)) in object.as_object().into_iter().flatten().enumerate() {
        bytes.extend((before > 0).then_some(b','));
        serde_json::to_writer(&mut *bytes, name)?;
        bytes.push(b':');
        let at = [at, "/", name].concat();
        match written.get(at.as_str()) {
            Some(json) => bytes.extend_from_slice(json),
            None if at == CONTEXTS => write_object((value, &at), written, bytes)?,
            None => serde_json::to_writer(&mut *bytes, value)?,
        }
    }
    bytes.push(b'}');
    Ok(())
}
