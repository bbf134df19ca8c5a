//! `stead watch`: follows an existing run until it finishes.

use std::path::Path;
use std::time::Instant;

use steading_cas::Blobs;
use steading_model::RunId;

use crate::args;
use crate::client::coordinators::Coordinators;
use crate::commands::inspect::artifacts;
use crate::commands::inspect::runs::run_or_latest;
use crate::farm_handle::{FarmHandle, run_id};
use crate::progress::follow::{self, FollowOptions, FollowResult};
use crate::progress::run_summary::{Summary, download_command};
use crate::progress::screen::{Screen, Stream};
use crate::signals::Signals;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{clean, count};

/// Follows the run. SIGINT and SIGTERM stop the command without cancelling the run.
///
/// # Errors
///
/// [`Failure`] if the run does not exist or the farm stays unreachable.
pub(crate) async fn run(args: args::Watch) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let named = args.run.as_deref().map(run_id).transpose()?;
    let farm = FarmHandle::new(&args.coordinated).await?;
    let mut signals = Signals::catch()?;
    let mut screen = Screen::new(if args.json { Stream::Stderr } else { Stream::Stdout });
    let followed = farm
        .run_and_stop(async |farm| {
            let run = tokio::select! {
                run = async { farm.run(run_or_latest(farm, named).await?).await } => run?,
                () = signals.next() => return Ok(None),
            };
            let id = RunId::from_counter(run.run_id);
            let jobs = count(run.jobs.len() as u64, "job");
            let only = if run.part.is_empty() { "" } else { " with " };
            let so_far = if run.conclusion().to_model().is_none() { " so far" } else { "" };
            screen.prose(&clean(&format!("{id}: {}{only}{}, {jobs}{so_far}", run.name, run.part)));
            let options = FollowOptions {
                verbose: args.verbose,
                cancel_on_signal: false,
                json: args.json,
                run_args: format!("{} {id}", farm.farm_options),
            };
            let (coordinators, blobs) = (farm.coordinators.clone(), farm.blobs.clone());
            follow::follow(coordinators, blobs, id, options, &mut screen, &mut signals)
                .await
                .map(Some)
        })
        .await?;
    let Some(followed) = followed else { return Ok(Outcome::Interrupted) };
    if followed.interrupted && followed.view.run().conclusion().to_model().is_none() {
        output::eprint_wrapped(format!(
            "note: stopped watching; to cancel the run: stead cancel{}\n",
            followed.options.run_args
        ));
    }
    if !followed.interrupted {
        // Report the run's own duration, because the run may have finished long before this command
        // started.
        let run = followed.view.run();
        let took_ms = run.finished_ms.checked_sub(run.began_ms()).filter(|_| run.created_ms > 0);
        print_summary(&screen, &followed, took_ms.unwrap_or_else(|| ms_since(started)))?;
    } else if args.json {
        print_summary(&screen, &followed, ms_since(started))?;
    }
    Ok(followed.outcome())
}

/// Downloads the artifacts into `dir`, if set, and prints the run's summary even if the download
/// fails.
///
/// # Errors
///
/// Fails if the download fails or if [`print_summary`] fails.
pub(crate) async fn download_and_print_summary(
    (coordinators, blobs): (&Coordinators, &Blobs),
    dir: Option<&Path>,
    (screen, followed): (&Screen, &mut FollowResult),
    started: Instant,
) -> Result<(), Failure> {
    let mut fetched = Ok(Vec::new());
    if let Some(dir) = dir.filter(|_| !followed.abandoned) {
        fetched = artifacts::fetch(coordinators, blobs, followed.view.run(), None, dir).await;
        fetched.iter().flatten().for_each(|one| screen.line(one.to_string()));
        followed.details.is_fetched = fetched.is_ok();
    }
    print_summary(screen, followed, ms_since(started))?;
    fetched.map(drop)
}

pub fn ms_since(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Prints the run's summary.
///
/// # Errors
///
/// [`Failure::Farm`] if the JSON summary cannot be written to stdout.
fn print_summary(screen: &Screen, followed: &FollowResult, wall_ms: u64) -> Result<(), Failure> {
    let FollowOptions { json, run_args: asked, .. } = &followed.options;
    if let Some(all) = followed.details.unfetched() {
        screen.line(format!("download {}: {}", count(all, "artifact"), download_command(asked)));
    }
    let summary = Summary::new(followed.view.run(), followed.view.jobs(), wall_ms);
    screen.prose(summary.text().trim_end());
    for command in summary.in_progress_commands(asked) {
        screen.line(format!("  the run may still be in progress: {command}"));
    }
    if *json {
        output::line(summary.with_details(followed.details.clone(), asked).json())?;
    }
    Ok(())
}
