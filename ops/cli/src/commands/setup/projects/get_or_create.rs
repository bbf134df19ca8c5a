//! Looks up or creates the project into which a source tree or a runner is uploaded.

use steading_core::LEVEL_TENTH;
use steading_model::Space;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{leader_hint, v1};
use tonic::Code;

use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, OUTAGE_TIMEOUT, rpc_failure};
use crate::ui::exit::Failure;

/// Features of a submission that an older farm would silently ignore.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequiredFeatures {
    /// The run must be untrusted.
    pub is_untrusted: bool,
    /// The run includes only some of the workflow's jobs.
    pub is_partial: bool,
}

const PARTIAL_RUNS_UNSUPPORTED: &str = "the farm does not support partial runs yet, and would run the whole \
     workflow\n  \
     hint: upgrade all coordinators and run `stead cluster commit-upgrade`, or use `stead run`";

/// Returns the project's cache namespace, and creates the project if it does not exist. A farm that
/// predates projects has a single namespace.
///
/// `required` is set only by `stead submit`.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable, rejects the request or lacks a required feature.
pub(crate) async fn open(
    coordinators: &Coordinators,
    project: &str,
    required: Option<RequiredFeatures>,
) -> Result<Space, Failure> {
    let RequiredFeatures { is_untrusted, is_partial } = required.unwrap_or_default();
    let name = if project.is_empty() { "default" } else { project };
    let request = v1::OpenProjectRequest { name: name.to_owned() };
    let ask = |bound| coordinators.call(bound, &request, ProjectsClient::open_project);
    let opened = match ask(FIRST_RESPONSE_TIMEOUT).await {
        // The farm is reachable but has no leader, so wait as long as a submission would.
        Err(status) if leader_hint::is_not_leader(&status) => ask(OUTAGE_TIMEOUT).await,
        opened => opened,
    };
    let status = match opened {
        Ok(project) if is_partial && project.feature_level < LEVEL_TENTH => {
            return Err(Failure::usage(PARTIAL_RUNS_UNSUPPORTED));
        }
        Ok(project) => {
            // A project without runs or settings may have been created by a typo. Do not warn for
            // `stead run`, because the command that the warning suggests applies only to a real
            // farm.
            if project.runs == 0 && !project.configured && required.is_some() {
                warn_possible_typo(name);
            }
            return Ok(Space::from_number(project.number));
        }
        Err(status) => status,
    };
    let is_older = status.code() == Code::Unimplemented
        || steading_proto::Reason::UpgradeNotCommitted.explains(&status);
    match (is_older, is_untrusted) {
        (true, _) if is_partial => Err(Failure::usage(PARTIAL_RUNS_UNSUPPORTED)),
        (true, false) => Ok(Space::UNDIVIDED),
        (true, true) => Err(Failure::usage(
            "the farm does not support projects yet, and would treat this untrusted run as a \
             regular run; upgrade all coordinators first",
        )),
        (false, _) => Err(rpc_failure("submit the workflow", status)),
    }
}

/// Prints a note that an implicitly created project may be the result of a typo.
pub fn warn_possible_typo(name: &str) {
    if name != "default" {
        crate::ui::output::eprint_wrapped(crate::ui::suggested_commands::rewrite_commands(
            &format!(
                "note: project `{name}` has no runs yet; if the name is a typo, remove the project \
             with `stead project remove {name} --yes`\n"
            ),
        ));
    }
}
