//! Tests partial runs, which select jobs with `--job` and `--matrix`.

use crate::farm::Farm;
use crate::support::TestDir;

const PIPELINE: &str = r#"
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    strategy: {matrix: {os: [a, b], n: [1, 2]}}
    steps:
      - run: echo "builds ${{ matrix.os }}${{ matrix.n }}"
  test:
    runs-on: ubuntu-latest
    needs: build
    steps:
      - run: echo "tests"
  deploy:
    runs-on: ubuntu-latest
    needs: test
    steps:
      - run: echo "deploys"
"#;

#[test]
fn one_job_runs_with_what_it_needs_and_no_other() {
    let place = TestDir::empty();
    place.write("ci.yml", PIPELINE);
    let run = |more: &[&str]| {
        let said = place.run(&[&["run", "ci.yml", "--verbose"], more].concat());
        let mut did: Vec<String> = said.out.lines().filter_map(did).collect();
        did.sort();
        (said, did.join(", "))
    };
    let (said, did) = run(&["--job", "test", "--matrix", "os=a"]);
    assert_eq!(did, "builds a1, builds a2, tests", "{}", said.assert_exit(0));
    assert_eq!(run(&["--job", "build", "--matrix", "os=b", "--matrix", "n=2"]).1, "builds b2");
    assert_eq!(run(&["--matrix", "os=b", "--matrix", "n=2"]).1, "builds b2, deploys, tests");
    let (said, did) = run(&["--job", "test", "--matrix", "os=c"]);
    assert_eq!(did, "");
    said.assert_exit(2).assert_contains("no matrix job has `os=c`; available: `os=a`, `os=b`");
    run(&["--job", "tests"]).0.assert_exit(2).assert_contains(
        "job `tests` not found (did you mean `test`?); the workflow has `build`, `test`, `deploy`",
    );
    run(&["--matrix", "os"]).0.assert_exit(2).assert_contains("use --matrix KEY=VALUE");
    place.replace("ci.yml", "needs: build", "needs: build\n    strategy: {matrix: {p: [v: 1]}}");
    let (said, did) = run(&["--matrix", "p.v=2"]);
    assert_eq!(did, "", "{}", said.assert_exit(2).assert_contains("available: `p.v=1`"));
    // This matrix value is known only after `build` has finished.
    place.replace("ci.yml", "[v: 1]", "[v: '${{ needs.build.result }}']");
    run(&["--job", "test", "--matrix", "p.v=2"])
        .0
        .assert_exit(1)
        .assert_contains("available: `p.v=success`");
    for slip in [&["p.v=2"][..], &["p.v=success", "--matrix", "p.v=2"]] {
        let (said, did) = run(&[&["--matrix"], slip].concat());
        assert!(!did.contains("tests") && !did.contains("deploys"), "{said}");
        said.assert_exit(1);
    }
    assert_eq!(
        run(&["--matrix", "p.v=success", "--matrix", "os=b", "--matrix", "n=2"]).1,
        "builds b2, deploys, tests"
    );
    run(&["--job", "build", "--matrix", "so=a"])
        .0
        .assert_exit(2)
        .assert_contains("no matrix has the key `so`");
}

#[test]
fn job_and_event_options_select_the_matching_workflow() {
    let place = TestDir::empty();
    let write = |name: &str, on: &str, key: &str| {
        let jobs = format!("{{{key}: {{runs-on: host, steps: [{{run: 'true'}}]}}}}");
        place.write(&format!(".github/workflows/{name}.yml"), format!("on: {on}\njobs: {jobs}"));
    };
    write("ci", "push", "test");
    write("docs", "pull_request", "links");
    write("more", "push", "test");
    place
        .run(&["run", "--job", "links"])
        .assert_exit(0)
        .assert_contains("docs.yml in ")
        .assert_contains("✓ links");
    place.run(&["run", "--job", "test"]).assert_exit(0).assert_contains("ci.yml in ");
    place
        .run(&["run", "--job", "none"])
        .assert_exit(2)
        .assert_contains("job `none` not found; the workflow has `test`");
    place.run(&["run", "--job", "lnks"]).assert_exit(2).assert_contains("did you mean `links`?");
    place
        .run(&["run", "--job", "links", "--job", "test"])
        .assert_exit(2)
        .assert_contains("belong to different workflows");
    place
        .run(&["run", "--event", "pull_request"])
        .assert_exit(0)
        .assert_contains("docs.yml in ")
        .assert_contains("✓ links");
    let said = place.run(&["run", "--event", "push"]).assert_exit(0).assert_contains("ci.yml in ");
    said.assert_contains("this event also triggers .github/workflows/more.yml; run one");
    place
        .run(&["run", "pull_request"])
        .assert_exit(2)
        .assert_contains("simulate it with `stead run --event pull_request`");
    let said = place.run(&["run", "ci", "--event", "pull_request", "--json"]).assert_exit(0);
    assert!(said.json()["run"].is_null(), "{said}");
    said.assert_contains("ci.yml was not triggered")
        .assert_contains("this event triggers .github/workflows/docs.yml; run one");
    let twin = place.path().join(".github/workflows/docs.yaml");
    std::fs::copy(twin.with_extension("yml"), &twin).unwrap();
    place
        .run(&["run", "--job", "links"])
        .assert_exit(2)
        .assert_contains("multiple workflows have this job");
    std::fs::remove_file(twin).unwrap();
    write("more", "pull_request", "test");
    place
        .run(&["run", "--event", "pull_request"])
        .assert_exit(2)
        .assert_contains("multiple workflows run on this event");
    write("more", "pusj", "new");
    place.run(&["run", "--job", "new"]).assert_exit(2).assert_contains("more.yml:1:");
    place.run(&["run", "--job", "ew"]).assert_exit(2).assert_contains("job `ew`");
    write("more", "pusj", "release");
    place
        .run(&["run", "--event", "release"])
        .assert_exit(0)
        .assert_contains("has no `release` trigger");
    write("more", "[pusj, release]", "new");
    place.run(&["run", "--event", "release"]).assert_exit(2).assert_contains("more.yml:1:");
    place.write(".github/workflows/more.yml", "jobs:\n  a: {}\n'on':\n  release:\n");
    place.run(&["run", "--event", "release"]).assert_exit(2).assert_contains("more.yml:2:");
    write("more", "push", "links");
    place
        .run(&["run", "--job", "links"])
        .assert_exit(2)
        .assert_contains("docs.yml, .github/workflows/more.yml");
    place
        .run(&["run", "--job", "links", "--event", "push"])
        .assert_exit(0)
        .assert_contains("more.yml in ");
    // The invalid workflow might also define the job, so its parse error is reported.
    write("ci", "pusj", "test");
    place.run(&["run", "--job", "links"]).assert_exit(2).assert_contains("ci.yml:1:");
    std::fs::remove_file(place.path().join(".github/workflows/ci.yml")).unwrap();
    let said = place.run(&["run", "--job", "lnks"]).assert_exit(2);
    said.assert_contains("job `lnks` not found in any workflow")
        .assert_contains("did you mean `links`?");
}

#[test]
fn partial_run_on_a_farm_can_exclude_windows_jobs() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let by_os = "runs-on: ${{ matrix.os }}\n    strategy: {matrix: {os: [ubuntu-latest, windows-latest], n: [1]}}";
    let text = PIPELINE.replacen(
        "runs-on: ubuntu-latest\n    strategy: {matrix: {os: [a, b], n: [1, 2]}}",
        by_os,
        1,
    );
    place.write(".github/workflows/all.yml", text);
    place.write(
        ".github/workflows/ci.yml",
        "on: push\njobs: {lint: {runs-on: none, steps: [{run: a}]}}",
    );
    let ask = |words: &str| {
        place.run(
            &[Vec::from_iter(words.split(' ')), vec!["--coordinator", &farm.endpoint]].concat(),
        )
    };
    let said = ask("submit --wait --job test --matrix os=ubuntu-latest").assert_exit(0);
    assert_eq!(
        Vec::from_iter(said.out.lines().filter_map(did)),
        ["builds ubuntu-latest1", "tests"]
    );
    ask("runs").assert_contains("all.yml (partial)");
    assert_eq!(ask("runs --json").json()["part"], "--job test --matrix os=ubuntu-latest");
    ask("watch 1").assert_contains("all.yml with --job test --matrix os=ubuntu-latest, 2 jobs\n");
    ask("submit all --job tests").assert_exit(2).assert_contains("job `tests` not found");
    ask("submit all --matrix os=mac")
        .assert_exit(2)
        .assert_contains("available: `os=ubuntu-latest`, `os=windows-latest`");

    // A retry keeps the original job selection.
    let gate = place.path().join("gate");
    place.replace(
        ".github/workflows/all.yml",
        "echo \"tests\"",
        &format!("test -e {}", gate.display()),
    );
    ask("submit --wait --job test --matrix os=ubuntu-latest").assert_exit(1);
    std::fs::write(gate, "").unwrap();
    ask("retry 2").assert_exit(0);
    assert_eq!(ask("watch 2 --json").assert_exit(0).json()["jobs"]["total"], 2);

    // The matrix value is known only after `build` has finished, so `v=2` is accepted at first and
    // fails the run later.
    let late = "needs: build\n    strategy: {matrix: {v: ['${{ needs.build.result }}']}}";
    place.replace(".github/workflows/all.yml", "needs: build", late);
    ask("submit --job test --matrix os=ubuntu-latest --matrix v=2").assert_exit(0);
    ask("watch 3").assert_exit(1).assert_contains("available: `v=success`");

    // Excluded jobs are not listed as pending.
    ask("submit --job test --matrix os=windows-latest").assert_exit(0);
    let told = ask("explain 4").assert_contains("test");
    assert!(!told.out.contains("deploy"), "{told}");

    // A partial run does not cancel a full run in the same concurrency group, because it does not
    // replace that run's work.
    let group = "on: push\nconcurrency: {group: one, cancel-in-progress: true}";
    place.replace(".github/workflows/ci.yml", "on: push", group);
    for words in ["submit ci", "submit ci --job lint"] {
        ask(words).assert_exit(0);
    }
    ask("explain 5").assert_contains("no agent has label `none`");
}

#[test]
fn partial_run_fails_if_no_requested_job_ran() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let lib = format!("on: workflow_call\njobs: {{win: {}}}", job("{os: [w]}"));
    place.write(".github/workflows/lib.yml", lib);
    let (build, call) = (
        job("{os: [l, w]}").replace("host", "self-hosted"),
        "{needs: build, uses: ./.github/workflows/lib.yml}",
    );
    place.write(
        ".github/workflows/two.yml",
        format!("on: push\njobs: {{build: {build}, call: {call}}}"),
    );
    let ask = |words: &str| {
        place.run(&Vec::from_iter(words.split(' ').chain(["--coordinator", &farm.endpoint])))
    };
    ask("submit two --wait --job call --matrix os=l")
        .assert_exit(1)
        .assert_contains("`call/win` is excluded");
    assert_eq!(ask("runs --json").json()["state"], "failure");
    ask("retry 1").assert_exit(0);
    ask("watch 1").assert_exit(1).assert_contains("`call` cannot run");
}

#[test]
fn matrix_values_select_jobs_and_typos_fail_the_run() {
    let place = TestDir::empty();
    let (both, win) = (job("{os: [l, w]}"), job("{os: [w], v: ['${{ github.event_name }}']}"));
    place.write(
        ".github/workflows/lib.yml",
        format!("on: workflow_call\njobs: {{both: {both}, win: {win}}}"),
    );
    let py = job("{py: [3.1, '3.10', 3.20], include: [{py: 3.2, cov: true, k: [a]}]}");
    let call = "{uses: ./.github/workflows/lib.yml}";
    let gate = "{name: All is well, needs: call, runs-on: host, steps: [{run: 'true'}]}";
    place.write(
        ".github/workflows/ci.yml",
        format!("on: push\njobs: {{py: {py}, call: {call}, gate: {gate}}}"),
    );
    check(&place, "--job py --matrix py=3.10", 0, "py1", "");
    check(&place, "--job py --matrix py=3.20", 0, "py2", "");
    check(&place, "--job py --matrix cov=true", 0, "py2", "");
    check(&place, r#"--job py --matrix k=["a"]"#, 0, "py2", "");
    check(&place, "--job call --matrix os=l", 0, "both0", "");
    check(&place, "--matrix os=l --matrix cov=true", 0, "both0 py2", "available: `os=w`");
    check(
        &place,
        "--matrix cov=ture",
        2,
        "",
        "no matrix job has `cov=ture`; available: `cov=true`",
    );
    check(&place, "--matrix py=3.1 --matrix py=4", 2, "", "no matrix job has `py=4`");
    check(&place, "--matrix os=x", 2, "", "available: `os=l`, `os=w`");
    check(&place, "--matrix so=l", 2, "", "no matrix has the key `so`");
    check(
        &place,
        "--job py --matrix py=3.10 --matrix cov=true",
        1,
        "",
        "matches all `--matrix` values at once",
    );
    check(&place, "--job gate --matrix os=l", 1, "both0", "available: `os=w`");
    place
        .run(&["run", "--job", "All is well"])
        .assert_exit(2)
        .assert_contains("use the job's id, `gate`");
}

#[test]
fn typo_against_a_computed_matrix_blocks_deployment() {
    let place = TestDir::empty();
    let (build, test) = (job("{os: [a, b]}"), job(r#"'${{ fromJSON(''{"os": ["a", "c"]}'') }}'"#));
    let test = test.replacen('{', "{needs: build, ", 1);
    let ship = job("{n: [1]}").replacen('{', "{needs: test, if: '!failure()', ", 1);
    place.write(
        ".github/workflows/ci.yml",
        format!("on: push\njobs: {{build: {build}, test: {test}, ship: {ship}}}"),
    );
    check(&place, "--matrix os=a", 0, "build0 ship0 test0", "");
    check(&place, "--matrix os=a --matrix os=c", 0, "build0 ship0 test0 test1", "");
    check(&place, "--matrix os=typo", 1, "", "available: `os=a`, `os=b`");
    check(&place, "--matrix os=a --matrix os=typo", 1, "build0", "no matrix job has `os=typo`");
    check(&place, "--job test --matrix so=a", 1, "build0 build1", "no matrix has the key `so`");
    // No literal matrix has the key `so`. A computed matrix could have it, but other jobs would run
    // before that is known, so the option is rejected before the run starts.
    for words in ["--matrix so=a", "--job ship --matrix so=a"] {
        check(&place, words, 2, "", "select only that job with `--job`");
    }
    place.replace(".github/workflows/ci.yml", "needs: build,", "needs: build, if: false,");
    check(&place, "--job test --matrix so=a", 1, "build0 build1", "might have `so=a`");
}

#[test]
fn run_fails_if_a_requested_job_has_excluded_dependencies() {
    let place = TestDir::empty();
    let write = |name: &str, jobs: String| {
        let text =
            format!("on: [push, workflow_call]\njobs: {{lint: {}, {jobs}}}", job("{n: [1]}"));
        place.write(&format!(".github/workflows/{name}.yml"), text);
    };
    let with = |more: &str, job: &str| job.replacen('{', &format!("{{{more}, "), 1);
    let (linux, win, call) =
        (job("{os: [l]}"), job("{os: [w]}"), "{uses: ./.github/workflows/lib.yml}");
    write("ci", format!("linux: {linux}, win: {}", with("needs: linux", &win)));
    check(
        &place,
        "--matrix os=w",
        1,
        "lint0",
        "no matrix job with `os=w` can run: `linux` is excluded",
    );
    place.run(&["retry"]).assert_exit(1).assert_contains("no matrix job with `os=w` can run");
    check(&place, "--matrix os=l", 0, "lint0 linux0", "");
    write("ci", format!("test: {}", job("{os: [l, w], exclude: [os: w]}")));
    check(&place, "--matrix os=w", 1, "lint0", "available: `os=l`");
    write("ci", format!("a: {}, b: {}", job("{os: [l], v: [1]}"), job("{os: [w], v: [2]}")));
    check(&place, "--matrix os=l --matrix v=2", 2, "", "no job with `os=l` also matches the other");

    write("lib", format!("linux: {linux}, win: {win}"));
    write("ci", format!("call: {call}, win: {}", with("needs: call", &win)));
    check(&place, "--job win --matrix os=w", 1, "lint0 win0", "`win` cannot run: `call/linux`");
    // The run succeeds because at least one matrix job with the requested value ran.
    check(
        &place,
        "--matrix os=w",
        0,
        "lint0 lint0 win0",
        "depends on `call`, which was fully or partly excluded",
    );
    check(&place, "--job call --matrix os=w", 0, "lint0 win0", "");
    // `max-parallel` makes the second call of the reusable workflow wait for the first. That wait
    // is not a `needs` dependency on the first call's excluded jobs.
    write(
        "ci",
        format!("call: {}", with("strategy: {max-parallel: 1, matrix: {v: [1, 2]}}", call)),
    );
    check(&place, "--job call --matrix os=w", 0, "lint0 lint0 win0 win0", "");
    write("leaf", format!("test: {}", job("{n: [1]}")));
    write(
        "lib",
        "test: {strategy: {matrix: {os: [l]}}, uses: ./.github/workflows/leaf.yml}".into(),
    );
    write(
        "ci",
        format!("win: {win}, call: {call}, ship: {}", with("needs: call", &job("{n: [1]}"))),
    );
    check(
        &place,
        "--matrix os=w",
        0,
        "lint0 lint0 win0",
        "depends on `call`, which was fully or partly excluded",
    );
}

#[test]
fn excluded_requested_job_fails_the_run_even_if_others_pass() {
    let place = TestDir::empty();
    let job = |more: &str| format!("{{{more}, steps: [run: 'true']}}");
    let (off, build) = (job("runs-on: host, if: false"), job("runs-on: host"));
    let win = job("runs-on: windows-latest, if: always(), needs: off");
    let gated = job("runs-on: host, needs: off");
    let write =
        |jobs| place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
    write(format!("off: {off}, win: {win}, build: {build}, gated: {gated}"));
    check(&place, "--job win", 2, "", "`win` is excluded (it runs on");
    check(&place, "--job build --job win", 1, "", "`win` is excluded");
    place.run(&["retry"]).assert_exit(1);
    check(&place, "--job gated --job off", 0, "", "");
    let both = job("runs-on: '${{ matrix.os }}', strategy: {matrix: {os: [host, windows-latest]}}");
    write(format!("off: {off}, gated: {gated}, both: {both}"));
    check(&place, "--job gated --job both", 0, "", "");
    check(
        &place,
        "--matrix os=windows-latest",
        2,
        "",
        "no matrix job with `os=windows-latest` can run",
    );
    write(format!("off: {off}, win: {win}"));
    place
        .run(&["run"])
        .assert_exit(2)
        .assert_contains("no job can run here: `win` is excluded (it runs on");
}

#[test]
fn only_jobs_that_would_have_run_count_as_missing() {
    let place = TestDir::empty();
    let with = |more: &str, job: &str| job.replacen('{', &format!("{{{more}, "), 1);
    let (linux, win, plain) = (job("{os: [l]}"), job("{os: [w]}"), job("{n: [1]}"));
    let write = |jobs: String| {
        place.write(
            ".github/workflows/ci.yml",
            format!("on: push\njobs: {{linux: {linux}, {jobs}}}"),
        )
    };
    place.write(".github/workflows/lib.yml", format!("on: workflow_call\njobs: {{win: {win}}}"));
    let (behind, never) = (with("needs: linux", &win), with("if: false", &win));
    write(format!("win: {behind}, any: {}", job(r#"'${{ fromJSON(''{"p": [1]}'') }}'"#)));
    check(&place, "--matrix os=w", 1, "any0", "`linux` is excluded");
    write(format!("never: {never}, call: {{needs: linux, uses: ./.github/workflows/lib.yml}}"));
    check(&place, "--matrix os=w", 2, "", "`linux` is excluded");
    let late = with("needs: between, if: success()", &win);
    write(format!("between: {}, win: {late}", with("needs: linux, if: always()", &plain)));
    check(&place, "--matrix os=w", 1, "between0", "`linux` is excluded");
    write(format!("win: {}", with("needs: linux, if: github.event_name == 'release'", &win)));
    check(&place, "--matrix os=w", 0, "", "");

    // An extra job, "Check requested jobs", fails the run if a requested job was excluded. If a
    // dependency fails, that check runs only in the retry.
    let gate = place.path().join("gate");
    let first = format!("{{runs-on: host, steps: [run: test -e {}]}}", gate.display());
    write(format!("first: {first}, win: {}", with("needs: [linux, first]", &win)));
    let said = place.run(&["run", "--matrix", "os=w", "--host-env"]).assert_exit(1);
    assert!(!said.out.contains("Check requested jobs"), "{said}");
    std::fs::write(gate, "").unwrap();
    let said = place.run(&["retry", "--json"]).assert_exit(1).json();
    assert_eq!(said["failures"][0]["name"], "Check requested jobs");
    assert!(!said["next"].to_string().contains("logs"), "{said}");
}

#[test]
fn job_conditions_decide_whether_an_exclusion_fails_the_run() {
    let place = TestDir::empty();
    let job = |more: &str| format!("{{runs-on: host, {more}, steps: [run: 'true']}}");
    let (off, after) = (job("if: false"), job("needs: off"));
    let lib = format!("on: workflow_call\njobs: {{off: {off}, after: {after}}}");
    place.write(".github/workflows/lib.yml", lib);
    let common = [
        "win: {runs-on: windows-latest, steps: [run: 'true']}".to_owned(),
        format!("between: {}", job("needs: win, if: always()")),
        format!("off: {off}"),
        format!("never: {}", job("needs: win, if: github.ref == 'x'")),
    ];
    for (asked, code) in [
        (job("needs: between, if: success() && needs.between.result == 'success'"), 1),
        (job("needs: win, if: Needs.WIN.result == 'success'"), 2),
        (job("needs: win, if: needs.win.outputs.x == 'y'"), 2),
        (job("needs: win, if: always() && needs.win.outputs.x"), 2),
        (job("needs: win, if: '!success()'").replace("host", "windows-latest"), 2),
        (job("needs: [off, between], if: always() && needs.off.result == 'success'"), 0),
        (job("needs: [off, win], if: needs.win.outputs.x"), 0),
        (job("needs: win, if: \"contains(github.ref, 'needs-ci')\""), 0),
        (job("needs: win, if: failure() && needs.win.result == 'failure'"), 0),
        (job("needs: win, if: \"always() && needs[ 'win' ]['Result'] == 'failure'\""), 0),
        (job("needs: win, if: \"always() && needs.win.outputs['result']\""), 2),
        (job("needs: never"), 0),
        (job("needs: never, if: always() && needs.never.outputs.x"), 0),
        (job("needs: win, if: \"contains(toJSON(needs), 'yes')\""), 2),
        (job("needs: win, if: \"needs[ 'win' ].outputs.x\""), 2),
        (job("needs: win, if: \"always() && contains(needs.*.result, 'failure')\""), 0),
        (job("needs: between, if: needs.between.outputs.x"), 1),
        (job("needs: [off, win], if: always() && needs.off.outputs.x && needs.win.result"), 0),
        ("{needs: win, if: always(), uses: ./.github/workflows/lib.yml}".to_owned(), 0),
    ] {
        let jobs = format!("{}, asked: {asked}", common.join(", "));
        place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
        let said = place.run(&["run", "--job", "asked"]);
        assert_eq!(said.code, Some(code), "{asked}: {said}");
    }
    let (ship, alarm) =
        (job("environment: prod"), job("needs: win, if: needs.win.result == 'failure'"));
    let asked = job("needs: [win, ship], if: always() && needs.ship.result == 'success'");
    let jobs = format!("{}, ship: {ship}, asked: {asked}, alarm: {alarm}", common[0]);
    place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
    check(&place, "--job asked", 2, "", "`asked` cannot run: `ship` is excluded");
    check(&place, "--job alarm", 0, "", "even if `win` had run, its `if` is false");
}

#[test]
fn a_computed_matrix_counts_for_the_values_that_it_came_to() {
    let place = TestDir::empty();
    let with = |more: &str, job: &str| job.replacen('{', &format!("{{{more}, "), 1);
    let on_os = |job: String| job.replace("runs-on: host", "runs-on: '${{ matrix.os }}'");
    let computed = job(r#"'${{ fromJSON(''{"os": ["host", "windows-latest"]}'') }}'"#);
    let test = with("needs: first", &on_os(computed));
    let release = on_os(job("{os: [host, windows-latest]}"));
    let (first, last) = (job("{n: [1]}"), with("needs: test, if: always()", &job("{n: [1]}")));
    let write =
        |jobs| place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
    let before = format!("first: {first}, test: {test}, last: {last}");
    write(format!("{before}, release: {}", with("if: false", &release)));
    check(&place, "--matrix os=windows-latest", 1, "first0 last0", "can run: `test` is excluded");
    write(format!("{before}, release: {}", with("environment: prod", &release)));
    check(&place, "--matrix os=host", 0, "first0 last0 test0", "");

    let lint = job("{cfg: [name: '${{ github.job }}']}");
    let test = on_os(job("{cfg: [os: host, os: windows-latest]}")).replace("x.os", "x.cfg.os");
    write(format!("lint: {lint}, test: {test}"));
    check(&place, "--matrix cfg.os=windows-latest", 1, "lint0", "can run: `test` is excluded");
}

/// Builds a matrix job that prints its job ID and its matrix index.
fn job(matrix: &str) -> String {
    let steps = "[{run: 'echo ${{ github.job }}${{ strategy.job-index }}'}]";
    format!("{{runs-on: host, strategy: {{matrix: {matrix}}}, steps: {steps}}}")
}

#[track_caller]
fn check(place: &TestDir, words: &str, code: i32, legs: &str, says: &str) {
    let said = place.run(&Vec::from_iter(["run", "-v"].into_iter().chain(words.split(' '))));
    let mut did = Vec::from_iter(said.out.lines().filter_map(did));
    did.sort();
    assert_eq!((said.code, &*did.join(" ")), (Some(code), legs), "{said}");
    said.assert_contains(says);
}

fn did(line: &str) -> Option<String> {
    let (_, text) = line.split_once(" | ")?;
    Some(text.to_owned())
}
