//! Configures the generated gRPC client of each service, and selects how each service's errors are
//! reported.

use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::promotion_client::PromotionClient;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use crate::client::errors_and_retries::{precondition_failure, rpc_failure};
use crate::ui::exit::Failure;

/// Maximum size of a response, in bytes. The largest response is a run with all of its jobs.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The client for the `Pipelines` service.
pub type Pipelines = PipelinesClient<Channel>;

/// A generated gRPC client. With this trait, callers pass only a method, and the client's type is
/// inferred.
pub trait Service {
    fn over(channel: Channel) -> Self;

    /// Converts an error from this service into a message for the user. `what` describes the failed
    /// operation.
    fn failure(what: &str, status: Status) -> Failure {
        rpc_failure(what, status)
    }
}

impl Service for Pipelines {
    fn over(channel: Channel) -> Self {
        let client = Self::new(channel).accept_compressed(CompressionEncoding::Zstd);
        client.max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Implements [`Service`] for clients with default settings.
macro_rules! services {
    ($($client:ty,)*) => {$(
        impl Service for $client {
            fn over(channel: Channel) -> Self {
                Self::new(channel)
            }
        }
    )*};
}

services! {
    v1::bridges_client::BridgesClient<Channel>,
    v1::cache_client::CacheClient<Channel>,
    v1::cluster_client::ClusterClient<Channel>,
    v1::costs_client::CostsClient<Channel>,
    v1::events_client::EventsClient<Channel>,
    v1::fleet_client::FleetClient<Channel>,
    v1::identities_client::IdentitiesClient<Channel>,
    v1::insights_client::InsightsClient<Channel>,
    v1::oidc_client::OidcClient<Channel>,
    v1::projects_client::ProjectsClient<Channel>,
    v1::visits_client::VisitsClient<Channel>,
}

impl Service for PromotionClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn failure(what: &str, status: Status) -> Failure {
        precondition_failure(what, status)
    }
}
