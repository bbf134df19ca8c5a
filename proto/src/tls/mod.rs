//! mTLS: who is at the other end, and certificates that change while a process runs.
//!
//! An [`Identity`] is a directory with a key, a certificate and the cluster's CA
//! certificates. [`channel`] dials coordinators as that identity, [`accept`] takes
//! connections as it; both read it anew for every connection, so that
//! [`Identity::reload`] is all that a renewal needs. A connection ends with the
//! certificate of its other end ([`Connection`]).
//!
//! TLS 1.3 only, and no session is resumed: a resumed one would skip the check of the
//! client's certificate.

mod accept;
mod certificate;
mod connect;
mod connection;
mod enroll;
mod files;
mod guest;
mod identity;
mod pace;
mod token;
mod verify;

pub use accept::{Room, accept};
pub use certificate::{CertificateError, Certified, GUEST_UNIT, SpkiHash, organisation_of};
pub use connect::{
    ChannelError, Windows, authority, bulk_channel, channel, channel_with, dial_agent, dial_stream,
    pinned_channel,
};
pub use connection::{Connection, Peer};
pub use enroll::{
    EnrollError, Joined, expired, is_due, is_over, is_stranger, is_untimely, join, join_as_agent,
    keep, log_in, renew, request_for, says_expired, to_pem,
};
pub use files::{FilesError, IdentityFiles};
pub use guest::{audience_of, exchange};
pub use identity::{Current, Identity, IdentityError};
pub use pace::{Pace, Unsent};
pub use token::{JoinToken, ParseTokenError};

/// The name in every coordinator's certificate. Constant, so that addresses can change.
pub const SERVER_NAME: &str = "coordinator.steading.internal";

/// The name in every agent's, by which it serves other agents. Never the coordinators'.
pub const AGENT_NAME: &str = "agent.steading.internal";

/// HTTP/2, which is all that gRPC speaks.
const ALPN: &[u8] = b"h2";

/// What may wait in a socket to be sent, bytes. On a slow line a ping waits behind all of it, and then the connection is
/// given up.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// What an agent serves to others: `steading_cas::peer`.
const AGENT_ALPN: &[u8] = b"steading-blobs/1";

/// Makes aws-lc-rs the process' crypto provider. First in `main`; a second call changes
/// nothing.
pub fn install_crypto_provider() {
    // An error says that there is one already, and this is the only one that is linked.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// AES-128 comes first, as in Go and BoringSSL: it is as strong as the certificates' P-256, in 10 rounds for 14.
fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    let first = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|it| it.suite() != first);
    provider.into()
}

#[cfg(test)]
mod tests;
