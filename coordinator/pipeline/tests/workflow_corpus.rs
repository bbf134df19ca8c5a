//! The workflow files that others wrote: accepted or refused as they say, and
//! the parts that the model keeps are the same.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde_json::Value as Json;
use steading_capabilities::skip;
use steading_pipeline::expression::{Contexts, Status, World, interpolate};
use steading_pipeline::job::StepKind;
use steading_pipeline::{Called, Job, Permissions, Pipeline, parse_with};

/// Options of the other reader that make it refuse what is good here.
const OTHER_OPTIONS: &[&str] = &[
    "max-depth",
    "max-result-size",
    "max-file-size",
    "max-job-limit",
    "max-nested-reusable-workflows-depth",
    // A repository's setting: what jobs may that say nothing.
    "permissions-policy: LimitedRead",
];

/// What a file came to.
enum Outcome {
    Pass,
    /// Something that is not built, or an option of the other reader.
    OutOfScope(String),
    Fail(String),
}

#[test]
fn every_workflow_of_the_corpus_is_read_as_its_authors_say() {
    let Some(folder) = corpora() else {
        skip("corpora", "STEADING_CORPORA is not set");
        return;
    };
    let (mut passed, mut failures) = (0, Vec::new());
    let mut out_of_scope: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for file in files(folder.join("workflow-reader")) {
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).expect("a corpus file can be read");
        match check(&name, &text) {
            Outcome::Pass => passed += 1,
            Outcome::OutOfScope(why) => out_of_scope.entry(why).or_default().push(name),
            Outcome::Fail(why) => failures.push(format!("{name}: {why}")),
        }
    }
    let aside: usize = out_of_scope.values().map(Vec::len).sum();
    println!("workflow corpus: {passed} pass, {} fail, {aside} out of scope:", failures.len());
    for (why, names) in &out_of_scope {
        println!("  {} × {why}: {}", names.len(), names.join(", "));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(passed > 0, "no file was found");
}

fn check(name: &str, text: &str) -> Outcome {
    let parts: Vec<&str> = text.split("\n---\n").collect();
    let [options, workflow, files @ .., expected] = parts.as_slice() else {
        return Outcome::Fail("want options, a workflow and a result".to_owned());
    };
    let called =
        files.as_chunks::<2>().0.iter().map(|file| (file[0].trim().to_owned(), file[1].to_owned()));
    let called: Called = called.collect();
    let expected: Json = serde_json::from_str(expected).expect("the result is JSON");
    let refused = !expected["errors"].is_null();
    match (parse_with(name, workflow.as_bytes(), None, &called), refused) {
        (Ok(parsed), false) => {
            let with_called = !options.contains("skip-reusable-workflows: true");
            match differences(&parsed.pipeline, &expected, None, with_called) {
                None => Outcome::Pass,
                Some(why) => Outcome::Fail(why),
            }
        }
        (Ok(_), true) => match OTHER_OPTIONS.iter().find(|option| options.contains(**option)) {
            Some(option) => Outcome::OutOfScope(format!("option `{option}` of the other reader")),
            None => accepted(&expected["errors"]),
        },
        (Err(errors), refused) => {
            let mut built = errors.iter().filter(|error| !error.warning);
            let built = built.find(|error| !error.message.ends_with("not supported yet"));
            match (built, refused) {
                (Some(error), false) if error.message.starts_with("invalid YAML") => {
                    Outcome::OutOfScope("YAML that only the other reader takes".to_owned())
                }
                (None, _) => Outcome::OutOfScope(errors[0].message.clone()),
                (Some(_), true) => Outcome::Pass,
                (Some(error), false) => Outcome::Fail(format!("refused: {error}")),
            }
        }
    }
}

/// Where we accept what the other reader refuses on purpose.
fn accepted(errors: &Json) -> Outcome {
    let message = errors[0]["Message"].as_str().unwrap_or_default();
    if message.contains("Anchors are not currently supported") {
        return Outcome::OutOfScope("anchors are allowed".to_owned());
    }
    Outcome::Fail(format!("accepted, want {errors}"))
}

/// Jobs, needs, permissions, steps with their ids, scripts and actions, and the same of what is
/// called. `given`: what a caller's token may do.
fn differences(
    pipeline: &Pipeline,
    expected: &Json,
    given: Option<&Permissions>,
    with_called: bool,
) -> Option<String> {
    let jobs = expected["jobs"].as_array()?;
    if jobs.len() != pipeline.jobs.len() {
        return Some(format!("{} jobs, want {}", pipeline.jobs.len(), jobs.len()));
    }
    for (job, wanted) in pipeline.jobs.iter().zip(jobs) {
        if literal(&wanted["id"]) != job.key.as_str() {
            return Some(format!("job `{}`, want {}", job.key, wanted["id"]));
        }
        let needs: Vec<&str> = job.needs.iter().map(|need| need.key.as_str()).collect();
        let wanted_needs = wanted["needs"].as_array().into_iter().flatten();
        let wanted_needs: Vec<&Json> = wanted_needs.map(literal).collect();
        if needs != wanted_needs {
            return Some(format!("`{}` needs {needs:?}, want {}", job.key, wanted["needs"]));
        }
        let given = job.permissions.as_ref().or(pipeline.permissions.as_ref()).or(given);
        // Of a call the other reader tells what is asked for at the top of what is called.
        let called = job.call.as_ref().and_then(|call| call.pipeline.permissions.as_ref());
        if let Some(why) = other_permissions(job, called.or(given), &wanted["permissions"]) {
            return Some(why);
        }
        if let Some(call) = job.call.as_ref().filter(|_| with_called)
            && let Some(why) = differences(&call.pipeline, wanted, given, with_called)
        {
            return Some(format!("called by `{}`: {why}", job.key));
        }
        let steps = wanted["steps"].as_array().cloned().unwrap_or_default();
        if steps.len() != job.steps.len() {
            return Some(format!("{} steps, want {}", job.steps.len(), steps.len()));
        }
        for (step, wanted) in job.steps.iter().zip(&steps) {
            if literal(&wanted["id"]) != step.id.as_str() {
                return Some(format!("step `{}`, want {}", step.id, wanted["id"]));
            }
            let (what, text) = match &step.kind {
                StepKind::Run { script, .. } => ("run", &script.value),
                StepKind::Uses { action, .. } => ("uses", action),
                StepKind::Cancel { step } => ("cancel", step),
                StepKind::Wait { steps } => {
                    let (what, ids) = match steps {
                        Some(ids) => ("wait", Json::from(ids.clone())),
                        None => ("wait-all", Json::Bool(true)),
                    };
                    if wanted[what] != ids {
                        return Some(format!("`{}` waits for {ids}, want {wanted}", step.id));
                    }
                    continue;
                }
            };
            if wanted["background"].as_bool().unwrap_or(false) != step.background {
                return Some(format!("`{}` in the background: {}", step.id, step.background));
            }
            // An expression is written as its own form there, or as the constant that it is.
            let text = match interpolate(text, &Contexts::new(), &Quiet) {
                Ok(value) => value.to_text(),
                Err(_) => text.clone(),
            };
            if literal(&wanted[what]).is_string() && literal(&wanted[what]) != text.as_str() {
                return Some(format!("{what} {text:?}, want {}", wanted[what]));
            }
        }
    }
    None
}

/// A value, without the place that some files give with it.
fn literal(value: &Json) -> &Json {
    value.get("lit").unwrap_or(value)
}

/// Scopes that the other reader has not heard of are left aside.
fn other_permissions(job: &Job, given: Option<&Permissions>, wanted: &Json) -> Option<String> {
    for (scope, level) in wanted.as_object().into_iter().flatten() {
        let ours = given.map_or("nothing", |given| given.level(scope).as_str());
        if *level != ours {
            return Some(format!("`{}` may `{scope}: {ours}`, want {level}", job.key));
        }
    }
    None
}

fn files(folder: PathBuf) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)
        .expect("the corpus can be listed")
        .map(|entry| entry.expect("the corpus can be listed").path())
        .collect();
    files.sort();
    files
}

#[allow(clippy::disallowed_methods, reason = "a test finds the corpora through the environment")]
fn corpora() -> Option<PathBuf> {
    std::env::var("STEADING_CORPORA").ok().map(PathBuf::from)
}

/// No status, no files.
struct Quiet;

impl World for Quiet {
    fn status(&self) -> Status {
        Status::Success
    }

    fn hash_files(&self, _: &[String]) -> Result<String, String> {
        Ok(String::new())
    }
}
