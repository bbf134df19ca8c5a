//! Runs table-driven tests of cached steps, with one job per case, and compares the output with
//! uncached runs.

use serde_json::{Map, Value, json};

use super::{is_not_cached, run_with};
use crate::support::{CommandOutput, TestDir};

/// A job with a cached step. The job runs twice with `V=1`, and then once with `V=2`.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) name: &'static str,
    /// The script that runs before the cached step. Only this script receives the variable `V`.
    pub(super) setup: &'static str,
    pub(super) step: &'static str,
    /// The step's `cache` setting, as JSON.
    pub(super) cache: &'static str,
    /// The script after the cached step, which prints that step's effects.
    pub(super) check: &'static str,
    pub(super) expect: Expect,
}

#[derive(Clone, Copy)]
pub(super) enum Expect {
    /// The second and third runs are hits.
    Hit,
    /// The second run is a hit. The third is a miss whose reason contains this text.
    Miss(&'static str),
    /// The step executes in every run, and the reason contains this text.
    NotCached(&'static str),
}

/// The default values of a case.
pub(super) const CASE: Case = Case {
    name: "",
    setup: "true",
    step: "",
    cache: "true",
    check: "cat out",
    expect: Expect::Hit,
};

/// Asserts that each job prints the same lines with and without the cache, and meets its
/// expectation.
pub(super) fn check(cases: &[Case]) {
    let (plain, cached) = (project(cases, false), project(cases, true));
    let run = |place, version| run_with(place, &["--var", &format!("V={version}")]);
    let uncached = [1, 2].map(|version| run(&plain, version).assert_exit(0));
    let mut failures = Vec::new();
    for (index, version) in [1, 1, 2].into_iter().enumerate() {
        let output = run(&cached, version);
        for case in cases {
            let log = job_log(&output, case.name);
            let wanted = printed(&job_log(&uncached[version - 1], case.name));
            assert!(!wanted.is_empty(), "`{}` prints nothing", case.name);
            if printed(&log) != wanted {
                failures.push(format!("run {index} differs from the uncached {wanted:?}:\n{log}"));
            } else if !case.expect.is_met(index, &log) {
                failures.push(format!("run {index} is not cached as expected:\n{log}"));
            }
        }
        assert!(output.code == Some(0) || !failures.is_empty(), "{output}");
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Expect {
    fn is_met(self, run: usize, log: &str) -> bool {
        let is_hit = log.lines().any(|it| it.contains(" subject … ") && it.ends_with("(cached)"));
        let mut misses = log.lines().filter_map(|line| line.split_once("cache miss: "));
        match (self, run) {
            (Self::NotCached(word), _) => !is_hit && is_not_cached(log, word),
            (_, 0) => !is_hit && !is_not_cached(log, ""),
            (Self::Miss(text), 2) => !is_hit && misses.any(|(_, reason)| reason.contains(text)),
            _ => is_hit,
        }
    }
}

fn project(cases: &[Case], is_cached: bool) -> TestDir {
    let job = |case: &Case| {
        // Put the case's name in a shell comment, so that identical scripts do not share results.
        let mut step = json!({"name": "subject", "run": format!("# {}\n{}", case.name, case.step)});
        if is_cached {
            step["x-steading"] = json!({"cache": case.cache.parse::<Value>().unwrap()});
        }
        // `V` comes from a file, so that the setup step's definition is the same in every run.
        let version = json!({"name": "version", "run": "echo ${{ vars.V }} > $RUNNER_TEMP/V"});
        let setup = format!("V=$(cat $RUNNER_TEMP/V)\n{}", case.setup);
        let steps = [
            version,
            json!({"name": "setup", "run": setup}),
            step,
            json!({"name": "check", "run": case.check}),
        ];
        (case.name.to_owned(), json!({"runs-on": "host", "timeout-minutes": 2, "steps": steps}))
    };
    let place = TestDir::empty();
    place.write("src/a.c", "");
    let jobs = Map::from_iter(cases.iter().map(job));
    place.write("ci.yml", format!("{:#}", json!({"on": "push", "jobs": jobs})));
    place
}

/// Returns the lines of `output` that belong to one job.
fn job_log(output: &CommandOutput, job: &str) -> String {
    let lines = output.out.lines().filter(|line| line.starts_with(&format!("{job} ")));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the lines that a job's scripts printed.
fn printed(log: &str) -> Vec<String> {
    let lines = log.lines().filter_map(|line| line.split_once(' ')?.1.strip_prefix("| "));
    let is_agents = |line: &str| line.starts_with("[steading]") || line.starts_with("Terminate ");
    lines.filter(|line| !is_agents(line)).map(str::to_owned).collect()
}
