//! The `Bridges` gRPC service. A bridge supplies self-hosted runners to the CI system of GitHub,
//! Gitea or Forgejo. Admins use the service to configure bridges, and agents use it to register and
//! remove ephemeral runners.

use std::sync::Arc;

use steading_core::{
    BridgeLabel, EphemeralRunner, ForgeRunner, Lease, NewBridge, Project, Proposal, State,
};
use steading_model::limits::{BRIDGE_RUNS_MAX, truncate_utf8};
use steading_model::{Forge, Principal, RunId, Timestamp, Trust, UNTRUSTED_LABEL_PREFIX};
use steading_proto::forge::ForgeError;
use steading_proto::v1;
use tonic::{Request, Response, Status};

use super::errors::lease_stale;
use super::{RpcResult, convert};
use crate::auth::{self, access};
use crate::forge::bridges::{Bridges, JobIdentity, Link, Removal, TakenTask, check_key};
use crate::runs::intake::admission::check_source;
use crate::util::blocking::blocking;
use crate::util::rpc::{internal, invalid};

/// Maximum number of labels per bridge. `NEEDS_MAX` limits the agent labels that each can require.
const LABELS_MAX: usize = 16;
const NEEDS_MAX: usize = 4;

/// Maximum length of a label or version, in bytes. `TEXT_BYTES_MAX` limits URLs and refs.
const LABEL_BYTES_MAX: usize = 60;
const TEXT_BYTES_MAX: usize = 1_000;

/// Allowed range for the time that a runner waits for a job, in milliseconds.
const IDLE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_600_000;

#[derive(Debug)]
pub(crate) struct BridgesService(pub(crate) Bridges);

impl v1::bridges_server::Bridges for BridgesService {
    async fn set_bridge(
        &self,
        request: Request<v1::SetBridgeRequest>,
    ) -> RpcResult<v1::BridgeInfo> {
        let (caller, farm) = (auth::caller(&request)?, &self.0.farm);
        let v1::SetBridgeRequest { name, bridge, key, runner } = request.into_inner();
        let wire = bridge.ok_or_else(|| invalid("`bridge` is missing"))?;
        let state = self.current().await?;
        let permit =
            access::open(&farm.replica, &caller, &wire.project.parse().map_err(invalid)?).await?;
        let project = permit.project();
        let mut bridge = bridge_of(wire, project, permit.principal()?)?;
        let key = key.trim();
        if state
            .bridge(&name)
            .is_some_and(|it| it.definition.group != bridge.group && !it.sessions.is_empty())
        {
            return Err(invalid(
                "cannot change the runner group while the bridge has scale sets in the current \
                 group, because their jobs would be stranded: remove the bridge first",
            ));
        }
        bridge.sealed = match state.bridge(&name).map(|known| &known.definition) {
            Some(known) if key.is_empty() && known.url == bridge.url => known.sealed.clone(),
            _ if key.is_empty() => {
                return Err(invalid("a new bridge requires a key: pass `--key FILE`"));
            }
            _ => {
                check_key(&bridge.app, key).map_err(invalid)?;
                let sealed = farm.documents.sealer().seal_for_forge(&bridge.url, &key);
                sealed.map_err(internal)?
            }
        };
        let link = Link::new(farm.clone(), &name, Arc::new(bridge.clone())).map_err(invalid)?;
        link.check()
            .await
            .map_err(|error| invalid(format!("{error}{}", error_hint(bridge.forge, &error))))?;
        let runner = self.runner(&bridge, runner).await?;
        tracing::info!(name, bridge.url, by = %bridge.by, "bridge configured");
        self.set(Proposal::SetBridge { name: name.clone(), bridge: Some(bridge), runner }, &name)
            .await
    }

    async fn set_runner(
        &self,
        request: Request<v1::SetRunnerRequest>,
    ) -> RpcResult<v1::BridgeInfo> {
        let v1::SetRunnerRequest { name, runner } = request.into_inner();
        let state = self.current().await?;
        let bridge = state.bridge(&name).ok_or_else(|| no_bridge(&name))?;
        let runner = self.runner(&bridge.definition, runner).await?;
        self.set(Proposal::SetBridge { name: name.clone(), bridge: None, runner }, &name).await
    }

    async fn remove_bridge(
        &self,
        request: Request<v1::RemoveBridgeRequest>,
    ) -> RpcResult<v1::BridgeInfo> {
        let (by, name) = (auth::principal(&request)?, request.into_inner().name);
        let state = self.current().await?;
        let info = self.0.info(&name, state.bridge(&name).ok_or_else(|| no_bridge(&name))?);
        self.0.farm.replica.propose(Proposal::RemoveBridge { name }).await?;
        tracing::info!(info.name, %by, "bridge removed");
        Ok(Response::new(v1::BridgeInfo { removed: true, ..info }))
    }

    async fn list_bridges(
        &self,
        request: Request<v1::ListBridgesRequest>,
    ) -> RpcResult<v1::ListBridgesResponse> {
        let caller = auth::caller(&request)?;
        let state = self.0.farm.replica.view_after_barrier().await?;
        let seen = state.bridges();
        let seen = seen.filter(|(_, it)| {
            access::may_read(&state, &caller, it.definition.project.name.as_str())
        });
        let bridges = seen.map(|(name, bridge)| self.0.info(name, bridge)).collect();
        Ok(Response::new(v1::ListBridgesResponse { bridges }))
    }

    #[tracing::instrument(name = "runner.enlist", skip_all)]
    async fn enlist(&self, request: Request<v1::EnlistRequest>) -> RpcResult<v1::Registration> {
        let LeasedRunner { lease, run, hire, link } =
            self.leased_runner(&request, request.get_ref().lease).await?;
        if hire.registration.is_empty() {
            let used = || {
                Status::permission_denied(
                    "this run's ephemeral runner has already taken a job from the forge",
                )
            };
            let made = if hire.begun {
                None
            } else {
                link.for_agent("register", link.register(run, &hire.label))
                    .await
                    .map_err(forge_status)?
            };
            return made.map(Response::new).ok_or_else(used);
        }
        if hire.begun && !hire.spot {
            let why = "the farm was restored from a backup, and this job may have run after the \
                 backup was taken";
            return Err(Status::permission_denied(why));
        }
        let lost = || Status::permission_denied("cannot decrypt the runner's registration");
        let TakenTask { runner, task, runtime_token } =
            link.open(&hire.registration).ok_or_else(lost)?;
        let state = self.0.farm.replica.view();
        let earlier = state.earlier_attempts(lease.work.job).last().filter(|_| hire.begun);
        let earlier = earlier.map(|(_, it)| match it.class {
            Some(steading_model::FailureClass::Preempted) => "its machine was preempted".to_owned(),
            Some(_) | None => it.message.clone(),
        });
        Ok(Response::new(v1::Registration {
            id: runner.id,
            uuid: runner.uuid,
            token: runner.token,
            task_id: task,
            runtime_token,
            earlier: earlier.unwrap_or_default(),
            ..Default::default()
        }))
    }

    #[tracing::instrument(name = "runner.begin", skip_all)]
    async fn begin_job(
        &self,
        request: Request<v1::BeginJobRequest>,
    ) -> RpcResult<v1::BeginJobResponse> {
        let LeasedRunner { lease, run, hire, link } =
            self.leased_runner(&request, request.get_ref().lease).await?;
        let said = request.into_inner();
        let texts =
            [&said.repository, &said.job, &said.r#ref, &said.base_ref, &said.default_branch];
        if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(invalid(format!("a name or ref is longer than {TEXT_BYTES_MAX} bytes")));
        }
        let mut trust = hire.job.as_ref().map(|job| job.trust);
        if !hire.begun {
            let unknown = |error| match forge_status(error) {
                status if status.code() == tonic::Code::Unavailable => status,
                status => Status::permission_denied(format!(
                    "cannot look up this job on GitHub (the bridge's key needs read access to \
                     Actions): {}",
                    status.message()
                )),
            };
            let (job, title) = match link.identify_job(&said).await.map_err(unknown)? {
                JobIdentity::Unknown => (None, None),
                JobIdentity::Known(job, title) => (Some(job), Some(title)),
                JobIdentity::OutOfScope => {
                    return Err(Status::permission_denied(
                        "this job belongs to a repository that the bridge does not serve",
                    ));
                }
            };
            if let Some(why) = job.as_ref().and_then(|job| link.refusal(job.trust)) {
                return Err(Status::permission_denied(why));
            }
            trust = trust.or(job.as_ref().map(|job| job.trust));
            self.0.farm.replica.propose(Proposal::BeginRunnerJob { lease, job, title }).await?;
        }
        let caches = match trust {
            Some(Trust::Foreign) => {
                "; the job is untrusted, so it saves caches only for its pull request"
            }
            Some(Trust::Own) => "; the job saves caches for its own branch",
            Some(Trust::Trusted) => "; the job is trusted, so other branches can read its caches",
            None => "",
        };
        let notice = format!("Steading run {}{caches}", run.counter());
        Ok(Response::new(v1::BeginJobResponse { notice }))
    }

    async fn dismiss(
        &self,
        request: Request<v1::DismissRequest>,
    ) -> RpcResult<v1::DismissResponse> {
        let LeasedRunner { run, hire, link, .. } =
            self.leased_runner(&request, request.get_ref().lease).await?;
        let busy = hire.begun
            || link.for_agent("dismiss", link.remove(run)).await.map_err(forge_status)?
                == Removal::Busy;
        Ok(Response::new(v1::DismissResponse { busy }))
    }
}

/// An ephemeral runner whose lease the caller holds.
struct LeasedRunner {
    lease: Lease,
    run: RunId,
    hire: EphemeralRunner,
    link: Arc<Link>,
}

impl BridgesService {
    /// Returns the state after a read barrier.
    async fn current(&self) -> Result<Arc<State>, Status> {
        access::current(&self.0.farm.replica).await
    }

    async fn leased_runner<T: Sync>(
        &self,
        request: &Request<T>,
        lease: Option<v1::Lease>,
    ) -> Result<LeasedRunner, Status> {
        let (caller, lease) = (auth::caller(request)?, convert::lease(lease)?);
        // Without the barrier, a deposed leader could remove the registration of a later attempt.
        let state = self.0.farm.replica.view_after_barrier().await?;
        caller.check_holds_lease(&state, lease)?;
        let run = state.leased_job(lease).ok_or_else(lease_stale)?.run;
        let hire = state
            .ephemeral_runner(run)
            .ok_or_else(|| invalid("this run was not created by a bridge"))?
            .clone();
        let bridge = state.bridge(&hire.bridge).ok_or_else(|| no_bridge(&hire.bridge))?;
        let link = self.0.link(&hire.bridge, bridge);
        let link = link.map_err(|error| Status::permission_denied(format!("{error:#}")))?;
        Ok(LeasedRunner { lease, run, hire, link })
    }

    /// Converts the request's reference to the uploaded runner package. Fails unless all of the
    /// package's files are stored durably in the bridge's project.
    async fn runner(
        &self,
        bridge: &NewBridge,
        wire: Option<v1::ForgeRunner>,
    ) -> Result<Option<ForgeRunner>, Status> {
        let Some(wire) = wire else { return Ok(None) };
        let root = convert::parse("root_digest", &wire.root_digest)?;
        let documents = self.0.farm.documents.of(bridge.project.id.into());
        blocking(move || check_source(documents.front(), &root).map(drop)).await??;
        let version = truncate_utf8(&wire.version, LABEL_BYTES_MAX).to_owned();
        Ok(Some(ForgeRunner { root, version, since: Timestamp::default() }))
    }

    async fn set(&self, proposal: Proposal, name: &str) -> RpcResult<v1::BridgeInfo> {
        self.0.farm.replica.propose(proposal).await?;
        let state = self.0.farm.replica.view();
        Ok(Response::new(self.0.info(name, state.bridge(name).ok_or_else(|| no_bridge(name))?)))
    }
}

/// Validates and converts a bridge. The caller fills in the encrypted key.
fn bridge_of(wire: v1::Bridge, project: &Project, by: Principal) -> Result<NewBridge, Status> {
    let v1::Bridge { forge, url, labels, most, foreign, group, app, idle_ms, .. } = wire;
    let forge: Forge = forge.parse().map_err(invalid)?;
    let url = convert::forge_url(&url).filter(|_| url.len() <= TEXT_BYTES_MAX);
    let url = url.ok_or_else(|| {
        invalid(
            "invalid forge URL: expected the address shown in the browser, such as \
             https://HOST/OWNER, without a password",
        )
    })?;
    if forge != Forge::GitHub && !(group.is_empty() && app.is_empty()) {
        return Err(invalid(format!("{forge} does not support Apps or runner groups")));
    }
    if !(1..=LABELS_MAX).contains(&labels.len())
        || labels.values().any(|it| it.needs.len() > NEEDS_MAX)
    {
        return Err(invalid(format!(
            "a bridge must have 1 to {LABELS_MAX} labels, and each can require at most \
             {NEEDS_MAX} agent labels"
        )));
    }
    let is_word = |word: &str, more: &str| {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || more.contains(c);
        (1..=LABEL_BYTES_MAX).contains(&word.len())
            && word.chars().all(is_plain)
            && !word.starts_with(UNTRUSTED_LABEL_PREFIX)
    };
    for (label, it) in &labels {
        let wrong = Some(label).filter(|label| !is_word(label, "-_."));
        if let Some(wrong) = wrong.or_else(|| it.needs.iter().find(|need| !is_word(need, "-_.:/")))
        {
            let wrong = truncate_utf8(wrong, LABEL_BYTES_MAX);
            return Err(invalid(format!(
                "invalid label `{wrong}`: expected at most {LABEL_BYTES_MAX} characters, using \
                 only lowercase letters, digits, `-`, `_` and `.`"
            )));
        }
    }
    if !(1..=BRIDGE_RUNS_MAX).contains(&most) || !IDLE_MS.contains(&idle_ms) {
        return Err(invalid(format!(
            "`--most` must be between 1 and {BRIDGE_RUNS_MAX}, and `--idle` between 1s and 1h"
        )));
    }
    let label = |(name, v1::bridge::Label { spot, needs })| {
        (name, BridgeLabel { spot, agent_labels: needs })
    };
    Ok(NewBridge {
        forge,
        url,
        project: project.key(),
        labels: labels.into_iter().map(label).collect(),
        max_runners: most,
        foreign,
        group,
        app,
        sealed: Vec::new(),
        idle_ms,
        by,
    })
}

/// A hint about the URL or the key's permissions, if either could explain `error`.
fn error_hint(forge: Forge, error: &ForgeError) -> &'static str {
    match (forge, error.status()) {
        (Forge::GitHub, Some(404)) => {
            "\n  hint: check that the URL points to a GitHub organization or repository that \
             the key can access; an App must be installed there"
        }
        (_, Some(404)) => {
            "\n  hint: the URL must point to an account or a repository, with no further path; \
             `bridge gitea` requires Gitea 1.25 or later, and `bridge forgejo` requires Forgejo \
             15 or later"
        }
        (Forge::GitHub, Some(401 | 403)) => {
            "\n  hint: the key needs write access to \"Self-hosted runners\" in the \
             organization or to \"Administration\" in the repository; an App must be installed \
             there"
        }
        (_, Some(401 | 403)) => {
            "\n  hint: the token needs the write:organization, write:repository, write:user or \
             write:admin scope, depending on what the URL points to"
        }
        _ => "",
    }
}

fn forge_status(error: ForgeError) -> Status {
    match error.is_transient() {
        true => Status::unavailable(error.to_string()),
        false => Status::permission_denied(error.to_string()),
    }
}

fn no_bridge(name: &str) -> Status {
    Status::not_found(format!(
        "bridge `{name}` not found: run `stead bridge list` to see all bridges"
    ))
}
