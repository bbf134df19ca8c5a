//! Extracts a member's identity and validity period from an X.509 certificate.

use std::fmt;
use std::io;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use steading_model::{ParseSpiffeError, SpiffeId, Timestamp};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

/// Maximum length of a serial number according to RFC 5280.
const SERIAL_BYTES_MAX: usize = 20;

/// The organizational unit in the subject of a guest certificate.
pub const GUEST_UNIT: &str = "steading guest";

/// The reason why a certificate does not identify a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("not a valid X.509 certificate")]
    Form,
    #[error("the certificate has {0} URI subject alternative names, expected exactly one")]
    Uris(usize),
    #[error("the certificate's URI `{uri}` is not a valid Steading identity")]
    Spiffe {
        uri: String,
        #[source]
        source: ParseSpiffeError,
    },
}

/// The identity, key and validity period stated in a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    pub id: SpiffeId,
    /// The hash of the certificate's public key.
    pub key: SpkiHash,
    /// The serial number in lowercase hexadecimal, which is unique per issuer.
    pub serial: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// True if the certificate was issued in exchange for another system's token. A guest's key
    /// does not own the name.
    pub guest: bool,
    /// The issuer's distinguished name, in DER.
    issuer: Vec<u8>,
}

impl CertificateInfo {
    /// Parses a certificate without verifying its signature.
    ///
    /// # Errors
    ///
    /// Returns [`CertificateError`] unless the certificate has exactly one URI name and that name
    /// is a valid member ID.
    pub fn read(certificate: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        let parsed = parse(certificate)?;
        let names = parsed.subject_alternative_name().map_err(|_| CertificateError::Form)?;
        let names = names.map(|names| names.value.general_names.as_slice()).unwrap_or_default();
        let uris: Vec<&str> = names
            .iter()
            .filter_map(|name| match name {
                GeneralName::URI(uri) => Some(*uri),
                _ => None,
            })
            .collect();
        let [uri] = uris[..] else {
            return Err(CertificateError::Uris(uris.len()));
        };
        let id = uri
            .parse()
            .map_err(|source| CertificateError::Spiffe { uri: uri.to_owned(), source })?;
        let serial = parsed.raw_serial();
        if serial.len() > SERIAL_BYTES_MAX + 1 {
            return Err(CertificateError::Form);
        }
        let validity = parsed.validity();
        let guest =
            parsed.subject().iter_organizational_unit().any(|it| it.as_str() == Ok(GUEST_UNIT));
        Ok(Self {
            id,
            key: SpkiHash::of_key(parsed.public_key().raw),
            serial: hex::encode(serial),
            not_before: time(validity.not_before.timestamp()),
            not_after: time(validity.not_after.timestamp()),
            guest,
            issuer: parsed.issuer().as_raw().to_vec(),
        })
    }

    /// Whether the certificate's issuer name equals the subject of the DER certificate `authority`.
    pub fn is_issued_by(&self, authority: &[u8]) -> bool {
        parse(&authority.into()).is_ok_and(|it| it.subject().as_raw() == self.issuer)
    }

    /// The fraction of the validity period that remains, which is 0 after expiry.
    pub fn life_left(&self, now: Timestamp) -> f64 {
        self.not_after.since_ms(now) as f64 / self.not_after.since_ms(self.not_before).max(1) as f64
    }

    /// The time at which to renew the certificate, two thirds of the way through its validity
    /// period.
    pub const fn renewal_due(&self) -> Timestamp {
        let life = self.not_after.since_ms(self.not_before);
        self.not_before.plus_ms(life / 3 * 2)
    }
}

/// The SHA-256 hash of a certificate's SubjectPublicKeyInfo. The hash stays the same when a CA's
/// certificate is reissued for the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpkiHash(pub [u8; 32]);

impl SpkiHash {
    /// Hashes the public key of a certificate.
    ///
    /// # Errors
    ///
    /// Returns [`CertificateError::Form`] if the certificate cannot be parsed.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        Ok(Self::of_key(parse(certificate)?.public_key().raw))
    }

    /// Hashes a DER-encoded SubjectPublicKeyInfo.
    pub fn of_key(spki: &[u8]) -> Self {
        Self(Sha256::digest(spki).into())
    }
}

impl fmt::Display for SpkiHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for SpkiHash {
    type Err = CertificateError;

    fn from_str(text: &str) -> Result<Self, CertificateError> {
        let hash = Self(hex::FromHex::from_hex(text).map_err(|_| CertificateError::Form)?);
        // Accept only the canonical lowercase form.
        if hash.to_string() == text { Ok(hash) } else { Err(CertificateError::Form) }
    }
}

/// Parses the first certificate of a chain, which is the peer's own.
pub(super) fn parse_leaf(chain: &[CertificateDer<'_>]) -> io::Result<CertificateInfo> {
    let leaf = chain.first().ok_or_else(|| io::Error::other("the certificate chain is empty"))?;
    CertificateInfo::read(leaf).map_err(io::Error::other)
}

/// The current wall-clock time.
pub(super) fn now() -> Timestamp {
    Timestamp::from_ms(steading_base::now_ms())
}

/// The end of a CA certificate's validity period.
pub(super) fn not_after(certificate: &CertificateDer<'_>) -> Result<Timestamp, CertificateError> {
    Ok(time(parse(certificate)?.validity().not_after.timestamp()))
}

/// The start of a CA certificate's validity period.
pub(super) fn not_before(certificate: &CertificateDer<'_>) -> Result<Timestamp, CertificateError> {
    Ok(time(parse(certificate)?.validity().not_before.timestamp()))
}

/// The organization name in the subject of the CAs that a cluster's coordinators create.
pub fn organisation_of(cluster: &str) -> String {
    format!("steading {cluster}")
}

/// Whether the certificate's subject claims that it is a CA created by this cluster.
pub(super) fn is_cluster_ca(certificate: &CertificateDer<'_>, cluster: &str) -> bool {
    let own = organisation_of(cluster);
    parse(certificate)
        .is_ok_and(|it| it.subject().iter_organization().any(|it| it.as_str() == Ok(&own)))
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match X509Certificate::from_der(certificate.as_ref()) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) | Err(_) => Err(CertificateError::Form),
    }
}

/// Converts Unix seconds to a `Timestamp`, clamping times before 1970 to the epoch.
fn time(seconds: i64) -> Timestamp {
    Timestamp::from_ms(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}
