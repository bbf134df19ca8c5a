//! Tests of projects: grants, trust levels, secrets, limits, retention and removal.

mod slot_usage;

use proptest::collection::vec;
use proptest::prelude::*;
use steading_model::{Trust, UNTRUSTED_LABEL_PREFIX};

use super::properties::{all_agents, elapsed_ms, proposal, some_cases, step};
use crate::placement::{Memory, place};
use crate::testkit::{Stage, check};
use crate::{Effect, LEVEL_0_1, LEVEL_0_2, Proposal, RUNS_GAP};

#[test]
fn upgrade_keeps_permissions_and_gives_old_runs_no_secrets() {
    Stage::at_level(LEVEL_0_1).execute(
        "0s admit R1 a project=Acme/Web
         0s admit R2 a project=@1
         0s show rights ada Acme/Web  -> run
         0s project web               -> ! feature level 13 is not available; the cluster is at level 1
         0s admit R3 a trust=foreign  -> ! feature level 13 is not available; the cluster is at level 1
         1s level 13
         1s show projects             -> Acme/Web@1
         1s show rights ada Acme/Web  -> run
         1s show rights ada to-come   -> run
         2s secret Acme/Web token
         2s show secrets run-1        -> none
         3s admit R4 a project=Acme/Web trust=own
         3s show secrets run-3        -> TOKEN
         4s project Other             -> ! a project name may contain only lower-case letters, digits, `.`, `_` and `-`, and at most 64 characters
         5s grant * * none
         5s level 14
         5s show rights ada Acme/Web  -> none",
    );
}

#[test]
fn only_a_new_farm_limits_the_initial_grant_to_the_default_project() {
    Stage::at_level(0).execute(
        "0s level 14
         0s show rights ada default  -> run
         0s show rights ada web      -> none
         1s grant * * none
         1s show rights ada default  -> none",
    );
    for upgrade in ["0s admit R1 a", "0s level 13"] {
        let mut stage = Stage::at_level(0);
        stage.execute(upgrade);
        stage.execute("1s level 14 \n 1s show rights ada web -> run");
    }
}

#[test]
fn upgrade_stops_sharing_results_unless_somebody_may_have_chosen_it() {
    let shares = |stage: &Stage| {
        let runs = stage.state.runs_newest_first();
        Vec::from_iter(runs.map(|run| stage.state.shares_hermetic(&run.definition)))
    };
    let mut stage = Stage::at_level(0);
    stage.execute(
        "0s level 13
         0s project configured
         0s set configured slots=1
         0s project untouched
         0s admit R1 a trust=own project=configured
         0s admit R2 a trust=own project=untouched",
    );
    assert_eq!(shares(&stage), [true, true]);
    stage.execute("1s level 14");
    assert_eq!(shares(&stage), [false, true]);
}

#[test]
fn restricted_agent_serves_only_the_project_of_its_first_job() {
    check(
        "0s agent A1 slots=9 on=steading.one-project
         0s admit R1 a project=web
         1s admit R2 a project=shop
         1s show place agent-1  -> job-1 agent-1
         1s assign job-1 agent-1 job-2 agent-1
         1s show job-2          -> queued
         2s complete L1 success
         2s agent A1 slots=9 on=steading.one-project
         2s show wait job-2 agent-1 -> all matching agents serve only another project, because they are not root and cannot isolate jobs: A1; start another agent, or restart one as root or with `--user self`
         600s admit R3 a project=web
         600s show place agent-1  -> job-3 agent-1
         600s agent A2
         600s show place agent-2  -> job-2 agent-2",
    );
}

#[test]
fn run_with_a_tenancy_requires_the_level_of_release_0_2() {
    let mut stage = Stage::default();
    stage.execute("0s project p \n 0s admit R1 a trust=foreign \n 0s admit R2 a");
    let level = |run: &crate::Run| {
        let run = crate::NewRun::clone(&run.definition);
        Proposal::AdmitRun { run, jobs: Vec::new(), sealed: true, complete: true }.feature_level()
    };
    assert_eq!(
        stage.state.runs_newest_first().map(level).collect::<Vec<_>>(),
        [LEVEL_0_1, LEVEL_0_2]
    );
}

#[test]
fn grants_combine_and_vouch_requires_a_single_client() {
    check(
        "0s project web
         0s project shop
         0s grant * web read
         0s grant ci * run vouch
         0s grant ada web manage
         0s show rights eve web       -> read
         0s show rights eve shop      -> none
         0s show rights ada web       -> manage
         0s show rights ada shop      -> none
         0s show rights ci shop       -> run vouch
         0s grant * web run vouch     -> ! `vouch` can be granted only to a single name, together with `run` or `manage`
         0s grant bo web read vouch   -> ! `vouch` can be granted only to a single name, together with `run` or `manage`
         0s grant admin:x web read    -> ! a name may contain only letters, digits, `-`, `_` and `.`
         0s grant ada wiki read       -> ! project not found
         0s grant bo web read
         0s grant cy web read         -> ! too many grants in the project (the limit is 3); remove some first
         0s grant bo web run",
    );
}

#[test]
fn proposal_in_flight_is_rejected_after_its_permission_is_revoked() {
    let lost = "! you no longer have permission to do this";
    check(&format!(
        "0s project p
         0s grant ada p manage
         0s grant ci p run vouch by=ada
         0s admit R1 a trust=trusted by=ci
         1s grant ci p run by=ada
         1s admit R2 a trust=trusted by=ci  -> {lost}
         1s admit R2 a trust=own by=ci
         2s grant ada p none
         2s grant ada p manage by=ada       -> {lost}
         2s secret p token by=ada           -> {lost}
         2s set p forks=off by=ada          -> {lost}
         2s admit R3 a trust=own by=ada     -> {lost}"
    ));
}

#[test]
fn untrusted_runs_exhaust_only_their_own_limits() {
    check(
        "0s project p
         0s set p queued=1 slots=1
         0s agent A1 slots=9 on=foreign/self-hosted
         0s admit R1 a b trust=foreign
         0s assign job-1 agent-1
         1s admit R2 a trust=foreign  -> ! the project has too many queued jobs of untrusted runs (1, and the limit is 1); try again when some have started, cancel some runs, or ask an admin to raise the limit with `stead project set --queued`
         1s admit R3 a b trust=trusted
         1s show place agent-1        -> job-3 agent-1",
    );
}

#[test]
fn rollback_is_exempt_from_project_limits() {
    check(
        "0s project p
         0s set p queued=1 requests=1
         0s admit R1 a
         1s admit R2 a            -> ! the project has too many queued jobs (1, and the limit is 1); try again when some have started, cancel some runs, or ask an admin to raise the limit with `stead project set --queued`
         1s admit R3 a(returning)
         1s show job-2            -> queued
         2s admit R3 a(returning) -> run-2 again",
    );
}

#[test]
fn a_restored_farm_begins_nothing_until_it_is_resumed() {
    check(
        "0s admit R1 a
         1s restore
         2s agent A1
         2s show place agent-10000001        ->
         2s assign job-1 agent-10000001      -> not job-1: the farm is paused after a restore, until an admin runs `stead cluster resume`
         2s show wait job-1 agent-10000001   -> the farm is paused after a restore, until an admin runs `stead cluster resume`
         3s resume                           -> dispatch
         3s show place agent-10000001        -> job-1 agent-10000001",
    );
}

#[test]
fn row_limit_evicts_runs_of_the_largest_project() {
    let mut stage = Stage::default();
    stage.execute("0s admit R0 a(skipped) project=quiet");
    let legs: Vec<String> = (0..24).map(|leg| format!("a/{leg}(skipped)")).collect();
    for id in 1..=4 {
        stage.execute(&format!("{id}m admit R{id} project=busy by=c{id} {}", legs.join(" ")));
    }
    stage.execute("4m show not-kept 100 -> run-2");
}

#[test]
fn reused_project_name_does_not_inherit_slot_usage() {
    let mut stage = Stage::default();
    stage.execute(
        "0s agent A1
         0s admit R1 a
         0s assign job-1 agent-1
         1s complete L1 success
         2s remove-project p
         2s retire run-1",
    );
    let month = crate::month_of(stage.state.now());
    let rows: Vec<_> = stage.state.usage(&month).map(|row| (row.project, row.slot_ms)).collect();
    assert_eq!(rows, [(Some("@1"), 1_000)]);
}

#[test]
fn run_receives_secrets_according_to_its_trust_level() {
    check(
        "0s project p
         0s project other
         0s secret p npm
         0s secret p deploy trusted-only
         0s secret other theirs
         0s admit R1 a trust=trusted
         0s admit R2 a trust=own
         0s admit R3 a trust=foreign
         0s show secrets run-1          -> DEPLOY NPM
         0s show secrets run-2          -> NPM
         0s show secrets run-3          -> none
         1s secret p Npm remove
         1s show secrets run-2          -> none
         2s secret p deploy bytes=50000 -> ! the size in bytes of the value is 50000, but the limit is 49216
         2s show secrets run-1          -> DEPLOY",
    );
}

#[test]
fn untrusted_jobs_match_only_untrusted_labels() {
    check(
        "0s project p
         0s agent A1 slots=9 on=linux
         0s admit R1 a(on=linux) b trust=foreign
         0s show wait job-1 agent-1     -> the run is untrusted, and no agent was started with `--foreign`
         0s agent A2 slots=9 on=foreign/linux+foreign/self-hosted
         0s admit R2 c(on=linux) d(on=foreign/linux) trust=trusted
         0s show why job-4              -> invalid label `foreign/linux` in `runs-on`: the prefix `foreign/` is reserved, so remove it
         0s show place agent-1 agent-2  -> job-1 agent-2, job-3 agent-1, job-2 agent-2
         0s assign job-1 agent-1        -> not job-1: the agent does not have label `foreign/linux`
         0s assign job-2 agent-1        -> not job-2: the agent does not have label `foreign/self-hosted`
         0s assign job-3 agent-2        -> not job-3: the agent does not have label `linux`
         1s set p forks=off
         1s admit R3 a trust=foreign    -> ! workflows from forks are disabled for this project; enable them with `stead project set NAME --forks ask`",
    );
}

#[test]
fn fork_concurrency_groups_are_scoped_to_the_pull_request() {
    check(
        "0s project p
         0s admit R1 a(group=deploy) trust=trusted group=ci
         1s admit R2 a(group=deploy,cancels) trust=foreign ref=7 group=ci cancels
         1s admit R3 a trust=foreign ref=8 group=ci cancels
         1s show group ci     -> run-1
         1s show group deploy -> job-1
         1s show queue        -> job-1 job-2 job-3
         2s admit R4 a trust=foreign ref=7 group=ci cancels
         2s show run-2        -> cancelled
         2s show queue        -> job-1 job-3 job-4
         3s admit R5 a trust=own ref=topic group=ci
         3s show group ci     -> run-1 run-5",
    );
}

#[test]
fn a_full_queue_of_the_highest_priority_keeps_no_other_project_waiting() {
    check(
        "0s project big
         0s set big queued=6
         0s agent A1 slots=2
         0s admit R1 a b c d e f project=big priority=60 more
         0s admit R2 a project=big by=other  -> ! the project has too many queued jobs (6, and the limit is 6); try again when some have started, cancel some runs, or ask an admin to raise the limit with `stead project set --queued`
         0s assign job-1 agent-1 job-2 agent-1
         1s admit R3 a project=small priority=-60
         2s complete L1 success
         2s show place agent-1               -> job-7 agent-1
         3s extend run-1 g h i j k l m n r=0
         3s show job-15                      -> queued",
    );
}

#[test]
fn a_project_holds_no_more_slots_than_it_may() {
    check(
        "0s project p
         0s set p slots=2
         0s agent A1 slots=9
         0s admit R1 a b c
         0s admit R2 d project=other
         0s show place agent-1       -> job-1 agent-1, job-4 agent-1, job-2 agent-1
         0s assign job-1 agent-1 job-2 agent-1 job-3 agent-1 -> offer L1 agent-1 job-1#1, offer L2 agent-1 job-2#1, not job-3: the project has reached its slot limit
         0s show wait job-3 agent-1  -> the project has reached its slot limit of 2
         1s set p slots=0            -> dispatch
         1s show place agent-1       -> job-4 agent-1, job-3 agent-1",
    );
}

#[test]
fn request_ids_are_scoped_and_limited_per_project() {
    check(
        "0s  project p
         0s  set p requests=2
         0s  admit R1 a by=ada
         0s  admit R1 a by=ada project=other  -> run-2, dispatch
         0s  admit R2 a by=bo
         0s  admit R3 a by=cy                 -> ! the project has too many requests (2, and the limit is 2); each request counts for a day, and an admin can raise the limit with `stead project set --requests`
         0s  admit R1 a by=ada                -> run-1 again
         0s  cancel run-1 C1                  -> run-1 is cancelled, dispatch
         25h admit R3 a by=cy",
    );
}

#[test]
fn busy_project_does_not_evict_the_runs_of_other_projects() {
    check(
        "0s admit R1 project=quiet
         1s admit R2 project=busy
         2s admit R3 project=busy
         3s admit R4 project=busy
         4s admit R5 project=quiet
         4s show not-kept 5 -> none
         4s show not-kept 4 -> run-2
         4s show not-kept 2 -> run-2 run-1 run-3
         5s set quiet kept=1
         5s show not-kept 5 -> run-1",
    );
}

#[test]
fn new_project_inherits_nothing_from_a_removed_namesake() {
    check(
        "0s project p
         0s set p repository=acme/web
         0s grant ada p manage
         0s secret p token
         0s project q
         0s set q repository=acme/web   -> ! repository `acme/web` belongs to project `p`; remove it from that project first
         0s admit R1 a trust=own
         1s remove-project p            -> run-1 is cancelled
         1s show rights ada p           -> none
         1s retry run-1 Q1              -> ! the project is being removed; its name becomes available when its runs have finished
         1s project p                   -> ! the project is being removed; its name becomes available when its runs have finished
         1s set q repository=acme/web
         1s show not-kept 100           -> run-1
         2s retire run-1
         2s project p
         2s show projects               -> p@3 q@2
         3s secret p late number=1      -> ! project not found
         3s admit R2 a trust=own number=1 -> ! project not found
         3s admit R3 a trust=trusted
         3s show secrets run-2          -> none",
    );
}

#[test]
fn unused_projects_are_evicted_and_ids_are_never_reused() {
    let mut stage = Stage::default();
    stage.execute("0s project a \n 0s secret a token \n 0s admit R1 x project=b");
    for number in 3..=13 {
        stage.execute(&format!("0s project p{number}"));
    }
    let has = |stage: &Stage, name: &str| stage.state.project(&name.parse().unwrap()).is_some();
    assert_eq!(["a", "b", "p3", "p4"].map(|name| has(&stage, name)), [true, true, false, true]);
    let after = ["a drill", "in earnest"].map(|cluster| {
        let (mut state, name) = (stage.state.clone(), "after".parse().unwrap());
        let found = Proposal::RestoreCluster { cluster_id: cluster.into(), held: true, age_ms: 0 };
        state.apply(state.now(), found).unwrap();
        state.apply(state.now(), Proposal::OpenProject { name: Clone::clone(&name) }).unwrap();
        state.project(&name).unwrap().id.counter()
    });
    assert!(after[0].min(after[1]) > RUNS_GAP && after[0].abs_diff(after[1]) >= RUNS_GAP);
}

/// Scenario lines that are interleaved with the random proposals.
///
/// Their jobs avoid the keys `b` and `h`. The random proposals add jobs with `max-parallel` under
/// those keys. Sharing a key would create a matrix in which only some jobs have `max-parallel`,
/// which the planner never produces.
const LINES: [&str; 14] = [
    "project p",
    "project p",
    "set p slots=1",
    "set p slots=0 kept=1",
    "set p queued=3 requests=4",
    "set p queued=0 requests=0 forks=off",
    "remove-project p",
    "grant ada p run",
    "secret p token",
    "admit F1 a z(group=g) trust=foreign group=h cancels",
    "admit F2 a trust=foreign ref=8 group=g",
    "admit T1 a z c trust=trusted group=g",
    "admit O1 a z trust=own",
    "agent a1 slots=3 on=foreign/self-hosted",
];

proptest! {
    #![proptest_config(some_cases())]

    #[test]
    fn random_proposals_respect_limits_and_isolate_untrusted_runs(steps in vec((step(), 0usize..30), 0..120)) {
        let mut stage = Stage::default();
        for (step, line) in steps {
            let now = stage.state.now().plus_ms(elapsed_ms(step[1]));
            let project = "p".parse().unwrap();
            let left = [Trust::Own, Trust::Foreign].map(|it| stage.state.slots_left(&project, it));
            let left: Option<u32> = left.into_iter().sum();
            let (connected, memory) = (all_agents(&stage.state), &mut Memory::default());
            let proposal = match LINES.get(line) {
                Some(line) => stage.proposal_of(line),
                None if line > 26 => {
                    Proposal::Assign { assignments: place(&stage.state, now, &connected, 9, memory) }
                }
                None => proposal(&stage.state, step),
            };
            let effects = stage.apply(now, proposal).unwrap_or_default();
            let offers = effects.iter().filter(|it| matches!(it, Effect::Offer { .. })).count();
            prop_assert!(left.is_none_or(|left| offers <= left as usize));
            let refused = effects.iter().find(|it| matches!(it, Effect::NotAssigned { .. }));
            prop_assert!(line <= 26 || refused.is_none(), "{refused:?}");
            for job in stage.state.leased() {
                let run = stage.state.run(job.run).unwrap();
                if run.definition.trust() == Trust::Foreign {
                    let labels = &stage.state.agent(job.agent.unwrap()).unwrap().definition.labels;
                    prop_assert!(labels.iter().any(|label| label.starts_with(UNTRUSTED_LABEL_PREFIX)));
                    prop_assert_eq!(stage.state.secrets_of(run).count(), 0);
                }
            }
        }
    }
}
