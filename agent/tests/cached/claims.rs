//! Tests of jobs that miss on the same cache key. The coordinator grants one job the *claim* to
//! execute the step, and the other jobs wait for its result.

use steading_proto::v1::claim_action_response::{Decision, Failed};

use super::harness::{Farm, Step, tree};

#[tokio::test]
async fn claim_holder_reports_the_outcome() {
    let Some(mut farm) = Farm::new().await else { return };
    for (script, said) in [
        (">out.txt", "published"),
        ("exit 1", "failed"),
        ("true", "failed"),
        (">out.txt; echo a=b >>$GITHUB_STATE", "abandoned"),
        // A full disk is specific to this agent, so waiting jobs do not receive the failure.
        ("echo more >/dev/full", "abandoned"),
    ] {
        let mut coordinator = farm.coordinator(vec![Decision::Build(Default::default())]);
        farm.run(&Step::new(script)).await;
        assert_eq!(coordinator.resolved().await, said, "{script}");
    }
}

#[tokio::test]
async fn waiting_step_gets_the_same_result_or_failure() {
    let Some(mut farm) = Farm::new().await else { return };
    let failing = Step::new("echo broken; echo k=v >>$GITHUB_OUTPUT; echo r >out.txt; exit 4");
    let mut coordinator = farm.coordinator(vec![Decision::Build(Default::default())]);
    let executed = farm.run(&failing).await;
    let said = coordinator.resolved().await;
    assert_eq!(said, "failed");
    let failed = Failed { detail_digest: coordinator.detail.clone() };
    farm.coordinator(vec![Decision::Failed(failed)]);
    let waited = farm.run(&failing.with(|it| it.spec.inputs.push("Makefil".into()))).await;
    assert!(waited.ran.cached, "not executed again");
    assert_eq!(waited.ran.notes, ["no files match `Makefil` in `inputs`"]);
    assert_eq!(waited.ran.exit.code, Some(4));
    assert_eq!(waited.log, "broken\n");
    assert_eq!(waited.ran.effects.output, executed.ran.effects.output);
    assert_eq!(tree(&waited.workspace), tree(&executed.workspace));

    // The coordinator reports a published result that does not exist. The step retries the lookup a
    // few times and then executes.
    let published = || Decision::Published(Default::default());
    farm.coordinator(vec![published(), published(), published()]);
    assert!(farm.run(&Step::new(">out.txt")).await.ran.succeeded());
}

#[tokio::test]
async fn step_runs_uncached_if_the_claim_request_fails() {
    let Some(mut farm) = Farm::new().await else { return };
    farm.coordinator(vec![]);
    let done = farm.run(&Step::new(">out.txt")).await;
    assert!(done.ran.succeeded() && !done.ran.cached);
    assert!(done.ran.notes.iter().any(|note| note.contains("did not grant this job the claim")));
    assert!(!farm.run(&Step::new(">out.txt")).await.ran.cached);
}
