//! Decides which certificates are trusted.
//!
//! Every CA in the bundle (the farm's list of trusted CAs) is a trust anchor, regardless of who
//! signed that CA. Verification does not continue up to the root CA of the cluster's first
//! coordinator, because that coordinator may leave.
//!
//! A server accepts only certificates that an anchor signed directly. A CA that is removed from the
//! bundle therefore loses trust at once, even if another CA once signed it.
//!
//! A client also follows certificate chains, so that it can still reach the farm after all the
//! coordinators that it knew were replaced. It never follows a CA that is listed in `retired.pem`.
//!
//! # Exceptions on coordinators
//!
//! A coordinator accepts another coordinator whose certificate chain passes through unknown CAs, if
//! this cluster created those CAs later than every known CA. Learning of CAs only from the Raft log
//! would not work. A coordinator that was offline while a new coordinator joined may have to get
//! the log from the new coordinator, and may be needed for a quorum.
//!
//! - A chain through an older unknown CA is rejected. That CA may have been retired and then
//!   dropped from the list of retired CAs, which has a size limit.
//! - A chain is also rejected if the subject of an unknown CA does not name this cluster, because
//!   an operator's CA may have signed unrelated CAs.
//! - A coordinator that was offline learns of new entries in the deny list only when it catches up.
//!   Until then, it accepts a coordinator that was denied in the meantime, whether the denied
//!   coordinator is new or was already known.
//!
//! A coordinator also accepts an expired certificate from a retired CA. Such a certificate can only
//! be used to request a new one, for a key that the farm knows.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use steading_model::{Role, Timestamp};

use super::certificate::{CertificateInfo, SpkiHash, is_cluster_ca, not_after, not_before, now};
use super::provider;

/// Builds a trust store from the unexpired certificates in `bundle`. The filter is needed because
/// rustls ignores a trust anchor's validity period.
pub(super) fn anchors(
    bundle: &[CertificateDer<'static>],
    now: UnixTime,
) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in bundle {
        let end = not_after(certificate).map_err(|_| bad_encoding())?;
        if end.as_ms() / 1000 > now.as_secs() {
            roots.add(certificate.clone())?;
        }
    }
    Ok(Arc::new(roots))
}

/// Verifies a server's certificate on behalf of a client.
#[derive(Debug)]
pub(super) enum ServerVerifier {
    /// Trusts the cluster's members that have this role.
    Known { inner: Arc<WebPkiServerVerifier>, role: Role, cluster: String, retired: Vec<SpkiHash> },
    /// Trusts a coordinator whose chain includes a CA with this public key hash. A joining member
    /// knows only this hash, from its join token.
    Pinned(SpkiHash),
}

impl ServerVerifier {
    pub(super) fn known(
        roots: Arc<RootCertStore>,
        (cluster, role): (&str, Role),
        retired: Vec<SpkiHash>,
    ) -> Result<Self, Error> {
        let cluster = cluster.to_owned();
        Ok(Self::Known { inner: server_verifier(roots)?, role, cluster, retired })
    }
}

/// Verifies a client's certificate on behalf of a server. The certificate is optional, and each RPC
/// method determines whether callers without one are allowed.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    cluster: String,
    /// The additional rules that apply if the server is a coordinator.
    coordinator_rules: Option<CoordinatorRules>,
}

/// The data that a coordinator needs for the exceptions described in the module documentation.
#[derive(Debug)]
struct CoordinatorRules {
    /// Verifies certificates from retired CAs. `None` if no CA is retired.
    by_retired: Option<Arc<dyn ClientCertVerifier>>,
    retired: Vec<SpkiHash>,
    /// The start of the validity period of the newest known CA.
    newest: Timestamp,
}

/// The tolerated clock skew between two coordinators that created CAs.
const CLOCK_SKEW_MS: u64 = 3_600_000;

/// A certificate from a retired CA is accepted, for renewal only, if it expired at least this long
/// ago. A connection is restricted to renewal only if its certificate had expired when the
/// handshake began, and this margin ensures that it had.
const EXPIRED_MARGIN_MS: u64 = 60_000;

impl ClientVerifier {
    pub(super) fn new(roots: Arc<RootCertStore>, cluster: &str) -> Result<Self, Error> {
        Ok(Self {
            inner: client_verifier(roots)?,
            cluster: cluster.to_owned(),
            coordinator_rules: None,
        })
    }

    /// Enables the exceptions for a coordinator with these trusted and retired CAs.
    pub(super) fn for_coordinator(
        self,
        bundle: &[CertificateDer<'static>],
        retired: &[CertificateDer<'static>],
    ) -> Result<Self, Error> {
        let roots = anchors(retired, UnixTime::now())?;
        let begins = bundle.iter().chain(retired).filter_map(|it| not_before(it).ok());
        let more = CoordinatorRules {
            by_retired: (!roots.is_empty()).then(|| client_verifier(roots)).transpose()?,
            retired: retired.iter().filter_map(|it| SpkiHash::of(it).ok()).collect(),
            // Ignore start times in the future, which come from a clock that ran ahead.
            newest: begins.filter(|it| *it <= now()).max().unwrap_or_default(),
        };
        Ok(Self { coordinator_rules: Some(more), ..self })
    }
}

/// Removes retired CAs from a chain, so that verification cannot pass through them.
fn not_retired<'a>(chain: &[CertificateDer<'a>], retired: &[SpkiHash]) -> Vec<CertificateDer<'a>> {
    let stays =
        |it: &&CertificateDer<'_>| SpkiHash::of(it).is_ok_and(|key| !retired.contains(&key));
    chain.iter().filter(stays).cloned().collect()
}

fn client_verifier(roots: Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        // CA name hints help a client choose among several certificates, but a member has only one.
        .clear_root_hint_subjects()
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

fn server_verifier(roots: Arc<RootCertStore>) -> Result<Arc<WebPkiServerVerifier>, Error> {
    WebPkiServerVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

fn certified(certificate: &CertificateDer<'_>) -> Result<CertificateInfo, Error> {
    CertificateInfo::read(certificate).map_err(|_| bad_encoding())
}

const fn bad_encoding() -> Error {
    Error::InvalidCertificate(CertificateError::BadEncoding)
}

const fn refused() -> Error {
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |by: &WebPkiServerVerifier, chain: &[CertificateDer<'_>]| {
            let verified =
                by.verify_server_cert(end_entity, chain, server_name, ocsp_response, now)?;
            Ok::<_, Error>((verified, certified(end_entity)?.id))
        };
        match self {
            Self::Known { inner, role, cluster, retired } => {
                // Verification stops at the first trusted CA instead of continuing to the cluster's
                // original root CA, whose coordinator may have left.
                let (verified, id) = verify(inner, &not_retired(intermediates, retired))?;
                (id.role() == *role && id.cluster() == cluster).then_some(verified)
            }
            Self::Pinned(pin) => {
                let Some(ca) = intermediates.iter().find(|it| SpkiHash::of(it) == Ok(*pin)) else {
                    return Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));
                };
                let by = server_verifier(anchors(&[ca.clone().into_owned()], now)?)?;
                let (verified, id) = verify(&by, intermediates)?;
                (id.role() == Role::Coordinator).then_some(verified)
            }
        }
        .ok_or_else(refused)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let shown = certified(end_entity)?;
        let last = UnixTime::since_unix_epoch(Duration::from_millis(shown.not_after.as_ms()));
        let verify = |chain, at| self.inner.verify_client_cert(end_entity, chain, at);
        let verified = match &self.coordinator_rules {
            Some(CoordinatorRules { by_retired, .. }) if last < now => {
                verify(&[], last).or_else(|error| match by_retired {
                    Some(retired)
                        if shown.not_after.plus_ms(EXPIRED_MARGIN_MS).as_ms() / 1_000
                            < now.as_secs() =>
                    {
                        retired.verify_client_cert(end_entity, &[], last)
                    }
                    Some(_) | None => Err(error),
                })?
            }
            Some(CoordinatorRules { retired, newest, .. })
                if shown.id.role() == Role::Coordinator =>
            {
                let mut chain = not_retired(intermediates, retired);
                chain.retain(|it| is_cluster_ca(it, &self.cluster));
                chain.retain(|it| {
                    not_before(it).is_ok_and(|it| it.plus_ms(CLOCK_SKEW_MS) >= *newest)
                });
                self.inner.verify_client_cert(end_entity, &chain, now)?
            }
            Some(_) | None => verify(&[], now)?,
        };
        match shown.id.cluster() == self.cluster {
            true => Ok(verified),
            false => Err(refused()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
