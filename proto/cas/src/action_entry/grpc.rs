//! Converts action cache entries to and from gRPC responses.

use prost::Message as _;
use steading_model::{Digest, RunId};
use steading_proto::{reapi, v1};

use super::ActionEntry;

/// Response metadata keys for a hit's writer, write time and run.
const WRITER: &str = "steading-writer";
const WRITTEN_MS: &str = "steading-written-ms";
const RUN: &str = "steading-run";

/// Maximum size of a result in a batch lookup response. A step's result is typically a few hundred
/// bytes.
const SMALL_BYTES_MAX: usize = 16 << 10;

impl ActionEntry {
    pub(crate) fn is_small(&self) -> bool {
        self.result.encoded_len() <= SMALL_BYTES_MAX
    }

    pub(crate) fn into_found(self, action: &Digest) -> v1::FoundResult {
        let Self { result, writer, written_ms, run, .. } = self;
        let (action_digest, result) = (action.to_string(), result.encode_to_vec().into());
        v1::FoundResult {
            action_digest,
            result,
            writer,
            written_ms,
            run_id: run.map(RunId::counter),
        }
    }

    /// Converts one result of a batch lookup. Returns `None` if the result is malformed.
    pub(crate) fn from_found(found: v1::FoundResult) -> Option<(Digest, Self)> {
        let v1::FoundResult { action_digest, result, writer, written_ms, run_id } = found;
        let (result, run) =
            (reapi::ActionResult::decode(result).ok()?, run_id.map(RunId::from_counter));
        Some((
            action_digest.parse().ok()?,
            Self { result, writer, written_ms, run, ..Self::default() },
        ))
    }

    /// Builds a response with the entry's writer, write time and run in gRPC metadata. These values
    /// stay out of the result itself, where the writer could forge them.
    pub(crate) fn into_response(self) -> tonic::Response<reapi::ActionResult> {
        let mut answer = tonic::Response::new(self.result);
        let run = self.run.map(|run| (RUN, run.to_string()));
        let told = [(WRITER, self.writer), (WRITTEN_MS, self.written_ms.to_string())];
        for (name, value) in told.into_iter().chain(run) {
            if let Ok(value) = value.parse() {
                answer.metadata_mut().insert(name, value);
            }
        }
        answer
    }

    /// Parses a response. The provenance metadata is not part of REAPI, so a third-party server
    /// omits it, and those fields get default values.
    pub(crate) fn from_response(answer: tonic::Response<reapi::ActionResult>) -> Self {
        let (metadata, result, _) = answer.into_parts();
        let told = |name| metadata.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let (writer, written_ms) = (told(WRITER).to_owned(), told(WRITTEN_MS).parse().unwrap_or(0));
        Self { result, writer, written_ms, run: told(RUN).parse().ok(), ..Self::default() }
    }
}
