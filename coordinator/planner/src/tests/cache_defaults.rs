//! Tests how the `cache` setting of jobs and workflows reaches steps.

use super::*;
use steading_workflow::job::{CacheSpec, StepSpec};

#[test]
fn a_default_skips_actions_secrets_background_steps_and_opt_outs() {
    let plan = first_plan(
        "on: push
x-steading: {cache: true}
jobs:
  a:
    runs-on: x
    steps:
      - run: make
      - uses: actions/checkout@v4
      - run: push ${{ secrets.KEY }}
      - {run: push, env: {TOKEN: '${{ github.token }}'}}
      - {run: date, x-steading: {cache: false}}
      - {run: serve, background: true}
  b:
    runs-on: x
    x-steading: {cache: false}
    steps: [run: make, {run: make, x-steading: {cache: true}}]
  c: {runs-on: x, env: {KEY: '${{ secrets.KEY }}'}, steps: [run: make]}
",
    );
    assert_eq!(caches(&plan), ["cached, -, -, -, -, -", "-, cached", "-"]);
}

#[test]
fn ignore_and_env_accumulate_and_the_innermost_setting_decides_the_network() {
    let plan = first_plan(
        "on: push
x-steading: {cache: {ignore: a, env: A, network: true}}
jobs:
  a: {runs-on: x, steps: [run: make, {run: make, x-steading: {cache: {inputs: [], ignore: b}}}]}
  b: {runs-on: x, x-steading: {cache: {env: B, network: false}}, steps: [run: make]}
",
    );
    assert_eq!(caches(&plan), ["cached a A network, cached a b A", "cached a A B offline"]);
}

#[test]
fn a_default_never_replaces_the_network_requests_of_a_deployment() {
    let plan = first_plan(
        "on: push
x-steading: {cache: {network: true}}
jobs:
  a: {runs-on: x, environment: test, steps: [run: deploy]}
  b: {runs-on: x, environment: test, x-steading: {cache: {network: true}}, steps: [run: deploy]}
  c: {runs-on: x, x-steading: {repeatable: false}, steps: [run: deploy]}
",
    );
    assert_eq!(caches(&plan), ["-", "cached", "cached"]);
}

#[test]
fn each_caller_passes_its_own_default_to_a_called_workflow() {
    let caller = "on: push
x-steading: {cache: {ignore: a}}
jobs:
  a: {uses: ./called.yml}
  b: {uses: ./called.yml, x-steading: {cache: false}}
  c: {uses: ./called.yml, permissions: {id-token: write}, x-steading: {cache: {ignore: c}}}
  d: {uses: o/r/.github/workflows/called.yml@v1}
  e: {uses: o/r/.github/workflows/called.yml@v1, permissions: {id-token: write}}
";
    let called = "on: workflow_call\njobs: {j: {runs-on: x, steps: [run: make]}}";
    let files = [("called.yml", called), ("o/r/.github/workflows/called.yml@v1", called)];
    let plan = Scenario::calling(caller, &files).plan();
    assert_eq!(caches(&plan), ["cached a", "-", "cached a c", "cached a", "-"]);
}

#[test]
fn the_cache_flag_yields_to_the_workflows_own_setting() {
    for (setting, wanted) in
        [("", "cached"), ("cache: false", "-"), ("cache: {env: A}", "cached A")]
    {
        let mut run = Scenario::new(&format!(
            "on: push\nx-steading: {{{setting}}}\njobs: {{a: {{runs-on: x, steps: [run: make]}}}}"
        ));
        run.pipeline.cache_by_default();
        assert_eq!(caches(&run.plan()), [wanted]);
    }
}

#[test]
fn cache_settings_do_not_make_a_step_with_a_secret_safe_to_repeat() {
    let plan = first_plan(
        "on: push
jobs:
  a: {runs-on: x, steps: [{run: 'push ${{ secrets.KEY }}', x-steading: {cache: true}}]}
",
    );
    assert!(plan.jobs[0].credentials.is_some());
}

/// Summarizes the cache settings of each job's steps.
fn caches(plan: &Plan) -> Vec<String> {
    let summary = |cache: &CacheSpec| {
        let mut words = vec!["cached"];
        words.extend(cache.ignore.iter().chain(&cache.env).map(String::as_str));
        words.extend(cache.network_max_age_s.map(|_| "network"));
        words.extend(cache.blocks_network.then_some("offline"));
        words.join(" ")
    };
    let step = |step: &StepSpec| step.cache.as_ref().map_or_else(|| "-".to_owned(), summary);
    specs(plan).map(|spec| Vec::from_iter(spec.steps.iter().map(step)).join(", ")).collect()
}
