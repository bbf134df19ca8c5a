//! The project that a source is put into, before it is submitted.

use steading_core::LEVEL_TENTH;
use steading_model::Space;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{leader, v1};
use tonic::Code;

use crate::connect::{AWAY_MAX, FIRST_ANSWER_MAX, failure};
use crate::coordinators::Coordinators;
use crate::exit::Failure;

/// What a submission says that an older farm would pass over.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wanted {
    /// The run is to be a stranger's.
    pub is_foreign: bool,
    /// It is of a part of its pipeline.
    pub is_part: bool,
}

const RUNS_ALL: &str = "the farm does not support partial runs yet, and would run the whole \
     workflow\n  \
     hint: upgrade all coordinators and run `stead cluster commit-upgrade`, or use `stead run`";

/// Where the blobs of this project are, which is made by this if there is none. A farm from before
/// projects has one place for all. `wanted`: none in `stead run`.
///
/// # Errors
///
/// [`Failure`] where the farm refuses or stays away, or cannot do what is wanted.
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
        // The farm is there, and is waited for as a submission would.
        Err(status) if leader::is_not_leader(&status) => ask(AWAY_MAX).await,
        opened => opened,
    };
    let status = match opened {
        Ok(project) if is_part && project.feature_level < LEVEL_TENTH => {
            return Err(Failure::usage(RUNS_ALL));
        }
        Ok(project) => {
            // Its name may be mistyped. After `stead run` that command would go to another farm.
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

/// Of a project that was made by being named.
pub fn may_be_mistyped(name: &str) {
    if name != "default" {
        crate::out::tell(crate::offered::within(&format!(
            "note: project `{name}` has no runs yet; if the name is a typo, remove the project \
             with `stead project remove {name} --yes`\n"
        )));
    }
}
