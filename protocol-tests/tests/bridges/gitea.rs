//! Tests a bridge to a real Gitea server on loopback. The farm executes the jobs itself, or with
//! Gitea's own runner if that is installed.

use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use steading_protocol_tests::gitea_server;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{poll_until, wait_for};

use super::forge_server::{self, Server};
use super::{bridge_when, final_run_states, objects, ok, tool};
use crate::STEAD;

struct Gitea {
    url: String,
    it: gitea_server::Gitea,
    /// Serves the `mark` and `gate` calls that jobs use to synchronize with the test.
    server: Server,
}

impl Gitea {
    fn start(program: &Path, farm: &Cluster) -> Self {
        let it = gitea_server::Gitea::start(program, farm.farm().dir());
        let server = Server::start(
            forge_server::runtime(),
            Arc::<Mutex<super::fake_forgejo::State>>::default(),
        );
        Self { url: it.url.clone(), it, server }
    }

    fn ask(&self, path: &str, body: Option<Value>) -> Option<String> {
        self.it.api(path, body)
    }

    fn push(&self, file: &str, text: &str) {
        let text = text.replace("TOOLS", &self.server.script(":"));
        self.ask(
            &format!("repos/boss/web/contents/{file}"),
            Some(json!({"content": BASE64_STANDARD.encode(text)})),
        )
        .unwrap();
    }

    /// Waits until `count` jobs have completed. Returns each job's name and conclusion as one
    /// string, with the job's log.
    fn jobs(&self, count: usize, farm: &Cluster) -> Vec<(String, String)> {
        let mut jobs = Vec::new();
        let holds = poll_until(|| {
            let all: Value =
                serde_json::from_str(&self.ask("repos/boss/web/actions/jobs", None).unwrap())
                    .unwrap();
            jobs = all["jobs"].as_array().unwrap().clone();
            jobs.iter().filter(|job| job["status"] == "completed").count() >= count
        });
        assert!(holds, "{jobs:#?}\n{}", farm.logs());
        jobs.sort_by_key(|job| job["id"].as_u64());
        let log = |job: &Value| {
            self.ask(&format!("repos/boss/web/actions/jobs/{}/logs", job["id"]), None)
                .unwrap_or_default()
        };
        let title = |job: &Value| {
            format!(
                "{} {}",
                job["name"].as_str().unwrap(),
                job["conclusion"].as_str().unwrap_or("goes on")
            )
        };
        jobs.iter().map(|job| (title(job), log(job))).collect()
    }
}

const WORKFLOW: &str = "
on: push
jobs:
  plan:
    runs-on: web
    outputs: {word: '${{ steps.it.outputs.word }}'}
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - id: it
        run: |
          echo \"word=$(head -1 README.md | cut -c3-)\" >>$GITHUB_OUTPUT
          echo \"on $(git branch --show-current), $(git rev-list --count HEAD) commits\"
          test $(git rev-parse HEAD) = ${{ gitea.sha }} && echo kept >made
          mkdir out; head -c 9000000 /dev/urandom >out/large; (cd out; sha256sum large >sum)
      - uses: actions/upload-artifact@v4
        with: {name: built, path: made}
      - uses: actions/upload-artifact@v4
        with: {name: built, path: out, overwrite: true}
      - uses: actions/cache/save@v4
        with: {path: made, key: made}
  test:
    needs: plan
    runs-on: web-spot
    timeout-minutes: 5
    strategy: {fail-fast: false, matrix: {leg: [1, 2]}}
    outputs: {of1: '${{ steps.it.outputs.of1 }}', of2: '${{ steps.it.outputs.of2 }}'}
    steps:
      - {id: it, run: 'echo of${{ matrix.leg }}=${{ matrix.leg }} >>$GITEA_OUTPUT'}
      - uses: actions/checkout@v4
      - uses: actions/cache/restore@v4
        with: {path: made, key: made}
      - run: echo \"leg ${{ matrix.leg }} has ${{ needs.plan.outputs.word }}, $(ls *.md) and $(cat made)\"; test ${{ matrix.leg }} = 1 | cat
  after:
    needs: test
    if: failure()
    runs-on: web
    steps:
      - uses: actions/download-artifact@v4
      - run: cd built; echo it was a ${{ needs.test.result }} ${{ join(needs.test.outputs.*) }}, $(sha256sum -c sum)
  unless:
    needs: plan
    if: needs.plan.outputs.word == 'other'
    runs-on: web
    steps: [run: 'false']
";

const COMPUTED_MATRICES: &str = "
on: push
jobs:
  whole:
    runs-on: web
    strategy: {matrix: '${{ fromJSON(vars.MATRIX) }}'}
    steps: [run: 'echo ${{ matrix.leg }}']
  filtered:
    runs-on: web
    strategy: {matrix: {os: [a, b], leg: '${{ fromJSON(vars.LEGS) }}'}}
    steps: [{if: matrix.leg == 1, run: 'false'}]
  unwanted:
    if: github.ref == 'other'
    runs-on: web
    strategy: {matrix: '${{ fromJSON(vars.MATRIX) }}'}
    steps: [run: 'echo ${{ matrix.leg }}']
";

#[test]
fn a_job_whose_computed_matrix_gitea_dropped_fails_unless_it_is_skipped() {
    let Some(program) = tool("STEADING_GITEA", "gitea") else { return };
    let farm = Cluster::start(STEAD, 1, 1, 2);
    let gitea = Gitea::start(&program, &farm);
    ok(&farm, &["bridge", "gitea", &format!("{}/boss/web", gitea.url), "--key", "token"]);
    gitea.push(".gitea/workflows/ci.yml", COMPUTED_MATRICES);
    let jobs = gitea.jobs(3, &farm);
    let seen = jobs.iter().map(|it| (it.0.as_str(), it.1.contains("Gitea sent no matrix values")));
    assert_eq!(
        Vec::from_iter(seen),
        [("whole failure", true), ("filtered failure", true), ("unwanted skipped", false)]
    );
}

#[test]
fn a_workflow_of_a_real_gitea_runs_with_its_source_needs_matrix_and_cache() {
    let Some(program) = tool("STEADING_GITEA", "gitea") else { return };
    let farm = Cluster::start(STEAD, 1, 1, 2);
    let gitea = Gitea::start(&program, &farm);
    ok(&farm, &["bridge", "gitea", &format!("{}/boss/web", gitea.url), "--key", "token"]);
    gitea.push(".gitea/workflows/ci.yml", WORKFLOW);
    let jobs = gitea.jobs(5, &farm);
    let want = [
        ("plan success", "on main, 2 commits"),
        ("test (1) success", "leg 1 has web, README.md and kept"),
        ("test (2) failure", "leg 2 has web"),
        ("after success", "it was a failure 1,2, large: OK"),
        ("unless skipped", ""),
    ];
    for (title, line) in want {
        assert!(
            jobs.iter().any(|job| job.0 == title && job.1.contains(line)),
            "{title}: {jobs:#?}"
        );
    }
    let first = objects(&farm, &["runs", "--json"]).pop().unwrap();
    assert_eq!(
        (&first["name"], &first["link"]),
        (
            &json!("boss/web: ci.yml / plan"),
            &json!(format!("{}/boss/web/actions/runs/1", gitea.url))
        )
    );
    ok(&farm, &["bridge", "remove", "web"]);
    bridge_when(&farm, Value::is_null);
    assert!(gitea.ask("admin/actions/runners", None).unwrap().contains("\"total_count\":0"));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_real_gitea_shows_one_job_that_lost_its_agent_and_its_cancel_ends_a_run() {
    let Some(program) = tool("STEADING_GITEA", "gitea") else { return };
    let mut farm = Cluster::start(STEAD, 1, 1, 1);
    let gitea = Gitea::start(&program, &farm);
    ok(&farm, &["bridge", "gitea", &gitea.url, "--key", "token", "--name", "web"]);
    let job = "runs-on: web-spot\n    steps:\n      - run: |\n          TOOLS\n          echo \"on $RUNNER_NAME\"; mark began; gate end-$GITHUB_RUN_NUMBER";
    gitea.push(".gitea/workflows/ci.yml", &format!("on: push\njobs:\n  it:\n    {job}\n"));
    wait_for("its first line", || gitea.jobs(0, &farm).iter().any(|job| job.1.contains("Z on a0")));
    let _other = farm.start_agent("other", 1, &[]);
    farm.agents().remove(0).kill_9();
    gitea.server.open("end-1");
    let [(title, log)] = &gitea.jobs(1, &farm)[..] else { panic!("one job") };
    let said = ["Z on a0", "Restarting the job", "Z on other", "Job succeeded"]
        .map(|it| log.find(it).unwrap_or_else(|| panic!("{log}")));
    assert!(title == "it success" && said.is_sorted(), "{title}: {log}");

    // A push cancels the run of the previous push.
    let began = gitea.server.marks("began").len();
    gitea.push("one", "");
    gitea.server.marked("began", began + 1);
    gitea.server.open("end-3");
    gitea.push("two", "");
    assert_eq!(final_run_states(&farm, 3), ["success", "cancelled", "success"]);
}

#[test]
fn gitea_runner_is_provisioned_and_its_interrupted_job_fails() {
    let Some((program, runner)) =
        tool("STEADING_GITEA", "gitea").zip(tool("STEADING_GITEA_RUNNER", "gitea-runner"))
    else {
        return;
    };
    let farm = Cluster::without_agents(STEAD, 1);
    let agent = farm.start_agent("a", 2, &["--leave-window-ms", "6000"]);
    let gitea = Gitea::start(&program, &farm);
    let url = format!("{}/boss", gitea.url);
    ok(
        &farm,
        &[
            "bridge",
            "gitea",
            &url,
            "--key",
            "token",
            "--labels",
            "web",
            "--runner",
            runner.to_str().unwrap(),
        ],
    );
    let jobs = "  first:\n    runs-on: web\n    strategy: {matrix: {leg: [1, 2, 3]}}\n    steps: [run: echo hello]\n  \
                last:\n    needs: first\n    runs-on: web\n    steps:\n      - run: |\n          TOOLS\n          mark last; gate never\n";
    gitea.push(".gitea/workflows/ci.yml", &format!("on: push\njobs:\n{jobs}"));
    gitea.server.marked("last", 1);
    agent.terminate();
    let jobs = gitea.jobs(4, &farm);
    assert!(
        jobs[..3].iter().all(|job| job.0.ends_with("success") && job.1.contains("Z hello")),
        "{jobs:#?}"
    );
    assert!(
        jobs[3].0 == "last failure" && jobs[3].1.contains("the machine is shutting down"),
        "{jobs:#?}"
    );
    assert_eq!(final_run_states(&farm, 4), ["success", "success", "success", "failure"]);
}
