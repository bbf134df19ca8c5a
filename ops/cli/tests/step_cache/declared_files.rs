//! Tests the `inputs`, `outputs` and `strict` settings.

use super::cases::Expect::Miss;
use super::cases::{CASE, Case, check};
use super::{run, run_with, write};
use crate::support::TestDir;

#[test]
fn step_sees_earlier_files_under_its_outputs() {
    let cache = r#"{"inputs": ["in"], "outputs": ["site"]}"#;
    let base = Case { cache, check: "ls . site; cat site/*", ..CASE };
    check(&[
        Case {
            name: "cleaned",
            setup: "echo in > in; mkdir site; echo > site/draft; echo $V > notes
                touch -r in site site/draft",
            step: "rm -rf site; mkdir site; cp in site/index",
            ..base
        },
        Case {
            name: "merged",
            setup: "echo in > in; mkdir -m 700 site; echo $V > site/earlier",
            step: "cp in site/index",
            check: "stat -c %a site; cat site/*",
            ..base
        },
        // `app` must survive although its other hard link, `deps/a`, is removed after the step.
        Case {
            name: "hard-link",
            step: "mkdir deps; echo binary > deps/a; ln deps/a app",
            cache: r#"{"inputs": [], "outputs": ["app"]}"#,
            check: "cat app",
            ..CASE
        },
        Case {
            name: "read",
            setup: "echo in > in; mkdir site; echo $V > site/earlier",
            step: "cat in site/earlier > site/index",
            expect: Miss("`site/earlier` changed"),
            ..base
        },
    ]);
}

#[test]
fn other_files_are_hidden_and_changes_outside_outputs_are_undone() {
    let place = TestDir::empty();
    let steps = |more: &str| {
        format!(
            "- run: echo one > in; echo > gone; mkdir docs; echo private > docs/notes
      - run: echo sees $(ls); echo two >> in; cp in out; rm gone; mkdir d; echo > d/stray
        x-steading: {{cache: {{inputs: [in, gone], outputs: [out]{more}}}}}
      - run: echo left $(find * -type f | sort) with $(cat in docs/notes out)"
        )
    };
    write(&place, &steps(""));
    for summary in ["4 executed", "1 cached"] {
        run(&place)
            .assert_exit(0)
            .assert_contains(summary)
            .assert_contains("a | sees gone in\n")
            .assert_contains("a | left a.c docs/notes gone in out with one private one two\n");
    }
    write(&place, &steps(", strict: true"));
    for _ in 0..2 {
        run(&place).assert_exit(1).assert_contains("`d/stray`").assert_contains("`gone`");
    }
}

#[test]
fn missing_output_fails_the_step_unless_it_is_optional() {
    let place = TestDir::empty();
    let step = "- {run: 'true', x-steading: {cache: {inputs: [a.c], outputs: ['app']}}}";
    write(&place, step);
    for _ in 0..2 {
        run(&place).assert_exit(1).assert_contains("`app`");
    }
    write(&place, &step.replace("'app'", "'?app'"));
    run(&place).assert_exit(0);
    run(&place).assert_exit(0).assert_contains("1 cached");
}

#[test]
fn input_pattern_that_matches_nothing_is_reported() {
    let place = TestDir::empty();
    write(&place, "- {run: echo > out, x-steading: {cache: {inputs: [web/src], outputs: [out]}}}");
    run(&place).assert_exit(0).assert_contains("`web/src`");
}

#[test]
fn strict_applies_to_a_step_with_a_secret() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: test -n '${{ secrets.S }}'; echo > out; echo > stray
        x-steading: {cache: {inputs: [a.c], outputs: [out], strict: true}}",
    );
    let output = run_with(&place, &["--secret", "S=hunter22"]);
    output.assert_exit(1).assert_contains("not in `outputs`: `stray`");
}
