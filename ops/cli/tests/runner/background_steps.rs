//! Tests background and parallel steps, and the `wait`, `wait-all` and `cancel` steps that control
//! them.

use crate::support::forge::Forge;
use crate::support::{CommandOutput, TestDir};

/// Creates a project whose only job has the given YAML list of steps.
fn job(steps: &str) -> TestDir {
    let place = TestDir::empty();
    let head = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n";
    place.write("ci.yml", format!("{head}{steps}"));
    place.write("src/a.c", "");
    place
}

fn run_in(place: &TestDir) -> CommandOutput {
    place.run(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"])
}

fn run(steps: &str) -> CommandOutput {
    run_in(&job(steps))
}

/// The background step blocks on a FIFO until the next step runs, so the two must overlap.
#[test]
fn background_outputs_become_visible_after_wait() {
    let said = run("
      - run: mkfifo ../pipe
      - id: server
        background: true
        run: |
          echo port=12 >> $GITHUB_OUTPUT; echo FROM=server >> $GITHUB_ENV
          echo heard $(cat ../pipe)
      - run: |
          echo \"early [${{ steps.server.outputs.port }}$FROM]\"; echo a word > ../pipe
      - wait: server
      - run: echo \"late [${{ steps.server.outputs.port }}${FROM}${{ steps.server.outcome }}]\"
");
    let said =
        said.assert_exit(0).assert_contains("a | heard a word").assert_contains("a | early []");
    said.assert_contains("a | late [12serversuccess]");
}

/// Each step in the group blocks until the other step has run.
#[test]
fn steps_of_a_group_run_at_the_same_time() {
    let said = run("
      - run: mkfifo ../one ../two
      - parallel:
          - run: echo x > ../one; cat ../two
          - run: cat ../one; echo y > ../two
      - run: echo both are done
");
    said.assert_exit(0).assert_contains("a | both are done");
}

#[test]
fn cancelled_step_does_not_fail_its_job() {
    let said = run("
      - run: mkfifo ../up ../never
      - id: server
        background: true
        run: |
          trap 'echo it leaves; exit 1' INT
          echo > ../up; while :; do read -t 0.05 <> ../never || :; done
      - run: cat ../up
      - cancel: server
      - run: echo goes on
");
    said.assert_exit(0).assert_contains("a | it leaves").assert_contains("a | goes on");
}

#[test]
fn a_failure_counts_where_it_is_waited_for() {
    let said = run("
      - {id: bad, background: true, run: exit 3}
      - run: echo nobody asked yet
      - wait-all:
      - run: echo never
      - if: failure()
        run: echo \"then ${{ steps.bad.outcome }}\"
");
    let said = said
        .assert_exit(1)
        .assert_contains("a | nobody asked yet")
        .assert_contains("a | then failure");
    assert!(!said.out.contains("a | never"), "{said}");
}

#[test]
fn the_end_of_a_job_waits_for_the_rest() {
    let said = run("
      - {background: true, run: sleep 0.1; echo the last word; exit 4}
      - run: 'true'
");
    said.assert_exit(1).assert_contains("a | the last word").assert_contains("exit code 4");
}

/// A step's outputs could depend on what a concurrent step does, so the step cannot be cached.
#[test]
fn no_step_is_cached_beside_another_one() {
    let steps = "
      - run: mkfifo ../pipe
      - {id: other, background: true, run: cat ../pipe}
      - run: echo made > made
        x-steading: {cache: true}
      - run: echo > ../pipe
      - wait: other
      - run: cat made > copy
        x-steading: {cache: true}
";
    let place = job(steps);
    run_in(&place)
        .assert_exit(0)
        .assert_contains("not cached: the step runs concurrently with another step");
    run_in(&place).assert_exit(0).assert_contains("1 cached");
}

#[test]
fn action_state_survives_concurrent_steps() {
    let forge = Forge { place: TestDir::empty() };
    let files = [
        ("action.yml", "name: x\nruns: {using: node20, pre: pre, main: main, post: post}\n"),
        ("pre", "echo first=1 >> $GITHUB_STATE\n"),
        ("main", "echo more=2 >> $GITHUB_STATE\n"),
        ("post", "echo \"kept $STATE_first and $STATE_more\"\n"),
    ];
    forge.publish("me/keeps", "v1", &files);
    let said = forge.run_job(
        "steps:
      - run: mkfifo ../pipe
      - {background: true, run: cat ../pipe}
      - uses: me/keeps@v1
      - run: echo > ../pipe
      - wait-all:
      - parallel: [{uses: me/keeps@v1}, {uses: me/keeps@v1}]",
    );
    let said = said.assert_exit(0);
    assert_eq!(said.out.matches("a | kept 1 and 2").count(), 3, "{said}");
}

/// The two runs execute the same commands and write the same files, but in a different order.
#[test]
fn write_order_during_a_background_step_affects_cached_steps() {
    let place = job("
      - uses: actions/checkout@v6
      - run: mkfifo ../pipe
      - {id: server, background: true, run: cat ../pipe}
      - run: '[ -e late ] || echo new > source'
      - run: echo built > app
      - run: '[ ! -e late ] || echo new > source; rm -f late'
      - run: echo > ../pipe
      - wait: server
      - run: if [ source -nt app ]; then echo build it; else echo it is new; fi
        x-steading: {cache: true}
");
    run_in(&place).assert_exit(0).assert_contains("a | it is new");
    place.write("src/late", "");
    run_in(&place).assert_exit(0).assert_contains("a | build it");
}

#[test]
fn concurrent_steps_have_separate_problem_matcher_state() {
    let said = run("
      - run: |
          mkfifo ../one ../two
          echo > a.c; echo > b.c
          echo '{\"problemMatcher\": [{\"owner\": \"x\", \"pattern\": [
            {\"regexp\": \"^in (.*)$\", \"file\": 1}, {\"regexp\": \"^ (.*)$\", \"message\": 1}]}]}' > m
          echo ::add-matcher::m
      - id: one
        background: true
        run: echo in a.c; echo > ../one; cat ../two > null; echo ' a bad thing'
      - run: cat ../one; echo in b.c; sleep 0.3; echo > ../two
");
    said.assert_exit(0).assert_contains("error: a.c: a bad thing");
}

#[test]
fn cancelling_a_failed_step_defers_the_failure_to_job_end() {
    let said = run("
      - run: mkfifo ../pipe
      - {id: server, background: true, run: echo $$ > ../pipe; exit 3}
      - run: one=$(cat ../pipe); while [ -d /proc/$one ]; do :; done
      - cancel: server
      - run: echo goes on
");
    said.assert_exit(1).assert_contains("a | goes on").assert_contains("exit code 3");
}

#[test]
fn post_scripts_run_in_reverse_start_order() {
    let forge = Forge { place: TestDir::empty() };
    let files = [
        ("action.yml", "inputs: {who: {}}\nruns: {using: node20, main: main, post: post}\n"),
        ("main", "[ $INPUT_WHO = push ] || cat ../pipe\n"),
        ("post", "echo \"$INPUT_WHO ends\"\n"),
    ];
    forge.publish("me/is", "v1", &files);
    let said = forge.run_job(
        "steps:
      - run: mkfifo ../pipe
      - {id: login, background: true, uses: me/is@v1, with: {who: login}}
      - {uses: me/is@v1, with: {who: push}}
      - run: echo > ../pipe
      - wait: login",
    );
    let said = said.assert_exit(0);
    let end = |who: &str| said.out.find(&format!("a | {who} ends")).unwrap();
    assert!(end("push") < end("login"), "{said}");
}

#[test]
fn step_can_be_cancelled_before_it_starts() {
    let said = run("
      - {id: never, background: true, run: sleep 1000}
      - cancel: never
      - run: echo it was ${{ steps.never.outcome }}
");
    said.assert_exit(0).assert_contains("a | it was cancelled");
}

#[test]
fn unstarted_background_step_concludes_before_the_next_step() {
    let said = run("
      - {id: idle, if: false, background: true, run: exec tail -f /dev/null}
      - cancel: idle
      - run: echo \"it was ${{ steps.idle.outcome }}\"
      - {background: true, env: {A: \"${{ fromJSON('{') }}\"}, run: exec tail -f /dev/null}
      - {name: Deploy, run: 'true'}
");
    said.assert_exit(1)
        .assert_contains("a | it was skipped")
        .assert_contains("step 5 Deploy … skipped");
}

/// The step cannot start until ten other background steps finish, which happens only after the file
/// `f` exists.
#[test]
fn background_condition_is_evaluated_before_the_next_step() {
    let others = "      - {background: true, run: 'flock ../gate true'}\n".repeat(10);
    let said = run(&format!(
        "      - run: mkfifo ../held ../open; flock ../gate sh -c 'echo >../held; cat ../open' >/dev/null 2>&1 & cat ../held
{others}      - {{background: true, if: \"hashFiles('f') == ''\", run: echo it runs}}
      - run: echo 1 >f; echo >../open
"
    ));
    said.assert_exit(0).assert_contains("a | it runs");
}

#[test]
fn mask_applies_immediately_to_concurrent_steps() {
    let said = run("
      - run: mkfifo ../pipe
      - background: true
        run: while read value; do echo has $value; done < ../pipe
      - run: for i in $(seq 100 400); do echo ::add-mask::hush$i; echo hush$i >&3; done 3> ../pipe
");
    let said = said.assert_exit(0);
    assert_eq!(said.out.matches("| has ***").count(), 301, "{said}");
}
