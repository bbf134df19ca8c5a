//! Server middleware that charges incoming calls to the memory budget. It must run before any layer
//! that buffers a message.
//!
//! The middleware reads gRPC's length prefixes itself, because tonic allocates a message's buffer
//! before any service or interceptor learns the message's size.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::{Budget, Payer, Reservation};
use crate::transport::compression::{ENCODING, decompressed_bytes_max};
use crate::transport::message_buffers::{GuardedBytes, MESSAGE_BYTES_MAX, PREFIX_BYTES};

/// Path suffixes of the gRPC methods that carry blobs or long lists of digests.
const WRITE: &str = ".ByteStream/Write";
const BLOB_METHODS: [&str; 5] =
    [WRITE, "/FindMissingBlobs", ".ByteStream/Read", "/BatchUpdateBlobs", "/BatchReadBlobs"];

/// Server middleware that charges each call to `budget`.
#[derive(Clone, Debug)]
pub struct BudgetMiddleware {
    pub budget: Budget,
    /// Identifies the caller of a request. Returning `None` exempts the call from the budget.
    pub payer: fn(&Request<Body>) -> Option<Payer>,
}

impl Middleware for BudgetMiddleware {
    fn call(&self, mut request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        let Some(payer) = (self.payer)(&request) else { return Box::pin(next.call(request)) };
        let (budget, path) = (self.budget.clone(), request.uri().path());
        let is_of_blobs = BLOB_METHODS.iter().any(|it| path.ends_with(it));
        let account = Arc::new(Reservation {
            budget,
            payer,
            is_blob_transfer: is_of_blobs,
            held: <_>::default(),
        });
        // The chunks of a compressed write vary in size. Reserve the maximum up front, so that the
        // write is not rejected halfway through.
        let is_uneven = path.ends_with(WRITE) && request.headers().contains_key(ENCODING);
        let at_once = if is_uneven { charged_length(MESSAGE_BYTES_MAX) as u64 } else { 0 };
        if let Err(busy) = account.grow_to_fit(0).and_then(|()| account.grow_to_fit(at_once)) {
            return Box::pin(async { Ok(busy.into_http()) });
        }
        request.extensions_mut().insert(Arc::clone(&account));
        let answer = next.call(request.map(|body| charge_messages(body, Arc::clone(&account))));
        Box::pin(async move { Ok(answer.await?.map(|body| hold_until_sent(body, account))) })
    }
}

/// The length charged for a compressed message: half of its maximum decompressed size.
fn charged_length(length: usize) -> usize {
    decompressed_bytes_max(length) / 2
}

fn charge_messages(body: Body, account: Arc<Reservation>) -> Body {
    let mut lengths = PrefixParser::default();
    Body::new(StreamBody::new(BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        account.grow_to_fit(
            frame.data_ref().map_or(0, |data| lengths.largest_length_in(data)) as u64
        )?;
        Ok::<_, Status>(frame)
    })))
}

/// Parses the length prefixes of gRPC messages, which may be split across HTTP/2 frames.
#[derive(Default)]
pub(super) struct PrefixParser {
    prefix: Vec<u8>,
    /// Bytes remaining until the next prefix.
    rest: usize,
}

impl PrefixParser {
    /// Consumes `data` and returns the largest charged length among the messages whose prefixes end
    /// in `data`.
    pub(super) fn largest_length_in(&mut self, mut data: &[u8]) -> usize {
        let mut greatest = 0;
        while let Some([next, behind @ ..]) = data.get(self.rest..) {
            (self.rest, data) = (0, behind);
            self.prefix.push(*next);
            if let Ok([is_compressed, length @ ..]) = <[u8; PREFIX_BYTES]>::try_from(&*self.prefix)
            {
                self.prefix.clear();
                self.rest = u32::from_be_bytes(length) as usize;
                let expanded = if is_compressed == 0 { 0 } else { charged_length(self.rest) };
                greatest = greatest.max(self.rest).max(expanded);
            }
        }
        self.rest -= data.len();
        greatest.min(MESSAGE_BYTES_MAX)
    }
}

/// Keeps the reservation alive until every response frame is dropped. h2 accepts frames of any
/// size, and may hold a frame long after the body has ended.
fn hold_until_sent(body: Body, account: Arc<Reservation>) -> Body {
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|piece| {
            Bytes::from_owner(GuardedBytes { piece, _held: Arc::clone(&account) })
        })
    }))
}
