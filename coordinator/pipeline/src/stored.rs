//! A job's spec as it is stored: what many specs have alike, and is large, is a blob of its own.
//! So an event of a MiB is there once, and not in each of ten thousand legs.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};
use steading_model::{Digest, ParseDigestError};

use crate::job::JobSpec;

/// Names the member of the document that says which blobs belong where.
const PARTS: &str = "parts";

/// Where a spec has `github` and its like.
const CONTEXTS: &str = "/contexts";

/// Why a spec cannot be read.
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

/// A value that many specs have.
#[derive(Clone, Debug)]
pub(crate) enum Shared {
    /// As JSON.
    Small(Arc<[u8]>),
    /// A blob of its own.
    Part(Digest),
}

impl Shared {
    /// `github` as the legs of this job have it. A blob is all jobs': who reads it says which.
    pub(crate) fn naming_job(self, key: &str) -> serde_json::Result<Self> {
        let Self::Small(json) = &self else { return Ok(self) };
        let mut github = serde_json::from_slice(json)?;
        name_job(&mut github, key.into());
        Ok(Self::Small(serde_json::to_vec(&github)?.into()))
    }
}

/// The document, of which parts may still be missing.
#[derive(Debug)]
pub struct StoredSpec(Value);

impl StoredSpec {
    /// Makes the document of a spec. Each part has its place, a JSON pointer.
    pub(crate) fn write(
        spec: &JobSpec,
        parts: &[(String, Shared)],
    ) -> Result<Vec<u8>, StoredSpecError> {
        let mut document = Self(serde_json::to_value(spec)?);
        let (mut elsewhere, mut members) = (Map::new(), BTreeMap::new());
        for (at, part) in parts {
            match (part, at.rsplit_once('/')) {
                // Steps and event above all: they stay as they were written.
                (Shared::Small(json), Some(("" | CONTEXTS, _))) => {
                    document.put(at, Value::Null)?;
                    members.insert(at.as_str(), &**json);
                }
                (Shared::Small(json), _) => document.fill(at, json)?,
                (Shared::Part(digest), _) => {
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

    /// Reads the document.
    ///
    /// # Errors
    ///
    /// It is no JSON.
    pub fn read(bytes: &[u8]) -> Result<Self, StoredSpecError> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }

    /// The blobs that belong into it, each with the place that [`StoredSpec::fill`] wants.
    ///
    /// # Errors
    ///
    /// One is not named by a digest.
    pub fn parts(&self) -> Result<Vec<(String, Digest)>, StoredSpecError> {
        let parts = self.0.get(PARTS).and_then(Value::as_object).into_iter().flatten();
        let parts = parts.map(|(place, digest)| {
            let digest = digest.as_str().unwrap_or_default().parse();
            let named = |source| StoredSpecError::Digest { place: place.clone(), source };
            Ok((place.clone(), digest.map_err(named)?))
        });
        parts.collect()
    }

    /// Puts a blob where it belongs.
    ///
    /// # Errors
    ///
    /// It is no JSON, or there is no such place.
    pub fn fill(&mut self, place: &str, blob: &[u8]) -> Result<(), StoredSpecError> {
        self.put(place, serde_json::from_slice(blob)?)
    }

    /// The spec, once all parts are there.
    ///
    /// # Errors
    ///
    /// It is none.
    pub fn spec(mut self) -> Result<JobSpec, StoredSpecError> {
        // Most of the document, which stays as it is and need not be copied.
        let mut contexts = self.0.get_mut("contexts").map(Value::take).unwrap_or_default();
        if let Some(github) = contexts.get_mut("github") {
            name_job(github, self.0.get("key").cloned().unwrap_or_default());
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

/// `github.job`, which is not the same for all whose `github` is.
fn name_job(github: &mut Value, key: Value) {
    if let Value::Object(github) = github {
        github.insert("job".to_owned(), key);
    }
}

/// Writes the object at this pointer, with the members that are JSON already as they are.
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
