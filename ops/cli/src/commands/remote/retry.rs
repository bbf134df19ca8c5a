//! `stead retry`: re-runs the unsuccessful jobs of a finished run.

use crate::args;
use crate::commands::local::run::{request_retry, retry_locally};
use crate::farm_handle::{FarmHandle, run_id};
use crate::progress::run_summary::in_progress_json;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;

/// Retries a run. On a farm, the command returns immediately, and `stead watch` can follow the run.
/// A local run has no agent left, so it is retried in this process.
///
/// # Errors
///
/// [`Failure`] if the run does not exist, is still in progress or has no failed jobs, or if the
/// farm is unreachable.
pub(crate) async fn run(args: args::Retry) -> Result<Outcome, Failure> {
    let id = args.run.as_deref().map(run_id).transpose()?;
    let farm = FarmHandle::new_unambiguous(&args.coordinated).await?;
    if farm.coordinators.is_local_run() {
        // The retried jobs would run on the active run's agent and inherit that run's privileges:
        // its deployment environments, `sudo` and the user's home directory.
        return Err(Failure::usage(
            "cannot retry while a `stead run` is in progress here\n  \
             hint: wait for it to finish; only the latest local run can be retried, so use \
             `stead run` to repeat an earlier one",
        ));
    }
    let (state, arguments) =
        (farm.local_state_dir().map(ToOwned::to_owned), farm.farm_options.clone());
    if id.is_none() && state.is_none() {
        return Err(Failure::usage(format!(
            "a run ID is required, because the farm's latest run may not be yours\n  \
             hint: list runs with `stead runs{arguments}`"
        )));
    }
    let id = farm
        .run_and_stop(async |farm| {
            let id = crate::commands::inspect::runs::run_or_latest(farm, id).await?;
            // Fetch the run first, which gives a clear error if the run does not exist.
            farm.run(id).await?;
            if state.is_none() {
                request_retry(&farm.coordinators, id, args.redeploy).await?;
            }
            Ok(id)
        })
        .await?;
    if let Some(state) = state {
        return retry_locally(&state, id, &args, &arguments).await;
    }
    match args.json {
        true => output::line(in_progress_json(id, &arguments, &["watch", "cancel"]))?,
        false => output::line(format_args!(
            "retrying {id}; follow it with `stead watch {id}{arguments}`"
        ))?,
    }
    Ok(Outcome::Success)
}
