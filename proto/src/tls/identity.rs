//! A member's key and certificates, and the TLS configurations built from them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use steading_model::{Role, Timestamp};
use tokio::sync::Mutex;

use super::certificate::{CertificateError, CertificateInfo, SpkiHash};
use super::identity_files::{FilesError, IdentityFiles};
use super::verify::{ClientVerifier, ServerVerifier, anchors};
use super::{AGENT_ALPN, ALPN, provider};

/// The reason why an identity cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error("cannot parse the {what}")]
    Pem {
        what: &'static str,
        #[source]
        source: rustls::pki_types::pem::Error,
    },
    #[error("no {0} found")]
    Empty(&'static str),
    #[error("the certificate does not identify a user, agent or coordinator")]
    Certificate(#[from] CertificateError),
    #[error("invalid combination of private key, certificate and CA certificates")]
    Tls(#[from] rustls::Error),
}

/// A cluster member's credentials, loaded from an identity directory. Each new connection uses the
/// current credentials.
#[derive(Debug)]
pub struct Identity {
    dir: PathBuf,
    current: ArcSwap<ActiveCredentials>,
    /// Held during a renewal, because concurrent renewals would overwrite each other's files.
    pub(super) renewing: Mutex<()>,
}

/// The certificate and TLS configurations in use. A reload replaces them all at once.
#[derive(Debug)]
pub struct ActiveCredentials {
    /// The member's own certificate.
    pub certified: CertificateInfo,
    pub(super) server: Arc<ServerConfig>,
    /// The TLS configuration for connecting to coordinators. `to_agents` is the one for agents.
    pub(super) client: Arc<ClientConfig>,
    pub(super) to_agents: Arc<ClientConfig>,
}

impl Identity {
    /// Loads the identity in `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError`]. An expired certificate loads without error, although peers will
    /// reject it.
    pub fn load(dir: &Path) -> Result<Arc<Self>, IdentityError> {
        let current = ArcSwap::from_pointee(ActiveCredentials::new(&IdentityFiles::read(dir)?)?);
        Ok(Arc::new(Self { dir: dir.to_owned(), current, renewing: Mutex::default() }))
    }

    /// Creates an identity that exists only in memory and is never renewed.
    pub(super) fn in_memory(files: &IdentityFiles) -> Result<Arc<Self>, IdentityError> {
        let current = ArcSwap::from_pointee(ActiveCredentials::new(files)?);
        Ok(Arc::new(Self { dir: PathBuf::new(), current, renewing: Mutex::default() }))
    }

    /// Reloads the identity directory. The change affects only new connections.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError`], and the previous credentials stay in use.
    pub fn reload(&self) -> Result<(), IdentityError> {
        self.set_credentials(&IdentityFiles::read(&self.dir)?)
    }

    /// Uses these credentials for new connections without writing them to disk.
    pub(super) fn set_credentials(&self, files: &IdentityFiles) -> Result<(), IdentityError> {
        self.current.store(Arc::new(ActiveCredentials::new(files)?));
        Ok(())
    }

    /// The credentials currently in use.
    pub fn current(&self) -> Arc<ActiveCredentials> {
        self.current.load_full()
    }

    /// The identity directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl ActiveCredentials {
    pub(super) fn new(files: &IdentityFiles) -> Result<Self, IdentityError> {
        let chain = certificates("certificates", &files.certificates)?;
        let bundle = certificates("CA certificates", &files.bundle)?;
        let (Some(leaf), false) = (chain.first(), bundle.is_empty()) else {
            return Err(IdentityError::Empty("certificates"));
        };
        let certified = CertificateInfo::read(leaf)?;
        let retired = certificates("retired CA certificates", &files.retired)?;
        let roots = anchors(&bundle, UnixTime::now())?;
        let key = PrivateKeyDer::from_pem_slice(files.key.as_bytes())
            .map_err(|source| IdentityError::Pem { what: "private key", source })?;
        let cluster = certified.id.cluster();
        let mut members = ClientVerifier::new(Arc::clone(&roots), cluster)?;
        // Only a coordinator needs the extra verification rules, such as accepting an expired
        // certificate for renewal. Agents also accept connections, but issue no certificates.
        if certified.id.role() == Role::Coordinator {
            members = members.for_coordinator(&bundle, &retired)?;
        }
        let retired = retired.iter().map(SpkiHash::of).collect::<Result<Vec<_>, _>>()?;

        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(members))
            .with_single_cert(chain.clone(), key.clone_key())?;
        let served_by = |role| if role == Role::Agent { AGENT_ALPN } else { ALPN }.to_vec();
        // Also offer HTTP/2, so that a client which mistakes an agent for a coordinator gets a
        // clear certificate error.
        server.alpn_protocols = vec![served_by(certified.id.role()), ALPN.to_vec()];
        // Disable session resumption, which would skip the verification of the client's
        // certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});

        let towards = |role| {
            let servers =
                ServerVerifier::known(Arc::clone(&roots), (cluster, role), retired.clone())?;
            let mut client = ClientConfig::builder_with_provider(provider())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(servers))
                .with_client_auth_cert(chain.clone(), key.clone_key())?;
            client.alpn_protocols = vec![served_by(role)];
            client.resumption = rustls::client::Resumption::disabled();
            Ok::<_, rustls::Error>(Arc::new(client))
        };
        let (client, to_agents) = (towards(Role::Coordinator)?, towards(Role::Agent)?);
        Ok(Self { certified, server: Arc::new(server), client, to_agents })
    }

    /// Whether the certificate has expired at `now`.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.certified.not_after <= now
    }
}

fn certificates(
    what: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|source| IdentityError::Pem { what, source })
}
