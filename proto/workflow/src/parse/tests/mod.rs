//! Tests the workflow parser's output and diagnostics for valid, invalid and pathological files.

mod action_metadata;
mod steading_settings;
mod workflow_calls;

use proptest::prelude::*;

use super::parse;
use crate::job::{CacheSpec, StepSpec};
use crate::workflow::{InputKind, Pipeline};

const STEPS: &str = "    steps: [{run: x}]\n";

#[test]
fn every_mistake_has_a_position_and_a_hint() {
    for (text, wanted) in [
        (
            "",
            "ci.yml:1:1: the file is empty (a workflow requires at least `on: push` and `jobs: {NAME: {runs-on: …, steps: […]}}`)",
        ),
        (
            "on: push\n",
            "ci.yml:1:1: `jobs` is missing (a workflow requires at least `on: push` and `jobs: {NAME: {runs-on: …, steps: […]}}`)",
        ),
        (
            "on: push\njobs: {}\n",
            "ci.yml:2:7: `jobs` must contain at least one job (a workflow requires at least `on: push` and `jobs: {NAME: {runs-on: …, steps: […]}}`)",
        ),
        (
            "on: push\nname: ! grep a",
            "ci.yml:2:7: the tag `!` is not supported (YAML reads a leading `!` as a tag; put the value in quotes)",
        ),
        (
            "on:\n  push: {\n  tags: a\n  }\nname: a: b",
            "ci.yml:5:8: invalid YAML: mapping values are not allowed in this context (quote a value that contains `: `, or write it as a `|` block)",
        ),
        ("[]", "ci.yml:1:1: a workflow must be a mapping, found a sequence"),
        (
            "on: {push: [}",
            "ci.yml:1:13: invalid YAML: while parsing a node, did not find expected node content (check this line and the lines above for wrong indentation or an unclosed quote or bracket)",
        ),
        (
            "on: push\njob:\n  a: 1\njobs: {a: {runs-on: x, steps: []}}",
            "ci.yml:2:1: unknown key `job` in a workflow (did you mean `jobs`?)",
        ),
        (
            "on: push\njobs: {a: {runs-on: x, steps: [{run: make, cache: true}]}}",
            "ci.yml:2:44: unknown key `cache` in a step (move the key under `x-steading`, as in `x-steading: {cache: …}`)",
        ),
        (
            "on: push\njobs:\n  a:\n    runs-on: x\n    steps:\n      - run: echo a: b\n",
            "ci.yml:6:20: invalid YAML: mapping values are not allowed in this context (quote a value that contains `: `, or write it as a `|` block)",
        ),
        (
            "on: psuh\njobs: {a: {runs-on: x, steps: []}}",
            "ci.yml:1:5: unknown event `psuh` (did you mean `push`?)",
        ),
        (
            "on: {schedule: [{cron: '* * *'}]}\njobs: {a: {runs-on: x, steps: []}}",
            "ci.yml:1:24: invalid cron expression `* * *` (expected five fields: minute, hour, day of month, month, day of week)",
        ),
        (
            "name: ${{ github.ref }}\non: push\njobs: {a: {runs-on: x, steps: []}}",
            "ci.yml:1:7: an expression is not allowed here (use a literal value)",
        ),
        (
            "on: push\non: push\njobs: {}",
            "ci.yml:2:1: `on` is already defined in this mapping (keys must be unique, ignoring case)",
        ),
        (
            "on: push\njobs: {}\n---\nmore: 1",
            "ci.yml:3:1: found a second YAML document; only one is allowed",
        ),
        (
            "on: !!set push\njobs: {}",
            "ci.yml:1:5: the tag `tag:yaml.org,2002:set` is not supported (YAML reads a leading `!` as a tag; put the value in quotes)",
        ),
    ] {
        check(text, wanted);
    }
}

#[test]
fn every_mistake_in_a_job_has_a_position_and_a_hint() {
    for (job, wanted) in [
        (
            "    steps: [{run: x}]\n",
            "ci.yml:4:5: `runs-on` is missing in this job (for example, `runs-on: ubuntu-latest`)",
        ),
        (
            "    runs-on: []\n    steps: [{run: x}]\n",
            "ci.yml:4:14: `runs-on` must contain at least one label",
        ),
        (
            "    runs-on: x\n    step: []\n",
            "ci.yml:5:5: unknown key `step` in a job (did you mean `steps`?)",
        ),
        (
            "    runs-on: x\n    steps: {run: x}\n",
            "ci.yml:5:12: `steps` must be a sequence, found a mapping",
        ),
        (
            "    runs-on: x\n    steps: [{name: x}]\n",
            "ci.yml:5:13: a step requires `run` or `uses`",
        ),
        (
            "    runs-on: x\n    steps: [{run: x, uses: actions/checkout@v4}]\n",
            "ci.yml:5:22: a step cannot have both `run` and `uses` (split it into two steps)",
        ),
        (
            "    runs-on: x\n    steps: [{run: x, with: {a: b}}]\n",
            "ci.yml:5:22: `with` cannot be used with `run`",
        ),
        (
            "    runs-on: x\n    steps: [{run: x, shell: fish}]\n",
            "ci.yml:5:29: unknown shell `fish` (expected `bash`, `sh`, `python`, `pwsh`, or a command with `{0}` in place of the script path)",
        ),
        (
            "    runs-on: x\n    steps: [{uses: checkout}]\n",
            "ci.yml:5:20: invalid action reference `checkout` (expected `{org}/{repo}[/path]@ref`, as in `actions/checkout@v4`, or `./path`)",
        ),
        (
            "    runs-on: x\n    steps: [{id: a, run: x}, {id: A, run: x}]\n",
            "ci.yml:5:35: step id `A` is already used in this job (step ids must be unique, ignoring case)",
        ),
        (
            "    runs-on: x\n    steps: [{id: __a, run: x}]\n",
            "ci.yml:5:18: id `__a` must not start with `__` (this prefix is reserved for generated ids)",
        ),
        (
            "    runs-on: x\n    timeout-minutes: soon\n    steps: []\n",
            "ci.yml:5:22: `timeout-minutes` must be a number or an expression, found a string",
        ),
        (
            "    runs-on: x\n    continue-on-error: 'yes'\n    steps: []\n",
            "ci.yml:5:24: `continue-on-error` must be `true`, `false` or an expression, found a string",
        ),
        (
            "    runs-on: x\n    strategy: {matrix: {os: []}}\n    steps: []\n",
            "ci.yml:5:29: matrix variable `os` has no values",
        ),
        (
            "    runs-on: x\n    permissions: {contents: all}\n    steps: []\n",
            "ci.yml:5:29: invalid value `all` for permission `contents` (valid values: `read`, `write` and `none`)",
        ),
        (
            "    runs-on: x\n    needs: b\n    steps: []\n",
            "ci.yml:5:12: job `a` needs unknown job `b` (defined jobs: `a`)",
        ),
    ] {
        check(&format!("on: push\njobs:\n  a:\n{job}"), wanted);
    }
}

#[test]
fn invalid_expressions_report_their_position() {
    let job = |rest: &str| format!("on: push\njobs:\n  a:\n    runs-on: x\n{rest}");
    for (rest, wanted) in [
        (
            "    steps:\n      - run: |\n          ${{ x }}\n          ${{ github }}\n          ${{ github }}\n",
            "ci.yml:7:15: invalid expression: Unrecognized named-value: 'x' (contexts available here: `github`, `inputs`, `vars`, `needs`, `strategy`, `matrix`, `secrets`, `steps`, `job`, `runner` and `env`)",
        ),
        (
            "    steps:\n      - run: |\n          ${{ a( }}\n          ${{ github }}\n          ${{ github }}\n",
            "ci.yml:7:16: invalid expression: Unexpected end of expression: '(' (expected a value or a closing bracket)",
        ),
        (
            "    if: github.ref = 1\n    steps: []\n",
            "ci.yml:5:20: invalid expression: Unexpected symbol: '=' (run `stead expr 'EXPRESSION'` to test an expression)",
        ),
        (
            "    if: ${{ matrix.os }}\n    steps: []\n",
            "ci.yml:5:13: invalid expression: Unrecognized named-value: 'matrix' (contexts available here: `github`, `inputs`, `vars` and `needs`)",
        ),
        (
            "    steps: [{run: x, if: secrets.a}]\n",
            "ci.yml:5:26: invalid expression: Unrecognized named-value: 'secrets' (contexts available here: `github`, `inputs`, `vars`, `needs`, `strategy`, `matrix`, `steps`, `job`, `runner` and `env`)",
        ),
        (
            "    steps: [{run: x, if: \"success('a')\"}]\n",
            "ci.yml:5:27: invalid expression: Too many parameters supplied: 'success' (run `stead expr 'EXPRESSION'` to test an expression)",
        ),
        (
            "    steps:\n      - run: |\n          first\n          echo ${{ foo.bar }}\n",
            "ci.yml:8:20: invalid expression: Unrecognized named-value: 'foo' (contexts available here: `github`, `inputs`, `vars`, `needs`, `strategy`, `matrix`, `secrets`, `steps`, `job`, `runner` and `env`)",
        ),
        (
            "    steps: [{run: 'a ${{ github.sha'}]\n",
            "ci.yml:5:22: invalid expression: `${{` has no closing `}}` (write an expression as `${{ … }}`)",
        ),
        (
            "    steps: [{run: 'a ${{ }}'}]\n",
            "ci.yml:5:22: invalid expression: nothing between `${{` and `}}` (write an expression as `${{ … }}`)",
        ),
        (
            "    steps: [{run: '${{ \"a\" }}'}]\n",
            "ci.yml:5:24: invalid expression: Unexpected symbol: '\"a\"' (use single quotes for strings in expressions)",
        ),
        (
            "    name: ${{ hashFiles('a') }}\n    steps: []\n",
            "ci.yml:5:15: invalid expression: Unrecognized function: 'hashFiles' (functions available here: `case`, `contains`, `endsWith`, `format`, `fromJSON`, `join`, `startsWith` and `toJSON`)",
        ),
    ] {
        check(&job(rest), wanted);
    }
}

#[test]
fn a_dependency_cycle_is_reported() {
    check(
        &format!(
            "on: push\njobs:\n  a:\n    needs: c\n    runs-on: x\n{STEPS}  b:\n    needs: [A]\n    runs-on: x\n{STEPS}  c:\n    needs: b\n    runs-on: x\n{STEPS}"
        ),
        "ci.yml:4:12: dependency cycle in `needs`: a → c → b → a (remove one of these dependencies)",
    );
}

#[test]
fn unsupported_keys_are_rejected_by_name() {
    for (step, what) in [
        ("{run: x, x-steading: {spot: never}}", "5:35: `spot`"),
        ("{run: x, x-steading: {cache: {inputs: [], mounts: []}}}", "5:55: `mounts`"),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps: [{step}]\n");
        check(&text, &format!("ci.yml:{what} is not supported yet"));
    }
}

#[test]
fn background_control_steps_are_validated() {
    for (steps, wanted) in [
        ("{id: a, run: x, background: true}, {wait: A}, {wait-all: }, {cancel: a}", ""),
        ("{parallel: [{run: x}, {uses: actions/checkout@v6}]}, {wait-all: true}", ""),
        ("{run: x}, {wait: a}", "5:30: warning: no earlier background step has the id `a`"),
        ("{parallel: [{wait-all: }]}", "5:25: `wait-all` is not allowed in `parallel`"),
        ("{wait-all: , if: always()}", "5:26: unknown key `if` in a step with `wait-all`"),
        (
            "{run: x, background: maybe}",
            "5:34: `background` must be `true` or `false`, found a string",
        ),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps: [{steps}]\n");
        let parsed = parse("ci.yml", text.as_bytes(), None);
        let diagnostics = match parsed {
            Ok(parsed) => parsed.warnings,
            Err(errors) => errors,
        };
        let diagnostics: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
        let is_reported =
            diagnostics.first().is_some_and(|it| it.starts_with(&format!("ci.yml:{wanted}")));
        assert!(is_reported || diagnostics.is_empty() && wanted.is_empty(), "{diagnostics:?}");
    }
}

#[test]
fn invalid_containers_are_reported() {
    for (rest, wanted) in [
        ("container: {env: {}}", "5:16: `image` is missing in `container`"),
        ("container: {image: x, ports: 80}", "5:34: `ports` must be a sequence, found a number"),
        (
            "services: {a: {image: x, credentials: {username: u}}}",
            "5:43: `password` is missing in `credentials`",
        ),
        (
            "services: {a: x, A: x}",
            "5:22: `A` is already defined in this mapping (keys must be unique, ignoring case)",
        ),
        ("services: {a: ''}", "5:19: the service image must not be empty"),
        (
            "services: {a: '${{ secrets.x }}'}",
            "5:24: invalid expression: Unrecognized named-value: 'secrets' (contexts available here: `github`, `inputs`, `vars`, `needs`, `strategy` and `matrix`)",
        ),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n    {rest}\n{STEPS}");
        check(&text, &format!("ci.yml:{wanted}"));
    }
}

#[test]
fn ten_errors_are_reported_and_the_rest_counted() {
    let text = format!(
        "on: push\n{}jobs: {{a: {{runs-on: x, steps: []}}}}\n",
        (0..15).map(|n| format!("k{n}: 1\n")).collect::<String>()
    );
    let errors = parse("ci.yml", text.as_bytes(), None).unwrap_err();
    assert_eq!(errors.len(), 11, "{errors:?}");
    assert_eq!(errors[0].line, 2);
    assert_eq!(errors[10].to_string(), "ci.yml: and 5 more errors");
}

#[test]
fn warnings_are_reported_after_errors() {
    let text = "on: push
jobs:
  a:
    runs-on: x
    steps:
      - run: echo ${{ github.head_ref }}
      - uses: some/action@main
      - uses: some/action@0123456789abcdef0123456789abcdef01234567
      - uses: actions/setup-node@v4
      - uses: some
";
    let diagnostics = parse("ci.yml", text.as_bytes(), None).unwrap_err();
    let diagnostics: Vec<_> =
        diagnostics.iter().map(|one| (one.warning, one.line, &one.message[..])).collect();
    let stranger = "`github.head_ref` is untrusted input, and using it directly in a script allows script injection";
    assert_eq!(
        diagnostics,
        [
            (false, 10, "invalid action reference `some`"),
            (true, 6, stranger),
            (true, 7, "`some/action@main` is not pinned, so its code can change at any time"),
        ]
    );
}

#[test]
fn pathological_files_are_parsed_quickly() {
    let head = "on: push\njobs:\n  a:\n    runs-on: x\n";
    let script = |line: &str| format!("{head}    steps:\n      - run: |\n{}", line.repeat(15_000));
    let keys: String = (0..60_000).map(|n| format!("    k{n}: 1\n")).collect();
    let jobs: String =
        (0..9_000).map(|n| format!("  a{n}: {{runs-on: x, needs: b{n}, steps: []}}\n")).collect();
    for text in [
        script("          ${{ github.head_ref }} ${{ github.ref }}\n"),
        script("          ${{ foo }} ${{ bar }}\n"),
        format!("{head}{keys}"),
        format!("on: push\njobs:\n{jobs}"),
    ] {
        assert!(text.len() < 1 << 20);
        let diagnostics = parse("ci.yml", text.as_bytes(), None);
        let diagnostics = diagnostics.map_or_else(|errors| errors, |parsed| parsed.warnings);
        assert!((10..=120).contains(&diagnostics.len()), "{}", diagnostics.len());
    }
}

#[test]
fn binary_and_oversized_files_are_rejected() {
    let text = b"on: push\nname: \xc3\xa4\xff\n";
    let errors = parse("ci.yml", text, None).unwrap_err();
    assert_eq!(errors[0].to_string(), "ci.yml:2:8: invalid UTF-8 (save the file as UTF-8)");
    let errors = parse("ci.yml", &vec![b'#'; 2 << 20], None).unwrap_err();
    assert_eq!(
        errors[0].to_string(),
        "ci.yml: the file is too large: 2097152 bytes, the limit is 1048576"
    );
}

/// The YAML specification forbids this indentation, but other parsers accept it.
#[test]
fn indentation_is_ignored_inside_brackets_and_quotes() {
    let text = "on: push
jobs:
  a:
    runs-on: x
    strategy:
      matrix:
        name: [
          'one',
        ]
        more: [
      'two', '${{ nothing.x }}'
    ]
    steps:
      - run: \"echo
        more
      text\"
";
    let errors = parse("ci.yml", text.as_bytes(), None).unwrap_err();
    assert!(errors[0].to_string().starts_with("ci.yml:11:"), "{}", errors[0]);
    let parsed = parse("ci.yml", text.replace("${{ nothing.x }}", "").as_bytes(), None).unwrap();
    assert!(format!("{:?}", parsed.pipeline.jobs[0].steps[0]).contains("echo more text"));
}

#[test]
fn yaml_bombs_are_refused_in_time() {
    let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for n in 1..30 {
        let alias = format!("*a{}", n - 1);
        laughs.push_str(&format!("a{n}: &a{n} [{}]\n", vec![alias; 10].join(", ")));
    }
    let message = &parse("ci.yml", laughs.as_bytes(), None).unwrap_err()[0].message;
    assert!(message.starts_with("the file is too large"), "{message}");
    let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(500_000), vec!["*a"; 100].join(", "));
    let message = &parse("ci.yml", long.as_bytes(), None).unwrap_err()[0].message;
    assert!(message.starts_with("the file is too large"), "{message}");
    for open in ["[", "{a: ", "- "] {
        let deep = open.repeat(100_000);
        assert!(parse("ci.yml", deep.as_bytes(), None).is_err());
    }
    let deep = format!("{}x{}", "[".repeat(51), "]".repeat(51));
    check(&deep, "ci.yml:1:51: YAML is nested more than 50 levels deep");
    check(
        "a: &a [*a]",
        "ci.yml:1:8: recursive alias (an alias cannot be used inside the value that its anchor defines)",
    );
}

#[test]
fn aliases_repeat_values() {
    let text = "on: push\njobs:\n  a: &a\n    runs-on: x\n    steps: [{run: one}]\n  b: *a\n";
    let pipeline = parse_ok(text);
    assert_eq!(pipeline.jobs[0].steps, pipeline.jobs[1].steps);
}

#[test]
fn scalars_follow_the_yaml_core_schema() {
    let text = "on: push\nenv: {A: 3.10, B: 0o14, C: 12_345, D: yes, E: True, F: ~, G: '1.0', H: 0x1F, I: 1e3, J: .5}\njobs: {a: {runs-on: x, steps: []}}\n";
    let env = parse_ok(text).env;
    let values: Vec<&str> = env.iter().map(|(_, text)| text.value.as_str()).collect();
    assert_eq!(values, ["3.1", "12", "12_345", "yes", "true", "", "1.0", "31", "1000", "0.5"]);
}

#[test]
fn triggers_and_inputs_are_kept() {
    let text = "on:
  push: {branches: [main, '!x'], paths: src/**}
  workflow_dispatch:
    inputs:
      level: {type: choice, options: [a, b], default: a, required: true}
      dry: {type: boolean, default: true, required: 'false'}
      count: {type: number, default: 3, required: 'true'}
      plain:
jobs: {a: {runs-on: x, steps: []}}
";
    let pipeline = parse_ok(text);
    assert_eq!(Vec::from_iter(pipeline.on.iter().map(|it| &it.event))[0], "push");
    assert_eq!(pipeline.on[0].filters[1].patterns, ["src/**"]);
    let inputs = pipeline.inputs("workflow_dispatch");
    assert_eq!(inputs[0].kind, InputKind::Choice);
    assert!(inputs[0].required && !inputs[1].required && inputs[2].required);
    let defaults: Vec<_> = inputs.iter().map(|input| input.default.clone()).collect();
    assert_eq!(defaults, [Some("a".into()), Some(true.into()), Some("3".into()), None]);
}

/// A workflow that uses most features. It is pure ASCII, so tests can cut it at any byte.
const FULL_WORKFLOW: &str = "name: all
on:
  push: {branches: [main]}
  workflow_dispatch: {inputs: {a: {type: boolean, default: true}}}
  schedule: [{cron: '1 2 * * *'}]
env: {A: '${{ github.ref }}'}
defaults: {run: {shell: bash}}
permissions: {contents: read}
cache-mode: read
x-steading: {priority: 3}
jobs:
  one: &one
    runs-on: [self-hosted, '${{ matrix.os }}']
    strategy: {fail-fast: false, max-parallel: 2, matrix: {os: [a, b], include: [{os: c, x: 1}]}}
    outputs: {o: '${{ steps.s.outputs.o }}'}
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - id: s
        if: ${{ always() && !cancelled() }}
        run: |
          echo ${{ matrix.os }}
          echo done
        x-steading: {cache: {inputs: [src/**], outputs: [out], network: {max-age: 1h}}}
  two: *one
  four:
    runs-on: x
    environment: {name: '${{ github.ref }}', url: 'http://${{ steps.a.outputs.u }}', deployment: false}
    strategy: ${{ fromJSON('{}') }}
    env: {'${{ insert }}': \"${{ fromJSON('{}') }}\", '${{ github.ref }}': x}
    snapshot: {image-name: x, version: 1.*}
    steps: [{uses: ./x, with: \"${{ fromJSON('{}') }}\"}, {uses: $/y}, {uses: a/b/c@v1}]
  three:
    needs: [one, two]
    if: contains(needs.*.result, 'failure')
    runs-on: {group: g, labels: [x]}
    steps: [{run: x, env: {B: 'x ${{ env.A }} y'}}]
";

#[test]
fn the_full_featured_workflow_parses() {
    parse_ok(FULL_WORKFLOW);
}

/// Asserts that parsing fails with exactly the expected error.
fn check(text: &str, wanted: &str) {
    match parse("ci.yml", text.as_bytes(), None) {
        Ok(_) => panic!("accepted, want: {wanted}\n{text}"),
        Err(errors) => {
            let errors = errors.iter().filter(|error| !error.warning);
            let errors: Vec<String> = errors.map(ToString::to_string).collect();
            assert_eq!(errors, [wanted], "\n{text}");
        }
    }
}

fn parse_ok(text: &str) -> Pipeline {
    let errors = |errors: Vec<crate::Diagnostic>| -> Pipeline { panic!("{}\n{text}", errors[0]) };
    parse("ci.yml", text.as_bytes(), None).map_or_else(errors, |parsed| parsed.pipeline)
}
