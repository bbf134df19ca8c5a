//! Reports the failing, slow and flaky tests in a ref's recent runs.
//!
//! A test is identified by its workflow, job key, suite and name, so it may move between the jobs
//! of a matrix. Matrix jobs of a calling workflow count as matrix jobs of the called job.
//!
//! A test fails in a run if it fails in any matrix job. A test that always fails on one platform is
//! therefore broken, not flaky. If the job for that platform left no report, the test's passes in
//! that run are ignored.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use steading_core::{Job, Project, Run, State};
use steading_model::{Conclusion, Digest, RunId, Trust};
use steading_planner::without_leg_numbers;
use steading_proto::v1;
use steading_workflow::job::TestCase;
use tonic::Status;

use super::{EndedAttempt, Insights, full_ref, runs_of};
use crate::forge::events::represents_its_ref;
use crate::runs::intake::documents::unless_gone;

/// Maximum number of runs with tests in a history. The next constants limit the bytes of their test
/// lists, and the runs and results that are examined.
const HISTORY_MAX: usize = 30;
const BYTES_MAX: u64 = 32 << 20;
const RUNS_MAX: usize = 2_000;
const RESULTS_MAX: usize = 20_000;
const LISTED_MAX: usize = 50;
/// How long a run's test report is cached, in milliseconds.
const REPORT_TTL_MS: u64 = 20_000;
/// Number of runs whose test durations `steading/split` uses.
const RECORDED_RUNS: usize = 3;
const RECORDED_BYTES_MAX: u64 = 32 << 20;

/// A run that reported tests.
struct TestedRun<'a> {
    run: &'a Run,
    source: Option<Digest>,
    attempts: Vec<(EndedAttempt<'a>, Arc<[TestCase]>)>,
    /// The names of the run's jobs that did not succeed and have no test report.
    unreported_jobs: BTreeSet<&'a str>,
}

/// One test's outcome in one run.
#[derive(Clone, Copy)]
struct TestOutcome<'a> {
    of: &'a TestedRun<'a>,
    failed: bool,
    rerun: bool,
    us: u64,
    failure: Option<(&'a EndedAttempt<'a>, &'a TestCase)>,
}

impl Insights {
    pub(crate) fn tests_of_run(&self, state: &State, run: &Run) -> Result<v1::TestReport, Status> {
        // Cache the report, because the run's page refreshes every few seconds. Entries expire
        // because earlier runs may still finish and change the history.
        let key = (run.id, run.version, steading_base::now_ms() / REPORT_TTL_MS);
        if let Some(known) = self.reports.get(&key) {
            return Ok(known);
        }
        let (it, facts) = (&run.definition, self.facts(run)?);
        let git_ref = facts.git_ref.clone();
        let is_alike = |other: &&Run| {
            other.definition.file == it.file
                && (other.id == run.id || facts.part.is_empty() && represents_its_ref(state, other))
        };
        let mut history = self.history(
            state,
            runs_of(state, it.request.project.as_str(), run.id.counter() + 1).filter(is_alike),
            (&git_ref, Some(run.id)),
        )?;
        if history.first().is_some_and(|it| it.run.id != run.id) {
            history.clear();
        }
        let report = report(&history, git_ref);
        self.reports.insert(key, report.clone(), 1);
        Ok(report)
    }

    pub(crate) fn tests_of_ref(
        &self,
        state: &State,
        project: &Project,
        name: &str,
    ) -> Result<v1::TestReport, Status> {
        // Skip unfinished and cancelled runs, which may cover only part of the test suite.
        let is_whole =
            |run: &&Run| run.has_ended() && run.cancel.is_none() && represents_its_ref(state, run);
        let runs = || runs_of(state, project.name.as_str(), u64::MAX).filter(is_whole);
        let mut refs = vec![full_ref(name)];
        if name.is_empty() {
            refs = project
                .trusted_refs
                .iter()
                .filter(|it| !it.contains('*'))
                .take(2)
                .cloned()
                .collect();
            refs.extend(
                runs().next().map(|run| self.facts(run)).transpose()?.map(|it| it.git_ref.clone()),
            );
        }
        for git_ref in &refs {
            let history = self.history(state, runs(), (git_ref, None))?;
            if !history.is_empty() {
                return Ok(report(&history, git_ref.clone()));
            }
        }
        Ok(report(&[], refs.into_iter().next().unwrap_or_default()))
    }

    /// Returns the digests of this job's test lists from the workflow's most recent runs that have
    /// any.
    pub(crate) fn recorded_tests(&self, state: &State, job: &Job) -> Result<Vec<String>, Status> {
        // Untrusted runs get nothing, because the lists contain failure messages from runs with
        // secrets.
        let Some(own) =
            state.run(job.run).map(|it| &it.definition).filter(|it| it.trust() != Trust::Foreign)
        else {
            return Ok(Vec::new());
        };
        let is_alike = |it: &&Run| {
            it.id != job.run
                && it.definition.file == own.file
                && it.definition.trust() != Trust::Foreign
                && it.cancel.is_none()
        };
        let (key, mut found, mut runs, mut bytes) =
            (without_leg_numbers(&job.definition.key), Vec::new(), 0, 0_u64);
        for run in runs_of(state, own.request.project.as_str(), u64::MAX)
            .filter(|it| it.has_ended())
            .filter(is_alike)
            .take(HISTORY_MAX)
        {
            let (ended, before) = (
                self.ended_attempts(state, run, |it| {
                    without_leg_numbers(&it.definition.key) == key
                })?,
                found.len(),
            );
            for digest in ended.iter().filter(|it| it.is_last()).filter_map(list_of) {
                bytes = bytes.saturating_add(digest.size);
                found.extend((bytes <= RECORDED_BYTES_MAX).then(|| digest.to_string()));
            }
            runs += usize::from(found.len() > before);
            if runs == RECORDED_RUNS {
                break;
            }
        }
        Ok(found)
    }

    /// Loads the runs of `git_ref` that reported tests, newest first.
    ///
    /// A partial run may omit the job in which a test fails, so it is included only if it is the
    /// `asked` run.
    fn history<'a>(
        &self,
        state: &'a State,
        runs: impl Iterator<Item = &'a Run>,
        (git_ref, asked): (&str, Option<RunId>),
    ) -> Result<Vec<TestedRun<'a>>, Status> {
        let (mut history, mut results, mut bytes) = (Vec::new(), 0, 0_u64);
        for run in runs.take(RUNS_MAX) {
            if history.len() == HISTORY_MAX || results >= RESULTS_MAX || bytes > BYTES_MAX {
                break;
            }
            let facts = self.facts(run)?;
            if facts.git_ref != git_ref || !facts.part.is_empty() && asked != Some(run.id) {
                continue;
            }
            let (space, mut attempts) = (run.definition.space(), Vec::new());
            let documents = self.documents.of(space);
            // If not all test lists fit, load the lists with failures first.
            let mut ended = self.ended_attempts(state, run, |_| true)?;
            if ended.iter().filter_map(list_of).map(|it| it.size).fold(bytes, u64::saturating_add)
                > BYTES_MAX
            {
                if !history.is_empty() {
                    break;
                }
                ended.sort_by_key(|it| {
                    it.summary.result.tests.as_ref().is_none_or(|it| it.failed == 0)
                });
            }
            for it in ended {
                results += 1;
                let Some(digest) = list_of(&it) else { continue };
                bytes = bytes.saturating_add(digest.size);
                if bytes > BYTES_MAX {
                    break;
                }
                let list = match self.cases.get(&(space, digest)) {
                    Some(list) => list,
                    None => {
                        let bytes =
                            unless_gone(documents.read("test list", &digest))?.unwrap_or_default();
                        let list: Arc<[TestCase]> =
                            serde_json::from_slice::<Vec<_>>(&bytes).unwrap_or_default().into();
                        self.cases.insert(
                            (space, digest),
                            Arc::clone(&list),
                            bytes.len() + size_of_val(&*list),
                        );
                        list
                    }
                };
                attempts.push((it, list));
            }
            if !attempts.is_empty() {
                let source = unless_gone(documents.submission_blobs(&run.definition.submission))?
                    .map(|it| it.source);
                let reported = BTreeSet::from_iter(attempts.iter().map(|it| it.0.job.id));
                let silent = state
                    .jobs_of(run.id)
                    .filter(|it| !ended_as(it, Conclusion::Success) && !reported.contains(&it.id));
                let silent = silent.map(|it| it.definition.name.as_str()).collect();
                history.push(TestedRun { run, source, attempts, unreported_jobs: silent });
            }
        }
        Ok(history)
    }
}

fn list_of(it: &EndedAttempt<'_>) -> Option<Digest> {
    it.summary.result.tests.as_ref()?.cases.parse().ok()
}

fn ended_as(job: &Job, conclusion: Conclusion) -> bool {
    job.outcome().is_some_and(|it| it.conclusion == conclusion)
}

fn report(history: &[TestedRun<'_>], git_ref: String) -> v1::TestReport {
    let (mut tests, mut newest) = (HashMap::<_, Vec<TestOutcome<'_>>>::new(), BTreeMap::new());
    for of in history.iter().rev() {
        newest.insert(&of.run.definition.file, of.run.id);
        // For each job, use the test's outcome in the last attempt that ran the test.
        let mut legs = HashMap::<_, TestOutcome<'_>>::new();
        for (it, case) in
            of.attempts.iter().flat_map(|(it, cases)| cases.iter().map(move |case| (it, case)))
        {
            let key = (it.job.id, (&case.suite, &case.file), &case.name);
            let before = legs.get(&key).and_then(|it| it.failure);
            let failure = (case.failed || case.rerun).then_some((it, case)).or(before);
            legs.insert(
                key,
                TestOutcome {
                    of,
                    failed: case.failed,
                    rerun: !case.failed && failure.is_some(),
                    us: case.us,
                    failure,
                },
            );
        }
        // Drop a failure if a later attempt of the job passed or was skipped without reporting that
        // test. The failed entry was then not a real test but, for example, a test file that could
        // not be loaded.
        legs.retain(|_, it| {
            let has_passed =
                |job| ended_as(job, Conclusion::Success) || ended_as(job, Conclusion::Skipped);
            !it.failed || it.failure.is_none_or(|(it, _)| it.is_last() || !has_passed(it.job))
        });
        let jobs = of.attempts.iter().map(|(it, _)| {
            (it.job.id, Arc::<str>::from(without_leg_numbers(&it.job.definition.key)))
        });
        let jobs = BTreeMap::from_iter(jobs);
        for ((job, suite, name), seen) in legs {
            let job = Arc::clone(&jobs[&job]);
            let all = tests.entry((&of.run.definition.file, job, suite, name)).or_default();
            match all.last_mut().filter(|it| it.of.run.id == of.run.id) {
                Some(known) => {
                    let worse = std::cmp::max_by_key(*known, seen, |it| {
                        (it.failed, it.rerun, it.failure.map(|it| Reverse(it.0.job.id)))
                    });
                    *known = TestOutcome { us: known.us.max(seen.us), ..worse };
                }
                None => all.push(seen),
            }
        }
    }
    tests.retain(|(file, ..), all| all.last().is_some_and(|it| it.of.run.id == newest[file]));
    let mut tests: Vec<v1::Test> = tests
        .into_iter()
        .map(|((_, job, suite, name), all)| test((&job, suite.0, name), &all))
        .collect();
    tests.sort_by(|one, other| {
        (other.us, &one.suite, &one.name, &one.job).cmp(&(
            one.us,
            &other.suite,
            &other.name,
            &other.job,
        ))
    });
    let failed = Vec::from_iter(tests.iter().filter(|it| it.since_run_id > 0));
    let mut flaky = Vec::from_iter(tests.iter().filter(|it| !it.flaky.is_empty()));
    flaky.sort_by_key(|it| Reverse(it.history.matches(['F', 'R']).count()));
    let listed = |all: &[&v1::Test]| all.iter().take(LISTED_MAX).map(|it| (*it).clone()).collect();
    v1::TestReport {
        r#ref: git_ref,
        runs: history.len() as u32,
        last_run_id: history.iter().map(|it| it.run.id.counter()).max().unwrap_or_default(),
        passed: (tests.len() - failed.len()) as u32,
        failures: failed.len() as u32,
        failed: listed(&failed),
        flaky: listed(&flaky),
        slowest: tests.iter().take(LISTED_MAX).cloned().collect(),
    }
}

/// Summarizes one test's outcomes, given oldest first.
fn test((job, suite, name): (&str, &str, &str), all: &[TestOutcome<'_>]) -> v1::Test {
    let letters = |all: &[TestOutcome<'_>]| {
        String::from_iter(all.iter().map(|it| match (it.failed, it.rerun) {
            (true, _) => 'F',
            (false, true) => 'R',
            (false, false) => '.',
        }))
    };
    let failures = all.iter().filter_map(|it| it.failure);
    let failed_in = BTreeSet::from_iter(failures.map(|it| it.0.job.definition.name.as_str()));
    let counts = |it: &TestOutcome<'_>| {
        it.failure.is_some() || it.of.unreported_jobs.is_disjoint(&failed_in)
    };
    let sure = Vec::from_iter(all.iter().copied().filter(counts));
    let failed_on =
        BTreeSet::from_iter(all.iter().filter(|it| it.failed).filter_map(|it| it.of.source));
    let mixed_on_same_source = sure
        .iter()
        .any(|it| !it.failed && it.of.source.is_some_and(|source| failed_on.contains(&source)));
    let fails = all.last().is_some_and(|it| it.failed);
    let mut times = Vec::from_iter(all.iter().map(|it| it.us));
    times.sort_unstable();
    let failure = all.iter().rev().find_map(|it| it.failure);
    v1::Test {
        suite: suite.to_owned(),
        name: name.to_owned(),
        job: job.to_owned(),
        us: times[times.len() / 2],
        flaky: flaky(&letters(&sure), mixed_on_same_source),
        history: letters(all),
        failure: failure.map(|it| it.0.name()),
        message: failure.map(|it| it.1.message.clone()).unwrap_or_default(),
        since_run_id: sure
            .iter()
            .rev()
            .take_while(|it| fails && it.failed)
            .last()
            .map_or(0, |it| it.of.run.id.counter()),
    }
}

/// Returns why a test is considered flaky, or an empty string. `mixed_on_same_source` means that
/// the test both passed and failed on the same source snapshot.
///
/// A test that a commit breaks keeps failing until another commit fixes it. Two separate failures
/// that each last one run are therefore more likely flakiness.
fn flaky(history: &str, mixed_on_same_source: bool) -> String {
    let streaks = Vec::from_iter(history.split(['.', 'R']).filter(|it| !it.is_empty()));
    if history.contains('R') {
        "failed, then passed on retry".to_owned()
    } else if mixed_on_same_source {
        "both passed and failed on the same source code".to_owned()
    } else if streaks.len() > 2 || streaks == ["F", "F"] {
        format!("started failing {} separate times in {} runs", streaks.len(), history.len())
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn broken_and_later_fixed_test_is_not_flaky() {
        for history in [
            "..........",
            ".....FFFFF",
            "...FFF....",
            "....F.....",
            "FFFFFFFFFF",
            ".FF...FFF.",
            ".F....FFFF",
        ] {
            assert_eq!(super::flaky(history, false), "", "{history}");
        }
        for history in ["....F....F", "F....F....", "..F....F..", ".FF.F..FF.", "...R"] {
            assert_ne!(super::flaky(history, false), "", "{history}");
        }
    }
}
