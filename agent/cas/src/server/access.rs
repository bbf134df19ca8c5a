//! Authorization for the cache services. An [`Access`] policy maps a caller and an instance name to
//! cache namespaces and scopes. The services reach blobs and results only through this module.

use std::fmt;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesOrdered;
use steading_model::{Digest, DigestFunction, RunId, Space};
use tonic::{Extensions, Status};

use crate::entry::ActionEntry;
use crate::front::Front;

/// Maximum length of an instance name.
const INSTANCE_BYTES_MAX: usize = 1024;

/// The authorization policy of the cache services. In each method, `sender` is the request's
/// extensions, and an error is returned to the client.
#[tonic::async_trait]
pub trait Access: fmt::Debug + Send + Sync {
    /// Returns the cache namespaces that a blob request applies to.
    ///
    /// There is normally one namespace. A request from an older client that names no namespace may
    /// map to several. Writes then go to all of them, and reads search all of them.
    async fn spaces(
        &self,
        sender: &Extensions,
        instance: &str,
        wish: Wish,
    ) -> Result<Vec<Space>, Status>;

    /// Returns the scopes to search for an action result, in order of precedence.
    async fn reads(&self, sender: &Extensions, instance: &str) -> Result<Vec<Scope>, Status>;

    /// Authorizes writing the result of `action`. Returns the scope to write to and the identity to
    /// record.
    async fn writes(
        &self,
        sender: &Extensions,
        instance: &str,
        action: &Digest,
    ) -> Result<Writing, Status>;

    /// Whether a stored entry may be returned as a hit.
    fn believes(&self, entry: &ActionEntry) -> bool;
}

/// The operation that a request performs on blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    Read,
    /// Checks which blobs are missing, before an upload.
    Ask,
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
pub struct Writing {
    pub scope: Scope,
    /// The writer's identity, as `ROLE/ID`.
    pub writer: String,
    pub run: Option<RunId>,
    /// Allows the write only if the action declares the enforced sandbox and no network access.
    pub hermetic_only: bool,
    /// Whether the result belongs to a cached step, whose action digest refers to an `Action`
    /// message. The server never parses the action of a build tool's entry.
    pub is_of_step: bool,
}

impl Writing {
    /// Creates a permit for a build tool's cache entry.
    pub const fn of_tool(scope: Scope, writer: String, run: Option<RunId>) -> Self {
        Self { scope, writer, run, hermetic_only: false, is_of_step: false }
    }
}

/// A tiered store that can be reached only through an [`Access`] check.
#[derive(Clone, Debug)]
pub(super) struct Guarded {
    front: Front,
    pub(super) access: Arc<dyn Access>,
}

/// The store handles for the namespaces that a request may access. There is always at least one.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) first: Front,
    pub(super) others: Vec<Front>,
}

impl Guarded {
    pub(super) fn new(front: Front, access: Arc<dyn Access>) -> Self {
        Self { front, access }
    }

    pub(super) async fn blobs(
        &self,
        sender: &Extensions,
        instance: &str,
        wish: Wish,
    ) -> Result<Opened, Status> {
        let spaces = self.access.spaces(sender, checked(instance)?, wish).await?;
        let mut fronts = spaces.into_iter().map(|space| self.front.of(space));
        let first = fronts
            .next()
            .ok_or_else(|| Status::internal("the access check returned no cache namespace"))?;
        Ok(Opened { first, others: fronts.collect() })
    }

    /// Looks up an action's result in the caller's readable scopes. Also returns the store handle
    /// that has the result's blobs.
    pub(super) async fn result(
        &self,
        sender: &Extensions,
        instance: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<(Front, ActionEntry)>, Status> {
        let look = |scope: Scope| async move {
            let front = self.results(&scope);
            let entry = front.action(&scope.name, function, action).await?;
            Ok::<_, Status>(entry.filter(|it| self.access.believes(it)).map(|it| (front, it)))
        };
        // Query all scopes concurrently, because most lookups miss or hit only in the last scope.
        let scopes = self.access.reads(sender, checked(instance)?).await?;
        let mut looks: FuturesOrdered<_> = scopes.into_iter().map(look).collect();
        while let Some(found) = looks.try_next().await? {
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    pub(super) fn results(&self, scope: &Scope) -> Front {
        self.front.of(scope.space)
    }
}

impl Opened {
    pub(super) fn all(&self) -> impl Iterator<Item = &Front> {
        [&self.first].into_iter().chain(&self.others)
    }

    /// Selects the namespace from which to read a blob.
    pub(super) async fn holder(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<&Front, Status> {
        for front in &self.others {
            if front.missing(function, vec![digest]).await?.is_empty() {
                return Ok(front);
            }
        }
        Ok(&self.first)
    }

    /// Copies a blob from the first namespace to the others and publishes it. Returns whether the
    /// blob is durable.
    pub(super) async fn hold(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<bool, Status> {
        for front in &self.others {
            front.copy_from(self.first.space(), function, vec![digest]).await?;
        }
        Ok(self.first.publish(function, vec![digest]).await?.is_empty())
    }
}

pub(super) fn checked(instance: &str) -> Result<&str, Status> {
    if instance.len() > INSTANCE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the instance name is too long: {} bytes, the limit is {INSTANCE_BYTES_MAX}",
            instance.len()
        )));
    }
    Ok(instance)
}
