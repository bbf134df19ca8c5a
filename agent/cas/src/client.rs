//! Looking up and writing what actions gave, here or at a server.

use steading_base::now_ms;
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::reapi::action_cache_client::ActionCacheClient;
use steading_proto::v1::results_client::ResultsClient;
use steading_proto::{reapi, reapi_digest, reapi_digest_function, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tower::Service;

pub use crate::actions::FOUND_AT_ONCE;
use crate::actions::{ActionCache, ActionCacheError};
use crate::entry::ActionEntry;
use crate::failure::status_passes_soon;
use crate::hash::FUNCTION;
use crate::remote::{MESSAGE_BYTES_MAX, Way};

/// Who writes into a cache of this process, as entries have it.
const LOCAL: &str = "local";

/// Why the action cache did not answer. Never a reason to fail a job: execute.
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
    /// Whether trying again may help: the connection broke, or the server is busy.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Local(_) => false,
            Self::Remote(status) => status_passes_soon(status),
        }
    }
}

/// An action cache. Clones share it. Digests are BLAKE3.
#[derive(Clone, Debug)]
pub enum Actions {
    Local(ActionCache),
    Remote(Way),
}

impl Actions {
    /// The action cache behind this channel, or what chooses one.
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
        Self::Remote(Way::new(service))
    }

    /// That of this space. A server knows the space by the scope.
    pub fn of(&self, space: Space) -> Self {
        match self {
            Self::Local(cache) => Self::Local(cache.of(space)),
            Self::Remote(_) => self.clone(),
        }
    }

    /// What the action gave, if the scope (a REAPI instance name) knows it and every
    /// blob of it is there; and who wrote that, as far as it is told.
    ///
    /// # Errors
    ///
    /// [`ActionsError`]: treat it as a miss.
    pub async fn get_action_result(
        &self,
        scope: &str,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionsError> {
        self.get(scope, FUNCTION, action).await
    }

    /// Results of up to [`FOUND_AT_ONCE`] actions in one call. One that is not among them may be there all the same.
    ///
    /// # Errors
    ///
    /// [`ActionsError`], also from a server of an earlier version: ask for each.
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
                    Ok(response) => Ok(Some(ActionEntry::from_answer(response))),
                    Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
                    Err(status) => Err(status.into()),
                }
            }
        }
    }

    /// Remembers what the action gave. Its blobs must be durable already.
    ///
    /// # Errors
    ///
    /// [`ActionsError`]: the next one executes again, no more.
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

fn client(way: &Way) -> ActionCacheClient<Way> {
    ActionCacheClient::new(way.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}
