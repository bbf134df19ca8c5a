//! `stead watch`: follows an existing run until it finishes.

use std::path::Path;
use std::time::Instant;

use steading_cas::Blobs;
use steading_model::RunId;

use crate::args;
use crate::artifacts;
use crate::coordinators::Coordinators;
use crate::exit::{Ended, Failure};
use crate::follow::{self, Options, Over};
use crate::out;
use crate::reach::{Reach, run_id};
use crate::runs::or_newest;
use crate::screen::{Screen, Stream};
use crate::signals::Signals;
use crate::summary::{Summary, get_artifacts};
use crate::text::{clean, count};

/// Follows the run. SIGINT and SIGTERM stop the command without cancelling the run.
///
/// # Errors
///
/// [`Failure`] if the run does not exist or the farm stays unreachable.
pub(crate) async fn run(args: args::Watch) -> Result<Ended, Failure> {
    let started = Instant::now();
    let named = args.run.as_deref().map(run_id).transpose()?;
    let reach = Reach::new(&args.coordinated).await?;
    let mut signals = Signals::catch()?;
    let mut screen = Screen::new(if args.json { Stream::Stderr } else { Stream::Stdout });
    let over = reach
        .ask_and_stop(async |reach| {
            let run = tokio::select! {
                run = async { reach.run(or_newest(reach, named).await?).await } => run?,
                () = signals.next() => return Ok(None),
            };
            let id = RunId::from_counter(run.run_id);
            let jobs = count(run.jobs.len() as u64, "job");
            let only = if run.part.is_empty() { "" } else { " with " };
            let so_far = if run.conclusion().to_model().is_none() { " so far" } else { "" };
            screen.prose(&clean(&format!("{id}: {}{only}{}, {jobs}{so_far}", run.name, run.part)));
            let options = Options {
                verbose: args.verbose,
                cancel_on_signal: false,
                json: args.json,
                asked: format!("{} {id}", reach.arguments),
            };
            let (coordinators, blobs) = (reach.coordinators.clone(), reach.blobs.clone());
            follow::follow(coordinators, blobs, id, options, &mut screen, &mut signals)
                .await
                .map(Some)
        })
        .await?;
    let Some(over) = over else { return Ok(Ended::Interrupted) };
    if over.interrupted && over.view.run().conclusion().to_model().is_none() {
        out::tell(format!(
            "note: stopped watching; to cancel the run: stead cancel{}\n",
            over.options.asked
        ));
    }
    if !over.interrupted {
        // Report the run's own duration, because the run may have finished long before this command
        // started.
        let run = over.view.run();
        let took_ms = run.finished_ms.checked_sub(run.began_ms()).filter(|_| run.created_ms > 0);
        conclude(&screen, &over, took_ms.unwrap_or_else(|| ms_since(started)))?;
    } else if args.json {
        conclude(&screen, &over, ms_since(started))?;
    }
    Ok(over.ended())
}

/// Downloads the artifacts into `dir`, if set, and prints the run's summary even if the download
/// fails.
///
/// # Errors
///
/// [`Failure`] if the download fails, or as for [`print_summary`].
pub(crate) async fn fetch_and_conclude(
    (coordinators, blobs): (&Coordinators, &Blobs),
    dir: Option<&Path>,
    (screen, over): (&Screen, &mut Over),
    started: Instant,
) -> Result<(), Failure> {
    let mut fetched = Ok(Vec::new());
    if let Some(dir) = dir.filter(|_| !over.abandoned) {
        fetched = artifacts::fetch(coordinators, blobs, over.view.run(), None, dir).await;
        fetched.iter().flatten().for_each(|one| screen.line(one.to_string()));
        over.left.is_fetched = fetched.is_ok();
    }
    conclude(screen, over, ms_since(started))?;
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
fn conclude(screen: &Screen, over: &Over, wall_ms: u64) -> Result<(), Failure> {
    let Options { json, asked, .. } = &over.options;
    if let Some(all) = over.left.unfetched() {
        screen.line(format!("download {}: {}", count(all, "artifact"), get_artifacts(asked)));
    }
    let summary = Summary::new(over.view.run(), over.view.jobs(), wall_ms);
    screen.prose(summary.text().trim_end());
    for command in summary.going_on(asked) {
        screen.line(format!("  the run may still be in progress: {command}"));
    }
    if *json {
        out::line(summary.with(over.left.clone(), asked).json())?;
    }
    Ok(())
}
