//! The services of a farm: how each is spoken to, and what its refusals mean.

use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::promotion_client::PromotionClient;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::connect::{failure, refusal};
use crate::exit::Failure;

/// Largest message that a coordinator may send, bytes: a run with all its jobs.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The generated client, as everything here uses it.
pub type Pipelines = PipelinesClient<Channel>;

/// A generated client, so that a call is named by its method alone.
pub trait Service {
    fn over(channel: Channel) -> Self;

    /// What it means to the user that the call for `what` was answered so.
    fn failure(what: &str, status: Status) -> Failure {
        failure(what, status)
    }
}

impl Service for Pipelines {
    fn over(channel: Channel) -> Self {
        let client = Self::new(channel).accept_compressed(CompressionEncoding::Zstd);
        client.max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Clients as they are generated, each with what tells its refusals.
macro_rules! services {
    ($($client:ty => $failure:ident,)*) => {$(
        impl Service for $client {
            fn over(channel: Channel) -> Self {
                Self::new(channel)
            }

            fn failure(what: &str, status: Status) -> Failure {
                $failure(what, status)
            }
        }
    )*};
}

services! {
    v1::bridges_client::BridgesClient<Channel> => failure,
    v1::cache_client::CacheClient<Channel> => failure,
    v1::cluster_client::ClusterClient<Channel> => failure,
    v1::costs_client::CostsClient<Channel> => failure,
    v1::events_client::EventsClient<Channel> => refused,
    v1::fleet_client::FleetClient<Channel> => failure,
    v1::identities_client::IdentitiesClient<Channel> => failure,
    v1::insights_client::InsightsClient<Channel> => refused,
    v1::oidc_client::OidcClient<Channel> => refused,
    v1::projects_client::ProjectsClient<Channel> => of_projects,
    v1::visits_client::VisitsClient<Channel> => refused,
}

impl Service for PromotionClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn failure(what: &str, status: Status) -> Failure {
        match status.code() {
            Code::Unimplemented => refused(what, status),
            _ => refusal(what, status),
        }
    }
}

/// As [`failure`], for a call that an older farm does not know.
fn refused(what: &str, status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => {
            Failure::Farm(anyhow::anyhow!("cannot {what}: upgrade all coordinators first"))
        }
        _ => failure(what, status),
    }
}

/// Likewise, for a farm from before projects.
fn of_projects(what: &str, status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => Failure::Farm(anyhow::anyhow!(
            "cannot {what}: the farm does not support projects yet; upgrade all coordinators first"
        )),
        _ => failure(what, status),
    }
}
