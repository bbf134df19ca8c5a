//! Tests the error messages and hints for mistakes that new users commonly make.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use steading_capabilities::skip;

use crate::support::{CommandOutput, TestDir};

#[test]
fn a_socket_that_one_may_not_use_is_not_tried_again() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'true'}]}}");
    let socket = place.path().join("s");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::fs::set_permissions(&socket, std::fs::Permissions::from_mode(0o000)).unwrap();
    let at = format!("unix:{}", socket.display());
    for verb in [&["runs"][..], &["token", "list"], &["submit", "p.yml"]] {
        let mut command = place.stead(&[verb, &["--coordinator", &at]].concat());
        if nix::unistd::geteuid().is_root() {
            std::fs::set_permissions(place.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
            command.uid(65_534).gid(65_534);
        }
        let Ok(output) = command.output() else {
            return skip("open-checkout", "other users cannot run the binary");
        };
        let said = CommandOutput::of(output)
            .assert_exit(2)
            .assert_contains("the coordinator's user and group");
        assert!(!said.err.contains("still trying"), "{said}");
    }
}

#[test]
fn unreadable_source_files_are_named() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'true'}]}}");
    place.write("volume/rows", "");
    assert!(Command::new("git").args(["init", "-q"]).arg(place.path()).status().unwrap().success());
    let set = |path: &str, mode| {
        std::fs::set_permissions(place.path().join(path), std::fs::Permissions::from_mode(mode))
            .unwrap();
    };
    let mut command = place.stead(&["run", "p.yml", "--source", "."]);
    if nix::unistd::geteuid().is_root() {
        set("", 0o777);
        command.uid(65_534).gid(65_534).env("HOME", place.path());
    }
    set("volume/rows", 0);
    let Ok(file) = command.output() else {
        return skip("open-checkout", "other users cannot run the binary");
    };
    set("volume", 0);
    let folder = command.output().unwrap();
    set("volume", 0o755);
    CommandOutput::of(file)
        .assert_exit(2)
        .assert_contains("volume/rows")
        .assert_contains(".gitignore");
    CommandOutput::of(folder)
        .assert_exit(0)
        .assert_contains("omitted from the source snapshot: cannot open directory 'volume/'");
}

#[test]
fn a_variable_that_is_too_long_for_linux_is_named() {
    let place = TestDir::empty();
    let steps = "{run: 'printf CHANGED=%0200000d 0 >> $GITHUB_ENV'}, {run: 'true'}";
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: [{steps}]}}}}"));
    place
        .run(&["run", "p.yml"])
        .assert_exit(1)
        .assert_contains("variable `CHANGED` exceeds the Linux limit");
}

#[test]
fn failing_command_still_prints_json() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'true'}]}}");
    place.write("bad.yml", "on: push\njobs: {a: {steps: 7}}");
    for (words, code, want) in [
        (&["token", "list", "--coordinator", "nonsense://x"][..], 2, "nonsense://x"),
        (&["run", "bad.yml"], 2, "bad.yml:2:11: `runs-on` is missing"),
        (&["run", "p.yml", "--data-dir", "p.yml/state"], 3, "cannot create the state directory"),
    ] {
        let said = place.run(&[words, &["--json"]].concat()).assert_exit(code).json();
        assert!(said["error"].as_str().unwrap().contains(want), "{said}");
        assert_eq!(said["exit_code"], code);
    }
    assert_eq!(place.run(&["run", "bad.yml"]).assert_exit(2).out, "");
}

#[test]
fn retry_of_the_latest_local_run_reuses_its_options() {
    let place = TestDir::empty();
    place.write(
        ".github/workflows/release.yml",
        "on: push
jobs:
  first: {runs-on: gpu, steps: [{run: '[ $GITHUB_RUN_ATTEMPT = 1 ]'}]}
  flaky: {runs-on: gpu, needs: first, steps: [{run: '[ $GITHUB_RUN_ATTEMPT = 2 ]'}]}
  unasked: {runs-on: gpu, needs: flaky, steps: [{run: exit 1}]}
",
    );
    let run = ["run", "release", "--labels", "gpu", "--job", "flaky"];
    let said = place.run(&run).assert_exit(1).assert_contains("failed: flaky");
    assert_eq!(said.out.matches('✓').count(), 1, "one line a job: {said}");
    place
        .run(&["explain", "1", "flaky"])
        .assert_exit(0)
        .assert_contains("flaky  failure, attempt 1");
    place.run(&run).assert_exit(1);
    place.run(&["retry", "1"]).assert_exit(2).assert_contains("it is not the latest local run");
    let before_ms = steading_base::now_ms();
    place
        .run(&["retry", "2"])
        .assert_exit(0)
        .assert_contains("✓ flaky")
        .assert_contains("run-2: success");
    let first = &place.run(&["explain", "2", "flaky", "--json"]).json()["attempts"][0];
    assert!((1..=before_ms).contains(&first["ended_ms"].as_u64().unwrap()), "{first}");
    place.run(&["retry", "2"]).assert_exit(2);
}

#[test]
fn cached_step_reports_the_reason_for_a_miss_and_its_inputs_on_failure() {
    let place = TestDir::empty();
    place.write("src/a.c", "one");
    place.write("Makefile", "");
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: host
    steps:
      - uses: actions/checkout@v6
      - {name: Copy, run: cp -v src/a.c out, x-steading: {cache: {inputs: [src], outputs: [out]}}}
      - {run: test -e Makefile, x-steading: {cache: {inputs: [src], outputs: ['?x']}}}
",
    );
    let said = place
        .run(&["run", "p.yml"])
        .assert_exit(1)
        .assert_contains("the step looked for files that are not in `inputs`: `Makefile`");
    assert!(!said.out.contains("Copy: cache miss"), "{said}");
    place.write("src/a.c", "two");
    let why = "step 2 Copy: cache miss: `src/a.c` changed";
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains(why);
    place.run(&["explain", "2"]).assert_exit(0).assert_contains(why);
    assert_eq!(place.run(&["explain", "2", "--json"]).json()["executed_again"][0], why);
    // A miss is also explained if the previous run was a hit.
    place.write("src/a.c", "one");
    place.run(&["run", "p.yml"]).assert_exit(1);
    place.run(&["logs"]).assert_contains("--- step 2 Copy (cached)");
    place.run(&["explain"]).assert_contains("\n  cached: Copy");
    place.write("src/a.c", "three");
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains(why);
}

#[test]
fn cache_miss_names_the_changed_file_in_the_home_directory() {
    let place = TestDir::empty();
    let run = |setting: u8| {
        let steps = format!(
            "[{{run: 'echo {setting} > ~/.toolrc; touch ~/.same'}}, \
              {{run: 'cat ~/.toolrc ~/.same', x-steading: {{cache: true}}}}]"
        );
        place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"));
        place.run(&["run", "p.yml"]).assert_exit(0)
    };
    run(1);
    run(2).assert_contains("`~/.toolrc` changed");
}

#[test]
fn directory_exclusion_keeps_files_with_matching_names() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: host
    steps:
      - run: mkdir -p t/data; touch t/data/x t/data.in t/data.same
      - run: test ! -e t/data; mv t/data.in t/data.out
        x-steading: {cache: {inputs: [t, none, '!t/data*/**'], outputs: [t, '!t/data*/'], strict: true}}
      - run: echo left $(find t -type f | LC_ALL=C sort)
",
    );
    for told in ["no files match `none` in `inputs`", "1 cached"] {
        let said = place.run(&["run", "p.yml", "-v"]).assert_exit(0);
        said.assert_contains(told).assert_contains("| left t/data.out t/data.same t/data/x\n");
    }
}

#[test]
fn directory_exclusion_preserves_excluded_directories_and_symlinks() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: host
    steps:
      - run: mkdir -p t/p/data u; touch t/a t/p/data/x t/data.so real; ln -s a t/data.py; ln -s p t/data.o; ln -s ../real u/l
      - run: test -f t/data.py; find t -type d -empty -delete; ln -sf a t/data.so; rm -f t/data.o; touch t/data.o
        x-steading: {cache: {inputs: [t, '!**/data*/**', '!t/*.o'], outputs: [t, '!**/data*/**'], strict: true}}
      - run: test -f u/l
        x-steading: {cache: {inputs: [u, '!r*/**'], outputs: []}}
      - run: echo left $(find t ! -type d -printf '%P:%y\\n' | LC_ALL=C sort)
",
    );
    for told in ["4 executed", "2 cached"] {
        let said = place.run(&["run", "p.yml", "-v"]).assert_exit(0);
        said.assert_contains(told)
            .assert_contains("| left a:f data.o:f data.py:l data.so:l p/data/x:f\n");
    }
}

#[test]
fn misnamed_overlay_and_jenkins_style_ref_get_hints() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'true'}]}}");
    place.write(".steading/overlay.yaml", "");
    place
        .run(&["lint", "p.yml"])
        .assert_exit(0)
        .assert_contains("rename it to `.steading/overlay.yml`");
    let said = place.run(&["run", "p.yml", "--ref", "origin/main"]).assert_exit(0);
    said.assert_contains("rename it to `.steading/overlay.yml`").assert_contains("`--ref main`");
    place.write(".steading/overlay.yml", "p.yaml: {retry: 1}");
    place.run(&["run", "p.yml"]).assert_exit(0).assert_contains("workflow `p.yaml` not found");
}

#[test]
fn missing_tag_suggests_fetch_tags() {
    let place = TestDir::empty();
    let steps =
        "[{uses: actions/checkout@v6, with: {fetch-tags: false}}, {run: git describe --tags}]";
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"));
    for words in ["init -q", "add .", "commit -qm one", "tag v1.0"] {
        let mut git = Command::new("git");
        git.current_dir(place.path()).args(["-c", "user.name=a", "-c", "user.email=a@b"]);
        assert!(git.args(words.split(' ')).status().unwrap().success());
    }
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("`fetch-tags: true`");
    place.replace("p.yml", "false", "true");
    let said =
        place.run(&["run", "p.yml", "--verbose"]).assert_exit(0).assert_contains("a | v1.0\n");
    said.assert_contains("a | Checked out 1 file with the latest commit");
}

#[test]
fn unreachable_action_suggests_the_actions_option() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{uses: some/one@v1}]}}");
    let nowhere = format!("*={}", place.path().join("nowhere").display());
    let said =
        CommandOutput::of(place.stead(&["run", "p.yml", "--actions", &nowhere]).output().unwrap());
    said.assert_contains("hint: pass `--actions PATTERN=SOURCE`")
        .assert_contains("full log: stead logs run-1 a");
}

#[test]
fn explain_defaults_to_the_latest_run_and_marks_truncated_reasons() {
    let place = TestDir::empty();
    let step = format!("{{name: {}, run: exit 1}}", "long".repeat(40));
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: [{step}]}}}}"));
    place.run(&["run", "p.yml"]).assert_exit(1);
    place.run(&["retry", "1"]).assert_exit(1);
    place
        .run(&["explain"])
        .assert_exit(0)
        .assert_contains("using run-1, the latest run")
        .assert_contains("…)\n");
}

#[test]
fn a_pipeline_in_a_pipe_is_not_said_to_be_missing() {
    let place = TestDir::empty();
    let said = place.stead(&["run", "/dev/stdin"]).stdin(Stdio::piped()).output().unwrap();
    CommandOutput::of(said).assert_exit(2).assert_contains("cannot be read from a pipe");
}

#[test]
fn a_job_that_is_skipped_says_why() {
    let place = TestDir::empty();
    let job = |key: &str, more: &str, script: &str| {
        format!("  {key}: {{runs-on: host, {more} steps: [{{run: '{script}'}}]}}\n")
    };
    let nightly = job("nightly", "if: \"github.event_name == 'schedule'\",", "true");
    place.write("p.yml", format!("on: push\njobs:\n{nightly}"));
    // The workflow's own condition skips the job. This is not a usage error, so the run succeeds.
    place
        .run(&["run", "p.yml"])
        .assert_exit(0)
        .assert_contains("- nightly  skipped: its `if` is false: `github.event_name` is `push`");
    let jobs = [
        job("build", "", "false"),
        job("test", "needs: build,", "true"),
        job("lint", "needs: build,", "true"),
        job("report", "needs: build, if: always(),", "true"),
        job("mend", "needs: build, if: \"needs.build.result == 'failure'\",", "true"),
        job("last", "needs: lint, if: \"always() && github.job == 'x'\",", "true"),
        job("tell", "needs: report,", "true"),
        job("both", "needs: [lint, build],", "true"),
        job("asks", "needs: [lint, test], if: \"always() && needs.test.outputs.x\",", "true"),
    ];
    place.write("p.yml", format!("on: push\njobs:\n{}", jobs.concat()));
    let said = place.run(&["run", "p.yml"]).assert_exit(1);
    said.assert_contains("- test  skipped: it needs `build`, which failed")
        .assert_contains("- lint  skipped: it needs `build`, which failed")
        .assert_contains("- tell  skipped: it indirectly needs `build`, which failed")
        .assert_contains("- both  skipped: it needs `build`, which failed")
        .assert_contains("- asks  skipped: its `if` is false: `needs.test.outputs.x`")
        .assert_contains(
            "- mend  skipped: it needs `build`, which failed; to run it anyway, add `always()`",
        )
        .assert_contains("- last  skipped: its `if` is false: `github.job` is");
}

#[test]
fn what_a_job_does_to_its_parent_does_not_reach_the_next_one() {
    let place = TestDir::empty();
    let tell = "echo \"$GITHUB_JOB has $(nice) $(ulimit -n) $(cut -d\" \" -f41 /proc/self/stat)\"";
    for harm in ["renice -n 19 -p $PPID", "prlimit --pid $PPID --nofile=99:", "chrt -b -p 0 $PPID"]
    {
        if Command::new(&harm[..harm.find(' ').unwrap()]).arg("--version").output().is_err() {
            skip("util-linux", format!("cannot run `{harm}`"));
            continue;
        }
        let a = format!("a: {{runs-on: host, steps: [{{run: '{tell}'}}, {{run: '{harm}'}}]}}");
        let b = format!("b: {{runs-on: host, needs: a, steps: [{{run: '{tell}'}}]}}");
        place.write("p.yml", format!("on: push\njobs: {{{a}, {b}}}"));
        // The parent is the job's init process, or the slot's supervisor with `--host-env`.
        for options in [&[][..], &["--host-env"]] {
            let words = [&["run", "p.yml", "--slots", "1", "--verbose"], options].concat();
            let said = place.run(&words).assert_exit(0);
            let had = said.out.lines().find_map(|line| line.strip_prefix("a | a has ")).unwrap();
            assert!(said.out.contains(&format!("b | b has {had}\n")), "{said}");
        }
    }
}

#[test]
fn an_overlay_that_names_no_workflow_is_not_passed_over_in_silence() {
    let place = TestDir::empty();
    let job = "jobs: {a: {runs-on: ubuntu-latest, steps: [{id: one, run: 'true'}]}}";
    place.write(".github/workflows/ci.yml", format!("on: push\n{job}\n"));
    let (overlay, cached) = (".steading/overlay.yml", "jobs: {a: {steps: {one: {cache: true}}}}");
    place.write("ci/own.yml", format!("on: push\n{job}\n"));
    place.write(overlay, format!("x-all: &all {{{cached}}}\nci.yml: *all\nci/own.yml: *all\n"));
    assert_eq!(place.run(&["lint", overlay]).assert_exit(0).out, "");
    place.write(overlay, format!("{cached}\n"));
    place.run(&["run", "a"]).assert_exit(2).assert_contains("`stead run --job a`");
    for verb in
        [&["run", "-j", "a"][..], &["run"], &["lint"], &["lint", "ci.yml"], &["lint", overlay]]
    {
        place
            .run(verb)
            .assert_exit(0)
            .assert_contains("overlay.yml:1:1: `jobs` is not a workflow file");
    }
    place.write(".github/workflows/other.yml", format!("on: push\n{job}\n"));
    assert_eq!(place.run(&["lint"]).assert_exit(0).out.matches("warning:").count(), 1);
    place.write(overlay, format!(".github/workflows/cii.yml: {{{cached}}}\n"));
    place.run(&["lint"]).assert_exit(0).assert_contains("did you mean `.github/workflows/ci.yml`?");
}

#[test]
fn a_monitor_does_not_wait_for_the_restart_of_a_farm_that_is_down() {
    let (place, begun) = (TestDir::empty(), std::time::Instant::now());
    place
        .run(&["status", "--coordinator", "unix:/nowhere"])
        .assert_exit(3)
        .assert_contains("check that the coordinator is running");
    assert!(begun.elapsed().as_secs() < 20, "as long as other verbs");
}

#[test]
fn a_job_that_fails_says_which_of_its_secrets_were_empty() {
    let place = TestDir::empty();
    let env =
        "{A: '${{ secrets.KEY }}', B: '${{ secrets.given }}', C: '${{ secrets.GITHUB_TOKEN }}'}";
    let step = format!("{{env: {env}, run: 'test -n \"$A$PASS\"'}}");
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: [{step}]}}}}"));
    let run = ["run", "p.yml", "--secret", "GIVEN=something"];
    place.run(&run).assert_exit(1).assert_contains("that were empty: KEY (pass `--secret NAME`");
    let said = place.run(&[&run[..], &["--env", "PASS=1"]].concat()).assert_exit(0);
    assert!(!said.out.contains("empty"), "{said}");
}

#[test]
fn suggestions_target_the_local_run_despite_a_configured_farm() {
    let place = TestDir::empty();
    let job = "jobs: {a: {runs-on: host, steps: [{run: echo said-here; exit 1}]}}";
    place.write(".github/workflows/ci.yml", format!("on: push\n{job}"));
    let run = |words: &[&str]| {
        CommandOutput::of(
            place.stead(words).env("STEADING_COORDINATOR", "unix:/nowhere").output().unwrap(),
        )
    };
    let next = run(&["run", "--json"]).assert_exit(1).json()["next"][0].to_string();
    run(&Vec::from_iter(next.trim_matches('"').split(' ').skip(1)))
        .assert_exit(0)
        .assert_contains("said-here");
    place
        .run(&["artifacts", "get", "1", "--dir", "out"])
        .assert_exit(0)
        .assert_contains("run-1 has no artifacts");
    let farm = crate::farm::Farm::start();
    let asked = place.run(&["logs", "1", "--coordinator", &farm.endpoint]);
    asked.assert_exit(2).assert_contains("for local runs, pass `--data-dir");
}

#[test]
fn why_the_farm_could_not_run_a_step_is_said_once() {
    let place = TestDir::empty();
    for job in ["container: alpine, steps: [{run: 'true'}]", "steps: [{uses: 'docker://alpine:3'}]"]
    {
        place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, {job}}}}}"));
        let run = place.stead(&["run", "p.yml"]).env("DOCKER_HOST", "unix:///nowhere").output();
        let said = CommandOutput::of(run.unwrap()).assert_exit(1);
        assert_eq!(said.out.matches("cannot start the job's containers").count(), 1, "{said}");
    }
}

#[test]
fn timeout_shows_the_last_output_and_retry_shows_kept_jobs() {
    let place = TestDir::empty();
    let hangs = "printf 'waits for db'; test $GITHUB_RUN_ATTEMPT = 2 || sleep 600";
    let text = format!(
        "on: push
jobs:
  first: {{runs-on: host, steps: [run: printf one, run: printf two]}}
  hangs: {{runs-on: host, needs: first, timeout-minutes: 0.05, steps: [{{background: true, run: \"echo beside; {hangs}\"}}, {{name: Ask, run: \"echo own; {hangs}\"}}]}}"
    );
    place.write("p.yml", text);
    place
        .run(&["run", "p.yml"])
        .assert_exit(1)
        .assert_contains("\n    beside\n    waits for db\n")
        .assert_contains("\n    own\n    waits for db\n")
        .assert_contains("full log: stead logs");
    let failed = &place.run(&["watch", "1", "--json"]).json()["failures"][0];
    assert_eq!([&failed["class"], &failed["steps"][1]["name"]], ["timeout", "Ask"]);
    place
        .run(&["logs", "1", "first"])
        .assert_exit(0)
        .assert_contains("\none\n--- step 2 ")
        .assert_contains("\ntwo\n");
    let again = place.run(&["retry"]).assert_contains("2 steps (from before the retry)\n");
    assert!(!again.out.contains("first  step") && again.out.contains("hangs  step"), "{again}");
}

#[test]
fn the_payload_of_a_pull_request_is_not_played_as_a_push() {
    let place = TestDir::empty();
    place.write("p.yml", "on: [push, pull_request]\njobs: {a: {runs-on: host, steps: [run: ':']}}");
    place.write("pr.json", r#"{"number": 1, "pull_request": {}}"#);
    let run = ["run", "p.yml", "--event-payload", "pr.json", "--event", "pull_request"];
    place.run(&run[..4]).assert_exit(2).assert_contains("with `--event pull_request`");
    place.run(&run).assert_exit(0);
}

#[test]
fn a_run_is_listed_by_its_run_name() {
    let place = TestDir::empty();
    let on = "on: {workflow_dispatch: {inputs: {to: {default: here}}}}";
    let name = "run-name: |\n  Ship ${{ github.run_number }}\n  to ${{ inputs.to }}";
    place
        .write("p.yml", format!("{on}\n{name}\njobs: {{a: {{runs-on: host, steps: [run: ':']}}}}"));
    place.run(&["run", "p.yml", "--input", "to=north"]).assert_exit(0);
    place.run(&["runs"]).assert_exit(0).assert_contains("  Ship 1 to north\n");
}

#[test]
fn a_log_that_is_streamed_gets_the_hint_for_missing_tags_too() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs: {a: {runs-on: host, steps: [run: git init -q; git describe]}}",
    );
    let said = place
        .run(&["run", "p.yml", "--verbose"])
        .assert_exit(1)
        .assert_contains("`fetch-depth: 0`");
    assert_eq!(said.out.matches("No names found").count(), 1, "{said}");
}
