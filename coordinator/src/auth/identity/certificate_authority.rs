//! A coordinator's certificate authority. It takes only the public key from a signing request, and
//! chooses every other field of the certificate itself.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CidrSubnet,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, NameConstraints, PublicKeyData, SanType, SerialNumber,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use steading_model::limits::CERTIFICATE_MS;
use steading_model::{Role, SpiffeId};
use steading_proto::tls::{
    AGENT_NAME, GUEST_UNIT, IdentityFiles, SERVER_NAME, SpkiHash, organisation_of, to_pem,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

/// Maximum number of CAs above a CA, which is the longest chain that the TLS library accepts.
const ANCESTORS_MAX: usize = 5;
/// Lifetime of a CA certificate: ten years. The replicated list of CAs decides which ones are
/// trusted.
const AUTHORITY_LIFE: Duration = Duration::from_secs(3_652 * 86_400);
/// A CA certificate is renewed when less than two years remain. Only the leader can renew, so the
/// window must be long enough for each coordinator to lead at some point.
const AUTHORITY_RENEWAL: Duration = Duration::from_secs(730 * 86_400);
/// Certificates are backdated by this much to tolerate clock skew. A clock that was set to local
/// time can be hours off.
const CLOCK_SKEW: Duration = Duration::from_secs(86_400);
/// Maximum size of a certificate signing request.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// The name constraint of every CA. It makes the CA useless for servers outside the farm.
const DOMAIN: &str = "steading.internal";

/// A CA, with its private key.
#[derive(Debug)]
pub(crate) struct Ca {
    issuer: Issuer<'static, KeyPair>,
    cluster: String,
    /// The CA's own certificate, followed by its ancestors.
    chain: Vec<CertificateDer<'static>>,
}

/// A certificate signing request whose signature has been verified.
pub(crate) struct SigningRequest {
    request: CertificateSigningRequestParams,
    /// The hash of the request's public key.
    pub(crate) key: SpkiHash,
}

impl SigningRequest {
    /// Parses and verifies a DER signing request. Only its public key is ever used.
    ///
    /// # Errors
    ///
    /// The request is too large or malformed, or its signature does not match its key.
    pub(crate) fn read(csr: &[u8]) -> anyhow::Result<Self> {
        if csr.len() > REQUEST_BYTES_MAX {
            bail!(
                "the request is too large: {} bytes, the limit is {REQUEST_BYTES_MAX}",
                csr.len()
            );
        }
        let der = CertificateSigningRequestDer::from(csr);
        let request = CertificateSigningRequestParams::from_der(&der)?;
        let key = SpkiHash::of_key(&request.public_key.subject_public_key_info());
        Ok(Self { request, key })
    }
}

impl Ca {
    /// Loads the CA from `dir`, or creates a new root CA there if none exists.
    ///
    /// # Errors
    ///
    /// The existing files are invalid, or the directory is not writable.
    pub(crate) fn open(dir: &Path, cluster: &str, storage_id: &str) -> anyhow::Result<Self> {
        if !IdentityFiles::exist(dir) {
            let key = KeyPair::from_pem(&Self::key(dir)?)?;
            let root = authority_params(cluster, storage_id, SystemTime::now())?;
            let root = root.self_signed(&key)?;
            Self::store(dir, &[root.der().to_vec()])?;
        }
        let files = IdentityFiles::read(dir)?;
        Self::from_pem(&files.key, &files.certificates, cluster)
    }

    /// Loads a CA that the operator supplied. The CA's own certificate must come first in the file.
    ///
    /// # Errors
    ///
    /// The files cannot be read, or the key does not match the certificate.
    pub(crate) fn given(certificate: &Path, key: &Path, cluster: &str) -> anyhow::Result<Self> {
        let read = |path: &Path| {
            steading_base::read_text_file(path)
                .with_context(|| format!("cannot read `{}`", path.display()))
        };
        Self::from_pem(&read(key)?, &read(certificate)?, cluster)
    }

    /// Returns the PEM key of the CA in `dir`, generating a key if none exists.
    pub(crate) fn key(dir: &Path) -> anyhow::Result<String> {
        let made = KeyPair::generate()?;
        Ok(IdentityFiles::load_or_create_key(dir, || made.serialize_pem())?)
    }

    /// Writes the certificate chain for the CA whose key is in `dir`.
    pub(crate) fn store(dir: &Path, chain: &[Vec<u8>]) -> anyhow::Result<()> {
        Ok(IdentityFiles::replace(dir, &to_pem(chain), "", "")?)
    }

    fn from_pem(key: &str, certificates: &str, cluster: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(key).context("cannot parse the CA key")?;
        let chain: Vec<CertificateDer<'static>> =
            CertificateDer::pem_slice_iter(certificates.as_bytes())
                .collect::<Result<_, _>>()
                .context("cannot parse the CA certificate")?;
        let Some(own) = chain.first() else {
            bail!("no CA certificate found");
        };
        if SpkiHash::of(own)? != SpkiHash::of_key(&key.subject_public_key_info()) {
            bail!("the CA certificate does not match the CA key");
        }
        let issuer =
            Issuer::from_ca_cert_der(own, key).context("cannot parse the CA certificate")?;
        Ok(Self { issuer, cluster: cluster.to_owned(), chain })
    }

    /// Returns the CA's own certificate followed by its ancestors, nearest first.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Issues a member certificate, and returns its chain in DER.
    ///
    /// # Errors
    ///
    /// `id` contains invalid characters.
    pub(crate) fn sign(
        &self,
        signing_request: &SigningRequest,
        role: Role,
        id: &str,
    ) -> anyhow::Result<Vec<Vec<u8>>> {
        let params = self.member_params(role, id, SystemTime::now())?;
        let leaf = params.signed_by(&signing_request.request.public_key, &self.issuer)?;
        Ok(self.with_chain(leaf.der()))
    }

    /// Issues a guest certificate that is valid for `life`. A guest is a client that authenticated
    /// with an OIDC token. Unlike a member's name, a guest's name is not bound to one key.
    pub(crate) fn sign_guest(
        &self,
        signing_request: &SigningRequest,
        id: &str,
        life: Duration,
    ) -> anyhow::Result<Vec<Vec<u8>>> {
        let now = SystemTime::now();
        let mut params = self.member_params(Role::Client, id, now)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, GUEST_UNIT);
        params.not_after = (now + life).into();
        Ok(self
            .with_chain(params.signed_by(&signing_request.request.public_key, &self.issuer)?.der()))
    }

    /// Issues a certificate for another coordinator's CA, and returns its chain in DER.
    ///
    /// # Errors
    ///
    /// The key cannot be certified.
    pub(crate) fn sign_authority(
        &self,
        signing_request: &SigningRequest,
        storage_id: &str,
    ) -> anyhow::Result<Vec<Vec<u8>>> {
        let params = authority_params(&self.cluster, storage_id, SystemTime::now())?;
        let authority = params.signed_by(&signing_request.request.public_key, &self.issuer)?;
        let mut chain = self.with_chain(authority.der());
        chain.truncate(1 + ANCESTORS_MAX);
        Ok(chain)
    }

    /// Returns a chain with a new self-signed certificate for this CA, or `None` if renewal is not
    /// due.
    ///
    /// The name and key stay the same, so existing certificates and join tokens remain valid. If
    /// another CA signed the old certificate, the old chain is appended, because a join token may
    /// pin an ancestor.
    ///
    /// # Errors
    ///
    /// The current certificate cannot be parsed.
    pub(crate) fn renewal(&self, now: SystemTime) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
        let (_, old) = X509Certificate::from_der(&self.chain[0])?;
        if SystemTime::from(old.validity().not_after.to_datetime()) > now + AUTHORITY_RENEWAL {
            return Ok(None);
        }
        let mut params = authority_params(&self.cluster, "", now)?;
        params.distinguished_name = DistinguishedName::new();
        // Copy the two subject fields that `authority_params` sets.
        for name in old.subject().iter_organization() {
            params.distinguished_name.push(DnType::OrganizationName, name.as_str()?);
        }
        for name in old.subject().iter_common_name() {
            params.distinguished_name.push(DnType::CommonName, name.as_str()?);
        }
        let new = params.self_signed(self.issuer.key())?;
        let is_root = self.chain.len() == 1;
        let mut chain = if is_root { vec![new.der().to_vec()] } else { self.with_chain(new.der()) };
        chain.truncate(1 + ANCESTORS_MAX);
        Ok(Some(chain))
    }

    fn with_chain(&self, certificate: &CertificateDer<'_>) -> Vec<Vec<u8>> {
        let above = self.chain.iter().map(|above| above.to_vec());
        std::iter::once(certificate.to_vec()).chain(above).collect()
    }

    fn member_params(
        &self,
        role: Role,
        id: &str,
        now: SystemTime,
    ) -> anyhow::Result<CertificateParams> {
        let uri = SpiffeId::new(&self.cluster, role, id)?.to_string();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("steading {role}"));
        params.subject_alt_names = vec![SanType::URI(uri.as_str().try_into()?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(role, Role::Coordinator | Role::Agent) {
            let name = if role == Role::Agent { AGENT_NAME } else { SERVER_NAME };
            params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(serial()?);
        params.not_before = (now - CLOCK_SKEW).into();
        params.not_after = (now + Duration::from_millis(CERTIFICATE_MS)).into();
        Ok(params)
    }
}

fn authority_params(
    cluster: &str,
    storage_id: &str,
    now: SystemTime,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, organisation_of(cluster));
    // Give each CA a unique name. Otherwise a verifier would try the wrong CA for a certificate.
    params.distinguished_name.push(DnType::CommonName, format!("CA {storage_id}"));
    let path = ANCESTORS_MAX as u8;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(DOMAIN.to_owned())],
        excluded_subtrees: vec![
            GeneralSubtree::IpAddress(CidrSubnet::V4([0; 4], [0; 4])),
            GeneralSubtree::IpAddress(CidrSubnet::V6([0; 16], [0; 16])),
        ],
    });
    params.serial_number = Some(serial()?);
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + AUTHORITY_LIFE).into();
    Ok(params)
}

/// Generates a random serial number. A serial derived from the key would repeat on every renewal.
fn serial() -> anyhow::Result<SerialNumber> {
    let mut bytes = steading_base::random_bytes::<16>()?;
    // Make the number positive and of fixed length.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::RootCertStore;
    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;
    use steading_proto::tls::create_csr;

    use super::*;

    const CLUSTER: &str = "c0ffee";
    const YEAR: Duration = Duration::from_secs(366 * 86_400);

    #[test]
    fn expiring_ca_is_renewed_with_same_name_and_key() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let root = Ca::open(&dir.path().join("root"), CLUSTER, "one").unwrap();
        // An intermediate CA, as held by a coordinator that joined.
        let second = dir.path().join("second");
        let key = KeyPair::from_pem(&Ca::key(&second).unwrap()).unwrap();
        let chain = root.sign_authority(&signing_request(&key), "two").unwrap();
        Ca::store(&second, &chain).unwrap();
        let second = Ca::open(&second, CLUSTER, "two").unwrap();

        for (ca, above) in [(&root, 0), (&second, 2)] {
            assert_eq!(ca.renewal(now).unwrap(), None);
            assert_eq!(ca.renewal(now + 7 * YEAR).unwrap(), None);
            let chain = ca.renewal(now + 9 * YEAR).unwrap().expect("it is due");
            assert_eq!(chain.len(), 1 + above, "what is above it is still named");
            let new = CertificateDer::from(chain[0].clone());
            assert_eq!(SpkiHash::of(&new).unwrap(), SpkiHash::of(&ca.chain[0]).unwrap());
            let (_, read) = X509Certificate::from_der(&chain[0]).unwrap();
            let end = SystemTime::from(read.validity().not_after.to_datetime());
            assert!(end > now + 18 * YEAR);
            // Certificates issued by the CA verify against its renewed certificate.
            let member = KeyPair::generate().unwrap();
            let leaf = ca.sign(&signing_request(&member), Role::Agent, "a").unwrap().remove(0);
            assert_trusts(&new, &leaf.into());
        }
        // Certificates issued by the intermediate CA verify against the renewed root.
        let renewed = root.renewal(now + 9 * YEAR).unwrap().expect("it is due").remove(0);
        let member = KeyPair::generate().unwrap();
        let mut chain = second.sign(&signing_request(&member), Role::Agent, "a").unwrap();
        let (leaf, above) = (chain.remove(0), chain.remove(0));
        assert_trusts_via(&renewed.into(), &[above.into()], &leaf.into());
    }

    fn signing_request(key: &KeyPair) -> SigningRequest {
        SigningRequest::read(&create_csr(key).unwrap()).unwrap()
    }

    fn assert_trusts(anchor: &CertificateDer<'static>, leaf: &CertificateDer<'static>) {
        assert_trusts_via(anchor, &[], leaf);
    }

    fn assert_trusts_via(
        anchor: &CertificateDer<'static>,
        between: &[CertificateDer<'static>],
        leaf: &CertificateDer<'static>,
    ) {
        let mut roots = RootCertStore::empty();
        roots.add(anchor.clone()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        verifier.verify_client_cert(leaf, between, UnixTime::now()).unwrap();
    }
}
