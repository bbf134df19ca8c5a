//! Runs `steading_sim`, the deterministic simulation of a whole farm in virtual time, with many
//! seeds. Also checks that the simulation detects deliberately injected bugs.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::available_parallelism;

use steading_sim::{
    Focus, Mutation, Options, Report, Seen, Tally, Violation, minimise, run, with_mutation,
};

/// Default number of seeds. `STEADING_SIM_SEEDS` overrides it, `STEADING_SIM_STEPS` overrides
/// `STEPS`, and `STEADING_SIM_FIRST` sets the first seed.
const SEEDS: u64 = 200;
const STEPS: u64 = 2_500;

/// Number of seeds in the short test that `cargo test` runs by default.
const SMOKE_SEEDS: u64 = 20;

/// A test with at least this many steps, summed over all seeds, must reach every kind of event that
/// the simulation counts.
const STEPS_FOR_EVERYTHING: u64 = 10_000_000;

/// How many of the counted kinds of event a default-sized test may miss. Some events occur only in
/// long simulations.
const RARE_MAX: usize = 4;

/// Number of steps within which an injected bug must be detected.
const BUG_STEPS: u64 = 6_000;

/// Number of seeds that must each detect an injected bug.
const BUG_SEEDS: usize = 3;

/// Maximum number of simulations used to shrink the fault list of a failing seed.
const MINIMISE_TRIES: usize = 60;

/// Number of failing seeds after which the search stops.
const FAILURES_MAX: usize = 20;

#[test]
fn a_few_seeds_of_each_focus_keep_the_invariants() {
    for focus in [Focus::OldDisks, Focus::Upgrade, Focus::Promotion, Focus::Calls] {
        check_seeds(SMOKE_SEEDS / 4, Some(focus));
    }
    check_seeds(SMOKE_SEEDS, None);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn no_seed_breaks_a_promise() {
    let mut tally = check_seeds(SEEDS, None);
    tally.add(&check_seeds(SEEDS / 3, Some(Focus::OldDisks)));
    tally.add(&focused(
        SEEDS / 4,
        Focus::Upgrade,
        &[Seen::Upgraded, Seen::WentBack, Seen::Deleted, Seen::ForeignOffered, Seen::SecretsGiven],
    ));
    let refused = [
        Seen::Deployed,
        Seen::OwnVotes,
        Seen::VotesWithoutRight,
        Seen::LoweringHeld,
        Seen::VotesVoided,
    ];
    tally.add(&focused(SEEDS / 10, Focus::Promotion, &refused));
    tally.add(&focused(
        SEEDS / 8,
        Focus::Calls,
        &[Seen::BehindLock, Seen::LockLost, Seen::Retried],
    ));
    println!("{} disks went back", tally.of(Seen::PutBack) + tally.of(Seen::PutBackWhole));
    let missing = tally.missing();
    println!("never happened: {missing:?}");
    let (seeds, steps) =
        (env_number("STEADING_SIM_SEEDS", SEEDS), env_number("STEADING_SIM_STEPS", STEPS));
    let rare = if seeds * steps >= STEPS_FOR_EVERYTHING { 0 } else { RARE_MAX };
    let enough = seeds >= SEEDS && steps >= STEPS;
    assert!(!enough || missing.len() <= rare, "never happened: {missing:?}");
}

/// Runs simulations that concentrate on `focus`, and asserts that every event in `all` occurred.
fn focused(seeds: u64, focus: Focus, all: &[Seen]) -> Tally {
    let tally = check_seeds(seeds, Some(focus));
    for &seen in all {
        let few = std::env::var_os("STEADING_SIM_SEEDS").is_some();
        assert!(few || tally.of(seen) > 0, "never happened: {seen:?}");
    }
    tally
}

/// Runs `seeds` simulations, or as many as `STEADING_SIM_SEEDS` specifies. Panics with a minimized
/// example if one fails.
fn check_seeds(seeds: u64, focus: Option<Focus>) -> Tally {
    let (seeds, steps) =
        (env_number("STEADING_SIM_SEEDS", seeds), env_number("STEADING_SIM_STEPS", STEPS));
    let options = |seed| Options { focus, ..Options::new(seed, steps) };
    let first = env_number("STEADING_SIM_FIRST", 0);
    let begun = std::time::Instant::now();
    let mut tally = Tally::default();
    let (mut played, mut virtual_ms, mut failed) = (0, 0, Vec::new());
    for (seed, outcome) in run_seeds(first..first + seeds, |seed| run(&options(seed))) {
        match outcome {
            Ok(report) => {
                tally.add(&report.tally);
                played += report.steps;
                virtual_ms += report.virtual_ms;
            }
            Err(found) => {
                println!("seed {seed} fails at step {}: {}", found.steps, found.what);
                failed.push(found);
            }
        }
    }
    let took = begun.elapsed();
    println!("{seeds} seeds, {played} steps, {virtual_ms} virtual ms in {took:?}\n{tally}");
    if let Some(found) = failed.into_iter().next() {
        let options = options(found.seed);
        let replay = format!(
            "STEADING_SIM_FIRST={} STEADING_SIM_SEEDS=1 STEADING_SIM_STEPS={steps} \
             cargo test -p steading-protocol-tests no_seed -- --ignored --nocapture",
            found.seed
        );
        panic!("{}replay it: {replay}", minimise(&options, found, MINIMISE_TRIES));
    }
    tally
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..5 {
        let options = Options::new(seed, STEPS);
        let (first, second) = (run(&options), run(&options));
        match (first, second) {
            (Ok(first), Ok(second)) => assert_eq!(first, second, "seed {seed}"),
            (Err(first), Err(second)) => assert_eq!(first.hash, second.hash, "seed {seed}"),
            (first, second) => panic!("seed {seed}: once {first:?}, then {second:?}"),
        }
    }
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn an_acknowledgement_before_fdatasync_is_found() {
    check_found(Mutation::AcknowledgeBeforeSync, 60);
}

#[test]
fn a_skipped_epoch_check_is_found() {
    check_found(Mutation::SkipEpochCheck, 80);
}

#[test]
fn a_rejection_that_is_applied_partially_is_found() {
    check_found(Mutation::ApplyRejectionPartially, 10);
}

#[test]
fn an_epoch_that_is_used_again_is_found() {
    check_found(Mutation::ReuseId, 10);
}

#[test]
fn a_stale_leader_that_renews_is_found() {
    check_found(Mutation::StaleLeaderRenews, 30);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_run_that_is_planned_twice_is_found() {
    check_found(Mutation::PlanTwice, 80);
}

#[test]
fn a_disk_that_went_back_and_is_trusted_is_found() {
    check_found(Mutation::TrustOldDisks, 60);
}

#[test]
fn a_level_that_is_raised_above_an_old_replica_is_found() {
    check_found(Mutation::RaiseLevelEarly, 20);
}

#[test]
fn a_vote_that_is_not_counted_again_is_found() {
    check_found(Mutation::VotesStay, 30);
}

#[test]
fn a_call_that_gives_its_group_back_early_is_found() {
    check_found(Mutation::LockGoesEarly, 10);
}

/// Asserts that `mutation` violates an invariant in `BUG_SEEDS` of the first `seeds` seeds, and
/// that those seeds pass without the mutation.
fn check_found(mutation: Mutation, seeds: u64) {
    let (mut found, mut played) = (Vec::new(), 0);
    for seed in 0..seeds {
        played += 1;
        let options = options_for(mutation, seed);
        let Err(violation) = with_mutation(Some(mutation), || run(&options)) else { continue };
        println!("{mutation:?}: seed {seed}, step {}: {}", violation.steps, violation.what);
        if let Err(violation) = run(&options) {
            panic!("seed {seed} fails without the bug: {violation}");
        }
        if std::env::var_os("STEADING_SIM_TELL").is_some() {
            let least = || minimise(&options, violation, MINIMISE_TRIES);
            println!("{}", with_mutation(Some(mutation), least));
        }
        found.push(seed);
        if found.len() == BUG_SEEDS {
            break;
        }
    }
    println!("{mutation:?}: found in {} of {played} seeds: {found:?}", found.len());
    assert_eq!(found.len(), BUG_SEEDS, "{mutation:?} is found in {found:?} only");
}

/// Returns options that focus on the faults that expose `mutation`. For example, late responses
/// from paused leaders and late agent reports are otherwise rare.
fn options_for(mutation: Mutation, seed: u64) -> Options {
    let options = Options::new(seed, BUG_STEPS);
    match mutation {
        Mutation::StaleLeaderRenews => Options {
            focus: Some(Focus::PausedLeaders),
            replicas: Some(3),
            ..Options::new(seed, 2 * BUG_STEPS)
        },
        Mutation::TrustOldDisks => {
            Options { focus: Some(Focus::OldDisks), replicas: Some(3), ..options }
        }
        Mutation::SkipEpochCheck => Options { focus: Some(Focus::LateAgents), ..options },
        Mutation::RaiseLevelEarly => Options { focus: Some(Focus::Upgrade), ..options },
        Mutation::VotesStay => Options { focus: Some(Focus::Promotion), ..options },
        Mutation::LockGoesEarly => Options { focus: Some(Focus::Calls), ..options },
        _ => options,
    }
}

type Outcome = Result<Report, Box<Violation>>;

/// Runs the seeds in parallel, with one thread per CPU, and returns their outcomes by seed. Stops
/// early after `FAILURES_MAX` failures.
fn run_seeds(
    seeds: std::ops::Range<u64>,
    one: impl Fn(u64) -> Outcome + Sync,
) -> BTreeMap<u64, Outcome> {
    let next = AtomicU64::new(seeds.start);
    let outcomes = Mutex::new(BTreeMap::new());
    let failures = AtomicU64::new(0);
    let work = || {
        while failures.load(Ordering::Relaxed) < FAILURES_MAX as u64 {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                break;
            }
            let outcome = one(seed);
            failures.fetch_add(u64::from(outcome.is_err()), Ordering::Relaxed);
            outcomes.lock().expect("nobody panics with it").insert(seed, outcome);
        }
    };
    let threads = env_number("STEADING_SIM_THREADS", 0) as usize;
    let threads = match threads {
        0 => available_parallelism().map_or(1, NonZero::get),
        threads => threads,
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    outcomes.into_inner().expect("nobody panics with it")
}

fn env_number(variable: &str, otherwise: u64) -> u64 {
    std::env::var(variable).map_or(otherwise, |value| value.parse().expect("a number"))
}
