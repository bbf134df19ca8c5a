//! Counts the entries in a protobuf message's repeated fields before decoding, to bound memory use.
//! An empty entry takes two bytes on the wire but up to 200 bytes when decoded, and prost has no
//! limit on the number of entries.
//!
//! The field numbers come from REAPI's `remote_execution.proto` and `remote_asset.proto`. Repeated
//! numeric fields are not counted, because decoding grows them by at most a factor of four.

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use Field::{List, One};

/// The memory charged for each entry, in bytes. An entry that contains a digest is already larger
/// than this on the wire, so the limit affects only messages full of near-empty entries.
const ENTRY_BYTES: usize = 64;

/// The fields of a message that are repeated or that contain repeated fields.
pub(crate) type Shape = &'static [Field];

#[derive(Clone, Copy)]
pub(crate) enum Field {
    List(u32, Shape),
    One(u32, Shape),
}

/// `PROPERTIES` is the shape of `NodeProperties` and `Platform`. `LINK` is the shape of
/// `SymlinkNode` and `OutputSymlink`.
const PROPERTIES: Shape = &[List(1, &[])];
const LINK: Shape = &[One(4, PROPERTIES)];

pub(crate) const ACTION: Shape = &[One(10, PROPERTIES)];
pub(crate) const DIRECTORY: Shape =
    &[List(1, &[One(6, PROPERTIES)]), List(2, &[]), List(3, LINK), One(5, PROPERTIES)];
const ACTION_RESULT: Shape = &[
    List(2, &[One(7, PROPERTIES)]),
    List(3, &[]),
    One(9, &[List(11, &[])]),
    List(10, LINK),
    List(11, LINK),
    List(12, LINK),
];

/// Returns the shape of a cache method's request, or `None` if the request has no repeated fields.
pub(crate) fn request_shape(method: &str) -> Option<Shape> {
    Some(match method {
        "BatchReadBlobs" | "BatchUpdateBlobs" | "FindMissingBlobs" | "FindResults" => {
            &[List(2, &[])]
        }
        "SpliceBlob" => &[List(3, &[])],
        "GetActionResult" => &[List(5, &[])],
        "UpdateActionResult" => &[One(3, ACTION_RESULT)],
        "FetchBlob" | "FetchDirectory" => &[List(4, &[]), List(5, &[])],
        "PushBlob" | "PushDirectory" => &[List(2, &[]), List(3, &[]), List(6, &[]), List(7, &[])],
        _ => return None,
    })
}

/// Returns the total size charged for the message's repeated entries, in bytes.
///
/// # Errors
///
/// Fails if the total exceeds `bytes_max` or the message is malformed.
pub(crate) fn charged_bytes(
    mut message: impl Buf,
    shape: Shape,
    bytes_max: usize,
) -> Result<usize, String> {
    let mut count = Count { seen: 0, max: bytes_max / ENTRY_BYTES };
    count.scan_message(&mut message, 0, shape)?;
    Ok(count.seen * ENTRY_BYTES)
}

struct Count {
    seen: usize,
    max: usize,
}

impl Count {
    /// Counts the entries of one message, which ends `rest` bytes before the end of `bytes`.
    fn scan_message(
        &mut self,
        bytes: &mut impl Buf,
        rest: usize,
        shape: Shape,
    ) -> Result<(), String> {
        const CUT: &str = "the message is truncated";
        let bad = |error: prost::DecodeError| error.to_string();
        if shape.is_empty() {
            bytes.advance(bytes.remaining() - rest);
        }
        while bytes.remaining() > rest {
            let (number, kind) = decode_key(bytes).map_err(bad)?;
            match shape.iter().find(|(List(it, _) | One(it, _))| *it == number) {
                Some(field @ (List(_, within) | One(_, within)))
                    if kind == WireType::LengthDelimited =>
                {
                    self.seen += usize::from(matches!(field, List(..)));
                    if self.seen > self.max {
                        return Err(format!(
                            "the message has more than {} entries in its repeated fields; split \
                             it into smaller messages",
                            self.max
                        ));
                    }
                    let length = decode_varint(bytes).map_err(bad)? as usize;
                    self.scan_message(
                        bytes,
                        bytes.remaining().checked_sub(length).ok_or(CUT)?,
                        within,
                    )?;
                }
                _ => skip_field(kind, number, bytes, DecodeContext::default()).map_err(bad)?,
            }
        }
        if bytes.remaining() == rest { Ok(()) } else { Err(CUT.to_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use bazel_remote_apis::build::bazel::remote::asset::v1 as asset;
    use proptest::prelude::*;
    use prost::Message;
    use steading_proto::{reapi, v1};

    use super::*;

    #[test]
    fn shapes_match_the_repeated_fields_of_the_protobuf_definitions() {
        let of = |method| request_shape(method).unwrap_or_default();
        assert_shape_matches::<reapi::Action>(ACTION);
        assert_shape_matches::<reapi::Directory>(DIRECTORY);
        assert_shape_matches::<reapi::BatchReadBlobsRequest>(of("BatchReadBlobs"));
        assert_shape_matches::<reapi::BatchUpdateBlobsRequest>(of("BatchUpdateBlobs"));
        assert_shape_matches::<reapi::FindMissingBlobsRequest>(of("FindMissingBlobs"));
        assert_shape_matches::<reapi::GetActionResultRequest>(of("GetActionResult"));
        assert_shape_matches::<reapi::GetChunkMappingRequest>(of("GetChunkMapping"));
        assert_shape_matches::<reapi::GetTreeRequest>(of("GetTree"));
        assert_shape_matches::<reapi::SpliceBlobRequest>(of("SpliceBlob"));
        assert_shape_matches::<reapi::SplitBlobRequest>(of("SplitBlob"));
        assert_shape_matches::<reapi::UpdateActionResultRequest>(of("UpdateActionResult"));
        assert_shape_matches::<asset::FetchBlobRequest>(of("FetchBlob"));
        assert_shape_matches::<asset::FetchDirectoryRequest>(of("FetchDirectory"));
        assert_shape_matches::<asset::PushBlobRequest>(of("PushBlob"));
        assert_shape_matches::<asset::PushDirectoryRequest>(of("PushDirectory"));
        assert_shape_matches::<v1::FindResultsRequest>(of("FindResults"));
    }

    proptest! {
        #[test]
        fn what_can_be_decoded_can_be_counted(bytes in prop::collection::vec(prop::sample::select(&[0_u8, 1, 2, 4, 10, 26, 34, 42, 255][..]), 0..12)) {
            let is_counted = charged_bytes(&bytes[..], DIRECTORY, usize::MAX).is_ok();
            prop_assert!(is_counted || reapi::Directory::decode(&bytes[..]).is_err());
        }
    }

    /// Checks `shape` against the generated type `M` by probing every field at every depth. A field
    /// is repeated if encoding it twice changes the decoded message.
    fn assert_shape_matches<M: Message + Default + PartialEq>(shape: Shape) {
        let mut ways = vec![Vec::new()];
        while let Some(way) = ways.pop() {
            let around = |inner: &[u8]| {
                way.iter().rfold(inner.to_vec(), |inner, number| {
                    let mut outer = Vec::new();
                    prost::encoding::bytes::encode(*number, &inner, &mut outer);
                    outer
                })
            };
            let decoded = |inner: &[u8]| M::decode(&around(inner)[..]).ok();
            // Skip fields that are not nested messages. The test is to put an unknown field inside:
            // only a nested message decodes to the same value as before.
            if decoded(&[]).is_none() || decoded(&[0xf8, 0x7f, 0]) != decoded(&[]) {
                continue;
            }
            for number in 1..32 {
                let mut once = Vec::new();
                prost::encoding::bytes::encode(number, &Vec::new(), &mut once);
                let weight =
                    |inner: &[u8]| charged_bytes(&around(inner)[..], shape, usize::MAX).unwrap();
                let is_list = decoded(&once) != decoded(&once.repeat(2));
                let name = std::any::type_name::<M>();
                assert_eq!(weight(&once) > weight(&[]), is_list, "{name} {way:?} {number}");
                if decoded(&once) != decoded(&[]) {
                    ways.push([&way[..], &[number]].concat());
                }
            }
        }
    }
}
