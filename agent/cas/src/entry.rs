//! An entry of the action cache, and its bytes: on a disk as in the origin.

mod answers;

use steading_model::codec::{Decode, DecodeError, Encode, Reader as Decoder, encode_bytes};
use steading_model::{Digest, DigestFunction, RunId, Space};
use steading_proto::reapi;

/// First bytes of an entry's file; the last one is the version.
const MAGIC: &[u8; 8] = b"stactn\0\x01";

/// An entry with where it came from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ActionEntry {
    pub result: reapi::ActionResult,
    /// Who wrote it, `ROLE/ID` as their certificate says; `local` within one process, empty
    /// where nobody asked.
    pub writer: String,
    /// Milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// Whose job held the claim on the action. This and the next are kept in projects only.
    pub run: Option<RunId>,
    /// The action's `isolation` property; empty where it has none, or was not at hand.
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
    // What an earlier version reads is written as it would.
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

/// An entry with the action that it is of.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) space: Space,
    pub(crate) scope: String,
    pub(crate) function: DigestFunction,
    pub(crate) action: Digest,
    pub(crate) entry: ActionEntry,
}

pub(crate) fn decode_any(bytes: &[u8]) -> Result<Found, DecodeError> {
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
    Ok(Found { space, scope, function, action, entry })
}
