//! Authentication and authorization. This is the only module that derives an identity from a
//! request.
//!
//! A [`Gate`] wraps every service. The gate identifies the caller, checks the caller's role against
//! the table in `method_roles`, and stores the [`Caller`] in the request. Methods that are missing
//! from the table cannot be called.

pub(crate) mod access;
mod connections;
pub(crate) mod identity;
mod method_roles;
mod middleware;
pub(crate) mod oidc;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use steading_core::{Lease, Rejection, State};
use steading_model::{AgentId, Principal, Role};
use steading_proto::tls::CertificateInfo;
use steading_raft::ProposeError;
use tonic::{Request, Status};

pub(crate) use connections::{Connections, Redirect};
pub use method_roles::methods;
pub(crate) use middleware::{Gate, Trust, may_renew_expired};

/// Metadata key that carries the original caller of a forwarded request, as `ROLE/ID`. It is
/// trusted only from coordinators and on local connections.
pub(crate) const ON_BEHALF_OF: &str = "steading-on-behalf-of";

/// The ID of a caller on a local connection.
const LOCAL: &str = "local";

/// The authenticated sender of a request. Displayed as `ROLE/ID`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    pub(crate) id: String,
    /// The caller's certificate. `None` for local callers and forwarded requests.
    pub(crate) certified: Option<Arc<CertificateInfo>>,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.id)
    }
}

impl Caller {
    /// The caller on a local connection: a Unix socket, plaintext loopback or an in-memory stream.
    pub(crate) fn local() -> Self {
        Self { role: Role::Admin, id: LOCAL.to_owned(), certified: None }
    }

    fn certified(certified: &Arc<CertificateInfo>) -> Self {
        let id = &certified.id;
        let certified = Some(Arc::clone(certified));
        Self { role: id.role(), id: id.id().to_owned(), certified }
    }

    fn parse(text: &str) -> Option<Self> {
        let (role, id) = text.split_once('/')?;
        let role = role.parse().ok()?;
        steading_model::SpiffeId::new("cluster", role, id).ok()?;
        Some(Self { role, id: id.to_owned(), certified: None })
    }

    /// Whether the caller uses a local connection.
    pub(crate) fn is_local(&self) -> bool {
        self.role == Role::Admin && self.id == LOCAL
    }

    /// Returns the name under which the caller's actions are recorded. Clients and the local admin
    /// use their plain ID. Other callers use `ROLE:ID`, which no client name can match.
    ///
    /// # Errors
    ///
    /// UNAUTHENTICATED if the name is too long.
    pub(crate) fn principal(&self) -> Result<Principal, Status> {
        let is_own = self.role == Role::Client || self.is_local();
        let name = if is_own { self.id.clone() } else { format!("{}:{}", self.role, self.id) };
        name.parse().map_err(|_| Status::unauthenticated("the name in the certificate is too long"))
    }

    /// Splits a `ROLE:ID` principal. Returns `None` for a client's principal.
    pub(crate) fn split_principal(principal: &Principal) -> Option<(Role, &str)> {
        let (role, id) = principal.as_str().split_once(':')?;
        Some((role.parse().ok()?, id))
    }

    /// Returns the agent's name if the caller is an agent. Callers with other roles may act for any
    /// agent.
    pub(crate) fn agent(&self) -> Option<&str> {
        (self.role == Role::Agent).then_some(self.id.as_str())
    }

    /// Checks that the caller may act as the agent called `name`.
    ///
    /// # Errors
    ///
    /// PERMISSION_DENIED if the caller is a different agent.
    pub(crate) fn check_acts_as(&self, name: &str) -> Result<(), Status> {
        match self.agent() {
            Some(agent) if agent != name => Err(Status::permission_denied(format!(
                "agent `{agent}` cannot act on behalf of `{name}`"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the caller may act as the agent with this ID.
    ///
    /// # Errors
    ///
    /// PERMISSION_DENIED if the caller is a different agent. FAILED_PRECONDITION if no agent has
    /// this ID.
    pub(crate) fn check_acts_as_id(&self, state: &State, agent: AgentId) -> Result<(), Status> {
        if self.agent().is_none() {
            return Ok(());
        }
        let unknown = || Status::from(ProposeError::Rejected(Rejection::AgentUnknown));
        self.check_acts_as(&state.agent(agent).ok_or_else(unknown)?.definition.name)
    }

    /// Checks that the caller holds or held this lease. The job may have moved on to a later
    /// attempt.
    ///
    /// # Errors
    ///
    /// See `check_holds_lease`.
    pub(crate) fn check_held_lease(&self, state: &State, lease: Lease) -> Result<(), Status> {
        let number = u64::from(lease.work.attempt);
        let mut earlier = state.earlier_attempts(lease.work.job);
        match earlier.find(|(attempt, _)| *attempt == number) {
            Some((_, attempt)) if self.agent().is_some() => {
                self.check_is_holder(state, attempt.agent)
            }
            Some(_) | None => self.check_holds_lease(state, lease),
        }
    }

    /// Checks that the lease belongs to the job's latest attempt and to the caller.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if the lease is unknown or belongs to another agent. Both cases return
    /// the same error, so an agent learns nothing about other agents' jobs.
    pub(crate) fn check_holds_lease(&self, state: &State, lease: Lease) -> Result<(), Status> {
        if self.agent().is_none() {
            return Ok(());
        }
        let job = state.job(lease.work.job).filter(|job| job.attempts == lease.work.attempt);
        self.check_is_holder(state, job.and_then(|job| job.agent))
    }

    fn check_is_holder(&self, state: &State, holder: Option<AgentId>) -> Result<(), Status> {
        let own = self.agent().and_then(|name| state.agent_by_name(name));
        match own.is_some_and(|agent| Some(agent.id) == holder) {
            true => Ok(()),
            false => Err(ProposeError::Rejected(Rejection::LeaseStale).into()),
        }
    }
}

/// Returns the caller that the [`Gate`] stored in the request.
///
/// # Errors
///
/// UNAUTHENTICATED if the request did not pass through the gate.
pub(crate) fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>();
    caller.cloned().ok_or_else(|| Status::unauthenticated("the request is not authenticated"))
}

/// Returns the storage ID in the calling coordinator's certificate. Returns `None` for a local
/// caller, which has no certificate and may act as any coordinator.
///
/// # Errors
///
/// UNAUTHENTICATED if the request has no caller. PERMISSION_DENIED if the caller is not a
/// coordinator.
pub(crate) fn coordinator<T>(request: &Request<T>) -> Result<Option<String>, Status> {
    let caller = caller(request)?;
    match caller.role {
        Role::Coordinator => Ok(Some(caller.id)),
        Role::Admin if caller == Caller::local() => Ok(None),
        Role::Admin | Role::Agent | Role::Client => {
            Err(Status::permission_denied("only a coordinator can call this method"))
        }
    }
}

/// Returns the principal of the request's caller.
///
/// # Errors
///
/// UNAUTHENTICATED.
pub(crate) fn principal<T>(request: &Request<T>) -> Result<Principal, Status> {
    caller(request)?.principal()
}

/// Hashes the secret of a web session or sign-in link. The state stores only this hash.
pub(crate) fn secret_hash(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

/// Whether `name` is reserved and cannot be used to join the farm.
pub(crate) fn is_reserved(name: &str) -> bool {
    name == LOCAL
}
