//! Tests of jobs that miss on the same step at the same time. The coordinator grants one job the
//! *claim* to execute the step, and the other jobs wait for its result.

use steading_proto::v1::claim_action_response::{Decision, Failed};

use super::fake_coordinator::Coordinator;
use super::{SUCCESS, agent, cached_job, is_hit, output};
use crate::runner::Agent;

const FAILURE: &str = "success failure";

#[tokio::test]
async fn claim_holder_reports_the_outcome() {
    let Some(mut agent) = agent() else { return };
    for (script, outcomes, resolution) in [
        ("> out.txt", SUCCESS, "published"),
        ("exit 1", FAILURE, "failed"),
        ("kill -KILL $$", FAILURE, "abandoned"),
        ("echo the output is missing", FAILURE, "released"),
        ("> out.txt; echo ::add-mask::hunter22", SUCCESS, "released"),
    ] {
        let mut coordinator = connect(&mut agent, vec![Decision::Build(<_>::default())]);
        cached_job(script).check_on(&agent, outcomes).await;
        assert_eq!(coordinator.resolved().await, resolution, "{script}");
    }
}

#[tokio::test]
async fn waiting_step_gets_the_failure_of_the_claim_holder() {
    let Some(mut agent) = agent() else { return };
    let script = "echo broken; echo report > out.txt; exit 4";
    let mut holder = connect(&mut agent, vec![Decision::Build(<_>::default())]);
    cached_job(script).check_on(&agent, FAILURE).await;
    assert_eq!(holder.resolved().await, "failed");

    let failed = Failed { detail_digest: holder.detail.clone() };
    let _coordinator = connect(&mut agent, vec![Decision::Failed(failed)]);
    let waited = cached_job(script).check_on(&agent, FAILURE).await;
    assert!(is_hit(&waited) && waited.log(1).contains("broken\n"), "{}", waited.log(1));
    assert_eq!(waited.end.result.steps[1].exit_code, Some(4));
    assert_eq!(output(&waited), "report\n");

    // A failure is shared only with jobs that waited for the claim, so a later job misses.
    agent.claims = None;
    assert!(!is_hit(&cached_job(script).check_on(&agent, FAILURE).await));
}

#[tokio::test]
async fn step_executes_if_the_published_result_does_not_exist() {
    let Some(mut agent) = agent() else { return };
    let _coordinator = connect(&mut agent, vec![Decision::Published(<_>::default()); 8]);
    assert!(!is_hit(&cached_job("> out.txt").check_on(&agent, SUCCESS).await));
}

#[tokio::test]
async fn step_executes_if_the_claim_request_fails() {
    let Some(mut agent) = agent() else { return };
    let _coordinator = connect(&mut agent, Vec::new());
    let ended = cached_job("cp in.txt out.txt").check_on(&agent, SUCCESS).await;
    assert!(!is_hit(&ended));
    assert_eq!(output(&ended), "data\n");
}

/// Connects `agent` to a fake coordinator that answers claim requests with `decisions`.
fn connect(agent: &mut Agent, decisions: Vec<Decision>) -> Coordinator {
    let (coordinator, claims) = Coordinator::start(decisions);
    agent.claims = Some(claims);
    coordinator
}
