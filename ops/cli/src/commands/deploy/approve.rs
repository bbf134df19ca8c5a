//! `stead approve`: approves a deployment request or a repository event.

use clap::Args;

use crate::args::ProjectArgs;
use crate::commands::deploy;
use crate::commands::setup::events;
use crate::ui::exit::{Failure, Outcome};

#[derive(Args, Debug)]
pub struct Approve {
    /// What to approve: a deployment request (request-7), all deployment requests of a run (run-7),
    /// or an event by its number from `stead events`
    #[arg(value_name = "REQUEST|RUN|EVENT")]
    pub what: String,
    /// Only proceed if the request or event is for this commit (a SHA or SHA prefix)
    #[arg(long, value_name = "SHA")]
    pub commit: Option<String>,
    #[command(flatten)]
    pub word: deploy::DecisionArgs,
    #[command(flatten)]
    pub of: ProjectArgs,
}

/// Approves an event if the argument is a plain number, and otherwise a deployment request.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn run(Approve { what, commit, word, of }: Approve) -> Result<Outcome, Failure> {
    let Ok(event) = what.parse() else {
        return deploy::vote(&what, commit, word, of).await.map(|()| Outcome::Success);
    };
    if word.withdraw || word.sign_off || word.digest.or(word.reject).or(word.emergency).is_some() {
        return Err(Failure::usage(format!(
            "`{what}` is an event number, but the given options only apply to deployment \
             requests\n  \
             hint: for a deployment request, pass `request-{what}`"
        )));
    }
    events::approve(event, commit, of).await
}
