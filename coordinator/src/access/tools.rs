//! Where the entries of build tools lie: in scopes of their own below those of runs, where no cached step looks. Nothing
//! says what a tool ran, so no entry is believed by anybody whom its writer could not have given code.
//!
//! | name | who | writes | reads besides |
//! | --- | --- | --- | --- |
//! | `@7/job-ID/TOOL` | the job's agent | its run's scope | own runs: their target's and the default branch's; `trusted` |
//! | `web/own/TOOL` | a client | with `run`: one of that client's own | `trusted` |
//! | `web/trusted/TOOL` | a client | with `run`, if its word on a ref counts | |

use std::sync::Arc;

use steading_cas::server::Scope;
use steading_core::{ForgeJob, Hire, Run, State, Tenancy};
use steading_model::{JobId, ProjectName, Space, Trust};
use steading_pipeline::refs_of;
use tonic::Status;

use crate::auth::Caller;
use crate::blocking::blocking;
use crate::intake::documents::Documents;

/// Stands for the trusted scope where a tool's name follows, and for the caller's own.
pub(super) const TRUSTED: &str = "trusted";
pub(super) const OWN: &str = "own";

/// Longest name of a tool, bytes.
const TOOL_BYTES_MAX: usize = 32;

/// What a job's door asks under.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfJob<'a> {
    space: Space,
    job: JobId,
    tool: &'a str,
}

impl<'a> OfJob<'a> {
    pub(super) fn parse(instance: &'a str) -> Option<Self> {
        let (space, rest) = instance.split_once('/')?;
        let (job, tool) = split(rest)?;
        let job = JobId::from_counter(job.strip_prefix("job-")?.parse().ok()?);
        Some(Self { space: Space::parse(space)?, job, tool })
    }

    /// The job's run and agent, if the caller holds its lease.
    pub(super) fn held<'s>(&self, state: &'s State, caller: &Caller) -> Option<(&'s Run, &'s str)> {
        let job = state.job(self.job).filter(|job| job.lease().is_some())?;
        let (run, agent) = (state.run(job.run)?, &state.agent(job.agent?)?.definition.name);
        let is_its = run.definition.tenancy.as_ref()?.project == self.space.project()?;
        (is_its && caller.speaks_for(agent).is_ok()).then_some((run, agent))
    }

    /// What the run reads, first what it writes. None for a runner of which the forge has not said whose job it has.
    pub(super) async fn scopes(
        &self,
        state: &State,
        run: &Run,
        documents: &Arc<Documents>,
    ) -> Result<Vec<Scope>, Status> {
        let Some(tenancy) = &run.definition.tenancy else { return Ok(Vec::new()) };
        let mut all = match state.hire(run.id) {
            Some(hire) => of_forge(state, tenancy, hire).unwrap_or_default(),
            None if tenancy.trust == Trust::Own => {
                let (documents, digest) = (documents.of(self.space), run.definition.submission);
                let submission = match documents.submission_known(&digest) {
                    Some(known) => known,
                    None => blocking(move || documents.submission(&digest)).await??,
                };
                let of =
                    |it: &String| Tenancy::new(tenancy.project, Trust::Own, tenancy.vouched, it);
                let bases =
                    refs_of(&submission.github).into_iter().skip(1).map(|it| of(&it).scope());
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

/// A bridge may serve many repositories: only the project's own write what all of its runs believe.
fn of_forge(state: &State, run: &Tenancy, hire: &Hire) -> Option<Vec<ProjectName>> {
    let ForgeJob { repository, trust, refs, .. } = hire.job.as_ref()?;
    let bridge = &state.bridge(&hire.bridge)?.definition;
    let repositories = &state.project(&bridge.project.name)?.repositories;
    // Names say no forge: on a server that is served as a whole, anybody may have taken this one.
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

/// `SCOPE/TOOL`.
pub(super) fn split(below: &str) -> Option<(&str, &str)> {
    let is_plain = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
    let is_tool = |it: &str| (1..=TOOL_BYTES_MAX).contains(&it.len()) && it.bytes().all(is_plain);
    below.split_once('/').filter(|(_, tool)| is_tool(tool))
}

/// Where a client's own entries lie.
pub(super) fn own(space: Space, caller: &Caller, tool: &str) -> Scope {
    let name = blake3::hash(caller.to_string().as_bytes()).to_hex();
    scope(space, &format!("by-{}", &name[..32]), tool)
}

pub(super) fn scope(space: Space, below: &str, tool: &str) -> Scope {
    Scope { space, name: format!("{space}/{below}/{tool}") }
}
