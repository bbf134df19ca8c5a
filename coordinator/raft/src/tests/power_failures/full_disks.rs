//! Tests that a cluster still elects a leader when every disk is nearly full.

use raft::eraftpb::ConfChangeType;

use super::{Scenario, changes};
use crate::LeadershipBar;

/// Long enough for the time that replicas with full disks stay out of elections, plus one or two
/// elections.
const TICKS_MAX: u32 = 120;

/// All members lose their leader in the same tick and wait equally long. They must neither wait
/// forever nor keep campaigning simultaneously.
#[test]
fn leader_is_elected_even_if_all_disks_are_full() {
    for seed in 1..=20 {
        let mut scenario = Scenario::begin(seed);
        scenario.calm = true;
        scenario.until("the founder to lead", |scenario| scenario.leads(1));
        let join = changes(&[(2, ConfChangeType::AddNode), (3, ConfChangeType::AddNode)]);
        scenario.propose_change(1, join);
        scenario.until("three voters", |scenario| {
            scenario.end_change(1);
            scenario.all_have(&[1, 2, 3], |group| group.voters.len() == 3 && !group.is_joint())
        });
        for id in 1..=3 {
            scenario.with(id, |node, _| node.bar(LeadershipBar::Disk, true));
        }
        let lost = scenario.voters().into_iter().find(|id| scenario.leads(*id)).expect("a leader");
        scenario.members.get_mut(&lost).expect("a member").live = None;
        let mut ticks = 0;
        while !(1..=3).any(|id| id != lost && scenario.leads(id)) {
            scenario.in_step();
            ticks += 1;
            assert!(ticks < TICKS_MAX, "seed {seed}: nobody leads after {ticks} ticks");
        }
    }
}

impl Scenario {
    /// Advances all members by one tick, and delivers all messages in order.
    fn in_step(&mut self) {
        self.tick();
        while !self.network.is_empty() {
            let message = self.network.remove(0);
            self.with(message.to, |node, _| node.step(message));
        }
    }
}
