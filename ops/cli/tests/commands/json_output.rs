//! Tests that `--json` output has exactly the documented fields, and that the commands it suggests
//! can be run.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use steading_core::FEATURE_LEVEL;

use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, wait_for};

const PAGE: &str = include_str!("../../../docs/json.md");

const FAILS: &str = "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: echo made | tee made >>$GITHUB_STEP_SUMMARY
      - {uses: actions/upload-artifact@v6, with: {name: out, path: made}}
      - name: compile
        run: echo '::error file=x.c,line=7::boom'; exit 4
        env: {KEY: '${{ secrets.KEY }}'}
  b: {needs: a, runs-on: ubuntu-latest, steps: [{run: 'true'}]}";

#[test]
fn a_script_learns_where_a_run_failed_and_can_run_what_it_is_offered() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    place.write("p.yml", FAILS);
    let ask = |words: &str, code| {
        let words = format!("{words} --json --coordinator {}", farm.endpoint);
        lines(&place.run(&Vec::from_iter(words.split(' '))).assert_exit(code))
    };
    // The artifact directory cannot be created, but the command still prints the run.
    let [run] = &ask("submit p.yml --wait --artifacts p.yml/out", 2)[..] else { panic!() };
    assert_documented_fields(run, "`run`, `submit --wait`, `watch`");
    let step = json!([{"step": 3, "name": "compile", "message": "exit code 4"}]);
    assert_eq!(run["failures"][0]["steps"], step);
    let remarks = run["annotations"].as_array().unwrap();
    assert!(remarks.iter().any(|it| it["file"] == "x.c" && it["line"] == 7), "{run}");
    assert!(remarks.iter().any(|it| it["message"].to_string().contains("KEY")), "{run}");
    let printed = run["next"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| run_suggestion(&place, it).assert_exit(0).out);
    let printed = Vec::from_iter(printed);
    for (printed, wanted) in printed.iter().zip(["boom", "artifact out", "made", "skipped"]) {
        assert!(printed.contains(wanted), "{printed}");
    }
    assert_eq!(printed.len(), 4, "{run}");

    let [a, b] = &ask("explain", 0)[..] else { panic!() };
    assert_documented_fields(a, "`explain`");
    assert_eq!([&a["job"], &a["result"], &a["class"]], ["job-1", "failure", "user"]);
    assert!(a["finished_ms"].as_u64().unwrap() >= a["started_ms"].as_u64().unwrap());
    assert_eq!(
        [&b["result"], &b["agent"], &b["next"]],
        [&"skipped".into(), &Value::Null, &json!([])]
    );
    assert_documented_fields(&ask("runs", 0)[0], "`runs`");
    let [listed] = &ask("artifacts list", 0)[..] else { panic!() };
    assert_documented_fields(listed, "`artifacts list`");
    run_suggestion(&place, &listed["next"][0])
        .assert_exit(0)
        .assert_contains("artifact out: 1 file, 5 B in artifacts/out");
    assert_documented_fields(&ask("artifacts get 1 --dir got", 0)[0], "`artifacts get`");
    let [summary] = &ask("summary", 0)[..] else { panic!() };
    assert_documented_fields(summary, "`summary`");
    assert_eq!([&summary["job"], &summary["markdown"]], ["job-1", "made\n"]);
    let status = &ask("status", 0)[0];
    assert_documented_fields(status, "`status`");
    assert_eq!([&status["coordinators"], &status["agents"], &status["slots_used"]], [1, 1, 0]);
    let retried = &ask("retry 1", 0)[0];
    assert_documented_fields(retried, "`submit`, `cancel`, `retry`");
    run_suggestion(&place, &retried["next"][0]).assert_exit(1).assert_contains("run-1: failure");

    place.write("p.yml", "on: push\njobs: {a: {runs-on: nowhere, steps: [{run: 'true'}]}}");
    assert_documented_fields(&ask("submit p.yml", 0)[0], "`submit`, `cancel`, `retry`");
    let mut watch = place.stead(&["watch", "2", "--json", "--coordinator", &farm.endpoint]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = std::io::BufReader::new(watch.stderr.take().unwrap());
    std::io::BufRead::read_line(&mut told, &mut String::new()).unwrap();
    kill(Pid::from_raw(watch.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    let left = CommandOutput::of(watch.wait_with_output().unwrap()).assert_exit(130).json();
    assert_eq!([&left["run"], &left["result"]], ["run-2", "unknown"]);
    assert!(std::io::read_to_string(told).unwrap().contains("stopped watching; to cancel the run"));
    run_suggestion(&place, &ask("cancel 2 --reason enough", 0)[0]["next"][0])
        .assert_exit(1)
        .assert_contains("cancelled: enough");
    assert_eq!(ask("watch 2", 1)[0]["cancel_reason"], "enough");

    let unknown = ask("runs --project nope", 2)[0]["error"].to_string();
    assert!(
        unknown.starts_with("\"project `nope` not found: ")
            && unknown.contains("create it with `stead project add nope"),
        "{unknown}"
    );
    let unknown = &ask("watch 9", 2)[0];
    assert_eq!(unknown["error"], "run-9 not found");
    let unknown = &ask("release show x", 2)[0];
    let offered = unknown["error"].as_str().unwrap().split('`').nth(3).unwrap();
    run_suggestion(&place, &offered.into()).assert_exit(0).assert_contains("no releases");
}

#[test]
fn admin_commands_report_their_changes_as_json() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let at = ["--coordinator", &farm.endpoint];
    let run = |words: &str| place.run(&Vec::from_iter(words.split(' ').chain(at))).assert_exit(0);
    // Run a job to make sure that the agent has registered.
    place.write("p.yml", "on: push\njobs: {a: {runs-on: self-hosted, steps: [run: 'true']}}");
    run("submit p.yml --wait");
    let backup = run("backup kept --include-keys --json").json();
    assert_documented_fields(&backup, "`backup`");
    assert!(
        ["file", "keys"].iter().all(|it| place.path().join(backup[it].as_str().unwrap()).exists())
    );
    place
        .run(&[&["backup", "no/kept"], &at[..]].concat())
        .assert_exit(2)
        .assert_contains("directory `no` does not exist");
    run("project add default");
    for (grant, changed) in [
        ("ada run --project default", true),
        ("client/ada run --project default", false),
        ("bob run --project default", true),
        ("ada run --project *", true),
        ("ada read --project default", true),
        ("bob run --project default --vouch", true),
    ] {
        let said = run(&format!("grant add {grant} --json")).json();
        assert_documented_fields(&said, "`grant add`, `grant remove`");
        assert_eq!(said["changed"], changed, "{grant}");
    }
    assert_eq!(run("deny --list --json").out, "");
    run("deny serial:ab --force --reason left");
    let denied = run("deny --list --json").json();
    assert_documented_fields(&denied, "`deny --list`");
    // A cluster without TLS has no name, so `client/ada` is printed without a cluster prefix.
    let check = |words: &str, name: &str, done: &str| {
        let said = run(&format!("{words} --json")).json();
        assert_documented_fields(&said, "Simple commands");
        assert_eq!([&said["name"], &said["done"]], [name, done]);
    };
    check("deny client/ada --force", "client/ada", "denied");
    run("deny --list --json").assert_contains(r#""subject":"client/ada""#);
    check("allow client/ada", "client/ada", "allowed");
    let agent = run("agents --json").json()["name"].as_str().unwrap().to_owned();
    for (verb, done) in [
        ("cordon", "cordoned"),
        ("drain", "draining"),
        ("uncordon", "uncordoned"),
        ("drain --monitor", "drained"),
        ("remove", "removed"),
    ] {
        check(&format!("agent {verb} {agent}"), &agent, done);
    }
    assert_eq!(run("cluster resume --json").json(), json!({"was_held": false}));
    assert_eq!(
        run("cluster commit-upgrade --json").json(),
        json!({"feature_level": FEATURE_LEVEL})
    );

    let alone = |words: &str| place.run(&Vec::from_iter(words.split(' '))).assert_exit(0).json();
    place
        .run(&["recover", "--data-dir", "none", "--show"])
        .assert_exit(2)
        .assert_contains("is not a coordinator's data directory");
    let restored = alone("restore kept --keys kept.keys --data-dir new --json");
    assert_documented_fields(&restored, "`restore`, `recover`");
    assert_eq!([&restored["from_cluster"], &restored["held"]], [&backup["cluster"], &json!(true)]);
    let shown = alone("recover --data-dir new --show --json");
    assert_documented_fields(&shown, "`recover --show`");
    let recovered = alone("recover --data-dir new --i-accept-data-loss --json");
    assert_eq!([&shown["cluster"], &recovered["from_cluster"]], [&restored["cluster"]; 2]);
    assert_eq!(recovered["held"], true);
    assert_eq!(denied["reason"], "left");
    run(&format!("allow {}", denied["subject"].as_str().unwrap()));
}

#[test]
fn drain_fails_if_a_busy_agent_dies_or_is_removed() {
    for dies in [true, false] {
        let (mut farm, place) = (Farm::start(), TestDir::empty());
        let at = farm.endpoint.clone();
        let stead = |words: &str| {
            place.stead(&Vec::from_iter(words.split(' ').chain(["--coordinator", &at])))
        };
        let run = |words: &str| CommandOutput::of(stead(words).output().unwrap()).assert_exit(0);
        let start = |words: &str| {
            stead(words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        };
        let steps = "[run: echo begun; exec tail -f /dev/null]";
        place.write(
            "p.yml",
            format!("on: push\njobs: {{a: {{runs-on: self-hosted, steps: {steps}}}}}"),
        );
        wait_for(start("submit p.yml --wait"), &["| begun"], || {
            let agent = run("agents --json").json()["name"].as_str().unwrap().to_owned();
            let drain = start(&format!("agent drain {agent} --deadline none --monitor"));
            let end = || match dies {
                true => farm.kill_and_start_agent(),
                false => drop(run(&format!("agent remove {agent}"))),
            };
            let drained = wait_for(drain, &["1 job left"], end);
            run("cancel 1");
            drained.assert_exit(3).assert_contains("may have been interrupted");
        });
    }
}

#[test]
fn login_token_and_key_commands_print_json() {
    let farm = crate::farm::identity::Farm::start();
    let run = |words: &str| farm.place.run(&Vec::from_iter(words.split(' '))).assert_exit(0);
    let token = farm.token(&["--role", "admin", "--name", "ada"]);
    let secret = token.split('.').nth(1).unwrap();
    assert!(
        !farm.place.run(&["login", &token, "--json"]).assert_exit(2).to_string().contains(secret)
    );
    let login =
        run(&format!("login --token {token} --coordinator {} --json", farm.endpoint)).json();
    assert_documented_fields(&login, "`login`");
    assert_eq!([&login["name"], &login["coordinators"][0]], ["ada", &farm.endpoint]);
    let id = run("token create --json").json()["id"].as_str().unwrap().to_owned();
    assert_eq!(
        run(&format!("token revoke {id} --json")).json(),
        json!({"name": id, "done": "revoked"})
    );
    assert_eq!(
        run("keys rotate --releases --json").json(),
        json!({"name": "release keys", "done": "rotated"})
    );
    run("project add default");
    let keys = lines(&run("keys export --json"));
    assert_eq!(
        String::from_iter(keys.iter().map(|it| it["pem"].as_str().unwrap())),
        run("keys export").out
    );
}

#[test]
fn workflow_and_usage_errors_are_printed_as_json() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs:\n  a: {runs-on: x, step: []}\n  b: {needs: c}\n");
    let refused = place.run(&["run", "p.yml", "--json"]).assert_exit(2).json();
    assert_documented_fields(&refused, "Errors");
    let linted = place.run(&["lint", "p.yml", "--json"]).assert_exit(2).json();
    assert_documented_fields(&linted[1], "`lint`");
    assert_eq!(refused["diagnostics"], linted);
    for words in [&["runs", "--limit", "x"][..], &["watch"], &["runs", "--web"], &["runs", "--no"]]
    {
        assert_documented_fields(
            &place.run(&[words, &["--json"]].concat()).assert_exit(2).json(),
            "Errors",
        );
    }
}

#[test]
fn only_the_last_run_of_this_machine_is_offered_to_be_retried() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'false'}]}}");
    let run = |words: &[&str]| place.run(&[words, &["--json", "--data-dir", "data"]].concat());
    for _ in 0..2 {
        run(&["run", "p.yml"]).assert_exit(1);
    }
    let offers =
        lines(&run(&["runs"])).into_iter().map(|it| it["next"].to_string().contains("retry"));
    assert_eq!(Vec::from_iter(offers), [true, false]);
    assert_eq!(run(&["retry", "2"]).assert_exit(1).json()["result"], "failure");
    let all = lines(&run(&["runs"]));
    let began_later = all.iter().map(|it| it["began_ms"].as_u64() > it["created_ms"].as_u64());
    assert_eq!(Vec::from_iter(began_later), [true, false]);
}

#[test]
fn active_local_run_blocks_retry_and_watch_survives_its_crash() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'false'}]}}");
    let start = |words: &[&str]| {
        let mut stead = place.stead(&[words, &["--data-dir", "data"]].concat());
        stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let end = |child: std::process::Child| CommandOutput::of(child.wait_with_output().unwrap());
    end(start(&["run", "p.yml"])).assert_exit(1);
    for at_once in [(); 3].map(|()| start(&["runs"])) {
        end(at_once).assert_exit(0).assert_contains("run-1");
    }
    place.replace("p.yml", "false", "echo begun; exec tail -f /dev/null");
    let second = start(&["run", "p.yml", "--verbose", "--host-env"]);
    let process = Pid::from_raw(second.id().try_into().unwrap());
    wait_for(second, &["| begun"], || {
        let [listed, retried] = [["runs", "--json"], ["retry", "1"]].map(|it| end(start(&it)));
        let mut watch = start(&["watch", "2", "--json"]);
        let mut told = std::io::BufReader::new(watch.stderr.take().unwrap());
        std::io::BufRead::read_line(&mut told, &mut String::new()).unwrap();
        kill(process, Signal::SIGKILL).unwrap();
        assert!(!listed.assert_exit(0).out.contains("retry"));
        retried.assert_exit(2).assert_contains("a `stead run` is in progress here");
        let left = end(watch).assert_exit(3).json();
        assert_eq!([&left["run"], &left["result"]], ["run-2", "unknown"]);
        run_suggestion(&place, &left["next"][0]).assert_exit(1).assert_contains("run-2: cancelled");
    });
}

#[test]
fn suggestions_for_local_runs_stay_local_when_logged_in() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'false'}]}}");
    place.run(&["run", "p.yml"]).assert_exit(1);
    place.write("steading/context.json", "{}");
    let runs = place.stead(&["runs", "--json"]).env("XDG_CONFIG_HOME", place.path()).output();
    CommandOutput::of(runs.unwrap())
        .assert_exit(0)
        .assert_contains("stead watch --data-dir .steading/state run-1");
}

fn lines(said: &CommandOutput) -> Vec<Value> {
    said.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Runs a suggested command through a shell.
fn run_suggestion(place: &TestDir, command: &Value) -> CommandOutput {
    let (stead, mut shell) = (place.stead(&[]), Command::new("sh"));
    let script = command.as_str().unwrap().replacen("stead", "\"$0\"", 1);
    shell.args(["-c", &script]).arg(stead.get_program()).current_dir(place.path());
    for (name, value) in stead.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    CommandOutput::of(shell.output().unwrap())
}

/// Asserts that `object` has exactly the fields listed under `heading` in the JSON reference page.
#[track_caller]
fn assert_documented_fields(object: &Value, heading: &str) {
    let (_, below) = PAGE.split_once(&format!("## {heading}\n")).unwrap();
    let rows = below.split("\n## ").next().unwrap().lines().filter(|it| it.starts_with("| `"));
    let cells = rows.map(|row| row.split('|').nth(1).unwrap());
    let told = BTreeSet::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert_eq!(BTreeSet::from_iter(object.as_object().unwrap().keys().map(String::as_str)), told);
}

#[test]
fn no_number_of_warnings_hides_an_error() {
    let place = TestDir::empty();
    // Emit more warnings than the annotation limits of a step, a job and a run.
    let warns = "{run: 'seq -f ::warning::%g 101'},".repeat(11);
    let fails = "{run: 'seq -f ::warning::%g 101; echo ::error::the cause'}";
    let (a, b) = (format!("steps: [{warns}]"), format!("needs: a, steps: [{warns} {fails}]"));
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: host, {a}}}, b: {{runs-on: host, {b}}}}}"),
    );
    let said = place.run(&["run", "p.yml", "--json"]).assert_exit(0).json();
    let all = said["annotations"].as_array().unwrap();
    assert_eq!((all.len(), all[999]["message"].as_str()), (1_000, Some("the cause")));
}

#[test]
fn farm_commands_accept_an_explicit_data_dir() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [{run: 'true'}]}}");
    place.run(&["run", "p.yml", "--data-dir", "data"]).assert_exit(0);
    for words in ["bridge remove none", "bridge runner none p.yml"] {
        let words = Vec::from_iter(words.split(' ').chain(["--data-dir", "data"]));
        place.run(&words).assert_exit(2).assert_contains("bridge `none` not found");
    }
}

#[test]
fn a_result_that_is_gone_does_not_pass_for_one_without_annotations() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs: {a: {runs-on: host, steps: [{run: 'echo ::warning::x'}]}}",
    );
    let ask = |words: &[&str]| place.run(&[words, &["--json", "--data-dir", "data"]].concat());
    let whole = ask(&["run", "p.yml"]).assert_exit(0).json();
    assert_eq!((&whole["unread"], &whole["annotations"][0]["message"]), (&json!([]), &json!("x")));
    ask(&["search", "nothing"]).assert_exit(1);
    std::fs::remove_dir_all(place.path().join("data/coordinator/cas")).unwrap();
    ask(&["search", "nothing"]).assert_exit(3).assert_contains("were not searched");
    ask(&["search", "nothing", "--ref", "main"]).assert_exit(3);
    let gone =
        ask(&["watch", "1"]).assert_exit(0).assert_contains("cannot read the job's result").json();
    assert_eq!([&gone["unread"], &gone["annotations"]], [&json!(["job-1"]), &json!([])]);
    ask(&["summary", "1"])
        .assert_exit(3)
        .assert_contains("the results of 1 job are no longer stored");
    std::fs::remove_dir_all(place.path().join("data/coordinator/logs")).unwrap();
    place
        .run(&["logs", "1", "--data-dir", "data"])
        .assert_exit(3)
        .assert_contains("is missing from the store");
    place.run(&["logs", "1", "a", "--step", "1", "--data-dir", "data"]).assert_exit(3);
}

#[test]
fn a_log_of_which_one_step_is_gone_does_not_pass_for_whole() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs: {a: {runs-on: host, steps: [run: seq 3, run: seq 77 79]}}",
    );
    let ask = |words: &[&str]| place.run(&[words, &["--data-dir", "data"]].concat());
    ask(&["run", "p.yml"]).assert_exit(0);
    let lose = "rm -r logs; grep -rlx 78 cas | xargs rm";
    let mut sh = Command::new("sh");
    assert!(
        sh.args(["-c", lose])
            .current_dir(place.path().join("data/coordinator"))
            .status()
            .unwrap()
            .success()
    );
    ask(&["logs", "1"])
        .assert_exit(3)
        .assert_contains("1\n2\n3\n")
        .assert_contains("a step's log is no longer available");
    ask(&["logs", "1", "a", "--step", "2"]).assert_exit(3);
    ask(&["logs", "1", "a", "--step", "1"]).assert_exit(0);
}
