//! `--job`: which pipeline is meant.

use std::path::PathBuf;

use steading_pipeline::{Pipeline, did_you_mean};

use crate::exit::Failure;
use crate::find;
use crate::text::clean;

/// The pipeline that has these jobs and runs on that event, where that is not the usual one, and no other has them.
pub(crate) fn pipeline_with(
    jobs: &[String],
    event: Option<&str>,
) -> Result<Option<PathBuf>, Failure> {
    if jobs.is_empty() {
        return Ok(None);
    }
    let here = std::env::current_dir()?;
    let has = |it: &Pipeline, key: &String| it.jobs.iter().any(|job| job.key == *key);
    let (have, lack): (Vec<_>, Vec<_>) = find::parsed(&here).partition(|(_, it)| {
        jobs.iter().all(|key| has(it, key))
            && event.is_none_or(|event| it.on.iter().any(|on| on.event == event))
    });
    let have = Vec::from_iter(have.into_iter().map(|(found, _)| found));
    // One with errors may have them, too, and they are to be told.
    let may_have = |usual| lack.iter().all(|(found, _)| *found != usual);
    let are_apart = jobs.iter().all(|key| lack.iter().any(|(_, it)| has(it, key)))
        && !lack.iter().any(|(_, it)| jobs.iter().all(|key| has(it, key)));
    match &have[..] {
        _ if find::pipeline(None, None, &here).is_ok_and(may_have) => Ok(None),
        [] if are_apart => Err(Failure::usage(
            "these jobs are of different pipelines\n  hint: a run is of one pipeline, so make one for each",
        )),
        // Else it would be asked which pipeline is meant, and none is.
        [] if find::pipeline(None, None, &here).is_err() && !lack.is_empty() => {
            let Some(key) = jobs.iter().find(|key| !lack.iter().any(|(_, it)| has(it, key))) else {
                return Ok(None);
            };
            let all = lack.iter().flat_map(|(_, it)| it.jobs.iter().map(|job| &job.key));
            let hint = did_you_mean(key, &Vec::from_iter(all));
            let hint = hint
                .as_deref()
                .unwrap_or("say its id, not its name; `stead lint` tells of files with errors");
            Err(Failure::usage(format!(
                "no pipeline has a job `{}`\n  hint: {}",
                clean(key),
                clean(hint)
            )))
        }
        [] => Ok(None),
        [one] => Ok(Some(one.file.clone())),
        _ => Err(Failure::usage(format!(
            "several pipelines have that job: {}\n  hint: name one of them",
            names(&have)
        ))),
    }
}

/// For a message.
pub(crate) fn names(pipelines: &[find::Found]) -> String {
    clean(&Vec::from_iter(pipelines.iter().map(|it| &*it.shown)).join(", ")).into_owned()
}
