//! Calls to the coordinator that outlast its absence.

use std::future::Future;
use std::time::Duration;

use steading_base::causes;
use steading_proto::v1::agents_client::AgentsClient;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::backoff::{ANSWERING, Backoff};
use crate::cluster::Cluster;
use crate::connect::is_transient;

/// Largest message either way, bytes: an offer carries secrets and a spec.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long a call may fail before somebody is told why: an election is over by then.
const UNTOLD_MAX: Duration = Duration::from_secs(3);

/// The `Agents` service of whoever leads. Cloned freely.
#[derive(Clone, Debug)]
pub struct Agents {
    cluster: Cluster,
    client: AgentsClient<Cluster>,
}

impl Agents {
    /// Of these coordinators.
    pub fn new(cluster: Cluster) -> Self {
        let client = AgentsClient::new(cluster.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { cluster, client }
    }

    /// One client, for streams.
    pub fn client(&self) -> AgentsClient<Cluster> {
        self.client.clone()
    }

    /// Who is asked.
    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Makes a call, again and again while the coordinator is away. Whoever must not
    /// wait for ever drops the future.
    ///
    /// # Errors
    ///
    /// What another try would not change.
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

    /// As [`Agents::call`], but for at most `wait_max` on end.
    ///
    /// # Errors
    ///
    /// What another try would not change, or the last failure.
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
        let mut tries = Tries { retry, wait_max, failing_since: Instant::now(), told: false };
        loop {
            let began = Instant::now();
            match call(self.client(), request.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => tries.failed(began, status).await?,
            }
        }
    }
}

/// Of one call. Apart from it, so that this is compiled once and not for each method.
struct Tries<'a> {
    retry: Retry<'a>,
    wait_max: Duration,
    failing_since: Instant,
    told: bool,
}

impl Tries<'_> {
    /// Waits for the next try, or gives the status back.
    async fn failed(&mut self, began: Instant, status: Status) -> Result<(), Status> {
        if began.elapsed() > ANSWERING {
            self.failing_since = Instant::now();
            self.retry.reset();
        }
        let failing = self.failing_since.elapsed();
        if !is_transient(&status) || failing >= self.wait_max {
            return Err(status);
        }
        if failing > UNTOLD_MAX && !std::mem::replace(&mut self.told, true) {
            // A status as a whole shows its causes as they are written in Rust.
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

/// Waits between tries, and not a moment longer than until another coordinator is worth
/// asking.
#[derive(Debug)]
pub(crate) struct Retry<'a> {
    cluster: &'a Cluster,
    backoff: Backoff,
    seen: u64,
}

impl<'a> Retry<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, backoff: Backoff::default(), seen: cluster.place().tries }
    }

    pub(crate) async fn wait(&mut self) {
        self.backoff.wait_or(self.cluster.worth_a_try(self.seen)).await;
        self.seen = self.cluster.place().tries;
    }

    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
    }
}
