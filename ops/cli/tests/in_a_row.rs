//! Tests short jobs that run consecutively in one slot. The jobs reuse the same directories and
//! files but must not see each other's state.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Place, Said, seen_by_jobs, wait_for};

fn run(place: &Place, legs: usize, steps: &[&str]) -> Said {
    Said::of(command(place, &format!("{{it: {}}}", job(legs, steps))).output().unwrap())
}

/// Builds a matrix job that runs `steps` in each of `legs` combinations.
fn job(legs: usize, steps: &[&str]) -> serde_json::Value {
    let steps = Vec::from_iter(steps.iter().map(|step| serde_json::json!({"run": step})));
    serde_json::json!({
        "runs-on": "host",
        "timeout-minutes": 5,
        "strategy": {"matrix": {"leg": Vec::from_iter(0..legs)}},
        "env": {"LEG": "${{ matrix.leg }}"},
        "steps": steps,
    })
}

fn command(place: &Place, jobs: &str) -> Command {
    place.write("src/p.yml", format!("on: push\njobs: {jobs}"));
    place.stead(&["run", "src/p.yml", "--data-dir", "data", "--slots", "1"])
}

const FILES: &str = "$GITHUB_ENV $GITHUB_OUTPUT $GITHUB_PATH $GITHUB_STATE $GITHUB_STEP_SUMMARY";

#[test]
fn a_steps_files_are_as_new_whatever_the_step_or_job_before_did_to_its_own() {
    let are_new = format!(
        "for file in {FILES}; do test \"$(stat -c '%F %a %h' $file)\" = 'regular empty file 600 1'; done"
    );
    let harms = [
        "true",
        "chmod 400 $GITHUB_ENV; rm $GITHUB_PATH",
        "ln $GITHUB_OUTPUT $GITHUB_OUTPUT-second",
        "echo a=b >$GITHUB_OUTPUT; echo text >$GITHUB_STEP_SUMMARY",
    ];
    let steps = harms.map(|harm| format!("{are_new}; {harm}"));
    // Let each of the steps be the job's last step once.
    for last in 1..=steps.len() {
        run(&Place::empty(), 2, &Vec::from_iter(steps[..last].iter().map(String::as_str))).ended(0);
    }
}

#[test]
fn what_a_step_left_running_writes_into_no_later_steps_files() {
    let steps = [
        "cd $RUNNER_TEMP; mkfifo go done; (read <go; echo LATE=1; echo >done) >>$GITHUB_ENV 2>/dev/null &",
        "cd $RUNNER_TEMP; echo >go; read <done",
        "test -z \"$LATE\"",
    ];
    run(&Place::empty(), 2, &steps).ended(0);
}

#[test]
fn a_job_finds_no_file_of_the_one_before_wherever_that_left_its_only_one() {
    for folder in ["$PWD", "$PWD/..", "$HOME", "$RUNNER_TEMP", "${GITHUB_ENV%/*}"] {
        let step = format!("test ! -e {folder}/left; touch {folder}/left");
        run(&Place::empty(), 3, &[&step]).ended(0);
    }
}

#[test]
fn each_has_its_own_log_though_the_next_begins_before_that_is_kept() {
    let (place, legs) = (Place::empty(), 60);
    run(&place, legs, &["echo \"leg $LEG.\""]).ended(0);
    for leg in [0, 1, 17, legs - 1] {
        let job = format!("it ({leg})");
        let log = place.run(&["logs", "--data-dir", "data", "1", &job]).ended(0).out;
        assert_eq!(
            Vec::from_iter(log.lines().filter(|it| it.starts_with("leg "))),
            [format!("leg {leg}.")]
        );
    }
    let all = place.run(&["logs", "--data-dir", "data"]).ended(0).out;
    assert!((0..legs).all(|leg| all.matches(&format!("leg {leg}.")).count() == 1), "{all}");
}

#[test]
fn no_leg_begins_behind_one_that_has_failed_however_many_are_at_hand() {
    let dir = seen_by_jobs();
    let step = format!(
        "cd {}; test ! -e failed || : >late; test $LEG != 60 || {{ : >failed; exit 1; }}",
        dir.path().display()
    );
    let said = run(&Place::empty(), 100, &[&step]).ended(1).said(" 1 failed");
    assert!(!dir.path().join("late").exists(), "{said}");
}

#[test]
fn behind_a_long_job_only_three_have_leases_though_short_ones_came_before() {
    let place = Place::empty();
    let (short, long) = (job(40, &["true"]), job(10, &["echo begun $((1 + 1)); sleep 600"]));
    let mut command = command(&place, &format!("{{short: {short}, long: {long}}}"));
    let child =
        command.arg("--verbose").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(child.id().try_into().unwrap());
    let mut explained = String::new();
    let told = |said: &str| said.matches("the only matching agent is busy").count();
    let ask = || {
        // Poll, because a short job's result or the next lease may still be in flight.
        let began = Instant::now();
        while told(&explained) != 6 && began.elapsed() < Duration::from_secs(60) {
            explained = place.run(&["explain", "--data-dir", "data"]).out;
        }
        kill(pid, Signal::SIGINT).unwrap();
    };
    wait_for(child, &["begun 2"], ask).ended(130);
    assert_eq!(told(&explained), 6, "{explained}");
}

#[test]
fn what_a_step_left_running_finds_that_steps_script_and_no_later_one() {
    let steps = [
        "cd $RUNNER_TEMP
         if [ -n \"$AGAIN\" ]; then echo first >done; exit; fi
         mkfifo go done; (read <go; AGAIN=1 bash $0) >/dev/null 2>&1 &",
        "cd $RUNNER_TEMP
         if [ -n \"$AGAIN\" ]; then echo second >done; exit; fi
         echo >go; test $(cat done) = first",
    ];
    run(&Place::empty(), 2, &steps).ended(0);
}

#[test]
fn steps_may_open_as_many_files_as_on_github_whatever_the_terminal_allows() {
    let step = "test $(ulimit -n) = 65536 || test $(ulimit -n) = $(ulimit -Hn)";
    let place = Place::empty();
    let run = command(&place, &format!("{{it: {}}}", job(1, &[step])));
    let mut bounded = Command::new("sh");
    bounded.args(["-c", "ulimit -Sn 512 && exec \"$@\"", "sh"]).arg(run.get_program());
    bounded.args(run.get_args()).current_dir(place.path());
    Said::of(bounded.output().unwrap()).ended(0);
}
