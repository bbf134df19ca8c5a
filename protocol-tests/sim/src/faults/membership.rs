//! Faults that change the cluster's membership: lost, corrupted and rolled-back disks, and added,
//! removed and replaced replicas. The leader reconciles the Raft membership using the production
//! code.
//!
//! A voter that has lost its disk still counts towards the quorum until it has left the group.
//! Losing a second disk in that period could lose committed entries, so the simulator never does
//! that. See [`World::may_lose`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use steading_core::{Proposal, Rejection};
use steading_raft::simulation::faulty_file_system::SimFs;
use steading_raft::simulation::member::Member;

use crate::checks::coverage_counters::Seen;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::replica_host::Host;
use crate::rpc_calls::{Call, CallResult, Purpose};
use crate::world::{Event, Heal, World};

/// Maximum number of replica machines, excluding those that have left permanently.
const MACHINES_MAX: usize = 6;

/// A copy of a replica's disk, used to roll the disk back later.
#[derive(Debug)]
pub(crate) struct DiskCopy {
    /// Raft ID of the replica whose disk was copied.
    id: u64,
    fs: SimFs,
    image: BTreeMap<Vec<u8>, Vec<u8>>,
    down: Us,
    whole: bool,
    swap: bool,
}

impl World {
    /// Whether the group can safely lose this machine's disk.
    pub(crate) fn may_lose(&mut self, replica: usize) -> bool {
        let Some(leader) = self.leader() else { return false };
        let Some(member) = &self.hosts[leader].member else { return false };
        let (group, host) = (member.membership(), &self.hosts[replica]);
        let is_missed = |member: &Member| {
            let group = member.membership();
            self.dead.iter().any(|id| group.contains(*id))
        };
        let all_there = !self.hosts.iter().filter_map(|host| host.member.as_ref()).any(is_missed)
            && !self.hosts.iter().any(Host::may_need_new_disk);
        let enough = !group.votes(host.id) || group.voters.len() >= 3;
        let settled = member.leads().is_some() && !group.is_joint();
        settled && all_there && enough && group.contains(host.id) && !host.is_gone
    }

    /// Replaces the replica's disk with an empty one. The machine rejoins as a new replica.
    pub(crate) fn wipe(&mut self, replica: usize, down: Us) {
        if self.may_lose(replica) {
            self.count_event(Seen::Wiped);
            let old = self.hosts[replica].id;
            self.crash(replica, down);
            self.put_new_disk(replica);
            self.operate(Proposal::RemoveReplica { replica: old, force: false });
        }
    }

    /// Forcibly removes the replica, as an operator would. Its machine rejoins as a new replica.
    pub(crate) fn remove(&mut self, replica: usize) {
        if self.may_lose(replica) {
            self.count_event(Seen::Removed);
            let id = self.hosts[replica].id;
            self.dead.insert(id);
            self.hosts[replica].rejoins = true;
            self.operate(Proposal::RemoveReplica { replica: id, force: true });
        }
    }

    /// Adds a new machine, and marks this replica for removal once the replacement is ready.
    pub(crate) fn replace(&mut self, replica: usize) {
        if self.may_lose(replica) && self.grow() {
            self.count_event(Seen::Replaced);
            self.dead.insert(self.hosts[replica].id);
            self.hosts[replica].leaves = true;
        }
    }

    /// Adds a new replica machine. Returns false if the cluster already has `MACHINES_MAX`
    /// machines.
    pub(crate) fn grow(&mut self) -> bool {
        let machines = self.hosts.iter().filter(|host| !host.is_gone).count();
        if machines >= MACHINES_MAX {
            return false;
        }
        self.count_event(Seen::Grown);
        let replica = self.hosts.len();
        let mut host = Host::new(0, self.plan.disk_us, 0, 0);
        host.storage_id = self.new_storage();
        host.is_empty = true;
        self.hosts.push(host);
        self.queue.push(self.now + S, Event::Restart { replica, life: 0 });
        true
    }

    /// Copies the replica's disk, and schedules a rollback to the copy once `after` has elapsed.
    pub(crate) fn copy_disk(
        &mut self,
        replica: usize,
        after: Us,
        down: Us,
        whole: bool,
        swap: bool,
    ) {
        let host = &self.hosts[replica];
        if host.is_empty || host.fs.is_off() || host.may_need_new_disk() {
            return;
        }
        let image = host.store.with(|rows| rows.clone());
        let copy = DiskCopy { id: host.id, fs: host.fs.copy(), image, down, whole, swap };
        self.queue.push(self.now + after, Event::Heal(Heal::PutBack(Box::new(copy))));
        let leader = self.leader();
        let lags = (0..self.hosts.len()).find(|it| *it != replica && Some(*it) != leader);
        if let Some(lags) = lags.filter(|_| swap) {
            self.crash(lags, after);
        }
    }

    /// Rolls a disk back to an earlier copy.
    ///
    /// A replica can detect some rollbacks from traces in its file system. A rollback without
    /// traces (`copy.whole`) can be detected only by comparing logs, which fails if every replica
    /// with the lost entries is down. Such a rollback is therefore injected only when all other
    /// replicas are up and have every entry.
    pub(crate) fn roll_back_disk(&mut self, copy: DiskCopy) {
        let Some(replica) = self.hosts.iter().position(|host| host.id == copy.id) else { return };
        let last = self.audit.last;
        let has_all = |host: &mut Host| {
            let there = host.member.as_mut().is_some_and(|member| member.last_index() >= last);
            host.is_gone || host.id == copy.id || there
        };
        let whole = copy.whole && self.hosts.iter_mut().all(has_all);
        if !self.injecting_faults || !self.may_lose(replica) || self.hosts[replica].is_empty {
            return;
        }
        self.count_event(if whole { Seen::PutBackWhole } else { Seen::PutBack });
        self.trace.log(self.now, || format!("the disk of replica {replica} goes back"));
        let leader = self.leader().filter(|leader| *leader != replica);
        self.crash(replica, copy.down);
        let host = &mut self.hosts[replica];
        self.audit.tally.record_disk_losses(&host.fs.losses());
        host.fs = copy.fs;
        if whole {
            host.fs.power_cycle(&mut self.dice);
        } else {
            host.fs.simulate_restore();
        }
        host.store.with(|rows| *rows = copy.image);
        host.may_lack_through = Some(last);
        if let Some(leader) = leader.filter(|_| copy.swap) {
            self.crash(leader, 2 * copy.down + S);
        }
    }

    /// Clears `may_lack_through` once the replica has recovered all entries that a disk rollback
    /// may have lost.
    pub(crate) fn check_rollback_recovery(&mut self, replica: usize) {
        let host = &mut self.hosts[replica];
        let (Some(lacks), Some(member)) = (host.may_lack_through, &mut host.member) else { return };
        if member.is_back() && member.last_index() >= lacks && member.applied() >= lacks {
            host.may_lack_through = None;
            self.count_event(Seen::PutBackHarmless);
        }
    }

    /// Replaces the disk of a replica that detected a rollback and refuses to start. The machine
    /// rejoins as a new replica.
    pub(crate) fn replace_rolled_back_disk(&mut self, replica: usize) {
        self.count_event(Seen::PutBackFound);
        let old = self.hosts[replica].id;
        self.put_new_disk(replica);
        self.operate(Proposal::RemoveReplica { replica: old, force: false });
        self.restart(replica);
    }

    /// Flips a random bit in the replica's log or snapshot, then restarts the process.
    pub(crate) fn flip_bit(&mut self, replica: usize, snapshot: bool) {
        if self.hosts[replica].member.is_none() || !self.may_lose(replica) {
            return;
        }
        let host = &mut self.hosts[replica];
        let Some(member) = &mut host.member else { return };
        // First append the frame that marks the log's last write as synced. Otherwise corruption in
        // that write would look like a write that a crash interrupted.
        if host.fs.is_off() || host.busy_until > self.now || member.seal().is_err() {
            return;
        }
        let last = member.last_index();
        let folder = if snapshot { "snapshots" } else { "wal" };
        let rots = |path: &PathBuf| {
            let counts = !snapshot || path.extension().is_some_and(|end| end == "snap");
            path.parent().is_some_and(|dir| dir.ends_with(folder)) && counts
        };
        let paths: Vec<_> = host.fs.paths().into_iter().filter(rots).collect();
        if paths.is_empty() {
            return;
        }
        let path = &paths[self.dice.below(paths.len() as u64) as usize];
        let (dice, mut flipped) = (&mut self.dice, false);
        host.fs.damage(path, |bytes| {
            // Corrupt only non-zero bytes, because zeros may be unused space.
            let mut written: Vec<&mut u8> = bytes.iter_mut().filter(|byte| **byte != 0).collect();
            if !written.is_empty() {
                let at = dice.below(written.len() as u64) as usize;
                *written[at] ^= 1 << dice.below(8);
                flipped = true;
            }
        });
        if !flipped {
            return;
        }
        if snapshot {
            host.store.with(BTreeMap::clear);
        }
        host.flipped = Some(last);
        host.corrupt_snapshot = snapshot.then(|| path.clone());
        self.count_event(if snapshot { Seen::SnapshotRotten } else { Seen::LogRotten });
        self.crash(replica, S);
    }

    /// Checks the restart after a bit flip. A replica that refused to start gets a new disk. A
    /// replica that started must still have all entries up to `last`.
    pub(crate) fn check_restart_after_bit_flip(&mut self, replica: usize, last: u64) {
        let Some(member) = &mut self.hosts[replica].member else {
            self.count_event(Seen::RotFound);
            let old = self.hosts[replica].id;
            self.put_new_disk(replica);
            return self.operate(Proposal::RemoveReplica { replica: old, force: false });
        };
        let there = member.last_index();
        if there < last {
            let what = format!("a flipped bit cost entries {there} to {last}, and nobody noticed");
            self.ensure(Err(what));
        }
    }

    fn put_new_disk(&mut self, replica: usize) {
        let storage_id = self.new_storage();
        let host = &mut self.hosts[replica];
        self.audit.tally.record_disk_losses(&host.fs.losses());
        self.dead.insert(host.id);
        let old = std::mem::replace(host, Host::new(0, self.plan.disk_us, host.rate_ppm, 0));
        (host.storage_id, host.is_empty, host.life) = (storage_id, true, old.life);
    }

    fn new_storage(&mut self) -> String {
        self.number += 1;
        format!("{:032x}", self.number)
    }

    pub(crate) fn operate(&mut self, proposal: Proposal) {
        self.start_call(Peer::Client(0), Purpose::Operate, proposal, Us::MAX);
    }

    /// Requests admission to the cluster for a replica with an empty data directory.
    pub(crate) fn request_admission(&mut self, replica: usize) {
        let host = &self.hosts[replica];
        if host.calls.is_empty() {
            let admission = Member::admission(host.storage_id.clone(), host.supported_level);
            self.start_call(Peer::Replica(replica), Purpose::Admit, admission, Us::MAX);
        }
    }

    /// Announces the replica to the leader. The response shows whether the replica is still a
    /// member.
    pub(crate) fn announce(&mut self, replica: usize) {
        let host = &self.hosts[replica];
        let announcement =
            Member::announcement(host.id, host.storage_id.clone(), host.supported_level);
        self.start_call(Peer::Replica(replica), Purpose::Announce, announcement, Us::MAX);
    }

    pub(crate) fn replica_answered(&mut self, replica: usize, call: Call, answer: CallResult) {
        match (call.purpose, answer) {
            (Purpose::Admit, Ok(_)) => {
                let host = &mut self.hosts[replica];
                let row = self.audit.state.replica_by_storage(&host.storage_id);
                let Some(row) = row else {
                    return self.ensure(Err("an admitted replica is not there".into()));
                };
                (host.id, host.is_empty) = (row.id, false);
                host.joined = Some(Member::joined(row.id, host.storage_id.clone()));
                self.count_event(Seen::Admitted);
                self.restart(replica);
            }
            (Purpose::Announce, Err(Rejection::ReplicaRemoved)) => self.stop_removed(replica),
            (Purpose::Announce, Err(Rejection::FeatureLevel { .. })) => {
                self.upgrade_outdated_replica(replica)
            }
            (purpose, Err(rejection)) => {
                let what = format!("replica {replica}: {purpose:?} was refused: {rejection}");
                self.ensure(Err(what));
            }
            _ => (),
        }
    }

    /// Performs the operator's duties: removes replaced replicas, and stops the processes of
    /// removed replicas.
    pub(crate) fn retire_machines(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(member) = self.hosts[leader].member.as_ref().filter(|it| it.leads().is_some())
        else {
            return;
        };
        let group = member.membership();
        let (mut leaving, mut left) = (Vec::new(), Vec::new());
        for (replica, host) in self.hosts.iter().enumerate() {
            if host.leaves && member.may_leave(host.id) {
                leaving.push((replica, host.id));
            }
            let removed = member.state().replica(host.id).is_some_and(|row| row.removed);
            if host.member.is_some() && removed && !group.contains(host.id) {
                left.push(replica);
            }
        }
        for (replica, id) in leaving {
            self.hosts[replica].leaves = false;
            self.operate(Proposal::RemoveReplica { replica: id, force: false });
        }
        left.into_iter().for_each(|replica| self.stop_removed(replica));
    }

    fn stop_removed(&mut self, replica: usize) {
        self.count_event(Seen::Left);
        let down = 100 * MS + self.dice.below(3 * S);
        self.crash(replica, down);
        if self.hosts[replica].rejoins {
            self.put_new_disk(replica);
        } else {
            self.hosts[replica].is_gone = true;
        }
    }
}
