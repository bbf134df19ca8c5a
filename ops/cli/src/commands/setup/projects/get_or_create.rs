//! Looks up or creates the project into which a source tree or a runner is uploaded.

use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{leader_hint, v1};

use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, OUTAGE_TIMEOUT, rpc_failure};
use crate::ui::exit::Failure;

/// Returns the project, and creates it if it does not exist.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn open(
    coordinators: &Coordinators,
    project: &str,
) -> Result<v1::Project, Failure> {
    let name = if project.is_empty() { "default" } else { project };
    let request = v1::OpenProjectRequest { name: name.to_owned() };
    let ask = |bound| coordinators.call(bound, &request, ProjectsClient::open_project);
    let opened = match ask(FIRST_RESPONSE_TIMEOUT).await {
        // The farm is reachable but has no leader, so wait as long as a submission would.
        Err(status) if leader_hint::is_not_leader(&status) => ask(OUTAGE_TIMEOUT).await,
        opened => opened,
    };
    opened.map_err(|status| rpc_failure("submit the workflow", status))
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
