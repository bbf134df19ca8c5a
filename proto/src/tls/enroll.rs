//! Obtains a certificate by joining a farm, and keeps the certificate renewed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};
use rustls::CertificateError;
use steading_base::causes;
use steading_model::Role;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::certificate::{SpkiHash, now};
use super::connect::{ChannelError, channel, pinned_channel};
use super::identity::{ActiveCredentials, Identity, IdentityError};
use super::identity_files::{FilesError, IdentityFiles};
use super::join_token::JoinToken;
use crate::leader_hint::leader_of;
use crate::v1;
use crate::v1::join_client::JoinClient;

/// How long a join or renewal keeps retrying while no coordinator is available.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to retry before logging a warning that no coordinator has responded.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// The delay between two attempts to reach a coordinator.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The interval at which the CA bundle is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The interval for checking whether the certificate is due for renewal. It is short because a
/// machine can wake from sleep with an expired certificate.
const DUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before retrying a failed renewal or refresh.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);
/// Metadata key that marks a status created by [`expired_status`].
const EXPIRED: &str = "steading-expired";
/// The line length of PEM data, in characters.
const PEM_LINE: usize = 64;

/// The reason why joining or renewing failed.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error("cannot generate a private key or certificate signing request")]
    Key(#[from] rcgen::Error),
    #[error("no coordinator address was given")]
    NoEndpoint,
    /// A coordinator rejected the request, or no coordinator could be reached.
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("the coordinator returned invalid credentials")]
    InvalidCredentials(#[source] IdentityError),
}

impl EnrollError {
    /// Whether a coordinator responded with [`expired_status`], whose message includes instructions
    /// for the user.
    pub fn is_expired(&self) -> bool {
        matches!(self, Self::Refused(status) if is_expired_status(status))
    }
}

/// Whether the status was created by [`expired_status`]. Its message has the form
/// `PROBLEM: REMEDY`.
pub fn is_expired_status(status: &Status) -> bool {
    status.metadata().contains_key(EXPIRED)
}

/// Builds the status that a coordinator returns for an expired certificate that it will not renew.
pub fn expired_status(role: Role, id: &str) -> Status {
    let is_person = matches!(role, Role::Client | Role::Admin);
    let verb = if is_person { "run `stead login`" } else { "join the farm" };
    let alone = match role {
        Role::Admin => {
            "; on a coordinator's machine, pass `--coordinator unix:DIR/admin.sock` to act as an \
             admin"
        }
        Role::Client | Role::Agent | Role::Coordinator => "",
    };
    let mut status = Status::unauthenticated(format!(
        "the certificate of `{role}/{id}` has expired: ask an admin to create a join token \
         (`stead token create --role {role} --name {id}`), then {verb} with that token{alone}"
    ));
    status.metadata_mut().insert(EXPIRED, MetadataValue::from_static("1"));
    status
}

/// The result of joining a farm.
#[derive(Debug)]
pub struct Joined {
    pub identity: Arc<Identity>,
    /// For a coordinator, the DER certificate of its new CA, followed by the issuers' certificates.
    pub authority: Vec<Vec<u8>>,
}

/// Joins a farm with a token, and stores the issued certificates in `dir`. The key in `dir` is
/// reused if an earlier attempt left one, and is otherwise generated.
///
/// - `endpoints` have the form `https://HOST:PORT`.
/// - `name` is empty if the token is bound to a name.
/// - `authority_csr` is the signing request for a coordinator's CA key, and is empty for other
///   roles.
///
/// # Errors
///
/// Returns [`EnrollError`].
pub async fn join(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
    dir: &Path,
    authority_csr: Vec<u8>,
) -> Result<Joined, EnrollError> {
    let (name, authority_csr) = (name.to_owned(), authority_csr.into());
    enroll(endpoints, token, dir, v1::JoinRequest { name, authority_csr, ..Default::default() })
        .await
}

/// Like [`join`], but only for an agent, so that a user's credentials never end up on an agent's
/// machine.
///
/// # Errors
///
/// Returns [`EnrollError`].
pub async fn join_as_agent(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
    dir: &Path,
) -> Result<Joined, EnrollError> {
    let who = v1::JoinRequest { name: name.to_owned(), is_agent: true, ..Default::default() };
    enroll(endpoints, token, dir, who).await
}

/// Like [`join`], but only for a user, so that an agent's certificate never replaces the user's.
///
/// # Errors
///
/// Returns [`EnrollError`].
pub async fn log_in(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
    dir: &Path,
) -> Result<Joined, EnrollError> {
    let who = v1::JoinRequest { name: name.to_owned(), is_login: true, ..Default::default() };
    enroll(endpoints, token, dir, who).await
}

async fn enroll(
    endpoints: &[String],
    token: &JoinToken,
    dir: &Path,
    who: v1::JoinRequest,
) -> Result<Joined, EnrollError> {
    let made = KeyPair::generate()?;
    let key = IdentityFiles::load_or_create_key(dir, || made.serialize_pem())?;
    let request = v1::JoinRequest {
        token_id: token.id.clone(),
        secret: token.secret.clone(),
        csr: create_csr(&KeyPair::from_pem(&key)?)?.into(),
        ..who
    };
    let answer =
        call_any_coordinator(endpoints, JoinAuth::Pinned(token.pin), request, JoinClient::join)
            .await?;
    let authority = answer.authority.iter().map(|der| der.to_vec()).collect();
    store(dir, key, answer)?;
    let identity = Identity::load(dir).map_err(EnrollError::InvalidCredentials)?;
    Ok(Joined { identity, authority })
}

/// Creates a DER certificate signing request for `key`. The request contains no identity, because
/// the coordinator assigns one.
///
/// # Errors
///
/// Returns [`EnrollError::Key`].
pub fn create_csr(key: &KeyPair) -> Result<Vec<u8>, EnrollError> {
    Ok(CertificateParams::default().serialize_request(key)?.der().to_vec())
}

/// Obtains a new certificate and starts using it. This also works for a limited time after expiry.
/// If the identity directory is not writable, the new certificate is kept only in memory.
///
/// # Errors
///
/// Returns [`EnrollError`], and the current certificate stays in use.
pub async fn renew(identity: &Arc<Identity>, endpoints: &[String]) -> Result<(), EnrollError> {
    let old = identity.current();
    let _renewing = identity.renewing.lock().await;
    if !Arc::ptr_eq(&old, &identity.current()) {
        // Another task in this process has already renewed the certificate.
        return Ok(());
    }
    let key = IdentityFiles::read(identity.dir())?.key;
    let request = v1::RenewRequest { csr: create_csr(&KeyPair::from_pem(&key)?)?.into() };
    let answer =
        call_any_coordinator(endpoints, JoinAuth::Member(identity), request, JoinClient::renew)
            .await?;
    match store(identity.dir(), key.clone(), answer.clone()) {
        Ok(()) => identity.reload().map_err(EnrollError::InvalidCredentials),
        Err(EnrollError::Files(error)) => {
            tracing::debug!(%error, "cannot save the renewed certificate; keeping it in memory");
            identity
                .set_credentials(&files_of(key, answer))
                .map_err(EnrollError::InvalidCredentials)
        }
        Err(error) => Err(error),
    }
}

/// Whether the certificate is due for renewal. This includes a certificate that is not valid yet,
/// which was issued by a clock that ran ahead and which peers would reject.
pub fn is_renewal_due(identity: &Identity) -> bool {
    let ActiveCredentials { certified, .. } = &*identity.current();
    certified.renewal_due() <= now() || certified.not_before > now()
}

/// Whether the certificate has expired. An expired certificate can only be used for renewal.
pub fn has_expired(identity: &Identity) -> bool {
    identity.current().has_expired(now())
}

/// Renews the certificate whenever it is due, and refreshes the CA bundle in between. Runs until
/// the future is dropped.
pub async fn keep_renewed(identity: Arc<Identity>, endpoints: impl Fn() -> Vec<String>) {
    loop {
        let (was_due, endpoints) = (is_renewal_due(&identity), endpoints());
        let kept = match was_due {
            true => renew(&identity, &endpoints).await,
            false => refresh(&identity, &endpoints).await,
        };
        let pause = match kept {
            Ok(()) => REFRESH_INTERVAL,
            Err(error) => {
                let until = identity.current().certified.not_after;
                tracing::warn!(%error, %until, "cannot renew the certificate");
                pause_after(&error, has_expired(&identity))
            }
        };
        // End the pause early if renewal becomes due during the pause, or if the certificate has
        // expired. Do not end it for a renewal that was already due. With a local clock that is
        // hours ahead, every new certificate is due immediately, and this loop would never pause.
        let began = Instant::now();
        let is_new = |elapsed| {
            !was_due && is_renewal_due(&identity)
                || elapsed > FAILURE_BACKOFF && has_expired(&identity)
        };
        while began.elapsed() < pause && !is_new(began.elapsed()) {
            tokio::time::sleep(DUE_CHECK_INTERVAL).await;
        }
    }
}

/// The delay before the next attempt. A member with an expired certificate can do nothing else, so
/// it retries quickly while no coordinator is reachable.
fn pause_after(error: &EnrollError, has_expired: bool) -> Duration {
    let is_away = matches!(error, EnrollError::Refused(it) if it.code() == Code::Unavailable);
    if has_expired && is_away { DUE_CHECK_INTERVAL } else { FAILURE_BACKOFF }
}

/// Fetches the current trusted and retired CAs, and stores them if they have changed.
async fn refresh(identity: &Arc<Identity>, endpoints: &[String]) -> Result<(), EnrollError> {
    let request = v1::GetBundleRequest {};
    let bundle = call_any_coordinator(
        endpoints,
        JoinAuth::Member(identity),
        request,
        JoinClient::get_bundle,
    )
    .await?;
    let files = IdentityFiles::read(identity.dir())?;
    let stored = ActiveCredentials::new(&files).map_err(EnrollError::InvalidCredentials)?;
    if stored.certified != identity.current().certified {
        // The files on disk hold a different certificate, because the one in use could not be
        // saved. Leave the files alone. The next renewal also fetches the CAs.
        return Ok(());
    }
    let (anchors, retired) = (to_pem(&bundle.anchors), to_pem(&bundle.retired));
    if files.bundle == anchors && files.retired == retired {
        return Ok(());
    }
    let new = IdentityFiles { bundle: anchors, retired, ..files };
    ActiveCredentials::new(&new).map_err(EnrollError::InvalidCredentials)?;
    IdentityFiles::replace_bundle(identity.dir(), &new.bundle, &new.retired)?;
    identity.reload().map_err(EnrollError::InvalidCredentials)
}

/// Stores the issued credentials, after checking that they form a valid identity with `key`.
fn store(dir: &Path, key: String, answer: v1::Credentials) -> Result<(), EnrollError> {
    let files = files_of(key, answer);
    ActiveCredentials::new(&files).map_err(EnrollError::InvalidCredentials)?;
    Ok(IdentityFiles::replace(dir, &files.certificates, &files.bundle, &files.retired)?)
}

pub(super) fn files_of(key: String, answer: v1::Credentials) -> IdentityFiles {
    let bundle = answer.bundle.unwrap_or_default();
    IdentityFiles {
        key,
        certificates: to_pem(&answer.certificates),
        bundle: to_pem(&bundle.anchors),
        retired: to_pem(&bundle.retired),
    }
}

/// How the caller authenticates to the Join service.
pub(super) enum JoinAuth<'a> {
    /// A caller without a certificate, which recognizes the farm by the hash of a CA key.
    Pinned(SpkiHash),
    Member(&'a Arc<Identity>),
}

impl JoinAuth<'_> {
    fn dial(&self, endpoint: &str) -> Result<Channel, ChannelError> {
        match self {
            Self::Pinned(pin) => pinned_channel(endpoint, *pin),
            Self::Member(identity) => channel(endpoint, Arc::clone(identity)),
        }
    }
}

/// Calls the Join service on each coordinator in turn, following leader hints, until one responds.
pub(super) async fn call_any_coordinator<R: Clone, T>(
    endpoints: &[String],
    who: JoinAuth<'_>,
    request: R,
    method: impl AsyncFn(&mut JoinClient<Channel>, R) -> Result<tonic::Response<T>, Status>,
) -> Result<T, EnrollError> {
    let began = Instant::now();
    let (mut next, mut has_warned) = (0, false);
    let (mut hint, mut issuer_error, mut asked) = (None, None, 0);
    loop {
        let endpoint = match hint.take() {
            Some(endpoint) => endpoint,
            None if endpoints.is_empty() => return Err(EnrollError::NoEndpoint),
            None => {
                (next, asked) = ((next + 1) % endpoints.len(), asked + 1);
                endpoints[next].clone()
            }
        };
        let answer = method(&mut JoinClient::new(who.dial(&endpoint)?), request.clone()).await;
        let status = match answer {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => status,
        };
        // Retry only transient errors. A rejected certificate is also a transport error, but
        // retrying would not help.
        let transient = match status.code() {
            Code::Unavailable | Code::DeadlineExceeded => true,
            Code::Unknown | Code::Cancelled | Code::Internal => {
                crate::leader_hint::is_transport_error(&status)
            }
            _ => false,
        };
        if is_unknown_issuer(&status) {
            issuer_error = Some(explain(status.clone()));
        } else if !transient || began.elapsed() > RETRY_TIMEOUT {
            return Err(EnrollError::Refused(explain(status)));
        }
        hint = secure_leader(&status);
        // A certificate from an unknown CA may only mean that another farm now uses that one
        // address. Report the error only after trying every endpoint.
        if let Some(why) = issuer_error.take_if(|_| hint.is_none() && asked >= endpoints.len()) {
            return Err(EnrollError::Refused(why));
        }
        if began.elapsed() > WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
            let why = explain(status);
            let why = why.message();
            tracing::warn!(%endpoint, why, "no coordinator has responded yet; retrying");
        }
        if hint.is_none() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn secure_leader(status: &Status) -> Option<String> {
    let leader = leader_of(status)?;
    leader.starts_with("https://").then(|| leader.to_owned())
}

/// Whether a connection failed because the peer's certificate does not chain to a known CA. The
/// peer belongs to another farm, or the farm was recreated.
pub fn is_unknown_issuer(error: &(dyn std::error::Error + 'static)) -> bool {
    certificate_rejection(error).is_some_and(|why| !is_validity_error(why))
}

/// Whether a connection failed because the peer's certificate is expired or not yet valid according
/// to the local clock.
pub fn is_outside_validity(error: &(dyn std::error::Error + 'static)) -> bool {
    certificate_rejection(error).is_some_and(is_validity_error)
}

/// If the error was caused by rejecting the peer's certificate, returns the reason.
fn certificate_rejection<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a CertificateError> {
    causes(error).find_map(|error| {
        match error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidCertificate(why) => Some(why),
            _ => None,
        }
    })
}

const fn is_validity_error(why: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(why, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

pub(super) fn explain(status: Status) -> Status {
    match certificate_rejection(&status) {
        Some(why) if is_validity_error(why) => Status::unavailable(format!(
            "the coordinator's certificate is not valid according to this machine's clock \
             ({why}); check the clocks of both machines"
        )),
        Some(_) => Status::unauthenticated(
            "the server is not a coordinator of this farm: its certificate was not issued by a \
             trusted CA",
        ),
        None => status,
    }
}

/// Encodes DER certificates as PEM.
pub fn to_pem(certificates: &[impl AsRef<[u8]>]) -> String {
    let mut text = String::new();
    for certificate in certificates {
        text += "-----BEGIN CERTIFICATE-----\n";
        let encoded = STANDARD.encode(certificate.as_ref());
        let mut rest = encoded.as_str();
        while !rest.is_empty() {
            let (line, after) = rest.split_at(rest.len().min(PEM_LINE));
            text += line;
            text.push('\n');
            rest = after;
        }
        text += "-----END CERTIFICATE-----\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_expired_member_retries_an_outage_quickly() {
        let pause = |code, has_expired| {
            pause_after(&EnrollError::Refused(Status::new(code, "")), has_expired)
        };
        assert!(pause(Code::Unavailable, true) <= Duration::from_secs(5));
        assert_eq!(pause(Code::Unavailable, false), FAILURE_BACKOFF);
        assert_eq!(pause(Code::PermissionDenied, true), FAILURE_BACKOFF);
    }
}
