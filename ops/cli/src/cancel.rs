//! `stead cancel`: asks for the end of a run.

use crate::args;
use crate::exit::Failure;
use crate::follow;
use crate::out;
use crate::reach::{Reach, run_id};
use crate::summary::going;

/// Asks for the end of the run. Does not wait until its processes are gone: `watch` does.
///
/// # Errors
///
/// [`Failure`] where there is no such run, or the farm does not answer.
pub(crate) async fn run(args: args::Cancel) -> Result<(), Failure> {
    let id = run_id(&args.run)?;
    let reach = Reach::surely(&args.coordinated).await?;
    let arguments = reach.arguments.clone();
    reach
        .ask_and_stop(async |reach| {
            // Names the run that is not there, where it is not.
            let ended = reach.run(id).await?.conclusion().to_model();
            match (follow::cancel(&reach.coordinators, id, &args.reason, args.force).await, ended) {
                (Err(Failure::Usage(why)), Some(how)) => {
                    Err(Failure::usage(format!("{why} ({id}: {how})")))
                }
                (answer, _) => answer,
            }
        })
        .await?;
    match args.json {
        true => out::line(going(id, &arguments, &["watch"])),
        false if args.force => out::line(format_args!("{id} is being cancelled")),
        false => out::prose(format!(
            "{id} is being cancelled; jobs and steps with `if: always()` still run unless you \
             pass --force"
        )),
    }
}
