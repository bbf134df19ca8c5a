//! `stead cancel`: cancels a run.

use crate::args;
use crate::farm_handle::{FarmHandle, run_id};
use crate::progress::follow;
use crate::progress::run_summary::in_progress_json;
use crate::ui::exit::Failure;
use crate::ui::output;

/// Requests cancellation and returns without waiting for the jobs to stop. `stead watch` waits for
/// them.
///
/// # Errors
///
/// [`Failure`] if the run does not exist or the farm is unreachable.
pub(crate) async fn run(args: args::Cancel) -> Result<(), Failure> {
    let id = run_id(&args.run)?;
    let farm = FarmHandle::new_unambiguous(&args.coordinated).await?;
    let arguments = farm.farm_options.clone();
    farm.run_and_stop(async |farm| {
        // Fetch the run first, which gives a clear error if the run does not exist.
        let ended = farm.run(id).await?.conclusion().to_model();
        match (follow::cancel(&farm.coordinators, id, &args.reason, args.force).await, ended) {
            (Err(Failure::Usage(why)), Some(how)) => {
                Err(Failure::usage(format!("{why} ({id}: {how})")))
            }
            (answer, _) => answer,
        }
    })
    .await?;
    match args.json {
        true => output::line(in_progress_json(id, &arguments, &["watch"])),
        false if args.force => output::line(format_args!("{id} is being cancelled")),
        false => output::prose(format!(
            "{id} is being cancelled; jobs and steps with `if: always()` still run unless you \
             pass --force"
        )),
    }
}
