//! Tests that invalid user input produces exit code 2, a source location and a hint, and never a
//! panic.

use crate::support::{CommandOutput, TestDir};

#[test]
fn invalid_workflow_is_rejected_with_its_source_location() {
    let steps = "    runs-on: ubuntu-latest\n    steps:\n      - run: true\n";
    let jobs = |jobs: &str| format!("on: push\njobs:\n{jobs}");
    check(
        jobs(&format!("  a:\n    needs: b\n{steps}  b:\n    needs: a\n{steps}")),
        &["error: p.yml:4:12:", "a → b → a", "hint: "],
    );
    check(jobs(&format!("  a:\n    need: b\n{steps}")), &["error: p.yml:4:5:", "hint: "]);
    check(jobs(&format!("  a:\n    if: 1 <\n{steps}")), &["error: p.yml:4:", "if: 1 <"]);
    check(
        jobs("  a:\n    runs-on: x\n    steps: [{run: x, x-steading: {spot: never}}]\n"),
        &["p.yml:5:35:", "not supported yet"],
    );
    check(jobs("  a:\n    steps: []\n"), &["error: p.yml:4:5:", "runs-on", "hint: "]);
    check("on: push\njobs:\n  a: [\n", &["error: p.yml:"]);
    check("", &["error: p.yml"]);
    check("\t", &["error: p.yml:1:"]);
    check(b"on: push\njobs:\n  a: \xff\xfe\n", &["error: p.yml:3:", "UTF-8"]);
    check(bomb(), &["error: p.yml:"]);
    check("[".repeat(100_000), &["error: p.yml:1:"]);
}

#[test]
fn files_that_users_write_may_start_with_a_byte_order_mark() {
    let place = TestDir::empty();
    place.write("contexts.json", "\u{feff}{\"vars\": {\"A\": \"found\"}}");
    place
        .run(&["expr", "vars.A", "--contexts", "contexts.json"])
        .assert_exit(0)
        .assert_contains("found");
    // The error is about a setting's value, which shows that the file was parsed.
    place.write("config.json", "\u{feff}{\"segment_bytes\": 1}");
    let words = ["coordinator", "--config", "config.json", "--data-dir", "d", "--listen", "unix:s"];
    place.run(&words).assert_contains("invalid `segment_bytes`");
}

#[test]
fn a_pipeline_that_is_too_large_or_not_there_is_refused() {
    let place = TestDir::empty();
    place.write("big.yml", vec![b'#'; 2 << 20]);
    place
        .run(&["run", "big.yml"])
        .assert_exit(2)
        .assert_contains("big.yml")
        .assert_contains("1048576")
        .assert_contains("hint: ");
    place.run(&["run", "none.yml"]).assert_exit(2).assert_contains("none.yml");
    place
        .run(&["run"])
        .assert_exit(2)
        .assert_contains(".steading/pipelines")
        .assert_contains("hint: ");
    place.run(&["lint", "none.yml"]).assert_exit(2).assert_contains("none.yml");
    place.write(".steading/pipelines/a.yml", "");
    place.write(".steading/pipelines/b.yml", "");
    place.run(&["run"]).assert_exit(2).assert_contains("a.yml, .steading/pipelines/b.yml");
}

#[test]
fn a_run_that_cannot_be_planned_further_ends_and_says_why() {
    let place = TestDir::empty();
    // The planning error quotes a very large output from another job.
    let large = "head -c 600000 /dev/zero | tr '\\\\0' x";
    place.write(
        "p.yml",
        format!(
            "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    \
             outputs: {{x: '${{{{ steps.o.outputs.x }}}}'}}\n    \
             steps: [{{id: o, run: \"echo x=$({large}) >> $GITHUB_OUTPUT\"}}]\n  \
             b:\n    needs: a\n    runs-on: ubuntu-latest\n    \
             continue-on-error: ${{{{ needs.a.outputs.x }}}}\n    steps: [{{run: 'true'}}]\n"
        ),
    );
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("continue-on-error");
    // These labels exceed the size limit for a job in the replicated state.
    let labels: Vec<String> = (0..6).map(|n| format!("l{n:0100}")).collect();
    let labels = labels.join(",");
    let job = format!("{{runs-on: [{labels}], steps: [{{run: 'true'}}]}}");
    place.write("q.yml", format!("on: push\njobs: {{a: {job}}}\n"));
    place
        .run(&["run", "q.yml", "--labels", &labels])
        .assert_exit(1)
        .assert_contains("the job's name, labels");
}

#[test]
fn a_bad_command_line_is_refused() {
    let place = TestDir::empty();
    place.write("p.yml", GOOD);
    for words in [
        &["run", "p.yml", "--env", "A"][..],
        &["run", "p.yml", "--secret", "NO_SUCH_VARIABLE_HERE"],
        &["run", "p.yml", "--source", "none"],
        &["run", "p.yml", "--event-payload", "none.json"],
        &["submit", "p.yml", "--event", "event.json", "--coordinator", "unix:/nowhere"],
        &["run", "p.yml", "--slots", "0"],
        &["submit", "p.yml"],
        &["submit", "p.yml", "--coordinator", "http://example.org:1"],
        &["logs", "7a", "--coordinator", "unix:/nowhere"],
        &["logs", "seven", "test", "--coordinator", "unix:/nowhere"],
        &["runs"],
        &["coordinator", "--data-dir", "d", "--listen", "127.0.0.1:0"],
        &["coordinator", "--data-dir", "d", "--listen", "0.0.0.0:0", "--insecure-loopback"],
        &["unknown"],
        &[],
    ] {
        place.run(words).assert_exit(2);
    }
}

#[test]
fn farm_options_are_validated_before_use() {
    let place = TestDir::empty();
    place.write("empty.json", r#"{"coordinators": []}"#);
    place.write("broken.json", "{");
    place.write("nobody.json", r#"{"coordinators": ["https://127.0.0.1:1"]}"#);
    let lost = r#"{"coordinators": ["https://127.0.0.1:1"], "identity": "lost"}"#;
    place.write("lost.json", lost);
    let token = format!("ab.secret.{}", "ab".repeat(32));
    let cut_off = &token[..token.len() - 1];
    let agent = ["agent", "--data-dir", "d", "--coordinator", "https://127.0.0.1:1"];
    let coordinator = ["coordinator", "--data-dir", "d", "--listen"];
    for (words, more, want) in [
        (&["runs", "--context"][..], &["none.json"][..], "none.json"),
        (&["runs", "--context"], &["broken.json"], "broken.json"),
        (&["runs", "--context"], &["empty.json"], "invalid endpoint"),
        (&["runs", "--context"], &["nobody.json"], "no client certificate for"),
        (&["runs", "--context"], &["lost.json"], "lost/key.pem"),
        (&["login", "--coordinator"], &["unix:/s", "--token", &token], "https://HOST:PORT"),
        (&["login", "--coordinator"], &["https://h:1", "--token", cut_off], "stead token create"),
        (&["token", "create"], &[], "--coordinator"),
        (&["token", "create", "--coordinator", "unix:/s"], &["--ttl", "1w"], "15m"),
        (&["token", "create", "--coordinator", "unix:/s"], &["--uses", "0"], "1..=500"),
        (&agent, &["--join", cut_off], "stead token create"),
        (&coordinator, &["https://0.0.0.0:0"], "--advertise"),
        (&coordinator, &["https://[::]:0"], "--advertise"),
        (&coordinator, &["https://127.0.0.1:0", "--advertise", "here"], "`here`"),
        (&coordinator, &["https://127.0.0.1:0", "--join", "there"], "`there`"),
        (
            &coordinator,
            &["https://127.0.0.1:0", "--join", "https://h:1", "--token", cut_off],
            "stead token create",
        ),
    ] {
        let said = place.run(&[words, more].concat()).assert_exit(2).assert_contains(want);
        assert!(!format!("{}{}", said.out, said.err).contains("secret"), "{more:?}");
    }
    assert!(!place.path().join("d").exists(), "what is wrong leaves nothing behind");
}

#[test]
fn farm_commands_do_not_fall_back_to_local_state() {
    let place = TestDir::empty();
    place.write(".steading/state/coordinator/replica/node.json", "{}");
    for words in [
        &["backup", "f"][..],
        &["cluster", "status"],
        &["cluster", "add"],
        &["cluster", "remove", "1"],
        &["cluster", "transfer"],
    ] {
        place
            .run(words)
            .assert_exit(2)
            .assert_contains("no farm specified")
            .assert_contains("--coordinator");
    }
    assert!(!place.path().join("f").exists());
}

#[test]
fn agent_environment_does_not_affect_agent_admin_commands() {
    let place = TestDir::empty();
    for variable in ["STEADING_COORDINATOR", "STEADING_TOKEN", "GCE_METADATA_HOST"] {
        for verb in ["drain", "cordon", "uncordon", "remove"] {
            let mut stead = place.stead(&["agent", verb, "a1", "--context", "none.json"]);
            let said = CommandOutput::of(stead.env(variable, "unix:/s").output().unwrap());
            said.assert_exit(2).assert_contains("cannot read context file `none.json`");
        }
    }
    place.run(&["agent", "--data-dir", "d"]).assert_exit(2).assert_contains("--coordinator");
}

#[test]
fn lint_prints_nothing_for_a_valid_workflow() {
    let place = TestDir::empty();
    place.write(".github/workflows/ci.yml", GOOD);
    let said = place.run(&["lint"]).assert_exit(0);
    assert_eq!(said.out, "");
    for example in ["hello", "failing", "c-program", "real-project"] {
        TestDir::example(example).run(&["lint"]).assert_exit(0);
    }
}

#[test]
fn lint_checks_action_metadata() {
    let place = TestDir::empty();
    let action = "runs:\n  using: composite\n  steps:\n    - run: make\n      shell: bash\n";
    place.write("action.yml", action);
    place.write(".github/actions/setup/action.yaml", action);
    // A file in `.github/workflows` is a workflow even if its name is `action.yml`.
    place.write(".github/workflows/action.yml", GOOD);
    for words in
        [&["lint"][..], &["lint", "action.yml", ".github/workflows", ".github/actions/setup"]]
    {
        assert_eq!(place.run(words).assert_exit(0).out, "");
    }
    place.write(
        "action.yml",
        format!("inputs: {{a: {{description: 'as ${{{{ secrets.A }}}}'}}}}\n{action}"),
    );
    place
        .run(&["lint"])
        .assert_exit(0)
        .assert_contains("warning: action.yml:1:27: GitHub rejects an action");
    place.write("loose/action.yml", action);
    place.write("loose/bad.yml", GOOD.replace("steps", "stepz"));
    place.run(&["lint", "loose"]).assert_exit(2).assert_contains("stepz");
    place.run(&["lint", ".github/actions"]).assert_exit(0);
    place.replace(".github/actions/setup/action.yaml", "      shell: bash\n", "");
    place
        .run(&["lint"])
        .assert_exit(2)
        .assert_contains("error: .github/actions/setup/action.yaml:4:")
        .assert_contains("`shell`");
}

#[test]
fn lint_reports_problems_as_json_and_sarif() {
    let place = TestDir::empty();
    place.write("a/.github/workflows/ci.yml", GOOD);
    place.write("b/ci.yml", GOOD.replace("jobs:", "permissions: write-all\njobs:"));
    place.write("b/bad.yml", GOOD.replace("steps", "stepz"));
    place.run(&["lint", "a", "--format", "json"]).assert_exit(0).assert_contains("[]");
    let told = place.run(&["lint", "a", "b", "--format", "json"]).assert_exit(2).json();
    let told = told.as_array().unwrap();
    let of = |name: &str| told.iter().filter(|one| one["file"] == name).collect::<Vec<_>>();
    assert_eq!(
        (&of("b/ci.yml")[0]["level"], &of("b/ci.yml")[0]["line"]),
        (&"warning".into(), &2.into())
    );
    assert!(of("b/bad.yml").iter().any(|one| one["level"] == "error" && one["line"] == 5));
    let sarif = place.run(&["lint", "b", "--format", "sarif"]).assert_exit(2).json();
    let results = sarif["runs"][0]["results"].as_array().unwrap();
    assert_eq!((sarif["version"].as_str(), results.len()), (Some("2.1.0"), told.len()));
    assert_eq!(results[0]["locations"][0]["physicalLocation"]["region"]["startLine"], 5);
    place.write("none/x", "");
    place.run(&["lint", "none"]).assert_exit(2).assert_contains("no workflow found in `none`");
}

#[test]
fn an_expression_has_a_kind_and_a_value_or_is_refused() {
    let place = TestDir::empty();
    place.write("c.json", r#"{"github": {"ref": "main", "n": [1, 2]}}"#);
    let said = place.run(&["expr", "--contexts", "c.json", "github.ref == 'MAIN'"]).assert_exit(0);
    assert_eq!(said.out, "{\"kind\":\"Boolean\",\"value\":true}\n");
    let said = place.run(&["expr", "--contexts", "c.json", "github.n[1]"]).assert_exit(0);
    assert_eq!(said.json(), serde_json::json!({"kind": "Number", "value": 2}));
    for bad in ["1 <", "unknown.name", "'", "toJSON("] {
        place.run(&["expr", "--contexts", "c.json", bad]).assert_exit(2).assert_contains("error: ");
    }
    place.write("bad.json", "[]");
    place.run(&["expr", "--contexts", "bad.json", "1"]).assert_exit(2).assert_contains("bad.json");
}

const GOOD: &str =
    "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      - run: true\n";

fn check(pipeline: impl AsRef<[u8]>, want: &[&str]) {
    let place = TestDir::empty();
    place.write("p.yml", pipeline);
    for verb in ["run", "lint"] {
        let mut said = place.run(&[verb, "p.yml"]).assert_exit(2);
        for text in want {
            said = said.assert_contains(text);
        }
    }
    assert!(!place.path().join(".steading").exists(), "a bad pipeline leaves no state");
}

/// Returns a YAML bomb: nine anchors that each refer to the previous anchor nine times, which
/// expands to about 400 million nodes.
fn bomb() -> String {
    let mut text = "on: push\na0: &a0 [x]\n".to_owned();
    for at in 1..10 {
        let names = vec![format!("*a{}", at - 1); 9].join(", ");
        text.push_str(&format!("a{at}: &a{at} [{names}]\n"));
    }
    text
}

#[test]
fn misplaced_secret_is_not_echoed() {
    let place = TestDir::empty();
    place.write("p.yml", "on: push\njobs: {a: {runs-on: host, steps: [run: 'true']}}");
    let token = format!("7f3a.{}.{}", "c0ffee".repeat(8), "ab".repeat(32));
    for (words, says) in [
        ("run p.yml --actions https://me:hunter2@forge.example", "missing `=`"),
        ("run p.yml --actions me=https://me:hunter2@forge.example", "invalid pattern"),
        ("run p.yml --actions=*=https://me:a/hunter2@forge.example", "`%2F`"),
        ("run p.yml --actions HTTPS://me:hunter2=@forge.example", "invalid pattern"),
        (&format!("login {},", &token[..60]), "7f3a.***."),
        ("run p.yml --actions *=me:hunter2@forge.example", "credentials must have the form"),
        (
            "run p.yml --actions *=https://me:hunter2/forge.example",
            "credentials must have the form",
        ),
        (
            "run p.yml --actions *=https://me:12/hunter2@forge.example",
            "credentials must have the form",
        ),
        ("runs https://hunter2:x-oauth-basic@forge.example", "https://***@forge.example"),
        ("runs git://hunter2@forge.example", "git://***@forge.example"),
        ("runs https://forge.example:3/a=https://me:hunter2@forge.example", "://***@forge"),
        ("run --secret UNSET_TOKEN hunter2", "UNSET_TOKEN=VALUE"),
        ("run --secret PATH hunter2", "***` not found"),
        ("run p.yml --secret TOKEN hunter2", "unexpected argument '***'"),
        ("run p.yml --secret=TOKEN= hunter2", "unexpected argument '***'"),
        ("runs --coordinator https://me:hunter2@a.example:1,https://me:b@b.example:1", "***@a."),
        ("runs docker://me:hunter2@forge.example/a@sha256:ab", "***@forge.example/a@sha256:ab"),
        ("runs https://hunter2@forge.example/a@v1", "***@forge.example/a@v1"),
        // The next four cases contain no secrets and must not be masked.
        ("runs docker://alpine:3@sha256:ab", "docker://alpine:3@sha256:ab"),
        ("run farm.db.20270103 --var RANGE=0a1b2c3d..4e5f6a7b", "farm.db.20270103"),
        ("runs ssh://git@forge.example/a", "ssh://git@forge.example/a"),
        ("runs https://forge.example:8443/a@v1", "https://forge.example:8443/a@v1"),
        ("run p.yml --secret TOKEN:hunter2", "NAME=VALUE"),
        ("secret set TOKEN hunter2", "reads the value from stdin"),
        (&format!("login {token}"), "7f3a.***."),
        (&format!("runs --coordinator {token}"), ""),
    ] {
        for json in [None, Some("--json")] {
            let said =
                place.run(&Vec::from_iter(words.split(' ').chain(json))).assert_contains(says);
            assert!(
                said.code != Some(0)
                    && !["hunter2", "c0ffee"].iter().any(|it| said.to_string().contains(it)),
                "{said}"
            );
        }
    }
    let said = CommandOutput::of(
        place.stead(&["runs"]).env("STEADING_COORDINATOR", token).output().unwrap(),
    );
    said.assert_exit(2).assert_contains("7f3a.***.");
}
