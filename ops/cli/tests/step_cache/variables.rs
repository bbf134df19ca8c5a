//! Tests which variables are part of a step's cache key.

use super::cases::Expect::Miss;
use super::cases::{CASE, Case, check};
use super::{run_with, write};
use crate::support::TestDir;

#[test]
fn variable_is_in_the_key_unless_it_is_ignored() {
    let setup = "echo TRACE_ID=$V >> $GITHUB_ENV";
    let base = Case { setup, step: "echo built > out", ..CASE };
    check(&[
        Case { name: "keyed", expect: Miss("the variable `TRACE_ID` changed"), ..base },
        Case { name: "ignored", cache: r#"{"ignore": ["TRACE_ID"]}"#, ..base },
        Case { name: "pattern", cache: r#"{"ignore": ["TRACE_*"]}"#, ..base },
        Case {
            name: "still-set",
            step: "echo ${TRACE_ID:+set} > out",
            cache: r#"{"ignore": ["TRACE_ID"]}"#,
            ..base
        },
    ]);
}

#[test]
fn per_run_variable_is_in_the_key_only_if_it_is_named() {
    let computed = "n=HUB_REF; printenv GIT${n}_NAME";
    for (script, cache, printed) in [
        ("echo $GITHUB_REF_NAME", "true", "v2"),
        ("sh vendor/*/*", "true", "v2"),
        (
            "tr a-z A-Z < packed | sed s/ECHO/echo/ > $RUNNER_TEMP/s; sh $RUNNER_TEMP/s; rm $RUNNER_TEMP/s",
            "true",
            "v2",
        ),
        ("sh -c \"$COMMAND\"\n        env: {COMMAND: echo $GITHUB_REF_NAME}", "true", "v2"),
        (computed, "{env: [GITHUB_REF_NAME]}", "v2"),
        // The step lists the file that names the variable, but does not read the file.
        ("ls vendor > /dev/null; echo v1", "true", "v1"),
    ] {
        let place = TestDir::empty();
        place.write("src/vendor/banner/data.bin", "echo ${GITHUB_REF_NAME-snapshot}");
        place.write("src/packed", "echo $github_ref_name\n");
        write(&place, &format!("- run: {script}\n        x-steading: {{cache: {cache}}}"));
        let run = |tag| run_with(&place, &["--ref", &format!("refs/tags/{tag}")]).assert_exit(0);
        run("v1").assert_contains("a | v1\n");
        run("v1").assert_contains("1 cached");
        let last = run("v2").assert_contains(&format!("a | {printed}\n"));
        last.assert_contains(if printed == "v2" {
            "`GITHUB_REF_NAME` changed"
        } else {
            "1 cached"
        });
    }
}

#[test]
fn step_gets_the_same_variables_as_an_uncached_step() {
    check(&[Case { name: "names", step: "env | cut -d= -f1 | sort > out", ..CASE }]);
}

#[test]
fn ignoring_the_event_variable_also_ignores_the_payload() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: cat $GITHUB_EVENT_PATH > /dev/null; echo built > out
        x-steading: {cache: {ignore: [GITHUB_EVENT_PATH]}}",
    );
    run_with(&place, &["--ref", "main"]).assert_exit(0);
    run_with(&place, &["--ref", "topic"]).assert_exit(0).assert_contains("1 cached");
}
