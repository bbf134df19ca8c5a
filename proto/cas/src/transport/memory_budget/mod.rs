//! A memory budget for gRPC calls, so that a fleet that uploads or downloads all at once cannot
//! exhaust a server's memory.
//!
//! # Design
//!
//! The server estimates a call's memory use (its weight) before it buffers the call's bytes. A
//! request's weight comes from the length prefix of each message. A response's weight comes from
//! the sizes of the blobs that the response will contain. Buffers do not shrink, so a call keeps
//! its peak weight until its last byte is sent or the call is interrupted. A caller that stops
//! reading keeps the memory that it has reserved, but gets no more.
//!
//! All blob transfers share one budget. A quarter of the budget is reserved for callers that have
//! no blob transfer in progress. A caller may hold only as much of the rest as it leaves free for
//! other callers (dynamic thresholds: Choudhury and Hahne, IEEE/ACM ToN 6(2), 1998). Calls that are
//! not blob transfers count against a separate limit for each caller.
//!
//! A request that does not fit is rejected with an `UNAVAILABLE` status that `is_busy` recognizes,
//! and our clients retry it. Third-party clients retry as they do after any other `UNAVAILABLE`
//! status. Queueing the request would not work, because its bytes would wait in the HTTP/2 window
//! of the connection. That window also uses memory, and a full window would block the admitted
//! calls on the same connection.
//!
//! # Limits
//!
//! The budget applies to calls over TLS. It protects against a fleet's load and against
//! unauthenticated callers, but an authenticated caller can still use more memory on purpose:
//!
//! - The entries of repeated fields are counted only in cache requests. For other requests, the
//!   budget ignores the size after decoding.
//! - The budget ignores the memory for directory trees and zstd windows.

mod client;
mod middleware;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::Backoff;
use tokio::time::Instant;
use tonic::{Extensions, Status};

pub(crate) use client::BusyTracker;
pub use middleware::BudgetMiddleware;

/// Minimum size of a budget, chosen so that the largest message fits.
pub const BYTES_MIN: u64 = 64 << 20;

/// Status metadata key indicating that the server is healthy but temporarily out of memory budget.
const BUSY: &str = "steading-busy";

/// Memory charged for a call before any message: its task, headers and initial buffers.
const CALL_BYTES: u64 = 32 << 10;

/// A blob transfer that needs at most this much memory is charged as an ordinary call, outside the
/// budget for blob transfers. Small documents and short logs then do not wait behind container
/// image layers.
const LIGHT_BYTES_MAX: u64 = 256 << 10;

/// A blob transfer is admitted only if at least this much memory is available. Otherwise smaller
/// transfers would take all freed memory and starve larger transfers.
const ADMISSION_BYTES_MIN: u64 = 8 << 20;

/// Limits on calls other than blob transfers: per authenticated caller, and per connection without
/// a client certificate.
const MEMBER_BYTES_MAX: u64 = 256 << 20;
const UNAUTHENTICATED_BYTES_MAX: u64 = 512 << 10;

/// Each message is in memory twice: in its wire format and decoded.
const COPIES: u64 = 2;

/// How long the server waits for memory for a response, and how long our clients retry a busy
/// server.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(3);
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(3_600);

/// The delays between attempts while the budget is exhausted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(40), Duration::from_secs(2));

/// Minimum interval between log warnings about an exhausted budget.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The caller to which a call's memory is charged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payer {
    /// An authenticated caller, identified by name across all of its connections.
    Member(String),
    /// A single connection without a client certificate.
    Unauthenticated(std::net::SocketAddr),
}

impl Payer {
    const fn bytes_max(&self) -> u64 {
        match self {
            Self::Member(_) => MEMBER_BYTES_MAX,
            Self::Unauthenticated(_) => UNAUTHENTICATED_BYTES_MAX,
        }
    }
}

/// The memory budget of one server. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Mutex<Ledger>>);

#[derive(Debug)]
struct Ledger {
    /// Bytes currently available for blob transfers.
    free: u64,
    /// Bytes of `free` that are reserved for callers with no blob transfer in progress.
    reserved: u64,
    /// Memory held by each caller that has an open call.
    held: HashMap<Payer, Weight>,
    last_warning: Option<Instant>,
}

/// Memory in bytes, split into blob transfers and other calls.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Weight {
    blobs: u64,
    other: u64,
}

impl Budget {
    /// Creates a budget of `bytes` for blob transfers. `bytes` must be at least [`BYTES_MIN`].
    pub fn new(bytes: u64) -> Self {
        Self(Arc::new(Mutex::new(Ledger {
            free: bytes,
            reserved: bytes / 4,
            held: HashMap::new(),
            last_warning: None,
        })))
    }

    /// Returns the number of bytes currently available for blob transfers.
    pub fn free(&self) -> u64 {
        self.0.lock().free
    }
}

impl Ledger {
    fn take(&mut self, payer: &Payer, more: Weight) -> Result<(), Status> {
        let held = self.held.get(payer).copied().unwrap_or_default();
        let total = Weight { blobs: held.blobs + more.blobs, other: held.other + more.other };
        if total.other > payer.bytes_max() {
            return Err(busy("too many concurrent requests from this client; try again"));
        }
        let kept = if held.blobs == 0 { 0 } else { self.reserved };
        if more.blobs > 0 && kept + held.blobs + more.blobs.max(ADMISSION_BYTES_MIN) > self.free {
            self.warn_exhausted();
            return Err(busy("too many blob transfers in progress; try again"));
        }
        self.free -= more.blobs;
        self.held.insert(payer.clone(), total);
        Ok(())
    }

    fn release(&mut self, payer: &Payer, less: Weight) {
        let Some(held) = self.held.get_mut(payer) else { return };
        *held = Weight { blobs: held.blobs - less.blobs, other: held.other - less.other };
        self.free += less.blobs;
        if *held == Weight::default() {
            self.held.remove(payer);
        }
    }

    fn warn_exhausted(&mut self) {
        if self.last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            && let Some((Payer::Member(has_most), held)) =
                self.held.iter().max_by_key(|it| it.1.blobs)
        {
            tracing::warn!(
                has_most,
                mib = held.blobs >> 20,
                "transfers are waiting for memory; raise `transfer_bytes_max` if the network and \
                 the object store have spare capacity"
            );
            self.last_warning = Some(Instant::now());
        }
    }
}

/// The memory reserved by one call. Dropping the reservation releases the memory.
#[derive(Debug)]
struct Reservation {
    budget: Budget,
    payer: Payer,
    is_blob_transfer: bool,
    held: Mutex<Weight>,
}

impl Reservation {
    /// Grows the reservation to fit a message of `message` bytes. The reservation never shrinks.
    fn grow_to_fit(&self, message: u64) -> Result<(), Status> {
        // Cap the charge, so that a message that could never fit is not rejected as busy, which the
        // client would retry. The gRPC method then rejects the message as too large.
        let bytes = (COPIES * message).min(self.payer.bytes_max() / 2);
        let mut held = self.held.lock();
        let total = match self.is_blob_transfer && bytes > LIGHT_BYTES_MAX {
            true => Weight { blobs: held.blobs.max(bytes), ..*held },
            false => Weight { other: held.other.max(CALL_BYTES + bytes), ..*held },
        };
        if total != *held {
            let more = Weight { blobs: total.blobs - held.blobs, other: total.other - held.other };
            self.budget.0.lock().take(&self.payer, more)?;
            *held = total;
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.lock().release(&self.payer, *self.held.get_mut());
    }
}

/// Builds the status returned to a call that does not fit in the budget.
pub fn busy(why: &str) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(BUSY, 1.into());
    status
}

/// Whether `status` means that the server is healthy but temporarily out of memory budget. A client
/// should retry the same server instead of failing over.
pub fn is_busy(status: &Status) -> bool {
    status.metadata().contains_key(BUSY)
}

/// Waits until `bytes` can be reserved for a response, if the call is subject to a budget. Call
/// this after the request has been read.
pub(crate) async fn reserve_for_response(call: &Extensions, bytes: u64) -> Result<(), Status> {
    let Some(account) = call.get::<Arc<Reservation>>() else { return Ok(()) };
    while_busy(RESPONSE_WAIT_MAX, || std::future::ready(account.grow_to_fit(bytes))).await
}

/// Retries a call while the server is busy. Only this call is retried, because the client's
/// concurrent calls may have been admitted.
pub(crate) async fn retry_while_busy<T, F: Future<Output = Result<T, Status>>>(
    attempt: impl FnMut() -> F,
) -> Result<T, Status> {
    while_busy(CLIENT_WAIT_MAX, attempt).await
}

async fn while_busy<T, F: Future<Output = Result<T, Status>>>(
    timeout: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Status> {
    let (until, mut backoff) = (Instant::now() + timeout, BACKOFF);
    loop {
        match attempt().await {
            Err(status) if is_busy(&status) && Instant::now() < until => (),
            answer => return answer,
        }
        backoff.wait().await;
    }
}
