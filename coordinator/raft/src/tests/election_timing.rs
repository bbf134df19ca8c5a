//! Tests election timing. A cluster with delayed messages must keep a leader, and a cluster without
//! delays must replace a failed leader quickly.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use steading_model::Timestamp;

use crate::CheckpointPolicy;
use crate::node::{ELECTION_TICKS, TICK_MS};
use crate::simulation::faulty_file_system::{Dice, SimFs};
use crate::simulation::member::{Member, SimMessage};
use crate::simulation::step_replica::{Layout, MemStore};

const MEMBERS: [u64; 3] = [1, 2, 3];
const SEEDS: u64 = 4;
const SECOND: u64 = 1_000 / TICK_MS;

#[test]
fn cluster_with_constant_delays_keeps_a_leader() {
    // Arguments: the one-way delay in milliseconds, and the longest allowed time without a commit
    // in seconds.
    check(0..=0, 1);
    check(50..=100, 2);
    check(200..=700, 12);
    check(500..=1_000, 20);
}

/// Lets the members adapt for 30 seconds, and then measures the longest time without a commit over
/// one minute.
fn check(late_ms: RangeInclusive<u64>, seconds_max: u64) {
    let mut longest = 0;
    for seed in 1..=SEEDS {
        let mut group = DelayedCluster::found(seed, &late_ms);
        group.run(30 * SECOND);
        group.pause = 0;
        group.run(60 * SECOND);
        longest = longest.max(group.pause);
    }
    println!("{late_ms:?} ms late: nothing was committed for {} ms at most", longest * TICK_MS);
    assert!(longest <= seconds_max * SECOND, "{late_ms:?} ms late: {longest} ticks");
}

#[test]
fn leaders_that_die_one_after_another_are_replaced_as_soon_as_the_first() {
    let mut waits = Vec::new();
    for seed in 1..=SEEDS {
        let mut group = DelayedCluster::found(seed, &(0..=0));
        group.run(5 * SECOND);
        for _ in 0..10 {
            let dead = group.leader().expect("somebody leads");
            group.members.get_mut(&dead).expect("it is there").is_suspended = true;
            let begun = group.now;
            while group.leader().is_none_or(|leader| leader == dead) {
                group.tick();
                assert!(group.now - begun < 60 * SECOND, "seed {seed}: nobody leads");
            }
            waits.push(group.now - begun);
            group.run(SECOND);
            group.members.get_mut(&dead).expect("it is there").is_suspended = false;
            group.run(5 * SECOND);
        }
    }
    waits.sort_unstable();
    let (half, most) = (waits[waits.len() / 2], waits[waits.len() - 1]);
    println!("another led after {} ms, {} ms at most", half * TICK_MS, most * TICK_MS);
    // The median is one election. Split votes may add up to two more.
    let election = 2 * ELECTION_TICKS as u64;
    assert!(half <= election && most <= 3 * election, "{waits:?}");
}

#[test]
fn exited_leader_is_replaced_quickly_and_false_reports_are_harmless() {
    let mut waits = Vec::new();
    for seed in 1..=SEEDS {
        let mut group = DelayedCluster::found(seed, &(0..=0));
        group.run(5 * SECOND);
        let leader = group.leader().expect("somebody leads");
        let others = MEMBERS.into_iter().filter(|id| *id != leader).collect::<Vec<_>>();
        for minute in 0..60 {
            let wrong = others[minute % others.len()];
            group.with(wrong, |member| member.member_exited(leader));
            group.run(SECOND);
            assert_eq!(group.leader(), Some(leader), "seed {seed}");
        }
        // Both followers learn of the exit, one tick apart.
        group.members.get_mut(&leader).expect("it is there").is_suspended = true;
        let begun = group.now;
        for other in others {
            group.with(other, |member| member.member_exited(leader));
            group.tick();
        }
        while group.leader().is_none() {
            group.tick();
            assert!(group.now - begun < 60 * SECOND, "seed {seed}: nobody leads");
        }
        waits.push((group.now - begun) * TICK_MS);
    }
    println!("another led after {waits:?} ms");
    assert!(waits.iter().all(|wait| *wait <= 150), "{waits:?} ms");
}

#[test]
fn slow_network_causes_no_unnecessary_elections() {
    // One-way delays in milliseconds, typical of links between zones, regions and continents.
    for late_ms in [0..=25, 25..=50, 50..=100] {
        let (mut waits, mut terms) = (Vec::new(), Vec::new());
        for seed in 1..=5 * SEEDS {
            let mut group = DelayedCluster::found(seed, &late_ms);
            group.run(5 * SECOND);
            let (leader, term) = (group.leader().expect("somebody leads"), group.term());
            let others = Vec::from_iter(MEMBERS.into_iter().filter(|id| *id != leader));
            // False exit reports reach each follower in turn, as when a middlebox refuses
            // connections.
            for wrong in others.iter().cycle().take(6) {
                group.with(*wrong, |member| member.member_exited(leader));
                group.run(SECOND);
            }
            assert_eq!(group.term(), term, "seed {seed}, {late_ms:?} ms late");
            // The leader now really exits. After its last messages arrive, each connection attempt
            // reports the exit.
            group.members.get_mut(&leader).expect("it is there").is_suspended = true;
            let begun = group.now;
            group.run(late_ms.end() / TICK_MS);
            while group.leader().is_none() {
                others
                    .iter()
                    .for_each(|other| group.with(*other, |member| member.member_exited(leader)));
                group.tick();
                assert!(group.now - begun < 60 * SECOND, "seed {seed}: nobody leads");
            }
            waits.push((group.now - begun) * TICK_MS);
            terms.push(group.term() - term);
        }
        println!("{late_ms:?} ms late: another led after {waits:?} ms, and {terms:?} elections");
        assert!(terms.iter().all(|terms| *terms == 1), "{late_ms:?} ms late: {terms:?}");
    }
}

#[test]
fn barred_replica_does_not_campaign_when_the_leader_exits() {
    for seed in 1..=SEEDS {
        let mut group = DelayedCluster::found(seed, &(0..=0));
        group.run(5 * SECOND);
        let leader = group.leader().expect("somebody leads");
        let others = MEMBERS.into_iter().filter(|id| *id != leader).collect::<Vec<_>>();
        group.with(others[0], |member| member.bar_disk(true));
        group.members.get_mut(&leader).expect("it is there").is_suspended = true;
        let begun = group.now;
        // Each connection attempt reports the exit again.
        while group.leader().is_none() {
            others
                .iter()
                .for_each(|other| group.with(*other, |member| member.member_exited(leader)));
            group.tick();
            assert!(group.now - begun < 60 * SECOND, "seed {seed}: nobody leads");
        }
        assert_eq!(group.leader(), Some(others[1]), "seed {seed}");
    }
}

struct DelayedCluster {
    now: u64,
    dice: Dice,
    late_ticks: RangeInclusive<u64>,
    members: BTreeMap<u64, DelayedMember>,
    /// Messages in transit with their senders, keyed by arrival tick and send order.
    letters: BTreeMap<(u64, u64), (u64, SimMessage)>,
    sent: u64,
    /// The highest applied index on any member, and the tick at which it was reached.
    applied: (u64, u64),
    /// The longest time without a newly applied entry, in ticks.
    pause: u64,
}

struct DelayedMember {
    member: Member,
    /// True while the member's process is suspended.
    is_suspended: bool,
    /// The arrival tick of the last message to each recipient, so that messages stay in order.
    last: BTreeMap<u64, u64>,
}

impl DelayedCluster {
    fn found(seed: u64, late_ms: &RangeInclusive<u64>) -> Self {
        let one = |id: u64| {
            let cadence = CheckpointPolicy {
                checkpoint_entries: 1 << 20,
                checkpoint_ms: 1 << 30,
                snapshot_bytes: 1 << 30,
            };
            let layout = Layout {
                vfs: Arc::new(SimFs::new()),
                dir: PathBuf::from("/replica"),
                segment_bytes: 64 << 10,
                frame_bytes: 1 << 10,
                cadence,
            };
            Member::found(&layout, id, &MEMBERS, steading_core::FEATURE_LEVEL).unwrap();
            let store = Box::new(MemStore::default());
            let member = Member::open(&layout, store, None, seed * 10 + id).unwrap();
            (id, DelayedMember { member, is_suspended: false, last: BTreeMap::new() })
        };
        Self {
            now: 0,
            dice: Dice::new(seed),
            late_ticks: late_ms.start() / TICK_MS..=late_ms.end() / TICK_MS,
            members: MEMBERS.into_iter().map(one).collect(),
            letters: BTreeMap::new(),
            sent: 0,
            applied: (0, 0),
            pause: 0,
        }
    }

    fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Returns the running member that leads in the highest term.
    fn leader(&self) -> Option<u64> {
        let running = self.members.iter().filter(|(_, one)| !one.is_suspended);
        let leaders = running.filter_map(|(id, one)| Some((one.member.leads()?, *id)));
        leaders.max().map(|(_, id)| id)
    }

    /// Returns the highest term on any member.
    fn term(&self) -> u64 {
        self.members.values().map(|one| one.member.standing().0).max().unwrap_or_default()
    }

    fn tick(&mut self) {
        self.now += 1;
        for id in MEMBERS {
            let now = self.now;
            self.with(id, |member| {
                member.tick();
                // Keep a steady load of proposals.
                if now.is_multiple_of(4) && member.leads().is_some() {
                    let said = Member::announcement(
                        id,
                        Member::founders_storage(id),
                        steading_core::FEATURE_LEVEL,
                    );
                    member.propose(Timestamp::from_ms(now * TICK_MS), vec![(now, said)]);
                }
            });
        }
        while let Some(entry) = self.letters.first_entry().filter(|entry| entry.key().0 <= self.now)
        {
            let (from, letter) = entry.remove();
            let (to, snapshot) = (letter.to(), letter.is_snapshot());
            let mut taken = false;
            self.with(to, |member| taken = member.step(letter).is_ok());
            if snapshot {
                self.with(from, |member| member.snapshot_sent(to, taken));
            }
        }
        let applied =
            self.members.values().map(|one| one.member.applied()).max().unwrap_or_default();
        if applied > self.applied.0 {
            self.applied = (applied, self.now);
        }
        self.pause = self.pause.max(self.now - self.applied.1);
    }

    /// Runs an action on a running member, and queues the messages that it sends.
    fn with(&mut self, id: u64, run: impl FnOnce(&mut Member)) {
        let Some(one) = self.members.get_mut(&id).filter(|one| !one.is_suspended) else { return };
        run(&mut one.member);
        let happened = one.member.process().unwrap();
        let early = one.member.sent_early();
        for letter in early.into_iter().chain(happened.letters) {
            let (least, most) = (*self.late_ticks.start(), *self.late_ticks.end());
            let arrives = self.now + least + self.dice.below(most - least + 1);
            let last = one.last.entry(letter.to()).or_default();
            *last = arrives.max(*last);
            self.sent += 1;
            self.letters.insert((*last, self.sent), (id, letter));
        }
    }
}
