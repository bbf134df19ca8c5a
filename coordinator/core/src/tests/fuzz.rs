//! Seeded random scenarios that mix valid proposals, extreme proposals and corrupted encodings.
//!
//! `FUZZ_STORIES` sets the number of scenarios, and `FUZZ_FROM` sets the first seed.

use std::collections::BTreeMap;

use steading_model::Timestamp;
use steading_model::codec::{Decode, Encode};

use crate::placement::{Memory, place};
use crate::testkit::Stage;
use crate::tests::extreme_proposals::{Dice, check_bounds, extreme_proposal};
use crate::tests::properties::{KINDS, Step, all_agents, elapsed_ms, proposal};
use crate::{
    Assignment, FEATURE_LEVEL, ImageError, LEVEL_0_1, LEVEL_0_2, LEVEL_0_3, Proposal, State,
};

/// The default number of scenarios, which is small enough to run in every build.
const SCENARIOS: u64 = 40;

/// The number of proposals per scenario.
const PROPOSALS_PER_SCENARIO: u64 = 100;

#[test]
fn random_scenarios_preserve_invariants() {
    let asked = |variable, otherwise| {
        let said = std::env::var_os(variable).and_then(|value| value.into_string().ok());
        said.map_or(otherwise, |value| value.parse::<u64>().expect("a number"))
    };
    let first = asked("FUZZ_FROM", 1);
    let mut seen = BTreeMap::new();
    for seed in first..first + asked("FUZZ_STORIES", SCENARIOS) {
        let known = std::panic::catch_unwind(|| run_scenario(seed));
        let counts = known.unwrap_or_else(|_| panic!("the story of seed {seed} ends here"));
        for (what, count) in counts {
            *seen.entry(what).or_insert(0) += count;
        }
    }
    println!("{seen:?}");
    // Check that every kind of outcome occurred. Otherwise the test proved nothing.
    let all = ["accepted", "refused", "unreadable", "image refused", "image read"];
    assert!(all.iter().all(|what| seen.contains_key(what)), "{seen:?}");
}

/// A change to `apply` without a new feature level has two consequences. Replicas at the same level
/// stop, because their hash chains differ. A new version that replays an old log can also run jobs
/// twice.
#[test]
fn what_proposals_do_changes_only_with_a_feature_level() {
    let played = |level| {
        let (mut answers, mut chains) = (blake3::Hasher::new(), blake3::Hasher::new());
        for seed in 1..=SCENARIOS {
            let (mut random, mut state) = (Random(seed), Stage::at_level(level).state);
            for _ in 0..10 * PROPOSALS_PER_SCENARIO {
                let mut step: Step = random.bytes(6).try_into().expect("six bytes");
                step[0] %= KINDS;
                let (now, mut proposal) =
                    (state.now().plus_ms(elapsed_ms(step[1])), proposal(&state, step));
                if let Proposal::Assign { assignments } = &mut proposal {
                    // Choose assignments without the placement policy, which may change at any
                    // level.
                    let (jobs, agents) =
                        (state.jobs.iter().filter(|it| it.1.is_queued()), all_agents(&state));
                    let pairs = jobs
                        .skip(usize::from(step[2] % 2))
                        .zip(agents.iter().cycle().skip(step[3].into()));
                    *assignments =
                        Vec::from_iter(pairs.take(3).map(|((job, _), &(agent, incarnation))| {
                            Assignment { job: *job, agent, incarnation }
                        }));
                }
                if let Proposal::AdmitReplica { level: known, .. }
                | Proposal::UpdateReplica { level: known, .. } = &mut proposal
                {
                    // Use a fixed supported level, so that adding a feature level does not change
                    // the seeded scenarios of released levels.
                    *known = level.max(LEVEL_0_2);
                }
                let answer = state.apply(now, proposal).ok();
                answers.update(format!("{answer:?}").as_bytes());
            }
            chains.update(format!("{:?}", state.chain()).as_bytes());
        }
        [answers, chains].map(|it| it.finalize().to_hex()[..8].to_owned())
    };
    let unless = "unless only these scenarios have changed, or how an effect is printed";
    let [answers, _] = played(LEVEL_0_1);
    assert_eq!(answers, "050481e4", "release 0.1.0 behaves differently; {unless}");
    let [answers, chains] = played(LEVEL_0_2);
    assert_eq!(answers, "10ef16a3", "release 0.2.0 behaves differently; {unless}");
    assert_eq!(chains, "e1bf423e", "the rows of release 0.2.0 changed; {unless}");
    assert_eq!(
        (FEATURE_LEVEL, played(FEATURE_LEVEL)),
        (LEVEL_0_3, ["36e1cf86", "518bbec6"].map(str::to_owned)),
        "update these hashes only if this level is not released yet"
    );
}

fn run_scenario(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut random = Random(seed);
    let mut seen = BTreeMap::new();
    let mut count = |what| *seen.entry(what).or_insert(0) += 1;
    let level = if random.below(4) == 0 { LEVEL_0_1 } else { FEATURE_LEVEL };
    let mut stage = Stage::at_level(level);
    for turn in 0..PROPOSALS_PER_SCENARIO {
        let mut step: Step = random.bytes(6).try_into().expect("six bytes");
        step[0] %= KINDS;
        let mut now = stage.state.now().plus_ms(elapsed_ms(step[1]));
        let mut proposal = proposal(&stage.state, step);
        if random.below(4) == 0 {
            proposal = extreme_proposal(&stage.state, &mut Dice(random.bytes(32)));
        }
        if turn == PROPOSALS_PER_SCENARIO / 2 {
            proposal = Proposal::SetFeatureLevel { level: FEATURE_LEVEL };
        }
        if random.below(200) == 0 {
            now = Timestamp::from_ms(random.next());
        }
        if random.below(3) == 0 {
            let mut bytes = proposal.to_bytes();
            random.change(&mut bytes);
            match Proposal::from_bytes(&bytes) {
                Ok(other) => proposal = other,
                Err(_) => {
                    count("unreadable");
                    continue;
                }
            }
        }
        match stage.apply(now, proposal) {
            Ok(_) => count("accepted"),
            Err(_) => count("refused"),
        }
        check_bounds(&stage.state).expect("bounded");
        let _ = place(
            &stage.state,
            stage.state.now(),
            &all_agents(&stage.state),
            9,
            &mut Memory::default(),
        );
        let _ = stage.state.outstanding();
    }
    match damaged(&stage.state, &mut random) {
        Ok(state) => {
            count("image read");
            // The check may report an error for a corrupt state, but must not panic.
            let _ = state.check_invariants();
        }
        Err(_) => count("image refused"),
    }
    seen
}

/// Serializes the state, corrupts or removes one row, and loads the result.
fn damaged(state: &State, random: &mut Random) -> Result<State, ImageError> {
    let mut rows: Vec<_> = state.rows().collect();
    let at = random.below(rows.len() as u64) as usize;
    match random.below(4) {
        0 => random.change(&mut rows[at].0),
        1 => drop(rows.remove(at)),
        _ => random.change(&mut rows[at].1),
    }
    State::from_rows(rows)
}

/// A seeded random number generator (SplitMix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, count: u64) -> u64 {
        self.next() % count.max(1)
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next() as u8).collect()
    }

    /// Corrupts a few bytes by changing, removing or inserting them, or by truncating the input.
    fn change(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            if bytes.is_empty() {
                return;
            }
            let at = self.below(bytes.len() as u64) as usize;
            match self.below(8) {
                0 => drop(bytes.remove(at)),
                1 => bytes.insert(at, self.next() as u8),
                2 if self.below(4) == 0 => bytes.truncate(at),
                3 | 4 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][self.below(5) as usize],
                _ => bytes[at] ^= 1 << self.below(8),
            }
        }
    }
}
