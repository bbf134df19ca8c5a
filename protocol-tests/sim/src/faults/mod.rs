//! Injects scheduled faults into the simulation, and heals them.

pub(crate) mod membership;
pub(crate) mod schedule;

use steading_raft::simulation::faulty_file_system::Faults;

use crate::checks::coverage_counters::Seen;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::replica_host::Input;
use crate::world::{AgentEvent, Event, Heal, World};
use schedule::Fault;

impl World {
    /// Injects the fault at index `place` of the schedule.
    pub(crate) fn fault(&mut self, place: usize) {
        if !self.injecting_faults {
            return;
        }
        self.happened.push(place);
        let there: Vec<usize> =
            (0..self.hosts.len()).filter(|replica| !self.hosts[*replica].is_gone).collect();
        let Some(fault) = self.plan.faults[place].1.clone().resolve_hosts(&there) else { return };
        self.trace.log(self.now, || format!("FAULT {place}: {fault:?}"));
        let up = |replica: usize| self.hosts[replica].member.is_some();
        match fault {
            Fault::Kill { replica, .. } | Fault::Pause { replica, .. } if !up(replica) => (),
            Fault::Kill { replica, down } => {
                self.count_event(Seen::Killed);
                self.crash(replica, down);
            }
            Fault::KillLeader { down } => {
                if let Some(leader) = self.leader() {
                    self.count_event(Seen::LeaderKilled);
                    self.crash(leader, down);
                }
            }
            Fault::PowerCut { replica, operations, down } => {
                self.hosts[replica].down_us = down;
                self.hosts[replica].fs.cut_power_after(operations);
                let heal = Heal::PowerOff { replica, life: self.hosts[replica].life, down };
                self.queue.push(self.now + S, Event::Heal(heal));
            }
            Fault::KillAll { power, down } => {
                self.count_event(if power { Seen::AllPower } else { Seen::AllKilled });
                for replica in there {
                    // A power cut also discards the page cache of a machine whose process is
                    // already down.
                    if power {
                        self.hosts[replica].fs.power_cycle(&mut self.dice);
                    }
                    let down = down + self.dice.below(S);
                    self.crash(replica, down);
                }
            }
            Fault::Pause { replica, lasts } => {
                if self.stop_until(replica, self.now + lasts) {
                    self.count_event(Seen::Paused);
                }
            }
            Fault::PauseLeader { lasts } => {
                if let Some(leader) = self.leader()
                    && self.stop_until(leader, self.now + lasts)
                {
                    self.count_event(Seen::LeaderPaused);
                }
            }
            Fault::Transfer { to } => {
                // A replica that has not been admitted yet has no ID, so it cannot become the
                // leader.
                let (to, known) = (self.hosts[to].id, !self.hosts[to].is_empty);
                let leader = self.leader().filter(|leader| self.hosts[*leader].id != to);
                if let Some(leader) = leader.filter(|_| known) {
                    self.count_event(Seen::Transferred);
                    self.input(leader, Input::Transfer { to });
                }
            }
            Fault::Cut { a, b, both, lasts } => {
                let mut cuts = vec![(a, b)];
                if both {
                    cuts.push((b, a));
                }
                self.count_event(if both { Seen::CutBoth } else { Seen::CutOneWay });
                self.cut(cuts, lasts);
            }
            Fault::Strand { agent, lasts } => {
                if let Some(leader) = self.leader() {
                    self.count_event(Seen::Stranded);
                    // Prefer an agent that holds a lease.
                    let agents = self.agents.len();
                    let mut candidates = (agent..agents).chain(0..agent);
                    let holds = |agent: &usize| !self.agents[*agent].held.is_empty();
                    let agent = candidates.find(holds).unwrap_or(agent);
                    self.stop_until(leader, self.now + lasts);
                    let here = Peer::Agent(agent);
                    let others = (0..self.hosts.len()).filter(|other| *other != leader);
                    let others: Vec<Peer> = others.map(Peer::Replica).collect();
                    let around = |of: Peer| {
                        others.iter().flat_map(move |there| [(of, *there), (*there, of)]).collect()
                    };
                    self.cut(around(here), lasts + 15 * S);
                    // Also partition the paused leader from the other replicas, so that it still
                    // considers itself the leader when it resumes.
                    self.cut(around(Peer::Replica(leader)), lasts + 3 * S);
                }
            }
            Fault::AgentAlone { agent, lasts } => {
                self.count_event(Seen::AgentAlone);
                let here = Peer::Agent(agent);
                let all = (0..self.hosts.len()).map(Peer::Replica);
                let cuts = all.flat_map(|there| [(here, there), (there, here)]).collect();
                self.cut(cuts, lasts);
            }
            Fault::Isolate { replica, lasts } => {
                if self.isolate(replica, lasts) {
                    self.count_event(Seen::Isolated);
                }
            }
            Fault::IsolateLeader { lasts } => {
                if let Some(leader) = self.leader()
                    && self.isolate(leader, lasts)
                {
                    self.count_event(Seen::LeaderIsolated);
                }
            }
            Fault::Storm { weather, lasts } => {
                self.count_event(Seen::Storm);
                self.net.conditions = weather;
                self.queue.push(self.now + lasts, Event::Heal(Heal::Weather));
            }
            Fault::ClockJump { replica, ms } => {
                self.count_event(Seen::ClockJumped);
                self.hosts[replica].offset_ms += ms;
            }
            Fault::SlowDisk { replica, sync_us, lasts } => {
                self.count_event(Seen::DiskSlow);
                self.hosts[replica].sync_us = sync_us;
                self.queue.push(self.now + lasts, Event::Heal(Heal::Disk(replica)));
            }
            Fault::FailDisk { replica, write, after } => {
                let faults = match write {
                    true => Faults { fail_write_in: Some(after), ..Faults::default() },
                    false => Faults { fail_sync_in: Some(after), ..Faults::default() },
                };
                self.hosts[replica].fs.set_faults(faults);
            }
            Fault::FullDisk { replica, room, lasts } => {
                let fs = &self.hosts[replica].fs;
                let capacity = Some(fs.used() + room);
                fs.set_faults(Faults { capacity, ..Faults::default() });
                self.queue.push(self.now + lasts, Event::Heal(Heal::Disk(replica)));
            }
            Fault::LowDisk { replica, all, lasts } => {
                self.count_event(if all { Seen::AllLow } else { Seen::DiskLow });
                let low = if all { there } else { vec![replica] };
                low.iter().for_each(|replica| self.hosts[*replica].is_disk_low = true);
                if let Some(lasts) = lasts {
                    self.queue.push(self.now + lasts, Event::Heal(Heal::Room(low)));
                }
            }
            Fault::LoseImage { replica } => {
                self.count_event(Seen::ImageLost);
                self.crash(replica, S);
                self.hosts[replica].store.with(std::collections::BTreeMap::clear);
            }
            Fault::Wipe { replica, down } => self.wipe(replica, down),
            Fault::PutBack { replica, after, down, whole, swap } => {
                self.copy_disk(replica, after, down, whole, swap);
            }
            Fault::FlipBit { replica, snapshot } => self.flip_bit(replica, snapshot),
            Fault::Remove { replica } => self.remove(replica),
            Fault::Replace { replica } => self.replace(replica),
            Fault::Grow => drop(self.grow()),
            Fault::AgentKill { agent, down } => self.kill_agent(agent, down),
            Fault::MachineLost { agent, down } => self.lose_machine(agent, down),
            Fault::AgentPause { agent, machine, lasts } => self.pause_agent(agent, machine, lasts),
            Fault::Preempt { agent, down } => self.preempt(agent, down),
        }
    }

    /// Increments the coverage counter for `what`.
    pub(crate) const fn count_event(&mut self, what: Seen) {
        self.audit.tally.record(what);
    }

    /// Returns the replica that considers itself the leader, choosing the highest term if there are
    /// several.
    pub(crate) fn leader(&mut self) -> Option<usize> {
        let mut best = None;
        for (place, host) in self.hosts.iter_mut().enumerate() {
            let Some(member) = &mut host.member else { continue };
            if member.is_leader() {
                best = best.max(Some((member.standing().0, place)));
            }
        }
        best.map(|(_, place)| place)
    }

    /// Partitions `replica` from the other replicas. Returns false if there are no other replicas.
    fn isolate(&mut self, replica: usize, lasts: Us) -> bool {
        let here = Peer::Replica(replica);
        let is_other = |other: &usize| *other != replica && !self.hosts[*other].is_gone;
        let others = (0..self.hosts.len()).filter(is_other).map(Peer::Replica);
        let cuts: Vec<_> = others.flat_map(|other| [(here, other), (other, here)]).collect();
        let any = !cuts.is_empty();
        self.cut(cuts, lasts);
        any
    }

    fn cut(&mut self, cuts: Vec<(Peer, Peer)>, lasts: Us) {
        for (from, to) in &cuts {
            self.net.cut(*from, *to);
        }
        self.queue.push(self.now + lasts, Event::Heal(Heal::Cuts(cuts)));
    }

    /// Ends a fault.
    pub(crate) fn heal(&mut self, heal: Heal) {
        match heal {
            Heal::Cuts(cuts) => {
                for (from, to) in cuts {
                    self.net.heal(from, to);
                }
                self.release_held();
            }
            Heal::Weather => self.net.conditions = self.net.baseline,
            Heal::Disk(replica) => {
                self.hosts[replica].sync_us = self.plan.disk_us;
                self.hosts[replica].fs.set_faults(Faults::default());
            }
            Heal::PutBack(copy) => self.roll_back_disk(*copy),
            Heal::Room(low) => {
                low.into_iter().for_each(|replica| self.hosts[replica].is_disk_low = false);
            }
            Heal::PowerOff { replica, life, down } => {
                let host = &self.hosts[replica];
                // The power cut was scheduled to interrupt a disk write, but no write has happened,
                // so cut the power now. Skip this if the process has restarted since the fault was
                // scheduled.
                if self.injecting_faults && host.member.is_some() && host.life == life {
                    self.count_event(Seen::PowerAtRest);
                    self.hosts[replica].fs.power_cycle(&mut self.dice);
                    self.crash(replica, down);
                }
            }
        }
    }

    /// Ends all disk faults and resumes all paused replicas and agents.
    pub(crate) fn end_all_faults(&mut self) {
        for replica in 0..self.hosts.len() {
            let host = &mut self.hosts[replica];
            host.sync_us = self.plan.disk_us;
            if !host.fs.is_off() {
                host.fs.set_faults(Faults::default());
            }
            host.fs.cancel_power_cut();
            host.checkpoint_done_tick = 0;
            if host.busy_until > self.now {
                host.busy_until = self.now;
                let life = host.life;
                self.queue.push(self.now, Event::Wake { replica, life });
            }
        }
        for agent in 0..self.agents.len() {
            let life = self.agents[agent].life;
            if self.agents[agent].is_paused(self.now) {
                self.agents[agent].paused_until = self.now;
                self.queue.push(self.now, Event::Agent { agent, life, what: AgentEvent::Wake });
            }
        }
        self.trace.hash_in(self.now / MS);
    }
}
