//! Commands for releases and deployments: `stead environment`, `approve`, `person`, `promote`,
//! `rollback`, `release`, `verify` and `audit`.

mod approvals;
pub(crate) mod approve;
mod args;
mod environment;
mod release;
mod release_keys;
mod verify;

use steading_proto::json::json_of;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;

pub(crate) use approvals::{person, vote};
pub use args::{
    Audit, DecisionArgs, Environment, ExportKeys, Person, Promote, Release, Rollback, Verify,
};
pub(crate) use environment::environment;
pub(crate) use release::release;
pub(crate) use release_keys::{export_keys, rotate_key};
pub(crate) use verify::verify;

use crate::args::{ProjectArgs, Watch};
use crate::commands::inspect::watch;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::clean;

/// Starts a run that deploys a release to an environment, and prints the run's ID.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn promote(
    Promote { release, environment, how, of }: Promote,
) -> Result<Outcome, Failure> {
    start_deployment(v1::PromoteRequest { environment, release, ..Default::default() }, how, of)
        .await
}

/// Starts a run that rolls an environment back to an earlier release.
pub(crate) async fn rollback(
    Rollback { environment, name, to, how, of }: Rollback,
) -> Result<Outcome, Failure> {
    let release = Vec::from_iter(name.into_iter().chain(to)).join("@");
    let request = v1::PromoteRequest { environment, release, rollback: true, ..Default::default() };
    start_deployment(request, how, of).await
}

/// Prints the audit trail, oldest record first.
pub(crate) async fn audit(
    Audit { since, project, seal, coordinated }: Audit,
) -> Result<(), Failure> {
    let farm = FarmHandle::farm(&coordinated).await?;
    let project = project.unwrap_or_default();
    let mut request = v1::ReadAuditRequest { project, since_ms: since, seal, ..Default::default() };
    let mut pages = Vec::new();
    // If a page cannot be read, still print the pages that were read before reporting the error.
    let read = async {
        loop {
            let page =
                farm.request("read the audit trail", &request, PromotionClient::read_audit).await?;
            pages.push(page.records);
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            (request.page_token, request.seal) = (page.next_page_token, false);
        }
    };
    let read = read.await;
    pages.iter().rev().flatten().try_for_each(output::line)?;
    read
}

async fn start_deployment(
    request: v1::PromoteRequest,
    how: args::DeployArgs,
    of: ProjectArgs,
) -> Result<Outcome, Failure> {
    let farm = FarmHandle::farm(&of.coordinated).await?;
    let request = v1::PromoteRequest {
        project: of.project,
        supersede: how.supersede,
        request_id: steading_base::uuid(),
        ..request
    };
    let answer = farm.request("start the workflow", &request, PromotionClient::promote).await?;
    let (run, release) = (format!("run-{}", answer.run_id), answer.release.unwrap_or_default());
    eprintln!(
        "deploying {} {:.19} (commit {:.8}) to {}",
        release.name,
        release.digest,
        release.commit,
        clean(&request.environment)
    );
    if how.wait {
        let ProjectArgs { coordinated, json, .. } = of;
        return watch::run(Watch { run: Some(run), coordinated, verbose: false, json, web: false })
            .await;
    }
    match of.json {
        true => output::line(
            serde_json::json!({"run": run, "release": json_of(&release), "next": [format!("stead watch{} {run}", farm.farm_options)]}),
        )?,
        false => output::line(run)?,
    }
    Ok(Outcome::Success)
}

async fn list_environments(
    farm: &FarmHandle,
    project: &str,
) -> Result<Vec<v1::Environment>, Failure> {
    let request = v1::ListEnvironmentsRequest { project: project.to_owned() };
    let all = farm.request("list the environments", &request, PromotionClient::list_environments);
    Ok(all.await?.environments)
}

/// Returns one line for each environment with a stuck rollout, in all projects that the caller may
/// read. A stuck rollout needs an operator, because the serving release is unknown or a rollback is
/// not allowed.
pub(crate) async fn problems(farm: &FarmHandle) -> Result<Vec<String>, Failure> {
    let mut lines = Vec::new();
    for project in crate::commands::setup::projects::all(farm).await? {
        // Ignore errors, because the project may have been removed since it was listed.
        for it in list_environments(farm, &project.name).await.unwrap_or_default() {
            let is_stuck = |it: &v1::Rollout| it.phase() == v1::rollout::Phase::Stuck;
            if it.targets.iter().filter_map(|it| it.rollout.as_ref()).any(is_stuck) {
                let show = format!("stead environment show {} --project {}", it.name, project.name);
                lines.push(format!("a rollout is stuck; see `{}`", clean(&show)));
            }
        }
    }
    Ok(lines)
}

/// Prints lines without their control characters, because the lines contain text from other users.
fn print(lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
    lines.into_iter().try_for_each(|line| {
        output::line(crate::ui::suggested_commands::rewrite_commands(&clean(line.trim_end())))
    })
}

/// Parses a deployment request ID such as `request-7` or `7`.
fn request_number(text: &str) -> Result<u64, Failure> {
    text.trim_start_matches("request-").parse().map_err(|_| {
        Failure::usage(format!(
            "invalid deployment request `{text}`: expected an ID such as request-7"
        ))
    })
}
