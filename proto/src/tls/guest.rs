//! Guests: clients for some minutes, by a token of another system. Their keys are never stored.

use std::sync::Arc;

use rcgen::KeyPair;

use super::certificate::SpkiHash;
use super::enroll::{As, EnrollError, ask, files_of, request_for};
use super::identity::Identity;
use crate::v1;
use crate::v1::join_client::JoinClient;

/// What a token is for unless an admin says otherwise: no other farm takes it.
pub fn audience_of(pin: SpkiHash) -> String {
    format!("steading:{pin}")
}

/// Gets a certificate for a new key by an identity token, from the farm that has this pin.
/// `endpoints`: `https://HOST:PORT`.
///
/// # Errors
///
/// [`EnrollError`].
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
