//! Looks up or creates the project into which a source tree or a runner is uploaded.

use steading_core::LEVEL_TENTH;
use steading_model::Space;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{leader, v1};
use tonic::Code;

use crate::connect::{AWAY_MAX, FIRST_ANSWER_MAX, failure};
use crate::coordinators::Coordinators;
use crate::exit::Failure;

/// Features of a submission that an older farm would silently ignore.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wanted {
    /// The run must be untrusted.
    pub is_foreign: bool,
    /// The run includes only some of the workflow's jobs.
    pub is_part: bool,
}

const RUNS_ALL: &str = "the farm does not support partial runs yet, and would run the whole \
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
    wanted: Option<Wanted>,
) -> Result<Space, Failure> {
    let Wanted { is_foreign, is_part } = wanted.unwrap_or_default();
    let name = if project.is_empty() { "default" } else { project };
    let request = v1::OpenProjectRequest { name: name.to_owned() };
    let ask = |bound| coordinators.call(bound, &request, ProjectsClient::open_project);
    let opened = match ask(FIRST_ANSWER_MAX).await {
        // The farm is reachable but has no leader, so wait as long as a submission would.
        Err(status) if leader::is_not_leader(&status) => ask(AWAY_MAX).await,
        opened => opened,
    };
    let status = match opened {
        Ok(project) if is_part && project.feature_level < LEVEL_TENTH => {
            return Err(Failure::usage(RUNS_ALL));
        }
        Ok(project) => {
            // Warn that the name may be a typo. Skip the warning for `stead run`, because the
            // suggested command would apply to a different farm.
            if project.runs == 0 && !project.configured && wanted.is_some() {
                may_be_mistyped(name);
            }
            return Ok(Space::from_number(project.number));
        }
        Err(status) => status,
    };
    let is_older = status.code() == Code::Unimplemented
        || steading_proto::Reason::UpgradeNotCommitted.explains(&status);
    match (is_older, is_foreign) {
        (true, _) if is_part => Err(Failure::usage(RUNS_ALL)),
        (true, false) => Ok(Space::UNDIVIDED),
        (true, true) => Err(Failure::usage(
            "the farm does not support projects yet, and would treat this untrusted run as a \
             regular run; upgrade all coordinators first",
        )),
        (false, _) => Err(failure("submit the workflow", status)),
    }
}

/// Prints a note that an implicitly created project may be the result of a typo.
pub fn may_be_mistyped(name: &str) {
    if name != "default" {
        crate::out::tell(crate::offered::within(&format!(
            "note: project `{name}` has no runs yet; if the name is a typo, remove the project \
             with `stead project remove {name} --yes`\n"
        )));
    }
}
