//! Extracts the digests that a `Directory` or `Tree` message references, without decoding the whole
//! message. Any job can upload such a message, and full decoding can turn two bytes into 200 bytes
//! of memory.

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use steading_model::Digest;
use steading_proto::{blob_digest, reapi};

/// Maximum size of a `Directory` or `Tree` message, which is enough for about 300,000 files.
pub(super) const MESSAGE_BYTES_MAX: u64 = 32 << 20;

/// Protobuf field numbers in `Directory`, in `FileNode` and `DirectoryNode`, and in `Tree`.
const FILES: u32 = 1;
const DIRECTORIES: u32 = 2;
const DIGEST: u32 = 2;
const ROOT: u32 = 1;
const CHILDREN: u32 = 2;

/// Rejects an oversized message by its digest. Call this before reading the message.
pub(crate) fn check_size(message: &Digest) -> Result<(), String> {
    match message.size <= MESSAGE_BYTES_MAX {
        true => Ok(()),
        false => Err(format!(
            "the directory listing exceeds {MESSAGE_BYTES_MAX} bytes; split the directory"
        )),
    }
}

/// Calls `visit` with each digest in a `Directory`, and with a flag that is true for a
/// subdirectory.
pub(crate) fn in_directory(
    bytes: &[u8],
    visit: &mut impl FnMut(Digest, bool),
) -> Result<(), String> {
    fields(bytes, [FILES, DIRECTORIES], |kind, node| {
        let mut digest = None;
        fields(node, [DIGEST], |_, bytes| {
            digest
                .get_or_insert_with(reapi::Digest::default)
                .merge(bytes)
                .map_err(|it| it.to_string())
        })?;
        wire_digest(digest.as_ref()).map(|digest| visit(digest, kind == DIRECTORIES))
    })
}

/// Calls `visit` with the digest of each file in a `Tree`.
pub(crate) fn in_tree(bytes: &[u8], mut visit: impl FnMut(Digest)) -> Result<(), String> {
    let mut of_file = |digest, is_folder: bool| {
        if !is_folder {
            visit(digest)
        }
    };
    fields(bytes, [ROOT, CHILDREN], |_, folder| in_directory(folder, &mut of_file))
}

pub(crate) fn wire_digest(digest: Option<&reapi::Digest>) -> Result<Digest, String> {
    let digest = digest.ok_or("missing digest")?;
    blob_digest("digest", digest).map_err(|error| error.to_string())
}

/// Calls `on_field` for each length-delimited field whose number is in `wanted`.
fn fields<const N: usize>(
    mut bytes: &[u8],
    wanted: [u32; N],
    mut on_field: impl FnMut(u32, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let bad = |error: prost::DecodeError| error.to_string();
    while !bytes.is_empty() {
        let (number, kind) = decode_key(&mut bytes).map_err(bad)?;
        if kind == WireType::LengthDelimited && wanted.contains(&number) {
            let length = decode_varint(&mut bytes).map_err(bad)? as usize;
            on_field(number, bytes.split_off(..length).ok_or("the message is truncated")?)?;
        } else {
            skip_field(kind, number, &mut bytes, DecodeContext::default()).map_err(bad)?;
        }
    }
    Ok(())
}
