//! Opens gRPC channels to coordinators over mTLS, a Unix socket or the loopback interface.

use std::sync::Arc;
use std::time::Duration;

use steading_proto::endpoint::{Endpoint, EndpointError, placeholder_endpoint};
use steading_proto::tls::{self, Identity};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Timeout of one connection attempt. Within a region, connecting takes milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval and timeout of keepalive pings. They detect a machine that vanished without closing its
/// connections.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a lazily connecting channel to an endpoint. If a cancellation token is passed, the
/// result is a [`tls::bulk_channel`].
pub type Dial =
    Arc<dyn Fn(&str, Option<CancellationToken>) -> Result<Channel, EndpointError> + Send + Sync>;

/// Whether a call that failed with `status` may succeed when retried.
pub(crate) fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::ResourceExhausted
            | Code::Internal
            // The agent's certificate expired during an outage, and a background task is renewing
            // it.
            | Code::Unauthenticated
    )
}

/// Creates a channel to `unix:/PATH`, or to `http://LOOPBACK:PORT` if `insecure_loopback` is set.
/// The channel connects on first use and reconnects after failures.
///
/// # Errors
///
/// [`EndpointError`] if the endpoint is invalid or not allowed.
pub fn connect(endpoint: &str, insecure_loopback: bool) -> Result<Channel, EndpointError> {
    dial(None, insecure_loopback)(endpoint, None)
}

/// Returns a channel factory for a [`crate::Cluster`]. It accepts the same endpoints as
/// [`connect`], and also `https://HOST:PORT` over mTLS if `identity` is given.
pub fn dial(identity: Option<Arc<Identity>>, insecure_loopback: bool) -> Dial {
    // Settings for a long-lived connection, with keepalives to detect its loss.
    let lasting = placeholder_endpoint()
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    Arc::new(move |text, bulk| match (text.parse()?, &identity) {
        (Endpoint::Tls(_), Some(identity)) => match bulk {
            Some(cut) => tls::bulk_channel(text, Arc::clone(identity), cut),
            None => tls::channel(text, Arc::clone(identity)),
        }
        .map_err(|_| EndpointError::Form(text.to_owned())),
        (Endpoint::Tls(_), None) => Err(EndpointError::NoCertificate(text.to_owned())),
        (Endpoint::Loopback(_), _) if !insecure_loopback => {
            Err(EndpointError::NotAllowed(text.to_owned()))
        }
        (plain, _) => Ok(plain.plain_channel(&lasting)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn plaintext_is_allowed_only_for_local_endpoints() {
        assert!(connect("unix:/run/steading.sock", false).is_ok());
        assert!(connect("http://127.0.0.1:7000", true).is_ok());
        assert!(connect("http://[::1]:7000", true).is_ok());
        let refused = |endpoint, insecure| connect(endpoint, insecure).unwrap_err();
        assert!(matches!(refused("http://127.0.0.1:7000", false), EndpointError::NotAllowed(_)));
        assert!(matches!(refused("http://10.0.0.1:7000", true), EndpointError::NotLoopback(_)));
        assert!(matches!(refused("https://127.0.0.1:1", true), EndpointError::NoCertificate(_)));
        for endpoint in ["", "nowhere"] {
            assert!(matches!(connect(endpoint, true), Err(EndpointError::Form(_))));
        }
    }
}
