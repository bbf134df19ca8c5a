//! Creates gRPC channels to other coordinators. Every connection between replicas is opened here.

use std::sync::Arc;

use steading_proto::endpoint::{Endpoint, EndpointError, placeholder_endpoint};
use steading_proto::tls::{self, FlowWindows};
use tonic::Status;
use tonic::transport::Channel;

use crate::auth::identity::SharedCredentials;
use crate::util::rpc::invalid;

/// Connects to other coordinators, using this coordinator's certificate for TLS endpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialler {
    pub(crate) secured: SharedCredentials,
    /// The identity of a coordinator that is still joining. It takes precedence over `secured`.
    pub(crate) identity: Option<Arc<tls::Identity>>,
}

impl Dialler {
    /// Returns a channel to `endpoint` that connects on first use and reconnects automatically.
    ///
    /// # Errors
    ///
    /// An [`EndpointError`], as `INVALID_ARGUMENT`.
    pub(crate) fn channel(&self, endpoint: &str) -> Result<Channel, Status> {
        self.channel_with(endpoint, FlowWindows::FAST).map_err(invalid)
    }

    /// Like `channel`, but with the given HTTP/2 flow-control windows.
    ///
    /// # Errors
    ///
    /// [`EndpointError`].
    pub(crate) fn channel_with(
        &self,
        endpoint: &str,
        windows: FlowWindows,
    ) -> Result<Channel, EndpointError> {
        let parsed = endpoint.parse()?;
        if let Endpoint::Tls(_) = parsed {
            let secured = self.secured.get().map(|credentials| &credentials.identity);
            let identity = self.identity.as_ref().or(secured);
            let identity = identity.ok_or_else(|| EndpointError::NoCertificate(endpoint.into()))?;
            return tls::channel_with(endpoint, Arc::clone(identity), windows)
                .map_err(|_| EndpointError::Form(endpoint.to_owned()));
        }
        let settings = placeholder_endpoint()
            .initial_stream_window_size(windows.stream)
            .initial_connection_window_size(windows.connection);
        Ok(parsed.plain_channel(&settings))
    }
}
