//! Tests the limits on a plan's job count and size, the sharing of large values between specs, and
//! what a spec contains.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::json;

use super::{Scenario, plan, specs};
use crate::{Plan, RunInfo, Submission};

/// The largest event payload that is accepted from GitHub.
const EVENT_BYTES: usize = 1 << 20;

#[test]
fn a_run_with_too_many_jobs_is_rejected_entirely() {
    let legs = |jobs: usize| {
        let mut text = "on: push\njobs:\n".to_owned();
        for job in 0..jobs {
            let numbers: Vec<String> = (0..250).map(|n| n.to_string()).collect();
            let matrix = numbers.join(", ");
            let strategy = format!("strategy: {{matrix: {{n: [{matrix}]}}}}");
            writeln!(text, "  j{job}: {{runs-on: x, {strategy}, steps: []}}").unwrap();
        }
        text
    };
    assert_eq!(planned(&legs(40), &Overrides::default()).unwrap().jobs.len(), 10_000);
    let refused = planned(&legs(41), &Overrides::default()).unwrap_err();
    assert_eq!(refused, "ci.yml: the run has more than 10000 jobs");
    // Jobs from earlier plans count toward the limit.
    assert!(planned(&legs(1), &Overrides { jobs: 9_751, ..Overrides::default() }).is_err());
    assert!(planned(&legs(1), &Overrides { jobs: 9_750, ..Overrides::default() }).is_ok());
}

#[test]
fn a_chain_of_thousands_of_jobs_is_planned_without_recursion() {
    let mut text = "on: push\njobs:\n  a0: {runs-on: x, if: false, steps: []}\n".to_owned();
    for job in 1..5_000 {
        writeln!(text, "  a{job}: {{runs-on: x, needs: a{}, steps: []}}", job - 1).unwrap();
    }
    let plan = planned(&text, &Overrides::default()).unwrap();
    assert_eq!((plan.jobs.len(), plan.complete), (5_000, true));
}

#[test]
fn a_large_event_is_stored_once_for_all_legs() {
    let event = "x".repeat(EVENT_BYTES);
    let github = json!({"event": {"text": event}});
    let overrides = Overrides { github: Some(github.clone()), ..Overrides::default() };
    let text = "on: push
jobs:
  a: {runs-on: x, strategy: {matrix: {n: [1, 2, 3]}}, steps: [{run: a}]}
  b: {runs-on: x, steps: [{run: b}]}
";
    let plan = planned(text, &overrides).unwrap();
    let own: usize = plan.jobs.iter().map(|job| job.bytes()).sum();
    assert!(own < 8 << 10, "{own} bytes for 4 jobs");
    assert_eq!(plan.parts.len(), 1);
    assert!(plan.jobs.iter().all(|job| job.labels == ["x", "steading.parts"]));
    let specs: Vec<_> = specs(&plan).collect();
    assert!(specs.iter().all(|spec| spec.contexts["github"]["event"] == github["event"]));
    assert_eq!(specs[0].contexts["github"]["job"], "a");
    assert_eq!(specs[3].contexts["github"]["job"], "b");
    assert_eq!(specs[2].contexts["matrix"], json!({"n": 3}));
}

#[test]
fn only_large_or_often_copied_values_become_separate_blobs() {
    let has_parts = |event: usize, legs: &[u32]| {
        let github = json!({"event": {"text": "x".repeat(event)}});
        let overrides = Overrides { github: Some(github), ..Overrides::default() };
        let matrix = format!("strategy: {{matrix: {{n: {legs:?}}}}}");
        let text =
            format!("on: push\njobs: {{a: {{runs-on: x, {matrix}, steps: [{{run: a}}]}}}}\n");
        !planned(&text, &overrides).unwrap().parts.is_empty()
    };
    let legs: Vec<u32> = (0..250).collect();
    assert_eq!([50 << 10, 70 << 10].map(|event| has_parts(event, &[1])), [false, true]);
    assert_eq!([3 << 10, 5 << 10].map(|event| has_parts(event, &legs)), [false, true]);
}

#[test]
fn jobs_that_exceed_the_plan_size_limit_are_rejected() {
    let vars = Some(json!({"BIG": "x".repeat(4 * EVENT_BYTES)}));
    let overrides = Overrides { vars, ..Overrides::default() };
    for job in [
        "matrix: {n: [1, 2, 3, 4, 5], text: ['${{ vars.BIG }}']}}, steps: []",
        "matrix: {n: [1, 2, 3, 4, 5]}}, name: '${{ vars.BIG }}', steps: []",
        "matrix: {n: [1, 2, 3, 4, 5]}}, environment: '${{ vars.BIG }}', steps: []",
        "matrix: {n: [1, 2, 3, 4, 5]}}, concurrency: '${{ vars.BIG }}', steps: []",
    ] {
        let text = format!("on: push\njobs:\n  a: {{runs-on: x, strategy: {{{job}}}\n");
        let refused = planned(&text, &overrides).unwrap_err();
        assert_eq!(refused, "ci.yml: the run's job definitions exceed 16 MiB in total", "{job}");
    }
}

#[test]
fn calls_that_exceed_the_plan_size_limit_are_rejected() {
    let vars = Some(json!({"BIG": "x".repeat(4 * EVENT_BYTES)}));
    let overrides = Overrides { vars, ..Overrides::default() };
    let called = "on: {workflow_call: {inputs: {a: {type: string}}, secrets: {s: }}}
jobs: {one: {runs-on: x, steps: []}}";
    for more in [
        "with: {a: '${{ vars.BIG }}'}",
        "name: '${{ vars.BIG }}'",
        "secrets: {s: '${{ matrix.big }}'}",
    ] {
        let strategy = "strategy: {matrix: {n: [1, 2, 3, 4, 5], big: ['${{ vars.BIG }}']}}";
        let text = format!("on: push\njobs:\n  a: {{uses: ./c.yml, {strategy}, {more}}}\n");
        let mut scenario = Scenario::calling(&text, &[("c.yml", called)]);
        let refused = planned_of(&mut scenario, &overrides).unwrap_err();
        assert_eq!(refused, "ci.yml: the run's job definitions exceed 16 MiB in total", "{more}");
    }
}

#[test]
fn an_input_that_all_legs_of_a_call_share_counts_less() {
    let overrides =
        Overrides { vars: Some(json!({"BIG": "x".repeat(800 << 10)})), ..Overrides::default() };
    let called = "on: {workflow_call: {inputs: {a: {type: string}, b: {type: string}}}}
jobs: {one: {if: false, runs-on: x, steps: []}}";
    for (legs, inputs, fits) in [
        (30, "a: '${{ vars.BIG }}'", true),
        (90, "a: '${{ vars.BIG }}'", false),
        (30, "a: '${{ vars.BIG }}${{ matrix.n }}'", false),
        (30, "a: '${{ vars.BIG }}', b: '${{ vars.BIG }}'", false),
    ] {
        let all = Vec::from_iter(0..legs);
        let rest = format!("strategy: {{matrix: {{n: {all:?}}}}}, with: {{{inputs}}}");
        let text = format!("on: push\njobs:\n  a: {{uses: ./c.yml, {rest}}}\n");
        let mut scenario = Scenario::calling(&text, &[("c.yml", called)]);
        assert_eq!(planned_of(&mut scenario, &overrides).is_ok(), fits, "{legs} with {inputs}");
    }
}

#[test]
fn inputs_without_a_value_count_in_each_leg_too() {
    let inputs = String::from_iter((0..1_000).map(|n| format!("a{n}: {{type: string}},")));
    let called = format!(
        "on: {{workflow_call: {{inputs: {{{inputs}}}}}}}\njobs: {{one: {{runs-on: x, steps: []}}}}"
    );
    for (legs, fits) in [(20, true), (200, false)] {
        let all = Vec::from_iter(0..legs);
        let text = format!(
            "on: push\njobs:\n  a: {{uses: ./c.yml, strategy: {{matrix: {{n: {all:?}}}}}}}"
        );
        let mut scenario = Scenario::calling(&text, &[("c.yml", &called)]);
        assert_eq!(planned_of(&mut scenario, &Overrides::default()).is_ok(), fits, "{legs}");
    }
}

#[test]
fn a_plan_that_reads_the_run_id_requires_the_run() {
    let run = RunInfo::new("7", 2);
    for (name, asks, told) in [
        ("${{ github . run_id }}", true, "7"),
        ("${{ github['run_number'] }}", true, "7"),
        ("${{ github.run_attempt }}", true, "2"),
        ("${{ fromJSON(toJSON(github)).run_id }}", true, "7"),
        ("${{ github.ref }}", false, "refs/heads/main"),
    ] {
        let text = format!(
            "on: push\njobs: {{a: {{name: \"{name}\", runs-on: x, \
             steps: [{{run: '${{{{ github.run_id }}}}'}}]}}}}"
        );
        assert_eq!(
            planned(&text, &Overrides::default()).unwrap().needs_run_identity,
            asks,
            "{name}"
        );
        let plan = planned(&text, &Overrides { run: Some(run), ..Overrides::default() }).unwrap();
        assert_eq!((plan.needs_run_identity, plan.jobs[0].name.as_str()), (false, told));
        // The spec omits the run ID, so that identical jobs of different runs share one spec.
        assert_eq!(specs(&plan).next().unwrap().contexts["github"].get("run_id"), None);
    }
}

#[test]
fn a_job_gets_the_secrets_that_it_names() {
    let run: BTreeMap<String, String> =
        ["A", "B", "GITHUB_TOKEN"].map(|name| (name.to_owned(), "x".to_owned())).into();
    for (step, want) in [
        ("run: echo A", "GITHUB_TOKEN"),
        ("run: 'echo ${{ secrets.a }}'", "A GITHUB_TOKEN"),
        ("{run: x, env: {X: \"${{ secrets['B'] }}\"}}", "B GITHUB_TOKEN"),
        ("{uses: actions/checkout@v4, with: {token: '${{ secrets.B }}'}}", "B GITHUB_TOKEN"),
        (
            "{run: x, x-steading: {cache: {inputs: [], outputs: [o], secrets: [B]}}}",
            "B GITHUB_TOKEN",
        ),
        ("run: echo ${{ toJSON(secrets) }}", "A B GITHUB_TOKEN"),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps:\n    - {step}\n");
        let plan = planned(&text, &Overrides::default()).unwrap();
        let seen = specs(&plan).next().unwrap().visible_secrets(&run).unwrap();
        assert_eq!(seen.into_keys().collect::<Vec<_>>().join(" "), want, "{step}");
    }
}

/// Submission fields that a test overrides.
#[derive(Default)]
struct Overrides {
    github: Option<serde_json::Value>,
    vars: Option<serde_json::Value>,
    run: Option<RunInfo<'static>>,
    jobs: usize,
}

fn planned(text: &str, overrides: &Overrides) -> Result<Plan, String> {
    planned_of(&mut Scenario::new(text), overrides)
}

fn planned_of(scenario: &mut Scenario, overrides: &Overrides) -> Result<Plan, String> {
    scenario.with_submission(|submission| {
        let submission = Submission {
            github: overrides.github.as_ref().unwrap_or(submission.github),
            vars: overrides.vars.as_ref().unwrap_or(submission.vars),
            run: overrides.run,
            jobs: overrides.jobs,
            ..submission.clone()
        };
        plan(&submission, &BTreeMap::new(), &BTreeSet::new())
    })
}

#[test]
fn a_plan_does_not_read_the_jobs_that_earlier_plans_have_settled() {
    let mut scenario = Scenario::new(
        "on: push
jobs:
  a: {runs-on: x, steps: []}
  b: {runs-on: x, needs: a, if: always(), steps: []}
  c: {runs-on: x, needs: b, if: failure(), steps: []}",
    );
    scenario.plan();
    scenario.apply_event("a failure");
    scenario.plan();
    scenario.apply_event("b success");
    let (mut ended, mut created) = (scenario.ended.clone(), scenario.created.clone());
    ended.remove("a");
    created.remove("a");
    let mut memo = std::mem::take(&mut scenario.memo);
    let next =
        scenario.with_submission(|it| crate::plan_next(it, &ended, &created, &mut memo, Vec::new));
    assert_eq!(super::describe(&next.unwrap()), "run c; complete");
}
