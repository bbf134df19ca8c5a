//! Tests what runs after a deployment is cancelled while its run continues, and which jobs count as
//! deployments.

use steading_model::FailureClass::Timeout;

use super::*;

const GATE: &str = "on: workflow_call\njobs: {it: {runs-on: x, environment: prod, steps: []}}";

fn scenario(gate: &str) -> Scenario {
    let behind = |key, needs, condition| {
        format!(
            "  {key}: {{runs-on: x, needs: {needs}, if: '${{{{ {condition} }}}}', steps: []}}\n"
        )
    };
    let jobs = [
        behind("ship", "gate", "!cancelled() && !failure()"),
        behind("tell", "ship", "!cancelled()"),
        behind("undo", "gate", "failure() || cancelled()"),
        behind("tidy", "gate", "always()"),
    ];
    let text = format!("on: push\njobs:\n  gate: {{{gate}}}\n{}", jobs.concat());
    let two = "on: workflow_call\njobs: {more: {runs-on: x, steps: []}, it: {uses: ./.github/workflows/gate.yml}}";
    let mut scenario = Scenario::calling(
        &text,
        &[(".github/workflows/gate.yml", GATE), (".github/workflows/two.yml", two)],
    );
    scenario.plan();
    scenario
}

#[test]
fn a_cancelled_deployment_withholds_dependents_unless_it_timed_out() {
    let (withheld, as_on_github) =
        ("skip ship, skip undo, run tidy, skip tell; complete", "run ship, skip undo, run tidy");
    let timeout = Some(Timeout);
    for (gate, key, class, want) in [
        ("runs-on: x, environment: prod, steps: []", "gate", None, withheld),
        ("uses: ./.github/workflows/gate.yml", "gate/it", None, withheld),
        ("uses: ./.github/workflows/two.yml, concurrency: g", "gate/", None, withheld),
        ("runs-on: x, environment: prod, steps: []", "gate", timeout, as_on_github),
        ("runs-on: x, steps: []", "gate", None, as_on_github),
    ] {
        let mut scenario = scenario(gate);
        scenario.apply_event(&format!("{key} cancelled"));
        scenario.ended.values_mut().flatten().for_each(|it| it.class = class);
        let plan = describe(&scenario.plan());
        assert!(plan.ends_with(want), "{gate}: {plan}");
    }
}

#[test]
fn a_cancelled_deployment_holds_back_the_next_sequential_leg() {
    for (fast, begins) in [(true, false), (false, true)] {
        let strategy = format!("{{max-parallel: 1, fail-fast: {fast}, matrix: {{n: [1, 2]}}}}");
        let mut scenario =
            scenario(&format!("uses: ./.github/workflows/gate.yml, strategy: {strategy}"));
        scenario.apply_event("gate:0/it cancelled");
        scenario.ended.values_mut().flatten().for_each(|it| it.class = Some(Timeout));
        let plan = describe(&scenario.plan());
        assert_eq!(plan.contains("run gate (2)"), begins, "{plan}");
        assert_eq!(plan.contains("skip ship"), !begins, "{plan}");
    }
}

#[test]
fn a_started_leg_finishes_after_another_deployment_is_cancelled() {
    let called = GATE.replace("{it:", "{smoke: {runs-on: x, needs: it, steps: []}, it:");
    let call =
        "uses: ./.github/workflows/gate.yml, strategy: {max-parallel: 2, matrix: {n: [1, 2]}}";
    let text = format!("on: push\njobs: {{gate: {{{call}}}}}");
    let mut scenario = Scenario::calling(&text, &[(".github/workflows/gate.yml", &called)]);
    scenario.plan();
    scenario.apply_event("gate:0/it cancelled");
    scenario.apply_event("gate:1/it success");
    let plan = describe(&scenario.plan());
    assert!(plan.contains("run gate (2) / smoke"), "{plan}");
}

#[test]
fn a_sequential_leg_from_an_earlier_attempt_is_still_held_back() {
    let called = GATE.replace("{it: {", "{scan: {runs-on: x, steps: []}, it: {needs: scan, ");
    let call =
        "uses: ./.github/workflows/gate.yml, strategy: {max-parallel: 1, matrix: {n: [1, 2]}}";
    let text = format!("on: push\njobs: {{gate: {{{call}}}}}");
    let mut scenario = Scenario::calling(&text, &[(".github/workflows/gate.yml", &called)]);
    for event in ["gate:0/scan success", "gate:0/it cancelled", "gate:1/scan success"] {
        scenario.created.extend(event.split(' ').next().map(str::to_owned));
        scenario.apply_event(event);
    }
    let plan = describe(&scenario.plan());
    assert!(plan.contains("gate (2) / it") && !plan.contains("run "), "{plan}");
}

#[test]
fn a_job_is_no_deployment_if_a_rollout_has_its_environment_and_release() {
    let rollout = |environment: &str, release: &str| {
        format!(
            "runs-on: x, environment: '{environment}', x-steading: {{release: '{release}'}}, \
             steps: [{{uses: steading/rollout, with: {{shift: s}}}}]"
        )
    };
    let called = format!(
        "on: {{workflow_call: {{inputs: {{to: {{type: string}}}}}}}}\njobs: {{it: {{{}}}}}",
        rollout("${{ inputs.to }}", "shop")
    );
    let matrix = "strategy: {matrix: {to: [test, prod]}}";
    for (environment, later, want) in [
        ("prod", rollout("Prod", "shop"), Some(false)),
        ("prod", rollout("prod", "shop@sha256:ab"), Some(false)),
        ("prod", rollout("prod", "${{ needs.migrate.outputs.digest }}"), Some(false)),
        ("prod", rollout("${{ needs.build.outputs.to }}", "shop"), Some(false)),
        ("prod", format!("{matrix}, {}", rollout("${{ matrix.to }}", "shop")), Some(false)),
        (
            "prod",
            format!("{matrix}, uses: ./p.yml, with: {{to: '${{{{ matrix.to }}}}'}}"),
            Some(false),
        ),
        ("prod", "uses: ./p.yml, with: {to: test}".to_owned(), None),
        ("prod", rollout("prod", "worker"), None),
        ("staging", rollout("prod", "shop"), None),
        ("{name: prod, deployment: true}", rollout("prod", "shop"), Some(true)),
    ] {
        let text = format!(
            "on: push
jobs:
  build: {{runs-on: x, outputs: {{to: prod}}, steps: []}}
  migrate: {{runs-on: x, needs: build, environment: {environment}, x-steading: {{release: shop}}, steps: []}}
  later: {{needs: [build, migrate], if: false, {later}}}"
        );
        let mut scenario = Scenario::calling(&text, &[("p.yml", &called)]);
        scenario.plan();
        scenario.apply_event("build success to=prod");
        assert_eq!(scenario.plan().jobs.remove(0).deploys.unwrap().deployment, want, "{text}");
    }
}
