//! Decides which membership change or leadership transfer the leader should make next.
//!
//! The policy is a pure function, so every leader reaches the same decision from the same inputs,
//! and tests can be tables.
//!
//! Changes happen one at a time, and a new leader finishes a change in progress. Voters change only
//! through a joint configuration, which a separate change ends, so the cluster cannot lose its
//! majority between two simple changes. A leader that is being removed transfers leadership first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use steading_core::State;

use super::membership::Membership;
use super::node::ClusterView;

/// How many entries a learner may be behind the commit index and still be promoted. A lagging voter
/// counts towards the majority and would delay commits.
pub(crate) const CATCH_UP_ENTRIES_MAX: u64 = 1024;

/// Maximum number of voters. More voters would slow down every commit without a practical gain in
/// safety.
pub(crate) const VOTERS_MAX: usize = 7;

/// The leader's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct LeaderView {
    pub leader: u64,
    pub(crate) commit: u64,
    pub membership: Membership,
    /// Every replica that has a row in the state or is in the Raft configuration, by ID.
    pub members: BTreeMap<u64, Member>,
}

/// The leader's view of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// True if the state has a record of this replica. A member without a record joined before such
    /// records existed, and is never removed.
    pub(crate) known: bool,
    /// True if the member's removal was requested.
    pub removed: bool,
    /// True if the member is removed even when that leaves an even number of voters.
    pub(crate) forced: bool,
    /// The index of the last entry that the member is known to have.
    pub(crate) matched: u64,
    /// True if the member has responded recently.
    pub active: bool,
    /// True if the member's clock skew is too large for it to lead.
    pub(crate) clock_is_off: bool,
    /// The number of failed leadership transfers from this leader to the member.
    pub declined: u32,
}

/// The next action for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddLearner(u64),
    RemoveLearner(u64),
    /// Adds and removes voters in one joint configuration.
    Voters {
        add: Vec<u64>,
        remove: Vec<u64>,
    },
    /// Ends the joint configuration.
    LeaveJoint,
    /// Transfers leadership to this replica before any other change.
    Transfer(u64),
}

/// Returns the next change, if one is needed.
pub fn next_change(group: &LeaderView) -> Option<Change> {
    let membership = &group.membership;
    if membership.is_joint() {
        // During the change, the old voters may have elected a leader that is not a voter in the
        // new configuration. Such a leader must transfer leadership instead of completing the
        // change.
        return match membership.votes(group.leader) {
            true => Some(Change::LeaveJoint),
            false => group.successor().map(Change::Transfer),
        };
    }
    if group.member(group.leader).clock_is_off
        && let Some(to) = group.successor()
    {
        return Some(Change::Transfer(to));
    }
    let learners = || membership.learners.iter().copied();
    if let Some(id) = learners().find(|id| group.member(*id).removed) {
        return Some(Change::RemoveLearner(id));
    }
    let unknown_to_raft = |(id, member): (&u64, &Member)| {
        let there = membership.voters.contains(id) || membership.learners.contains(id);
        (!there && member.known && !member.removed).then_some(*id)
    };
    if let Some(id) = group.members.iter().find_map(unknown_to_raft) {
        return Some(Change::AddLearner(id));
    }
    let (add, mut remove) = group.voters_wanted()?;
    if remove.contains(&group.leader) {
        if let Some(to) = group.successor() {
            return Some(Change::Transfer(to));
        }
        // No successor exists yet, so add the new voters before removing anyone.
        remove.clear();
    }
    (!add.is_empty() || !remove.is_empty()).then_some(Change::Voters { add, remove })
}

/// Whether `replica` could be removed now without `--force`.
pub fn may_leave(group: &LeaderView, replica: u64) -> bool {
    let mut group = group.clone();
    group.members.entry(replica).or_default().removed = true;
    let votes = group.membership.voters.contains(&replica);
    !votes || group.voters_wanted().is_some_and(|(_, remove)| remove.contains(&replica))
}

impl LeaderView {
    fn member(&self, id: u64) -> Member {
        self.members.get(&id).copied().unwrap_or_default()
    }

    /// Returns the learners to promote and the voters to remove.
    fn voters_wanted(&self) -> Option<(Vec<u64>, Vec<u64>)> {
        let voters = &self.membership.voters;
        let (leaving, staying): (Vec<u64>, Vec<u64>) =
            voters.iter().partition(|id| self.member(**id).removed);
        let ready: Vec<u64> =
            self.membership.learners.iter().copied().filter(|id| self.is_ready(*id)).collect();
        let room = VOTERS_MAX.saturating_sub(staying.len()).min(ready.len());
        let odd = (0..=room).rev().find(|more| (staying.len() + more) % 2 == 1);
        let forced = leaving.iter().any(|id| self.member(*id).forced);
        let add = match odd {
            Some(more) => more,
            None if forced && staying.len() + room > 0 => room,
            None => return None,
        };
        let add = ready[..add].to_vec();
        if add.is_empty() && leaving.is_empty() {
            return None;
        }
        // A majority of the new voters must be reachable, or the cluster could never commit again.
        let wanted: BTreeSet<u64> = staying.iter().chain(&add).copied().collect();
        let there = wanted.iter().filter(|id| self.is_reachable(**id)).count();
        (there > wanted.len() / 2).then_some((add, leaving))
    }

    fn is_reachable(&self, id: u64) -> bool {
        id == self.leader || self.member(id).active
    }

    /// Whether the member is active and caught up enough to become a voter.
    pub fn is_ready(&self, id: u64) -> bool {
        let member = self.member(id);
        let behind = self.commit.saturating_sub(member.matched);
        member.active && !member.removed && behind <= CATCH_UP_ENTRIES_MAX
    }

    /// Chooses the next leader among the active, eligible voters: first by fewest declined
    /// transfers, then by longest log. Declines come first because they are the leader's only sign
    /// that a voter's disk is full.
    pub fn successor(&self) -> Option<u64> {
        let may = |id: &u64| {
            let member = self.member(*id);
            *id != self.leader && member.active && !member.removed && !member.clock_is_off
        };
        let voters = self.membership.voters.iter().copied().filter(may);
        voters.max_by_key(|id| {
            let member = self.member(*id);
            (Reverse(member.declined), member.matched, Reverse(*id))
        })
    }
}

/// Builds the leader's view of the cluster from the Raft status and the replica rows.
pub fn build_view(
    leader: u64,
    status: ClusterView,
    state: &State,
    clocks_off: &BTreeSet<u64>,
) -> LeaderView {
    let ids: BTreeSet<u64> =
        status.membership.all().chain(state.replicas().map(|row| row.id)).collect();
    let member = |id: u64| {
        let row = state.replica(id);
        let progress = status.progress.get(&id);
        Member {
            known: row.is_some(),
            removed: row.is_some_and(|row| row.removed),
            forced: row.is_some_and(|row| row.forced),
            matched: progress.map_or(0, |progress| progress.matched),
            active: progress.is_some_and(|progress| progress.active),
            clock_is_off: clocks_off.contains(&id),
            declined: 0,
        }
    };
    let members = ids.into_iter().map(|id| (id, member(id))).collect();
    let ClusterView { commit, membership, .. } = status;
    LeaderView { leader, commit, membership, members }
}

/// Converts a change to Raft's form. Learners change one at a time. Voters change in a joint
/// configuration, which a separate change ends.
pub fn to_raft(change: &Change) -> ConfChangeV2 {
    let one = |kind, id| {
        let mut one = ConfChangeSingle::default();
        one.set_change_type(kind);
        one.node_id = id;
        one
    };
    let mut all = ConfChangeV2::default();
    match change {
        Change::AddLearner(id) => all.changes.push(one(ConfChangeType::AddLearnerNode, *id)),
        Change::RemoveLearner(id) => all.changes.push(one(ConfChangeType::RemoveNode, *id)),
        Change::Voters { add, remove } => {
            all.set_transition(ConfChangeTransition::Explicit);
            let add = add.iter().map(|id| one(ConfChangeType::AddNode, *id));
            let remove = remove.iter().map(|id| one(ConfChangeType::RemoveNode, *id));
            all.changes.extend(add.chain(remove));
        }
        // An empty change leaves the joint configuration. A transfer is not a configuration change.
        Change::LeaveJoint | Change::Transfer(_) => (),
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    // Each word describes one member as a role, an ID and flags.
    //
    // Roles: `V` voter, `L` learner, `O` outgoing voter in a joint configuration, `-` not in the
    // configuration.
    //
    // Flags: `*` leader, `!` removed, `f` forced, `z` unreachable, `s` far behind, `c` skewed
    // clock, `d` declined a transfer, `?` no row.

    #[test]
    fn learners_are_promoted_to_keep_voter_count_odd() {
        check("V1*", "nothing");
        check("V1*?", "nothing");
        check("V1* -2", "learner 2");
        check("V1* L2", "nothing");
        check("V1* L2 -3", "learner 3");
        check("V1* L2 L3", "voters +2 +3");
        check("V1* L2 L3s", "nothing");
        check("V1* L2 L3z", "nothing");
        check("V1* L2 L3 L4", "voters +2 +3");
        check("V1* V2 V3 L4", "nothing");
        check("V1* V2 V3 L4 L5", "voters +4 +5");
        check("V1* V2z V3z L4 L5", "voters +4 +5");
        check("V1* V2 V3 V4 V5 V6 V7 L8 L9", "nothing");
        check("V1* V2 L3", "voters +3");
    }

    #[test]
    fn a_voter_that_leaves_is_replaced_in_one_change() {
        check("V1* V2 V3!", "nothing");
        check("V1* V2 V3!f", "voters -3");
        check("V1* V2 V3! L4", "voters +4 -3");
        check("V1* V2 V3!z L4", "voters +4 -3");
        check("V1* V2z V3!z L4", "voters +4 -3");
        check("V1* V2z V3!z L4s", "nothing");
        check("V1* V2 V3! L4 L5", "voters +4 -3");
        check("V1* V2! V3!", "voters -2 -3");
        check("V1* V2!", "voters -2");
        check("V1*! L2", "voters +2");
        check("V1*! V2", "transfer 2");
        check("V1! V2*", "voters -1");
        check("V1*! V2 V3 L4", "transfer 2");
        check("V1*! V2z V3 L4", "transfer 3");
        check("V1*! V2 V3", "nothing");
        check("V1*!f", "nothing");
        check("V1* V2z V3z V4! V5!", "nothing");
    }

    #[test]
    fn learners_that_leave_go_first() {
        check("V1* L2! L3", "no learner 2");
        check("V1* V2 V3! L4!", "no learner 4");
        check("V1* -2!", "nothing");
    }

    #[test]
    fn a_change_that_was_begun_is_finished_by_whoever_leads() {
        check("V1* V2 V3 O1 -4", "leave");
        check("V2* V3 V4 O1 O2 O3", "leave");
        check("O1*! V2 V3 V4", "transfer 2");
        check("O1*! V2z V3", "transfer 3");
        check("O1*! V2z", "nothing");
    }

    #[test]
    fn leader_with_skewed_clock_transfers_leadership() {
        check("V1*c V2 V3", "transfer 2");
        check("V1*c V2c V3", "transfer 3");
        check("V1*c", "nothing");
        check("V1*c V2d V3", "transfer 3");
        check("V1*c V2d V3ds", "transfer 2");
        check("V1*c V2d V3dd", "transfer 2");
        check("V1*c V2d V3z", "transfer 2");
    }

    #[test]
    fn may_leave_rejects_an_even_voter_count() {
        for (spec, replica, want) in [
            ("V1* V2 V3", 3, false),
            ("V1* V2 V3 L4", 3, true),
            ("V1* V2 V3 L4s", 3, false),
            ("V1* V2 V3 L4", 4, true),
            ("V1* V2 V3!", 2, true),
            ("V1* V2 V3 -4", 4, true),
            ("V1* V2 V3", 1, false),
            ("V1* V2 V3 L4", 1, true),
            ("V1* L2", 1, true),
        ] {
            assert_eq!(may_leave(&group(spec), replica), want, "{replica} of {spec}");
        }
    }

    fn check(spec: &str, want: &str) {
        let got = match next_change(&group(spec)) {
            None => "nothing".to_owned(),
            Some(Change::AddLearner(id)) => format!("learner {id}"),
            Some(Change::RemoveLearner(id)) => format!("no learner {id}"),
            Some(Change::LeaveJoint) => "leave".to_owned(),
            Some(Change::Transfer(to)) => format!("transfer {to}"),
            Some(Change::Voters { add, remove }) => {
                let add = add.iter().map(|id| format!(" +{id}"));
                let remove = remove.iter().map(|id| format!(" -{id}"));
                format!("voters{}", add.chain(remove).collect::<String>())
            }
        };
        assert_eq!(got, want, "{spec}");
    }

    fn group(spec: &str) -> LeaderView {
        let mut group = LeaderView { commit: 10_000, ..LeaderView::default() };
        for word in spec.split(' ') {
            let (role, rest) = word.split_at(1);
            let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
            let (id, flags) = rest.split_at(end);
            let id: u64 = id.parse().expect("a number behind the role");
            match role {
                "V" => group.membership.voters.push(id),
                "L" => group.membership.learners.push(id),
                "O" => group.membership.voters_outgoing.push(id),
                _ => (),
            }
            if flags.contains('*') {
                group.leader = id;
            }
            let member = Member {
                known: !flags.contains('?'),
                removed: flags.contains('!'),
                forced: flags.contains('f'),
                matched: if flags.contains('s') { 10 } else { 9_999 },
                active: !flags.contains('z'),
                clock_is_off: flags.contains('c'),
                declined: flags.matches('d').count() as u32,
            };
            group.members.entry(id).or_insert(member);
        }
        group
    }
}
