//! Property tests of the order of deployments.
//!
//! The tests generate random workflows, with approvals, failures, cancellations and retries in any
//! order. The tests are here and not in the simulator because `apply` alone decides the order of
//! deployments.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use steading_model::{Conclusion, JobId, RunId};

use super::approvals::farm;
use crate::testkit::Stage;
use crate::tests::properties::some_cases;
use crate::{HistoryEntry, Job, RequestStage};

/// The building blocks of the generated workflows. The jobs on each line need all jobs on earlier
/// lines.
///
/// `#` is replaced by a suffix that makes the key unique, `@` by the release to deploy, `%` by a
/// job's concurrency group, and `&` by a called workflow's group.
const PARTS: [&str; 8] = [
    "build#(needed)",
    "ship#(needed,to=production,@,%)",
    "try#(needed,to=staging,@,%)",
    "legs#/0(needed,max=1,fast,to=staging,@,%) legs#/1(needed,max=1,fast,to=production,@,%)",
    "migrate#(needed,to=production,beside,%)",
    "docs#(needed) ship#(needed,to=production,@,%)",
    "slow#(needed,to=canary)",
    "call#:(needed,fast,&)\ncall#:check(needed)\ncall#:ship(needed,to=production,@,%)",
];

/// The concurrency settings: no group, the default, `cancel-in-progress` and `queue: max`.
const GROUPS: [&str; 4] = ["", "group=G", "group=G,cancels", "group=G,queues"];
const QUEUES: usize = 3;

/// The releases, oldest first. The first three have been live, in this order.
const RELEASES: [&str; 5] = ["a", "b", "c", "d", "e"];

const RUNS_MAX: usize = 1 + crate::machine::limits::GROUP_PENDING_MAX;
/// The number of seconds after which request IDs have expired. The table of request IDs is small in
/// tests, so this much time passes before each retry.
const REQUEST_EXPIRY_S: u64 = 100_000;
/// Maximum number of retries per test case, so that no request expires while it waits for approval.
const RETRIES_MAX: u32 = 4;
const STEPS_TO_THE_END_MAX: usize = 300;

#[derive(Clone, Debug)]
struct Workflow {
    /// The parts of two workflow files. Most runs use the first file.
    parts: [Vec<usize>; 2],
    group_of_run: usize,
    group_of_jobs: usize,
    group_of_calls: usize,
    /// Whether staging and production require an approval.
    guarded: [bool; 2],
    has_releases: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trigger {
    Push,
    Promote(usize),
    Rollback(usize),
}

#[derive(Debug)]
struct Submitted {
    id: RunId,
    trigger: Trigger,
    /// Whether the run promotes a release that had already been rolled back when the run was
    /// requested.
    promotes_rolled_back: bool,
    /// When the run was submitted or last retried.
    requested_at: u64,
    /// The run's index into [`Workflow::parts`].
    file: usize,
    /// The lines of the run's workflow. `planned` counts the lines that have been planned.
    lines: Vec<String>,
    planned: usize,
    /// Whether the run was cancelled or one of its jobs failed.
    is_troubled: bool,
}

/// A deployment job that has started.
#[derive(Debug)]
struct StartedDeploy {
    job: JobId,
    /// The index of the job's run in [`Simulation::runs`].
    run: usize,
    /// The run's `requested_at` time when the job started.
    requested_at: u64,
    is_retry: bool,
    key: String,
    environment: String,
}

struct Simulation {
    stage: Stage,
    workflow: Workflow,
    seconds: u64,
    /// All scenario lines so far, which are printed on a failure.
    scenario: String,
    runs: Vec<Submitted>,
    approved: Vec<JobId>,
    begun: Vec<StartedDeploy>,
}

fn workflow() -> impl Strategy<Value = Workflow> {
    let parts = || vec(0..PARTS.len(), 1..4);
    let groups = (0..GROUPS.len(), 0..GROUPS.len(), 1..GROUPS.len());
    ([parts(), parts()], groups, any::<([bool; 2], bool)>()).prop_map(
        |(parts, (group_of_run, group_of_jobs, group_of_calls), (guarded, has_releases))| {
            Workflow { parts, group_of_run, group_of_jobs, group_of_calls, guarded, has_releases }
        },
    )
}

/// Uses a fixed seed, unless `PROPTEST_CASES` is set to search for new failures.
fn config() -> ProptestConfig {
    match std::env::var_os("PROPTEST_CASES") {
        Some(_) => some_cases(),
        None => ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..some_cases() },
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    #[ignore = "slow; `.ci/extended` runs it"]
    fn every_run_ends_and_nothing_goes_unapproved_or_out_of_order(
        workflow in workflow(),
        steps in vec(any::<[u8; 2]>(), 0..100),
    ) {
        let mut simulation = Simulation::new(workflow);
        for [kind, which] in steps {
            simulation.step(kind, which.into());
        }
        simulation.finish();
    }
}

impl Simulation {
    fn new(workflow: Workflow) -> Self {
        let (scenario, runs, approved, begun) = Default::default();
        let mut it = Self { stage: farm(), workflow, seconds: 0, scenario, runs, approved, begun };
        it.execute("grant ada * run");
        it.execute("environment canary approvals=1 of=ada");
        let environments = ["staging", "production"];
        environments.iter().for_each(|name| it.execute(&format!("environment {name}")));
        for (at, word) in RELEASES.iter().enumerate() {
            let made = format!("made L{} app {word}", 1 + at);
            it.run_alone(&format!("B{at} test"), it.workflow.has_releases.then_some(&made));
        }
        for (name, is_guarded) in environments.into_iter().zip(it.workflow.guarded) {
            for word in RELEASES.iter().take(if it.workflow.has_releases { 3 } else { 0 }) {
                it.run_alone(&format!("{name}-{word} ship(to={name},digest={word})"), None);
            }
            if is_guarded {
                it.execute(&format!("environment {name} approvals=1 of=ada"));
            }
        }
        it
    }

    fn execute(&mut self, line: &str) {
        self.seconds += 1;
        let line = format!("{}s {line}\n", self.seconds);
        self.scenario += &line;
        self.stage.execute(&line);
    }

    fn run_alone(&mut self, run: &str, meanwhile: Option<&String>) {
        self.execute(&format!("admit {run} trust=trusted by=ci"));
        self.execute(&format!("assign {} agent-1", self.stage.state.queued()[0].id));
        meanwhile.into_iter().for_each(|line| self.execute(line));
        self.complete(0, true);
        self.seconds += REQUEST_EXPIRY_S;
    }

    /// Performs one random action. Returns false if the action was not possible.
    fn step(&mut self, kind: u8, which: usize) -> bool {
        match kind % 36 {
            0..=6 => self.assign(which),
            7..=12 => self.complete(which, true),
            13..=18 => self.plan(which),
            19..=23 => self.approve(which),
            24..=29 => self.submit(which),
            30 => self.complete(which, false),
            31 => self.cancel(which),
            _ => self.retry(which),
        }
    }

    fn finish(&mut self) {
        // Act on the newest run first, which exposes any run that wrongly overtakes a waiting run.
        for _ in 0..STEPS_TO_THE_END_MAX {
            if ![0, 7, 13, 19].into_iter().any(|kind| self.step(kind, usize::MAX)) {
                break;
            }
        }
        self.check(self.stage.state.open_runs().count() == 0, "a run does not end");
        let Workflow { group_of_run, group_of_jobs, group_of_calls, .. } = self.workflow;
        let keeps = |group| group == 0 || group == QUEUES;
        let jobs_stay = keeps(group_of_jobs) && keeps(group_of_calls);
        for (at, run) in self.runs.iter().enumerate().filter(|it| !it.1.is_troubled) {
            let state = &self.stage.state;
            let whys = Vec::from_iter(
                state.jobs_of(run.id).filter_map(Job::outcome).map(|it| &it.message),
            );
            let says = |why: &str| whys.iter().any(|it| it.contains(why));
            let is_last = at + 1 == self.runs.len()
                && self.runs.iter().all(|it| it.requested_at <= run.requested_at);
            let may_be_lost = match run.trigger {
                Trigger::Push => !jobs_stay || !keeps(group_of_run) && !is_last,
                Trigger::Promote(_) => true,
                // A rollback may be cancelled if the release that it returns to was itself rolled
                // back, or if a newer deployment overtook one of its ordinary jobs.
                Trigger::Rollback(_) => [
                    "was rolled back",
                    "in the same concurrency group",
                    "newer release",
                    "has already deployed",
                ]
                .into_iter()
                .any(says),
            };
            let has_passed = state.run(run.id).unwrap().conclusion == Some(Conclusion::Success);
            self.check(
                has_passed || may_be_lost || says("is full ("),
                &format!("{} is lost: {whys:?}", run.id),
            );
        }
    }

    fn check(&self, holds: bool, otherwise: &str) {
        assert!(holds, "{otherwise}, after\n{}", self.scenario);
    }

    fn lines(&self, file: usize, trigger: Trigger) -> Vec<String> {
        let (deploys, order, needed) = match trigger {
            Trigger::Push => (String::new(), "", "needed"),
            Trigger::Promote(at) => (format!("digest={}", RELEASES[at]), "order=ci", "needed"),
            Trigger::Rollback(at) => {
                (format!("digest={}", RELEASES[at]), "back=ada", "needed,returning")
            }
        };
        let Workflow { parts, group_of_jobs, group_of_calls, .. } = &self.workflow;
        // Both workflow files use the same job key for the same part.
        let parts = &parts[file];
        let before = |at| parts[..at].iter().filter(|it| **it == parts[at]).count();
        let key = |at| format!("{}{}", parts[at], before(at));
        let all =
            Vec::from_iter((0..parts.len()).map(|at| PARTS[parts[at]].replace('#', &key(at))));
        // A promotion or rollback applies to only one environment.
        let all = all.join("\n").replace("production,@", &format!("production,@,{order}"));
        let all = all.replace('@', &deploys).replace("needed", needed);
        let all = all.replace('%', &GROUPS[*group_of_jobs].replace('G', "jobs"));
        let all = all.replace('&', &GROUPS[*group_of_calls].replace('G', "calls"));
        all.replace('\n', " more\n").lines().map(str::to_owned).collect()
    }

    fn submit(&mut self, which: usize) -> bool {
        if self.runs.len() == RUNS_MAX {
            return false;
        }
        let trigger = match which % 8 {
            _ if !self.workflow.has_releases => Trigger::Push,
            at @ 0..=4 => Trigger::Promote(at),
            at => Trigger::Rollback(at - 5),
        };
        let group = GROUPS[self.workflow.group_of_run].replace('G', "runs").replace(',', " ");
        let file = usize::from(which / 8 % 4 == 3);
        let lines = self.lines(file, trigger);
        let (number, jobs) = (self.runs.len(), &lines[0]);
        self.execute(&format!("admit R{number} {jobs} trust=trusted by=ci {group}"));
        let id = self.stage.state.runs_newest_first().next().unwrap().id;
        let (promotes_rolled_back, requested_at, is_troubled) =
            (self.promotes_rolled_back(trigger), self.seconds, false);
        self.runs.push(Submitted {
            id,
            trigger,
            promotes_rolled_back,
            requested_at,
            file,
            lines,
            planned: 1,
            is_troubled,
        });
        true
    }

    fn promotes_rolled_back(&self, trigger: Trigger) -> bool {
        matches!(trigger, Trigger::Promote(at) if self.is_returned("production", at))
    }

    /// Retries a failed or cancelled run. Skips rollbacks, which the API refuses to retry, and runs
    /// whose called workflow holds a concurrency group, which need the real planner.
    fn retry(&mut self, which: usize) -> bool {
        let state = &self.stage.state;
        let retries: u32 = state.runs_newest_first().map(|it| it.retries).sum();
        let may = |it: &&Submitted| {
            retries < RETRIES_MAX
                && !matches!(it.trigger, Trigger::Rollback(_))
                && state.run(it.id).unwrap().conclusion.is_some_and(|it| it != Conclusion::Success)
                && state.jobs_of(it.id).all(|it| it.definition.lock_prefix().is_none())
        };
        let Some(id) = pick(self.runs.iter().filter(may).map(|it| it.id), which) else {
            return false;
        };
        self.approved.retain(|job| state.job(*job).is_some_and(|it| it.run != id));
        self.seconds += REQUEST_EXPIRY_S;
        self.execute(&format!("retry {id} Q{}", self.seconds));
        let at = self.index_of(id);
        let promotes_rolled_back = self.promotes_rolled_back(self.runs[at].trigger);
        let run = &mut self.runs[at];
        (run.requested_at, run.promotes_rolled_back, run.is_troubled) =
            (self.seconds, promotes_rolled_back, false);
        true
    }

    fn plan(&mut self, which: usize) -> bool {
        let state = &self.stage.state;
        let due = pick(state.open_runs().filter(|it| it.is_plan_due()), which);
        let Some(run) = due.cloned() else { return false };
        let at = self.index_of(run.id);
        let has_passed = |it| has_succeeded(it) && !state.is_lost_lock(it);
        let jobs = match run.cancel.is_none() && state.jobs_of(run.id).all(has_passed) {
            true => {
                let Submitted { lines, planned, .. } = &mut self.runs[at];
                lines.get(*planned).inspect(|_| *planned += 1).cloned().unwrap_or_default()
            }
            false if run.counts.unfinished() > 0 => "more".to_owned(),
            false => String::new(),
        };
        self.execute(&format!(
            "extend {} r={} seen={} {jobs}",
            run.id, run.revision, run.needed_ended
        ));
        true
    }

    fn approve(&mut self, which: usize) -> bool {
        let state = &self.stage.state;
        let jobs = state.open_runs().flat_map(|it| state.jobs_of(it.id));
        let asking = jobs.filter_map(|it| state.request_of(it.id)).filter(|(project, it)| {
            it.stage == RequestStage::AwaitingRules
                && state.votes_needed(*project, it).0 > 0
                && !self.approved.contains(&it.job)
        });
        let Some((_, request)) = pick(asking, which) else { return false };
        let (job, number) = (request.job, request.ballot.number);
        self.approved.push(job);
        self.execute(&format!("approve {number} by=ada"));
        true
    }

    fn cancel(&mut self, which: usize) -> bool {
        let open = self.stage.state.open_runs().filter(|it| it.cancel.is_none());
        let Some(id) = pick(open.map(|it| it.id), which) else {
            return false;
        };
        let at = self.index_of(id);
        self.runs[at].is_troubled = true;
        self.execute(&format!("cancel {id} C{}", self.seconds));
        true
    }

    fn complete(&mut self, which: usize, succeeds: bool) -> bool {
        let Some(job) = pick(self.stage.state.leased(), which) else { return false };
        let (run, epoch) = (job.run, job.lease().unwrap().epoch.counter());
        let how = match job.status {
            crate::JobStatus::Leased { cancelling: true, .. } => "cancelled cancelled",
            _ if succeeds => "success",
            _ => "failure user",
        };
        self.runs.iter_mut().filter(|it| it.id == run).for_each(|it| it.is_troubled |= !succeeds);
        self.execute(&format!("complete L{epoch} {how}"));
        true
    }

    fn assign(&mut self, which: usize) -> bool {
        let chosen = crate::placement::place(
            &self.stage.state,
            self.stage.state.now(),
            &crate::tests::properties::all_agents(&self.stage.state),
            usize::MAX,
            &mut Default::default(),
        );
        let Some(id) = pick(chosen.iter().map(|it| it.job), which) else { return false };
        self.execute(&format!("assign {id} agent-1"));
        let state = &self.stage.state;
        if let Some((job, deploy)) =
            state.job(id).filter(|it| it.lease().is_some()).zip(state.deploy(id))
        {
            let (key, environment) =
                (job.definition.key.clone(), deploy.definition.environment.clone());
            let run = self.index_of(job.run);
            let (requested_at, is_retry) =
                (self.runs[run].requested_at, state.run(job.run).unwrap().retries > 0);
            let begun = StartedDeploy { job: id, run, requested_at, is_retry, key, environment };
            self.assert_may_start(job, &begun);
            self.begun.push(begun);
        }
        true
    }

    /// Asserts that this deployment is allowed to start now.
    fn assert_may_start(&self, job: &Job, it: &StartedDeploy) {
        let (state, trigger) = (&self.stage.state, self.runs[it.run].trigger);
        let (project, request) = state.request_of(job.id).unwrap();
        let is_approved = request.is_rollback() || self.approved.contains(&job.id);
        self.check(
            is_approved || state.votes_needed(project, request).0 == 0,
            "it is not approved",
        );
        let mut before = state.legs_of(job.run, &it.key).take_while(|leg| leg.id != job.id);
        self.check(
            request.is_rollback() || before.all(has_succeeded),
            "a leg goes before its turn",
        );

        let group_of_run = self.workflow.group_of_run;
        let live = self.history(&it.environment).last().map_or("", |it| &it.digest);
        for other in self.begun.iter().filter(|other| other.run != it.run) {
            let (other_job, later) = (state.job(other.job).unwrap(), self.runs[other.run].trigger);
            let has_group = |job: &Job| job.definition.concurrency.is_some();
            let shares_a_group = group_of_run > 0 || has_group(job) && has_group(other_job);
            self.check(!shares_a_group || other_job.lease().is_none(), "two go at once");
            let is_later = other.run > it.run && other.requested_at > it.requested_at;
            if !is_later || (&other.key, &other.environment) != (&it.key, &it.environment) {
                continue;
            }
            // A later run has already started the same job for this environment.
            let has_deployed = request.release > 0 && has_succeeded(other_job);
            // A promotion or rollback does not hold a queue position for its later jobs. A rollback
            // or called workflow does not wait for an earlier run that is blocked on an unrelated
            // approval.
            let is_alike = self.runs[it.run].file == self.runs[other.run].file;
            let queues = group_of_run == QUEUES && is_alike;
            // A job that makes no release live is not cancelled for being overtaken.
            let may_pass = if group_of_run == QUEUES { "call" } else { "migrate" };
            let (is_in_line, is_over) = match (trigger, later) {
                (Trigger::Push, _) => {
                    (group_of_run > 0 && (is_alike || !it.key.starts_with(may_pass)), false)
                }
                (Trigger::Promote(own), Trigger::Promote(later)) => {
                    (queues, own < later && live.ends_with(RELEASES[later]))
                }
                (Trigger::Promote(own), _) => (
                    false,
                    !self.runs[it.run].promotes_rolled_back
                        && self.is_returned(&it.environment, own),
                ),
                (Trigger::Rollback(_), _) => (queues, false),
            };
            // A retry resumes where its run stopped, which may be ahead of the earlier run.
            let is_in_line = is_in_line && !other.is_retry;
            self.check(!is_in_line, "an earlier run goes behind a later one");
            self.check(!(has_deployed && is_over), "what was asked for later is undone");
        }
    }

    fn history(&self, environment: &str) -> &[HistoryEntry] {
        let state = &self.stage.state;
        let run = state.runs_newest_first().find_map(|it| it.definition.tenancy.as_ref());
        state.target(run.unwrap().project, environment, "app").map_or(&[], |it| &it.history)
    }

    fn is_returned(&self, environment: &str, release: usize) -> bool {
        let last =
            self.history(environment).iter().rfind(|it| it.digest.ends_with(RELEASES[release]));
        last.is_some_and(|it| it.rolled_back)
    }

    fn index_of(&self, id: RunId) -> usize {
        self.runs.iter().position(|it| it.id == id).unwrap()
    }
}

/// Picks one item by index modulo the length, or the last item for `usize::MAX`.
fn pick<T>(all: impl Iterator<Item = T>, which: usize) -> Option<T> {
    let mut all = Vec::from_iter(all);
    let at = if which == usize::MAX {
        all.len().checked_sub(1)?
    } else {
        which.checked_rem(all.len())?
    };
    Some(all.swap_remove(at))
}

fn has_succeeded(job: &Job) -> bool {
    job.outcome().is_some_and(|it| it.conclusion == Conclusion::Success)
}
