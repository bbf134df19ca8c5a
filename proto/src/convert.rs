//! Conversions between wire types and model types. Input is validated here, so the resulting values
//! can be trusted.

use steading_model::{
    Conclusion, Digest, DigestFunction, Epoch, FailureClass, JobId, Right, Role, Trust, Work,
};

use crate::{reapi, v1};

/// An invalid field in a protobuf message. This is always the sender's error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    #[error("`{field}` is not a valid digest")]
    Digest {
        field: &'static str,
        #[source]
        source: steading_model::ParseDigestError,
    },
    #[error("`{field}` is not a valid digest: its size is negative ({size})")]
    NegativeSize { field: &'static str, size: i64 },
    #[error("unknown value {value} for `{field}`")]
    Enum { field: &'static str, value: i32 },
}

impl From<ConvertError> for tonic::Status {
    fn from(error: ConvertError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Converts a REAPI digest to a `Digest`.
///
/// # Errors
///
/// Returns [`ConvertError::Digest`] if the hash is not 64 lowercase hexadecimal digits, and
/// [`ConvertError::NegativeSize`] if the size is negative.
pub fn blob_digest(field: &'static str, wire: &reapi::Digest) -> Result<Digest, ConvertError> {
    let size = u64::try_from(wire.size_bytes)
        .map_err(|_| ConvertError::NegativeSize { field, size: wire.size_bytes })?;
    Digest::from_hex(&wire.hash, size).map_err(|source| ConvertError::Digest { field, source })
}

/// Converts a `Digest` to a REAPI digest.
pub fn reapi_digest(digest: &Digest) -> reapi::Digest {
    reapi::Digest { hash: digest.hash_hex(), size_bytes: digest.size as i64 }
}

/// Converts a request's digest function. `UNKNOWN` means SHA-256, because REAPI then infers the
/// function from the hash length.
///
/// # Errors
///
/// Returns [`ConvertError::Enum`] for an unsupported function.
pub fn digest_function(value: i32) -> Result<DigestFunction, ConvertError> {
    match reapi::digest_function::Value::try_from(value) {
        Ok(reapi::digest_function::Value::Blake3) => Ok(DigestFunction::Blake3),
        Ok(reapi::digest_function::Value::Sha256 | reapi::digest_function::Value::Unknown) => {
            Ok(DigestFunction::Sha256)
        }
        _ => Err(ConvertError::Enum { field: "digest_function", value }),
    }
}

/// Builds a REAPI request that reads these blobs without compression.
pub fn reapi_batch_read(
    instance: &str,
    function: DigestFunction,
    digests: &[Digest],
) -> reapi::BatchReadBlobsRequest {
    reapi::BatchReadBlobsRequest {
        instance_name: instance.to_owned(),
        digests: digests.iter().map(reapi_digest).collect(),
        acceptable_compressors: Vec::new(),
        digest_function: reapi_digest_function(function),
    }
}

/// The REAPI enum value of a digest function.
pub fn reapi_digest_function(function: DigestFunction) -> i32 {
    match function {
        DigestFunction::Blake3 => reapi::digest_function::Value::Blake3 as i32,
        DigestFunction::Sha256 => reapi::digest_function::Value::Sha256 as i32,
    }
}

/// Implements conversions in both directions between a model enum and the protobuf enum with the
/// same variant names.
macro_rules! same_variants {
    ($name:ident { $($variant:ident),* }) => {
        impl From<$name> for v1::$name {
            fn from(model: $name) -> Self {
                match model {
                    $($name::$variant => Self::$variant,)*
                }
            }
        }

        impl v1::$name {
            /// Converts to the model enum. Returns `None` for `Unspecified`.
            pub fn to_model(self) -> Option<$name> {
                match self {
                    Self::Unspecified => None,
                    $(Self::$variant => Some($name::$variant),)*
                }
            }
        }
    };
}

// `Unspecified` means that there is no conclusion yet.
same_variants! { Conclusion { Success, Failure, Cancelled, Skipped } }
// `Unspecified` means success.
same_variants! {
    FailureClass { User, Timeout, Cancelled, AgentLost, Preempted, ImagePull, Cache, Config, Oom }
}
same_variants! { Right { Read, Run, Manage } }
same_variants! { Role { Coordinator, Agent, Client, Admin } }
same_variants! { Trust { Foreign, Own, Trusted } }

impl v1::Lease {
    /// Creates the protobuf lease for this work and epoch.
    pub fn new(work: Work, epoch: Epoch) -> Self {
        Self { job_id: work.job.counter(), attempt: work.attempt, epoch: epoch.counter() }
    }

    /// The job attempt that the lease covers.
    pub fn work(&self) -> Work {
        Work { job: JobId::from_counter(self.job_id), attempt: self.attempt }
    }

    /// The lease's epoch, which is its fencing token.
    pub fn lease_epoch(&self) -> Epoch {
        Epoch::from_counter(self.epoch)
    }
}

impl v1::LogChunk {
    /// Returns the chunk's data, or its notice formatted as a log line.
    pub fn into_text(self) -> prost::bytes::Bytes {
        match self.notice.is_empty() {
            true => self.data,
            false => format!("\n[steading] {}\n", self.notice).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_size_is_not_reported_as_a_bad_hash() {
        let wire = reapi::Digest { hash: "0".repeat(64), size_bytes: -1 };
        let error = blob_digest("digest", &wire).unwrap_err();
        assert_eq!(error.to_string(), "`digest` is not a valid digest: its size is negative (-1)");
    }
}
