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
use super::files::{FilesError, IdentityFiles};
use super::identity::{Current, Identity, IdentityError};
use super::token::JoinToken;
use crate::leader::leader_of;
use crate::v1;
use crate::v1::join_client::JoinClient;

/// How long a join or renewal keeps retrying while no coordinator is available.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long to retry before logging a warning that no coordinator has responded.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// The delay between two attempts to reach a coordinator.
const PAUSE: Duration = Duration::from_millis(500);
/// The interval at which the CA bundle is refreshed.
const CHECK: Duration = Duration::from_secs(600);
/// The interval for checking whether the certificate is due for renewal. It is short because a
/// machine can wake from sleep with an expired certificate.
const LOOK: Duration = Duration::from_secs(5);
/// The delay before retrying a failed renewal or refresh.
const CHECK_AGAIN: Duration = Duration::from_secs(60);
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
    Answer(#[source] IdentityError),
}

impl EnrollError {
    /// Whether a coordinator responded with [`expired_status`], whose message includes instructions
    /// for the user.
    pub fn is_expired(&self) -> bool {
        matches!(self, Self::Refused(status) if says_expired(status))
    }
}

/// Whether the status was created by [`expired_status`]. Its message has the form
/// `PROBLEM: REMEDY`.
pub fn says_expired(status: &Status) -> bool {
    status.metadata().contains_key(EXPIRED)
}

/// Builds the status that a coordinator returns for an expired certificate that it will not renew.
pub fn expired(role: Role, id: &str) -> Status {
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
    let key = IdentityFiles::key_or(dir, || made.serialize_pem())?;
    let request = v1::JoinRequest {
        token_id: token.id.clone(),
        secret: token.secret.clone(),
        csr: request_for(&KeyPair::from_pem(&key)?)?.into(),
        ..who
    };
    let answer = ask(endpoints, As::Joiner(token.pin), request, JoinClient::join).await?;
    let authority = answer.authority.iter().map(|der| der.to_vec()).collect();
    store(dir, key, answer)?;
    let identity = Identity::load(dir).map_err(EnrollError::Answer)?;
    Ok(Joined { identity, authority })
}

/// Creates a DER certificate signing request for `key`. The request contains no identity, because
/// the coordinator assigns one.
///
/// # Errors
///
/// Returns [`EnrollError::Key`].
pub fn request_for(key: &KeyPair) -> Result<Vec<u8>, EnrollError> {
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
    let request = v1::RenewRequest { csr: request_for(&KeyPair::from_pem(&key)?)?.into() };
    let answer = ask(endpoints, As::Member(identity), request, JoinClient::renew).await?;
    match store(identity.dir(), key.clone(), answer.clone()) {
        Ok(()) => identity.reload().map_err(EnrollError::Answer),
        Err(EnrollError::Files(error)) => {
            tracing::debug!(%error, "cannot save the renewed certificate; keeping it in memory");
            identity.hold(&files_of(key, answer)).map_err(EnrollError::Answer)
        }
        Err(error) => Err(error),
    }
}

/// Whether the certificate is due for renewal. This includes a certificate that is not valid yet,
/// which was issued by a clock that ran ahead and which peers would reject.
pub fn is_due(identity: &Identity) -> bool {
    let Current { certified, .. } = &*identity.current();
    certified.renewal_due() <= now() || certified.not_before > now()
}

/// Whether the certificate has expired. An expired certificate can only be used for renewal.
pub fn is_over(identity: &Identity) -> bool {
    identity.current().is_over(now())
}

/// Renews the certificate whenever it is due, and refreshes the CA bundle in between. Runs until
/// the future is dropped.
pub async fn keep(identity: Arc<Identity>, endpoints: impl Fn() -> Vec<String>) {
    loop {
        let (was_due, endpoints) = (is_due(&identity), endpoints());
        let kept = match was_due {
            true => renew(&identity, &endpoints).await,
            false => refresh(&identity, &endpoints).await,
        };
        let pause = match kept {
            Ok(()) => CHECK,
            Err(error) => {
                let until = identity.current().certified.not_after;
                tracing::warn!(%error, %until, "cannot renew the certificate");
                pause_after(&error, is_over(&identity))
            }
        };
        // Cut the pause short only if renewal has newly become due or the certificate has expired.
        // If the local clock is hours ahead, every new certificate is due immediately.
        let began = Instant::now();
        let is_new =
            |elapsed| !was_due && is_due(&identity) || elapsed > CHECK_AGAIN && is_over(&identity);
        while began.elapsed() < pause && !is_new(began.elapsed()) {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// The delay before the next attempt. A member with an expired certificate can do nothing else, so
/// it retries quickly while no coordinator is reachable.
fn pause_after(error: &EnrollError, is_over: bool) -> Duration {
    let is_away = matches!(error, EnrollError::Refused(it) if it.code() == Code::Unavailable);
    if is_over && is_away { LOOK } else { CHECK_AGAIN }
}

/// Fetches the current trusted and retired CAs, and stores them if they have changed.
async fn refresh(identity: &Arc<Identity>, endpoints: &[String]) -> Result<(), EnrollError> {
    let request = v1::GetBundleRequest {};
    let bundle = ask(endpoints, As::Member(identity), request, JoinClient::get_bundle).await?;
    let files = IdentityFiles::read(identity.dir())?;
    let stored = Current::new(&files).map_err(EnrollError::Answer)?;
    if stored.certified != identity.current().certified {
        // The certificate in use could not be saved to disk. Its next renewal will bring the CAs
        // too.
        return Ok(());
    }
    let (anchors, retired) = (to_pem(&bundle.anchors), to_pem(&bundle.retired));
    if files.bundle == anchors && files.retired == retired {
        return Ok(());
    }
    let new = IdentityFiles { bundle: anchors, retired, ..files };
    Current::new(&new).map_err(EnrollError::Answer)?;
    IdentityFiles::replace_bundle(identity.dir(), &new.bundle, &new.retired)?;
    identity.reload().map_err(EnrollError::Answer)
}

/// Stores the issued credentials, after checking that they form a valid identity with `key`.
fn store(dir: &Path, key: String, answer: v1::Credentials) -> Result<(), EnrollError> {
    let files = files_of(key, answer);
    Current::new(&files).map_err(EnrollError::Answer)?;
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
pub(super) enum As<'a> {
    /// A caller without a certificate, which recognizes the farm by the hash of a CA key.
    Joiner(SpkiHash),
    Member(&'a Arc<Identity>),
}

impl As<'_> {
    fn dial(&self, endpoint: &str) -> Result<Channel, ChannelError> {
        match self {
            Self::Joiner(pin) => pinned_channel(endpoint, *pin),
            Self::Member(identity) => channel(endpoint, Arc::clone(identity)),
        }
    }
}

/// Calls the Join service on each coordinator in turn, following leader hints, until one responds.
pub(super) async fn ask<R: Clone, T>(
    endpoints: &[String],
    who: As<'_>,
    request: R,
    method: impl AsyncFn(&mut JoinClient<Channel>, R) -> Result<tonic::Response<T>, Status>,
) -> Result<T, EnrollError> {
    let began = Instant::now();
    let (mut next, mut told) = (0, false);
    let (mut hint, mut stranger, mut asked) = (None, None, 0);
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
            Code::Unknown | Code::Cancelled | Code::Internal => crate::leader::is_broken(&status),
            _ => false,
        };
        if is_stranger(&status) {
            stranger = Some(explain(status.clone()));
        } else if !transient || began.elapsed() > PATIENCE {
            return Err(EnrollError::Refused(explain(status)));
        }
        hint = secure_leader(&status);
        // Another farm may have taken over one address, so try every other endpoint once before
        // giving up.
        if let Some(why) = stranger.take_if(|_| hint.is_none() && asked >= endpoints.len()) {
            return Err(EnrollError::Refused(why));
        }
        if began.elapsed() > SILENT_MAX && !std::mem::replace(&mut told, true) {
            let why = explain(status);
            let why = why.message();
            tracing::warn!(%endpoint, why, "no coordinator has responded yet; retrying");
        }
        if hint.is_none() {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn secure_leader(status: &Status) -> Option<String> {
    let leader = leader_of(status)?;
    leader.starts_with("https://").then(|| leader.to_owned())
}

/// Whether a connection failed because the peer's certificate does not chain to a known CA. The
/// peer belongs to another farm, or the farm was recreated.
pub fn is_stranger(error: &(dyn std::error::Error + 'static)) -> bool {
    disbelief(error).is_some_and(|why| !is_about_time(why))
}

/// Whether a connection failed because the peer's certificate is expired or not yet valid according
/// to the local clock.
pub fn is_untimely(error: &(dyn std::error::Error + 'static)) -> bool {
    disbelief(error).is_some_and(is_about_time)
}

/// If the error was caused by rejecting the peer's certificate, returns the reason.
fn disbelief<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a CertificateError> {
    causes(error).find_map(|error| {
        match error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidCertificate(why) => Some(why),
            _ => None,
        }
    })
}

const fn is_about_time(why: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(why, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

pub(super) fn explain(status: Status) -> Status {
    match disbelief(&status) {
        Some(why) if is_about_time(why) => Status::unavailable(format!(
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
    fn only_who_is_locked_out_and_was_not_refused_asks_again_soon() {
        let pause =
            |code, is_over| pause_after(&EnrollError::Refused(Status::new(code, "")), is_over);
        assert!(pause(Code::Unavailable, true) <= Duration::from_secs(5));
        assert_eq!(pause(Code::Unavailable, false), CHECK_AGAIN);
        assert_eq!(pause(Code::PermissionDenied, true), CHECK_AGAIN);
    }
}
