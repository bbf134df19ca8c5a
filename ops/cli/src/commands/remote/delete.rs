//! `stead delete`: deletes a run, typically because its log shows a secret.

use clap::Args;
use serde_json::json;
use steading_proto::v1;

use crate::args::FarmOrLocalArgs;
use crate::client::services::Pipelines;
use crate::farm_handle::{FarmHandle, run_id};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::clean;

#[derive(Args, Debug)]
pub struct Delete {
    /// Run ID, such as run-7 or 7
    pub run: String,
    /// Confirm the deletion; without this option, only show what would be deleted
    #[arg(long)]
    pub yes: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

/// Deletes the run and waits until its logs are gone from the stores.
///
/// # Errors
///
/// [`Failure`] without `--yes`, or if the farm refuses or does not respond.
pub(crate) async fn run(args: Delete) -> Result<(), Failure> {
    let id = run_id(&args.run)?;
    let farm = FarmHandle::new_unambiguous(&args.coordinated).await?;
    farm.run_and_stop(async |farm| {
        if !args.yes {
            let project = clean(&farm.run(id).await?.project).into_owned();
            return Err(Failure::usage(format!(
                "this would permanently delete {id} of project `{project}` with its logs, \
                     artifacts and cached step results; nothing was changed\n  \
                     hint: pass --yes to confirm"
            )));
        }
        let request = v1::DeleteRunRequest { run_id: id.counter() };
        farm.request("delete the run", &request, Pipelines::delete_run).await
    })
    .await?;
    match args.json {
        true => output::line(json!({ "run": id.to_string(), "deleted": true })),
        false => output::line(format_args!("deleted {id}")),
    }
}
