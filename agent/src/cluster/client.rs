//! A client for the coordinators' `Agents` gRPC service that retries calls during elections and
//! outages.

use std::future::Future;
use std::time::Duration;

use steading_base::{Backoff, causes};
use steading_proto::v1::agents_client::AgentsClient;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::cluster::Cluster;
use crate::cluster::connect::is_transient;
use crate::util::backoff::{BACKOFF, CONNECTED_AFTER};

/// Maximum size of a request or response, in bytes. A job offer includes secrets and the job
/// specification.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long a call may keep failing before a warning is logged. An election takes less time than
/// this.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Client for the `Agents` service of the current leader. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CoordinatorClient {
    cluster: Cluster,
    client: AgentsClient<Cluster>,
}

impl CoordinatorClient {
    pub fn new(cluster: Cluster) -> Self {
        let client = AgentsClient::new(cluster.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { cluster, client }
    }

    /// Returns the underlying gRPC client, which does not retry. Used for streaming calls.
    pub fn client(&self) -> AgentsClient<Cluster> {
        self.client.clone()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Makes a call, and retries transient failures indefinitely. Drop the future to stop retrying.
    ///
    /// # Errors
    ///
    /// Returns the first status that is not transient.
    pub async fn call<R: Clone, T, F>(
        &self,
        request: &R,
        call: impl Fn(AgentsClient<Cluster>, R) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_for(Duration::MAX, request, call).await
    }

    /// Like [`CoordinatorClient::call`], but gives up once the call has failed continuously for
    /// `wait_max`.
    ///
    /// # Errors
    ///
    /// Returns the first status that is not transient, or the last failure before the timeout.
    pub async fn call_for<R: Clone, T, F>(
        &self,
        wait_max: Duration,
        request: &R,
        call: impl Fn(AgentsClient<Cluster>, R) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let retry = Retry::new(&self.cluster);
        let mut tries =
            CallAttempts { retry, wait_max, failing_since: Instant::now(), warned: false };
        loop {
            let began = Instant::now();
            match call(self.client(), request.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => tries.failed(began, status).await?,
            }
        }
    }
}

/// Retry state of one call. This type is not generic, so the retry logic is compiled once instead
/// of once per gRPC method.
struct CallAttempts<'a> {
    retry: Retry<'a>,
    wait_max: Duration,
    failing_since: Instant,
    warned: bool,
}

impl CallAttempts<'_> {
    /// Waits until the next attempt is due, or returns `status` if the call must not be retried.
    async fn failed(&mut self, began: Instant, status: Status) -> Result<(), Status> {
        if began.elapsed() > CONNECTED_AFTER {
            self.failing_since = Instant::now();
            self.retry.reset();
        }
        let failing = self.failing_since.elapsed();
        if !is_transient(&status) || failing >= self.wait_max {
            return Err(status);
        }
        if failing > WARN_AFTER && !std::mem::replace(&mut self.warned, true) {
            // Log only the root cause, because `Status` displays its causes in Rust's debug format.
            let cause = causes(&status).skip(1).last().map(ToString::to_string);
            tracing::warn!(
                why = status.message(),
                cause,
                "no coordinator accepted the request; retrying"
            );
        }
        tracing::debug!(%status, "request failed; retrying");
        self.retry.wait().await;
        Ok(())
    }
}

/// A backoff that ends early when the cluster learns of another coordinator to try.
#[derive(Debug)]
pub(crate) struct Retry<'a> {
    cluster: &'a Cluster,
    backoff: Backoff,
    seen_retry_signals: u64,
}

impl<'a> Retry<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, backoff: BACKOFF, seen_retry_signals: cluster.target().retry_signals }
    }

    pub(crate) async fn wait(&mut self) {
        tokio::select! {
            () = self.cluster.wait_for_retry_signal(self.seen_retry_signals) => (),
            () = self.backoff.wait() => (),
        }
        self.seen_retry_signals = self.cluster.target().retry_signals;
    }

    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
    }
}
