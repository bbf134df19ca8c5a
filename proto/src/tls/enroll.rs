//! Becoming a member, and staying one.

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

/// How long a join or a renewal tries to find a coordinator that can answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// When people are told what it waits for.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(500);
/// How often the CAs are asked for.
const CHECK: Duration = Duration::from_secs(600);
/// How often it is looked at whether the certificate is due: a machine that slept wakes up with one
/// that is over.
const LOOK: Duration = Duration::from_secs(5);
/// How long to wait after a check that failed.
const CHECK_AGAIN: Duration = Duration::from_secs(60);
/// Metadata key by which [`expired`] is known.
const EXPIRED: &str = "steading-expired";
/// Characters of a line of PEM.
const PEM_LINE: usize = 64;

/// Why somebody is no member.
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
    /// What a coordinator said, or why none was reached.
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("the coordinator returned invalid credentials")]
    Answer(#[source] IdentityError),
}

impl EnrollError {
    /// Whether a coordinator has answered [`expired`], which says what to do.
    pub fn is_expired(&self) -> bool {
        matches!(self, Self::Refused(status) if says_expired(status))
    }
}

/// Whether it is [`expired`]: what happened, a colon, and what to do.
pub fn says_expired(status: &Status) -> bool {
    status.metadata().contains_key(EXPIRED)
}

/// What a coordinator answers to a certificate whose time is over, and that it does not renew.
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

/// Who joined.
#[derive(Debug)]
pub struct Joined {
    pub identity: Arc<Identity>,
    /// Of a coordinator: its CA's certificate, and those above it, DER.
    pub authority: Vec<Vec<u8>>,
}

/// Joins with a token: makes a key in `dir`, or takes the one that an earlier try left
/// there, and stores what the coordinator answers. `endpoints`: `https://HOST:PORT`.
/// `name`: empty where the token is bound to one. `authority_csr`: of a coordinator's
/// CA key, else empty.
///
/// # Errors
///
/// [`EnrollError`].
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

/// The same for an agent, on whose machine no person's key must lie.
///
/// # Errors
///
/// [`EnrollError`].
pub async fn join_as_agent(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
    dir: &Path,
) -> Result<Joined, EnrollError> {
    let who = v1::JoinRequest { name: name.to_owned(), is_agent: true, ..Default::default() };
    enroll(endpoints, token, dir, who).await
}

/// The same for a person, whose certificate no agent's must replace.
///
/// # Errors
///
/// [`EnrollError`].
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

/// A request for a certificate of this key, DER. It names nobody: the coordinator decides.
///
/// # Errors
///
/// [`EnrollError::Key`].
pub fn request_for(key: &KeyPair) -> Result<Vec<u8>, EnrollError> {
    Ok(CertificateParams::default().serialize_request(key)?.der().to_vec())
}

/// Gets a new certificate, and takes it into use: for a while also after the old one was over. Where
/// the directory cannot be written it is this process's alone.
///
/// # Errors
///
/// [`EnrollError`]; what was in force stays so.
pub async fn renew(identity: &Arc<Identity>, endpoints: &[String]) -> Result<(), EnrollError> {
    let old = identity.current();
    let _renewing = identity.renewing.lock().await;
    if !Arc::ptr_eq(&old, &identity.current()) {
        // Another connection of this process has done it meanwhile.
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

/// Whether the certificate is due for renewal. One that is yet to begin was made by a clock that was
/// ahead, and nobody else believes it.
pub fn is_due(identity: &Identity) -> bool {
    let Current { certified, .. } = &*identity.current();
    certified.renewal_due() <= now() || certified.not_before > now()
}

/// Whether its time is over: nobody believes it any more, but whoever renews it.
pub fn is_over(identity: &Identity) -> bool {
    identity.current().is_over(now())
}

/// Keeps the identity: renews it when it is due, and asks for the CAs in between. Runs
/// until it is dropped.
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
        // By a clock that is hours ahead each one is due at once.
        let began = Instant::now();
        let is_new =
            |elapsed| !was_due && is_due(&identity) || elapsed > CHECK_AGAIN && is_over(&identity);
        while began.elapsed() < pause && !is_new(began.elapsed()) {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Whose certificate `is_over` can do nothing else, so it goes on asking where nobody answered.
fn pause_after(error: &EnrollError, is_over: bool) -> Duration {
    let is_away = matches!(error, EnrollError::Refused(it) if it.code() == Code::Unavailable);
    if is_over && is_away { LOOK } else { CHECK_AGAIN }
}

/// Asks which CAs to believe.
async fn refresh(identity: &Arc<Identity>, endpoints: &[String]) -> Result<(), EnrollError> {
    let request = v1::GetBundleRequest {};
    let bundle = ask(endpoints, As::Member(identity), request, JoinClient::get_bundle).await?;
    let files = IdentityFiles::read(identity.dir())?;
    let stored = Current::new(&files).map_err(EnrollError::Answer)?;
    if stored.certified != identity.current().certified {
        // The one in force could not be written: it is renewed with the CAs.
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

/// Stores an answer, if it makes an identity of the key.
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

/// Who asks.
pub(super) enum As<'a> {
    /// Somebody with a token, who knows the farm by the hash of a key.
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

/// Asks one coordinator after another, and whom they say leads, until one answers.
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
        // A failed handshake is no answer either, but trying again changes nothing.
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
        // Another farm may have taken over one address: each of the others is asked once.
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

/// Whether a connection failed because the other end has no certificate that leads to a CA
/// which is known here: it is another farm's, or the farm was made anew.
pub fn is_stranger(error: &(dyn std::error::Error + 'static)) -> bool {
    disbelief(error).is_some_and(|why| !is_about_time(why))
}

/// Whether the certificate of the other end is not good at this machine's time.
pub fn is_untimely(error: &(dyn std::error::Error + 'static)) -> bool {
    disbelief(error).is_some_and(is_about_time)
}

/// Why the certificate of the other end was not believed, if that is what failed.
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

/// DER certificates as PEM.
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
