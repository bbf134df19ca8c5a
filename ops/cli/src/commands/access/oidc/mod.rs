//! OpenID Connect commands. `stead keys` manages the keys for the tokens that the farm issues to
//! jobs. `stead issuer` configures which tokens from other systems the farm accepts.

pub mod issuer;
pub mod keys;

use steading_proto::v1::oidc_client::OidcClient;
use tonic::transport::Channel;

use crate::args;
use crate::client::context;
use crate::ui::exit::Failure;

/// Sends a request that is safe to repeat, and retries transient errors.
async fn send_with_retries<R: Clone, T>(
    farm: &args::Farm,
    what: &str,
    request: &R,
    method: impl AsyncFn(&mut OidcClient<Channel>, R) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    context::require(farm)?.coordinators.request(what, request, method).await
}

/// A client without retries, for requests that are not safe to repeat.
fn client(farm: &args::Farm) -> Result<OidcClient<Channel>, Failure> {
    Ok(OidcClient::new(context::require(farm)?.coordinators.channel()))
}
