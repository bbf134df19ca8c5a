//! The coordinator's own certificate, and the certificates that it issues.
//!
//! Every coordinator has its own CA (`ca/` in its data directory, mode 0700), which signs the
//! coordinator's certificate (`identity/`). The first coordinator's CA is a root. A joining
//! coordinator generates a CA key, and the coordinator that handles the join request issues a CA
//! certificate for that key. Private keys never leave their machine.
//!
//! The CA certificates are rows of the replicated state, and each is a trust anchor for the whole
//! farm. Losing a coordinator therefore invalidates no certificate. With a single anchor, the
//! certificate chain would grow each time that a coordinator is replaced.

mod admin_service;
mod certificate_authority;
mod join_service;
mod join_tokens;
mod rate_limiter;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use steading_base::Backoff;
use steading_core::{Authority, Proposal, State};
use steading_model::Role;
use steading_proto::tls::{self, Identity, IdentityFiles, JoinToken, SpkiHash, create_csr, to_pem};
use steading_proto::v1;
use steading_raft::{Replica, node_file};
use tokio::sync::watch;

use crate::auth::Connections;
use crate::config::GivenCa;
use crate::util::controller::{Controller, Next, Scope, changed};
use certificate_authority::{Ca, SigningRequest};

pub(crate) use admin_service::IdentitiesService;
pub(crate) use join_service::JoinService;
pub(crate) use join_tokens::{TokenRequest, token_time};

/// Subdirectory of the data directory that holds the CA.
pub(crate) const CA_DIR: &str = "ca";
/// Subdirectory of the data directory that holds the coordinator's own key and certificate.
pub(crate) const IDENTITY_DIR: &str = "identity";

/// How often to disconnect denied members and to pick up renewed or retired CAs.
const PERIOD: Duration = Duration::from_secs(2);

/// The coordinator's credentials, which are set only if the coordinator listens with mTLS. Clones
/// share the value.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedCredentials(Arc<OnceLock<Credentials>>);

/// The coordinator's CA and its own TLS identity.
#[derive(Debug)]
pub(crate) struct Credentials {
    ca: ArcSwap<Ca>,
    /// The CA's directory. `None` if the operator supplied the CA, in which case the operator also
    /// renews it.
    ca_dir: Option<PathBuf>,
    storage_id: String,
    pub(crate) identity: Arc<Identity>,
}

/// The fields of the node file that identify the data directory's replica.
#[derive(Debug, serde::Deserialize)]
struct Node {
    cluster_id: String,
    storage_id: String,
}

impl SharedCredentials {
    /// Returns the credentials, or `None` if the coordinator does not use mTLS.
    pub(crate) fn get(&self) -> Option<&Credentials> {
        self.0.get()
    }

    /// Returns the CA key hash with which joining members authenticate the farm.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if the coordinator accepts only local connections.
    pub(crate) fn pin(&self, state: &State) -> Result<SpkiHash, tonic::Status> {
        self.required()?.pin(state).map_err(join_service::internal)
    }

    /// Returns the credentials, or FAILED_PRECONDITION if the coordinator has none.
    fn required(&self) -> Result<&Credentials, tonic::Status> {
        let why = "this coordinator accepts only local connections: start it with --listen \
             https://HOST:PORT";
        self.get().ok_or_else(|| tonic::Status::failed_precondition(why))
    }

    /// Loads the credentials from the data directory, and creates any that are missing. Blocks.
    ///
    /// # Errors
    ///
    /// The existing files are invalid, or the directory is not writable.
    pub(crate) fn open(&self, data_dir: &Path, given: Option<&GivenCa>) -> anyhow::Result<()> {
        if self.0.get().is_none() {
            let opened = Credentials::open(data_dir, given)
                .context("cannot load the coordinator's identity")?;
            // If another thread won the race, it loaded the same credentials from the same files.
            let _ = self.0.set(opened);
        }
        Ok(())
    }
}

/// Renews this coordinator's certificate, syncs the trusted CAs with the state, disconnects denied
/// members and expires join tokens.
#[derive(Debug)]
pub(crate) struct CertificateController {
    secured: SharedCredentials,
    replica: Replica,
    connections: Arc<Connections>,
    changes: watch::Receiver<u64>,
    /// The number of CAs in the state at the last pass.
    authorities: usize,
    /// The trust bundle that is in use.
    installed: Option<v1::Bundle>,
    deadlines: join_tokens::TokenDeadlines,
}

impl CertificateController {
    pub(crate) fn new(
        secured: SharedCredentials,
        replica: Replica,
        connections: Arc<Connections>,
    ) -> Self {
        let changes = replica.changes();
        Self {
            secured,
            replica,
            connections,
            changes,
            authorities: 0,
            installed: None,
            deadlines: join_tokens::TokenDeadlines::default(),
        }
    }
}

impl Controller for CertificateController {
    const NAME: &'static str = "certificates";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let (replica, state) = (&self.replica, self.replica.view());
        self.authorities = state.authorities().count();
        self.connections.close_denied(&state);
        self.deadlines.revoke_expired(replica).await;
        let Some(credentials) = self.secured.get() else { return Ok(Next::After(PERIOD)) };
        let known = state.authority(&credentials.storage_id);
        if known.is_none_or(|known| known.certificate != *credentials.ca.load().chain()[0]) {
            credentials.announce(replica).await;
        }
        if known.is_none() {
            // The state does not list this coordinator's CA: either the CA is a new root, or the
            // state has not been replicated here yet. Keep the current trust bundle. A joining
            // coordinator needs the bundle from its join response to receive the state at all.
            return Ok(Next::After(PERIOD));
        }
        // A failed step does not prevent the later steps.
        let mut steps = Vec::new();
        // Only the leader can propose the renewed CA certificate.
        if replica.raft_status().borrow().leads {
            let renewed = credentials.renew_authority(SystemTime::now());
            steps.push(renewed.context("cannot renew the coordinator's CA"));
        }
        let bundle = credentials.bundle(&state);
        if self.installed.as_ref() != Some(&bundle) {
            let installed = credentials.install_bundle(&bundle);
            if installed.is_ok() {
                self.installed = Some(bundle);
            }
            steps.push(installed.context("cannot update the trusted CA certificates"));
        }
        steps.push(credentials.renew_own().context("cannot renew the coordinator's certificate"));
        let errors = steps.into_iter().filter_map(Result::err).map(|error| format!("{error:#}"));
        let errors = Vec::from_iter(errors);
        anyhow::ensure!(errors.is_empty(), errors.join("; "));
        Ok(Next::After(PERIOD))
    }

    /// Reacts to a new CA immediately. The new coordinator may already be a voter, but its
    /// connections are rejected until its CA is trusted.
    async fn woken(&mut self) {
        while self.replica.view().authorities().count() == self.authorities {
            changed(&mut self.changes).await;
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

impl Credentials {
    fn open(data_dir: &Path, given: Option<&GivenCa>) -> anyhow::Result<Self> {
        let path = node_file(data_dir);
        let text =
            std::fs::read(&path).with_context(|| format!("cannot read `{}`", path.display()))?;
        let node: Node = serde_json::from_slice(&text)?;
        let ca = match given {
            Some(given) => Ca::given(&given.certificate, &given.key, &node.cluster_id)?,
            None => Ca::open(&data_dir.join(CA_DIR), &node.cluster_id, &node.storage_id)?,
        };
        let dir = data_dir.join(IDENTITY_DIR);
        issue(&ca, &dir, &node.cluster_id, &node.storage_id)?;
        let identity = Identity::load(&dir)?;
        let ca_dir = given.is_none().then(|| data_dir.join(CA_DIR));
        Ok(Self { ca: ArcSwap::from_pointee(ca), ca_dir, storage_id: node.storage_id, identity })
    }

    /// Proposes this coordinator's CA as a trust anchor. This succeeds only on the leader. A CA
    /// that another coordinator signed is already in the state.
    async fn announce(&self, replica: &Replica) {
        let ca = self.ca.load_full();
        let chain: Vec<Vec<u8>> = ca.chain().iter().map(|one| one.to_vec()).collect();
        if let Err(error) = replica.propose(add_authority(&self.storage_id, chain)).await {
            tracing::debug!(%error, "cannot register the coordinator's CA with the cluster yet");
        }
    }

    /// Returns the trust bundle, which includes this coordinator's own CA.
    pub(crate) fn bundle(&self, state: &State) -> v1::Bundle {
        let (mut anchors, mut retired) = (Vec::new(), Vec::new());
        for authority in state.authorities() {
            let list = match state.is_trust_anchor(authority, state.now()) {
                true => &mut anchors,
                false => &mut retired,
            };
            if !list.contains(&authority.certificate) {
                list.push(authority.certificate.clone());
            }
        }
        if state.authority(&self.storage_id).is_none() {
            anchors.push(self.ca.load().chain()[0].to_vec());
        }
        // Several coordinators may share one CA, which stays trusted when one of them leaves.
        retired.retain(|certificate| !anchors.contains(certificate));
        let bytes = |list: Vec<Vec<u8>>| list.into_iter().map(Into::into).collect();
        v1::Bundle { anchors: bytes(anchors), retired: bytes(retired) }
    }

    fn install_bundle(&self, bundle: &v1::Bundle) -> anyhow::Result<()> {
        let (anchors, retired) = (to_pem(&bundle.anchors), to_pem(&bundle.retired));
        if anchors.is_empty() {
            // The bundle file cannot represent an empty set of anchors, so keep the previous
            // bundle.
            return Ok(());
        }
        IdentityFiles::replace_bundle(self.identity.dir(), &anchors, &retired)?;
        Ok(self.identity.reload()?)
    }

    fn renew_own(&self) -> anyhow::Result<()> {
        if tls::is_renewal_due(&self.identity) {
            let cluster = self.identity.current().certified.id.cluster().to_owned();
            issue(&self.ca.load(), self.identity.dir(), &cluster, &self.storage_id)?;
            self.identity.reload()?;
        }
        Ok(())
    }

    /// Renews the CA certificate if it expires soon.
    ///
    /// The certificate is stored here, and `maintain` later announces it because it differs from
    /// the state. A crash in between is harmless, because both certificates have the same name and
    /// key.
    fn renew_authority(&self, now: SystemTime) -> anyhow::Result<()> {
        let Some(dir) = &self.ca_dir else { return Ok(()) };
        let Some(chain) = self.ca.load().renewal(now)? else { return Ok(()) };
        Ca::store(dir, &chain)?;
        let cluster = self.identity.current().certified.id.cluster().to_owned();
        self.ca.store(Arc::new(Ca::open(dir, &cluster, &self.storage_id)?));
        tracing::info!("the coordinator's CA was renewed");
        issue(&self.ca.load(), self.identity.dir(), &cluster, &self.storage_id)?;
        Ok(self.identity.reload()?)
    }

    /// Returns the key hash of the nearest common ancestor of all trusted CAs. A joining member can
    /// use this hash to authenticate any replica.
    fn pin(&self, state: &State) -> anyhow::Result<SpkiHash> {
        let keys = |chain: &mut dyn Iterator<Item = &[u8]>| -> anyhow::Result<Vec<SpkiHash>> {
            chain.map(|der| Ok(SpkiHash::of(&CertificateDer::from(der))?)).collect()
        };
        let ca = self.ca.load_full();
        let own = keys(&mut ca.chain().iter().map(AsRef::as_ref))?;
        let anchors = state.authorities().filter(|one| state.is_trust_anchor(one, state.now()));
        let others = anchors
            .map(|one: &Authority| {
                let above = one.ancestors.iter().map(Vec::as_slice);
                keys(&mut std::iter::once(one.certificate.as_slice()).chain(above))
            })
            .collect::<anyhow::Result<Vec<_>>>()?;
        let common = own.iter().find(|key| others.iter().all(|chain| chain.contains(key)));
        Ok(*common.unwrap_or(&own[0]))
    }
}

/// Issues the coordinator's own certificate if the existing one is missing, due for renewal, signed
/// by another CA, or issued for another cluster.
fn issue(ca: &Ca, dir: &Path, cluster: &str, storage_id: &str) -> anyhow::Result<()> {
    let made = KeyPair::generate()?;
    let key = IdentityFiles::load_or_create_key(dir, || made.serialize_pem())?;
    let own = to_pem(&ca.chain()[..1]);
    let files = IdentityFiles::exist(dir).then(|| IdentityFiles::read(dir)).transpose()?;
    if let Some(files) = &files
        && files.certificates.contains(&own)
        && Identity::load(dir).is_ok_and(|identity| {
            let id = identity.current().certified.id.clone();
            !tls::is_renewal_due(&identity) && id.cluster() == cluster && id.id() == storage_id
        })
    {
        return Ok(());
    }
    let asked = SigningRequest::read(&create_csr(&KeyPair::from_pem(&key)?)?)?;
    let chain = ca.sign(&asked, Role::Coordinator, storage_id)?;
    let files = files.unwrap_or_default();
    let bundle = if files.bundle.is_empty() { own } else { files.bundle };
    Ok(IdentityFiles::replace(dir, &to_pem(&chain), &bundle, &files.retired)?)
}

fn add_authority(storage_id: &str, chain: Vec<Vec<u8>>) -> Proposal {
    let mut chain = chain.into_iter();
    Proposal::AddAuthority {
        storage_id: storage_id.to_owned(),
        certificate: chain.next().unwrap_or_default(),
        ancestors: chain.collect(),
    }
}

/// Obtains credentials for a joining coordinator.
///
/// Generates keys in the data directory, redeems a coordinator join token, and stores the resulting
/// certificate and CA certificate. The returned identity contains the cluster ID. The call can be
/// repeated with the same token.
///
/// # Errors
///
/// The token is rejected, no coordinator is reachable, or the directory is not writable.
pub async fn join_cluster(
    data_dir: &Path,
    storage_id: &str,
    endpoints: &[String],
    token: &JoinToken,
) -> anyhow::Result<Arc<Identity>> {
    let ca_dir: PathBuf = data_dir.join(CA_DIR);
    let key = KeyPair::from_pem(&Ca::key(&ca_dir)?)?;
    let dir = data_dir.join(IDENTITY_DIR);
    let joined = tls::join(endpoints, token, storage_id, &dir, create_csr(&key)?).await?;
    let id = joined.identity.current().certified.id.clone();
    if id.role() != Role::Coordinator || joined.authority.is_empty() {
        anyhow::bail!(
            "this join token is not for a coordinator: create one with `stead token create \
             --role coordinator`"
        );
    }
    Ca::store(&ca_dir, &joined.authority)?;
    Ok(joined.identity)
}

#[cfg(test)]
mod tests {
    use rcgen::CertificateParams;

    use super::*;
    use steading_raft::{Options, StartedReplica};

    #[tokio::test]
    async fn pass_reports_the_error_of_every_failed_step() {
        let dir = tempfile::tempdir().unwrap();
        let StartedReplica { replica, thread, .. } =
            Replica::start(Options::embedded(dir.path().join("replica"))).unwrap();
        replica.raft_status().wait_for(|it| it.leads).await.unwrap();
        let secured = SharedCredentials::default();
        secured.open(dir.path(), None).unwrap();
        let credentials = secured.get().unwrap();
        // Replace the CA's certificate with one that is due for renewal.
        let ca_dir = dir.path().join(CA_DIR);
        let key = KeyPair::from_pem(&Ca::key(&ca_dir).unwrap()).unwrap();
        let mut expiring = CertificateParams::default();
        expiring.not_after = SystemTime::now().into();
        Ca::store(&ca_dir, &[expiring.self_signed(&key).unwrap().der().to_vec()]).unwrap();
        let ca = Ca::open(&ca_dir, replica.cluster_id(), replica.storage_id()).unwrap();
        credentials.ca.store(Arc::new(ca));
        credentials.announce(&replica).await;
        // Neither the renewed CA certificate nor the trust bundle can be written.
        std::fs::remove_dir_all(ca_dir).unwrap();
        std::fs::remove_dir_all(dir.path().join(IDENTITY_DIR)).unwrap();

        let mut controller = CertificateController::new(secured, replica.clone(), Arc::default());
        let error = format!("{:#}", controller.reconcile().await.unwrap_err());

        assert!(error.contains("cannot renew the coordinator's CA: "), "{error}");
        assert!(error.contains("cannot update the trusted CA certificates: "), "{error}");
        replica.stop();
        thread.join().unwrap();
    }
}
