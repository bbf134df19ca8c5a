//! Tests edge cases of `pre` and `post` scripts, nested actions and event triggers that other
//! runners have handled incorrectly.

use crate::support::TestDir;
use crate::support::forge::Forge;

/// An action that prints its inputs in each stage. The `post` stage also runs the `end` input as a
/// command, so a test can make that stage fail or hang.
const STAGES: [(&str, &str); 4] = [
    (
        "action.yml",
        "name: x\ninputs: {who: {}, late: {}, end: {}}\n\
         runs: {using: node20, pre: pre, main: main, post: post}\n",
    ),
    ("pre", "echo \"pre [$INPUT_WHO]\"\n"),
    ("main", "echo \"main [$INPUT_WHO]\"\n"),
    ("post", "echo \"post [$INPUT_WHO] [$INPUT_LATE]\"; eval \"$INPUT_END\"\n"),
];

#[test]
fn nested_post_script_sees_outputs_of_earlier_and_later_steps() {
    let forge = Forge { place: TestDir::empty() };
    forge.publish("me/stages", "v1", &STAGES);
    let outer = "name: x\nruns:\n  using: composite\n  steps:
    - {id: one, shell: sh, run: 'echo v=early >> $GITHUB_OUTPUT'}
    - {uses: me/stages@v1, with: {who: '${{ steps.one.outputs.v }}', late: '${{ steps.two.outputs.v }}'}}
    - {id: two, shell: sh, run: 'echo v=later >> $GITHUB_OUTPUT'}
    - {shell: sh, run: 'echo \"variable [$FROM] action [${{ github.action_repository }}]\"'}\n";
    forge.publish("me/outer", "v1", &[("action.yml", outer)]);
    let said = forge.run_job(
        "steps:
      - uses: me/outer@v1
        env: \"${{ fromJSON('{\\\"FROM\\\": \\\"computed\\\"}') }}\"",
    );
    let said = said
        .assert_exit(0)
        .assert_contains("pre []")
        .assert_contains("main [early]")
        .assert_contains("post [early] [later]");
    said.assert_contains("variable [computed] action []");
}

#[test]
fn continue_on_error_and_timeout_apply_to_post_scripts() {
    let forge = Forge { place: TestDir::empty() };
    forge.publish("me/stages", "v1", &STAGES);
    let step = |more: &str| {
        format!("steps: [{{uses: me/stages@v1, with: {{end: exit 3}}{more}}}, {{run: echo next}}]")
    };
    forge.run_job(&step("")).assert_exit(1).assert_contains("a | next");
    forge.run_job(&step(", continue-on-error: true")).assert_exit(0);
    let slow = step(", timeout-minutes: 0.01").replace("exit 3", "sleep 1000");
    forge.run_job(&slow).assert_exit(1).assert_contains("timed out after 0.01 minutes");
}

#[test]
fn post_script_runs_after_the_step_timeout_has_passed() {
    let forge = Forge { place: TestDir::empty() };
    forge.publish("me/stages", "v1", &STAGES);
    let outer = "name: x\nruns: {using: composite, steps: [{uses: me/stages@v1}]}\n";
    forge.publish("me/outer", "v1", &[("action.yml", outer)]);
    // The second step waits until the first step's timeout has passed.
    let said = forge.run_job(
        "steps:
      - {uses: me/outer@v1, timeout-minutes: 0.15}
      - run: end=$(($(date +%s) + 10)); until [ $(date +%s) -ge $end ]; do sleep 0.1; done",
    );
    said.assert_exit(0).assert_contains("post []");
}

/// Fully expanded, these nested actions would have 27,000 steps.
#[test]
fn actions_that_lead_to_more_steps_than_a_job_may_have() {
    let forge = Forge { place: TestDir::empty() };
    let head = "name: x\nruns:\n  using: composite\n  steps:\n";
    let last = "    - {if: false, shell: sh, run: x}\n".repeat(30);
    let inner = |next: u32| format!("    - uses: $/{next}\n").repeat(30);
    let files = [
        ("1/action.yml", format!("{head}{last}")),
        ("2/action.yml", format!("{head}{}", inner(1))),
        ("3/action.yml", format!("{head}{}", inner(2))),
    ];
    let files = files.each_ref().map(|(name, text)| (*name, &**text));
    forge.publish("me/wide", "v1", &files);
    let said = forge.run_job("steps: [{uses: me/wide/3@v1}]").assert_exit(1);
    said.assert_contains("the job exceeds the limit of 20000 steps");
}

#[test]
fn a_run_that_names_its_event_obeys_the_filters_of_on() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on:
  push: {paths: ['src/**']}
  workflow_dispatch: {inputs: {fast: {type: boolean, default: true}}}
  pull_request: {branches: [develop]}
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: echo \"on ${{ github.ref }} fast=${{ github.event.inputs.fast }}\"
      - {run: echo the main branch, if: \"github.ref_name == github.event.repository.default_branch\"}
",
    );
    let run =
        |more: &[&str]| place.run(&[&["run", "p.yml", "--verbose"], more].concat()).assert_exit(0);
    run(&[]).assert_contains("on refs/heads/main").assert_contains("a | the main branch");
    run(&["--changed", "src/deep/a.c"]).assert_contains("on refs/heads/main");
    run(&["--changed", "./src/a.c"]).assert_contains("on refs/heads/main");
    run(&["--changed", "README.md"])
        .assert_contains("p.yml was not triggered: the workflow's path filter");
    run(&["--event", "release"])
        .assert_contains("p.yml was not triggered: the workflow has no `release` trigger");
    run(&["--event", "workflow_dispatch"]).assert_contains("fast=true");
    place.write("event.json", "{\"number\": 7, \"action\": \"opened\"}");
    let request = ["--event", "pull_request", "--event-payload", "event.json"];
    run(&request).assert_contains("on refs/pull/7/merge");
    let mistyped = place.run(&["run", "p.yml", "--event", "pull_requst"]).assert_exit(2);
    mistyped.assert_contains("unknown event `pull_requst`; the workflow runs on `push`, ");
    place.replace(
        "p.yml",
        "on ${{ github.ref }}",
        "${{ github.head_ref }} to ${{ github.base_ref }}",
    );
    run(&["--event", "pull_request"])
        .assert_contains("| main to main fast=")
        .assert_contains("the workflow's branch filter excludes");
}

#[test]
fn a_workflow_that_only_people_or_workflows_start_has_its_inputs() {
    for event in ["workflow_dispatch", "workflow_call"] {
        let place = TestDir::empty();
        let inputs = "dry: {type: boolean, default: true}, dir: {type: string, required: true}";
        let step = "echo ${{ inputs.dry }} ${{ inputs.dir }} ${{ github.event.inputs.dry }}";
        let job = format!("runs-on: ubuntu-latest\n    steps:\n      - run: |\n          {step}");
        place.write(
            "p.yml",
            format!("on: {{{event}: {{inputs: {{{inputs}}}}}}}\njobs:\n  a:\n    {job}\n"),
        );
        let run = |more: &[&str]| place.run(&[&["run", "p.yml", "--verbose"], more].concat());
        run(&[]).assert_exit(2).assert_contains("required input `dir` was not provided");
        run(&["--input", "dir=said"]).assert_exit(0).assert_contains("| true said");
        place.write("event.json", r#"{"inputs": {"dry": false, "dir": "sent"}}"#);
        run(&["--event-payload", "event.json"])
            .assert_exit(0)
            .assert_contains("| false sent false");
        run(&["--event-payload", "event.json", "--input", "dry=true"])
            .assert_exit(0)
            .assert_contains("| true sent");
    }
}

#[test]
fn an_action_that_fails_with_an_older_node_than_it_asks_for_says_so() {
    let forge = Forge { place: TestDir::empty() };
    let action = "name: x\nruns: {using: node24, main: main.js}\n";
    forge.publish("me/new", "v1", &[("action.yml", action), ("main.js", "exit 1")]);
    let said = forge.run_job("steps: [uses: me/new@v1]").assert_exit(1);
    assert!(!said.out.contains("requires Node.js"), "{said}");
    let node = forge.fake_node();
    std::fs::write(&node, std::fs::read_to_string(&node).unwrap().replace("v24", "v20")).unwrap();
    let source = format!("*={}", forge.place.path().join("forge").display());
    let words = [
        "run",
        "src/p.yml",
        "--data-dir",
        "data",
        "--host-env",
        "--actions",
        &source,
        "--node",
        &node,
    ];
    forge
        .place
        .run(&words)
        .assert_exit(1)
        .assert_contains("the action requires Node.js 24 but ran with Node.js 20");
}

#[test]
fn skipped_pre_script_of_a_local_action_is_reported() {
    let forge = Forge { place: TestDir::empty() };
    forge.publish("me/stages", "v1", &STAGES);
    for (name, text) in STAGES {
        forge.place.write(&format!("src/own/{name}"), text);
    }
    let steps = "steps: [uses: actions/checkout@v6, uses: ./own, uses: me/stages@v1]";
    let said =
        forge.run_job(steps).assert_exit(0).assert_contains("skipping the `pre` step of `./own`");
    assert!(!said.out.contains("`pre` step of `me/"), "{said}");
}
