//! Conversions between wire and model. Parsing happens here; what comes out is trusted.

use steading_model::{
    Conclusion, Digest, DigestFunction, Epoch, FailureClass, JobId, Right, Role, Trust, Work,
};

use crate::{reapi, v1};

/// Why a message is not what it should be. Always the sender's mistake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    #[error("`{field}` is not a valid digest")]
    Digest {
        field: &'static str,
        #[source]
        source: steading_model::ParseDigestError,
    },
    #[error("unknown value {value} for `{field}`")]
    Enum { field: &'static str, value: i32 },
}

impl From<ConvertError> for tonic::Status {
    fn from(error: ConvertError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// A REAPI digest as ours.
///
/// # Errors
///
/// [`ConvertError::Digest`] where the hash is not 64 lower-case hexadecimal
/// digits or the size is negative.
pub fn blob_digest(field: &'static str, wire: &reapi::Digest) -> Result<Digest, ConvertError> {
    let size = u64::try_from(wire.size_bytes).map_err(|_| ConvertError::Digest {
        field,
        source: steading_model::ParseDigestError::Hash,
    })?;
    Digest::from_hex(&wire.hash, size).map_err(|source| ConvertError::Digest { field, source })
}

/// Our digest as REAPI's.
pub fn reapi_digest(digest: &Digest) -> reapi::Digest {
    reapi::Digest { hash: digest.hash_hex(), size_bytes: digest.size as i64 }
}

/// The digest function of a request; `UNKNOWN` stands for SHA-256, as the API says
/// for functions told by length.
///
/// # Errors
///
/// [`ConvertError::Enum`] for a function that we do not serve.
pub fn digest_function(value: i32) -> Result<DigestFunction, ConvertError> {
    match reapi::digest_function::Value::try_from(value) {
        Ok(reapi::digest_function::Value::Blake3) => Ok(DigestFunction::Blake3),
        Ok(reapi::digest_function::Value::Sha256 | reapi::digest_function::Value::Unknown) => {
            Ok(DigestFunction::Sha256)
        }
        _ => Err(ConvertError::Enum { field: "digest_function", value }),
    }
}

/// REAPI's request for these blobs, uncompressed.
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

/// REAPI's number of a digest function.
pub fn reapi_digest_function(function: DigestFunction) -> i32 {
    match function {
        DigestFunction::Blake3 => reapi::digest_function::Value::Blake3 as i32,
        DigestFunction::Sha256 => reapi::digest_function::Value::Sha256 as i32,
    }
}

/// Converts an enum of the model to that of the wire with the same names, and back.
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
            /// The model's; none where it is unspecified.
            pub fn to_model(self) -> Option<$name> {
                match self {
                    Self::Unspecified => None,
                    $(Self::$variant => Some($name::$variant),)*
                }
            }
        }
    };
}

// Unspecified while there is none yet.
same_variants! { Conclusion { Success, Failure, Cancelled, Skipped } }
// Unspecified for a success.
same_variants! {
    FailureClass { User, Timeout, Cancelled, AgentLost, Preempted, ImagePull, Cache, Config, Oom }
}
same_variants! { Right { Read, Run, Manage } }
same_variants! { Role { Coordinator, Agent, Client, Admin } }
same_variants! { Trust { Foreign, Own, Trusted } }

impl v1::Run {
    /// From when its time counts: what lay between its end and a retry is none of it.
    pub fn began_ms(&self) -> u64 {
        self.created_ms.max(self.retried_ms)
    }
}

impl v1::Lease {
    /// The wire's lease of this work and epoch.
    pub fn new(work: Work, epoch: Epoch) -> Self {
        Self { job_id: work.job.counter(), attempt: work.attempt, epoch: epoch.counter() }
    }

    /// The leased work.
    pub fn work(&self) -> Work {
        Work { job: JobId::from_counter(self.job_id), attempt: self.attempt }
    }

    /// The fencing token.
    pub fn lease_epoch(&self) -> Epoch {
        Epoch::from_counter(self.epoch)
    }
}

impl v1::LogChunk {
    /// The chunk's bytes, or its notice as a line of the log.
    pub fn into_text(self) -> prost::bytes::Bytes {
        match self.notice.is_empty() {
            true => self.data,
            false => format!("\n[steading] {}\n", self.notice).into(),
        }
    }
}
