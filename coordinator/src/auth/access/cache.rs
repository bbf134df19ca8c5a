//! Maps the instance name in a cache request to blobs and action results, and checks the caller's
//! access to them.
//!
//! Each project stores its blobs in a separate namespace, called a space. A project's action
//! results are divided into scopes. Every run of the project reads the trusted scope. The table
//! uses a project named `web` with ID 7.
//!
//! | Instance name | Blobs | Action results |
//! | --- | --- | --- |
//! | `web`, `@7` | The project's space | The project's trusted scope |
//! | `web/SCOPE[/TOOL]`, `@7/SCOPE[/TOOL]` | The project's space | `SCOPE`, or its `TOOL` part |
//! | `@0` | Blobs of runs that release 0.1.0 admitted | No scope that a run reads |
//!
//! Clients need the `read` permission to read, and `run` to upload blobs. An agent can access the
//! data of the runs in which it holds a lease, using the instance names that came with its job
//! offers. Before an agent executes a cached step, it takes a claim: the exclusive right to store
//! that step's result. Only the agent that holds the claim can write a result into a scope that
//! runs read.
//!
//! # Design
//!
//! - The cache services get a project's blob space only from this module. Projects share no space,
//!   so a third-party action is fetched once for each project.
//! - With `--own-results shared`, a regular run may claim a hermetic step in the trusted scope and
//!   write the result there. The agent must request the trusted scope in its claim. The coordinator
//!   checks that the run is eligible when the claim is made, and checks the action's `isolation`
//!   and `network` properties when the result arrives.
//! - The coordinator cannot verify that such a result is correct, or that the step received no
//!   secret. It trusts the agent, which is why untrusted jobs run on separate agents.
//! - Sharing is off by default, because cache keys cover only the order of file modification times.
//!   A branch could therefore craft a stale `make` output for a trusted build.
//! - A coordinator catches up with the leader (a read barrier) before it accepts a result or denies
//!   access. It allows blob reads based on its local state alone, so a lagging coordinator still
//!   honors a revoked permission until it catches up.
//! - When a lease ends, the agent loses the claims and the access that came with the lease. The
//!   agent can then no longer store the step's result.
//! - A compromised agent can reach the blobs of the projects in which it holds a lease. It can
//!   write only to the scopes of the runs in which it holds a lease.
//! - Agents reuse an action result for at most ten seconds before they ask a coordinator again. A
//!   quarantine of cache entries therefore takes effect without any agent being notified.
//! - A project from release 0.1.0 may be named `@7`. Its runs use the `@0` space and make their
//!   claims in the scope `@0`, so they cannot be mistaken for runs of project 7.

use std::sync::Arc;

use steading_cas::ActionEntry;
use steading_cas::server::{Access, BlobOperation, Scope, WritePermit};
use steading_core::{ANY, NewRun, State};
use steading_model::{Digest, ProjectName, Right, Role, RunId, Space, Timestamp};
use steading_raft::Replica;
use tonic::{Extensions, Status};

use super::tool_scopes::{self, JobInstance, OWN, TRUSTED};
use super::{may_read, permit, rights};
use crate::auth::Caller;
use crate::runs::intake::documents::Documents;

/// Authorizes cache requests against this replica's state.
#[derive(Debug)]
pub(crate) struct CacheAccess(pub(crate) Replica, pub(crate) Arc<Documents>);

#[tonic::async_trait]
impl Access for CacheAccess {
    async fn space(
        &self,
        sender: &Extensions,
        instance: &str,
        operation: BlobOperation,
    ) -> Result<Space, Status> {
        let caller = caller(sender)?;
        require_project(instance)?;
        self.decide(|state| space(state, caller, instance, operation)).await
    }

    async fn read_scopes(&self, sender: &Extensions, instance: &str) -> Result<Vec<Scope>, Status> {
        let caller = caller(sender)?;
        require_project(instance)?;
        if let Some(of) = JobInstance::parse(instance) {
            return Ok(self.job_tool_scopes(caller, of).await?.0);
        }
        let scope = self.decide(|state| reads(state, caller, instance)).await?;
        Ok(match split_tool_scope(&scope) {
            Some((OWN, tool)) => vec![
                tool_scopes::own(scope.space, caller, tool),
                tool_scopes::scope(scope.space, TRUSTED, tool),
            ],
            _ => vec![scope],
        })
    }

    async fn authorize_write(
        &self,
        sender: &Extensions,
        instance: &str,
        action: &Digest,
    ) -> Result<WritePermit, Status> {
        let caller = caller(sender)?;
        require_project(instance)?;
        if let Some(of) = JobInstance::parse(instance) {
            let (scopes, agent, run) = self.job_tool_scopes(caller, of).await?;
            check_quarantine(&self.0.view(), &agent)?;
            let unknown = || {
                Status::permission_denied(
                    "cannot write to the cache: the forge has not identified this job",
                )
            };
            let scope = scopes.into_iter().next().ok_or_else(unknown)?;
            return Ok(WritePermit::for_tool(scope, format!("{}/{agent}", Role::Agent), Some(run)));
        }
        if caller.role == Role::Client {
            return self.decide(|state| writes_for_tool(state, caller, instance)).await;
        }
        writes(&*self.current().await?, caller, instance, action)
    }

    fn trusts(&self, entry: &ActionEntry) -> bool {
        let written = Timestamp::from_ms(entry.written_ms);
        let agent = entry.writer.strip_prefix("agent/");
        let state = self.0.view();
        // Treat entries written by a deleted run as cache misses, because a hit would replay that
        // run's log.
        agent.is_none_or(|agent| !state.is_quarantined(agent, written))
            && entry.run.is_none_or(|run| state.deletion(run).is_none())
    }
}

impl CacheAccess {
    /// Returns the cache scopes for a build tool that runs in a job, with the job's agent and run.
    async fn job_tool_scopes(
        &self,
        caller: &Caller,
        of: JobInstance<'_>,
    ) -> Result<(Vec<Scope>, String, RunId), Status> {
        let mut state = self.0.view();
        let is_job_identified =
            |run: RunId| state.ephemeral_runner(run).is_none_or(|hire| hire.job.is_some());
        if !of.leased_by(&state, caller).is_some_and(|(run, _)| is_job_identified(run.id)) {
            state = self.current().await?;
        }
        let (run, agent) = of.leased_by(&state, caller).ok_or_else(not_found)?;
        Ok((of.scopes(&state, run, &self.1).await?, agent.to_owned(), run.id))
    }

    /// Evaluates `by` on the local state. If access is denied, catches up with the leader and
    /// evaluates it again, so that replication lag never causes a denial.
    async fn decide<T>(&self, by: impl Fn(&State) -> Result<T, Status>) -> Result<T, Status> {
        if let Ok(granted) = by(&self.0.view()) {
            return Ok(granted);
        }
        by(&*self.current().await?)
    }

    async fn current(&self) -> Result<Arc<State>, Status> {
        self.0.read_barrier_anywhere().await.map_err(|error| {
            Status::unavailable(format!(
                "cannot check permissions because no leader is available: {error}"
            ))
        })?;
        Ok(self.0.view())
    }
}

/// Returns the scope name under which `run` claims an action whose result belongs in the scope
/// `wanted`. An empty `wanted` means the run's own scope. Returns `None` if the run may not write
/// to `wanted`.
pub(crate) fn claim_scope(state: &State, run: &NewRun, wanted: &str) -> Option<ProjectName> {
    let own = run.scope();
    if wanted.is_empty() || wanted == own.as_str() {
        let is_alike = run.tenancy.is_none() && own.is_scope();
        return Some(if is_alike { undivided_scope() } else { own });
    }
    let trusted = run.tenancy.as_ref().filter(|_| state.shares_hermetic(run))?.trusted_scope();
    (wanted == trusted.as_str()).then_some(trusted)
}

/// Refuses an empty instance name, which the clients of release 0.1.0 send.
fn require_project(instance: &str) -> Result<(), Status> {
    if instance.is_empty() {
        return Err(Status::failed_precondition(
            "`stead` 0.1.0 is too old for this farm, so upgrade it; other clients must set the \
             instance name to a project",
        ));
    }
    Ok(())
}

fn space(
    state: &State,
    caller: &Caller,
    instance: &str,
    operation: BlobOperation,
) -> Result<Space, Status> {
    if caller.agent().is_some() {
        let named = numbered_instance(instance).map(|(space, _)| space);
        let is_leased = |space: &Space| leased(state, caller).any(|run| run.space() == *space);
        return named.filter(is_leased).ok_or_else(not_found);
    }
    let right = if operation == BlobOperation::Write { Right::Run } else { Right::Read };
    Ok(resolve_instance(state, caller, instance, right)?.space)
}

fn reads(state: &State, caller: &Caller, instance: &str) -> Result<Scope, Status> {
    let scope = |space| Scope { space, name: instance.to_owned() };
    let numbered_instance = numbered_instance(instance);
    if caller.agent().is_some() {
        let reads = |run: &&NewRun| {
            let mut scopes = run.tenancy.iter().map(|it| it.trusted_scope()).chain([run.scope()]);
            scopes.any(|scope| scope.as_str() == instance)
        };
        // A legacy run, from before projects existed, may use the same scope name as a project.
        // `max` prefers the project's namespace, because the legacy namespace has ID 0.
        let space = leased(state, caller).filter(reads).map(NewRun::space).max();
        return space.map(scope).ok_or_else(not_found);
    }
    // An agent on the coordinator's machine has no certificate and calls as the local admin. Let
    // the local admin use the legacy namespace for leased runs from before projects existed.
    let is_old = |run: &NewRun| run.tenancy.is_none() && run.request.project.as_str() == instance;
    if numbered_instance.is_none() && caller.is_local() && leased(state, caller).any(is_old) {
        return Ok(scope(Space::UNDIVIDED));
    }
    resolve_instance(state, caller, instance, Right::Read)
}

fn writes(
    state: &State,
    caller: &Caller,
    instance: &str,
    action: &Digest,
) -> Result<WritePermit, Status> {
    let claimed = |name: ProjectName| {
        let job = state.leased_job(state.claim(&name, action)?.holder)?;
        let (run, agent) = (state.run(job.run)?, &state.agent(job.agent?)?.definition.name);
        let is_its = claim_scope(state, &run.definition, instance) == Some(name);
        (is_its && caller.check_acts_as(agent).is_ok()).then_some((run, agent))
    };
    let names = instance.parse().into_iter().flat_map(|name| [name, undivided_scope()]);
    if let Some((run, agent)) = names.filter_map(claimed).next() {
        check_quarantine(state, agent)?;
        return Ok(WritePermit {
            scope: Scope { space: run.definition.space(), name: instance.to_owned() },
            writer: format!("{}/{agent}", Role::Agent),
            run: Some(run.id),
            hermetic_only: run.definition.scope().as_str() != instance,
            is_cached_step: true,
        });
    }
    match caller.role {
        Role::Admin => writes_for_tool(state, caller, instance),
        Role::Agent | Role::Client | Role::Coordinator => Err(not_claimed()),
    }
}

/// Authorizes a build tool to write an action result. Build tools write to separate scopes that
/// cached steps never read.
fn writes_for_tool(state: &State, caller: &Caller, instance: &str) -> Result<WritePermit, Status> {
    let scope = resolve_instance(state, caller, instance, Right::Run)?;
    let vouches = || {
        let project = state.projects().find(|it| scope.space == it.id.into());
        project.and_then(|it| rights(state, caller, it.name.as_str())).is_some_and(|it| it.vouch)
    };
    let scope = match split_tool_scope(&scope) {
        Some((OWN, tool)) => tool_scopes::own(scope.space, caller, tool),
        Some(_) if caller.role == Role::Admin => scope,
        Some((TRUSTED, _)) if vouches() => scope,
        Some((TRUSTED, _)) => {
            return Err(Status::permission_denied(format!(
                "writing to the trusted cache requires the `vouch` permission: ask a project \
                 manager to run `stead grant add {} run --vouch --project NAME`",
                caller.id
            )));
        }
        Some(_) | None => return Err(not_claimed()),
    };
    Ok(WritePermit::for_tool(scope, caller.to_string(), None))
}

/// Splits a build tool's scope into the parent scope within the project and the tool name.
fn split_tool_scope(scope: &Scope) -> Option<(&str, &str)> {
    scope.space.project().and_then(|_| tool_scopes::split(numbered_instance(&scope.name)?.1))
}

fn not_claimed() -> Status {
    Status::permission_denied(
        "cannot store the action result: you do not hold the claim on this action in this \
         scope; build tools must use the instance name `PROJECT/own/TOOL`",
    )
}

/// # Errors
///
/// PERMISSION_DENIED if the agent is quarantined.
pub(crate) fn check_quarantine(state: &State, agent: &str) -> Result<(), Status> {
    match state.quarantine(agent) {
        None => Ok(()),
        Some(_) => Err(Status::permission_denied(format!(
            "agent `{agent}` is quarantined and cannot write to the cache: see `stead cache \
             quarantine`"
        ))),
    }
}

/// Resolves an instance name for a caller that is not an agent. Legacy project names may contain
/// `/`, so the longest matching project name that the caller may read is used.
fn resolve_instance(
    state: &State,
    caller: &Caller,
    instance: &str,
    right: Right,
) -> Result<Scope, Status> {
    let scope = |space: Space, below: &str| match below {
        "" | TRUSTED => Scope { space, name: space.to_string() },
        below => Scope { space, name: format!("{space}/{below}") },
    };
    let is_seen = |name: &ProjectName| may_read(state, caller, name.as_str());
    let (project, below) = match numbered_instance(instance) {
        Some((space, below)) if matches!(caller.role, Role::Admin | Role::Coordinator) => {
            return Ok(scope(space, below));
        }
        Some((Space::UNDIVIDED, below)) => {
            let has = may_use_legacy_space(state, caller, right);
            return has.then(|| scope(Space::UNDIVIDED, below)).ok_or_else(not_found);
        }
        Some((space, below)) => {
            // Scan all projects, so that timing does not reveal whether the project exists.
            let its = state.projects().filter(|it| space == it.id.into() && !it.removed).last();
            let is_seen = may_read(state, caller, its.map_or(ANY, |it| it.name.as_str()));
            its.filter(|_| is_seen).map(|project| (project, below))
        }
        None => {
            let parts = instance.rmatch_indices('/');
            let parts = parts.map(|(at, _)| (&instance[..at], &instance[at + 1..]));
            [(instance, "")].into_iter().chain(parts).find_map(|(name, below)| {
                Some((state.project(&name.parse().ok().filter(is_seen)?)?, below))
            })
        }
    }
    .ok_or_else(not_found)?;
    if caller.role != Role::Coordinator {
        permit(state, caller, &project.name, right)?;
    }
    Ok(scope(project.id.into(), below))
}

/// Whether the caller has `right` on the legacy shared namespace, which holds all blobs stored
/// before projects existed. Coordinators and callers with `right` in all projects do. A caller who
/// may read a retained legacy run also has read access.
fn may_use_legacy_space(state: &State, caller: &Caller, right: Right) -> bool {
    let old = state.runs_newest_first().filter(|run| run.definition.tenancy.is_none());
    let mut projects = old.map(|run| run.definition.request.project.as_str());
    caller.role == Role::Coordinator
        || rights(state, caller, ANY).is_some_and(|it| it.right >= right)
        || right == Right::Read && projects.any(|project| may_read(state, caller, project))
}

/// Returns the runs in which the calling agent holds a lease. For other callers, returns the runs
/// in which any agent holds a lease.
fn leased<'a>(state: &'a State, caller: &Caller) -> impl Iterator<Item = &'a NewRun> + use<'a> {
    let own = caller.agent().and_then(|name| state.agent_by_name(name));
    let own = own.into_iter().flat_map(|agent| state.leases_of(agent.id));
    let all = caller.agent().is_none().then(|| state.leased()).into_iter().flatten();
    own.chain(all).filter_map(|job| state.run(job.run)).map(|run| &*run.definition)
}

/// Parses an instance name such as `@7/SCOPE` into the cache namespace and the remainder.
fn numbered_instance(instance: &str) -> Option<(Space, &str)> {
    let (first, below) = instance.split_once('/').unwrap_or((instance, ""));
    Some((Space::parse(first)?, below))
}

/// The scope `@0`, which belongs to no project.
fn undivided_scope() -> ProjectName {
    ProjectName::scope(steading_model::ProjectId::default(), None)
}

fn caller(sender: &Extensions) -> Result<&Caller, Status> {
    sender.get().ok_or_else(|| Status::unauthenticated("the request is not authenticated"))
}

/// The error is the same for every instance name, so it does not reveal whether a project exists.
fn not_found() -> Status {
    Status::not_found(
        "the instance name does not match a project that you can read: run `stead project list` \
         to see your projects; an agent can read only the projects of its jobs",
    )
}
