//! Keeps a connection open to every coordinator and receives leadership announcements on it.

use std::collections::BTreeSet;

use steading_base::causes;
use steading_proto::leader_hint::is_transport_error;
use steading_proto::v1;
use steading_proto::v1::agents_client::AgentsClient;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Cluster, Lane};
use crate::util::backoff::BACKOFF;

impl Cluster {
    /// Watches all known coordinators for leadership announcements until `stop` is cancelled.
    pub(crate) async fn watch_leadership(&self, stop: CancellationToken) {
        let mut endpoints = self.shared.endpoints.subscribe();
        let mut listeners: JoinSet<String> = JoinSet::new();
        let mut heard: BTreeSet<String> = BTreeSet::new();
        loop {
            for endpoint in self.known_endpoints() {
                if heard.insert(endpoint.clone()) {
                    listeners.spawn(self.clone().listen(endpoint));
                }
            }
            tokio::select! {
                () = stop.cancelled() => break,
                _ = endpoints.changed() => (),
                Some(ended) = listeners.join_next(), if !listeners.is_empty() => {
                    // The endpoint was dropped. Allow a new watcher in case it is discovered again.
                    if let Ok(endpoint) = ended {
                        heard.remove(&endpoint);
                    }
                }
            }
        }
        listeners.shutdown().await;
    }

    /// Watches one coordinator for as long as its endpoint is known, then returns the endpoint.
    pub(super) async fn listen(self, endpoint: String) -> String {
        let mut backoff = BACKOFF;
        while self.lock().tracker.knows(&endpoint) {
            let Ok(channel) = self.channel(&endpoint, Lane::Session) else {
                return endpoint;
            };
            let mut client = AgentsClient::new(channel);
            let hear = async {
                let mut said = client.watch_leader(v1::WatchLeaderRequest {}).await?.into_inner();
                while let Some(leadership) = said.message().await? {
                    backoff.reset();
                    self.on_leadership(&endpoint, &leadership);
                    if !self.lock().tracker.knows(&endpoint) {
                        return Ok(false);
                    }
                }
                Ok::<_, Status>(true)
            };
            let failed = match hear.await {
                Ok(is_known) if !is_known => return endpoint,
                heard => heard.err(),
            };
            self.update(|book| {
                book.connected(&endpoint, false);
                false
            });
            if let Some(status) = failed {
                tracing::debug!(endpoint, %status, "standby connection to the coordinator failed");
                if is_transport_error(&status) {
                    self.close_bulk_connections(
                        &endpoint,
                        causes(&status).any(|it| it.is::<tonic::ConnectError>()),
                    );
                }
            }
            backoff.wait().await;
        }
        endpoint
    }
}
