//! Scenario tests for the step cache. A workflow runs before and after a change, and each result is
//! compared with an uncached run.

use super::{Machine, RunResult};

/// The expected cache behaviour of the second run. Its output must always match an uncached run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// The change may invalidate the cache. A third run, with no further change, must be fully
    /// cached.
    MayMiss,
    /// The steps may or may not be cached.
    Unspecified,
    /// The change is irrelevant, so every cacheable step must be a hit.
    Hit,
    /// The steps must not be cached, so there must be no hits.
    NeverCached,
}

/// A step cache scenario, run by [`Machine::run_scenario`].
#[derive(Clone, Copy, Debug)]
pub struct CacheScenario<'a> {
    /// Script that prepares the system and the `src` directory for the first run.
    pub before: &'a str,
    /// The job's steps after the checkout, as YAML. Each `x-steading` key must be on its own line.
    pub steps: &'a str,
    /// Script that runs between the first and second runs.
    pub between: &'a str,
    pub then: Then,
}

impl Machine {
    /// Runs the scenario's workflow before and after its `between` script. Asserts that each run's
    /// output and exit code are the same as in an uncached run.
    pub fn run_scenario(&self, scenario: &CacheScenario<'_>) {
        self.sh("echo x > src/in.txt");
        self.sh(scenario.before);
        self.compare("the first run", scenario);
        self.sh(scenario.between);
        let second = self.compare("the second run", scenario);
        match scenario.then {
            Then::MayMiss => {
                let third = self.compare("the third run, after no change", scenario);
                assert!(third.executed == 0 && third.hit > 0, "no hit: {}", third.log);
            }
            Then::Hit => {
                assert!(second.executed == 0 && second.hit > 0, "no hit: {}", second.log);
            }
            Then::Unspecified => (),
            Then::NeverCached => assert_eq!(second.hit, 0, "unexpected hit: {}", second.log),
        }
    }

    fn compare(&self, when: &str, scenario: &CacheScenario<'_>) -> RunResult {
        let pipeline = pipeline(scenario.steps);
        let cached = self.run("cached", &pipeline);
        let plain = self.run("plain", &without_cache(&pipeline));
        assert!(!plain.step_output.is_empty(), "{when} prints nothing: {}", plain.log);
        assert_eq!(
            (cached.code, &cached.step_output),
            (plain.code, &plain.step_output),
            "{when} (left) differs from an uncached run (right)\n{}\n{}",
            cached.log,
            plain.log
        );
        cached
    }
}

/// Returns two steps: a cached step that runs `script` to write `out.txt`, and a step that prints
/// that file.
pub fn cached(script: &str) -> String {
    let script = script.trim_matches('\n').replace('\n', "\n    ");
    format!(
        "- run: |
    {script}
  x-steading: {{cache: {{inputs: [in.txt], outputs: [out.txt]}}}}
- run: sed 's/^/= /' out.txt"
    )
}

/// Builds a workflow with one job that runs a checkout followed by `steps`.
pub fn pipeline(steps: &str) -> String {
    let steps = steps.trim_matches('\n').replace('\n', "\n      ");
    format!(
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      {steps}
"
    )
}

/// Returns the workflow with its `x-steading` lines removed, which disables caching.
pub fn without_cache(pipeline: &str) -> String {
    let lines = pipeline.lines().filter(|line| !line.trim_start().starts_with("x-steading:"));
    lines.map(|line| format!("{line}\n")).collect()
}
