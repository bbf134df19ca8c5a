//! A member's key and certificates, in force and on disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use steading_model::{Role, Timestamp};
use tokio::sync::Mutex;

use super::certificate::{CertificateError, Certified, SpkiHash};
use super::files::{FilesError, IdentityFiles};
use super::verify::{Members, Servers, anchors};
use super::{AGENT_ALPN, ALPN, provider};

/// Why an identity directory gives no identity.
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

/// A member of a cluster, as its directory says. What is in force is read anew for every
/// connection.
#[derive(Debug)]
pub struct Identity {
    dir: PathBuf,
    current: ArcSwap<Current>,
    /// Held by who renews it: two would take each other's files away.
    pub(super) renewing: Mutex<()>,
}

/// What is in force. Replaced as a whole.
#[derive(Debug)]
pub struct Current {
    /// Who this is.
    pub certified: Certified,
    pub(super) server: Arc<ServerConfig>,
    /// Towards coordinators, and towards agents.
    pub(super) client: Arc<ClientConfig>,
    pub(super) to_agents: Arc<ClientConfig>,
}

impl Identity {
    /// Reads a directory.
    ///
    /// # Errors
    ///
    /// [`IdentityError`]. A certificate that is over is no error here: nobody will
    /// believe it.
    pub fn load(dir: &Path) -> Result<Arc<Self>, IdentityError> {
        let current = ArcSwap::from_pointee(Current::new(&IdentityFiles::read(dir)?)?);
        Ok(Arc::new(Self { dir: dir.to_owned(), current, renewing: Mutex::default() }))
    }

    /// One that lies nowhere, and is never renewed.
    pub(super) fn held(files: &IdentityFiles) -> Result<Arc<Self>, IdentityError> {
        let current = ArcSwap::from_pointee(Current::new(files)?);
        Ok(Arc::new(Self { dir: PathBuf::new(), current, renewing: Mutex::default() }))
    }

    /// Reads the directory again. New connections use what is there now.
    ///
    /// # Errors
    ///
    /// [`IdentityError`], and what was in force stays so.
    pub fn reload(&self) -> Result<(), IdentityError> {
        self.hold(&IdentityFiles::read(&self.dir)?)
    }

    /// New connections use these files, also where they could not be written.
    pub(super) fn hold(&self, files: &IdentityFiles) -> Result<(), IdentityError> {
        self.current.store(Arc::new(Current::new(files)?));
        Ok(())
    }

    /// What is in force.
    pub fn current(&self) -> Arc<Current> {
        self.current.load_full()
    }

    /// Where it is kept.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Current {
    pub(super) fn new(files: &IdentityFiles) -> Result<Self, IdentityError> {
        let chain = certificates("certificates", &files.certificates)?;
        let bundle = certificates("CA certificates", &files.bundle)?;
        let (Some(leaf), false) = (chain.first(), bundle.is_empty()) else {
            return Err(IdentityError::Empty("certificates"));
        };
        let certified = Certified::read(leaf)?;
        let retired = certificates("retired CA certificates", &files.retired)?;
        let roots = anchors(&bundle, UnixTime::now())?;
        let key = PrivateKeyDer::from_pem_slice(files.key.as_bytes())
            .map_err(|source| IdentityError::Pem { what: "private key", source })?;
        let cluster = certified.id.cluster();
        let mut members = Members::new(Arc::clone(&roots), cluster)?;
        // Agents serve each other, and give nobody a certificate.
        if certified.id.role() == Role::Coordinator {
            members = members.of_coordinator(&bundle, &retired)?;
        }
        let retired = retired.iter().map(SpkiHash::of).collect::<Result<Vec<_>, _>>()?;

        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(members))
            .with_single_cert(chain.clone(), key.clone_key())?;
        let served_by = |role| if role == Role::Agent { AGENT_ALPN } else { ALPN }.to_vec();
        // Who takes an agent for a coordinator gets as far as its certificate, and is told by that.
        server.alpn_protocols = vec![served_by(certified.id.role()), ALPN.to_vec()];
        // A resumed session would skip the check of the client's certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});

        let towards = |role| {
            let servers = Servers::known(Arc::clone(&roots), (cluster, role), retired.clone())?;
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

    /// Whether its time is over at `now`.
    pub fn is_over(&self, now: Timestamp) -> bool {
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
