//! Cache scopes for the action results of build tools.
//!
//! Each tool has its own scopes, nested below the scopes of runs, and cached steps never read them.
//! The farm cannot verify what a tool executed. An entry is therefore served to a run only if the
//! entry's writer could have changed that run's code anyway.
//!
//! | Instance name | Caller | Writes to | Also reads |
//! | --- | --- | --- | --- |
//! | `@7/job-ID/TOOL` | The job's agent | The run's scope | `trusted`; for regular runs, also the scopes of the target and default branches |
//! | `web/own/TOOL` | A client | The client's private scope (requires `run`) | `trusted` |
//! | `web/trusted/TOOL` | A client | The trusted scope (requires `run` and `vouch`) | |

use std::sync::Arc;

use steading_cas::server::Scope;
use steading_core::{EphemeralRunner, ForgeJob, Run, State, Tenancy};
use steading_model::{JobId, ProjectName, Space, Trust};
use steading_workflow::cache_refs;
use tonic::Status;

use crate::auth::Caller;
use crate::runs::intake::documents::Documents;
use crate::util::blocking::blocking;

/// In a build tool's instance name, `TRUSTED` selects the trusted scope and `OWN` selects the
/// caller's private scope.
pub(super) const TRUSTED: &str = "trusted";
pub(super) const OWN: &str = "own";

/// Maximum length of a tool name, in bytes.
const TOOL_BYTES_MAX: usize = 32;

/// The instance name that a job's cache proxy sends: `@7/job-ID/TOOL`.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobInstance<'a> {
    space: Space,
    job: JobId,
    tool: &'a str,
}

impl<'a> JobInstance<'a> {
    pub(super) fn parse(instance: &'a str) -> Option<Self> {
        let (space, rest) = instance.split_once('/')?;
        let (job, tool) = split(rest)?;
        let job = JobId::from_counter(job.strip_prefix("job-")?.parse().ok()?);
        Some(Self { space: Space::parse(space)?, job, tool })
    }

    /// Returns the job's run and agent name if the caller holds the job's lease.
    pub(super) fn leased_by<'s>(
        &self,
        state: &'s State,
        caller: &Caller,
    ) -> Option<(&'s Run, &'s str)> {
        let job = state.job(self.job).filter(|job| job.lease().is_some())?;
        let (run, agent) = (state.run(job.run)?, &state.agent(job.agent?)?.definition.name);
        let is_its = run.definition.tenancy.as_ref()?.project == self.space.project()?;
        (is_its && caller.check_acts_as(agent).is_ok()).then_some((run, agent))
    }

    /// Returns the scopes that the run reads. The first is the scope that the run writes. The list
    /// is empty for an ephemeral runner whose job the forge has not yet identified.
    pub(super) async fn scopes(
        &self,
        state: &State,
        run: &Run,
        documents: &Arc<Documents>,
    ) -> Result<Vec<Scope>, Status> {
        let Some(tenancy) = &run.definition.tenancy else { return Ok(Vec::new()) };
        let mut all = match state.ephemeral_runner(run.id) {
            Some(hire) => forge_job_scopes(state, tenancy, hire).unwrap_or_default(),
            None if tenancy.trust == Trust::Own => {
                let (documents, digest) = (documents.of(self.space), run.definition.submission);
                let submission = match documents.cached_submission(&digest) {
                    Some(known) => known,
                    None => blocking(move || documents.submission(&digest)).await??,
                };
                let of =
                    |it: &String| Tenancy::new(tenancy.project, Trust::Own, tenancy.vouched, it);
                let bases =
                    cache_refs(&submission.github).into_iter().skip(1).map(|it| of(&it).scope());
                [tenancy.scope()]
                    .into_iter()
                    .chain(bases)
                    .chain([tenancy.trusted_scope()])
                    .collect()
            }
            None => vec![tenancy.scope(), tenancy.trusted_scope()],
        };
        all.dedup();
        let scope = |name: ProjectName| match name.as_str().split_once('/') {
            Some((_, below)) => scope(self.space, below, self.tool),
            None => scope(self.space, TRUSTED, self.tool),
        };
        Ok(all.into_iter().map(scope).collect())
    }
}

/// Returns the cache scopes for a job from a forge's own CI system, which runs on an ephemeral
/// runner. A bridge may serve many repositories, but only the repositories listed in the project
/// use the project's trusted scope.
fn forge_job_scopes(
    state: &State,
    run: &Tenancy,
    hire: &EphemeralRunner,
) -> Option<Vec<ProjectName>> {
    let ForgeJob { repository, trust, refs, .. } = hire.job.as_ref()?;
    let bridge = &state.bridge(&hire.bridge)?.definition;
    let repositories = &state.project(&bridge.project.name)?.repositories;
    // `OWNER/NAME` does not identify the forge. If the bridge serves a whole server, anyone could
    // have created a repository with that name there. The repository therefore counts as the
    // project's only if the bridge's URL includes its owner.
    let owners = bridge.url.split('/').nth(3).zip(repository.split('/').next());
    let is_the_projects = owners.is_some_and(|(served, its)| served.eq_ignore_ascii_case(its))
        && repositories.iter().any(|it| it.eq_ignore_ascii_case(repository));
    let server = bridge.url.split('/').nth(2).unwrap_or(&bridge.url);
    let of = |trust, name: &str| {
        let branch = Tenancy::new(run.project, trust, true, &format!("{server} {name}")).branch;
        ProjectName::scope(run.project, Some((trust, &branch)))
    };
    let own = (*trust != Trust::Trusted).then(|| refs.first().map(|first| of(*trust, first)));
    let trusted =
        if is_the_projects { run.trusted_scope() } else { of(Trust::Trusted, repository) };
    Some(own.into_iter().flatten().chain([trusted]).collect())
}

/// Splits `SCOPE/TOOL`. Returns `None` if the tool name is invalid.
pub(super) fn split(below: &str) -> Option<(&str, &str)> {
    let is_plain = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
    let is_tool = |it: &str| (1..=TOOL_BYTES_MAX).contains(&it.len()) && it.bytes().all(is_plain);
    below.split_once('/').filter(|(_, tool)| is_tool(tool))
}

/// Returns a client's private scope for `tool`.
pub(super) fn own(space: Space, caller: &Caller, tool: &str) -> Scope {
    let name = blake3::hash(caller.to_string().as_bytes()).to_hex();
    scope(space, &format!("by-{}", &name[..32]), tool)
}

pub(super) fn scope(space: Space, below: &str, tool: &str) -> Scope {
    Scope { space, name: format!("{space}/{below}/{tool}") }
}
