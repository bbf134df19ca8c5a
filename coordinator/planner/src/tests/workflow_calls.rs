//! Tests the planning of reusable workflow calls, environments and containers.

use proptest::prelude::*;

use super::*;
use steading_workflow::CacheMode;
use steading_workflow::job::CONTAINERS_LABEL;

const CALLER: &str = "on: push
permissions: {contents: read, id-token: write}
jobs:
  first: {runs-on: x, steps: []}
  deploy:
    name: Deploy
    needs: first
    uses: ./.github/workflows/deploy.yml
    with: {where: '${{ needs.first.outputs.where }}', dry: true}
    secrets: {KEY: '${{ secrets.DEPLOY_KEY }}'}
    cache-mode: read
    x-steading: {priority: 5, resources: {cpu: 2}}
  last:
    needs: deploy
    if: needs.deploy.outputs.url != ''
    runs-on: x
    steps: []
";

const CALLED: &str = "on:
  workflow_call:
    inputs:
      where: {type: string, required: true}
      dry: {type: boolean}
      count: {type: number, default: 2}
    secrets: {KEY: {required: true}}
    outputs: {url: {value: '${{ jobs.push.outputs.url }}'}}
env: {CALLED: 'yes'}
jobs:
  build:
    runs-on: '${{ inputs.where }}'
    permissions: {contents: read}
    steps: [{run: 'make ${{ secrets.KEY }}'}]
  push:
    needs: build
    if: inputs.count == 2 && inputs.dry
    runs-on: x
    cache-mode: write
    outputs: {url: u}
    steps: []
";

const PATH: &str = ".github/workflows/deploy.yml";

#[test]
fn a_called_pipeline_is_planned_within_its_caller() {
    let mut run = Scenario::calling(CALLER, &[(PATH, CALLED)]);
    for (happens, wanted) in [
        ("", "first"),
        ("first success where=north", "deploy/build"),
        ("deploy/build success", "deploy/push"),
        ("deploy/push success url=http://x", "last; complete"),
    ] {
        if !happens.is_empty() {
            run.apply_event(happens);
        }
        assert_eq!(keys(&run.plan()), wanted, "after `{happens}`");
    }
    let mut skipped = Scenario::calling(CALLER, &[(PATH, CALLED)]);
    skipped.plan();
    skipped.apply_event("first failure");
    assert_eq!(describe(&skipped.plan()), "skip Deploy, skip last; complete");
}

#[test]
fn a_called_job_has_an_identity_only_if_every_caller_gives_one() {
    let (gives, inner) = ("permissions: {id-token: write}", ".github/workflows/inner.yml");
    for (outer, job, want) in
        [(gives, "", true), (gives, "permissions: {}", false), ("", gives, false)]
    {
        let caller = format!("on: push\n{outer}\njobs: {{a: {{uses: ./{PATH}}}}}");
        let between = format!("on: workflow_call\n{gives}\njobs: {{b: {{uses: ./{inner}}}}}");
        let called = format!("on: workflow_call\njobs: {{c: {{runs-on: x, steps: [], {job}}}}}");
        let plan = Scenario::calling(&caller, &[(PATH, &between), (inner, &called)]).plan();
        assert_eq!(specs(&plan).next().unwrap().has_identity(), want, "`{outer}`, `{job}`");
    }
}

#[test]
fn a_called_job_inherits_its_callers_settings() {
    let mut run = Scenario::calling(CALLER, &[(PATH, CALLED)]);
    run.plan();
    run.apply_event("first success where=north");
    let plan = run.plan();
    let job = &plan.jobs[0];
    assert_eq!((&*job.name, &job.labels[..]), ("Deploy / build", &["north".to_owned()][..]));
    assert_eq!((job.priority, job.resources.cpu_milli), (5, 2_000));
    assert!(job.needed, "somebody waits for what the caller comes to");
    let spec = specs(&plan).next().unwrap();
    assert_eq!((&*spec.key, &*spec.file), ("build", PATH));
    assert_eq!(spec.contexts["inputs"], json!({"where": "north", "dry": true, "count": 2}));
    assert_eq!(spec.contexts["needs"], json!({}));
    assert_eq!(spec.env[0][0].0, "CALLED");
    assert_eq!(spec.cache_mode, Some(CacheMode::Read));
    let permissions = spec.permissions.clone().unwrap();
    assert_eq!(permissions, [("contents".to_owned(), "read".to_owned())].into());
    let run_secrets = [("DEPLOY_KEY", "k"), ("OTHER", "o"), ("GITHUB_TOKEN", "t")];
    let run_secrets = run_secrets.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let seen = spec.visible_secrets(&run_secrets.into()).unwrap();
    let wanted = [("GITHUB_TOKEN", "t"), ("KEY", "k")];
    assert!(seen.iter().map(|(n, v)| (&**n, &**v)).eq(wanted), "{seen:?}");

    run.apply_event("deploy/build success");
    let plan = run.plan();
    let spec = specs(&plan).next().unwrap();
    // A called job gets no more access than its caller, regardless of what it requests.
    assert_eq!(spec.cache_mode, Some(CacheMode::Read));
    assert_eq!(spec.permissions.as_ref().map(BTreeMap::len), Some(2));
}

#[test]
fn a_matrix_call_plans_the_workflow_once_per_leg() {
    let caller = |strategy: &str| {
        format!(
            "on: push
jobs:
  d:
    strategy: {{{strategy}matrix: {{where: [a, b, c]}}}}
    uses: ./p.yml
    with: {{where: '${{{{ matrix.where }}}}'}}
  last: {{needs: d, runs-on: x, steps: []}}
"
        )
    };
    let called = "on: {workflow_call: {inputs: {where: {type: string}}}}
jobs:
  one: {runs-on: x, steps: []}
  two: {runs-on: x, steps: []}
";
    let mut all = Scenario::calling(&caller(""), &[("p.yml", called)]);
    assert_eq!(keys(&all.plan()), "d:0/one d:0/two d:1/one d:1/two d:2/one d:2/two");
    assert_eq!(keys(&all.plan()), "");
    for leg in 0..3 {
        all.apply_event(&format!("d:{leg}/one success"));
        assert_eq!(keys(&all.plan()), "");
        all.apply_event(&format!("d:{leg}/two success"));
    }
    assert_eq!(keys(&all.plan()), "last; complete");

    let mut each = Scenario::calling(&caller("max-parallel: 1, "), &[("p.yml", called)]);
    assert_eq!(describe(&each.plan()), "run d (a) / one, run d (a) / two");
    each.apply_event("d:0/one success");
    assert_eq!(keys(&each.plan()), "");
    each.apply_event("d:0/two success");
    assert_eq!(keys(&each.plan()), "d:1/one d:1/two");
    each.apply_event("d:1/one failure");
    each.apply_event("d:1/two success");
    // `fail-fast` prevents the third leg from starting.
    assert_eq!(describe(&each.plan()), "skip last; complete");
}

#[test]
fn a_failed_leg_keeps_the_other_calls_from_going_further() {
    let called = "on: {workflow_call: {outputs: {by: {value: '${{ jobs.test.outputs.by }}'}}}}
jobs:
  test: {runs-on: x, steps: []}
  deploy: {needs: test, if: '!inputs.always_dry', runs-on: x, steps: []}
  clean: {needs: deploy, if: always(), runs-on: x, steps: []}
  undo: {needs: test, if: failure() || cancelled(), runs-on: x, steps: []}
";
    let scenario = |fails_fast: bool| {
        let caller = format!(
            "on: push
jobs:
  d: {{strategy: {{fail-fast: {fails_fast}, matrix: {{n: [a, b]}}}}, uses: ./p.yml}}
  last: {{needs: d, if: always(), name: 'by ${{{{ needs.d.outputs.by }}}}', runs-on: x, steps: []}}"
        );
        let mut run = Scenario::calling(&caller, &[("p.yml", called)]);
        run.plan();
        run.apply_event("d:1/test failure by=b");
        run.apply_event("d:0/test success by=a");
        run
    };
    let mut fast = scenario(true);
    let described = "stop d (a) / deploy, skip d (a) / undo, run d (a) / clean, \
                skip d (b) / deploy, run d (b) / undo, run d (b) / clean";
    assert_eq!(describe(&fast.plan()), described);

    let mut each = scenario(false);
    assert_eq!(keys(&each.plan()), "d:0/deploy d:0/undo d:1/deploy d:1/undo d:1/clean");
    each.apply_event("d:0/deploy success");
    each.plan();
    each.apply_event("d:0/clean success");
    each.apply_event("d:1/clean success");
    each.apply_event("d:1/undo success");
    assert_eq!(describe(&each.plan()), "run by a; complete");
}

#[test]
fn a_stopped_leg_starts_only_jobs_that_survive_cancellation() {
    for (condition, what) in [
        ("always() && !failure() && !cancelled()", "stop"),
        ("github.actor != 'always()'", "stop"),
        ("success() || failure()", "stop"),
        ("success() || cancelled()", "run"),
        ("always() && needs.a.result == 'success'", "run"),
    ] {
        let called = format!(
            "on: workflow_call
jobs: {{a: {{runs-on: x, steps: []}}, b: {{needs: a, if: \"{condition}\", runs-on: x, steps: []}}}}"
        );
        let caller = "on: push\njobs: {d: {strategy: {matrix: {n: [x, y]}}, uses: ./p.yml}}";
        let mut run = Scenario::calling(caller, &[("p.yml", &called)]);
        run.plan();
        run.apply_event("d:1/a failure");
        run.apply_event("d:0/a success");
        let described = describe(&run.plan());
        assert!(described.starts_with(&format!("{what} d (x) / b")), "{condition}: {described}");
    }
}

#[test]
fn a_call_with_an_invalid_output_fails_the_run() {
    let called =
        "on: {workflow_call: {outputs: {o: {value: '${{ fromJSON(jobs.a.outputs.o).x }}'}}}}
jobs: {a: {runs-on: x, steps: []}}";
    let caller = "on: push\njobs: {c: {uses: ./p.yml}, z: {needs: c, runs-on: x, steps: []}}";
    let mut run = Scenario::calling(caller, &[("p.yml", called)]);
    run.plan();
    run.apply_event("c/a success");
    let described = describe(&run.plan());
    assert!(
        described.starts_with("fail c (p.yml:1:") && described.ends_with("skip z; complete"),
        "{described}"
    );
    assert_eq!(describe(&run.plan()), "; complete");
}

#[test]
fn a_started_call_continues_in_a_cancelled_run() {
    let called = "on: workflow_call
jobs:
  one: {runs-on: x, steps: []}
  clean: {needs: one, if: always(), runs-on: x, steps: []}
";
    let caller = "on: push\njobs:\n  d: {uses: ./p.yml}\n  e: {needs: d, uses: ./p.yml}\n";
    let mut run = Scenario::calling(caller, &[("p.yml", called)]);
    assert_eq!(keys(&run.plan()), "d/one");
    run.apply_event("cancel");
    run.apply_event("d/one cancelled");
    assert_eq!(describe(&run.plan()), "run d / clean");
    run.apply_event("d/clean success");
    assert_eq!(describe(&run.plan()), "skip e; complete");
}

#[test]
fn the_keys_of_deep_calls_stay_short_and_unique() {
    let id = "a".repeat(99);
    let caller =
        format!("on: workflow_call\njobs: {{{id}: {{uses: ./1.yml}}, b: {{uses: ./1.yml}}}}");
    let middle = format!("on: workflow_call\njobs: {{{id}: {{uses: ./2.yml}}}}");
    let last = format!(
        "on: workflow_call\njobs: {{{id}: {{runs-on: x, steps: []}}, c: {{runs-on: x, steps: []}}}}"
    );
    let mut run = Scenario::calling(&caller, &[("1.yml", &middle), ("2.yml", &last)]);
    let plan = run.plan();
    let keys: BTreeSet<&str> = plan.jobs.iter().map(|job| job.key.as_str()).collect();
    assert_eq!(keys.len(), 4);
    assert!(keys.iter().all(|key| key.len() <= 200), "{keys:?}");
    assert!(keys.contains(format!("b/{id}/c").as_str()));
    assert!(run.plan().jobs.is_empty());
}

#[test]
fn a_calls_group_needs_a_lock_only_for_several_jobs() {
    let one = "on: workflow_call\njobs: {a: {runs-on: x, steps: []}}";
    let two = "on: workflow_call\njobs: {a: {runs-on: x, steps: []}, b: {runs-on: x, steps: []}}";
    let caller = "on: push\njobs:\n  d: {uses: ./p.yml, concurrency: 'to ${{ github.ref }}'}\n";
    let mut alone = Scenario::calling(caller, &[("p.yml", one)]);
    let group = alone.plan().jobs[0].concurrency.clone().unwrap();
    assert_eq!(group.name, "to refs/heads/main");
    let mut run = Scenario::calling(caller, &[("p.yml", two)]);
    assert_eq!(describe(&run.plan()), "lock d/");
    assert_eq!(describe(&run.plan()), "");
    run.apply_event("d/ success");
    assert_eq!(keys(&run.plan()), "d/a d/b; complete");
    let nothing = two.replace("steps: []", "if: false, steps: []");
    let described = describe(&Scenario::calling(caller, &[("p.yml", &nothing)]).plan());
    assert_eq!(described, "skip d / a, skip d / b; complete");
}

#[test]
fn fail_fast_stops_legs_waiting_for_a_lock_except_cleanup() {
    let called = "on: workflow_call\nconcurrency: g
jobs: {a: {runs-on: x, steps: []}, b: {if: always(), runs-on: x, steps: []}}";
    let caller = "on: push\njobs: {d: {strategy: {matrix: {n: [x, y]}}, uses: ./p.yml}}";
    let mut run = Scenario::calling(caller, &[("p.yml", called)]);
    assert!(run.plan().jobs.iter().all(|lock| lock.outlives_cancel));
    run.apply_event("d:0/ success");
    assert!(run.plan().jobs.iter().all(|job| job.needed));
    run.apply_event("d:0/a failure");
    run.apply_event("d:1/ success");
    assert_eq!(describe(&run.plan()), "stop d (y) / a, run d (y) / b; complete");
}

#[test]
fn a_call_that_does_not_get_its_group_or_loses_it_is_cancelled() {
    let called = "on: workflow_call
concurrency: own
jobs:
  a: {runs-on: x, steps: []}
  b: {needs: a, if: '!cancelled()', runs-on: x, steps: []}
  tidy: {needs: a, if: always(), runs-on: x, steps: []}";
    let caller = "on: push
jobs:
  d: {uses: ./p.yml, concurrency: callers}
  z: {needs: d, if: always(), name: '${{ needs.d.result }}', runs-on: x, steps: []}";
    let scenario = |second: &str| {
        let mut run = Scenario::calling(caller, &[("p.yml", called)]);
        assert_eq!(describe(&run.plan()), "lock d/");
        run.apply_event("d/ success");
        assert_eq!(describe(&run.plan()), "lock d//");
        run.apply_event(second);
        run
    };
    assert_eq!(describe(&scenario("d// cancelled").plan()), "run cancelled; complete");

    let mut run = scenario("d// success");
    assert!(!run.plan().jobs[0].outlives_cancel);
    run.apply_event("d/a success");
    run.ended.get_mut("d/").unwrap()[0].class = Some(steading_model::FailureClass::Cancelled);
    let plan = run.plan();
    assert_eq!(describe(&plan), "stop d / b, run d / tidy");
    assert!(plan.jobs[1].outlives_cancel);
    run.apply_event("d/tidy success");
    assert_eq!(describe(&run.plan()), "run cancelled; complete");
}

#[test]
fn a_local_run_excludes_jobs_with_unlisted_environments() {
    let text = "on: push
jobs:
  known: {runs-on: x, steps: [], environment: test}
  none: {runs-on: x, steps: [], environment: '${{ github.no }}'}
  other: {runs-on: x, steps: [], environment: {name: prod, url: 'http://${{ steps.a.outputs.b }}'}}
  after: {runs-on: x, steps: [], needs: other}
";
    let asks = Vec::from_iter(
        Scenario::new(text)
            .plan()
            .jobs
            .into_iter()
            .map(|it| it.deploys.map(|it| it.environment).zip(it.spot)),
    );
    let never = steading_model::Spot::Never;
    assert_eq!(asks, [Some(("test".into(), never)), None, Some(("prod".into(), never))]);
    let mut local = Scenario { is_local: true, ..Scenario::new(text) };
    let plan = local.plan();
    assert_eq!(
        describe(&plan),
        "run known, run none, leave out other (it deploys to `prod`; pass `--environment prod` to run it), leave out after (it depends on `other`, which was fully or partly excluded); complete"
    );
    let environments: Vec<_> = specs(&plan).map(|spec| spec.environment.clone()).collect();
    assert_eq!(environments[0].as_ref().unwrap().name, "test");
    assert_eq!(environments[1], None);

    // The result of an expression is never evaluated again.
    let given = "{\\\"name\\\":\\\"test\\\",\\\"url\\\":\\\"${{ secrets.a }}\\\"}";
    let text = format!(
        "on: push\njobs:\n  a:\n    runs-on: x\n    steps: []\n    environment: \"${{{{ fromJSON('{given}') }}}}\"\n"
    );
    let spec = specs(&first_plan(&text)).next().unwrap();
    let url = spec.environment.unwrap().url.unwrap().value;
    assert_eq!(url, "${{ '${{ secrets.a }}' }}");
    let plan = describe(&first_plan(&text.replace("name", "env")));
    assert!(plan.contains("a mapping without `name`"), "{plan}");
}

#[test]
fn images_are_named_by_the_variables_of_the_jobs_environment() {
    let images = "container: '${{ vars.image }}', services: {db: {image: '${{ vars.db }}'}}";
    let text =
        format!("on: push\njobs: {{a: {{runs-on: x, steps: [], environment: Test, {images}}}}}");
    let spec = specs(&first_plan(&text)).next().unwrap();
    assert_eq!(spec.container.unwrap().image, "its-own");
    assert!(format!("{:?}", spec.services).contains("of-all"));
}

#[test]
fn containers_may_come_from_expressions_or_be_empty() {
    let plan = first_plan(
        "on: push
jobs:
  a:
    runs-on: x
    strategy: {matrix: {on: [{image: 'docker://i', env: {A: '${{ 1 }}'}, ports: [1]}, '', j]}}
    container: ${{ matrix.on }}
    services:
      none: ${{ github.no }}
      db: {image: 'k:${{ matrix.on }}', env: {T: '${{ secrets.Tok }}'}, options: --x}
    steps: []
",
    );
    let specs: Vec<_> = specs(&plan).collect();
    let image = |at: usize| specs[at].container.as_ref().map(|own| own.image.as_str());
    assert_eq!([image(0), image(1), image(2)], [Some("i"), None, Some("j")]);
    let own = specs[0].container.as_ref().unwrap();
    assert_eq!((own.env[0].1.value.as_str(), own.ports[0].value.as_str()), ("1", "1"));
    let [(name, service)] = &specs[2].services[..] else { panic!("{specs:?}") };
    assert_eq!((name.as_str(), service.image.as_str()), ("db", "k:j"));
    assert_eq!(service.options.as_ref().unwrap().value, "--x");
    let named = specs[0].reads_secrets.as_ref().unwrap();
    assert!(named.contains("tok"), "{named:?}");
    let labels = plan.jobs.iter().map(|job| job.labels.contains(&CONTAINERS_LABEL.to_owned()));
    assert_eq!(labels.collect::<Vec<_>>(), [true; 3]);
}

#[test]
fn names_lists_and_members_may_come_from_expressions() {
    let plan = first_plan(
        "on: push
jobs:
  a:
    runs-on: x
    strategy:
      matrix:
        ${{ insert }}: ${{ fromJSON('{\"os\":[\"p\",\"q\"]}') }}
        ${{ format('{0}', 'v') }}: [1, \"${{ fromJSON('[2,3]') }}\"]
    steps: []
  b:
    runs-on: x
    strategy: ${{ fromJSON('{\"fail-fast\":false,\"matrix\":{\"n\":[1,2]}}') }}
    defaults: {run: \"${{ fromJSON('{}') }}\"}
    env: {A: a, '${{ insert }}': {B: b}}
    steps: [{run: x, env: \"${{ fromJSON('{}') }}\"}]
  c:
    runs-on: x
    strategy: ${{ fromJSON('{}') }}
    steps: []
",
    );
    assert_eq!(
        describe(&plan),
        "run a (p, 1), run a (p, 2), run a (p, 3), run a (q, 1), run a (q, 2), run a (q, 3), run b (1), run b (2), run c; complete"
    );
    let spec = specs(&plan).find(|spec| spec.key == "b").unwrap();
    let env: Vec<&str> = spec.env.iter().flatten().map(|(name, _)| name.as_str()).collect();
    assert_eq!(env, ["G", "A", "B"]);
    assert_eq!(spec.steps[0].env[0].0, "${{ insert }}");
}

proptest! {
    /// After random edits, a caller and its called workflow are either rejected or planned to
    /// completion.
    #[test]
    fn no_damaged_pipeline_makes_the_planner_panic_or_wait(
        cuts in prop::collection::vec(
            (any::<bool>(), 0..700_usize, 0..12_usize, "[a-z:{}\\[\\]$'*!|> \n]{0,3}"), 0..4,
        ),
    ) {
        let (mut caller, mut called) = (CALLER.to_owned(), CALLED.to_owned());
        for (in_caller, at, length, instead) in cuts {
            let text = if in_caller { &mut caller } else { &mut called };
            let from = at.min(text.len());
            text.replace_range(from..(from + length).min(text.len()), &instead);
        }
        let files = [(PATH.to_owned(), called)].into();
        let parsed = parse_with("ci.yml", caller.as_bytes(), None, &files);
        let Ok(parsed) = parsed else { return Ok(()) };
        let mut run = Scenario { pipeline: parsed.pipeline, ..Scenario::new(CALLED) };
        for _ in 0..10 {
            let plan = run.plan();
            for job in plan.jobs.iter().filter(|job| matches!(job.verdict, Verdict::Run(_))) {
                run.apply_event(&format!("{} success where=north", job.key));
            }
            if plan.complete {
                return Ok(());
            }
        }
        prop_assert!(false, "it is never complete:\n{caller}");
    }
}

/// Lists the keys of the planned jobs.
fn keys(plan: &Plan) -> String {
    let keys: Vec<&str> = plan.jobs.iter().map(|job| job.key.as_str()).collect();
    format!("{}{}", keys.join(" "), if plan.complete { "; complete" } else { "" })
        .trim_start_matches("; complete")
        .to_owned()
}

#[test]
fn a_job_sees_the_failure_of_a_call_behind_another_call_and_a_job() {
    let text = "on: push
jobs:
  first: {uses: ./c.yml}
  second: {needs: first, uses: ./c.yml}
  report: {runs-on: x, needs: second, if: always(), steps: []}
  deploy: {runs-on: x, needs: report, steps: []}";
    let called = "on: workflow_call\njobs: {it: {runs-on: x, steps: []}}";
    let mut scenario = Scenario::calling(text, &[("c.yml", called)]);
    for end in ["first/it success", "second/it failure", "report success"] {
        scenario.plan();
        scenario.apply_event(end);
    }
    assert_eq!(describe(&scenario.plan()), "skip deploy; complete");
}
