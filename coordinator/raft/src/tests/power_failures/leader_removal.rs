//! Tests leaders that are removed or lost during a membership change.

use raft::eraftpb::ConfChangeType;

use super::{Scenario, changes};
use crate::membership::Membership;

/// A leader elected during a joint configuration may not be a voter in the new configuration, and
/// may commit its own removal. The Raft library alone would let it keep leading.
#[test]
fn a_leader_that_is_out_of_the_group_steps_down() {
    let mut scenario = Scenario::begin(1);
    scenario.calm = true;
    scenario.until("the founder to lead", |scenario| scenario.leads(1));
    scenario
        .propose_change(1, changes(&[(2, ConfChangeType::AddNode), (3, ConfChangeType::AddNode)]));
    scenario.until("three voters", |scenario| {
        scenario.end_change(1);
        scenario.all_have(&[1, 2, 3], |group| group.voters.len() == 3 && !group.is_joint())
    });
    scenario.propose_change(1, changes(&[(2, ConfChangeType::RemoveNode)]));
    scenario.until("all to be in the middle of it", |scenario| {
        scenario.all_have(&[1, 2, 3], Membership::is_joint)
    });
    scenario.with(1, |node, _| node.transfer(Some(2)));
    scenario.until("the one that leaves to lead", |scenario| scenario.leads(2));
    scenario.end_change(2);
    scenario.until("another to lead", |scenario| {
        !scenario.leads(2) && (scenario.leads(1) || scenario.leads(3))
    });
    assert!(scenario.all_have(&[1, 3], |group| group.voters.len() == 2 && !group.is_joint()));
}

#[test]
fn cluster_survives_losing_the_founder_once_the_change_completes() {
    for seed in 1..=20 {
        let mut scenario = Scenario::begin(seed);
        scenario.calm = true;
        scenario.until("the founder to lead", |scenario| scenario.leads(1));
        scenario.propose_change(1, changes(&[2, 3].map(|id| (id, ConfChangeType::AddNode))));
        scenario.until("the middle of it", |scenario| {
            scenario.all_have(&[1, 2, 3], Membership::is_joint)
        });
        scenario.end_change(1);
        let is_over = (0..3000).any(|_| {
            if scenario.network.is_empty() {
                scenario.tick();
            }
            scenario.deliver();
            scenario.with(1, |node, _| node.status().is_changing) == Some(false)
        });
        assert!(is_over, "seed {seed}");
        scenario.network.clear();
        scenario.members.remove(&1);
        scenario.until(&format!("a leader, seed {seed}"), |scenario| {
            scenario.leads(2) || scenario.leads(3)
        });
    }
}

impl Scenario {
    /// Advances time and delivers all messages until `holds` is true.
    pub(super) fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        for _ in 0..3000 {
            if holds(self) {
                return;
            }
            self.tick();
            while !self.network.is_empty() {
                self.deliver();
            }
            (1..=4).for_each(|id| self.keep(id));
        }
        panic!("waited for {what}");
    }

    pub(super) fn leads(&self, id: u64) -> bool {
        let live = self.members[&id].live.as_ref();
        live.is_some_and(|(node, _)| node.raft_status().leads)
    }

    pub(super) fn all_have(&self, ids: &[u64], wanted: impl Fn(&Membership) -> bool) -> bool {
        let live = |id: &u64| self.members[id].live.as_ref();
        ids.iter().all(|id| live(id).is_some_and(|(node, _)| wanted(&node.membership())))
    }
}
