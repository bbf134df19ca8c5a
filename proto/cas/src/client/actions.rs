//! [`Actions`], a single interface to a local or remote action cache.

use steading_base::now_ms;
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::reapi::action_cache_client::ActionCacheClient;
use steading_proto::v1::results_client::ResultsClient;
use steading_proto::{reapi, reapi_digest, reapi_digest_function, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tower::Service;

pub use crate::action_cache::BATCH_LOOKUP_MAX;
use crate::action_cache::{ActionCache, ActionCacheError};
use crate::action_entry::ActionEntry;
use crate::client::error::status_is_short_lived;
use crate::client::remote::{BoxedChannel, MESSAGE_BYTES_MAX};
use crate::hash::FUNCTION;

/// The writer recorded in entries that this process writes to its own action cache.
const LOCAL: &str = "local";

/// A failed action cache request. The caller should run the action instead of failing the job.
#[derive(Debug, thiserror::Error)]
pub enum ActionsError {
    #[error(transparent)]
    Local(#[from] ActionCacheError),
    #[error("action cache request failed: {} ({})", .0.message(), .0.code())]
    Remote(Box<tonic::Status>),
}

impl From<tonic::Status> for ActionsError {
    fn from(status: tonic::Status) -> Self {
        Self::Remote(Box::new(status))
    }
}

impl ActionsError {
    /// Whether a retry may succeed, for example after a broken connection or a busy server.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Local(_) => false,
            Self::Remote(status) => status_is_short_lived(status),
        }
    }
}

/// A local or remote action cache, keyed by BLAKE3 digests. Clones share the same cache.
#[derive(Clone, Debug)]
pub enum Actions {
    Local(ActionCache),
    Remote(BoxedChannel),
}

impl Actions {
    /// Creates a client for the action cache behind `service`, which is a gRPC channel or a service
    /// that selects a channel.
    pub fn remote<S>(service: S) -> Self
    where
        S: Service<
                http::Request<Body>,
                Response = http::Response<Body>,
                Error = tonic::transport::Error,
                Future: Send + 'static,
            > + Clone
            + Send
            + Sync
            + 'static,
    {
        Self::Remote(BoxedChannel::new(service))
    }

    /// Returns a handle for the cache namespace `space`. A remote handle is unchanged, because the
    /// server derives the namespace from each request's instance name.
    pub fn for_space(&self, space: Space) -> Self {
        match self {
            Self::Local(cache) => Self::Local(cache.for_space(space)),
            Self::Remote(_) => self.clone(),
        }
    }

    /// Looks up an action's result in `scope`, a REAPI instance name. Returns `None` if there is no
    /// entry or a referenced blob is missing. The entry includes its writer if the server reports
    /// it.
    ///
    /// # Errors
    ///
    /// [`ActionsError`], which the caller should treat as a miss.
    pub async fn get_action_result(
        &self,
        scope: &str,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionsError> {
        self.get(scope, FUNCTION, action).await
    }

    /// Looks up at most [`BATCH_LOOKUP_MAX`] actions in one call. An action that is absent from the
    /// response may still be cached.
    ///
    /// # Errors
    ///
    /// [`ActionsError`]. The caller should then look up each action separately.
    pub async fn find_results(
        &self,
        scope: &str,
        wanted: Vec<Digest>,
    ) -> Result<Vec<(Digest, ActionEntry)>, ActionsError> {
        match self {
            Self::Local(cache) => {
                let (cache, scope) = (cache.clone(), scope.to_owned());
                Ok(off_thread(move || cache.find(&scope, wanted)).await?)
            }
            Self::Remote(way) => {
                let action_digests = wanted.iter().map(Digest::to_string).collect();
                let request =
                    v1::FindResultsRequest { instance_name: scope.to_owned(), action_digests };
                let found =
                    ResultsClient::new(way.clone()).find_results(request).await?.into_inner();
                Ok(found.results.into_iter().filter_map(ActionEntry::from_found).collect())
            }
        }
    }

    pub(crate) async fn get(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionsError> {
        match self {
            Self::Local(cache) => {
                let (cache, scope, action) = (cache.clone(), scope.to_owned(), *action);
                Ok(off_thread(move || cache.get(&scope, function, &action)).await?)
            }
            Self::Remote(way) => {
                let request = reapi::GetActionResultRequest {
                    instance_name: scope.to_owned(),
                    action_digest: Some(reapi_digest(action)),
                    digest_function: reapi_digest_function(function),
                    ..<_>::default()
                };
                match client(way).get_action_result(request).await {
                    Ok(response) => Ok(Some(ActionEntry::from_response(response))),
                    Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
                    Err(status) => Err(status.into()),
                }
            }
        }
    }

    /// Stores an action's result. The blobs that the result references must already be durable.
    ///
    /// # Errors
    ///
    /// [`ActionsError`]. The only consequence is that the action runs again next time.
    pub async fn update_action_result(
        &self,
        scope: &str,
        action: &Digest,
        result: reapi::ActionResult,
    ) -> Result<(), ActionsError> {
        self.put(scope, FUNCTION, action, result).await
    }

    pub(crate) async fn put(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
        result: reapi::ActionResult,
    ) -> Result<(), ActionsError> {
        match self {
            Self::Local(cache) => {
                let (cache, scope, action) = (cache.clone(), scope.to_owned(), *action);
                let (writer, written_ms) = (LOCAL.to_owned(), now_ms());
                let entry = ActionEntry { result, writer, written_ms, ..ActionEntry::default() };
                Ok(off_thread(move || cache.update(&scope, function, &action, &entry)).await?)
            }
            Self::Remote(way) => {
                let request = reapi::UpdateActionResultRequest {
                    instance_name: scope.to_owned(),
                    action_digest: Some(reapi_digest(action)),
                    action_result: Some(result),
                    results_cache_policy: None,
                    digest_function: reapi_digest_function(function),
                };
                client(way).update_action_result(request).await?;
                Ok(())
            }
        }
    }
}

fn client(way: &BoxedChannel) -> ActionCacheClient<BoxedChannel> {
    ActionCacheClient::new(way.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}
