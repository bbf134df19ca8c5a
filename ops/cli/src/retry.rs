//! `stead retry`: lets a run that has ended go on.

use crate::args;
use crate::exit::{Ended, Failure};
use crate::out;
use crate::reach::{Reach, run_id};
use crate::run::{again, retry};
use crate::summary::going;

/// Asks a farm for it, and does not wait until the run has ended again: `watch` does. One of
/// `stead run` has no agent left, and goes on in this process.
///
/// # Errors
///
/// [`Failure`] where there is no such run, it goes on, nothing of it failed, or the farm
/// does not answer.
pub(crate) async fn run(args: args::Retry) -> Result<Ended, Failure> {
    let id = args.run.as_deref().map(run_id).transpose()?;
    let reach = Reach::surely(&args.coordinated).await?;
    if reach.coordinators.is_of_local_run() {
        // Its agent would give the jobs what that run was allowed: environments, `sudo`, the person's home.
        return Err(Failure::usage(
            "cannot retry while a `stead run` is in progress here\n  \
             hint: wait for it to finish; only the latest local run can be retried, so use \
             `stead run` to repeat an earlier one",
        ));
    }
    let (state, arguments) = (reach.left_in().map(ToOwned::to_owned), reach.arguments.clone());
    if id.is_none() && state.is_none() {
        return Err(Failure::usage(format!(
            "a run ID is required, because the farm's latest run may not be yours\n  \
             hint: list runs with `stead runs{arguments}`"
        )));
    }
    let id = reach
        .ask_and_stop(async |reach| {
            let id = crate::runs::or_newest(reach, id).await?;
            // Names the run that is not there, where it is not.
            reach.run(id).await?;
            if state.is_none() {
                retry(&reach.coordinators, id, args.redeploy).await?;
            }
            Ok(id)
        })
        .await?;
    if let Some(state) = state {
        return again(&state, id, &args, &arguments).await;
    }
    match args.json {
        true => out::line(going(id, &arguments, &["watch", "cancel"]))?,
        false => {
            out::line(format_args!("retrying {id}; follow it with `stead watch {id}{arguments}`"))?
        }
    }
    Ok(Ended::Success)
}
