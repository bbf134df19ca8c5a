//! Tests background and parallel steps, and the `wait`, `wait-all` and `cancel` steps that control
//! them.

use crate::support::forge::Forge;
use crate::support::{Place, Said};

/// Creates a project whose only job has the given YAML list of steps.
fn job(steps: &str) -> Place {
    let place = Place::empty();
    let head = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n";
    place.write("ci.yml", format!("{head}{steps}"));
    place.write("src/a.c", "");
    place
}

fn run_in(place: &Place) -> Said {
    place.run(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"])
}

fn run(steps: &str) -> Said {
    run_in(&job(steps))
}

/// The background step blocks on a FIFO until the next step runs, so the two must overlap.
#[test]
fn what_a_step_in_the_background_tells_counts_once_it_was_waited_for() {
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
    let said = said.ended(0).said("a | heard a word").said("a | early []");
    said.said("a | late [12serversuccess]");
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
    said.ended(0).said("a | both are done");
}

#[test]
fn a_step_that_is_ended_does_not_fail_its_job() {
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
    said.ended(0).said("a | it leaves").said("a | goes on");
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
    let said = said.ended(1).said("a | nobody asked yet").said("a | then failure");
    assert!(!said.out.contains("a | never"), "{said}");
}

#[test]
fn the_end_of_a_job_waits_for_the_rest() {
    let said = run("
      - {background: true, run: sleep 0.1; echo the last word; exit 4}
      - run: 'true'
");
    said.ended(1).said("a | the last word").said("exit code 4");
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
    run_in(&place).ended(0).said("not cached: the step runs concurrently with another step");
    run_in(&place).ended(0).said("1 cached");
}

#[test]
fn an_action_finds_what_it_kept_though_another_step_ran_beside_it() {
    let forge = Forge { place: Place::empty() };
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
    let said = said.ended(0);
    assert_eq!(said.out.matches("a | kept 1 and 2").count(), 3, "{said}");
}

/// The two runs execute the same commands and write the same files, but in a different order.
#[test]
fn what_ran_beside_a_step_keeps_its_order_for_cached_ones() {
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
    run_in(&place).ended(0).said("a | it is new");
    place.write("src/late", "");
    run_in(&place).ended(0).said("a | build it");
}

#[test]
fn the_lines_of_steps_side_by_side_make_problems_of_their_own() {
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
    said.ended(0).said("error: a.c: a bad thing");
}

#[test]
fn who_ends_a_step_that_had_failed_goes_on_until_the_job_is_over() {
    let said = run("
      - run: mkfifo ../pipe
      - {id: server, background: true, run: echo $$ > ../pipe; exit 3}
      - run: one=$(cat ../pipe); while [ -d /proc/$one ]; do :; done
      - cancel: server
      - run: echo goes on
");
    said.ended(1).said("a | goes on").said("exit code 3");
}

#[test]
fn actions_end_in_the_other_order_than_they_began() {
    let forge = Forge { place: Place::empty() };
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
    let said = said.ended(0);
    let end = |who: &str| said.out.find(&format!("a | {who} ends")).unwrap();
    assert!(end("push") < end("login"), "{said}");
}

#[test]
fn the_end_of_a_step_may_be_wanted_before_it_begins() {
    let said = run("
      - {id: never, background: true, run: sleep 1000}
      - cancel: never
      - run: echo it was ${{ steps.never.outcome }}
");
    said.ended(0).said("a | it was cancelled");
}

#[test]
fn a_step_that_does_not_begin_has_its_end_before_the_next_one() {
    let said = run("
      - {id: idle, if: false, background: true, run: exec tail -f /dev/null}
      - cancel: idle
      - run: echo \"it was ${{ steps.idle.outcome }}\"
      - {background: true, env: {A: \"${{ fromJSON('{') }}\"}, run: exec tail -f /dev/null}
      - {name: Deploy, run: 'true'}
");
    said.ended(1).said("a | it was skipped").said("step 5 Deploy … skipped");
}

/// The step cannot start until ten other background steps finish, which happens only after the file
/// `f` exists.
#[test]
fn a_step_runs_by_what_its_if_said_before_the_next_one() {
    let others = "      - {background: true, run: 'flock ../gate true'}\n".repeat(10);
    let said = run(&format!(
        "      - run: mkfifo ../held ../open; flock ../gate sh -c 'echo >../held; cat ../open' >/dev/null 2>&1 & cat ../held
{others}      - {{background: true, if: \"hashFiles('f') == ''\", run: echo it runs}}
      - run: echo 1 >f; echo >../open
"
    ));
    said.ended(0).said("a | it runs");
}

#[test]
fn what_one_step_masks_and_hands_on_at_once_the_other_does_not_show() {
    let said = run("
      - run: mkfifo ../pipe
      - background: true
        run: while read value; do echo has $value; done < ../pipe
      - run: for i in $(seq 100 400); do echo ::add-mask::hush$i; echo hush$i >&3; done 3> ../pipe
");
    let said = said.ended(0);
    assert_eq!(said.out.matches("| has ***").count(), 301, "{said}");
}
