//! Per-message zstd compression of the blobs and logs that travel to and from coordinators over
//! TLS, as specified in gRPC's `doc/compression.md`.
//!
//! Both ends send `grpc-accept-encoding: zstd`. The server then compresses its response, and the
//! client compresses its later requests. Services and their callers see uncompressed messages, so
//! offsets, limits and digests refer to the uncompressed bytes.
//!
//! # Design
//!
//! - A sender skips compression while its link is fast, because compression slows a transfer down
//!   on a fast link. The TLS layer measures the link's speed.
//! - REAPI's `compressed-blobs` is not used, because such uploads could not be resumed here.
//! - This module frames messages itself for the sake of two bounds that tonic's compression lacks.
//!   A message may expand only by a fixed ratio, so that the memory budget can charge for it before
//!   decompressing it. Compression runs on a limited number of blocking threads, whereas tonic
//!   compresses every message on the threads that also serve heartbeats.
//! - Blobs are uncompressed at rest, where they are hard-linked and copied. They are also
//!   uncompressed between the agents of a zone.
//! - A log crosses the network twice: live to the leader, and as a blob to any coordinator. The
//!   second copy is worth its cost, because logs then become durable in the same way as all other
//!   data.
//!
//! # Failures and security
//!
//! - A coordinator offers compression over TLS, but not on its Unix socket. A client that fails
//!   over from one to the other may send a compressed request, which the server rejects without
//!   reading it. The caller gets a retryable error, and the retry is uncompressed.
//! - If a stream breaks, the incomplete message is not passed on.
//! - A hostile message can expand only by a bounded factor, and the next message is not
//!   decompressed until the reader requests it.
//! - Compressed sizes can leak secrets, so no compressed call carries the farm's secrets.

mod body;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use steading_proto::tls::{Peer, ThroughputMeter};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::{Code, Status};

pub(crate) use body::decompressed_bytes_max;
use body::{Transform, transformed};

pub(crate) const ENCODING: &str = "grpc-encoding";
const ACCEPTED: &str = "grpc-accept-encoding";
const ZSTD: HeaderValue = HeaderValue::from_static("zstd");

/// Path prefixes of the gRPC methods that support compression. All of them require authentication.
const SUPPORTED_PATHS: [&str; 4] = [
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/",
    "/google.bytestream.ByteStream/",
    "/steading.v1.Agents/",
    "/steading.v1.Pipelines/ReadLog",
];

/// The supported methods whose requests are compressed, and the methods whose responses are
/// compressed.
const COMPRESSED_REQUESTS: [&str; 3] = ["BatchUpdateBlobs", "Write", "AppendLog"];
const COMPRESSED_RESPONSES: [&str; 3] = ["BatchReadBlobs", "Read", "ReadLog"];

/// The client side of compression, which tracks whether the server accepts zstd. Clones share this
/// state.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Whether the last successful response advertised zstd.
    is_offered: Arc<AtomicBool>,
    throughput: ThroughputMeter,
}

impl Client {
    /// Sends `request` through `send`, compressing the request and decompressing the response where
    /// possible.
    pub fn call<E, F>(
        &self,
        request: Request<Body>,
        send: impl FnOnce(Request<Body>) -> F,
    ) -> BoxFuture<Response<Body>, E>
    where
        F: Future<Output = Result<Response<Body>, E>> + Send + 'static,
    {
        let Some(method) = supported_method(&request) else { return Box::pin(send(request)) };
        let is_compressed = COMPRESSED_REQUESTS.contains(&method) && self.is_offered.load(Relaxed);
        let (mut head, mut body) = request.into_parts();
        head.headers.insert(ACCEPTED, ZSTD);
        if is_compressed {
            body = compressed(&mut head.headers, body, self.throughput.clone());
        }
        let (answer, this) = (send(Request::from_parts(head, body)), self.clone());
        Box::pin(async move { Ok(this.handle_response(answer.await?, is_compressed)) })
    }

    fn handle_response(&self, answer: Response<Body>, was_compressed: bool) -> Response<Body> {
        let (mut head, body) = answer.into_parts();
        match Status::from_header_map(&head.headers).map(|it| it.code()) {
            None => self.is_offered.store(accepts(&head.headers), Relaxed),
            Some(Code::Unimplemented) if was_compressed => {
                self.is_offered.store(false, Relaxed);
                return Status::unavailable("this endpoint does not accept zstd; try again")
                    .into_http();
            }
            Some(_) => (),
        }
        let body = decompressed(&mut head.headers, body);
        Response::from_parts(head, body)
    }
}

/// Server middleware that advertises zstd, decompresses requests and compresses responses.
#[derive(Clone, Copy, Debug)]
pub struct CompressionMiddleware {
    /// Whether to offer compression. Disabled for connections within one machine, where compression
    /// only costs CPU time.
    pub is_enabled: bool,
}

impl Middleware for CompressionMiddleware {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        let Some(method) = supported_method(&request).filter(|_| self.is_enabled) else {
            return Box::pin(next.call(request));
        };
        let is_wanted = COMPRESSED_RESPONSES.contains(&method) && accepts(request.headers());
        let (mut head, body) = request.into_parts();
        let pace = head.extensions.get::<Peer>().map(|it| it.pace.clone()).unwrap_or_default();
        // Remove `grpc-accept-encoding`. If this call is forwarded to the leader, the leader would
        // otherwise compress its response too.
        head.headers.remove(ACCEPTED);
        let body = decompressed(&mut head.headers, body);
        let answer = next.call(Request::from_parts(head, body));
        Box::pin(async move {
            let (mut head, body) = answer.await?.into_parts();
            head.headers.insert(ACCEPTED, ZSTD);
            let body = if is_wanted { compressed(&mut head.headers, body, pace) } else { body };
            Ok(Response::from_parts(head, body))
        })
    }
}

fn supported_method(request: &Request<Body>) -> Option<&str> {
    let path = request.uri().path();
    path.rsplit('/').next().filter(|_| SUPPORTED_PATHS.iter().any(|it| path.starts_with(it)))
}

fn accepts(headers: &HeaderMap) -> bool {
    let list = headers.get(ACCEPTED).and_then(|it| it.to_str().ok()).unwrap_or_default();
    list.split(',').any(|it| it.trim() == ZSTD)
}

fn compressed(headers: &mut HeaderMap, body: Body, pace: ThroughputMeter) -> Body {
    headers.insert(ENCODING, ZSTD);
    transformed(body, Transform::Compress(pace))
}

fn decompressed(headers: &mut HeaderMap, body: Body) -> Body {
    if headers.get(ENCODING) != Some(&ZSTD) {
        return body;
    }
    headers.remove(ENCODING);
    transformed(body, Transform::Decompress)
}
