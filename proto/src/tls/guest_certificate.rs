//! Short-lived guest certificates, which a client obtains in exchange for another system's identity
//! token. A guest's key is never written to disk.

use std::sync::Arc;

use rcgen::KeyPair;

use super::certificate::SpkiHash;
use super::enroll::{EnrollError, JoinAuth, call_any_coordinator, create_csr, files_of};
use super::identity::Identity;
use crate::v1;
use crate::v1::join_client::JoinClient;

/// The default audience that an identity token must have. It includes `pin`, the public key hash of
/// the farm's CA, so no other farm accepts the token.
pub fn default_audience(pin: SpkiHash) -> String {
    format!("steading:{pin}")
}

/// Generates a key, and exchanges an identity token for a certificate for that key. `pin` is the
/// public key hash of the farm's CA, and `endpoints` have the form `https://HOST:PORT`.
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
    let request = v1::ExchangeRequest { token, csr: create_csr(&key)?.into() };
    let answer =
        call_any_coordinator(endpoints, JoinAuth::Pinned(pin), request, JoinClient::exchange)
            .await?;
    Identity::in_memory(&files_of(key.serialize_pem(), answer))
        .map_err(EnrollError::InvalidCredentials)
}
