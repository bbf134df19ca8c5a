//! Tests mTLS over loopback connections: which certificates are accepted, certificate reloads,
//! pinning and connection limits.

use std::collections::BTreeSet;
use std::future::Future;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt as _;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use steading_model::{Role, SpiffeId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::connect::connect;
use super::*;

mod ca_rotation;

const CLUSTER: &str = "c0ffee";

const LIMITS: ConnectionLimits = ConnectionLimits { handshakes: 8, anonymous: 3, clients: 3 };

#[tokio::test]
async fn each_end_knows_the_other() {
    let farm = Farm::new();
    let server = farm.member("spiffe://c0ffee/coordinator/1");
    let client = farm.member("spiffe://c0ffee/agent/a");
    let peer = handshake(&server, &client).await.unwrap();
    assert_eq!(peer.certified.unwrap().id.to_string(), "spiffe://c0ffee/agent/a");
}

#[tokio::test]
async fn a_non_member_is_rejected() {
    let (farm, other) = (Farm::new(), Farm::new());
    let server = farm.member("spiffe://c0ffee/coordinator/1");
    let agent = "spiffe://c0ffee/agent/a";
    // The client trusts the server, but its own certificate comes from another CA.
    refused(&server, &farm.identity(other.leaf(agent, DAY))).await;
    // The certificate is not valid yet.
    refused(&server, &farm.identity(farm.leaf(agent, (24, 48)))).await;
    // The certificate comes from the same CA but names another cluster. Such a client would reject
    // the server too.
    refused(&server, &farm.identity(farm.leaf("spiffe://beef/agent/a", DAY))).await;
}

#[tokio::test]
async fn coordinators_accept_an_expired_certificate_for_renewal() {
    let (farm, other) = (Farm::new(), Farm::new());
    let server = farm.member("spiffe://c0ffee/coordinator/1");
    let agent = "spiffe://c0ffee/agent/a";
    let peer = handshake(&server, &farm.identity(farm.leaf(agent, (-48, -24)))).await.unwrap();
    assert!(peer.certified.unwrap().not_after < certificate::now());
    refused(&server, &farm.identity(other.leaf(agent, (-48, -24)))).await;
}

#[tokio::test]
async fn clients_accept_only_coordinators_of_their_cluster() {
    let (farm, other) = (Farm::new(), Farm::new());
    let client = farm.member("spiffe://c0ffee/agent/a");
    refused(&farm.member("spiffe://c0ffee/agent/b"), &client).await;
    refused(&farm.member("spiffe://c0ffee/admin/b"), &client).await;
    refused(&other.member("spiffe://c0ffee/coordinator/1"), &client).await;
    let over = farm.identity(farm.leaf("spiffe://c0ffee/coordinator/1", (-48, -24)));
    refused(&over, &client).await;
}

#[tokio::test]
async fn a_wrong_clock_is_distinguished_from_another_farm() {
    let (farm, other) = (Farm::new(), Farm::new());
    let coordinator = "spiffe://c0ffee/coordinator/1";
    for (server, is_another, want) in [
        (farm.identity(farm.leaf(coordinator, (24, 48))), false, "check the clocks"),
        (farm.identity(farm.leaf(coordinator, (-48, -24))), false, "check the clocks"),
        (other.member(coordinator), true, "not a coordinator of this farm"),
    ] {
        let client = farm.member("spiffe://c0ffee/agent/a");
        let (listener, endpoint) = listen().await;
        let mut accepted = pin!(accept(listener, server, LIMITS));
        let channel = channel(&format!("https://{endpoint}"), client).unwrap();
        let mut asked = crate::v1::join_client::JoinClient::new(channel);
        let failed = tokio::select! {
            answer = asked.get_bundle(crate::v1::GetBundleRequest {}) => answer.unwrap_err(),
            _ = accepted.next() => unreachable!("nobody believes it"),
        };
        assert_eq!(is_unknown_issuer(&failed), is_another, "{failed:?}");
        let said = enroll::explain(failed);
        assert!(said.message().contains(want), "{said}");
    }
}

#[tokio::test]
async fn a_bulk_channel_tolerates_late_pings_until_cancelled() {
    let farm = Farm::new();
    let (listener, endpoint) = listen().await;
    let mut accepted = pin!(accept(listener, farm.member("spiffe://c0ffee/coordinator/1"), LIMITS));
    let (agent, cut) =
        (farm.member("spiffe://c0ffee/agent/a"), tokio_util::sync::CancellationToken::new());
    let channel = bulk_channel(&format!("https://{endpoint}"), agent, cut.clone()).unwrap();
    let mut asked = crate::v1::join_client::JoinClient::new(channel);
    let mut call = pin!(asked.get_bundle(crate::v1::GetBundleRequest {}));
    let _silent = tokio::select! {
        answer = &mut call => panic!("{answer:?}"),
        connection = accepted.next() => connection,
    };
    tokio::time::pause();
    let seconds = std::time::Duration::from_secs;
    tokio::time::timeout(seconds(20), &mut call).await.expect_err("it still waits");
    cut.cancel();
    tokio::time::timeout(seconds(1), call).await.expect("it ends").unwrap_err();
}

#[tokio::test]
async fn clients_follow_chains_but_servers_do_not_for_agents() {
    let farm = Farm::new();
    let second = farm.second_ca();
    let coordinator = "spiffe://c0ffee/coordinator/2";
    let mut server = second.files(second.leaf(coordinator, DAY));
    server.certificates += &second.ca.pem();
    server.bundle = farm.ca.pem();
    let server = stored(&server);
    let client = farm.member("spiffe://c0ffee/agent/a");
    handshake(&server, &client).await.unwrap();

    let mut agent = second.files(second.leaf("spiffe://c0ffee/agent/b", DAY));
    agent.certificates += &second.ca.pem();
    agent.bundle = farm.ca.pem();
    refused(&server, &stored(&agent)).await;

    // A client that has retired the second CA rejects the server.
    let mut wary = farm.files(farm.leaf("spiffe://c0ffee/agent/a", DAY));
    wary.retired = second.ca.pem();
    refused(&server, &stored(&wary)).await;
}

#[tokio::test]
async fn coordinators_stay_trusted_after_the_founding_ca_is_retired() {
    let farm = Farm::new();
    let second = farm.second_ca();
    let mut server = second.files(second.leaf("spiffe://c0ffee/coordinator/2", DAY));
    server.certificates += &second.ca.pem();
    server.certificates += &farm.ca.pem();
    let mut agent = second.files(second.leaf("spiffe://c0ffee/agent/a", DAY));
    agent.retired = farm.ca.pem();
    handshake(&stored(&server), &stored(&agent)).await.unwrap();
    // A newer coordinator has a CA that the agent does not know. The agent accepts it through a
    // trusted CA, even though the chain continues to the retired first CA.
    let later = second.second_ca();
    let mut new = later.files(later.leaf("spiffe://c0ffee/coordinator/4", DAY));
    new.certificates += &[&later, &second, &farm].map(|it| it.ca.pem()).concat();
    new.bundle = second.ca.pem();
    handshake(&stored(&new), &stored(&agent)).await.unwrap();
    // A new CA that was signed only by the retired first CA is rejected.
    let third = farm.second_ca();
    let mut stranger = third.files(third.leaf("spiffe://c0ffee/coordinator/3", DAY));
    stranger.certificates += &third.ca.pem();
    stranger.certificates += &farm.ca.pem();
    stranger.bundle = second.ca.pem();
    refused(&stored(&stranger), &stored(&agent)).await;
}

#[tokio::test]
async fn a_reload_affects_new_connections_unless_the_files_are_invalid() {
    let farm = Farm::new();
    let server = farm.member("spiffe://c0ffee/coordinator/1");
    let files = farm.files(farm.leaf("spiffe://c0ffee/agent/a", DAY));
    let client = stored(&files);
    let first = handshake(&server, &client).await.unwrap().certified.unwrap();

    let renewed = farm.sign("spiffe://c0ffee/agent/a", DAY, &key(&files)).pem();
    IdentityFiles::replace(client.dir(), &renewed, &files.bundle, "").unwrap();
    assert_eq!(handshake(&server, &client).await.unwrap().certified.unwrap().serial, first.serial);
    client.reload().unwrap();
    let second = handshake(&server, &client).await.unwrap().certified.unwrap();
    assert_ne!(second.serial, first.serial);

    let others = farm.leaf("spiffe://c0ffee/agent/b", DAY).0.pem();
    for broken in [others.as_str(), "", "-----BEGIN CERTIFICATE-----\n!", &farm.ca.pem()] {
        IdentityFiles::replace(client.dir(), broken, &files.bundle, "").unwrap();
        client.reload().unwrap_err();
    }
    IdentityFiles::replace(client.dir(), &renewed, "", "").unwrap();
    client.reload().unwrap_err();
    assert_eq!(handshake(&server, &client).await.unwrap().certified.unwrap().serial, second.serial);
}

#[tokio::test]
async fn a_joining_member_verifies_the_farm_by_its_pinned_ca_key() {
    let (farm, other) = (Farm::new(), Farm::new());
    let mut files = farm.files(farm.leaf("spiffe://c0ffee/coordinator/1", DAY));
    files.certificates += &farm.ca.pem();
    let server = stored(&files);
    let pin = SpkiHash::of(farm.ca.der()).unwrap();
    assert_eq!(pin.to_string().parse(), Ok(pin));
    assert!(pinned(&server, pin).await.unwrap().certified.is_none());
    pinned(&server, SpkiHash::of(other.ca.der()).unwrap()).await.unwrap_err();
    // A pin must match a CA's key, not the server's own key.
    let leaf = CertificateDer::from(pem(&files.certificates));
    pinned(&server, SpkiHash::of(&leaf).unwrap()).await.unwrap_err();
    // An agent must not be accepted as a coordinator.
    let mut files = farm.files(farm.leaf("spiffe://c0ffee/agent/a", DAY));
    files.certificates += &farm.ca.pem();
    pinned(&stored(&files), pin).await.unwrap_err();
}

#[tokio::test]
async fn a_connection_ends_when_its_peer_is_cut_off() {
    let farm = Farm::new();
    let server = farm.member("spiffe://c0ffee/coordinator/1");
    let client = farm.member("spiffe://c0ffee/agent/a");
    let (listener, endpoint) = listen().await;
    let mut accepted = pin!(accept(listener, server, LIMITS));
    let config = Arc::clone(&client.current().client);
    let (connection, dialled) = tokio::join!(accepted.next(), connect(&endpoint, config));
    let (mut connection, _dialled) = (connection.unwrap().unwrap(), dialled.unwrap());
    connection.peer().close.cancel();
    let error = connection.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionAborted);
}

#[tokio::test]
async fn connection_limits_are_separate_for_anonymous_peers_and_clients() {
    let farm = Farm::new();
    let mut files = farm.files(farm.leaf("spiffe://c0ffee/coordinator/1", DAY));
    files.certificates += &farm.ca.pem();
    let (listener, endpoint) = listen().await;
    let mut accepted = pin!(accept(listener, stored(&files), LIMITS));
    let stranger = connect::pinned_config(SpkiHash::of(farm.ca.der()).unwrap()).unwrap();
    let member = |id: &str| Arc::clone(&farm.member(id).current().client);
    let [agent, ci, person, other] = ["agent/a", "client/ci", "client/person", "client/other"]
        .map(|name| member(&format!("spiffe://c0ffee/{name}")));
    let (mut open, mut want) = (Vec::new(), BTreeSet::new());
    // Each entry is a new connection and the index of the connection that it evicts.
    for (config, cut) in [
        (&agent, None),
        (&stranger, None),
        (&person, None),
        (&ci, None),
        (&stranger, None),
        (&ci, None),
        (&stranger, None),
        (&ci, Some(7)),
        (&stranger, Some(8)),
        (&agent, None),
        (&person, Some(10)),
        (&other, Some(3)),
    ] {
        let dialled = connect(&endpoint, Arc::clone(config));
        let (connection, dialled) = tokio::join!(accepted.next(), dialled);
        open.push((connection.unwrap().unwrap(), dialled.unwrap()));
        want.extend(cut);
        let is_cut = |at: &usize| open[*at].0.peer().close.is_cancelled();
        assert_eq!((0..open.len()).filter(is_cut).collect::<BTreeSet<_>>(), want);
    }
}

#[test]
fn a_world_readable_key_is_rejected() {
    use std::os::unix::fs::PermissionsExt as _;
    let farm = Farm::new();
    let client = farm.member("spiffe://c0ffee/agent/a");
    let key = client.dir().join("key.pem");
    let mode = |path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(key.clone()), mode(client.dir().to_owned())), (0o600, 0o700));
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let error = Identity::load(client.dir()).unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
}

#[test]
fn a_certificate_must_have_exactly_one_uri() {
    let farm = Farm::new();
    let key = KeyPair::generate().unwrap();
    let uri = |text: &str| SanType::URI(text.try_into().unwrap());
    let (one, two) = (uri("spiffe://c0ffee/agent/a"), uri("spiffe://c0ffee/admin/a"));
    for (names, want) in [
        (vec![], CertificateError::Uris(0)),
        (vec![one.clone(), two], CertificateError::Uris(2)),
        (vec![one.clone(), one], CertificateError::Uris(2)),
    ] {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        let leaf = params.signed_by(&key, &farm.ca).unwrap();
        assert_eq!(CertificateInfo::read(leaf.der()), Err(want));
    }
}

#[test]
fn an_endpoint_must_be_https_host_and_port() {
    for (endpoint, want) in [
        ("https://farm.example:7000", Some("farm.example:7000")),
        ("https://10.0.0.7:7000/", Some("10.0.0.7:7000")),
        ("https://[::1]:7000", Some("[::1]:7000")),
        ("http://farm.example:7000", None),
        ("https://farm.example", None),
        ("https://farm.example:70000", None),
        ("https://a:b@farm.example:7000", None),
        ("https://farm.example:7000/x", None),
        ("https://:7000", None),
        ("farm.example:7000", None),
    ] {
        assert_eq!(authority(endpoint).ok().as_deref(), want, "{endpoint}");
    }
}

/// The start and end of a validity period, in hours from now.
type Hours = (i64, i64);
const DAY: Hours = (-1, 24);

/// A test CA that issues leaf certificates.
struct Farm {
    ca: CertifiedIssuer<'static, KeyPair>,
}

impl Farm {
    fn new() -> Self {
        let params = ca_params();
        Self { ca: CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap() }
    }

    fn second_ca(&self) -> Self {
        let key = KeyPair::generate().unwrap();
        Self { ca: CertifiedIssuer::signed_by(ca_params(), key, &self.ca).unwrap() }
    }

    fn sign(&self, id: &str, (from, to): Hours, key: &KeyPair) -> Certificate {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
        params.subject_alt_names.push(SanType::DnsName(SERVER_NAME.try_into().unwrap()));
        // Use a random serial number. rcgen's default is derived from the key, so a renewed
        // certificate would get the same serial number.
        let serial = SpkiHash::of_key(KeyPair::generate().unwrap().public_key_raw());
        params.serial_number = Some(SerialNumber::from_slice(&serial.0[..16]));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let now = std::time::SystemTime::now();
        let at = |hours: i64| {
            let hour = std::time::Duration::from_secs(3600);
            let off = hour * hours.unsigned_abs() as u32;
            if hours < 0 { now - off } else { now + off }
        };
        (params.not_before, params.not_after) = (at(from).into(), at(to).into());
        params.signed_by(key, &self.ca).unwrap()
    }

    fn leaf(&self, id: &str, hours: Hours) -> (Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        (self.sign(id, hours, &key), key)
    }

    fn files(&self, (leaf, key): (Certificate, KeyPair)) -> IdentityFiles {
        IdentityFiles {
            key: key.serialize_pem(),
            certificates: leaf.pem(),
            bundle: self.ca.pem(),
            retired: String::new(),
        }
    }

    fn identity(&self, leaf: (Certificate, KeyPair)) -> Arc<Identity> {
        stored(&self.files(leaf))
    }

    fn member(&self, id: &str) -> Arc<Identity> {
        let identity = self.identity(self.leaf(id, DAY));
        assert_eq!(identity.current().certified.id.cluster(), CLUSTER);
        let parsed: SpiffeId = id.parse().unwrap();
        assert!(Role::ALL.contains(&parsed.role()));
        identity
    }
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    // Give each CA a unique name. Otherwise the verifier would check a certificate against the
    // wrong CA.
    let name = KeyPair::generate().unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, SpkiHash::of_key(name.public_key_raw()).to_string());
    params
}

fn key(files: &IdentityFiles) -> KeyPair {
    KeyPair::from_pem(&files.key).unwrap()
}

fn pem(text: &str) -> Vec<u8> {
    use rustls::pki_types::pem::PemObject as _;
    CertificateDer::from_pem_slice(text.as_bytes()).unwrap().to_vec()
}

fn stored(files: &IdentityFiles) -> Arc<Identity> {
    let dir: PathBuf = tempfile::tempdir().unwrap().keep();
    let dir = dir.join("identity");
    files.create(&dir).unwrap();
    Identity::load(&dir).unwrap()
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    (listener, endpoint)
}

async fn refused(server: &Arc<Identity>, client: &Arc<Identity>) {
    handshake(server, client).await.unwrap_err();
}

/// Connects `client` to `server` and transfers one byte. Returns the peer as the server sees it.
async fn handshake(server: &Arc<Identity>, client: &Arc<Identity>) -> std::io::Result<Peer> {
    let config = Arc::clone(&client.current().client);
    serve_one_client(
        server,
        |endpoint| async move { connect(&endpoint, config).await?.read_u8().await },
    )
    .await
}

async fn pinned(server: &Arc<Identity>, pin: SpkiHash) -> std::io::Result<Peer> {
    let config = connect::pinned_config(pin).unwrap();
    serve_one_client(
        server,
        |endpoint| async move { connect(&endpoint, config).await?.read_u8().await },
    )
    .await
}

async fn serve_one_client<F: Future<Output = std::io::Result<u8>>>(
    server: &Arc<Identity>,
    client: impl FnOnce(String) -> F,
) -> std::io::Result<Peer> {
    let (listener, endpoint) = listen().await;
    let mut accepted = pin!(accept(listener, Arc::clone(server), LIMITS));
    let mut seen = None;
    let serve = async {
        loop {
            let mut connection = accepted.next().await.unwrap().unwrap();
            connection.write_u8(1).await.unwrap();
            connection.flush().await.unwrap();
            seen = Some((connection.peer().clone(), connection));
        }
    };
    let said = tokio::select! {
        said = client(endpoint) => said,
        () = serve => unreachable!(),
    };
    said.map(|_| seen.unwrap().0)
}
