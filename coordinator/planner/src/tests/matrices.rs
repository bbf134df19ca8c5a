//! Tests matrix expansion: `include`, `exclude`, leg names and computed matrices.

use serde_json::json;

use super::{check, first_plan, specs};
use crate::{PlannedJob, Verdict};

#[test]
fn filters_of_a_matrix_compare_as_the_expression_does() {
    for (matrix, legs) in [
        // A string matches a number, and case is ignored.
        (
            "{node: [14, 16], os: [Ubuntu, Alpine], exclude: [{node: '14', os: alpine}]}",
            &["14, Ubuntu", "16, Ubuntu", "16, Alpine"][..],
        ),
        ("{python: ['3.9', '3.11'], include: [{python: 3.11, coverage: true}]}", &["3.9", "3.11"]),
        ("{EXCLUDE: [a, b]}", &["a", "b"]),
        ("{a: [true, false], exclude: [{a: 1}]}", &["false"]),
        ("{a: [true, false], exclude: [{a: 'true'}]}", &["true", "false"]),
        ("{a: [{b: x, c: 1}, {b: y, c: 2}], exclude: [{a: {B: Y}}]}", &["x, 1"]),
        ("{a: [[1, 2], [3, 4]], exclude: [{a: ['1']}]}", &["3, 4"]),
        ("{a: [1, {b: 1}], exclude: [{a: {b: null}}]}", &["1"]),
    ] {
        let wanted: Vec<String> = legs.iter().map(|leg| format!("run t ({leg})")).collect();
        check(
            &format!(
                "on: push\njobs: {{t: {{runs-on: x, strategy: {{matrix: {matrix}}}, steps: []}}}}"
            ),
            &format!(" -> {}; complete", wanted.join(", ")),
        );
    }
}

#[test]
fn a_matrix_makes_a_leg_for_each_combination() {
    check(
        "on: push
jobs:
  t:
    runs-on: ${{ matrix.os }}
    strategy:
      max-parallel: 2
      matrix:
        os: [linux, mac]
        version: [1, 1.10, '1.10']
        exclude: [{os: mac, version: 1}]
        include: [{os: linux, version: 1, extra: yes}, {os: bsd}]
    steps: [{run: t}]
",
        " -> run t (linux, 1), run t (linux, 1.1), run t (linux, 1.10), \
            run t (mac, 1.1), run t (mac, 1.10), run t (bsd); complete",
    );
}

#[test]
fn leg_names_list_all_values_up_to_a_hundred_characters() {
    let long = "x".repeat(120);
    check(
        &format!(
            "on: push
jobs:
  t:
    runs-on: x
    strategy:
      matrix:
        target: [{{os: linux, cpus: [1, 2], none: null, fast: true}}, {long}]
    steps: [{{run: t}}]
"
        ),
        &format!(" -> run t (linux, 1, 2, true), run t ({}...; complete", &long[..94]),
    );
}

#[test]
fn includes_join_what_they_match_and_never_each_other() {
    let plan = first_plan(
        "on: push
jobs:
  t:
    runs-on: x
    strategy:
      matrix:
        fruit: [apple, pear]
        animal: [cat, dog]
        include:
          - color: green
          - {color: pink, animal: cat}
          - {fruit: apple, shape: circle}
          - {fruit: banana}
          - {fruit: banana, animal: cat}
    steps: [{run: t}]
",
    );
    let matrices: Vec<_> = specs(&plan).map(|spec| spec.contexts["matrix"].clone()).collect();
    assert_eq!(
        matrices,
        [
            json!({"fruit": "apple", "animal": "cat", "color": "pink", "shape": "circle"}),
            json!({"fruit": "apple", "animal": "dog", "color": "green", "shape": "circle"}),
            json!({"fruit": "pear", "animal": "cat", "color": "pink"}),
            json!({"fruit": "pear", "animal": "dog", "color": "green"}),
            json!({"fruit": "banana"}),
            json!({"fruit": "banana", "animal": "cat"}),
        ]
    );
    let strategy = specs(&plan).nth(1).unwrap().contexts["strategy"].clone();
    let wanted = json!({"fail-fast": true, "job-index": 1, "job-total": 6, "max-parallel": 6});
    assert_eq!(strategy, wanted);
}

#[test]
fn a_fully_excluded_matrix_runs_once_without_a_matrix() {
    let strategy = "{matrix: {os: [1], exclude: [{os: 1}]}}";
    check(
        &format!("on: push\njobs:\n  a: {{runs-on: x, strategy: {strategy}, steps: [{{run: a}}]}}"),
        "-> run a; complete",
    );
}

#[test]
fn a_matrix_may_come_from_an_output() {
    check(
        "on: push
jobs:
  a: {runs-on: x, steps: [{run: a}]}
  b:
    needs: a
    runs-on: x
    name: on ${{ matrix.os }}
    strategy: {fail-fast: false, matrix: '${{ fromJSON(needs.a.outputs.matrix) }}'}
    steps: [{run: b}]
",
        "                                             -> run a
         a success matrix={\"os\":[\"l\",\"m\"]}    -> run on l, run on m; complete",
    );
    for (matrix, why) in [
        (r#"{"os":[]}"#, "matrix variable `os` has no values"),
        (r#"{"os":1}"#, "matrix variable `os` must be an array, found a number"),
        ("[]", "the matrix must be an object, found an array"),
        ("{}", "the matrix requires at least one variable or an `include`"),
        (r#"{"os":[1],"exclude":[{"a":1}]}"#, "`exclude` refers to unknown matrix variable `a`"),
    ] {
        check(
            "on: push
jobs:
  a: {runs-on: x, steps: [{run: a}]}
  b:
    needs: a
    runs-on: x
    strategy: {matrix: '${{ fromJSON(needs.a.outputs.m) }}'}
    steps: [{run: b}]
",
            &format!(" -> run a\n a success m={matrix} -> fail b (ci.yml:7:24: {why}); complete"),
        );
    }
}

#[test]
fn a_matrix_of_too_many_legs_fails_before_it_is_built() {
    let values = vec!["1"; 200].join(",");
    let vector = |name: &str| format!("        {name}: ${{{{ fromJSON('[{values}]') }}}}\n");
    let vectors: String = ["a", "b", "c", "d", "e"].map(vector).concat();
    let plan = first_plan(&format!(
        "on: push\njobs:\n  t:\n    runs-on: x\n    strategy:\n      matrix:\n{vectors}    steps: [{{run: t}}]\n"
    ));
    assert!(matches!(&plan.jobs[..], [PlannedJob { verdict: Verdict::Fail(why), .. }]
        if why.ends_with("the matrix has more than 256 combinations")));
}

#[test]
fn deployment_is_evaluated_per_leg() {
    let text = "on: push
jobs:
  it:
    strategy: {matrix: {is: [true, false]}}
    environment: {name: test, deployment: '${{ matrix.is }}'}
    runs-on: x
    steps: []
";
    let legs = super::Scenario::new(text).plan().jobs.into_iter();
    assert_eq!(
        Vec::from_iter(legs.map(|it| it.deploys.unwrap().deployment)),
        [Some(true), Some(false)]
    );
}

#[test]
fn an_invalid_computed_strategy_fails_the_job() {
    for (strategy, want) in [
        (r#"'{"matrix":{"n":[1,2]}}'"#, "must be a mapping"),
        (r#"fromJSON('{"include":[{"n":1}]}')"#, "has an unknown key; valid keys: `matrix`"),
    ] {
        let plan = first_plan(&format!(
            "on: push\njobs:\n  t:\n    runs-on: x\n    strategy: ${{{{ vars.A || {strategy} }}}}\n    steps: []"
        ));
        assert!(
            matches!(&plan.jobs[0].verdict, Verdict::Fail(why) if why.contains(want)),
            "{plan:?}"
        );
    }
}
