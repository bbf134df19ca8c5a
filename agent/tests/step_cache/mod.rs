//! Tests of the step cache that need control over the agent's store, coordinator or signals. The
//! tests of `stead run` cover cache keys and outputs.

mod claims;
mod coordinator_outage;
mod fake_coordinator;

use std::fs;
use std::path::Path;
use std::time::Duration;

use steading_capabilities::skip;
use steading_proto::v1::claim_action_response::Decision;
use steading_workflow::job::{CacheSpec, StepSpec};

use crate::runner::{Agent, Ended, Job, job};
use crate::step_builders::{run_step, text};
use fake_coordinator::Coordinator;

#[tokio::test]
async fn hit_has_the_same_effects_as_an_execution() {
    let Some(agent) = agent() else { return };
    let mut seen = Vec::new();
    for is_cached in [false, true] {
        let script = "cat in.txt > out.txt; echo '::warning file=in.txt::look'; echo printed
            echo K=V >> $GITHUB_ENV; echo /added >> $GITHUB_PATH; echo o=made >> $GITHUB_OUTPUT
            echo '# summary' >> $GITHUB_STEP_SUMMARY";
        let last = StepSpec {
            condition: Some(text("steps.s1.outputs.o == 'made'")),
            ..run_step("cat out.txt; echo $K ${PATH%%:*}")
        };
        let steps = vec![run_step("echo data > in.txt"), cached_step(script, declared()), last];
        let ended = job(steps).check_on(&agent, "success success success").await;
        assert_eq!(is_hit(&ended), is_cached, "{}", ended.log(1));
        assert_eq!(ended.end.counts.cacheable_executed, u32::from(!is_cached));
        assert_eq!(ended.log(2), "data\nV /added\n");
        let result = &ended.end.result;
        seen.push((
            ended.log(1).replace(FIRST_MISS, ""),
            result.annotations.clone(),
            result.summary.clone(),
        ));
    }
    assert_eq!(seen[0], seen[1]);
    assert_eq!(seen[0].0, "##[warning]look\nprinted\n");
}

#[tokio::test]
async fn network_result_expires_after_max_age() {
    let Some(agent) = agent() else { return };
    for (max_age_s, is_cached) in [(3600, false), (3600, true), (0, false)] {
        let spec = CacheSpec { network_max_age_s: Some(max_age_s), ..declared() };
        let ended = job_with("> out.txt", spec).check_on(&agent, SUCCESS).await;
        assert_eq!(is_hit(&ended), is_cached, "{}", ended.log(1));
        assert_eq!(ended.log(1).contains("max-age"), max_age_s == 0, "{}", ended.log(1));
    }
}

#[tokio::test]
async fn step_executes_if_a_blob_of_its_result_is_lost() {
    let Some(agent) = agent() else { return };
    let run = || cached_job("echo unique content > out.txt").check_on(&agent, SUCCESS);
    run().await;
    let name = blake3::hash(b"unique content\n").to_hex();
    assert!(remove_files(&agent.dir.path().join("cas"), &name) > 0);
    for is_cached in [false, true] {
        let ended = run().await;
        assert_eq!(is_hit(&ended), is_cached, "{}", ended.log(1));
        assert_eq!(output(&ended), "unique content\n");
    }
}

#[tokio::test]
async fn result_is_cached_despite_eviction_during_the_step() {
    let Some(agent) = agent() else { return };
    agent.store.wait_scanned();
    // The test empties the store while the step sleeps.
    let script = "> started; cat in.txt > out.txt; sleep 0.5";
    let started = agent.slot().join("work/workspace/workspace/started");
    let evict = async {
        while !started.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        agent.store.free_space(u64::MAX);
    };
    let run = || job_with(script, CacheSpec::whole_workspace()).check_on(&agent, SUCCESS);
    let (first, ()) = tokio::join!(run(), evict);
    assert_eq!(first.log(1), FIRST_MISS);
    assert!(is_hit(&run().await));
}

#[tokio::test]
async fn cancellation_reaches_the_step_and_releases_its_claim() {
    let Some(mut agent) = agent() else { return };
    let (mut coordinator, claims) = Coordinator::start(vec![Decision::Build(<_>::default())]);
    agent.claims = Some(claims);
    // The step exits with code 0, but its result must not be stored.
    let script = "trap 'echo cleaned up; exit 0' INT; > out.txt; > $RUNNER_TEMP/ready
        while :; do sleep 0.05 || :; done";
    for _ in 0..2 {
        let mut job = cached_job(script);
        job.cancel_when = Some("_temp/ready");
        let ended = job.check_on(&agent, "success cancelled").await;
        assert!(!is_hit(&ended) && ended.log(1).contains("cleaned up\n"), "{}", ended.log(1));
        if agent.claims.take().is_some() {
            assert_eq!(coordinator.resolved().await, "abandoned");
        }
    }
}

#[tokio::test]
async fn timeout_ends_the_step_and_restores_hidden_files() {
    let Some(agent) = agent() else { return };
    let mut step =
        cached_step("test ! -e other; echo started; (sleep 600 &); sleep 600", declared());
    step.timeout_minutes = Some(text("0.05"));
    let steps = vec![run_step("echo kept > other"), step];
    let ended = job(steps).check_on(&agent, "success failure").await;
    let log = ended.log(1);
    assert!(log.contains("\nstarted\n") && log.contains("timed out"), "{log}");
    assert_eq!(fs::read_to_string(ended.workspace.join("other")).unwrap(), "kept\n");
}

/// The line that the log of a step's first execution starts with.
const FIRST_MISS: &str = "[steading] cache miss: the step has no stored result\n";

/// The outcomes of a [`cached_job`] that succeeds.
const SUCCESS: &str = "success success";

/// Creates an agent. Reports a skip and returns `None` if this machine cannot observe steps.
fn agent() -> Option<Agent> {
    steading_observe::support().inspect_err(|why| skip("step-cache", why)).ok()?;
    Some(Agent::new())
}

/// Returns a job that writes `in.txt` and then runs `script` with the [`declared`] settings.
fn cached_job(script: &str) -> Job {
    job_with(script, declared())
}

fn job_with(script: &str, spec: CacheSpec) -> Job {
    job(vec![run_step("echo data > in.txt"), cached_step(script, spec)])
}

fn cached_step(script: &str, spec: CacheSpec) -> StepSpec {
    StepSpec { cache: Some(spec), ..run_step(script) }
}

/// Returns the settings of `cache: {inputs: [in.txt], outputs: [out.txt]}`.
fn declared() -> CacheSpec {
    CacheSpec { inputs: vec!["in.txt".into()], outputs: vec!["out.txt".into()], ..<_>::default() }
}

fn is_hit(ended: &Ended) -> bool {
    ended.end.result.steps[1].cached
}

fn output(ended: &Ended) -> String {
    fs::read_to_string(ended.workspace.join("out.txt")).unwrap()
}

/// Removes the files below `dir` whose names start with `prefix`, and returns their number.
fn remove_files(dir: &Path, prefix: &str) -> usize {
    let mut removed = 0;
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            removed += remove_files(&entry.path(), prefix);
        } else if entry.file_name().to_string_lossy().starts_with(prefix) {
            fs::remove_file(entry.path()).unwrap();
            removed += 1;
        }
    }
    removed
}
