//! Crashes a simulated replica's process, and restarts it from the contents of its disk.

use steading_raft::simulation::member::Member;
use steading_raft::{ReplicaError, StartError};

use crate::coordinator_model::CoordinatorModel;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::world::{Event, World};

impl World {
    /// Handles a replica that stopped with an error.
    ///
    /// A disk error is acceptable only if the disk failed in the current round, not in an earlier
    /// round that the replica survived. An unsupported feature level and a detected disk rollback
    /// are also acceptable. Any other error is a violation.
    pub(super) fn stopped(&mut self, replica: usize, error: &ReplicaError) {
        if matches!(error, ReplicaError::Level(_)) {
            return self.upgrade_outdated_replica(replica);
        }
        let host = &self.hosts[replica];
        if host.may_lack_through.is_some() && matches!(error, ReplicaError::Forgot { .. }) {
            self.trace.log(self.now, || format!("replica {replica} stops for good: {error}"));
            let down = self.hosts[replica].down_us;
            return self.crash(replica, down);
        }
        let failed = host.fs.is_off() || host.fs.failures() > host.failures;
        if !failed || !matches!(error, ReplicaError::Wal(_)) {
            let what = format!("replica {} stopped: {error:?}", host.id);
            return self.ensure(Err(what));
        }
        self.trace.log(self.now, || format!("replica {replica} stops: {error:?}"));
        let down = self.hosts[replica].down_us;
        self.crash(replica, down);
    }

    /// Kills the replica's process and schedules a restart after `down`.
    pub(crate) fn crash(&mut self, replica: usize, down: Us) {
        let host = &mut self.hosts[replica];
        if host.member.take().is_none() {
            return;
        }
        host.life += 1;
        host.inbox.clear();
        host.ticks_missed = 0;
        host.checkpoint_done_tick = 0;
        host.busy_until = 0;
        host.calls.clear();
        host.shell = CoordinatorModel::default();
        if !host.fs.is_off() {
            host.fs.kill();
        }
        let life = host.life;
        self.trace.log(self.now, || format!("replica {replica} is down for {} ms", down / MS));
        self.queue.push(self.now + down, Event::Restart { replica, life });
        self.break_conns(Peer::Replica(replica));
    }

    /// Starts the replica's process and recovers its state from disk.
    pub(crate) fn restart(&mut self, replica: usize) {
        let cadence = self.plan.cadence;
        let host = &mut self.hosts[replica];
        if host.member.is_some() || host.is_gone {
            return;
        }
        if host.is_empty {
            return self.request_admission(replica);
        }
        if host.fs.is_off() {
            host.fs.power_cycle(&mut self.dice);
        }
        host.failures = host.fs.failures();
        let seed = self.dice.roll();
        let store = Box::new(host.store.clone());
        let joined = host.joined.clone();
        let opened = Member::open(&host.layout(cadence), store, joined, seed);
        let excused = host.fs.is_off() || host.fs.failures() > host.failures;
        let flipped = if excused { None } else { host.flipped.take() };
        match opened {
            Ok(mut member) => {
                let is_new_enough = member.set_supported_level(host.supported_level);
                host.member = Some(member);
                if !is_new_enough {
                    host.flipped = flipped;
                    return self.upgrade_outdated_replica(replica);
                }
                host.failures = host.fs.failures();
                let life = host.life;
                let first = 1 + self.dice.below(self.plan.tick_us);
                self.trace.log(self.now, || format!("replica {replica} is up"));
                self.queue.push(self.now + first, Event::Tick { replica, life });
                let audited = self.compare(replica);
                self.ensure(audited);
                self.announce(replica);
            }
            Err(StartError::Condemned { .. }) if host.may_lack_through.is_some() => {
                self.replace_rolled_back_disk(replica)
            }
            Err(_) if excused || flipped.is_some() => {
                let life = host.life;
                self.queue.push(self.now + S, Event::Restart { replica, life });
            }
            Err(error) => {
                let what = format!("replica {} refuses to start: {error:?}", host.id);
                self.ensure(Err(what));
            }
        }
        if let Some(last) = flipped {
            self.check_restart_after_bit_flip(replica, last);
        }
    }

    fn compare(&mut self, replica: usize) -> Result<(), String> {
        let Some(member) = &self.hosts[replica].member else { return Ok(()) };
        self.audit.check_chain(member.applied(), member.state().chain())?;
        self.audit.check_state(member.applied(), member.state())
    }
}
