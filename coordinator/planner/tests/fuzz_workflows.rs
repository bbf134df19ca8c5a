//! Fuzzes the parser and planner with randomly damaged workflows, which must never cause a panic or
//! excessive use of time or memory.
//!
//! By default, the test runs a few thousand fixed seeds. `STEADING_FUZZ_S` keeps it running with
//! further seeds for that many seconds, and `STEADING_FUZZ_FROM` sets the first seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::json;
use steading_model::Conclusion;
use steading_planner::{
    ExecutionSite, LocalMachine, RunInfo, Submission, Verdict, dependencies, plan, run_group,
};
use steading_workflow::job::EndedJob;
use steading_workflow::{CalledWorkflows, StoredSpec, parse_with};

/// The number of files in the default run.
const FILES: u64 = 3_000;

/// Time limit per file. It applies only with `STEADING_FUZZ_S`, so that the default run does not
/// depend on the machine's speed.
const FILE_S_MAX: u64 = 20;

/// Maximum number of planning rounds per file.
const PLANS_MAX: usize = 6;

const PATH: &str = ".github/workflows/called.yml";

const SEEDS: [&str; 3] = [
    "on:
  push: {branches: [main, 'releases/**', '!x'], paths-ignore: ['docs/**']}
  workflow_dispatch:
    inputs: {level: {type: choice, options: [a, b], default: a}, dry: {type: boolean}}
  schedule: [{cron: '5 4 * * 1-5'}]
name: All
run-name: by ${{ github.actor }}
env: {A: '1', B: \"${{ github.ref }}\"}
defaults: {run: {shell: bash, working-directory: sub}}
concurrency: {group: \"x-${{ github.ref }}\", cancel-in-progress: true}
permissions: {contents: read}
x-steading: {priority: 3}
jobs:
  first:
    runs-on: [self-hosted, linux]
    timeout-minutes: 5
    outputs: {matrix: '${{ steps.s.outputs.m }}'}
    steps:
      - &checkout {uses: actions/checkout@v4, with: {fetch-depth: 0}}
      - {id: s, run: 'echo m={} >> $GITHUB_OUTPUT', env: {T: '${{ secrets.TOKEN }}'}}
  second:
    needs: first
    if: needs.first.result == 'success' && !cancelled()
    runs-on: ${{ matrix.os || 'ubuntu-latest' }}
    name: on ${{ matrix.os }}
    continue-on-error: ${{ matrix.odd == true }}
    strategy:
      fail-fast: false
      max-parallel: 2
      matrix:
        os: [ubuntu-latest, macos-latest]
        n: [1, 2.5, '3', null, true]
        exclude: [{os: macos-latest, n: 1}]
        include: [{n: 2.5, odd: true}, {os: own, n: [1, {a: b}]}]
    steps:
      - *checkout
      - {run: make, if: always(), continue-on-error: true, x-steading: {cache: true}}
",
    "on: [push, pull_request]
jobs:
  a:
    runs-on: x
    strategy: {matrix: '${{ fromJSON(needs.b.outputs.o) }}'}
    needs: [b]
    steps: [{run: a}]
  b: {runs-on: x, outputs: {o: '{}'}, steps: []}
  c:
    needs: b
    uses: ./.github/workflows/called.yml
    strategy: {matrix: {n: [1, 2, 3]}}
    with: {where: '${{ matrix.n }}', count: 2}
    secrets: inherit
  d: {needs: [a, c], if: failure(), runs-on: x, environment: {name: Prod}, concurrency: d, steps: []}
",
    "on:
  workflow_call:
    inputs: {where: {type: string, required: true}, count: {type: number, default: 1}}
    outputs: {o: {value: '${{ jobs.one.outputs.o }}'}}
jobs:
  one: {runs-on: '${{ inputs.where }}', outputs: {o: x}, steps: [{run: 'x ${{ inputs.count }}'}]}
  two: {needs: one, if: 'inputs.count > 1', runs-on: x, steps: []}
",
];

/// Unusual values that replace parts of a file.
const ODD_VALUES: [&str; 40] = [
    "",
    "~",
    "null",
    "-1",
    "0",
    "1e999",
    "99999999999999999999",
    "0x7fffffffffffffff",
    ".nan",
    "true",
    "[]",
    "{}",
    "[[]]",
    "{'': ''}",
    "''",
    "\"\\0\"",
    "\"\\ud800\"",
    "é\u{301}🚜",
    "&a [*a]",
    "*checkout",
    "!!binary x",
    "? x",
    "- - - -",
    "|+2\n",
    "${{",
    "}}",
    "${{ }}",
    "${{ github }}",
    "${{ matrix }}",
    "${{ fromJSON('[1,2,3]') }}",
    "${{ fromJSON('{\"a\":[1,2]}') }}",
    "${{ format('{0}{0}', toJSON(github)) }}",
    "${{ github.run_id }}",
    "${{ insert }}",
    "${{ needs.*.outputs.* }}",
    "!cancelled()",
    "always()",
    "${{ join(matrix.*, '/') }}",
    "${{ 1 == 1 && 'a' || hashFiles('**') }}",
    "${{ case(true, 1, 2) }}",
];

#[test]
#[allow(clippy::disallowed_methods, reason = "only the long run depends on the time")]
fn damaged_files_are_refused_or_planned_to_their_end() {
    let more = Duration::from_secs(setting("STEADING_FUZZ_S"));
    let first = setting("STEADING_FUZZ_FROM");
    let (began, mut slowest, mut planned) = (Instant::now(), (Duration::ZERO, 0), 0);
    let mut seed = first;
    while seed < first + FILES || began.elapsed() < more {
        let file_began = Instant::now();
        planned += u64::from(fuzz_one(&mut SeededRng(seed)));
        slowest = slowest.max((file_began.elapsed(), seed));
        if !more.is_zero() {
            let took = file_began.elapsed().as_secs();
            assert!(took < FILE_S_MAX, "file {seed} takes {took} s");
        }
        seed += 1;
    }
    println!(
        "{} files, {planned} of them planned; the slowest, {}, took {:?}",
        seed - first,
        slowest.1,
        slowest.0
    );
    assert!(planned > FILES / 100, "nearly all are refused: the damage is too great");
}

/// Parses and plans one damaged workflow. Returns false if the parser rejected it.
fn fuzz_one(rng: &mut SeededRng) -> bool {
    let seed = rng.below(2);
    let [file, called] = [SEEDS[seed], SEEDS[2]].map(|text| damaged(text, rng));
    let called: CalledWorkflows = [(PATH.to_owned(), called)].into();
    let Ok(parsed) = parse_with("ci.yml", file.as_bytes(), None, &called) else { return false };
    let pipeline = parsed.pipeline;
    let github = json!({"ref": "refs/heads/main", "event": {"list": [1, "2", null]}});
    let environments = ["prod".to_owned()];
    let alone = LocalMachine { environments: environments.to_vec(), ..LocalMachine::default() };
    let (mut ended, mut created) = (BTreeMap::new(), BTreeSet::new());
    for round in 0..PLANS_MAX {
        let submission = Submission {
            pipeline: &pipeline,
            source: "",
            git: "",
            github: &github,
            inputs: &json!({"level": "a", "dry": false}),
            vars: &json!({"V": "v"}),
            environment_vars: &Default::default(),
            env: &[],
            run: (round > 0).then_some(RunInfo::new("7", 1)),
            jobs: created.len(),
            cancelled: rng.below(9) == 0,
            selection: &Default::default(),
            site: match rng.below(3) {
                0 => ExecutionSite::CheckOnly,
                1 => ExecutionSite::Farm,
                _ => ExecutionSite::LocalMachine(&alone),
            },
        };
        let _ = run_group(&submission);
        let Ok(plan) = plan(&submission, &ended, &created) else { return true };
        for job in plan.jobs.iter().filter(|_| !plan.needs_run_identity) {
            created.insert(job.key.clone());
            let conclusion = match &job.verdict {
                Verdict::Run(spec) => {
                    let mut stored = StoredSpec::read(spec).expect("a spec is JSON");
                    for (place, digest) in stored.parts().expect("parts have digests") {
                        stored.fill(&place, &plan.parts[&digest]).expect("a part has a place");
                    }
                    stored.spec().expect("a spec is read as it was written");
                    [Conclusion::Success, Conclusion::Failure, Conclusion::Cancelled][rng.below(3)]
                }
                Verdict::Skip(_) | Verdict::Exclude(_) => Conclusion::Skipped,
                Verdict::Lock => Conclusion::Success,
                Verdict::Stop(_) => Conclusion::Cancelled,
                Verdict::Fail(_) => Conclusion::Failure,
            };
            let output = ["", "{\"n\":[1,2]}", "{\"include\":[{\"a\":1}]}", "[]"][rng.below(4)];
            let outputs = [("o".to_owned(), output.to_owned())].into();
            let continue_on_error = job.continue_on_error;
            let end =
                EndedJob { leg: job.leg, conclusion, class: None, continue_on_error, outputs };
            ended.entry(job.key.clone()).or_insert_with(Vec::new).push(end);
        }
        if plan.complete {
            break;
        }
    }
    dependencies(&pipeline, created.iter().map(String::as_str));
    true
}

/// Randomly deletes, duplicates, copies or replaces a few words or lines.
fn damaged(text: &str, rng: &mut SeededRng) -> String {
    let mut text = text.to_owned();
    for _ in 0..rng.below(5) {
        let ends: Vec<usize> = match rng.below(3) {
            0 => text.match_indices('\n').map(|(at, _)| at).collect(),
            _ => text.match_indices([' ', '\n', ',', ':', '}', ']']).map(|(at, _)| at).collect(),
        };
        if ends.len() < 3 {
            break;
        }
        let at = rng.below(ends.len() - 1);
        let (from, to) = (ends[at] + 1, ends[at + 1]);
        let part = text.get(from..to).unwrap_or_default().to_owned();
        let elsewhere = ends[rng.below(ends.len())];
        match rng.below(5) {
            0 => text.replace_range(from..to, ""),
            1 => text.insert_str(to, &format!(" {part}")),
            2 => text.insert_str(elsewhere, &part),
            _ => text.replace_range(from..to, ODD_VALUES[rng.below(ODD_VALUES.len())]),
        }
    }
    text
}

/// A seeded random number generator that gives the same sequence on every platform.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % end as u64).expect("below a size")
    }
}

#[allow(clippy::disallowed_methods, reason = "the long run is asked for by the environment")]
fn setting(name: &str) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or_default()
}
