//! Tests `x-steading` settings, the overlay file, lint warnings, and robustness against damaged
//! input.

use super::*;

#[test]
fn caches_are_read_in_both_forms() {
    let step = |cache: &str| {
        let text = format!(
            "on: push\njobs:\n  a:\n    runs-on: x\n    steps:\n      - run: x\n        x-steading: {{cache: {cache}}}\n"
        );
        parse_ok(&text).jobs[0].steps[0].cache.clone()
    };
    assert_eq!(step("true"), Some(CacheSpec { whole: true, ..CacheSpec::default() }));
    assert_eq!(step("false"), None);
    assert_eq!(
        step(
            "{inputs: [a], outputs: ['b', '?c'], env: GITHUB_SHA, tools: [/opt/x, rustup], network: {max-age: 7d}, strict: true, isolation: optional}"
        ),
        Some(CacheSpec {
            whole: false,
            inputs: vec!["a".into()],
            outputs: vec!["b".into(), "?c".into()],
            env: vec!["GITHUB_SHA".into()],
            tools: vec!["/opt/x".into(), "rustup".into()],
            secrets: vec![],
            network_max_age_s: Some(7 * 86_400),
            strict: true,
            isolation_optional: true,
            ..CacheSpec::default()
        })
    );
    assert_eq!(step("{network: true}").unwrap().network_max_age_s, Some(86_400));
    let whole = CacheSpec::whole_workspace;
    assert_eq!(step("{network: false}"), Some(CacheSpec { blocks_network: true, ..whole() }));
    assert_eq!(step("{tools: gcc}"), Some(CacheSpec { tools: vec!["gcc".into()], ..whole() }));
    let ignore = ["logs/**", "~/.cache", "/tmp/*.{a,b}", "BUILD_*"].map(String::from).to_vec();
    assert_eq!(step(&format!("{{ignore: {ignore:?}}}")), Some(CacheSpec { ignore, ..whole() }));
    assert_eq!(step("{outputs: [a]}"), step("{inputs: ['**'], outputs: [a]}"));
}

#[test]
fn invalid_ignore_entries_are_reported() {
    let long = "a".repeat(1_000);
    for (entries, wanted) in [
        ("''", "must not be empty"),
        ("a/../b", "`..` is not allowed"),
        ("'~/'", "names no file"),
        ("/", "names no file"),
        ("'!a'", "`!` is not supported"),
        ("'a[b'", "unclosed character class"),
        (&format!("a{long}"), "over 1000 characters"),
        (&[long.as_str(); 5].join(","), "5000 bytes, the limit is 4096"),
    ] {
        let text = format!(
            "on: push\nx-steading: {{cache: {{ignore: [{entries}]}}}}\njobs: {{a: {{runs-on: x, steps: []}}}}"
        );
        let errors = parse("ci.yml", text.as_bytes(), None).unwrap_err();
        assert!(errors[0].message.contains(wanted), "{entries}: {}", errors[0]);
    }
}

#[test]
fn a_secret_that_prevents_caching_produces_a_warning() {
    for (job, wanted) in [
        (
            "steps: [{run: 'x ${{ secrets.T }}', x-steading: {cache: true}}]",
            &["this step is not cached, because it receives a secret"][..],
        ),
        (
            "env: {T: '${{ github.token }}'}, x-steading: {cache: true}, steps: [run: x]",
            &["job `a` is not cached, because all its steps receive a secret"],
        ),
        ("x-steading: {cache: true}, steps: [run: 'x ${{ secrets.T }}']", &[]),
    ] {
        let text = format!("on: push\njobs: {{a: {{runs-on: x, {job}}}}}");
        let warnings = parse("ci.yml", text.as_bytes(), None).unwrap().warnings;
        assert_eq!(Vec::from_iter(warnings.iter().map(|it| it.message.as_str())), wanted);
    }
}

#[test]
fn the_overlay_selects_steps_by_their_displayed_names() {
    let text = "on: push
jobs:
  a:
    runs-on: x
    steps:
      - run: |
          go test -v ./...
          echo done
      - run: make ${{ github.job }}
      - {name: 'Check ${{ github.job }}', run: x}
      - run: lint
      - {name: Run lint, run: x}
";
    let overlay = "ci.yml:
  jobs:
    a:
      steps:
        Run go test -v ./...: {cache: true}
        Run make ${{ github.job }}: {cache: true}
        Check ${{ github.job }}: {cache: true}
        Run lint: {cache: true}
";
    let parsed = parse("ci.yml", text.as_bytes(), Some(overlay.as_bytes())).unwrap();
    let cached = parsed.pipeline.jobs[0].steps.iter().map(|step| step.cache.is_some());
    assert_eq!(Vec::from_iter(cached), [true, true, true, false, true]);
}

#[test]
fn the_overlay_selects_steps_of_another_repositorys_workflow() {
    const REMOTE: &str = "o/r/.github/workflows/ci.yml@v1";
    let text = format!("on: push\njobs: {{call: {{uses: {REMOTE}}}}}");
    let remote = "on: workflow_call\njobs: {a: {runs-on: x, steps: [run: make]}}";
    let called = [(REMOTE.to_owned(), remote.to_owned())].into();
    let apply = |overlay: &str| {
        let file = ".github/workflows/ci.yml";
        crate::parse_with(file, text.as_bytes(), Some(overlay.as_bytes()), &called)
    };
    for (section, selects) in [
        (REMOTE, true),
        ("o/r/.github/workflows/ci.yml", true),
        ("o/r/.github/workflows/ci.yml@v2", false),
        ("o/r/.github/workflows/other.yml", false),
        ("x/y/.github/workflows/ci.yml", false),
    ] {
        let overlay =
            format!("{section}: {{jobs: {{a: {{steps: {{Run make: {{cache: true}}}}}}}}}}");
        let parsed = apply(&overlay).unwrap();
        assert!(parsed.warnings.iter().all(|it| it.file != ".steading/overlay.yml"), "{section}");
        assert_eq!(parsed.pipeline.all_jobs()[1].steps[0].cache.is_some(), selects, "{section}");
        let warnings = crate::check_overlay(overlay.as_bytes(), &[REMOTE.to_owned()], &|_| false);
        assert_eq!(warnings.unwrap().is_empty(), selects, "{section}");
    }
    let errors =
        apply(&format!("{REMOTE}: {{jobs: {{a: {{steps: {{Run mak: {{}}}}}}}}}}")).unwrap_err();
    assert!(errors[0].to_string().ends_with("(did you mean `Run make`?)"), "{}", errors[0]);
    let errors = apply(".github/workflows/ci.yml: {jobs: {call: {steps: {}}}}").unwrap_err();
    assert!(errors[0].to_string().ends_with(&format!("section `{REMOTE}:`)")), "{}", errors[0]);
}

#[test]
fn invalid_cache_settings_are_reported() {
    for (step, wanted) in [
        (
            "{run: x, x-steading: {cache: {output: [a]}}}",
            "ci.yml:5:43: unknown key `output` in `cache` (did you mean `outputs`?)",
        ),
        (
            "{run: x, x-steading: {cache: {inputs: [../a]}}}",
            "ci.yml:5:51: pattern `../a` in `inputs` points outside the workspace (use a path relative to the workspace)",
        ),
        (
            "{run: x, x-steading: {cache: {network: {max-age: 7}}}}",
            "ci.yml:5:62: `max-age` must be a duration, such as `30m`, `24h` or `7d`",
        ),
        (
            "{uses: actions/checkout@v4, x-steading: {cache: true}}",
            "ci.yml:5:13: `cache` can only be set on a `run` step, not on a `uses` step",
        ),
    ] {
        check(&format!("on: push\njobs:\n  a:\n    runs-on: x\n    steps: [{step}]\n"), wanted);
    }
    let named = "on: push\njobs:\n  a:\n    runs-on: x\n    env: {T: '${{ secrets.TOKEN }}'}\n    steps: [{run: x, x-steading: {cache: {secrets: [token]}}}]\n";
    parse_ok(named);
}

#[test]
fn priority_is_clamped_to_sixty() {
    for (given, counts) in [("60", 60), ("-60", -60), ("1000", 60), ("-1000", -60)] {
        let text = format!(
            "on: push\njobs:\n  a: {{runs-on: x, steps: [], x-steading: {{priority: {given}}}}}\n"
        );
        let parsed = parse("ci.yml", text.as_bytes(), None).unwrap();
        assert_eq!(parsed.pipeline.jobs[0].priority, Some(counts), "{given}");
        assert_eq!(parsed.warnings.len(), usize::from(given.len() > 3), "{given}");
    }
}

#[test]
fn the_overlay_applies_settings_to_jobs_and_steps() {
    let text = "on: push
jobs:
  a:
    runs-on: x
    steps:
      - {id: one, run: x}
      - {name: two words, run: x}
      - {name: same, run: x}
      - {name: same, run: x}
";
    let apply = |overlay: &str| {
        parse("/src/.github/workflows/ci.yml", text.as_bytes(), Some(overlay.as_bytes()))
    };
    let parsed = apply(
        ".github/workflows/ci.yml:
  jobs: {A: {priority: 3, steps: {ONE: {cache: true}, two words: {cache: {inputs: [a]}}}}}
other.yml: {jobs: {zzz: {}}}
",
    );
    let job = &parsed.unwrap().pipeline.jobs[0];
    let cached = |step: &StepSpec| step.cache.is_some();
    assert_eq!(job.steps.iter().map(cached).collect::<Vec<_>>(), [true, true, false, false]);
    assert_eq!(job.priority, Some(3));
    for (section, wanted) in [
        ("jobs: {b: {}}", "2:16: job `b` not found in the workflow"),
        (
            "jobs: {a: {cache: {inputs: [a]}}}",
            "2:28: `cache.inputs` can only be set on a step (the `cache` of a job or a workflow accepts `ignore`, `env` and `network`)",
        ),
        (
            "jobs: {a: {steps: {x: {cache: true}}}}",
            "2:28: no step of job `a` has the id or name `x` (select an unnamed step as `Run ` followed by the first line of its script)",
        ),
        (
            "jobs: {a: {steps: {Two words: {cache: true}}}}",
            "2:28: no step of job `a` has the id or name `Two words` (did you mean `two words`?)",
        ),
        (
            "jobs: {a: {steps: {one: {network: true}}}}",
            "2:34: unknown key `network` in `x-steading` (move the key under `cache`, as in `cache: {network: …}`)",
        ),
        (
            "jobs: {a: {steps: {same: {cache: true}}}}",
            "2:28: several steps of job `a` are named `same` (select a step by its id: `__run_2` (line 8), `__run_3` (line 9))",
        ),
        (
            "jobs: {a: {steps: {one: {run: x}}}}",
            "2:34: unknown key `run` in `x-steading` (valid keys: `cache`)",
        ),
    ] {
        let errors = apply(&format!("ci.yml:\n        {section}\n")).unwrap_err();
        assert_eq!(errors[0].to_string(), format!(".steading/overlay.yml:{wanted}"));
    }
    apply("").unwrap();
    apply("# nothing yet\n").unwrap();
}

#[test]
fn suspicious_constructs_produce_warnings() {
    for (job, wanted) in [
        (
            "    steps: [{run: 'echo ${{ github.event.issue.title }}'}]\n",
            "ci.yml:5:29: warning: `github.event.issue.title` is untrusted input, and using it directly in a script allows script injection (pass the value through an environment variable: `env: {TEXT: '${{ github.event.issue.title }}'}`)",
        ),
        (
            "    steps: [{run: \"echo ${{ join(github.event.commits.*.message) }}\"}]\n",
            "ci.yml:5:34: warning: `github.event.commits.*.message` is untrusted input, and using it directly in a script allows script injection (pass the value through an environment variable in `env`)",
        ),
        (
            "    steps: [{uses: actions/github-script@v8, with: {script: 'f(`${{ github.head_ref }}`)'}}]\n",
            "ci.yml:5:69: warning: `github.head_ref` is untrusted input, and using it directly in a script allows script injection (pass the value through an environment variable: `env: {TEXT: '${{ github.head_ref }}'}`)",
        ),
        (
            "    steps: [{run: x, if: '${{ github.ref }} == 1'}]\n",
            "ci.yml:5:26: warning: `if` is always true: text outside `${{ }}` turns the condition into a string (put the whole condition inside one `${{ }}`, or remove the `${{ }}`)",
        ),
        (
            "    steps: [{run: x, if: needs.b.result}]\n",
            "ci.yml:5:26: warning: `needs.b` is always empty: `b` is not in the job's `needs` (add `b` to `needs`; current entries: none)",
        ),
        (
            "    steps: [{run: x, if: steps.b.outcome}]\n",
            "ci.yml:5:26: warning: `steps.b` is always empty: no step has the id `b` (set `id` on the step that you want to reference)",
        ),
        (
            "    steps: [{run: x}]\n  b: {runs-on: [gpu, ubuntu-lastest], steps: [{run: x}]}\n",
            "ci.yml:6:22: warning: `ubuntu-lastest` is not a standard GitHub runner label (did you mean `ubuntu-latest`?)",
        ),
    ] {
        let text = format!("on: push\njobs:\n  a:\n    runs-on: x\n{job}");
        let warnings = parse("ci.yml", text.as_bytes(), None).unwrap().warnings;
        let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        assert_eq!(warnings, [wanted]);
    }
    let safe = "on: push\njobs:\n  a:\n    runs-on: x\n    steps:
      - {run: x, env: {T: '${{ github.head_ref }}'}}
      - run: |
          ${{ contains(github.head_ref, 'release') }} ${{ github.event.issue.title == 'x' }}
          ${{ github.head_ref && 'yes' || 'no' }}
";
    assert_eq!(parse("ci.yml", safe.as_bytes(), None).unwrap().warnings, []);
}

proptest! {
    #[test]
    fn no_bytes_make_the_parser_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        drop(parse("ci.yml", &bytes, Some(&bytes)));
    }

    #[test]
    fn no_damaged_pipeline_makes_the_parser_panic(
        cuts in prop::collection::vec((0..FULL_WORKFLOW.len(), 0..20_usize, "[a-z:{}\\[\\]$'\"&*!|>\\- \n]{0,4}"), 1..6),
    ) {
        let mut text = FULL_WORKFLOW.to_owned();
        for (at, length, instead) in cuts {
            let from = at.min(text.len());
            let to = (from + length).min(text.len());
            text.replace_range(from..to, &instead);
        }
        drop(parse("ci.yml", text.as_bytes(), None));
    }
}

#[test]
fn concurrency_and_scheduling_settings_are_validated() {
    let text =
        |job: &str| format!("on: push\njobs:\n  a:\n    runs-on: x\n    {job}\n    steps: []\n");
    for (job, wanted) in [
        ("concurrency: ''", "5:18: `concurrency` must not be empty"),
        (
            "concurrency: {}",
            "5:18: `group` is missing in `concurrency` (set `group: NAME`; runs or jobs in the same group run one at a time)",
        ),
        (
            "concurrency: {group: g, queue: two}",
            "5:36: `queue` must be `single` or `max`, found a string",
        ),
        (
            "concurrency: {group: g, queue: max, cancel-in-progress: true}",
            "5:36: `queue: max` cannot be combined with `cancel-in-progress: true` (`queue: max` makes runs or jobs wait in order instead of cancelling them)",
        ),
        (
            "x-steading: {spot: yes}",
            "5:24: `spot` must be `prefer`, `only` or `never`, found a string",
        ),
        (
            "x-steading: {deadline: soon}",
            "5:28: `deadline` must be a duration, such as `30m`, `24h` or `7d`",
        ),
        ("x-steading: {retry: 11}", "5:25: `retry` must be an integer from 0 to 10"),
    ] {
        let errors = parse("ci.yml", text(job).as_bytes(), None).unwrap_err();
        assert_eq!(errors[0].to_string(), format!("ci.yml:{wanted}"), "{job}");
    }
    let text =
        text("x-steading: {spot: never, retry: 2}") + "x-steading: {spot: prefer, deadline: 2h}\n";
    let parsed = parse("ci.yml", text.as_bytes(), None).unwrap();
    let job = &parsed.pipeline.jobs[0];
    let never = Some(steading_model::Spot::Never);
    assert_eq!((job.spot, job.deadline_ms, job.retries), (never, Some(7_200_000), Some(2)));
}
