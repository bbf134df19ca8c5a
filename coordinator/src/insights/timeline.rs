//! Computes a run's timeline: where each job spent its time, the critical path, and the time that
//! the step cache saved.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use steading_base::now_ms;
use steading_core::{Job, Run, State};
use steading_model::Conclusion;
use steading_model::limits::truncate_utf8;
use steading_planner::is_job_or_callee;
use steading_proto::v1::{self, span::Kind};
use steading_workflow::job::{StepResult, TransferKind};
use tonic::Status;

use super::{Insights, ResultSummary, runs_of};
use crate::runs::intake::documents::unless_gone;

/// Maximum length of a span's text, in bytes.
const TEXT_BYTES_MAX: usize = 200;
/// Maximum number of runs examined for a project's list of cached steps. The next constants limit
/// the jobs examined and the steps returned.
const RUNS_MAX: usize = 100;
const JOBS_MAX: usize = 5_000;
const STEPS_MAX: usize = 100;
/// Limit on the total number of dependency edges to jobs inside reusable workflows. Even beyond the
/// limit, a job that needs a reusable workflow call gets up to `CALLED_NEEDS_MIN` edges for it.
const CALLED_NEEDS_MAX: usize = 20_000;
const CALLED_NEEDS_MIN: usize = 10;

/// The CSS class of a span in the web UI.
pub(crate) const fn span_class(kind: Kind) -> &'static str {
    match kind {
        Kind::Waited => "waited",
        Kind::Fetched => "fetched",
        Kind::Ran | Kind::Unspecified => "ran",
        Kind::Hit => "hit",
        Kind::Shared => "shared",
        Kind::Uploaded => "uploaded",
        Kind::Repeated => "repeated",
    }
}

/// Describes a step's cache hit or miss. Returns `None` unless the step was a hit, or is cacheable
/// and succeeded. `run_id` and `agent` identify where the step itself ran.
pub(crate) fn cached_step(
    step: &StepResult,
    (run_id, agent): (u64, &str),
) -> Option<v1::CachedStep> {
    let took_ms = step.finished_ms.saturating_sub(step.started_ms);
    let it = || v1::CachedStep {
        name: step.name.clone(),
        kind: kind_of(step).into(),
        action: step.action.clone(),
        ..Default::default()
    };
    if step.cached {
        let hit = step.hit.clone().unwrap_or_default();
        let agent = hit.writer.trim_start_matches("agent/").to_owned();
        let saved_ms = hit.took_ms.saturating_sub(took_ms);
        return Some(v1::CachedStep {
            run_id: hit.run.unwrap_or(0),
            agent,
            executed_ms: hit.written_ms,
            took_ms: hit.took_ms,
            saved_ms,
            ..it()
        });
    }
    (step.cacheable && step.outcome == Conclusion::Success.as_str()).then(|| v1::CachedStep {
        run_id,
        agent: agent.to_owned(),
        executed_ms: step.finished_ms,
        took_ms,
        why: step.message.clone(),
        ..it()
    })
}

impl Insights {
    /// Builds the run's timeline. `wire_run` is the run with its jobs, converted from the same
    /// `state`.
    pub(crate) fn timeline(
        &self,
        state: &State,
        run: &Run,
        wire_run: v1::Run,
    ) -> Result<v1::Timeline, Status> {
        let ended = self.ended_attempts(state, run, |_| true)?;
        let left: BTreeMap<_, _> =
            ended.iter().filter(|it| it.is_last()).map(|it| (it.job.id, &*it.summary)).collect();
        let until_ms =
            if run.has_ended() { run.finished.as_ms() } else { now_ms() }.max(wire_run.created_ms);
        let parsed = unless_gone(
            self.documents.of(run.definition.space()).submission(&run.definition.submission),
        )?;
        let keys = || state.jobs_of(run.id).map(|job| job.definition.key.as_str());
        let needs = parsed.map(|it| {
            let (keys, left_out) = (BTreeSet::from_iter(keys()).into_iter(), it.left_out());
            let mut needs = steading_planner::dependencies(&it.pipeline, keys);
            needs.retain(|(key, _)| !left_out.contains(key.as_str()));
            needs
        });
        let last = last_legs(&wire_run.jobs, until_ms);
        let needs = without_callers(needs.unwrap_or_default().into_iter().collect(), &last);
        let critical = critical(&last, &needs);
        let (mut all, nothing) =
            (v1::Timeline { until_ms, ..Default::default() }, ResultSummary::default());
        for (row, job) in state.jobs_of(run.id).zip(&wire_run.jobs) {
            let left = left.get(&row.id).copied().unwrap_or(&nothing);
            let waited =
                [&job.waiting, &left.result.waited].into_iter().find(|it| !it.is_empty()).cloned();
            let spans = spans(
                state,
                (row, job),
                (left, waited.unwrap_or_else(|| self.waited.of(row.id))),
                until_ms,
            );
            for it in &spans {
                match it.kind() {
                    Kind::Waited => {
                        all.queued_ms += it.until_ms.saturating_sub(it.from_ms.max(job.queued_ms))
                    }
                    _ => all.slot_ms += it.until_ms - it.from_ms,
                }
            }
            let cached = Vec::from_iter(
                left.result
                    .steps
                    .iter()
                    .filter_map(|it| cached_step(it, (wire_run.run_id, &job.agent))),
            );
            all.saved_ms =
                cached.iter().fold(all.saved_ms, |sum, it| sum.saturating_add(it.saved_ms));
            let (tests_passed, tests_failed) =
                left.result.tests.as_ref().map_or((0, 0), |it| (it.passed, it.failed));
            all.jobs.push(v1::JobTimeline {
                job_id: job.job_id,
                spans,
                critical: critical.contains(&job.job_id),
                cached,
                annotations: left.annotations,
                tests_passed,
                tests_failed,
                has_summary: left.has_summary,
            });
        }
        all.needs = needs.into_iter().map(|(key, needs)| v1::Needs { key, needs }).collect();
        Ok(v1::Timeline { run: Some(wire_run), ..all })
    }

    pub(crate) fn cached(&self, state: &State, project: &str) -> Result<v1::CachedSteps, Status> {
        let (mut steps, mut runs, mut jobs) = (BTreeMap::<String, v1::CachedStep>::new(), 0, 0);
        let has_some = |job: &Job| {
            job.outcome().is_some_and(|it| it.counts.cached > 0 || it.counts.cacheable_executed > 0)
        };
        for run in runs_of(state, project, u64::MAX).take(RUNS_MAX) {
            let ended = self.ended_attempts(state, run, has_some)?;
            for it in &ended {
                let agent =
                    it.job.agent.filter(|_| it.is_last()).and_then(|agent| state.agent(agent));
                let of = (run.id.counter(), agent.map_or("", |it| it.definition.name.as_str()));
                for step in it
                    .summary
                    .result
                    .steps
                    .iter()
                    .filter_map(|it| cached_step(it, of))
                    .filter(|it| !it.action.is_empty())
                {
                    let (hits, saved_ms) = (u32::from(step.kind() != Kind::Ran), step.saved_ms);
                    let known = steps
                        .entry(step.action.clone())
                        .or_insert(v1::CachedStep { saved_ms: 0, ..step });
                    (known.hits, known.saved_ms) =
                        (known.hits + hits, known.saved_ms.saturating_add(saved_ms));
                }
            }
            (runs, jobs) = (runs + 1, jobs + ended.len());
            if jobs >= JOBS_MAX {
                break;
            }
        }
        let mut steps: Vec<_> = steps.into_values().collect();
        steps.sort_by_key(|it| Reverse((it.saved_ms, it.executed_ms)));
        steps.truncate(STEPS_MAX);
        Ok(v1::CachedSteps { steps, runs })
    }
}

fn kind_of(step: &StepResult) -> Kind {
    match step.moves {
        _ if step.hit.as_ref().is_some_and(|it| it.shared) => Kind::Shared,
        _ if step.cached => Kind::Hit,
        Some(TransferKind::Fetches) => Kind::Fetched,
        Some(TransferKind::Uploads) => Kind::Uploaded,
        Some(TransferKind::Other) | None => Kind::Ran,
    }
}

fn spans(
    state: &State,
    (row, job): (&Job, &v1::Job),
    (left, waited): (&ResultSummary, String),
    now_ms: u64,
) -> Vec<v1::Span> {
    let end = if job.finished_ms > 0 { job.finished_ms } else { now_ms }.max(job.queued_ms);
    // A retry resets the job's queue time, so earlier attempts may have started before it.
    let first_ms = state
        .earlier_attempts(row.id)
        .map(|it| it.1.started.as_ms())
        .filter(|ms| *ms > 0)
        .fold(job.queued_ms, u64::min);
    let mut spans: Vec<v1::Span> = Vec::new();
    // Each span starts where the previous span ended, even if the timestamps disagree.
    let mut add = |kind: Kind, until_ms: u64, text: &str| {
        let from_ms = spans.last().map_or(first_ms, |it| it.until_ms);
        let until_ms = until_ms.clamp(from_ms, end);
        match spans.last_mut().filter(|it| it.kind() == kind && kind != Kind::Repeated) {
            Some(last) => {
                let both = [last.text.as_str(), text]
                    .into_iter()
                    .filter(|it| !it.is_empty())
                    .collect::<Vec<_>>()
                    .join(", ");
                (last.until_ms, last.text) =
                    (until_ms, truncate_utf8(&both, TEXT_BYTES_MAX).to_owned());
            }
            None if until_ms == from_ms && text.is_empty() => (),
            None => spans.push(v1::Span {
                kind: kind.into(),
                from_ms,
                until_ms,
                text: truncate_utf8(text, TEXT_BYTES_MAX).to_owned(),
            }),
        }
    };
    for (number, it) in state.earlier_attempts(row.id) {
        add(Kind::Waited, it.started.as_ms(), "");
        let why = if it.message.is_empty() {
            it.class.map_or("the agent returned the job", |class| class.as_str())
        } else {
            &it.display_message()
        };
        add(Kind::Repeated, it.ended.as_ms(), &format!("attempt {number}: {why}"));
    }
    add(
        Kind::Waited,
        job.queued_ms,
        if first_ms < job.queued_ms { "waiting to be re-run" } else { "" },
    );
    let has_begun = !row.is_queued()
        && job.attempt > state.earlier_attempts(row.id).last().map_or(0, |it| it.0 as u32);
    add(Kind::Waited, if has_begun { job.started_ms } else { end }, &waited);
    let ended = left.result.steps.iter().filter(|it| it.outcome != Conclusion::Skipped.as_str());
    let ended = ended.map(|it| (it.started_ms, it.finished_ms, kind_of(it), &it.name));
    let running = job.steps.iter().filter(|it| it.conclusion() != v1::Conclusion::Skipped);
    let running = running.map(|it| {
        (
            it.started_ms,
            it.finished_ms.max(it.started_ms),
            if it.cached { Kind::Hit } else { Kind::Ran },
            &it.name,
        )
    });
    let mut steps = Vec::from_iter(ended.chain(running).filter(|_| has_begun));
    steps.sort_by_key(|it| it.0);
    let (first, last) =
        (steps.first().map_or(0, |it| it.0), steps.iter().map(|it| it.1).max().unwrap_or(0));
    // Step times come from the agent's clock, so shift them to fit within the attempt.
    let begun = first.min(end.saturating_sub(last.saturating_sub(first))).max(job.started_ms);
    if !steps.is_empty() {
        add(Kind::Fetched, begun, "");
    }
    for (_, finished_ms, kind, name) in &steps {
        add(*kind, begun.saturating_add(finished_ms.saturating_sub(first)), name);
    }
    add(if steps.is_empty() || job.finished_ms == 0 { Kind::Ran } else { Kind::Uploaded }, end, "");
    spans
}

/// For each job key: the finish time in Unix milliseconds and the ID of the job that finished last.
type LastLegs<'a> = BTreeMap<&'a str, (u64, u64)>;

fn last_legs(jobs: &[v1::Job], now_ms: u64) -> LastLegs<'_> {
    let mut last = LastLegs::new();
    for job in jobs {
        let end = (if job.finished_ms > 0 { job.finished_ms } else { now_ms }, job.job_id);
        last.entry(&job.key).and_modify(|it| *it = end.max(*it)).or_insert(end);
    }
    last
}

/// Replaces each dependency on a reusable workflow call, which has no job of its own, with
/// dependencies on the called jobs.
///
/// If a matrix of calls depends on another matrix of calls, this could produce millions of edges.
/// Only the edges to the jobs that ended last are therefore kept.
fn without_callers(
    needs: BTreeMap<String, Vec<String>>,
    last: &LastLegs<'_>,
) -> BTreeMap<String, Vec<String>> {
    let is_caller = |key: &String| {
        !last.contains_key(key.as_str())
            && needs.get(key).into_iter().flatten().any(|it| it != key && is_job_or_callee(it, key))
    };
    let callers: BTreeSet<&String> = needs.keys().filter(|key| is_caller(key)).collect();
    let others = || needs.iter().filter(|it| !callers.contains(it.0));
    let needed = Vec::from_iter(others().flat_map(|it| it.1).filter(|it| callers.contains(it)));
    let most = CALLED_NEEDS_MIN.max(CALLED_NEEDS_MAX / needed.len().max(1));
    let called = BTreeMap::from_iter(BTreeSet::from_iter(needed).into_iter().map(|caller| {
        let (mut open, mut seen) = (vec![caller], BTreeSet::new());
        while let Some(key) = open.pop() {
            if seen.insert(key) && callers.contains(key) {
                open.extend(needs[key].iter().filter(|it| it.starts_with(key.as_str())));
            }
        }
        let mut keys = Vec::from_iter(seen.difference(&callers).copied());
        keys.sort_by_cached_key(|key| Reverse(last.get(key.as_str())));
        keys.truncate(most);
        (caller, keys)
    }));
    let of = |direct: &[String]| {
        let all =
            direct.iter().flat_map(|key| called.get(key).cloned().unwrap_or_else(|| vec![key]));
        BTreeSet::from_iter(all).into_iter().cloned().collect()
    };
    others().map(|(key, direct)| (key.clone(), of(direct))).collect()
}

fn critical(last: &LastLegs<'_>, needs: &BTreeMap<String, Vec<String>>) -> BTreeSet<u64> {
    let (mut path, mut next) = (BTreeSet::new(), last.iter().max_by_key(|it| it.1));
    while let Some((key, _)) = next.filter(|(_, (_, job))| path.insert(*job)) {
        let needed = needs.get(*key).into_iter().flatten();
        next = needed.filter_map(|key| last.get_key_value(key.as_str())).max_by_key(|it| it.1);
    }
    path
}

#[cfg(test)]
mod tests {
    use steading_workflow::job::CacheHitInfo;

    use super::*;

    #[test]
    fn time_saved_is_execution_time_minus_hit_time() {
        let saved = |took_ms| {
            let hit = Some(CacheHitInfo { took_ms, ..CacheHitInfo::default() });
            let step = StepResult {
                cached: true,
                hit,
                started_ms: 100,
                finished_ms: 400,
                ..StepResult::default()
            };
            cached_step(&step, (1, "")).unwrap().saved_ms
        };
        assert_eq!([0, 200, 5_000].map(saved), [0, 0, 4_700]);
    }

    #[test]
    fn chained_call_matrices_have_bounded_edges_and_correct_critical_path() {
        let [a, b] =
            ["a", "b"].map(|it| Vec::from_iter((0..1_000).map(|leg| format!("{it}:{leg}/x"))));
        let mut needs = BTreeMap::from([("a".to_owned(), a.clone())]);
        needs.extend(b.iter().map(|key| (key.clone(), vec!["a".to_owned()])));
        let ends = (0..).map(|job| (if job == 555 { 1_000 } else { job }, job));
        let last = LastLegs::from_iter(a.iter().chain(&b).map(String::as_str).zip(ends));
        let needs = without_callers(needs, &last);
        assert_eq!(needs.values().flatten().count(), CALLED_NEEDS_MAX);
        assert_eq!(critical(&last, &needs), [555, 1_999].into());
    }

    #[test]
    fn dependency_on_a_call_becomes_dependencies_on_its_jobs() {
        let needs = [
            ("a", vec![]),
            ("call", vec!["a", "call/x"]),
            ("call/x", vec!["a"]),
            ("z", vec!["call"]),
        ];
        let needs = needs
            .map(|(key, needs)| (key.to_owned(), needs.into_iter().map(str::to_owned).collect()));
        let got = without_callers(needs.into(), &[("a", (1, 1)), ("call/x", (2, 2))].into());
        assert_eq!(format!("{got:?}"), r#"{"a": [], "call/x": ["a"], "z": ["call/x"]}"#);
    }
}
