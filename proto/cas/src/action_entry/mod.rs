//! An action cache entry and its binary encoding, which is the same on disk and in the object
//! store.

mod grpc;

use steading_model::codec::{Decode, DecodeError, Encode, Reader as Decoder, encode_bytes};
use steading_model::{Digest, DigestFunction, RunId, Space};
use steading_proto::reapi;

/// The first bytes of an encoded entry. The last byte is the format version.
const MAGIC: &[u8; 8] = b"stactn\0\x01";

/// An action result with its provenance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ActionEntry {
    pub result: reapi::ActionResult,
    /// The writer's `ROLE/ID` from its certificate. The value is `local` for an in-process write,
    /// and empty if the writer was not authenticated.
    pub writer: String,
    /// Time of the write, in milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// The run whose job was assigned to execute the action. This field and `isolation` are not
    /// stored in the default cache namespace.
    pub run: Option<RunId>,
    /// The action's `isolation` property. Empty if the action has no such property or was not
    /// available when the entry was written.
    pub isolation: String,
}

pub(crate) fn encode(
    entry: &ActionEntry,
    (space, scope): (Space, &str),
    function: DigestFunction,
    action: &Digest,
) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    scope.to_owned().encode(&mut out);
    function.as_str().to_owned().encode(&mut out);
    action.encode(&mut out);
    entry.writer.encode(&mut out);
    entry.written_ms.encode(&mut out);
    encode_bytes(&mut out, &prost::Message::encode_to_vec(&entry.result));
    // Entries in the default namespace keep the layout of release 0.1.0, which lacks these fields.
    if space != Space::UNDIVIDED {
        space.number().encode(&mut out);
        entry.run.encode(&mut out);
        entry.isolation.encode(&mut out);
    }
    let sum = blake3::hash(&out);
    out.extend_from_slice(sum.as_bytes());
    out
}

pub(crate) fn decode(
    bytes: &[u8],
    (space, scope): (Space, &str),
    function: DigestFunction,
    action: &Digest,
) -> Result<ActionEntry, DecodeError> {
    let found = decode_any(bytes)?;
    let place = (found.space, found.scope.as_str(), found.function, &found.action);
    if place != (space, scope, function, action) {
        return Err(DecodeError::Invalid("action cache entry"));
    }
    Ok(found.entry)
}

/// A decoded entry together with its key.
#[derive(Debug)]
pub(crate) struct KeyedEntry {
    pub(crate) space: Space,
    pub(crate) scope: String,
    pub(crate) function: DigestFunction,
    pub(crate) action: Digest,
    pub(crate) entry: ActionEntry,
}

pub(crate) fn decode_any(bytes: &[u8]) -> Result<KeyedEntry, DecodeError> {
    let wrong = || DecodeError::Invalid("action cache entry");
    let (body, sum) = bytes.split_last_chunk::<32>().ok_or(DecodeError::Truncated)?;
    if blake3::hash(body).as_bytes() != sum || !body.starts_with(MAGIC) {
        return Err(wrong());
    }
    let mut reader = Decoder::new(&body[MAGIC.len()..]);
    let (scope, function) = (String::decode(&mut reader)?, String::decode(&mut reader)?);
    let known = [DigestFunction::Blake3, DigestFunction::Sha256];
    let function = known.into_iter().find(|known| known.as_str() == function).ok_or_else(wrong)?;
    let action = Digest::decode(&mut reader)?;
    let (writer, written_ms) = (String::decode(&mut reader)?, u64::decode(&mut reader)?);
    let result =
        <reapi::ActionResult as prost::Message>::decode(reader.bytes()?).map_err(|_| wrong())?;
    let mut entry = ActionEntry { result, writer, written_ms, ..ActionEntry::default() };
    let mut space = Space::UNDIVIDED;
    if !reader.is_empty() {
        space = Space::from_number(u64::decode(&mut reader)?);
        (entry.run, entry.isolation) = (Option::decode(&mut reader)?, String::decode(&mut reader)?);
    }
    Ok(KeyedEntry { space, scope, function, action, entry })
}
