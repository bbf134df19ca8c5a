//! Scenario tests of the planner. Each test gives a workflow and a sequence of job results, and
//! checks what is planned next.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use steading_model::Conclusion;

use super::{ExecutionSite, Group, LocalMachine, Plan, Submission, Verdict, plan, run_group};
use steading_workflow::job::{EndedJob, StepKind};
use steading_workflow::{StoredSpec, parse_with};

mod cache_defaults;
mod deployments;
mod limits;
mod matrices;
mod workflow_calls;

#[test]
fn a_job_starts_once_all_its_needs_have_finished() {
    check(
        "on: push
jobs:
  a: {runs-on: x, steps: [{run: a}]}
  b: {runs-on: x, steps: [{run: b}]}
  c: {runs-on: x, needs: [a, b], steps: [{run: c}]}
  d: {runs-on: x, needs: c, steps: [{run: d}]}
",
        "           -> run a, run b
         a success  ->
         b success  -> run c
         c success  -> run d; complete",
    );
}

#[test]
fn a_skipped_or_failed_ancestor_skips_dependents_without_a_status_function() {
    check(
        "on: push
jobs:
  a: {runs-on: x, if: false, steps: [{run: a}]}
  b: {runs-on: x, needs: a, steps: [{run: b}]}
  c: {runs-on: x, needs: b, steps: [{run: c}]}
  d: {runs-on: x, needs: c, if: always(), steps: [{run: d}]}
  e: {runs-on: x, needs: c, if: '!cancelled()', steps: [{run: e}]}
  f: {runs-on: x, needs: c, if: failure(), steps: [{run: f}]}
",
        " -> skip a, skip b, skip c, run d, run e, skip f; complete",
    );
    check(
        "on: push
jobs:
  a: {runs-on: x, steps: [{run: a}]}
  b: {runs-on: x, needs: a, steps: [{run: b}]}
  c: {runs-on: x, needs: b, if: failure(), steps: [{run: c}]}
  d: {runs-on: x, needs: b, if: 'failure(''b'')', steps: [{run: d}]}
  e: {runs-on: x, needs: [a, b], if: 'always() && needs.a.result == ''failure'' && needs.b.result == ''skipped''', steps: [{run: e}]}
  f: {runs-on: x, needs: e, steps: [{run: f}]}
",
        "            -> run a
         a failure  -> skip b, run c, skip d, run e
         e success  -> skip f; complete",
    );
}

#[test]
fn a_failure_with_continue_on_error_counts_as_success() {
    check(
        "on: push
jobs:
  a: {runs-on: x, continue-on-error: true, steps: [{run: a}]}
  b: {runs-on: x, needs: a, if: needs.a.result == 'success', steps: [{run: b}]}
",
        "              -> run a continue
         a failure continue -> run b; complete",
    );
}

#[test]
fn a_cancelled_run_starts_only_always_and_cancelled_jobs() {
    check(
        "on: push
jobs:
  a: {runs-on: x, steps: [{run: a}]}
  b: {runs-on: x, needs: a, steps: [{run: b}]}
  c: {runs-on: x, needs: a, if: always(), steps: [{run: c}]}
  d: {runs-on: x, needs: a, if: cancelled(), steps: [{run: d}]}
  e: {runs-on: x, needs: a, if: '!cancelled()', steps: [{run: e}]}
",
        "                    -> run a
         cancel; a cancelled -> skip b, run c, run d, skip e; complete",
    );
}

#[test]
fn a_call_cut_short_by_cancellation_does_not_succeed() {
    let caller = "on: push
jobs:
  ci: {uses: ./p.yml}
  deploy: {needs: ci, if: always() && needs.ci.result == 'success', runs-on: x, steps: []}
";
    for (condition, want) in [
        ("success()", "stop ci / test, skip deploy; complete"),
        ("github.event_name == 'schedule'", "skip ci / test, run deploy; complete"),
    ] {
        let job = "runs-on: x, steps: []";
        let called = format!(
            "on: workflow_call\njobs:\n  build: {{{job}}}\n  test: {{needs: build, if: {condition}, {job}}}"
        );
        let mut run = Scenario::calling(caller, &[("p.yml", &called)]);
        run.plan();
        run.apply_event("cancel");
        run.apply_event("ci/build success");
        assert_eq!(describe(&run.plan()), want);
    }
}

#[test]
fn a_job_with_an_environment_does_not_inherit_retries() {
    let jobs = "jobs:
  a: {runs-on: x, steps: []}
  b: {runs-on: x, environment: prod, steps: []}
  c: {runs-on: x, environment: prod, x-steading: {retry: 1}, steps: []}
";
    let caller = "on: push\njobs: {all: {uses: ./p.yml, x-steading: {retry: 2}}}";
    for mut run in [
        Scenario::new(&format!("on: push\nx-steading: {{retry: 2}}\n{jobs}")),
        Scenario::calling(caller, &[("p.yml", &format!("on: workflow_call\n{jobs}"))]),
    ] {
        assert_eq!(Vec::from_iter(run.plan().jobs.iter().map(|it| it.retries)), [2, 0, 1]);
    }
}

#[test]
fn dependents_see_a_timed_out_job_as_cancelled() {
    check(
        "on: push
jobs:
  a: {runs-on: x, timeout-minutes: 1, steps: [{run: a}]}
  b: {runs-on: x, needs: a, if: failure(), steps: [{run: b}]}
  c: {runs-on: x, needs: a, if: cancelled(), steps: [{run: c}]}
  d: {runs-on: x, needs: a, if: always(), name: 'after ${{ needs.a.result }}', steps: [{run: d}]}
  e: {runs-on: x, needs: a, steps: [{run: e}]}
",
        "            -> run a
         a cancelled -> skip b, skip c, run after cancelled, skip e; complete",
    );
}

#[test]
fn an_invalid_if_fails_its_job_with_a_position() {
    check(
        "on: push
jobs:
  a: {runs-on: x, if: fromJSON(github.sha), steps: [{run: a}]}
  b: {runs-on: x, needs: a, steps: [{run: b}]}
  c: {runs-on: '${{ fromJSON(''[]'') }}', steps: [{run: c}]}
",
        " -> fail a (ci.yml:3:23: `if`: fromJSON: expected JSON, found an empty string), \
            fail c (ci.yml:5:16: `runs-on` evaluates to no labels), skip b; complete",
    );
    check(
        "on: push\njobs:\n  a: {runs-on: [x, '${{ vars.HOST }}'], steps: [{run: a}]}\n",
        " -> fail a (ci.yml:3:20: `runs-on`: `${{ vars.HOST }}` evaluates to an empty label); complete",
    );
    check(
        "on: push\njobs:\n  a: {runs-on: {group: '${{ vars.G }}'}, steps: [{run: a}]}\n",
        " -> fail a (ci.yml:3:24: `runs-on`: `${{ vars.G }}` evaluates to an empty label); complete",
    );
}

#[test]
fn legs_have_one_result_and_the_last_written_output() {
    let pipeline = "on: push
jobs:
  a:
    runs-on: x
    strategy: {matrix: {n: [1, 2]}}
    steps: [{run: a}]
  b: {runs-on: x, needs: a, if: always(), steps: [{run: b}]}
";
    let mut scenario = Scenario::new(pipeline);
    scenario.plan();
    let leg = |leg, conclusion, value: &str| EndedJob {
        leg,
        conclusion,
        class: None,
        continue_on_error: false,
        outputs: BTreeMap::from([("o".to_owned(), value.to_owned())]),
    };
    // The legs are listed in completion order, which differs from their leg order.
    let legs = vec![leg(1, Conclusion::Cancelled, "one"), leg(0, Conclusion::Failure, "zero")];
    scenario.ended.insert("a".to_owned(), legs);
    let plan = scenario.plan();
    let needs = specs(&plan).next().unwrap().contexts["needs"].clone();
    assert_eq!(needs, json!({"a": {"result": "failure", "outputs": {"o": "zero"}}}));
}

#[test]
fn groups_are_named_by_expressions() {
    for (concurrency, wanted) in [
        ("Deploy", Ok(("deploy", false, false))),
        (
            "{group: 'x-${{ github.ref }}', cancel-in-progress: true}",
            Ok(("x-refs/heads/main", true, false)),
        ),
        ("{group: g, cancel-in-progress: \"${{ github.ref == 'x' }}\"}", Ok(("g", false, false))),
        ("{group: g, queue: max}", Ok(("g", false, true))),
        (
            "\"${{ fromJSON('{\\\"group\\\": 7, \\\"cancel-in-progress\\\": true}') }}\"",
            Ok(("7", true, false)),
        ),
        ("'${{ github.nothing }}'", Ok(("", false, false))),
        ("{group: g, queue: \"${{ github.ref && 'max' }}\"}", Ok(("g", false, true))),
        (
            "{group: g, queue: '${{ 2 }}'}",
            Err("ci.yml:2:32: `queue` must be `single` or `max`, found `2`"),
        ),
        (
            "{group: g, cancel-in-progress: '${{ github.ref }}'}",
            Err(
                "ci.yml:2:45: `cancel-in-progress` must be `true` or `false`, found `refs/heads/main`",
            ),
        ),
    ] {
        let text = format!(
            "on: push\nconcurrency: {concurrency}\njobs: {{a: {{runs-on: x, steps: []}}}}\n"
        );
        let mut scenario = Scenario::new(&text);
        let group = scenario.with_submission(run_group);
        let group = group.as_ref().map(|group| match group {
            Some(Group { name, cancel_in_progress, queue_all }) => {
                (name.as_str(), *cancel_in_progress, *queue_all)
            }
            None => ("", false, false),
        });
        assert_eq!(group.map_err(String::as_str), wanted, "{concurrency}");
    }
}

#[test]
fn a_jobs_group_may_name_its_matrix() {
    let plan = first_plan(
        "on: push
jobs:
  a:
    runs-on: x
    strategy: {matrix: {on: [A, B]}}
    concurrency: 'g-${{ matrix.on }}'
    steps: []
",
    );
    let groups = plan.jobs.iter().map(|job| job.concurrency.as_ref().map(|group| &*group.name));
    assert_eq!(groups.collect::<Vec<_>>(), [Some("g-a"), Some("g-b")]);
}

#[test]
fn a_spec_holds_what_the_agent_needs() {
    let plan = first_plan(
        "on: push
env: {A: workflow}
defaults: {run: {shell: sh, working-directory: top}}
jobs:
  build:
    runs-on: [self-hosted, Linux, linux]
    timeout-minutes: 1.5
    env: {B: '${{ matrix.x }}'}
    defaults: {run: {working-directory: sub}}
    outputs: {o: '${{ steps.s.outputs.o }}'}
    x-steading: {priority: 7, resources: {cpu: 2, memory: 1GiB}}
    steps:
      - {id: s, run: echo, env: {C: c}, x-steading: {cache: {inputs: [src/**], outputs: ['?out']}}}
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
",
    );
    let job = &plan.jobs[0];
    assert_eq!(job.labels, ["self-hosted", "linux"]);
    assert_eq!((job.priority, job.resources.cpu_milli, job.resources.memory_mib), (7, 2000, 1024));
    assert!(!job.fail_fast && !job.needed && job.max_parallel == 0);
    let spec = specs(&plan).next().unwrap();
    assert_eq!(spec.timeout_ms, 90_000);
    assert_eq!(spec.contexts["github"], json!({"ref": "refs/heads/main", "job": "build"}));
    let env: Vec<Vec<(&str, &str)>> = spec
        .env
        .iter()
        .map(|layer| layer.iter().map(|(name, text)| (&**name, &*text.value)).collect())
        .collect();
    let given = "${{ '${{ it''s }}' }}";
    assert_eq!(env, [vec![("A", "workflow")], vec![("G", given)], vec![("B", "${{ matrix.x }}")]]);
    assert_eq!(spec.default_shell, None, "the job's defaults replace the workflow's");
    assert_eq!(spec.default_working_directory.as_ref().unwrap().value, "sub");
    assert_eq!(spec.outputs[0].1.value, "${{ steps.s.outputs.o }}");
    let cache = spec.steps[0].cache.as_ref().unwrap();
    assert_eq!(
        (&cache.inputs[..], &cache.outputs[..]),
        (&["src/**".to_owned()][..], &["?out".to_owned()][..])
    );
    let StepKind::Uses { with, .. } = &spec.steps[1].kind else { panic!("want `uses`") };
    assert_eq!((&*with[0].0, &*with[0].1.value), ("fetch-depth", "0"));
    let ids: Vec<&str> = spec.steps.iter().map(|step| step.id.as_str()).collect();
    assert_eq!(ids, ["s", "__actions_checkout"]);
}

#[test]
fn the_same_arguments_give_the_same_plan() {
    let pipeline = "on: push
jobs:
  a: {runs-on: x, strategy: {matrix: {n: [1, 2, 3]}}, steps: [{run: a}]}
  b: {runs-on: x, needs: a, steps: [{run: b}]}
";
    assert_eq!(first_plan(pipeline), first_plan(pipeline));
}

/// Runs a scenario in which each line has the form `EVENTS -> EXPECTED PLAN`. The event
/// `JOB CONCLUSION [continue] [OUTPUT=VALUE]…` finishes every leg of a job.
fn check(pipeline: &str, scenario: &str) {
    let mut run = Scenario::new(pipeline);
    for line in scenario.lines().filter(|line| !line.trim().is_empty()) {
        let (happens, wanted) = line.split_once("->").expect("a story line has an arrow");
        for event in happens.split(';').map(str::trim).filter(|event| !event.is_empty()) {
            run.apply_event(event);
        }
        assert_eq!(describe(&run.plan()), wanted.trim(), "after {:?}", happens.trim());
    }
}

fn first_plan(pipeline: &str) -> Plan {
    Scenario::new(pipeline).plan()
}

fn specs(plan: &Plan) -> impl Iterator<Item = steading_workflow::job::JobSpec> {
    plan.jobs.iter().filter_map(|job| {
        let Verdict::Run(spec) = &job.verdict else { return None };
        let mut stored = StoredSpec::read(spec).unwrap();
        for (place, digest) in stored.parts().unwrap() {
            stored.fill(&place, &plan.parts[&digest]).unwrap();
        }
        Some(stored.spec().unwrap())
    })
}

fn describe(plan: &Plan) -> String {
    let jobs: Vec<String> = plan
        .jobs
        .iter()
        .map(|job| {
            let more = if job.continue_on_error { " continue" } else { "" };
            match &job.verdict {
                Verdict::Run(_) => format!("run {}{more}", job.name),
                Verdict::Skip(_) => format!("skip {}", job.name),
                Verdict::Exclude(why) => format!("leave out {} ({why})", job.name),
                Verdict::Lock => format!("lock {}", job.key),
                Verdict::Stop(_) => format!("stop {}", job.name),
                Verdict::Fail(why) => format!("fail {} ({why})", job.name),
            }
        })
        .collect();
    format!("{}{}", jobs.join(", "), if plan.complete { "; complete" } else { "" })
}

struct Scenario {
    pipeline: steading_workflow::Pipeline,
    ended: BTreeMap<String, Vec<EndedJob>>,
    created: BTreeSet<String>,
    cancelled: bool,
    /// True to plan a local run instead of a run on a farm.
    is_local: bool,
    memo: crate::PlanMemo,
}

impl Scenario {
    fn new(text: &str) -> Self {
        Self::calling(text, &[])
    }

    /// Creates a scenario with reusable workflows, given as `(path, text)` pairs.
    fn calling(text: &str, called: &[(&str, &str)]) -> Self {
        let called = called.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned()));
        let parsed = parse_with("ci.yml", text.as_bytes(), None, &called.collect());
        let pipeline = parsed.unwrap_or_else(|errors| panic!("{}", errors[0])).pipeline;
        let (ended, created) = (BTreeMap::new(), BTreeSet::new());
        Self {
            pipeline,
            ended,
            created,
            cancelled: false,
            is_local: false,
            memo: crate::PlanMemo::default(),
        }
    }

    fn apply_event(&mut self, event: &str) {
        if event == "cancel" {
            self.cancelled = true;
            return;
        }
        let mut words = event.split_whitespace();
        let key = words.next().expect("an event names a job");
        let conclusion = words.next().expect("a job ends somehow").parse().unwrap();
        let (mut continue_on_error, mut outputs) = (false, BTreeMap::new());
        for word in words {
            match word.split_once('=') {
                Some((name, value)) => drop(outputs.insert(name.to_owned(), value.to_owned())),
                None => continue_on_error = word == "continue",
            }
        }
        let ended = EndedJob { leg: 0, conclusion, class: None, continue_on_error, outputs };
        self.ended.insert(key.to_owned(), vec![ended]);
    }

    fn with_submission<T>(&mut self, then: impl FnOnce(&Submission<'_>) -> T) -> T {
        let known = ["Test".to_owned()];
        let alone = LocalMachine {
            environments: known.to_vec(),
            labels: vec!["x".to_owned()],
            resources: None,
        };
        then(&Submission {
            pipeline: &self.pipeline,
            source: "00/0",
            git: "",
            github: &json!({"ref": "refs/heads/main"}),
            inputs: &json!({}),
            vars: &json!({"image": "of-all", "db": "of-all"}),
            environment_vars: &[("test".into(), [("IMAGE".into(), "its-own".into())].into())]
                .into(),
            env: &[("G".to_owned(), "${{ it's }}".to_owned())],
            run: None,
            jobs: 0,
            cancelled: self.cancelled,
            selection: &Default::default(),
            site: match self.is_local {
                true => ExecutionSite::LocalMachine(&alone),
                false => ExecutionSite::Farm,
            },
        })
    }

    fn plan(&mut self) -> Plan {
        let (ended, created) = (self.ended.clone(), self.created.clone());
        let plan = self.with_submission(|submission| plan(submission, &ended, &created)).unwrap();
        // Every scenario also checks that planning with the cache from earlier plans gives the same
        // result as planning without it.
        let mut memo = std::mem::take(&mut self.memo);
        let next =
            self.with_submission(|it| crate::plan_next(it, &ended, &created, &mut memo, Vec::new));
        let sorted = |mut plan: Plan| {
            plan.jobs.sort_by(|one, other| one.key.cmp(&other.key));
            plan
        };
        assert_eq!(sorted(next.unwrap()), sorted(plan.clone()));
        self.memo = memo;
        for job in &plan.jobs {
            self.created.insert(job.key.clone());
            // As in the state machine, a job that never runs finishes immediately.
            let conclusion = match job.verdict {
                Verdict::Run(_) | Verdict::Lock => continue,
                Verdict::Skip(_) | Verdict::Exclude(_) => Conclusion::Skipped,
                Verdict::Stop(_) => Conclusion::Cancelled,
                Verdict::Fail(_) => Conclusion::Failure,
            };
            let ended = EndedJob {
                leg: job.leg,
                conclusion,
                class: None,
                continue_on_error: false,
                outputs: BTreeMap::new(),
            };
            self.ended.insert(job.key.clone(), vec![ended]);
        }
        plan
    }
}
