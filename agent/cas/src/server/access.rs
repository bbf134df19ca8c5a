//! What an instance name opens for who says it. The services ask, and know no other way to a blob.

use std::fmt;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesOrdered;
use steading_model::{Digest, DigestFunction, RunId, Space};
use tonic::{Extensions, Status};

use crate::entry::ActionEntry;
use crate::front::Front;

/// Longest instance name, bytes.
const INSTANCE_BYTES_MAX: usize = 1024;

/// Knows who may do what. `sender`: the extensions of the request. Errors are for the caller to hear.
#[tonic::async_trait]
pub trait Access: fmt::Debug + Send + Sync {
    /// Where the blobs are that are meant: one space; several where a program of an earlier version
    /// does not say which. Then what is written goes to each, and what any has is read.
    async fn spaces(
        &self,
        sender: &Extensions,
        instance: &str,
        wish: Wish,
    ) -> Result<Vec<Space>, Status>;

    /// Where the results are that are asked for: the first of these that has one counts.
    async fn reads(&self, sender: &Extensions, instance: &str) -> Result<Vec<Scope>, Status>;

    /// Where what this action gave is written, and in whose name.
    async fn writes(
        &self,
        sender: &Extensions,
        instance: &str,
        action: &Digest,
    ) -> Result<Writing, Status>;

    /// Whether an entry that is there is a hit.
    fn believes(&self, entry: &ActionEntry) -> bool;
}

/// What is to be done with blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    Read,
    /// To hear whether they have to be written.
    Ask,
    Write,
}

/// Results of actions that the same runs believe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    pub space: Space,
    pub name: String,
}

/// The right to say what one action gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writing {
    pub scope: Scope,
    /// `ROLE/ID`.
    pub writer: String,
    pub run: Option<RunId>,
    /// Only if the action is one that is executed in the enforced sandbox, without a network.
    pub hermetic_only: bool,
    /// Of a cached step, whose action is an `Action`. What tools name so is never looked into.
    pub is_of_step: bool,
}

impl Writing {
    /// The right to write a tool's entry.
    pub const fn of_tool(scope: Scope, writer: String, run: Option<RunId>) -> Self {
        Self { scope, writer, run, hermetic_only: false, is_of_step: false }
    }
}

/// The store, behind who knows the rights.
#[derive(Clone, Debug)]
pub(super) struct Guarded {
    front: Front,
    pub(super) access: Arc<dyn Access>,
}

/// The spaces that a request is about; never none.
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

    /// What the action gave, and where its blobs are.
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
        // All at once: most that is asked for is in none, or in the last.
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

    /// The one to read this blob from.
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

    /// Whether the blob is durable in all of them, once those that lack it have the first one's.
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
