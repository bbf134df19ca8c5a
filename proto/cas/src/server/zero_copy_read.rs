//! Sends `BatchReadBlobs` responses directly from the buffers that the blobs were read into.
//!
//! The bytes on the wire are identical to tonic's. tonic would first encode the message into one
//! buffer that grows by doubling. For a large tree, that copies every byte twice more, into newly
//! allocated pages.
//!
//! This module exists only for speed. `steading-bench framing` compares it with tonic's path.

use std::convert::Infallible;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use steading_proto::reapi::content_addressable_storage_server::{
    ContentAddressableStorage as _, ContentAddressableStorageServer, SERVICE_NAME,
};
use steading_proto::reapi::{BatchReadBlobsResponse, batch_read_blobs_response};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{HeaderMap, Request, Response, header};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use tower::Service;

use super::cas_service::CasService;
use crate::client::remote::BATCH_READ_PATH;
use crate::transport::message_buffers::{MESSAGE_BYTES_MAX, OWN_FRAME_BYTES_MIN};

/// Protobuf field numbers of `BatchReadBlobsResponse.responses` and of `data` within each response.
const RESPONSES: u32 = 1;
const DATA: u32 = 2;

/// REAPI's `ContentAddressableStorage` server, with a zero-copy path for `BatchReadBlobs`.
#[derive(Clone, Debug)]
pub struct CasServer {
    service: CasService,
    generated: ContentAddressableStorageServer<CasService>,
}

impl CasServer {
    pub(super) fn new(service: CasService) -> Self {
        let generated = ContentAddressableStorageServer::new(service.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { service, generated }
    }
}

impl NamedService for CasServer {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for CasServer {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // tonic validates `grpc-encoding`. The benchmark sets that header to get tonic's path.
        if request.uri().path() != BATCH_READ_PATH
            || request.headers().contains_key("grpc-encoding")
        {
            return self.generated.call(request);
        }
        let service = self.service.clone();
        Box::pin(async move {
            Ok(serve_batch_read(&service, request).await.unwrap_or_else(Status::into_http))
        })
    }
}

async fn serve_batch_read(
    service: &CasService,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let mut asked =
        Streaming::new_request(ProstDecoder::default(), body, None, Some(MESSAGE_BYTES_MAX));
    let message =
        asked.message().await?.ok_or_else(|| Status::internal("the request has no message"))?;
    asked.trailers().await?;
    let metadata = MetadataMap::from_headers(head.headers);
    let read =
        service.batch_read_blobs(tonic::Request::from_parts(metadata, head.extensions, message));
    let pieces = pieces(read.await?.into_inner())?;
    let mut trailers = HeaderMap::new();
    Status::ok("").add_header(&mut trailers)?;
    let frames = pieces.into_iter().map(Frame::data).chain([Frame::trailers(trailers)]);
    let frames = futures_util::stream::iter(frames.map(Ok::<_, Infallible>));
    let mut serve_batch_read = Response::new(Body::new(StreamBody::new(frames)));
    serve_batch_read.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(serve_batch_read)
}

/// Encodes a response, including the five-byte gRPC prefix, as a list of buffers. Large blobs are
/// not copied.
fn pieces(message: BatchReadBlobsResponse) -> Result<Vec<Bytes>, Status> {
    let length = message.encoded_len();
    if length > MESSAGE_BYTES_MAX {
        let why = format!(
            "response of {length} bytes exceeds the limit of {MESSAGE_BYTES_MAX}; request fewer \
             blobs"
        );
        return Err(Status::out_of_range(why));
    }
    let (mut pieces, mut open) = (Vec::new(), BytesMut::new());
    open.put_u8(0);
    open.put_u32(length as u32);
    let begin = |field, length: usize, open: &mut BytesMut| {
        encode_key(field, WireType::LengthDelimited, open);
        encode_varint(length as u64, open);
    };
    for mut blob in message.responses {
        begin(RESPONSES, blob.encoded_len(), &mut open);
        if blob.data.len() >= OWN_FRAME_BYTES_MIN {
            let digest = blob.digest.take();
            batch_read_blobs_response::Response { digest, ..<_>::default() }.encode_raw(&mut open);
            begin(DATA, blob.data.len(), &mut open);
            pieces.extend([open.split().freeze(), std::mem::take(&mut blob.data).into()]);
        }
        blob.encode_raw(&mut open);
    }
    pieces.push(open.freeze());
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use steading_proto::{google_rpc, reapi};

    use super::*;

    proptest! {
        #[test]
        fn buffers_match_the_standard_protobuf_encoding(blobs in prop::collection::vec((size(), 0..6), 0..8)) {
            let blob = |(size, code): (usize, i32)| batch_read_blobs_response::Response {
                digest: Some(reapi::Digest { hash: "ab".repeat(32), size_bytes: size as i64 }),
                data: vec![size as u8; size],
                compressor: 0,
                status: Some(google_rpc::Status { code, ..<_>::default() }),
            };
            let message = BatchReadBlobsResponse { responses: blobs.into_iter().map(blob).collect() };
            let whole = message.encode_to_vec();
            let framed = [&[0][..], &(whole.len() as u32).to_be_bytes(), &whole].concat();
            prop_assert!(pieces(message).unwrap().concat() == framed);
        }
    }

    fn size() -> impl Strategy<Value = usize> {
        prop_oneof![0..3_usize, 0..2 * OWN_FRAME_BYTES_MIN, Just(OWN_FRAME_BYTES_MIN)]
    }
}
