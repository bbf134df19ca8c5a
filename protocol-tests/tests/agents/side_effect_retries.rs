//! Tests that a job that loses its agent is retried only if the retry cannot repeat a side effect.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use nix::sys::signal::Signal;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{wait_for, wait_for_lines};

use crate::STEAD;

/// Records that the job's step has started, and waits for the test.
const WORK: &str = "echo $GITHUB_JOB >> DIR/started; until [ -e DIR/go ]; do sleep 0.1; done";

/// Each job with its settings and steps, and whether it may be repeated while it runs `WORK`.
const JOBS: &[(&str, &str, bool)] = &[
    ("plain", "steps: [run: 'WORK']", true),
    ("before", "steps: [run: 'WORK', {run: ':', env: {T: '${{ secrets.PUBLISH }}'}}]", true),
    ("unset", "steps: [{run: 'WORK', env: {T: '${{ secrets.UNSET }}'}}]", true),
    ("safe_secret", "steps: [{run: 'WORK', env: {T: '${{ secrets.READ }}'}}]", true),
    ("plain_token", "steps: [{run: 'WORK', env: {T: '${{ github.token }}'}}]", true),
    (
        "checkout",
        "permissions: {contents: write}, steps: [{uses: actions/checkout@v6, with: {token: \
         '${{ secrets.PUBLISH }}'}}, run: 'WORK']",
        true,
    ),
    (
        "safe_job",
        "x-steading: {repeatable: true}, env: {T: '${{ secrets.PUBLISH }}'}, steps: [run: 'WORK']",
        true,
    ),
    (
        "setup",
        "permissions: {checks: write}, steps: [uses: actions/setup-tool@v1, run: 'WORK']",
        true,
    ),
    ("step_env", "steps: [{run: 'WORK', env: {T: '${{ secrets.PUBLISH }}'}}]", false),
    ("job_env", "env: {T: '${{ secrets.PUBLISH }}'}, steps: [run: 'WORK']", false),
    ("after", "steps: [run: ': ${{ fromJSON(secrets.PUBLISH).key }}', run: 'WORK']", false),
    ("identity", "permissions: {id-token: write}, steps: [run: 'WORK']", false),
    (
        "input_default",
        "permissions: {contents: write}, steps: [uses: actions/checkout@v6, uses: ./publish]",
        false,
    ),
    ("declared", "x-steading: {repeatable: false}, steps: [run: 'WORK']", false),
];

const ACTION: &str = "inputs: {token: {default: '${{ github.token }}'}}
runs: {using: composite, steps: [{shell: sh, run: ': ${{ inputs.token }}; WORK'}]}";

#[test]
fn a_lost_job_is_retried_only_until_a_step_with_a_credential_starts() {
    let farm = farm_with_secrets();
    let mirror = format!("*={}", mirror_with_setup_action(&farm).display());
    let start_agent = || farm.start_agent("a0", JOBS.len(), &["--actions", &mirror]);
    let agent = start_agent();
    let run = farm.submit(&project(&farm, JOBS.iter().map(|(name, body, _)| (*name, *body))));
    wait_for_lines(&farm.farm().dir().join("started"), JOBS.len());

    agent.kill_9();
    let _restarted = start_agent();
    let watch = farm.watch(&run);
    let repeatable = JOBS.iter().filter(|(.., is_repeated)| *is_repeated).count();
    wait_for_lines(&farm.farm().dir().join("started"), JOBS.len() + repeatable);
    farm.farm().shared_file("go");
    assert_eq!(watch.finish().0, Some(3), "{}", farm.logs());

    let expected = |repeated: usize, other: usize| {
        let count = |is_repeated| if is_repeated { repeated } else { other };
        BTreeMap::from_iter(JOBS.iter().map(|(name, _, it)| ((*name).to_owned(), count(*it))))
    };
    assert_eq!(starts(&farm), expected(2, 1));
    let explained = farm.stead(&["explain", &run]);
    assert!(explained.contains("interrupted: the agent restarted"), "{explained}");
    assert!(explained.contains(&format!("then run `stead retry {run}`")), "{explained}");

    farm.stead(&["retry", &run]);
    assert_eq!(farm.watch(&run).finish().0, Some(0));
    assert_eq!(starts(&farm), expected(2, 2));
}

#[test]
fn sigterm_lets_a_deployment_and_a_publishing_job_finish_and_returns_the_others() {
    let farm = farm_with_secrets();
    let stopping = farm.start_agent("stopping", 3, &[]);
    assert!(farm.output(&["environment", "add", "dev"]).status.success());
    let jobs = [
        ("deploy", "environment: dev, steps: [run: 'WORK']"),
        ("publish", "steps: [{run: 'WORK', env: {T: '${{ secrets.PUBLISH }}'}}]"),
        ("plain", "steps: [run: 'WORK']"),
    ];
    let run = farm.submit(&project(&farm, jobs));
    let started = farm.farm().dir().join("started");
    wait_for_lines(&started, 3);

    stopping.signal(Signal::SIGTERM);
    let _other = farm.start_agent("other", 3, &[]);
    // When the agent's shutdown window ends, only the repeatable job moves to the other agent. The
    // two jobs with side effects keep running.
    assert_eq!(wait_for_lines(&started, 4)[3], "plain");
    farm.farm().shared_file("go");
    assert_eq!(farm.watch(&run).finish().0, Some(0), "{}", farm.logs());
    assert_eq!(stopping.finish().0, Some(0));
    assert_eq!(Vec::from_iter(starts(&farm).into_values()), [1, 2, 1]);
}

#[test]
fn an_agent_with_a_preemption_notice_returns_a_job_instead_of_starting_its_side_effects() {
    let farm = farm_with_secrets();
    let _spot = farm.start_agent("spot", 1, &["--spot", "--preemption-file", "notice"]);
    let steps = "steps: [run: 'WORK', \
        {run: 'echo $RUNNER_NAME >> DIR/published', env: {T: '${{ secrets.PUBLISH }}'}}]";
    farm.farm().shared_file("published");
    let run = farm.submit(&project(&farm, [("publish", steps)]));
    wait_for_lines(&farm.farm().dir().join("started"), 1);

    farm.farm().shared_file("notice");
    wait_for("the agent to leave", || farm.stead(&["agents"]).contains("leaving"));
    farm.farm().shared_file("go");
    let _other = farm.start_agent("other", 1, &[]);
    assert_eq!(farm.watch(&run).finish().0, Some(0), "{}", farm.logs());
    assert_eq!(wait_for_lines(&farm.farm().dir().join("published"), 1), ["other"]);
}

#[test]
fn a_renamed_forge_token_is_no_credential_unless_another_secret_has_its_value() {
    let farm = farm_with_secrets();
    let called = "on: {workflow_call: {inputs: {name: {type: string}}, secrets: {token: {}}}}
jobs: {inner: {runs-on: ubuntu-latest, steps: [{run: 'GITHUB_JOB=${{ inputs.name }}; WORK', \
        env: {T: '${{ secrets.token }}'}}]}}";
    let dir = farm.farm().dir().display().to_string();
    let called = called.replace("WORK", WORK).replace("DIR", &dir);
    let submit = |name: &str, secret: &str| {
        let workflow = format!(
            "on: push\njobs: {{call: {{uses: ./.github/workflows/called.yml, \
             with: {{name: {name}}}, secrets: {{token: '${{{{ secrets.{secret} }}}}'}}}}}}"
        );
        let files = [(".github/workflows/called.yml", &*called)];
        farm.submit(&farm.farm().project(name, &workflow, &files))
    };
    let (agent, started) = (farm.start_agent("a0", 2, &[]), farm.farm().dir().join("started"));
    let renamed = submit("renamed", "GITHUB_TOKEN");
    wait_for_lines(&started, 1);
    agent.kill_9();
    let agent = farm.start_agent("a0", 2, &[]);
    wait_for_lines(&started, 2);
    farm.stead(&["cancel", &renamed]);

    std::fs::write(farm.farm().dir().join("value"), "forge-token").expect("write the secret");
    farm.output(&["secret", "set", "RELEASE_TOKEN", "--from-file", "value"]);
    let copied = submit("copied", "RELEASE_TOKEN");
    wait_for_lines(&started, 3);
    agent.kill_9();
    let _agent = farm.start_agent("a0", 2, &[]);
    farm.farm().shared_file("go");
    assert_eq!(farm.watch(&copied).finish().0, Some(3), "{}", farm.logs());
    assert_eq!(wait_for_lines(&started, 3), ["renamed", "renamed", "copied"]);
}

#[test]
fn a_job_without_permissions_gets_no_token() {
    let farm = farm_with_secrets();
    let _agent = farm.start_agent("a0", 2, &[]);
    let step = "steps: [run: 'echo $GITHUB_JOB=${{ github.token }}${{ secrets.GITHUB_TOKEN }} \
        >> DIR/started']";
    let (none, read) =
        (format!("permissions: {{}}, {step}"), format!("permissions: read-all, {step}"));
    farm.submit(&project(&farm, [("none", &*none), ("read", &*read)]));
    let mut lines = wait_for_lines(&farm.farm().dir().join("started"), 2);
    lines.sort();
    assert_eq!(lines, ["none=", "read=forge-tokenforge-token"]);
}

/// A farm without agents whose default project has secrets.
fn farm_with_secrets() -> Cluster {
    let farm = Cluster::without_agents(STEAD, 1);
    farm.farm().shared_file("started");
    for (name, value, flags) in [
        ("PUBLISH", r#"{"key": "publish-token"}"#, &[][..]),
        ("GITHUB_TOKEN", "forge-token", &[]),
        ("READ", "read-only-token", &["--repeatable"]),
    ] {
        std::fs::write(farm.farm().dir().join("value"), value).expect("write the secret");
        farm.output(&[&["secret", "set", name, "--from-file", "value"], flags].concat());
    }
    farm
}

fn project<'a>(farm: &Cluster, jobs: impl IntoIterator<Item = (&'a str, &'a str)>) -> PathBuf {
    let dir = farm.farm().dir().display().to_string();
    let expand = |text: &str| text.replace("WORK", WORK).replace("DIR", &dir);
    let job = |(name, body)| format!("  {name}: {{runs-on: ubuntu-latest, {body}}}\n");
    let workflow = format!("on: push\njobs:\n{}", String::from_iter(jobs.into_iter().map(job)));
    farm.farm().project("shop", &expand(&workflow), &[("publish/action.yml", &expand(ACTION))])
}

/// A directory with `actions/setup-tool@v1`, which takes the forge token by default.
fn mirror_with_setup_action(farm: &Cluster) -> PathBuf {
    let action = "inputs: {token: {default: '${{ github.token }}'}}
runs: {using: node20, main: main.js}";
    let files = [("action.yml", action), ("main.js", "")];
    let repository = farm.farm().project("mirror/actions/setup-tool", "", &files);
    for command in ["init -q", "add .", "commit -qm setup", "tag v1"] {
        let mut git = Command::new("git");
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.com"]);
        let status = git.args(command.split(' ')).current_dir(&repository).status();
        assert!(status.expect("git runs").success());
    }
    farm.farm().dir().join("mirror")
}

/// How many times each job has started `WORK`.
fn starts(farm: &Cluster) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for job in wait_for_lines(&farm.farm().dir().join("started"), 0) {
        *counts.entry(job).or_default() += 1;
    }
    counts
}
