//! Tests parsing and validation of `action.yml` for JavaScript, composite and Docker actions.

use crate::Diagnostic;
use crate::action::{Action, ActionInput, Runs, Stages, check_action, parse_action};
use crate::job::{StepKind, Text};

#[test]
fn undefined_inputs_and_steps_produce_warnings() {
    let text = "inputs: {version: {}}
outputs:
  good: {value: '${{ steps.Find.outputs.it }}'}
  bad: {value: '${{ steps.found.outputs.it }}'}
runs:
  using: composite
  steps:
    - {id: find, shell: sh, run: 'echo ${{ inputs.VERSION }} ${{ inputs[env.A] }} ${{ toJSON(inputs) }}'}
    - {shell: sh, run: 'true', if: inputs.verison}
";
    let warnings = check_action("action.yml", text.as_bytes()).unwrap();
    let warnings = Vec::from_iter(
        warnings.iter().map(|it| (it.line, &*it.message, it.hint.as_deref().unwrap())),
    );
    assert_eq!(
        warnings,
        [
            (
                4,
                "`steps.found` is always empty: no step has the id `found`",
                "set `id` on the step that you want to reference"
            ),
            (9, "the action has no input `verison`", "did you mean `version`?"),
        ]
    );
}

#[test]
fn a_javascript_action_is_read() {
    let action = parse_ok(
        "name: 'Setup'
description: 'uses ${{ nothing here is an expression }}'
author: someone
inputs:
  version:
    description: 'Which ${{ one }}'
    required: true
  latest:
    default: false
  retries: {default: 3, Required: 'TRUE', deprecationmessage: 'say less'}
  token: {default: \"${{ github.server_url == 'https://github.com' && github.token || '' }}\"}
  plain:
outputs:
  path: {description: where}
runs: {using: Node24, main: dist/index.js, post: dist/post.js, post-if: success()}
branding: {icon: code, color: yellow}
",
    );
    assert_eq!(action.name, "Setup");
    let defaults: Vec<_> = action.inputs.iter().map(|input| value(&input.default)).collect();
    let token = "${{ github.server_url == 'https://github.com' && github.token || '' }}";
    assert_eq!(defaults, [None, Some("false"), Some("3"), Some(token), None]);
    assert_eq!(
        action.inputs[2],
        ActionInput {
            name: "retries".into(),
            default: action.inputs[2].default.clone(),
            deprecation: Some("say less".into()),
        }
    );
    assert_eq!(action.outputs, []);
    let Runs::Node(Stages { main, pre, pre_if, post, post_if, .. }) = &action.runs else {
        panic!("{action:?}");
    };
    assert_eq!((main.as_str(), pre, pre_if), ("dist/index.js", &None, &None));
    assert_eq!((post.as_deref(), value(post_if)), (Some("dist/post.js"), Some("success()")));
}

#[test]
fn a_composite_action_is_read() {
    let action = parse_ok(
        "name: both
inputs: {flag: {default: 'true'}}
outputs: {key: {description: x, value: '${{ steps.one.outputs.key }}'}}
runs:
  using: composite
  steps:
    - id: one
      run: echo ${{ inputs.flag }}
      shell: bash
      working-directory: ''
      if: runner.os != 'Windows' && always()
    - {run: dir, shell: cmd, continue-on-error: true}
    - {uses: ./other, with: {a: 1}, env: {A: '${{ env.B }}'}}
    - uses: docker://alpine
    - uses: docker://run_3
    - {run: a, shell: sh}
    - {run: b, shell: sh}
",
    );
    assert_eq!(value(&Some(action.outputs[0].1.clone())), Some("${{ steps.one.outputs.key }}"));
    let Runs::Composite { steps } = &action.runs else { panic!("{action:?}") };
    let ids: Vec<&str> = steps.iter().map(|step| step.id.as_str()).collect();
    assert_eq!(ids, ["one", "__run", "__self", "__alpine", "__run_3", "__run_2", "__run_4"]);
    let StepKind::Uses { action, with } = &steps[2].kind else { panic!("{steps:?}") };
    assert_eq!((action.as_str(), with[0].1.value.as_str()), ("./other", "1"));
}

#[test]
fn a_docker_action_is_read() {
    let Runs::Docker(image, stages) = parse_ok(
        "runs:
  using: docker
  image: docker://alpine:3
  args: ['${{ inputs.a }}', '', 2]
  env: {A: '${{ inputs.b }}'}
  entrypoint: /main
  pre-entrypoint: /before
  post-entrypoint: /after
  post-if: failure()
",
    )
    .runs
    else {
        panic!("it is no image")
    };
    let args: Vec<String> = image.args.unwrap().into_iter().map(|arg| arg.value).collect();
    assert_eq!(args, ["${{ inputs.a }}", "", "2"]);
    assert_eq!((image.image.as_str(), image.env.len()), ("docker://alpine:3", 1));
    assert_eq!((stages.main.as_str(), stages.pre.as_deref()), ("/main", Some("/before")));
    assert_eq!(stages.post.as_deref().zip(value(&stages.post_if)), Some(("/after", "failure()")));
    let plain = parse_ok("runs: {using: docker, image: Dockerfile}").runs;
    assert_eq!(plain, Action::from_image("Dockerfile".into()).runs);
}

#[test]
fn invalid_actions_are_reported() {
    let step = |step: &str| format!("runs: {{using: composite, steps: [{step}]}}");
    for (text, wanted) in [
        (
            String::new(),
            "action.yml:1:1: the file is empty (an action requires at least `runs`, as in `runs: {using: node24, main: index.js}`)",
        ),
        (
            "name: x".into(),
            "action.yml:1:1: `runs` is missing (an action requires at least `runs`, as in `runs: {using: node24, main: index.js}`)",
        ),
        ("[]".into(), "action.yml:1:1: an action must be a mapping, found a sequence"),
        (
            "runs: {using: node22, main: x}".into(),
            "action.yml:1:15: unsupported value `node22` for `using` (expected `node24`, `node20`, `composite` or `docker`)",
        ),
        (
            "runs: {using: node24}".into(),
            "action.yml:1:7: `main` is missing in `runs` (set `main` to the script to run)",
        ),
        (
            "runs: {using: docker}".into(),
            "action.yml:1:7: `image` is missing in `runs` (expected `Dockerfile` or `docker://IMAGE`)",
        ),
        ("runs: {using: composite}".into(), "action.yml:1:7: `steps` is missing in `runs`"),
        (
            "inputs: {a: {default: '${{ inputs.b }}'}}\nruns: {using: node20, main: x}".into(),
            "action.yml:1:28: invalid expression: Unrecognized named-value: 'inputs' (contexts available here: `github`, `strategy`, `matrix`, `job` and `runner`)",
        ),
        (
            "inputs: {a: {}, A: {}}\nruns: {using: node20, main: x}".into(),
            "action.yml:1:17: `A` is already defined in this mapping (keys must be unique, ignoring case)",
        ),
        (
            step("{run: x}"),
            "action.yml:1:34: `shell` is missing in this step (every `run` step of a composite action requires a shell, such as `shell: bash`)",
        ),
        (
            step("{run: x, shell: sh, timeout-minutes: 1}"),
            "action.yml:1:54: unknown key `timeout-minutes` in a step (valid keys: `name`, `id`, `if`, `env`, `continue-on-error`, `run`, `shell`, `working-directory`, `uses` and `with`)",
        ),
        (
            step("{run: '${{ secrets.a }}', shell: sh}"),
            "action.yml:1:45: invalid expression: Unrecognized named-value: 'secrets' (contexts available here: `github`, `inputs`, `strategy`, `matrix`, `steps`, `job`, `runner` and `env`)",
        ),
    ] {
        let errors = parse_action("action.yml", text.as_bytes()).unwrap_err();
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors, [wanted], "{text}");
    }
}

fn value(text: &Option<Text>) -> Option<&str> {
    text.as_ref().map(|text| text.value.as_str())
}

fn parse_ok(text: &str) -> Action {
    let errors = |errors: Vec<Diagnostic>| -> Action { panic!("{}\n{text}", errors[0]) };
    parse_action("action.yml", text.as_bytes()).unwrap_or_else(errors)
}
