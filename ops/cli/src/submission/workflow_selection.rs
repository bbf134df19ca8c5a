//! Selects a workflow from `--job` and `--event` when the user did not specify a file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use steading_workflow::{Pipeline, did_you_mean};

use crate::submission::synthetic_event::Event;
use crate::ui::exit::Failure;
use crate::ui::text::clean;
use crate::workflow_files;

/// Returns the only workflow that has all of `jobs` and runs on `event`, or `None` to use the
/// default workflow.
///
/// `stead submit` never selects a workflow by the event alone, because a CI system passes on
/// whichever event triggered it.
pub(crate) fn select_workflow(jobs: &[String], event: &Event) -> Result<Option<PathBuf>, Failure> {
    let (is_played, event) = (event.is_simulated, event.name.as_deref());
    if jobs.is_empty() && !(is_played && event.is_some()) {
        return Ok(None);
    }
    let here = std::env::current_dir()?;
    let has = |it: &Pipeline, key: &String| it.jobs.iter().any(|job| job.key == *key);
    let (have, lack): (Vec<_>, Vec<_>) = workflow_files::parsed(&here).partition(|(_, it)| {
        jobs.iter().all(|key| has(it, key))
            && event.is_none_or(|event| it.on.iter().any(|on| on.event == event))
    });
    let mut have = Vec::from_iter(have.into_iter().map(|(found, _)| found));
    // A project may have copies of a workflow for several forges. Keep only the copy in the first
    // directory.
    let mut folders = BTreeMap::new();
    have.retain(|it| {
        let name = (it.source.clone(), it.file.file_stem().map(ToOwned::to_owned));
        let folder = it.file.parent().map(ToOwned::to_owned);
        *folders.entry(name).or_insert_with(|| folder.clone()) == folder
    });
    // Fall back to the default workflow unless it parsed and did not match. If it is invalid, it
    // may still contain the jobs, and the user should see its errors.
    let may_have = |usual| lack.iter().all(|(found, _)| *found != usual);
    let are_apart = !jobs.is_empty()
        && jobs.iter().all(|key| lack.iter().any(|(_, it)| has(it, key)))
        && !lack.iter().any(|(_, it)| jobs.iter().all(|key| has(it, key)));
    // If no valid workflow matches, look for an invalid workflow that seems to match, so that the
    // user sees its errors.
    let is_unknown = |key: &&String| !lack.iter().any(|(_, it)| has(it, key));
    let unknown = jobs.iter().find(is_unknown).filter(|_| have.is_empty());
    let broken = match (unknown, event) {
        (Some(key), _) => workflow_files::find_invalid(&here, |text| may_have_job(text, key)),
        (None, Some(name)) if jobs.is_empty() && have.is_empty() => {
            workflow_files::find_invalid(&here, |text| may_run_on(text, name))
        }
        _ => None,
    };
    match &have[..] {
        _ if workflow_files::pipeline(None, None, &here).is_ok_and(may_have) => Ok(None),
        [] if broken.is_some() => Ok(broken),
        [] if are_apart => Err(Failure::usage(
            "the selected jobs belong to different workflows\n  \
             hint: start a separate run for each workflow",
        )),
        // Report a job that no workflow defines. Otherwise the user would be asked to choose a
        // workflow, or would get an error about only the default workflow.
        [] if lack.len() > 1
            || workflow_files::pipeline(None, None, &here).is_err() && !lack.is_empty() =>
        {
            let Some(key) = unknown else { return Ok(None) };
            let all = lack.iter().flat_map(|(_, it)| it.jobs.iter().map(|job| &job.key));
            let hint = did_you_mean(key, &Vec::from_iter(all));
            // Without a spelling suggestion, fall back to the default workflow, whose error lists
            // its jobs.
            if hint.is_none() && workflow_files::pipeline(None, None, &here).is_ok() {
                return Ok(None);
            }
            let hint = hint.as_deref().unwrap_or(
                "use the job's ID, not its name; run `stead lint` to check for invalid workflows",
            );
            Err(Failure::usage(format!(
                "job `{}` not found in any workflow\n  hint: {}",
                clean(key),
                clean(hint)
            )))
        }
        [] => Ok(None),
        [one] => Ok(Some(one.file.clone())),
        _ => Err(Failure::usage(format!(
            "multiple workflows {}: {}\n  hint: pass one of them as an argument",
            if jobs.is_empty() { "run on this event" } else { "have this job" },
            workflow_list(&have)
        ))),
    }
}

/// Guesses whether a workflow defines the job `key`. The text may be invalid YAML with arbitrary
/// indentation.
fn may_have_job(text: &str, key: &str) -> bool {
    let mut keys = lines(text, false).flat_map(|line| line.split(':').rev().skip(1));
    keys.any(|it| words(it).last() == Some(key))
}

/// Guesses whether a possibly invalid workflow runs on `event`.
fn may_run_on(text: &str, event: &str) -> bool {
    lines(text, true).flat_map(words).any(|it| it == event)
}

/// Returns the lines of the `on:` section if `in_on_section` is true, and otherwise all other
/// lines. Strips comments.
fn lines(text: &str, in_on_section: bool) -> impl Iterator<Item = &str> {
    let (mut is_on, mut is_in_jobs) = (false, false);
    text.lines().filter_map(|line| line.split('#').next()).filter(move |line| {
        let is_top = !line.starts_with([' ', '\t', '-']);
        match words(line).next() {
            Some("on") if is_top || !is_in_jobs => is_on = true,
            Some("jobs" | "job") => (is_on, is_in_jobs) = (false, true),
            Some(_) if is_top => is_on = false,
            _ => (),
        }
        is_on == in_on_section
    })
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|it: char| !it.is_alphanumeric() && !"-_".contains(it)).filter(|it| !it.is_empty())
}

/// Joins the workflows' paths with commas, for use in a message.
pub(crate) fn workflow_list(pipelines: &[workflow_files::WorkflowFile]) -> String {
    clean(&Vec::from_iter(pipelines.iter().map(|it| &*it.display_path)).join(", ")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_and_events_are_detected_in_invalid_workflows() {
        for (text, job, event) in [
            ("on: release\njobs:\nb:\n  runs-on: x", true, true),
            ("  on: [push, release]\n  job:\n    \"b\": {}", true, true),
            ("\u{feff}on:\n\trelease:\njobs: {a: {}, b: {}}", true, true),
            ("on: push # not on release\njobs:\n  # b:\n  a: {needs: b}", false, false),
            ("on:\n  x: {inputs: {b: {}}}\njobs:\n  release:", false, false),
            ("jobs:\n  a:\n    with:\n      on: release\n  b:", true, false),
            ("---\nname: x\n on: release\njobs:\n  b:", true, true),
            ("on: {push: {branches: [main]}, release: {}}", false, true),
        ] {
            assert_eq!(
                (may_have_job(text, "b"), may_run_on(text, "release")),
                (job, event),
                "{text}"
            );
        }
    }
}
