//! Tests parsing of reusable workflow calls, and of a job's permissions, environment and snapshot.

use super::*;
use crate::{CallSecrets, CalledWorkflows, calls, parse_with};

const CALLED: &str = "on:
  workflow_call:
    inputs: {flag: {type: boolean}, count: {type: number}, name: {type: string, required: true}}
    secrets: {key: {required: true}, more: }
permissions: {contents: read}
jobs: {a: {runs-on: x, steps: []}, b: {runs-on: x, steps: []}}
";

#[test]
fn a_call_must_match_the_called_workflows_interface() {
    let good = "with: {name: x}, secrets: inherit";
    for (call, wanted) in [
        (good.to_owned(), ""),
        (
            format!("{good}s"),
            "ci.yml:3:48: `secrets` must be `inherit` or a mapping, found a string",
        ),
        ("with: {Name: x, flag: true, count: '3'}, secrets: {key: x}".into(), ""),
        ("with: {name: x, flag: '${{ github.ref }}'}, secrets: inherit".into(), ""),
        (
            "with: {name: x, flag: maybe}, secrets: inherit".into(),
            "ci.yml:3:44: input `flag` must be `true` or `false`, found `maybe`",
        ),
        (
            "with: {name: x, count: many}, secrets: inherit".into(),
            "ci.yml:3:45: input `count` must be a number, found `many`",
        ),
        (
            "with: {name: x, flog: true}, secrets: inherit".into(),
            "ci.yml:3:44: input `flog` is not defined in `./c.yml` (did you mean `flag`?)",
        ),
        (
            "secrets: inherit".into(),
            "ci.yml:3:13: `./c.yml` requires input `name` (pass the input in `with`)",
        ),
        (
            "with: {name: x}".into(),
            "ci.yml:3:13: `./c.yml` requires secret `key` (pass the secret in `secrets`, or set `secrets: inherit`)",
        ),
        (
            "with: {name: x}, secrets: {key: x, kay: y}".into(),
            "ci.yml:3:62: secret `kay` is not defined in `./c.yml` (did you mean `key`?)",
        ),
        (
            format!("{good}, permissions: {{}}"),
            "ci.yml:3:13: `./c.yml`: the called workflow requests `contents: read`, but the calling job `a` only has `contents: none` (set `permissions: {contents: read}` on the calling job)",
        ),
        (format!("{good}, concurrency: deploy"), ""),
        (format!("{good}, concurrency: {{group: g, cancel-in-progress: true}}"), ""),
        (
            format!("{good}, runs-on: x"),
            "ci.yml:3:57: unknown key `runs-on` in a job with `uses` (valid keys: `name`, `uses`, `with`, `secrets`, `needs`, `if`, `permissions`, `concurrency`, `strategy`, `cache-mode` and `x-steading`)",
        ),
    ] {
        let text = format!("on: push\njobs:\n  a: {{uses: ./c.yml, {call}}}\n");
        assert_eq!(error_lines(&text, &[("c.yml", CALLED)]), wanted, "{call}");
    }
}

#[test]
fn weight_expands_aliases_and_counts_each_called_workflow_once() {
    let long = "x".repeat(10_000);
    let text = format!(
        "on: workflow_call\njobs: {{a: {{runs-on: x, steps: [{{run: &long {long}}}, {{run: *long}}]}}}}"
    );
    let called =
        CalledWorkflows::from(["c.yml", "d.yml"].map(|name| (name.to_owned(), text.clone())));
    let text = "on: push\njobs: {a: {uses: ./c.yml}, b: {uses: ./c.yml}, c: {uses: ./d.yml}}";
    let pipeline = parse_with("ci.yml", text.as_bytes(), None, &called).unwrap().pipeline;
    assert_eq!(pipeline.weight() / long.len(), 4);
}

#[test]
fn a_called_workflow_must_exist_and_be_valid() {
    let job = |uses: &str| format!("on: push\njobs:\n  a: {{uses: {uses}}}\n");
    let of = |uses: &str| format!("on: workflow_call\njobs:\n  a: {{uses: {uses}}}\n");
    let plain = "on: workflow_call\njobs: {a: {runs-on: x, steps: []}}";
    for (uses, called, wanted) in [
        ("./c.yml", vec![("c.yml", plain.to_owned())], ""),
        ("$/c.yml", vec![("c.yml", plain.to_owned())], ""),
        (
            "o/r/w/c.yml@v1",
            vec![("o/r/w/c.yml@v1", of("./w/d.yml")), ("o/r/w/d.yml@v1", plain.to_owned())],
            "",
        ),
        (
            "./c.yml",
            vec![],
            "ci.yml:3:13: called workflow `./c.yml` not found (the file must exist in the repository and be submitted together with the calling workflow)",
        ),
        (
            "o/r/w/c.yml@v1",
            vec![],
            "ci.yml:3:13: called workflow `o/r/w/c.yml@v1` not found (a workflow from another repository must be submitted together with the calling workflow)",
        ),
        (
            "./c",
            vec![],
            "ci.yml:3:13: invalid workflow reference `./c` (expected `./.github/workflows/FILE.yml` or `{org}/{repo}/PATH/FILE.yml@ref`)",
        ),
        (
            "./../c.yml",
            vec![],
            "ci.yml:3:13: invalid workflow reference `./../c.yml` (expected `./.github/workflows/FILE.yml` or `{org}/{repo}/PATH/FILE.yml@ref`)",
        ),
        (
            "./c.yml",
            vec![("c.yml", plain.replace("workflow_call", "push"))],
            "ci.yml:3:13: `./c.yml` is not a reusable workflow (add `on: workflow_call` to the called workflow)",
        ),
        (
            "./c.yml",
            vec![("c.yml", plain.replace("steps", "step"))],
            "c.yml:2:24: unknown key `step` in a job (did you mean `steps`?)\nci.yml:3:13: called workflow `./c.yml` has errors",
        ),
        (
            "./c.yml",
            vec![("c.yml", of("./d.yml")), ("d.yml", of("./c.yml"))],
            "d.yml:3:13: `./c.yml` calls itself (reusable workflows cannot be recursive)\nc.yml:3:13: called workflow `./d.yml` has errors\nci.yml:3:13: called workflow `./c.yml` has errors",
        ),
    ] {
        let called: Vec<(&str, &str)> =
            called.iter().map(|(path, text)| (*path, text.as_str())).collect();
        assert_eq!(error_lines(&job(uses), &called), wanted, "{uses} {called:?}");
    }
}

#[test]
fn calls_are_bounded() {
    let chain = |levels: usize| {
        let mut called = CalledWorkflows::new();
        for level in 1..levels {
            let uses = format!("on: workflow_call\njobs: {{a: {{uses: ./{}.yml}}}}", level + 1);
            called.insert(format!("{level}.yml"), uses);
        }
        let last = "on: workflow_call\njobs: {a: {runs-on: x, steps: []}}";
        called.insert(format!("{levels}.yml"), last.to_owned());
        parse_with("ci.yml", b"on: push\njobs: {a: {uses: ./1.yml}}", None, &called)
    };
    assert!(chain(9).is_ok());
    for levels in [10, 11, 40] {
        let errors = chain(levels).unwrap_err();
        let first = &errors[0].message;
        assert_eq!(first, "reusable workflows are nested more than 10 levels deep", "{levels}");
    }
    assert!(chain(51).unwrap_err()[0].message.starts_with("too many called workflows: 51,"));

    // 101 calls to a workflow with 101 calls of its own exceed the limit of 10,000 jobs.
    let many = |on: &str, file: &str| {
        let jobs: String = (0..101).map(|n| format!("  a{n}: {{uses: ./{file}}}\n")).collect();
        format!("on: {on}\njobs:\n{jobs}")
    };
    let called = [
        ("1.yml".to_owned(), many("workflow_call", "2.yml")),
        ("2.yml".to_owned(), "on: workflow_call\njobs: {a: {runs-on: x, steps: []}}".to_owned()),
    ];
    let errors = parse_with("ci.yml", many("push", "1.yml").as_bytes(), None, &called.into());
    let first = errors.unwrap_err()[0].message.clone();
    assert_eq!(first, "the workflow and its called workflows have more than 10000 jobs");
}

#[test]
fn calls_are_found_without_validating_the_file() {
    let text = "on: nothing
jobs:
  a: {uses: ./.github/workflows/b.yml, no: 1}
  b: {runs-on: x}
  c: {uses: o/r/w/c.yml@v1}
  d: {uses: nothing}
  e: x
";
    let names = |file| calls(file, text.as_bytes());
    assert_eq!(names("ci.yml"), [".github/workflows/b.yml", "o/r/w/c.yml@v1"]);
    assert_eq!(names("x/y/ci.yml@main"), ["x/y/.github/workflows/b.yml@main", "o/r/w/c.yml@v1"]);
    for bad in ["", "[]", "jobs: [", "jobs: 1", "\u{0}"] {
        assert!(calls("ci.yml", bad.as_bytes()).is_empty());
    }
}

#[test]
fn a_calls_inputs_and_secrets_are_kept() {
    let text = "on: push
jobs:
  a: {uses: ./c.yml, with: {name: 1.50}, secrets: {key: '${{ secrets.a }}'}}
";
    let called = [("c.yml".to_owned(), CALLED.to_owned())].into();
    let pipeline = parse_with("ci.yml", text.as_bytes(), None, &called).unwrap().pipeline;
    let call = pipeline.jobs[0].call.as_ref().unwrap();
    assert_eq!((&*call.with[0].0, &*call.with[0].1.value), ("name", "1.5"));
    let CallSecrets::Given(secrets) = &call.secrets else { panic!("{call:?}") };
    assert_eq!(secrets[0].0, "key");
    assert_eq!(call.pipeline.file, "c.yml");
    assert_eq!(pipeline.all_jobs().len(), 3);
}

#[test]
fn permissions_environments_and_snapshots_are_checked() {
    for (rest, wanted) in [
        ("cache-mode: read", ""),
        (
            "cache-mode: write_only",
            "ci.yml:5:17: invalid value `write_only` for `cache-mode` (valid values: `read`, `write`, `write-only` and `none`)",
        ),
        ("permissions: read-all", ""),
        (
            "permissions: {id-token: read}",
            "ci.yml:5:29: invalid value `read` for permission `id-token` (valid values: `write` and `none`)",
        ),
        ("environment: ''", ""),
        ("environment: {name: a, url: 'http://${{ steps.a.outputs.b }}', deployment: false}", ""),
        (
            "environment: {url: x}",
            "ci.yml:5:18: `name` is missing in `environment` (for example, `environment: {name: production}`)",
        ),
        (
            "environment: {name: a, url: '${{ secrets.a }}'}",
            "ci.yml:5:38: invalid expression: Unrecognized named-value: 'secrets' (contexts available here: `github`, `inputs`, `vars`, `needs`, `strategy`, `matrix`, `steps`, `job`, `runner` and `env`)",
        ),
        ("cancel-timeout-minutes: 3", ""),
        ("snapshot: image", ""),
        ("snapshot: {image-name: image, version: 2.*}", ""),
        (
            "snapshot: {image-name: image, version: 2.1}",
            "ci.yml:5:44: invalid snapshot version `2.1` (expected a major version, as in `2.*`)",
        ),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n    {rest}\n{STEPS}");
        assert_eq!(error_lines(&text, &[]), wanted, "{rest}");
    }
}

/// Parses the workflow and returns its errors, one per line.
fn error_lines(text: &str, called: &[(&str, &str)]) -> String {
    let called = called.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned()));
    match parse_with("ci.yml", text.as_bytes(), None, &called.collect()) {
        Ok(_) => String::new(),
        Err(errors) => {
            let errors = errors.iter().filter(|error| !error.warning);
            errors.map(ToString::to_string).collect::<Vec<_>>().join("\n")
        }
    }
}

#[test]
fn a_call_with_thousands_of_unknown_inputs_gets_ten_errors() {
    let with = String::from_iter((0..2_000).map(|number| format!("input{number}: x, ")));
    let text = format!("on: push\njobs:\n  a: {{uses: ./c.yml, with: {{{with}name: x}}}}");
    let called = CalledWorkflows::from([("c.yml".to_owned(), CALLED.to_owned())]);
    assert_eq!(parse_with("ci.yml", text.as_bytes(), None, &called).unwrap_err().len(), 10);
}
