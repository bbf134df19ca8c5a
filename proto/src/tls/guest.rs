//! Short-lived guest certificates, which a client obtains in exchange for another system's identity
//! token. A guest's key is never written to disk.

use std::sync::Arc;

use rcgen::KeyPair;

use super::certificate::SpkiHash;
use super::enroll::{As, EnrollError, ask, files_of, request_for};
use super::identity::Identity;
use crate::v1;
use crate::v1::join_client::JoinClient;

/// The default audience that an identity token must have. It includes the farm's pin, so no other
/// farm accepts the token.
pub fn audience_of(pin: SpkiHash) -> String {
    format!("steading:{pin}")
}

/// Exchanges an identity token for a certificate for a new key. `pin` identifies the farm, and
/// `endpoints` have the form `https://HOST:PORT`.
///
/// # Errors
///
/// Returns [`EnrollError`].
pub async fn exchange(
    endpoints: &[String],
    pin: SpkiHash,
    token: String,
) -> Result<Arc<Identity>, EnrollError> {
    let key = KeyPair::generate()?;
    let request = v1::ExchangeRequest { token, csr: request_for(&key)?.into() };
    let answer = ask(endpoints, As::Joiner(pin), request, JoinClient::exchange).await?;
    Identity::held(&files_of(key.serialize_pem(), answer)).map_err(EnrollError::Answer)
}
