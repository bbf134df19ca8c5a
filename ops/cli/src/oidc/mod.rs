//! OpenID Connect, both ways: `stead keys` for the tokens of the farm's jobs, `stead issuer` for those
//! of other systems.

pub mod issuer;
pub mod keys;

use steading_proto::v1::oidc_client::OidcClient;
use tonic::transport::Channel;

use crate::exit::Failure;
use crate::{args, context};

fn client(farm: &args::Farm) -> Result<OidcClient<Channel>, Failure> {
    Ok(OidcClient::new(context::require(farm)?.coordinators.channel()))
}
