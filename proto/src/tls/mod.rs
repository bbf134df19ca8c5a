//! Mutual TLS between the members of a farm, with certificates that can be renewed while a process
//! runs.
//!
//! An [`Identity`] is a directory with a key, a certificate and the cluster's CA certificates.
//! [`channel`] connects to coordinators with that identity, and [`accept`] accepts connections with
//! it. Both use the current certificate for each new connection, so a renewal only needs
//! [`Identity::reload`]. A [`Connection`] closes when its peer's certificate expires.
//!
//! Only TLS 1.3 is supported. Session resumption is disabled, because it would skip the
//! verification of the client's certificate.

mod accept;
mod certificate;
mod connect;
mod connection;
mod enroll;
mod guest_certificate;
mod identity;
mod identity_files;
mod join_token;
#[cfg(test)]
mod tests;
mod throughput;
mod verify;

pub use accept::{ConnectionLimits, accept};
pub use certificate::{CertificateError, CertificateInfo, GUEST_UNIT, SpkiHash, organisation_of};
pub use connect::{
    ChannelError, FlowWindows, authority, bulk_channel, channel, channel_with, dial_agent,
    dial_stream, pinned_channel,
};
pub use connection::{Connection, Peer};
pub use enroll::{
    EnrollError, Joined, create_csr, expired_status, has_expired, is_expired_status,
    is_outside_validity, is_renewal_due, is_unknown_issuer, join, join_as_agent, keep_renewed,
    log_in, renew, to_pem,
};
pub use guest_certificate::{default_audience, exchange};
pub use identity::{ActiveCredentials, Identity, IdentityError};
pub use identity_files::{FilesError, IdentityFiles};
pub use join_token::{JoinToken, ParseTokenError};
pub use throughput::{PendingSend, ThroughputMeter};

/// The DNS name in every coordinator's certificate. It is constant, so that coordinators' addresses
/// can change.
pub const SERVER_NAME: &str = "coordinator.steading.internal";

/// The DNS name in every agent's certificate, used when serving other agents. It must differ from
/// the coordinators' name.
pub const AGENT_NAME: &str = "agent.steading.internal";

/// The ALPN identifier of HTTP/2, which gRPC requires.
const ALPN: &[u8] = b"h2";

/// Limit on unsent data in a socket. On a slow link, a keepalive ping queues behind this data, and
/// a late ping closes the connection.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// The ALPN identifier of the agent-to-agent blob protocol in `steading_cas::peer`.
const AGENT_ALPN: &[u8] = b"steading-blobs/1";

/// Installs aws-lc-rs as the process-wide crypto provider. Call this at the start of `main`.
/// Further calls have no effect.
pub fn install_crypto_provider() {
    // An error means that a provider is already installed. It must be the same one, because no
    // other is linked.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// Returns the crypto provider, with AES-128 preferred as in Go and BoringSSL. AES-128 matches the
/// strength of the P-256 certificates, and needs 10 rounds instead of the 14 of AES-256.
fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    let first = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|it| it.suite() != first);
    provider.into()
}
