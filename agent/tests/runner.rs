//! Tests of step execution with GitHub's semantics, run without a coordinator.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use steading_agent::exec::supervisor::{Supervisor, boottime_ms};
use steading_agent::logs::JobLogs;
use steading_agent::runner::{
    CacheHost, ContainerSetup, Host, JobEnd, MachineExecutor, Signals, run,
};
use steading_agent::step_cache::{Claims, DigestMemo, Scopes};
use steading_agent::{
    ActionLibrary, ActionSettings, Cluster, CoordinatorClient, JobContainers, RuntimeApi, Workspace,
};
use steading_cas::client::actions::Actions;
use steading_cas::tree::{Patterns, snapshot_dir};
use steading_cas::{ActionCache, Blobs, Store, StoreOptions};
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_workflow::job::{DIALECT, JobSpec, StepKind, StepSpec};
use tempfile::TempDir;

use crate::step_builders::{layer, run_step, text, uses};

#[tokio::test]
async fn steps_share_a_workspace_and_stop_at_the_first_failure() {
    let job = job(vec![run_step("echo hello > f"), run_step("cat f; exit 3"), run_step("echo no")]);
    let ended = job.check("success failure skipped").await;
    assert_eq!(ended.log(1), "hello\n##[error]Process completed with exit code 3.\n");
    assert_eq!(ended.end.class, Some(FailureClass::User));
    assert_eq!(ended.end.result.steps[1].exit_code, Some(3));
    assert!(ended.end.message.contains("exit code 3"), "{}", ended.end.message);
    assert_eq!((ended.end.counts.executed, ended.end.counts.skipped), (2, 1));
}

#[tokio::test]
async fn conditions_and_continue_on_error_follow_a_table() {
    let mut tolerated = run_step("exit 1");
    tolerated.continue_on_error = Some(text("true"));
    let ended = job(vec![tolerated, when("steps.s0.outcome == 'failure'", "echo seen")])
        .check("failure success")
        .await;
    assert_eq!(ended.end.conclusion, Conclusion::Success);
    assert_eq!(ended.end.result.steps[0].conclusion, "success");

    job(vec![
        run_step("exit 1"),
        when("failure()", "true"),
        when("always()", "true"),
        when("success()", "true"),
        when("github.ref == 'x'", "true"),
    ])
    .check("failure success success skipped skipped")
    .await;
    let ended = job(vec![when("nonsense(", "true")]).check("failure").await;
    assert_eq!(ended.end.class, Some(FailureClass::Config));
    assert!(ended.log(0).contains("ci.yml:1:1"), "{}", ended.log(0));
}

#[tokio::test]
async fn environment_comes_in_layers_and_from_earlier_steps() {
    let mut job = job(vec![
        run_step("echo $A $B $C; echo 'B=from file' >> $GITHUB_ENV; echo /added >> $GITHUB_PATH"),
        run_step("echo $A $B $C; echo $PATH | cut -d: -f1"),
        run_step("echo $A; echo $GITHUB_REPOSITORY $RUNNER_OS $CI; pwd"),
    ]);
    job.spec.env = vec![layer(&[("A", "1"), ("B", "2")]), layer(&[("C", "${{ env.A }}-c")])];
    job.spec.steps[1].env = layer(&[("A", "step ${{ env.A }}")]);
    job.spec.steps[2].env = layer(&[("GITHUB_REPOSITORY", "forged")]);
    let ended = job.check("success success success").await;
    assert_eq!(ended.log(0), "1 2 1-c\n");
    assert_eq!(ended.log(1), "step 1 from file 1-c\n/added\n");
    let workspace = ended.workspace.canonicalize().unwrap();
    assert_eq!(ended.log(2), format!("1\no/r Linux true\n{}\n", workspace.display()));
}

#[tokio::test]
async fn outputs_of_steps_become_outputs_of_the_job_unless_they_are_secret() {
    let mut job = job(vec![
        run_step("echo 'plain=value' >> $GITHUB_OUTPUT; echo 'many<<E\na\nb\nE' >> $GITHUB_OUTPUT"),
        run_step("echo ${{ steps.s0.outputs.plain }}; echo \"leak=$S\" >> $GITHUB_OUTPUT; echo $S"),
    ]);
    job.secrets.insert("TOKEN".into(), "t0ps3cret".into());
    job.spec.steps[1].env = layer(&[("S", "${{ secrets.TOKEN }}")]);
    job.spec.outputs = [("a", "plain"), ("b", "many")]
        .map(|(name, output)| {
            (name.to_owned(), text(&format!("${{{{ steps.s0.outputs.{output} }}}}")))
        })
        .to_vec();
    job.spec.outputs.push(("c".into(), text("${{ steps.s1.outputs.leak }}")));
    let ended = job.check("success success").await;
    let want = BTreeMap::from([("a".into(), "value".into()), ("b".into(), "a\nb".into())]);
    assert_eq!(ended.end.result.outputs, want);
    assert_eq!(ended.log(1), "value\n***\n");
    assert_eq!(ended.end.result.annotations[0].level, "warning");
}

#[tokio::test]
async fn broken_files_and_disabled_commands_fail_their_step() {
    let ended = job(vec![run_step("echo nonsense >> $GITHUB_ENV")]).check("failure").await;
    assert!(ended.end.message.contains("GITHUB_ENV"), "{}", ended.end.message);
    job(vec![run_step("echo '::set-env name=A::b'")]).check("failure").await;
}

#[tokio::test]
async fn shells_differ_as_on_github() {
    let shell = |script: &str, shell: &str| {
        let mut step = run_step(script);
        if let StepKind::Run { shell: named, .. } = &mut step.kind {
            *named = Some(text(shell));
        }
        step
    };
    job(vec![
        run_step("false | true"),
        shell("false | true", "sh"),
        shell("cat $0 > /dev/null; exit 0", "bash -x {0}"),
        shell("false | true", "bash"),
    ])
    .check("success success success failure")
    .await;
    let ended = job(vec![shell("true", "perl")]).check("failure").await;
    assert!(ended.end.message.contains("{0}"), "{}", ended.end.message);
}

#[tokio::test]
async fn timeouts_are_distinguished_from_failures() {
    let mut step = run_step("echo before; sleep 1000");
    step.timeout_minutes = Some(text("0.1"));
    let ended = job(vec![step, when("failure()", "true")]).check("failure success").await;
    assert_eq!(ended.end.class, Some(FailureClass::Timeout));
    assert_eq!(ended.log(0), "before\n##[error]timed out after 0.1 minutes\n");

    // A job timeout acts as a cancellation.
    let after = ["success()", "failure()", "cancelled()", "always()"].map(|on| when(on, "true"));
    let mut job = job([run_step("sleep 1000")].into_iter().chain(after).collect());
    job.spec.timeout_ms = 5_000;
    let ended = job.check("cancelled skipped skipped success success").await;
    assert_eq!(ended.end.class, Some(FailureClass::Timeout));
    assert_eq!(ended.end.conclusion, Conclusion::Cancelled);
}

#[tokio::test]
async fn a_cancelled_job_still_runs_what_always_runs() {
    let mut job = job(vec![
        run_step("touch $RUNNER_TEMP/ready; sleep 1000"),
        run_step("true"),
        when("cancelled()", "echo cleaning"),
        when("always()", "true"),
    ]);
    job.cancel_when = Some("_temp/ready");
    let ended = job.check("cancelled skipped success success").await;
    assert_eq!(ended.end.conclusion, Conclusion::Cancelled);
    assert_eq!(ended.log(2), "cleaning\n");
}

#[tokio::test]
async fn timeouts_pause_while_the_job_is_frozen() {
    let step = "{run: touch $RUNNER_TEMP/ready; sleep 2; echo done, shell: sh}";
    let write =
        format!("mkdir a; echo 'runs: {{using: composite, steps: [{step}]}}' >a/action.yml");
    // The timeout of a composite action also pauses while the job is frozen.
    let action = StepSpec { timeout_minutes: Some(text("0.1")), ..uses("./a", &[]) };
    let mut job = job(vec![run_step(&write), action]);
    job.spec.timeout_ms = 6_000;
    // Freeze for longer than the job's timeout.
    job.frozen_when = Some(("_temp/ready", Duration::from_secs(7)));
    let ended = job.check("success success").await;
    assert!(ended.log(1).ends_with("\ndone\n"), "{}", ended.log(1));
}

#[tokio::test]
async fn step_timeout_applies_to_actions() {
    // No coordinator is listening, so the action retries until its timeout.
    let mut step = uses("actions/download-artifact@v4", &[("name", "x")]);
    step.timeout_minutes = Some(text("0.01"));
    let ended = job(vec![step, when("failure()", "true")]).check("failure success").await;
    assert_eq!(ended.end.class, Some(FailureClass::Timeout));
}

#[tokio::test]
async fn invalid_timeout_is_ignored() {
    let mut skipped = when("steps.s0.outputs.minutes", "true");
    skipped.timeout_minutes = Some(text("${{ fromJSON(steps.s0.outputs.minutes) }}"));
    job(vec![run_step("true"), skipped.clone()]).check("success skipped").await;
    skipped.condition = None;
    let ended = job(vec![run_step("true"), skipped]).check("success success").await;
    assert!(ended.log(1).contains("ignoring the step's `timeout-minutes`"), "{}", ended.log(1));
}

#[tokio::test]
async fn problems_that_github_only_warns_about_do_not_fail_steps() {
    let ended = job(vec![
        run_step("printf 'A=1\\nNODE_OPTIONS=--x\\nB=2\\n' >> $GITHUB_ENV; echo ::add-mask::"),
        run_step("head -c 1200000 /dev/zero | tr '\\0' x >> $GITHUB_STEP_SUMMARY"),
        run_step("test \"$A$B$NODE_OPTIONS\" = 12"),
    ])
    .check("success success success")
    .await;
    let said: Vec<&str> =
        ended.end.result.annotations.iter().map(|said| said.message.as_str()).collect();
    assert_eq!(said.len(), 3, "{said:?}");
    assert!(said[1].contains("NODE_OPTIONS") && said[2].contains("SUMMARY"), "{said:?}");
}

#[tokio::test]
async fn results_progress_and_logs_contain_no_secret() {
    let secret = "t0ps3cret-t0ps3cret";
    let token = "${{ secrets.TOKEN }}";
    let mut named =
        run_step("echo \"::warning title=$S::$S\"; echo \"$S\" >> $GITHUB_STEP_SUMMARY");
    named.name = Some(text(&format!("deploy with {token}")));
    named.env = layer(&[("S", token)]);
    let tolerated = |mut step: StepSpec| {
        step.continue_on_error = Some(text("true"));
        step
    };
    let mut broken = run_step(&format!("${{{{ fromJSON('{{{token}') }}}}"));
    broken.timeout_minutes = Some(text(token));
    let mut env = run_step("echo \"$S\" >> $GITHUB_ENV");
    env.env = layer(&[("S", token)]);
    let mut job = job(vec![
        named,
        tolerated(when("always()", "echo ${{ format(format('{0}{', secrets.TOKEN)) }}")),
        tolerated(broken),
        tolerated(env),
        tolerated(uses(
            "actions/upload-artifact@v4",
            &[("name", &format!("\"{token}")), ("path", "x")],
        )),
    ]);
    job.secrets.insert("TOKEN".into(), secret.into());
    job.spec.outputs = vec![
        ("a".into(), text("${{ format(format('{0}{', secrets.TOKEN)) }}")),
        ("b".into(), text(token)),
    ];
    let ended = job.check("success failure failure failure failure").await;
    let mut told = serde_json::to_string(&ended.end.result).unwrap() + &ended.end.message;
    told += &ended.progress.join("\n");
    for stream in ended.logs.lengths().into_keys() {
        told += &ended.log(stream);
    }
    assert!(!told.contains(secret), "{told}");
    assert!(
        told.contains("deploy with ***") && told.contains("cannot evaluate the job's outputs"),
        "{told}"
    );
}

#[tokio::test]
async fn progress_of_a_cancelled_background_step_matches_its_result() {
    let server = StepSpec { background: true, ..run_step("exec tail -f /dev/null") };
    let cancel = StepSpec { kind: StepKind::Cancel { step: "s0".into() }, ..run_step("") };
    let ended = job(vec![server, cancel]).check("cancelled success").await;
    assert_eq!(ended.end.result.steps[0].conclusion, "success");
    let told = ended.progress.iter().rfind(|it| it.contains("index: 0")).unwrap();
    assert!(told.contains("conclusion: Success"), "{told}");
}

#[tokio::test]
async fn checkout_puts_writable_copies_of_the_source() {
    let mut steps = vec![uses("actions/checkout@v4", &[("path", "src")])];
    steps.push(run_step("cat src/a.txt; echo more >> src/a.txt; test -x src/run.sh"));
    steps.push(uses("actions/checkout@v4", &[("path", "src")]));
    steps.push(run_step("cat src/a.txt"));
    let ended = job(steps).check("success success success success").await;
    assert_eq!((ended.log(1), ended.log(3)), ("source\n".to_owned(), "source\n".to_owned()));
}

#[tokio::test]
async fn git_ignores_a_repository_above_the_workspace() {
    let job = job(vec![run_step(
        "git init -q ../.. && ! git rev-parse && git init -q . && git rev-parse --show-toplevel",
    )]);
    let ended = job.check("success").await;
    assert!(ended.log(0).contains("not a git repository"), "{}", ended.log(0));
}

#[tokio::test]
async fn unsupported_features_fail_with_a_specific_message() {
    for (action, with, want) in [
        (
            "./local",
            &[][..],
            "cannot find `action.yml`, `action.yaml` or `Dockerfile` in `./local`",
        ),
        ("docker://alpine", &[], "containers are disabled on this agent"),
        ("actions/checkout@v4", &[("path", "../up")], "is outside the workspace"),
    ] {
        let ended = job(vec![uses(action, with)]).check("failure").await;
        assert!(ended.end.message.contains(want), "{}", ended.end.message);
        assert!(ended.log(0).contains("##[error]"));
    }
    let ended = job(vec![uses("actions/setup-node@v4", &[])]).check("").await;
    assert!(ended.end.message.contains("no action source is configured"), "{}", ended.end.message);
}

#[tokio::test]
async fn hash_files_and_event_payload_are_available() {
    let mut job = job(vec![
        run_step("echo x > a.lock"),
        run_step(
            "echo ${{ hashFiles('*.lock') }} ${{ hashFiles('none') }}; cat $GITHUB_EVENT_PATH",
        ),
    ]);
    job.spec.contexts["github"]["event"] = serde_json::json!({"number": 7});
    let ended = job.check("success success").await;
    let log = ended.log(1);
    assert_eq!(log.lines().next().unwrap().trim().len(), 64, "{log}");
    assert!(log.ends_with("{\"number\":7}"), "{log}");
}

/// The state that an agent keeps between jobs.
pub(crate) struct Agent {
    pub(crate) dir: Arc<TempDir>,
    pub(crate) store: Store,
    pub(crate) blobs: Blobs,
    pub(crate) claims: Option<Claims>,
    actions: Actions,
    memo: Arc<DigestMemo>,
}

impl Agent {
    pub(crate) fn new() -> Self {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let actions = Actions::Local(ActionCache::open(&store).unwrap());
        let blobs = Blobs::Local(store.clone());
        Self { dir, store, blobs, claims: None, actions, memo: DigestMemo::new(None).into() }
    }

    /// Returns the directory of the agent's only slot.
    pub(crate) fn slot(&self) -> PathBuf {
        self.dir.path().join("slot")
    }
}

pub(crate) struct Job {
    spec: JobSpec,
    secrets: BTreeMap<String, String>,
    pub(crate) signals: Signals,
    /// Cancels the job as soon as this file exists.
    pub(crate) cancel_when: Option<&'static str>,
    /// Lets the lease expire for the given duration as soon as this file exists.
    frozen_when: Option<(&'static str, Duration)>,
}

pub(crate) struct Ended {
    pub(crate) end: JobEnd,
    pub(crate) workspace: PathBuf,
    logs: JobLogs,
    _agent_dir: Arc<TempDir>,
    /// The progress reports sent while the job ran.
    progress: Vec<String>,
}

impl Ended {
    pub(crate) fn log(&self, stream: u32) -> String {
        std::fs::read_to_string(self.logs.path(stream)).unwrap_or_default()
    }
}

impl Job {
    /// Runs the job on a new agent, and asserts that its steps have the space-separated `outcomes`.
    async fn check(self, outcomes: &str) -> Ended {
        self.check_on(&Agent::new(), outcomes).await
    }

    /// Runs the job on `agent`, and asserts that its steps have the space-separated `outcomes`.
    pub(crate) async fn check_on(mut self, agent: &Agent, outcomes: &str) -> Ended {
        let dir = tempfile::tempdir_in(agent.dir.path()).unwrap().keep();
        self.spec.source = source(&agent.store, dir.join("source"));
        let slot = agent.slot();
        let workspace = Workspace::create(slot.clone(), None).unwrap();
        let logs = JobLogs::new(dir.join("logs"));
        let program = [env!("CARGO_BIN_EXE_steading-agent").to_owned()];
        let mut supervisor = Supervisor::start(&program, &[], &Default::default()).unwrap();
        let lease = supervisor.lease();
        let channel = tonic::transport::Endpoint::from_static("http://[::1]:1").connect_lazy();
        let library = ActionLibrary::new(ActionSettings::default(), &dir);
        let agents = CoordinatorClient::new(Cluster::single(channel));
        let results = RuntimeApi::new(agents.clone(), dir.clone());
        let guard = Default::default();
        let host = Host {
            guard: &guard,
            has_concurrent_steps: false,
            container_setup: ContainerSetup::default(),
            containers: &mut JobContainers::default(),
            machine: MachineExecutor {
                supervisor: &mut supervisor,
                environment: [("PATH".to_owned(), "/usr/local/bin:/usr/bin:/bin".to_owned())]
                    .into(),
                user: workspace.user(),
                has_bash: true,
                network: Default::default(),
            },
            blobs: &agent.blobs,
            agents,
            lease: v1::Lease::default(),
            runner: runner_context(&workspace),
            library: &library,
            runtime_api: &results,
            cache: CacheHost {
                actions: &agent.actions,
                claims: agent.claims.clone(),
                memo: &agent.memo,
                program: &program,
                scratch: dir.join("scratch"),
                agent: "agent",
                scopes: Scopes::default(),
                tool_scope: None,
                source: self.spec.source.clone(),
                verify_rate: 0.0,
                needs_host_sudo: false,
                write_behind: None,
                cache_proxy: None,
            },
        };
        let (signals, told) = (self.signals.clone(), Mutex::new(Vec::new()));
        let progress = |step: v1::StepProgress| told.lock().unwrap().push(format!("{step:?}"));
        let work = run(&self.spec, &self.secrets, &workspace, host, &logs, &signals, &progress);
        let wish = async {
            let frozen_when = self.frozen_when.map(|(file, _)| file);
            let Some(file) = self.cancel_when.or(frozen_when) else {
                return;
            };
            let mut ticks = tokio::time::interval(Duration::from_millis(5));
            while !slot.join(file).exists() {
                ticks.tick().await;
            }
            let Some((_, duration)) = self.frozen_when else {
                return signals.cancel.cancel();
            };
            lease.deadline(boottime_ms()).await.unwrap();
            tokio::time::sleep(duration).await;
            lease.deadline(boottime_ms() + 600_000).await.unwrap();
        };
        let (end, ()) = Box::pin(async { tokio::join!(work, wish) }).await;
        logs.close();
        let seen: Vec<&str> = end.result.steps.iter().map(|step| step.outcome.as_str()).collect();
        let seen = seen.join(" ");
        let progress = told.into_inner().unwrap();
        let _agent_dir = Arc::clone(&agent.dir);
        let ended = Ended { end, workspace: workspace.dir(), logs, _agent_dir, progress };
        assert_eq!(seen, outcomes, "{:#?}\n{}{}", ended.end.result, ended.log(0), ended.log(1));
        ended
    }
}

pub(crate) fn job(steps: Vec<StepSpec>) -> Job {
    let steps = steps.into_iter().enumerate();
    let steps = steps.map(|(index, step)| StepSpec { id: format!("s{index}"), ..step }).collect();
    let contexts = serde_json::json!({
        "github": {"repository": "o/r", "ref": "refs/heads/main", "event": {}},
    });
    let spec = JobSpec {
        dialect: DIALECT.to_owned(),
        file: "ci.yml".to_owned(),
        key: "job".to_owned(),
        name: "job".to_owned(),
        source: String::new(),
        git: String::new(),
        contexts,
        env: Vec::new(),
        steps,
        outputs: Vec::new(),
        default_shell: None,
        default_working_directory: None,
        timeout_ms: 60_000,
        cpu_milli: 0,
        memory_mib: 0,
        ..JobSpec::default()
    };
    Job {
        spec,
        secrets: BTreeMap::new(),
        signals: Signals::default(),
        cancel_when: None,
        frozen_when: None,
    }
}

fn when(condition: &str, script: &str) -> StepSpec {
    StepSpec { condition: Some(text(condition)), ..run_step(script) }
}

fn source(store: &Store, dir: PathBuf) -> String {
    use std::os::unix::fs::PermissionsExt;
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("a.txt"), "source\n").unwrap();
    std::fs::write(dir.join("run.sh"), "true\n").unwrap();
    std::fs::set_permissions(dir.join("run.sh"), std::fs::Permissions::from_mode(0o755)).unwrap();
    snapshot_dir(store, &dir, &Patterns::whole_workspace(), None).unwrap().root.to_string()
}

fn runner_context(workspace: &Workspace) -> BTreeMap<String, String> {
    let temp = workspace.step_paths().temp.to_string_lossy().into_owned();
    [("os", "Linux".to_owned()), ("temp", temp)].map(|(k, v)| (k.to_owned(), v)).into()
}
