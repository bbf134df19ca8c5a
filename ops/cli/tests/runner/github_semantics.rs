//! Tests GitHub Actions behavior that workflows rely on and that no other test covers. The
//! compatibility page of the manual refers to these tests by name.

use std::process::Stdio;

use steading_capabilities::skip;

use crate::support::forge::{Forge, check_order};
use crate::support::{TestDir, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn a_step_decides_on_its_action_and_not_on_what_comes_before_and_after() {
    let forge = Forge { place: TestDir::empty() };
    // `pre-if` and `post-if` get no implicit `success()`, even though the conditions have no status
    // function.
    let action = |pre: &str| {
        format!(
            "name: x\ninputs: {{who: {{}}, with-hyphen.dot: {{default: here}}}}\nruns: \
             {{using: node20, {pre}main: main, post: post, post-if: github.ref != vars.NONE}}\n"
        )
    };
    let main = "echo \"main of $INPUT_WHO\" >>\"$SAID\"\ntr '\\0' '\\n' </proc/$$/environ | grep ^INPUT_WITH\n\
                test \"$INPUT_WHO\" != bad\n";
    for (name, pre) in [("stages", "pre: pre, pre-if: github.ref != '', "), ("ends", "")] {
        let say = |stage: &str| format!("echo \"{stage} of $INPUT_WHO\" >>\"$SAID\"\n");
        let files = [
            ("action.yml", &*action(pre)),
            ("pre", &*say("pre")),
            ("main", main),
            ("post", &*say("post")),
        ];
        forge.publish(&format!("me/{name}"), "v1", &files);
    }
    let steps = "steps:
      - {uses: me/stages@v1, with: {who: nobody}, if: false}
      - {uses: me/ends@v1, with: {who: none}, if: false}
      - {uses: me/stages@v1, with: {who: bad}}
      - {uses: me/stages@v1, with: {who: late}}";
    // Record the order in a file, because the log is ordered within a step but not across steps.
    let said = forge.place.write("said", "");
    let job = format!("env: {{SAID: '{}'}}\n    {steps}", said.display());
    forge.run_job(&job).assert_exit(1).assert_contains("INPUT_WITH-HYPHEN.DOT=here");
    let said = std::fs::read_to_string(said).unwrap();
    let wanted = [
        "pre of nobody",
        "pre of bad",
        "pre of late",
        "main of bad",
        "post of late",
        "post of bad",
        "post of nobody",
    ];
    assert_eq!(said.lines().collect::<Vec<_>>(), wanted);
}

#[test]
fn steps_of_an_action_have_its_inputs_as_texts_and_no_defaults_of_the_job() {
    let forge = Forge { place: TestDir::empty() };
    let action = "name: x\ninputs: {flag: {default: 'false'}}\nruns:\n  using: composite\n  steps:
    - {shell: sh, run: 'test \"$PWD\" = \"$GITHUB_WORKSPACE\" && echo \"variable [$INPUT_FLAG]\"'}
    - {shell: sh, run: echo false is a text, if: inputs.flag}\n";
    forge.publish("me/texts", "v1", &[("action.yml", action)]);
    let said = forge.run_job(
        "defaults: {run: {working-directory: sub}}
    steps:
      - {run: mkdir sub, working-directory: .}
      - uses: me/texts@v1
      - run: echo \"mine in ${PWD##*/}\"",
    );
    said.assert_exit(0)
        .assert_contains("variable []")
        .assert_contains("a | false is a text")
        .assert_contains("mine in sub");
}

#[test]
fn defaults_are_evaluated_once_and_names_keep_their_spelling_and_order() {
    let forge = Forge { place: TestDir::empty() };
    let action =
        "name: x\ninputs: {zLast: {default: z}, imageTag: {}}\nruns:\n  using: composite\n  steps:
    - {shell: sh, run: 'echo $ALL', env: {ALL: '${{ toJSON(inputs) }}'}}\n";
    forge.publish("me/names", "v1", &[("action.yml", action)]);
    let said = forge.run_job(
        "env: {DIR: one}
    defaults: {run: {working-directory: '${{ env.DIR }}'}}
    steps:
      - {run: mkdir one two && echo DIR=two >> $GITHUB_ENV, working-directory: .}
      - {id: s, run: printf '%s\\n' major=0 minor=2 build=3 MAJOR=1 >> $GITHUB_OUTPUT, env: {DIR: none}}
      - run: echo \"${{ join(steps.s.outputs.*, '.') }} in ${PWD##*/}\"
      - {uses: me/names@v1, with: {imageTag: a}}",
    );
    said.assert_exit(0)
        .assert_contains("1.2.3 in one")
        .assert_contains(r#"{ "imageTag": "a", "zLast": "z" }"#);
}

#[test]
fn a_step_may_forgive_itself_by_its_outputs_and_never_by_a_text() {
    let forge = Forge { place: TestDir::empty() };
    let fails = |forgiven: &str| {
        forge.run_job(&format!(
            "steps:
      - id: t
        run: echo flaky=true >> $GITHUB_OUTPUT; exit 1
        continue-on-error: ${{{{ {forgiven} }}}}"
        ))
    };
    fails("steps.t.outputs.flaky == 'true'").assert_exit(0);
    fails("fromJSON(steps.t.outputs.flaky)").assert_exit(0);
    fails("steps.t.outputs.flaky")
        .assert_exit(1)
        .assert_contains("found the string `true`, which GitHub also rejects");
}

#[test]
fn actions_lead_to_each_other_as_far_as_on_github() {
    let forge = Forge { place: TestDir::empty() };
    let head = "name: x\nruns:\n  using: composite\n  steps:\n    -";
    let mut files =
        vec![("1/action.yml".to_owned(), format!("{head} {{run: echo last, shell: sh}}\n"))];
    for number in 2..=10 {
        let text = format!("{head} uses: $/{}\n", number - 1);
        files.push((format!("{number}/action.yml"), text));
    }
    let files: Vec<(&str, &str)> = files.iter().map(|(name, text)| (&**name, &**text)).collect();
    forge.publish("me/deep", "v1", &files);
    forge.run_job("steps: [{uses: me/deep/9@v1}]").assert_exit(0).assert_contains("a | last");
    forge
        .run_job("steps: [{uses: me/deep/10@v1}]")
        .assert_exit(1)
        .assert_contains("nesting reached the depth limit of 10");
}

#[test]
fn steps_have_names_files_and_failures_of_their_own() {
    let forge = Forge { place: TestDir::empty() };
    let said = forge.run_job(
        "steps:
      - run: echo o=1 >> $GITHUB_OUTPUT && test $GITHUB_ACTION = __run
      - {id: named, run: test ! -s $GITHUB_OUTPUT && echo o=2 >> $GITHUB_OUTPUT}
      - run: echo \"$GITHUB_ACTION found [${{ join(steps.*.outputs.o) }}]\"
      - run: printf '::stop-commands::%s\\n' abcdefgh && echo it was abcdefgh",
    );
    said.assert_exit(0).assert_contains("__run_2 found [2]").assert_contains("it was ***");
}

#[test]
fn what_has_no_value_fails_a_job_that_forgives_what_its_steps_do() {
    let forge = Forge { place: TestDir::empty() };
    let steps = "name: x\nruns:\n  using: composite\n  steps:
    - {run: 'true', shell: sh, if: \"fromJSON('')\"}
    - {run: echo after it, shell: sh, if: always()}\n";
    forge.publish("me/undecided", "v1", &[("action.yml", steps)]);
    let nothing = "${{ fromJSON(steps.none.outputs.json).version }}";
    for (job, said) in [
        ("steps: [{run: 'true', if: \"fromJSON('')\", continue-on-error: true}]", "fromJSON"),
        ("steps: [{run: 'true', env: {A: NOTHING}, continue-on-error: true}]", "fromJSON"),
        ("steps: [{uses: me/undecided@v1}]", "fromJSON"),
        ("outputs: {o: NOTHING}\n    steps: [{run: 'true'}]", "cannot evaluate the job's outputs"),
    ] {
        let job = job.replace("NOTHING", &format!("\"{nothing}\""));
        let ended = forge.run_job(&job).assert_exit(1).assert_contains(said);
        assert!(!ended.out.contains("after it"), "{ended}");
    }
}

/// Each of these cases was also run on GitHub's runner 2.324.0.
#[test]
fn what_githubs_runner_lets_pass_passes() {
    let forge = Forge { place: TestDir::empty() };
    let lax = r#"inputs:
  own: {default: "${{ github.action_repository }}@${{ github.action_ref }}"}
  shell: {}
outputs: {large: {value: "${{ steps.large.outputs.it }}"}}
runs:
  using: composite
  steps:
    - {if: steps.no.outputs.json, env: {A: "${{ fromJSON(steps.no.outputs.json).a }}"}, run: exit 1, shell: sh}
    - {run: "echo I am ${{ inputs.own }}", shell: "${{ inputs.shell }}"}
    - {id: large, run: 'printf "it=%01500000d\n" 7 >> $GITHUB_OUTPUT', shell: sh}
    - {uses: $/first}
    - {uses: $/second}
"#;
    let files = [
        ("action.yml", lax),
        ("first/action.yml", "runs: {using: node20, main: it, post: it}"),
        ("first/it", "echo first"),
        ("second/action.yml", "runs: {using: node20, pre: it, main: it, post: end}"),
        ("second/it", ""),
        ("second/end", "echo second ends"),
    ];
    forge.publish("me/lax", "v1", &files);
    let said = forge.run_job(
        r#"steps:
      - {id: lax, uses: me/lax@v1}
      - run: set -u; echo "[$GITHUB_ACTION_REF] ${{ endsWith(steps.lax.outputs.large, '07') }}"
      - run: echo "a list of ${{ join(fromJSON('[''a'', ''b'',]')) }}"
      - {run: echo without a path, env: {PATH: "$PATH:/more"}}
      - run: mkdir app && echo 1 > app/lock
      - if: hashFiles('app//**/lock') == hashFiles('app/lock') && hashFiles('.//app/lock')
        run: echo one hash"#,
    );
    let said = said.assert_exit(0);
    let lines =
        ["| I am me/lax@v1", "| [] true", "| a list of a,b", "| without a path", "| one hash"];
    check_order(&said, &[&lines[..], &["| second ends", "| first"]].concat());
}

/// Each of these cases was also run on GitHub's runner 2.324.0.
#[test]
fn steps_and_actions_find_what_they_find_under_githubs_runner() {
    let forge = Forge { place: TestDir::empty() };
    let outer = r#"outputs: {job: {value: "${{ env.JOB }}"}}
runs:
  using: composite
  steps:
    - {run: 'ln -s "$GITHUB_ACTION_PATH/inner" linked; echo j=1 >> $GITHUB_OUTPUT', shell: sh, id: a}
    - {uses: ./linked, env: {A: "${{ fromJSON(steps.a.outputs.j) }}"}}
    - {uses: $/early, if: false, env: {A: "${{ fromJSON(steps.a.outputs.j) }}"}}
"#;
    let files = [
        ("action.yml", outer),
        (
            "inner/action.yml",
            "runs: {using: composite, steps: [{run: echo behind a link, shell: sh}]}",
        ),
        ("early/action.yml", "runs: {using: node20, pre: it, pre-if: 'false', main: it}"),
        ("early/it", ""),
    ];
    forge.publish("me/outer", "v1", &files);
    let job = r#"on: push
jobs:
  a:
    runs-on: ubuntu-latest
    env: {JOB: of the job}
    defaults: {run: {shell: bash}}
    steps:
      - {id: outer, uses: me/outer@v1}
      - {run: 'echo "${{ steps.outer.outputs.job }}"; shopt -qo pipefail', shell: "${{ env.NONE }}"}
      - {run: echo cached, env: {PATH: /nowhere}, x-steading: {cache: true}}
      - run: |
          mkdir -p venv ~/.local/bin
          for it in venv ~/.local/bin; do echo "echo tool of $it" > $it/tool; chmod +x $it/tool; done
          printf 'PATH=%s\nCUT=a\0b\n' "$PWD/venv:$PATH" >> $GITHUB_ENV
          echo '{"problemMatcher": [{"owner": "o", "pattern": [{"regexp": "^([^[]+) .rule.$", "message": 1}]}]}' > m.json
          echo ::add-matcher::m.json
      - run: tool; echo "$CUT, debug $RUNNER_DEBUG ${{ runner.debug }}"; echo 'matched [rule]'
      - run: echo ::remove-matcher::m.json; echo 'passed over [rule]'
      - run: echo ~/.local/bin >> $GITHUB_PATH
      - run: tool | grep -q local/bin
"#;
    forge.place.write("src/p.yml", job);
    let source = format!("*={}", forge.place.path().join("forge").display());
    let node = forge.fake_node();
    let words = ["run", "src/p.yml", "-v", "--actions", &source, "--node", &node];
    let said = forge
        .place
        .run(&[&words[..], &["--var", "actions_step_debug=true"]].concat())
        .assert_exit(0);
    let lines = ["| behind a link", "| of the job", "| cached", "| tool of venv", "| a, debug 1 1"];
    check_order(&said, &[&lines[..], &["error: matched"]].concat());
    assert!(!said.out.contains("error: passed over"), "{said}");
}

#[test]
fn an_action_is_not_taken_from_outside_the_jobs_folders() {
    let forge = Forge { place: TestDir::empty() };
    let outside = forge.place.write("outside/action.yml", "runs: {using: composite, steps: []}");
    let steps =
        format!("steps: [run: ln -s {} it, uses: ./it]", outside.parent().unwrap().display());
    forge.run_job(&steps).assert_exit(1).assert_contains("cannot find `action.yml`");
}

#[test]
fn a_step_that_was_ended_is_no_cancel_of_the_job_to_what_its_actions_do_in_the_end() {
    let forge = Forge { place: TestDir::empty() };
    let action = |steps: &str| format!("runs: {{using: composite, steps: [{steps}]}}");
    let files = [
        (
            "action.yml",
            &*action("{run: touch begun; sleep 1000, shell: sh}, {if: always(), uses: $/inner}"),
        ),
        ("inner/action.yml", &*action("{if: always(), uses: $/node}")),
        ("node/action.yml", "runs: {using: node20, main: it, post: it, post-if: cancelled()}"),
        ("node/it", "echo it ran"),
    ];
    forge.publish("me/ended", "v1", &files);
    let steps = "steps: [{uses: me/ended@v1, background: true, id: w}, \
                 run: until test -e begun; do sleep 0.1; done, cancel: w]";
    let said = forge.run_job(steps).assert_exit(0);
    assert!(!said.out.contains("| it ran"), "{said}");
}

#[test]
fn an_action_that_cleans_up_after_a_cancel_does_all_its_steps() {
    let place = TestDir::empty();
    let action = |steps: &str| format!("runs: {{using: composite, steps: [{steps}]}}");
    let work = "{run: echo begun && sleep 1000, shell: sh}, {run: echo went on, shell: sh}";
    place.write("work/action.yml", action(work));
    let clean = "{run: 'echo plain, ${{ job.status }}', shell: sh}, {if: cancelled(), run: echo knows it, shell: sh}, \
                 {if: '!cancelled()', run: echo went on, shell: sh}";
    place.write("clean/action.yml", action(clean));
    let steps = "uses: actions/checkout@v6, uses: ./work, {id: c, if: always(), uses: ./clean}, \
                 {if: always(), run: 'echo it was a ${{ steps.c.outcome }}'}";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: [{steps}]}}}}"),
    );
    let mut command = place.stead(&["run", "p.yml", "--verbose"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let said =
        wait_for(child, &["a | begun"], || kill(pid, Signal::SIGINT).unwrap()).assert_exit(130);
    check_order(&said, &["| plain, cancelled", "| knows it", "| it was a success"]);
    assert!(!said.out.contains("| went on"), "{said}");
}

#[test]
fn what_a_step_said_before_it_broke_its_file_counts() {
    let said = Forge { place: TestDir::empty() }.run_job(
        "steps:
      - {id: a, run: 'printf \"url=there\\nnotes<<EOF\\nline\\n\" >> $GITHUB_OUTPUT', continue-on-error: true}
      - run: echo \"${{ steps.a.outcome }}, but ${{ steps.a.outputs.url }}\"",
    );
    said.assert_exit(0).assert_contains("| failure, but there");
}

#[test]
fn a_step_that_may_fail_says_that_it_did() {
    let steps = "steps:
      - {name: tests, run: exit 7, continue-on-error: true}
      - {name: slow, run: sleep 1000, timeout-minutes: 0.01, continue-on-error: true}
      - {name: killed, run: kill -9 $$, continue-on-error: true}
      - run: echo deployed";
    let said = Forge { place: TestDir::empty() }
        .run_job(steps)
        .assert_exit(0)
        .assert_contains("| deployed");
    let said =
        said.assert_contains("tests … failed (allowed)").assert_contains("slow … failed (allowed)");
    let said = said.assert_contains("| error: Process completed with exit code 7.");
    said.assert_contains("| error: timed out after 0.01 minutes")
        .assert_contains("| error: killed by SIGKILL");
}

#[test]
fn artifacts_have_names_that_every_system_takes_and_patterns_say_what_they_find() {
    let steps = "steps:
      - run: mkdir t; touch t/12:30.log ok
      - {uses: actions/upload-artifact@v4, with: {name: times, path: t}, continue-on-error: true}
      - {uses: actions/upload-artifact@v4, with: {name: wheel-linux, path: ok}}
      - {uses: actions/download-artifact@v4, with: {pattern: '@(wheel|sdist)-*', path: found}}
      - {uses: actions/download-artifact@v4, with: {pattern: 'docs-*', path: none}}
      - run: ls found";
    let said = Forge { place: TestDir::empty() }
        .run_job(steps)
        .assert_exit(0)
        .assert_contains("| wheel-linux");
    let said = said.assert_contains("the path `12:30.log` contains ':'");
    said.assert_contains(
        "no artifacts matching `docs-*` found in this run; nothing was downloaded",
    );
}

#[test]
fn a_step_that_always_runs_is_not_stopped_by_a_cancel() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - {if: always(), run: 'echo begun; until test -e \"$AT/go\"; do sleep 0.1; done; echo whole'}
  b:
    runs-on: ubuntu-latest
    steps:
      - run: echo begun && sleep 1000
      - {if: cancelled(), run: 'touch \"$AT/go\"'}
",
    );
    let at = format!("AT={}", place.path().display());
    let mut command =
        place.stead(&["run", "p.yml", "--host-env", "--verbose", "--slots", "2", "--env", &at]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let said = wait_for(child, &["a | begun", "b | begun"], || kill(pid, Signal::SIGINT).unwrap());
    said.assert_exit(130).assert_contains("a | whole");
}

#[test]
fn a_script_does_not_go_on_behind_a_command_that_caught_its_cancel() {
    let place = TestDir::empty();
    place.write("test.sh", "trap 'exit 0' INT; echo begun; while :; do sleep 0.1; done");
    let steps = "[uses: actions/checkout@v4, {run: 'sh test.sh; echo published $?', shell: SHELL}]";
    let job = |name, shell| {
        format!("{name}: {{runs-on: host, steps: {}}}", steps.replace("SHELL", shell))
    };
    place.write(
        "p.yml",
        format!("on: push\njobs: {{{}, {}}}", job("bash", "bash"), job("dash", "sh")),
    );
    let mut command = place.stead(&["run", "p.yml", "--verbose", "--slots", "2"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let said =
        wait_for(child, &["bash | begun", "dash | begun"], || kill(pid, Signal::SIGINT).unwrap());
    assert!(!said.assert_exit(130).out.contains("published 0"));
}

#[test]
fn what_a_job_leaves_running_ends_with_it_and_the_log_says_so() {
    let place = TestDir::empty();
    // On GitHub's runner, an empty `RUNNER_TRACKING_ID` would let the process survive the job.
    let leaves = "RUNNER_TRACKING_ID= nohup sleep 1000 > /dev/null 2>&1 &";
    // Wait for the exec, because the background process has the shell's name until then.
    let leaves = format!("{leaves} until grep -q sleep /proc/$!/comm; do :; done");
    let job = format!("{{runs-on: ubuntu-latest, steps: [{{run: '{leaves}'}}]}}");
    place.write("p.yml", format!("on: push\njobs: {{a: {job}}}\n"));
    let said = place.run(&["run", "p.yml", "--verbose"]).assert_exit(0);
    said.assert_contains("Terminate orphan process: pid (").assert_contains("(sleep)");
}

#[test]
fn a_script_ignores_sigpipe_and_reads_an_empty_pipe() {
    let place = TestDir::empty();
    // Like `nm`, this writer ignores write errors.
    let run = "{ while echo line; do :; done; } 2>&- | grep -q line\n\
               test $LINENO = 2 -a -p /dev/stdin -a -z \"$(cat /dev/stdin)\"";
    let steps = ["", ", x-steading: {cache: true}"]
        .map(|more| format!("{{shell: bash, run: {run:?}{more}}}"));
    let job = format!("{{runs-on: ubuntu-latest, steps: [{}]}}", steps.join(", "));
    place.write("p.yml", format!("on: push\njobs: {{a: {job}}}\n"));
    place.run(&["run", "p.yml"]).assert_exit(0);
}

#[test]
fn a_cancelled_job_has_the_time_that_it_asks_for() {
    let place = TestDir::empty();
    let job = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    cancel-timeout-minutes: 0.01\n    \
               steps:\n      - run: test \"$RUNNER_WORKSPACE\" = \"$(dirname \"$GITHUB_WORKSPACE\")\"\n      \
               - run: touch \"$MARK\"; sleep 1000\n      - {run: sleep 1000, if: always()}\n";
    place.write("p.yml", job);
    let mark = place.path().join("mark");
    let variable = format!("MARK={}", mark.display());
    let mut child =
        place.stead(&["run", "p.yml", "--host-env", "--env", &variable]).spawn().unwrap();
    while !mark.exists() {
        assert!(child.try_wait().unwrap().is_none(), "it ended before it was cancelled");
        std::thread::yield_now();
    }
    let cancelled = std::time::Instant::now();
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    // Without `cancel-timeout-minutes`, the job would get five minutes to finish.
    assert!(cancelled.elapsed().as_secs() < 120, "{:?}", cancelled.elapsed());
}

/// GitHub's runner 2.324.0 produces the same results.
#[test]
fn a_path_a_quoted_condition_a_shell_with_braces_and_earlier_summaries_are_as_on_github() {
    let place = TestDir::empty();
    let job = r#"on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - {run: 'test $PATH = /usr/bin:/bin', env: {PATH: '/usr/bin:/bin'}}
      - {run: exit 1, if: "${{ 'false' }}"}
      - {run: exit 1, if: "${{ '1 == 2' }}"}
      - if: ${{ '' }}
        shell: bash -c "f() {{ . {0}; }}; f"
        run: |
          echo ::stop-commands::token; echo '::token:: on'; echo ::add-mask::hunter22
          echo hi hunter22 >>$GITHUB_STEP_SUMMARY; echo F=$GITHUB_STEP_SUMMARY >>$GITHUB_ENV
      - run: grep -q hunter "$F"; grep -qxF 'hi ***' "$F-scrubbed"
"#;
    place.write("p.yml", job);
    place.run(&["run", "p.yml", "-v"]).assert_exit(0);
}

#[test]
fn a_step_in_python_hides_no_module_of_the_project() {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        return skip("python", "/usr/bin has no Python");
    }
    let place = TestDir::empty();
    place.write("src/script/__init__.py", "WHOSE = 'of the project'");
    place.write(
        "src/p.yml",
        "on: push
env: {PYTHONPATH: ., PYTHONDONTWRITEBYTECODE: 1}
jobs:
  a:
    runs-on: host
    steps:
      - uses: actions/checkout@v6
      - shell: /usr/bin/python3 {0}
        run: import script; print('cached', script.WHOSE)
        x-steading: {cache: true}
      - run: cd $RUNNER_TEMP; ln -s /usr/bin/python3 python; pwd >>$GITHUB_PATH
      - shell: python
        run: import script; print('plain', script.WHOSE)",
    );
    let said = place.run(&["run", "src/p.yml", "--source=src", "--data-dir=data", "--verbose"]);
    said.assert_exit(0)
        .assert_contains("a | cached of the project")
        .assert_contains("a | plain of the project");
}
