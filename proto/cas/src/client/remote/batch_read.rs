//! A `BatchReadBlobs` client that decodes the response itself to avoid two copies. tonic would copy
//! the response into one buffer, and the generated types would copy each blob out of that buffer.
//! Here, a blob that arrives in a single frame is not copied.
//!
//! This module exists for speed. `steading-bench framing` compares it with the generated client.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use prost::Message as _;
use steading_model::{Digest, DigestFunction};
use steading_proto::{blob_digest, reapi, reapi_batch_read};
use tonic::body::Body;
use tonic::codec::EncodeBody;
use tonic::codegen::http::{Request, Response, StatusCode, Version, header};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};
use tonic_prost::ProstEncoder;
use tower::{Service as _, ServiceExt as _};

use super::RemoteBlobs;
use crate::client::error::BlobsError;
use crate::hash::digest_of;
use crate::transport::memory_budget::retry_while_busy;
use crate::transport::message_buffers::{BufferList, MESSAGE_BYTES_MAX};

const BATCH_READ_PATH: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

/// REAPI's `BatchReadBlobsResponse`.
#[derive(prost::Message)]
pub(super) struct Batch {
    #[prost(message, repeated, tag = "1")]
    responses: Vec<Blob>,
}

#[derive(prost::Message)]
struct Blob {
    #[prost(message, optional, tag = "1")]
    digest: Option<reapi::Digest>,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
    #[prost(message, optional, tag = "3")]
    status: Option<BlobStatus>,
}

/// `google.rpc.Status`, reduced to the one field that the client reads.
#[derive(prost::Message)]
struct BlobStatus {
    #[prost(int32, tag = "1")]
    code: i32,
}

impl RemoteBlobs {
    pub(super) async fn read_batch(&self, digests: &[Digest]) -> Result<Batch, BlobsError> {
        Ok(retry_while_busy(|| self.request_batch(digests)).await?)
    }

    async fn request_batch(&self, digests: &[Digest]) -> Result<Batch, Status> {
        let message = reapi_batch_read(&self.instance, self.function, digests);
        let body = EncodeBody::new_client(
            ProstEncoder::default(),
            tokio_stream::once(Ok(message)),
            None,
            None,
        );
        let request = Request::post(BATCH_READ_PATH)
            .version(Version::HTTP_2)
            .header(header::TE, "trailers")
            .header(header::CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .body(Body::new(body))
            .expect("its path and headers are constants");
        let mut way = self.inner.channel.clone();
        let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
        let answer = way.ready().await.map_err(not_ready)?.call(request).await;
        Batch::read(answer.map_err(|error| Status::from_error(error.into()))?, digests.len()).await
    }
}

impl Batch {
    /// Reads a unary gRPC response as specified in gRPC's `PROTOCOL-HTTP2.md`. `requested` is the
    /// number of blobs in the request.
    async fn read(answer: Response<Body>, requested: usize) -> Result<Self, Status> {
        let (head, mut body) = answer.into_parts();
        let judge = |status: Status| if status.code() == Code::Ok { Ok(()) } else { Err(status) };
        Status::from_header_map(&head.headers).map_or(Ok(()), judge)?;
        let (mut bytes, mut status) = (BufferList::default(), None);
        while let Some(frame) = body.frame().await {
            match frame?.into_data() {
                Ok(data) if bytes.remaining() + data.len() > MESSAGE_BYTES_MAX => {
                    return Err(Status::out_of_range(format!(
                        "the batch response exceeds {MESSAGE_BYTES_MAX} bytes"
                    )));
                }
                Ok(data) => bytes.push(data),
                Err(end) => status = end.trailers_ref().and_then(Status::from_header_map),
            }
        }
        judge(status.unwrap_or_else(|| status_from_http(head.status)))?;
        match (bytes.try_get_u8(), bytes.try_get_u32()) {
            (Ok(0), Ok(length)) if length as usize == bytes.remaining() => {
                Self::decode_at_most(requested, bytes)
                    .map_err(|error| Status::internal(error.to_string()))
            }
            _ => Err(Status::internal("the response is not a single uncompressed message")),
        }
    }

    /// Decodes at most `blobs` entries and ignores the rest. This bounds memory use, because a
    /// decoded entry can be much larger than its encoding.
    fn decode_at_most(blobs: usize, mut bytes: BufferList) -> Result<Self, prost::DecodeError> {
        let mut batch = Self::default();
        while bytes.has_remaining() && batch.responses.len() < blobs {
            let (field, kind) = prost::encoding::decode_key(&mut bytes)?;
            batch.merge_field(field, kind, &mut bytes, <_>::default())?;
        }
        Ok(batch)
    }

    /// Verifies the response and returns the requested blobs in order, with `None` for each blob
    /// that the server lacks.
    pub(super) fn verified(
        self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Vec<(Digest, Option<Bytes>)>, BlobsError> {
        let mut got: HashMap<Digest, Option<Bytes>> = HashMap::with_capacity(digests.len());
        for blob in self.responses {
            let digest =
                blob.digest.as_ref().ok_or(BlobsError::InvalidResponse("a blob has no digest"))?;
            let digest = blob_digest("digest", digest)?;
            let bytes = match Code::from(blob.status.map_or(0, |status| status.code)) {
                Code::Ok if digest_of(function, &blob.data) == digest => Some(blob.data),
                Code::Ok => return Err(BlobsError::Corrupt(digest)),
                Code::NotFound => None,
                code => return Err(Status::new(code, "cannot read a blob in the batch").into()),
            };
            got.insert(digest, bytes);
        }
        let of = |digest: &Digest| match got.get(digest) {
            Some(bytes) => Ok((*digest, bytes.clone())),
            None => Err(BlobsError::InvalidResponse("a requested blob is missing from the batch")),
        };
        digests.iter().map(of).collect()
    }
}

/// Derives a status for a response that has no gRPC status, following gRPC's
/// `http-grpc-status-mapping.md`.
fn status_from_http(status: StatusCode) -> Status {
    let code = match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::new(code, format!("received HTTP {status} without a gRPC status"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use proptest::prelude::*;
    use tonic::codegen::http::HeaderMap;

    use super::*;
    use crate::client::error::is_unreachable;
    use crate::transport::message_buffers::OWN_FRAME_BYTES_MIN;

    const ASKED: usize = 5;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn requested_blobs_decode_regardless_of_frame_boundaries(
            sizes in prop::collection::vec(size(), 0..ASKED + 3),
            frames in prop::collection::vec(size(), 0..20),
        ) {
            let blobs = Vec::from_iter(sizes.iter().map(|it| Vec::from_iter((0..*it).map(|at| (at % 251) as u8))));
            let mut whole = framed(&blobs);
            let mut frames = Vec::from_iter(frames.iter().map(|it| whole.split_to(whole.len().min(*it))));
            frames.push(whole);
            let batch = read(frames, Some(Code::Ok)).unwrap();
            prop_assert!(batch.responses.iter().map(|it| &it.data).eq(blobs.iter().take(ASKED)));
        }
    }

    #[test]
    fn truncated_repeated_or_failed_response_is_rejected() {
        let whole = framed(&[vec![1; 100]]);
        let refused = |frames, end| read(frames, end).unwrap_err();
        for cut in 0..whole.len() {
            assert!(is_unreachable(&refused(vec![whole.slice(..cut)], None)));
            assert_eq!(refused(vec![whole.slice(..cut)], Some(Code::Ok)).code(), Code::Internal);
        }
        assert_eq!(refused(vec![whole.clone(); 2], Some(Code::Ok)).code(), Code::Internal);
        assert_eq!(refused(vec![whole], Some(Code::DataLoss)).code(), Code::DataLoss);
        let endless = vec![Bytes::from(vec![0; 1 << 20]); (MESSAGE_BYTES_MAX >> 20) + 1];
        assert_eq!(refused(endless, Some(Code::Ok)).code(), Code::OutOfRange);
    }

    fn size() -> impl Strategy<Value = usize> {
        prop_oneof![0..9_usize, 0..3 * OWN_FRAME_BYTES_MIN]
    }

    fn framed(blobs: &[Vec<u8>]) -> Bytes {
        let blob = |data: &Vec<u8>| reapi::batch_read_blobs_response::Response {
            data: data.clone(),
            ..<_>::default()
        };
        let message = reapi::BatchReadBlobsResponse { responses: blobs.iter().map(blob).collect() }
            .encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
    }

    fn read(frames: Vec<Bytes>, end: Option<Code>) -> Result<Batch, Status> {
        let end =
            end.map(|code| HeaderMap::from_iter([(Status::GRPC_STATUS, (code as i32).into())]));
        let frames = frames.into_iter().map(Frame::data).chain(end.map(Frame::trailers));
        let body = StreamBody::new(futures_util::stream::iter(frames.map(Ok::<_, Status>)));
        Batch::read(Response::new(Body::new(body)), ASKED).now_or_never().unwrap()
    }
}
