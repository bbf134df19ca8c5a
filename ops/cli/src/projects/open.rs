//! The project that a source is put into, before it is submitted.

use steading_model::Space;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{leader, v1};
use tonic::Code;

use crate::connect::{AWAY_MAX, FIRST_ANSWER_MAX, failure};
use crate::coordinators::Coordinators;
use crate::exit::Failure;

/// Where the blobs of this project are, which is made by this if there is none. A farm from before
/// projects has one place for all. `is_foreign`: the run is to be a stranger's; none in `stead run`.
///
/// # Errors
///
/// [`Failure`] where the farm refuses or stays away, or could not keep a stranger's run apart.
pub(crate) async fn open(
    coordinators: &Coordinators,
    project: &str,
    is_foreign: Option<bool>,
) -> Result<Space, Failure> {
    let name = if project.is_empty() { "default" } else { project };
    let request = v1::OpenProjectRequest { name: name.to_owned() };
    let ask = |bound| coordinators.call(bound, &request, ProjectsClient::open_project);
    let opened = match ask(FIRST_ANSWER_MAX).await {
        // The farm is there, and is waited for as a submission would.
        Err(status) if leader::is_not_leader(&status) => ask(AWAY_MAX).await,
        opened => opened,
    };
    let status = match opened {
        Ok(project) => {
            // Its name may be mistyped. After `stead run` that command would go to another farm.
            if project.runs == 0 && !project.configured && is_foreign.is_some() {
                may_be_mistyped(name);
            }
            return Ok(Space::from_number(project.number));
        }
        Err(status) => status,
    };
    let is_older = status.code() == Code::Unimplemented
        || status.code() == Code::FailedPrecondition
            && status.message().contains("no projects yet");
    match (is_older, is_foreign == Some(true)) {
        (true, false) => Ok(Space::UNDIVIDED),
        (true, true) => Err(Failure::usage(
            "the farm has no projects yet, and would take a stranger's run for anybody's: upgrade all \
             coordinators first",
        )),
        (false, _) => Err(failure("submit the pipeline", status)),
    }
}

/// Of a project that was made by being named.
pub fn may_be_mistyped(name: &str) {
    if name != "default" {
        crate::out::tell(crate::offered::within(&format!(
            "note: the project `{name}` has no runs yet; if it is mistyped: `stead project remove {name}`\n"
        )));
    }
}
