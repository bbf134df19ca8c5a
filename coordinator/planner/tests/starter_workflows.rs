//! Checks that GitHub's starter workflows parse, and can be planned for each of their triggers.
//!
//! `STEADING_STARTER_WORKFLOWS` names a checkout of actions/starter-workflows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use steading_capabilities::skip;
use steading_planner::{ExecutionSite, Submission, Verdict, plan};
use steading_workflow::{Pipeline, parse};

const DIRECTORIES: &[&str] = &["automation", "ci", "code-scanning", "deployments", "pages"];

/// The percentage of workflows that must pass.
const GOOD_PERCENT: usize = 85;

/// The values that GitHub substitutes for the templates' placeholders.
const PLACEHOLDERS: &[(&str, &str)] = &[
    ("$default-branch", "main"),
    ("$protected-branches", "main"),
    ("$cron-daily", "'25 4 * * *'"),
    ("$cron-weekly", "'25 4 * * 3'"),
    ("$codeql-languages-matrix", "language: [python]"),
];

#[test]
fn nearly_every_starter_workflow_is_read_and_planned() {
    let Some(folder) = checkout() else {
        skip("starter-workflows", "STEADING_STARTER_WORKFLOWS is not set");
        return;
    };
    let mut refused: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let files = files(&folder);
    for file in &files {
        let name = file.strip_prefix(&folder).unwrap_or(file).display().to_string();
        let mut text = fs::read_to_string(file).expect("a workflow can be read");
        for (placeholder, value) in PLACEHOLDERS {
            text = text.replace(placeholder, value);
        }
        if let Err(why) = check(&name, &text) {
            refused.entry(why).or_default().push(name);
        }
    }
    let bad: usize = refused.values().map(Vec::len).sum();
    let good = files.len() - bad;
    println!("starter workflows: {good} of {} are good", files.len());
    for (why, names) in &refused {
        println!("  {} × {why}: {}", names.len(), names.join(", "));
    }
    assert!(!files.is_empty(), "no workflow was found");
    assert!(good * 100 >= files.len() * GOOD_PERCENT, "only {good} of {}", files.len());
}

/// Parses and plans a workflow. A parse error is returned without its position, so that equal
/// errors can be grouped.
fn check(name: &str, text: &str) -> Result<(), String> {
    let parsed = parse(name, text.as_bytes(), None).map_err(|errors| {
        let mut errors = errors.iter().filter(|error| !error.warning);
        errors.next().map_or_else(String::new, |error| error.message.clone())
    })?;
    for trigger in &parsed.pipeline.on {
        planned(&parsed.pipeline, &trigger.event)?;
    }
    Ok(())
}

fn planned(pipeline: &Pipeline, event: &str) -> Result<(), String> {
    let inputs = pipeline.inputs(event).iter();
    let inputs =
        inputs.map(|input| (input.name.clone(), input.default.clone().unwrap_or_default()));
    let inputs: serde_json::Map<String, serde_json::Value> = inputs.collect();
    let github = serde_json::json!({
        "event_name": event,
        "ref": "refs/heads/main",
        "ref_name": "main",
        "repository": "someone/something",
        "sha": "0123456789abcdef0123456789abcdef01234567",
        "event": {"repository": {"default_branch": "main"}},
    });
    let submission = Submission {
        pipeline,
        source: "",
        git: "",
        github: &github,
        inputs: &inputs.into(),
        vars: &serde_json::json!({}),
        environment_vars: &Default::default(),
        env: &[],
        cancelled: false,
        run: None,
        jobs: 0,
        site: ExecutionSite::CheckOnly,
        selection: &Default::default(),
    };
    let plan = plan(&submission, &BTreeMap::new(), &BTreeSet::new())?;
    for job in plan.jobs {
        if let Verdict::Fail(why) = job.verdict {
            return Err(format!("planned for `{event}`: {why}"));
        }
    }
    Ok(())
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for name in DIRECTORIES {
        for entry in fs::read_dir(folder.join(name)).into_iter().flatten() {
            let path = entry.expect("the folder can be listed").path();
            if path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

#[allow(clippy::disallowed_methods, reason = "a test finds the files through the environment")]
fn checkout() -> Option<PathBuf> {
    std::env::var("STEADING_STARTER_WORKFLOWS").ok().map(PathBuf::from)
}
