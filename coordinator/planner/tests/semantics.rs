//! Tests planning behaviour that workflows written for GitHub rely on. The compatibility guide
//! refers to these tests by name.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use steading_planner::{ExecutionSite, Plan, Submission, Verdict, plan};
use steading_workflow::{StoredSpec, parse};

#[test]
fn a_job_has_six_hours_unless_it_says_otherwise() {
    let plan = planned(
        "on: push
jobs:
  a: {runs-on: x, steps: []}
  b: {runs-on: x, steps: [], timeout-minutes: 5}
",
    );
    let minutes = plan.jobs.iter().map(|job| match &job.verdict {
        Verdict::Run(spec) => StoredSpec::read(spec).unwrap().spec().unwrap().timeout_ms / 60_000,
        _ => 0,
    });
    assert_eq!(minutes.collect::<Vec<_>>(), [360, 5]);
}

#[test]
fn an_if_is_asked_before_there_is_a_matrix() {
    let plan = planned(
        "on: push
jobs:
  a:
    if: github.ref == 'refs/heads/other'
    strategy: {matrix: {a: [1, 2], b: \"${{ fromJSON('no JSON') }}\"}}
    runs-on: x
    steps: []
",
    );
    let jobs = plan.jobs.iter().map(|job| (&*job.name, matches!(job.verdict, Verdict::Skip(_))));
    assert_eq!(jobs.collect::<Vec<_>>(), [("a", true)]);
}

fn planned(text: &str) -> Plan {
    let parsed = parse("ci.yml", text.as_bytes(), None);
    let pipeline = parsed.unwrap_or_else(|errors| panic!("{}", errors[0])).pipeline;
    let submission = Submission {
        pipeline: &pipeline,
        source: "",
        git: "",
        github: &json!({"ref": "refs/heads/main"}),
        inputs: &json!({}),
        vars: &json!({}),
        environment_vars: &Default::default(),
        env: &[],
        cancelled: false,
        run: None,
        jobs: 0,
        site: ExecutionSite::CheckOnly,
        selection: &Default::default(),
    };
    plan(&submission, &BTreeMap::new(), &BTreeSet::new()).expect("a small plan fits")
}

#[test]
fn what_github_passes_over_below_an_event_is_a_warning_and_has_no_effect() {
    let text = "on:
  pull_request: {branch: main, tags: [v1], paths: , types: [open]}
  workflow_dispatch: {inputs: {a: {type: choice, options: [x], default: y}}}
jobs: {a: {runs-on: ubuntu-latest, steps: []}}";
    let parsed = parse("ci.yml", text.as_bytes(), None).unwrap();
    let warnings =
        Vec::from_iter(parsed.warnings.iter().map(|it| (&*it.message, it.hint.as_deref())));
    assert_eq!(
        warnings,
        [
            (
                "`branch` in `pull_request` has no effect, as on GitHub",
                Some("did you mean `branches`?")
            ),
            ("`tags` in `pull_request` has no effect, as on GitHub", Some("remove the key")),
            ("`paths` is empty and has no effect", Some("remove the key")),
            ("unknown activity type `open` for `pull_request`", Some("did you mean `opened`?")),
            ("`default` must be one of `x`, found `y`", Some("the default is ignored")),
        ]
    );
    let filters = Vec::from_iter(parsed.pipeline.on[0].filters.iter().map(|it| &*it.name));
    assert_eq!(filters, ["types"]);
    assert_eq!(parsed.pipeline.inputs("workflow_dispatch")[0].default, None);
}

#[test]
fn versions_below_an_event_stay_as_they_are_written_and_two_empty_filters_are_none() {
    let text = "on:
  pull_request: {branches: [2.0, 3.10]}
  push: {branches: , tags: }
  workflow_dispatch: {inputs: {a: {type: choice, options: [3.9, 3.10], default: 3.10}}}
jobs: {a: {runs-on: ubuntu-latest, steps: []}}";
    let pipeline = parse("ci.yml", text.as_bytes(), None).unwrap().pipeline;
    assert_eq!(pipeline.on[0].filters[0].patterns, ["2.0", "3.10"]);
    assert!(pipeline.on[1].filters.is_empty());
    assert_eq!(pipeline.inputs("workflow_dispatch")[0].default, Some("3.10".into()));
}
