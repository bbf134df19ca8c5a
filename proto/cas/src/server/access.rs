//! Authorization for the cache services. An [`Access`] policy maps a caller and an instance name to
//! cache namespaces and scopes. The services reach blobs and results only through this module.

use std::fmt;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesOrdered;
use steading_model::{Digest, DigestFunction, RunId, Space};
use tonic::{Extensions, Status};

use crate::action_entry::ActionEntry;
use crate::tiered_store::TieredStore;

/// Maximum length of an instance name.
const INSTANCE_BYTES_MAX: usize = 1024;

/// The authorization policy of the cache services. In each method, `sender` is the request's
/// extensions, and an error is returned to the client.
#[tonic::async_trait]
pub trait Access: fmt::Debug + Send + Sync {
    /// Returns the cache namespace that a blob request applies to.
    async fn space(
        &self,
        sender: &Extensions,
        instance: &str,
        operation: BlobOperation,
    ) -> Result<Space, Status>;

    /// Returns the scopes to search for an action result, in order of precedence.
    async fn read_scopes(&self, sender: &Extensions, instance: &str) -> Result<Vec<Scope>, Status>;

    /// Authorizes writing the result of `action`. Returns the scope to write to and the identity to
    /// record.
    async fn authorize_write(
        &self,
        sender: &Extensions,
        instance: &str,
        action: &Digest,
    ) -> Result<WritePermit, Status>;

    /// Whether a stored entry may be returned as a hit.
    fn trusts(&self, entry: &ActionEntry) -> bool;
}

/// The operation that a request performs on blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobOperation {
    /// Includes checking which blobs are missing.
    Read,
    Write,
}

/// A partition of the action cache, whose results are trusted by the same set of runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    pub space: Space,
    pub name: String,
}

/// Permission to write the result of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePermit {
    pub scope: Scope,
    /// The writer's identity, as `ROLE/ID`.
    pub writer: String,
    pub run: Option<RunId>,
    /// Allows the write only if the action declares the enforced sandbox and no network access.
    pub hermetic_only: bool,
    /// Whether the result belongs to a cached workflow step, whose action digest refers to a valid
    /// `Action` message. If false, the result is a build tool's cache entry, and the server does
    /// not parse the action.
    pub is_cached_step: bool,
}

impl WritePermit {
    /// Creates a permit for a build tool's cache entry.
    pub const fn for_tool(scope: Scope, writer: String, run: Option<RunId>) -> Self {
        Self { scope, writer, run, hermetic_only: false, is_cached_step: false }
    }
}

/// A tiered store that can be reached only through an [`Access`] check.
#[derive(Clone, Debug)]
pub(super) struct GuardedStore {
    tiered: TieredStore,
    pub(super) access: Arc<dyn Access>,
}

impl GuardedStore {
    pub(super) fn new(front: TieredStore, access: Arc<dyn Access>) -> Self {
        Self { tiered: front, access }
    }

    pub(super) async fn authorize_blobs(
        &self,
        sender: &Extensions,
        instance: &str,
        operation: BlobOperation,
    ) -> Result<TieredStore, Status> {
        let space = self.access.space(sender, checked_instance(instance)?, operation).await?;
        Ok(self.tiered.for_space(space))
    }

    /// Looks up an action's result in the caller's readable scopes. Also returns the store handle
    /// that has the result's blobs.
    pub(super) async fn find_result(
        &self,
        sender: &Extensions,
        instance: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<(TieredStore, ActionEntry)>, Status> {
        let look = |scope: Scope| async move {
            let front = self.store_for_scope(&scope);
            let entry = front.get_action(&scope.name, function, action).await?;
            Ok::<_, Status>(entry.filter(|it| self.access.trusts(it)).map(|it| (front, it)))
        };
        // Query all scopes concurrently, because most lookups miss or hit only in the last scope.
        let scopes = self.access.read_scopes(sender, checked_instance(instance)?).await?;
        let mut looks: FuturesOrdered<_> = scopes.into_iter().map(look).collect();
        while let Some(found) = looks.try_next().await? {
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    pub(super) fn store_for_scope(&self, scope: &Scope) -> TieredStore {
        self.tiered.for_space(scope.space)
    }
}

pub(super) fn checked_instance(instance: &str) -> Result<&str, Status> {
    if instance.len() > INSTANCE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the instance name is too long: {} bytes, the limit is {INSTANCE_BYTES_MAX}",
            instance.len()
        )));
    }
    Ok(instance)
}
