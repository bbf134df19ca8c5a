//! The services of a farm: how each is spoken to, and what its refusals mean.

use steading_proto::v1::bridges_client::BridgesClient;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::events_client::EventsClient;
use steading_proto::v1::fleet_client::FleetClient;
use steading_proto::v1::identities_client::IdentitiesClient;
use steading_proto::v1::oidc_client::OidcClient;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::projects_client::ProjectsClient;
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

impl Service for BridgesClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for ClusterClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for FleetClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for IdentitiesClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for OidcClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }

    fn failure(what: &str, status: Status) -> Failure {
        refused(what, status)
    }
}

impl Service for EventsClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }

    fn failure(what: &str, status: Status) -> Failure {
        refused(what, status)
    }
}

impl Service for ProjectsClient<Channel> {
    fn over(channel: Channel) -> Self {
        Self::new(channel)
    }

    fn failure(what: &str, status: Status) -> Failure {
        match status.code() {
            Code::Unimplemented => Failure::Farm(anyhow::anyhow!(
                "cannot {what}: the farm has no projects yet: upgrade all coordinators first"
            )),
            _ => failure(what, status),
        }
    }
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
pub fn refused(what: &str, status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => {
            Failure::Farm(anyhow::anyhow!("cannot {what}: upgrade all coordinators first"))
        }
        _ => failure(what, status),
    }
}
