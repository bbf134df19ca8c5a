//! The `Projects` gRPC service: projects, grants, secrets and variables.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_core::{
    ANY, NewValue, PROJECT_DEFAULT, Project, ProjectChange, Proposal, Rights, State, ValueKind,
};
use steading_model::limits::VALUE_BYTES_MAX;
use steading_model::{ProjectName, Right, Role};
use steading_proto::v1;
use steading_proto::v1::projects_server::Projects;
use steading_raft::{ProposeError, Replica};
use tonic::{Request, Response, Status};

use super::RpcResult;
use crate::auth::access::{self, Permit};
use crate::auth::{self, Caller};
use crate::runs::intake::documents::Documents;
use crate::runs::intake::submission::is_entry_name;
use crate::util::rpc::{internal, invalid};

/// Projects per page. Each project can take up to 13 KiB.
const PAGE_SIZE: usize = 200;
/// Maximum number of lost permissions listed in a `SetGrant` response.
const LOST_PERMISSIONS_MAX: usize = 1_000;

#[derive(Clone, Debug)]
pub(crate) struct ProjectsService {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
}

impl Projects for ProjectsService {
    async fn open_project(
        &self,
        request: Request<v1::OpenProjectRequest>,
    ) -> RpcResult<v1::Project> {
        let (caller, _) = self.current(&request).await?;
        let permit = access::open(&self.replica, &caller, &name(&request.get_ref().name)?).await?;
        Ok(Response::new(project(&self.replica.view(), permit.project(), permit.rights())))
    }

    async fn list_projects(
        &self,
        request: Request<v1::ListProjectsRequest>,
    ) -> RpcResult<v1::ListProjectsResponse> {
        let (caller, state) = self.current(&request).await?;
        let v1::ListProjectsRequest { name: one, page_token } = request.into_inner();
        if !one.is_empty() {
            let permit = access::permit(&state, &caller, &name(&one)?, Right::Read)?;
            let projects = vec![project(&state, permit.project(), permit.rights())];
            return Ok(Response::new(v1::ListProjectsResponse { projects, ..Default::default() }));
        }
        let rows = state.projects().filter(|it| it.name.as_str() > page_token.as_str());
        let rows = rows.filter(|it| !it.removed || caller.role == Role::Admin);
        let seen = rows.filter_map(|it| {
            Some(project(&state, it, access::rights(&state, &caller, it.name.as_str())?))
        });
        let projects: Vec<v1::Project> = seen.take(PAGE_SIZE).collect();
        let last = projects.get(PAGE_SIZE - 1).map(|it| it.name.clone());
        Ok(Response::new(v1::ListProjectsResponse {
            projects,
            next_page_token: last.unwrap_or_default(),
        }))
    }

    async fn change_project(
        &self,
        request: Request<v1::ChangeProjectRequest>,
    ) -> RpcResult<v1::Project> {
        let (caller, state) = self.current(&request).await?;
        let request = request.into_inner();
        let permit = access::permit(&state, &caller, &name(&request.name)?, Right::Manage)?;
        let change = change(request)?;
        let ProjectChange { trusted_refs, forks_off, isolates_regular_runs: own_apart, .. } =
            change.clone();
        if change
            != (ProjectChange {
                trusted_refs,
                forks_off,
                isolates_regular_runs: own_apart,
                ..Default::default()
            })
            && caller.role != Role::Admin
        {
            return Err(Status::permission_denied(
                "only an admin can change a project's repositories and limits, because they \
                 affect other projects",
            ));
        }
        tracing::info!(%caller, project = %permit.name(), ?change, "project.change");
        let key = permit.project().key();
        self.replica
            .propose(Proposal::ChangeProject { project: key, change, by: permit.principal()? })
            .await?;
        let state = self.replica.view();
        let row = state.project(permit.name()).unwrap_or(permit.project());
        Ok(Response::new(project(&state, row, permit.rights())))
    }

    async fn remove_project(
        &self,
        request: Request<v1::RemoveProjectRequest>,
    ) -> RpcResult<v1::RemoveProjectResponse> {
        let (caller, state) = self.current(&request).await?;
        let permit =
            access::permit(&state, &caller, &name(&request.get_ref().name)?, Right::Manage)?;
        tracing::info!(%caller, project = %permit.name(), "project.remove");
        self.replica.propose(Proposal::RemoveProject { project: permit.project().key() }).await?;
        Ok(Response::new(v1::RemoveProjectResponse {}))
    }

    async fn list_grants(
        &self,
        request: Request<v1::ListGrantsRequest>,
    ) -> RpcResult<v1::ListGrantsResponse> {
        let (caller, state) = self.current(&request).await?;
        let one = request.into_inner().project;
        if !matches!(one.as_str(), "" | ANY) {
            access::permit(&state, &caller, &name(&one)?, Right::Read)?;
        }
        let wanted =
            state.grants().filter(|((_, of), _)| one.is_empty() || *of == one || of == ANY);
        let seen = wanted.filter(|((client, of), _)| {
            client == ANY || *client == caller.id || manages(&state, &caller, of)
        });
        let grants = seen.map(|((client, project), grant)| v1::Grant {
            client: client.clone(),
            project: project.clone(),
            right: v1::Right::from(grant.rights.right).into(),
            vouch: grant.rights.vouch,
            by: grant.by.to_string(),
            at_ms: grant.at.as_ms(),
        });
        Ok(Response::new(v1::ListGrantsResponse { grants: grants.collect() }))
    }

    async fn set_grant(
        &self,
        request: Request<v1::SetGrantRequest>,
    ) -> RpcResult<v1::SetGrantResponse> {
        let (caller, mut state) = self.current(&request).await?;
        let request = request.into_inner();
        let rights = request.right().to_model().map(|right| Rights { right, vouch: request.vouch });
        if rights.is_none() && request.right != 0 {
            return Err(Status::invalid_argument(
                "`right` has a value that this coordinator version does not support",
            ));
        }
        let v1::SetGrantRequest { client, project: of, dry_run, .. } = request;
        if of == PROJECT_DEFAULT && state.is_open() && manages(&state, &caller, ANY) {
            // A new farm starts with a grant for the default project, but that project exists only
            // after its first run. Create the project now, so that the grant can be changed.
            access::open(&self.replica, &caller, &name(&of)?).await?;
            state = self.replica.view();
        }
        let project = match of.as_str() {
            ANY if manages(&state, &caller, ANY) => None,
            ANY => {
                return Err(Status::permission_denied(
                    "only an admin can change grants that apply to all projects",
                ));
            }
            one => {
                Some(access::permit(&state, &caller, &name(one)?, Right::Manage)?.project().key())
            }
        };
        let existed = state.grant_of(&client, &of).is_some()
            || client == ANY && of == ANY && state.has_initial_default_grant();
        let name_is_new = client != ANY
            && !auth::is_reserved(&client)
            && state.issuers().all(|(_, issuer)| issuer.client != client)
            && state.member(Role::Client, &client).is_none();
        if rights.is_some()
            && name_is_new
            && !state.has_grant(&client)
            && caller.role != Role::Admin
        {
            // A grant reserves its user name: nobody can then join under the name with an ordinary
            // token, not even the intended user.
            return Err(Status::permission_denied(
                "no user has joined under this name: have the user join first, or ask an admin \
                 to add the grant",
            ));
        }
        let by = caller.principal()?;
        let proposal = Proposal::SetGrant { client: client.clone(), project, rights, by };
        let mut after = State::clone(&state);
        after.apply(state.now(), proposal.clone()).map_err(ProposeError::Rejected)?;
        let lost_permissions = lost_permissions(&state, &after, &of);
        if !dry_run {
            tracing::info!(%caller, client, project = of, ?rights, "grant.set");
            self.replica.propose(proposal).await?;
        }
        Ok(Response::new(v1::SetGrantResponse { losses: lost_permissions, existed, name_is_new }))
    }

    async fn list_values(
        &self,
        request: Request<v1::ListValuesRequest>,
    ) -> RpcResult<v1::ListValuesResponse> {
        let (caller, state) = self.current(&request).await?;
        let request = request.into_inner();
        let permit = access::permit(&state, &caller, &name(&request.project)?, Right::Run)?;
        let kind = kind(request.kind())?;
        if !request.environment.is_empty() {
            check_environment(&state, permit.project(), &request.environment)?;
        }
        let is_lost = self.documents.sealer().lost_values();
        let values = state.values_of(permit.project().id, &request.environment, kind).map(
            |(name, value)| v1::ValueInfo {
                name: name.to_owned(),
                value: match kind {
                    ValueKind::Secret => String::new(),
                    ValueKind::Variable => String::from_utf8_lossy(&value.definition.bytes).into(),
                },
                trusted_only: value.definition.trusted_only,
                repeatable: value.definition.repeatable,
                by: value.by.to_string(),
                at_ms: value.at.as_ms(),
                lost: kind == ValueKind::Secret && is_lost(&value.definition.bytes),
            },
        );
        let environments = state
            .all_values(permit.project().id, kind)
            .filter_map(|(name, _)| Some(name.rsplit_once('/')?.0.to_ascii_lowercase()))
            .filter(|it| !it.eq_ignore_ascii_case(&request.environment));
        let environments = Vec::from_iter(BTreeSet::from_iter(environments));
        Ok(Response::new(v1::ListValuesResponse { values: values.collect(), environments }))
    }

    async fn set_value(
        &self,
        request: Request<v1::SetValueRequest>,
    ) -> RpcResult<v1::SetValueResponse> {
        let (caller, state) = self.current(&request).await?;
        let request = request.into_inner();
        let (of, kind) = (name(&request.project)?, kind(request.kind())?);
        let project_is_new = state.project(&of).is_none();
        // A name of the form `ENVIRONMENT/NAME` needs an existing environment, so setting it never
        // creates the project.
        let may_be_first = request.value.is_some() && !request.name.contains('/');
        if may_be_first && state.is_open() && manages(&state, &caller, ANY) {
            // On a farm that still lets every client run workflows, the first secret may be set
            // before the first run, so create the project. Other farms do not create it: when a
            // leaked secret is being replaced, a mistyped project name would silently leave the old
            // value in use.
            access::open(&self.replica, &caller, &of).await?;
        }
        let state = self.replica.view();
        let permit = access::permit(&state, &caller, &of, Right::Manage)?;
        let (project, name) = (permit.project().key(), request.name.to_ascii_uppercase());
        let (environment, own) = name.rsplit_once('/').unwrap_or(("", &name));
        if name != own {
            check_environment(&state, permit.project(), environment)?;
        }
        let rules = state.environment(project.id, &environment.to_ascii_lowercase());
        let open_to_all = state.rights(ANY, of.as_str()).is_some_and(|it| it.right >= Right::Run)
            && rules.is_none_or(|it| it.policy.accepts_any_run());
        let before =
            state.values_of(project.id, environment, kind).find(|(known, _)| *known == own);
        // Inherit `trusted_only`, so that forgetting the option when replacing a secret does not
        // expose it to more runs.
        let was_trusted_only = before.is_some_and(|(_, it)| it.definition.trusted_only);
        let trusted_only = request.trusted_only.unwrap_or(was_trusted_only);
        // `repeatable` declares that steps using this secret are safe to run twice. A new value may
        // grant more access than the old one, so the flag is not inherited.
        let repeatable = request.repeatable;
        if repeatable && (kind != ValueKind::Secret || name != own) {
            return Err(Status::invalid_argument(
                "only a project's secrets can be declared repeatable: deployment jobs are retried \
                 automatically only if they use `steading/rollout`",
            ));
        }
        if repeatable && state.feature_level() < steading_core::LEVEL_0_3 {
            return Err(Status::failed_precondition(
                "the farm does not support repeatable secrets yet: upgrade all coordinators, then \
                 run `stead cluster commit-upgrade`",
            ));
        }
        let value = request.value.map(|text| self.value(&permit, kind, &name, text, trusted_only));
        let value = value.transpose()?.map(|value| NewValue { repeatable, ..value });
        tracing::info!(%caller, project = %of, ?kind, name, removed = value.is_none(), "value.set");
        self.replica
            .propose(Proposal::SetValue { project, kind, name, value, by: permit.principal()? })
            .await?;
        let existed = before.is_some();
        Ok(Response::new(v1::SetValueResponse {
            existed,
            open_to_all,
            trusted_only,
            project_is_new,
        }))
    }
}

impl ProjectsService {
    /// Returns the caller, and a state that includes every change acknowledged before the call.
    async fn current<T>(&self, request: &Request<T>) -> Result<(Caller, Arc<State>), Status> {
        Ok((auth::caller(request)?, access::current(&self.replica).await?))
    }

    fn value(
        &self,
        permit: &Permit,
        kind: ValueKind,
        name: &str,
        text: String,
        trusted_only: bool,
    ) -> Result<NewValue, Status> {
        let wrong = match kind {
            _ if !name.rsplit('/').next().is_some_and(is_entry_name) => {
                "a name can contain only letters, digits and `_`, and cannot start with a digit"
            }
            _ if text.len() > VALUE_BYTES_MAX => "the value is larger than the limit of 48 KiB",
            _ if text.contains('\0') => {
                "the value contains a NUL byte, which environment variables cannot hold: encode \
                 it, for example with `base64`"
            }
            ValueKind::Secret if text.is_empty() => {
                "the secret is empty: provide a value, or remove the secret"
            }
            ValueKind::Variable if trusted_only => "only secrets can be restricted to trusted runs",
            ValueKind::Secret | ValueKind::Variable => "",
        };
        if !wrong.is_empty() {
            return Err(Status::invalid_argument(wrong));
        }
        let bytes = match kind {
            ValueKind::Variable => text.into_bytes(),
            ValueKind::Secret => {
                let sealed = self.documents.sealer().seal_value(permit.project().id, name, &text);
                sealed.map_err(internal)?
            }
        };
        Ok(NewValue { bytes, trusted_only, repeatable: false })
    }
}

fn manages(state: &State, caller: &Caller, project: &str) -> bool {
    access::rights(state, caller, project).is_some_and(|it| it.right == Right::Manage)
}

/// Lists the clients that a grant change would stop from running workflows or lock out entirely.
/// `of` is a project name or `ANY`.
fn lost_permissions(before: &State, after: &State, of: &str) -> Vec<v1::Grant> {
    let right = |state: &State, who, project| state.rights(who, project).map(|it| it.right);
    let runs = before.runs_newest_first().map(|run| &run.definition.request);
    let ran =
        runs.filter(|it| it.principal.is_client() && (of == ANY || of == it.project.as_str()));
    let ran = ran.map(|request| (request.principal.as_str(), request.project.as_str()));
    let ran: BTreeSet<(&str, &str)> = ran.collect();
    let stopped = ran.iter().copied().filter(|(who, project)| {
        right(before, who, project) >= Some(Right::Run)
            && right(after, who, project) < Some(Right::Run)
    });
    let has_run = |who: &str| ran.range((who, "")..).next().is_some_and(|(other, _)| *other == who);
    let shut_out = before.clients().filter(|who| {
        let loses = |it: &str| before.rights(who, it).is_some() && after.rights(who, it).is_none();
        let is_farm_wide = of == ANY || of == PROJECT_DEFAULT;
        is_farm_wide
            && (loses(of) || loses(PROJECT_DEFAULT))
            && !after.has_grant(who)
            && !has_run(who)
    });
    let all = stopped.chain(shut_out.map(|who| (who, ANY))).take(LOST_PERMISSIONS_MAX);
    let loss = |(who, project): (&str, &str)| v1::Grant {
        client: who.to_owned(),
        project: project.to_owned(),
        right: after.rights(who, project).map_or(0, |it| v1::Right::from(it.right).into()),
        ..Default::default()
    };
    all.map(loss).collect()
}

fn change(request: v1::ChangeProjectRequest) -> Result<ProjectChange, Status> {
    let mut repositories = request.repositories.map(|list| list.items);
    for repository in repositories.iter_mut().flatten() {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        let is_whole = repository.contains('/') && !repository.split('/').any(str::is_empty);
        if !is_whole || !repository.chars().all(allowed) {
            return Err(Status::invalid_argument("invalid repository name: expected `OWNER/NAME`"));
        }
        repository.make_ascii_lowercase();
    }
    let trusted_refs = request.trusted_refs.map(|list| list.items);
    let is_full = |it: &String| it.starts_with("refs/heads/") || it.starts_with("refs/tags/");
    if !trusted_refs.iter().flatten().all(is_full) {
        return Err(Status::invalid_argument(
            "a trusted ref must start with `refs/heads/` or `refs/tags/`",
        ));
    }
    let v1::ProjectLimits { slots, queued, requests, kept } = request.limits.unwrap_or_default();
    let (forks_off, own_apart) = (request.forks_off, request.own_apart);
    Ok(ProjectChange {
        repositories,
        trusted_refs,
        forks_off,
        slots,
        queued,
        requests,
        kept,
        isolates_regular_runs: own_apart,
    })
}

fn project(state: &State, row: &Project, rights: Rights) -> v1::Project {
    let (load, limits) = (state.load(&row.name), row.limits);
    v1::Project {
        name: row.name.to_string(),
        number: row.id.counter(),
        repositories: row.repositories.clone(),
        trusted_refs: row.trusted_refs.clone(),
        forks_off: row.forks_off,
        limits: Some(v1::ProjectLimits {
            slots: Some(limits.slots),
            queued: Some(limits.queued_max()),
            requests: Some(limits.requests),
            kept: Some(limits.kept),
        }),
        created_ms: row.created.as_ms(),
        removed: row.removed,
        own_apart: row.isolates_regular_runs,
        configured: row.configured,
        right: v1::Right::from(rights.right).into(),
        vouch: rights.vouch,
        jobs_queued: load.queued.iter().sum(),
        jobs_running: load.leased.iter().sum(),
        runs: load.runs,
        feature_level: state.feature_level(),
    }
}

fn name(text: &str) -> Result<ProjectName, Status> {
    text.parse::<ProjectName>().map_err(invalid)
}

fn check_environment(state: &State, project: &Project, name: &str) -> Result<(), Status> {
    let name = name.to_lowercase();
    let unknown = || {
        format!(
            "project `{}` has no environment `{name}`: see `stead environment list`",
            project.name
        )
    };
    state.environment(project.id, &name).map(drop).ok_or_else(|| Status::not_found(unknown()))
}

fn kind(kind: v1::ValueKind) -> Result<ValueKind, Status> {
    match kind {
        v1::ValueKind::Secret => Ok(ValueKind::Secret),
        v1::ValueKind::Variable => Ok(ValueKind::Variable),
        v1::ValueKind::Unspecified => Err(Status::invalid_argument("`kind` is missing")),
    }
}
