//! Runs the test corpus of a reference workflow parser. Each file must be accepted or rejected as
//! the corpus expects, and the parsed jobs and steps must match.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde_json::Value as Json;
use steading_capabilities::skip;
use steading_workflow::expression::{Contexts, ExpressionHost, Status, interpolate};
use steading_workflow::job::StepKind;
use steading_workflow::{CalledWorkflows, Job, Permissions, Pipeline, parse_with};

/// Options of the reference parser that make it reject workflows which Steading accepts.
const OTHER_OPTIONS: &[&str] = &[
    "max-depth",
    "max-result-size",
    "max-file-size",
    "max-job-limit",
    "max-nested-reusable-workflows-depth",
    // A repository setting for the default token permissions.
    "permissions-policy: LimitedRead",
];

/// The result of checking one corpus file.
enum Outcome {
    Pass,
    /// The file uses an unsupported feature or an option of the reference parser.
    OutOfScope(String),
    Fail(String),
}

#[test]
fn every_corpus_workflow_parses_as_expected() {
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
    let called: CalledWorkflows = called.collect();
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

/// Classifies a file that Steading accepts but the reference parser rejects.
fn accepted(errors: &Json) -> Outcome {
    let message = errors[0]["Message"].as_str().unwrap_or_default();
    if message.contains("Anchors are not currently supported") {
        return Outcome::OutOfScope("anchors are allowed".to_owned());
    }
    Outcome::Fail(format!("accepted, want {errors}"))
}

/// Compares jobs, needs, permissions and steps with the expected result, recursing into called
/// workflows. `given` holds the caller's token permissions.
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
        // For a calling job, the reference parser reports the called workflow's top-level
        // permissions.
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
            // The corpus records an expression either in its own syntax or as its constant value.
            let text = match interpolate(text, &Contexts::new(), &StubHost) {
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

/// Unwraps a value that some corpus files store together with its source position.
fn literal(value: &Json) -> &Json {
    value.get("lit").unwrap_or(value)
}

/// Compares a job's permissions, ignoring scopes that the reference parser does not list.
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

/// A host that always reports success and has no files.
struct StubHost;

impl ExpressionHost for StubHost {
    fn status(&self) -> Status {
        Status::Success
    }

    fn hash_files(&self, _: &[String]) -> Result<String, String> {
        Ok(String::new())
    }
}
