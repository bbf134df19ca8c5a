//! OpenID Connect, both ways: `stead keys` for the tokens of the farm's jobs, `stead issuer` for those
//! of other systems.

pub mod issuer;
pub mod keys;

use steading_proto::v1::oidc_client::OidcClient;
use tonic::transport::Channel;

use crate::exit::Failure;
use crate::{args, context};

/// Makes a call that can be repeated.
async fn ask<R: Clone, T>(
    farm: &args::Farm,
    what: &str,
    request: &R,
    method: impl AsyncFn(&mut OidcClient<Channel>, R) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    context::require(farm)?.coordinators.ask(what, request, method).await
}

/// For one that cannot.
fn client(farm: &args::Farm) -> Result<OidcClient<Channel>, Failure> {
    Ok(OidcClient::new(context::require(farm)?.coordinators.channel()))
}
