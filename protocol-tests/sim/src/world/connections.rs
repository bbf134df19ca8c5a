//! Simulated session connections between agents and replicas. Like TCP, a connection delivers
//! messages in order until it breaks.

use super::{Conn, Event, SessionMessage, World};
use crate::coordinator_model::End;
use crate::event_queue::Us;
use crate::network::Peer;
use crate::replica_host::Input;

impl World {
    /// Opens a connection from `agent` to `replica` and returns its ID. Returns `None` if the
    /// replica is down or unreachable.
    pub(crate) fn connect(&mut self, agent: usize, replica: usize) -> Option<u64> {
        let (from, to) = (Peer::Agent(agent), Peer::Replica(replica));
        let up = self.hosts[replica].member.is_some();
        if !up || self.net.is_cut(from, to) || self.net.is_cut(to, from) {
            return None;
        }
        self.number += 1;
        let replica_life = self.hosts[replica].life;
        let held = Default::default();
        let conn = Conn { agent, replica, replica_life, arrives: [0; 2], held };
        self.conns.insert(self.number, conn);
        Some(self.number)
    }

    /// Sends a message on connection `number`. `down` is true for messages to the agent.
    pub(crate) fn send_on_connection(
        &mut self,
        number: u64,
        down: bool,
        flow: SessionMessage,
        delay: Us,
    ) {
        let takes = delay + self.net.conditions.delay(&mut self.dice);
        let Some(conn) = self.conns.get_mut(&number) else { return };
        let arrives = &mut conn.arrives[usize::from(down)];
        *arrives = (self.now + takes).max(*arrives + 1);
        self.queue.push(*arrives, Event::SessionMessage { conn: number, down, flow });
    }

    pub(crate) fn receive_on_connection(&mut self, number: u64, down: bool, flow: SessionMessage) {
        let Some(conn) = self.conns.get_mut(&number) else { return };
        let (agent, replica) = (conn.agent, conn.replica);
        let (from, to) = (Peer::Agent(agent), Peer::Replica(replica));
        let (from, to) = if down { (to, from) } else { (from, to) };
        // Hold messages during a partition, and deliver them in order when it heals, as TCP
        // retransmission would.
        if self.net.is_cut(from, to) || !conn.held[usize::from(down)].is_empty() {
            conn.held[usize::from(down)].push_back(flow);
            return;
        }
        self.trace.log(self.now, || format!("{from:?} to {to:?} on {number}: {flow:?}"));
        self.arrived(number, flow);
    }

    /// Delivers a message to its receiver, regardless of any current partition.
    pub(crate) fn arrived(&mut self, number: u64, flow: SessionMessage) {
        let Some(conn) = self.conns.get(&number) else { return };
        let replica = conn.replica;
        match flow {
            SessionMessage::Say(say) => {
                if self.hosts[replica].life == conn.replica_life {
                    self.input(replica, Input::Say { conn: number, say });
                } else {
                    self.drop_conn(number, End::Broken, None);
                }
            }
            SessionMessage::Hear(hear) => self.handle_coordinator_message(conn.agent, number, hear),
            SessionMessage::End(end, hint) => self.drop_conn(number, end, hint),
        }
    }

    /// Delivers the messages held on healed links. They are delivered immediately, so that later
    /// messages cannot overtake them.
    pub(crate) fn release_held(&mut self) {
        let net = &self.net;
        let mut released = Vec::new();
        for (number, conn) in &mut self.conns {
            let (agent, replica) = (Peer::Agent(conn.agent), Peer::Replica(conn.replica));
            for (down, from, to) in [(false, agent, replica), (true, replica, agent)] {
                if !net.is_cut(from, to) {
                    let held = std::mem::take(&mut conn.held[usize::from(down)]);
                    released.extend(held.into_iter().map(|flow| (*number, down, flow)));
                }
            }
        }
        for (number, down, flow) in released {
            self.receive_on_connection(number, down, flow);
        }
    }

    /// Closes a connection and notifies both ends. If the agent is paused, this happens when it
    /// resumes.
    pub(crate) fn drop_conn(&mut self, number: u64, end: End, hint: Option<usize>) {
        if let Some(conn) = self.conns.get(&number)
            && self.agents[conn.agent].is_paused(self.now)
        {
            let flow = SessionMessage::End(end, hint);
            let event = Event::SessionMessage { conn: number, down: true, flow };
            self.agents[conn.agent].inbox.push(event);
            return;
        }
        if let Some(conn) = self.conns.remove(&number) {
            self.input(conn.replica, Input::Closed { conn: number });
            self.disconnected(conn.agent, number, end, hint);
        }
    }

    /// Whether the replica would answer a keepalive ping on this connection.
    pub(crate) fn answers_pings(&self, number: u64) -> bool {
        let Some(conn) = self.conns.get(&number) else { return false };
        let (agent, replica) = (Peer::Agent(conn.agent), Peer::Replica(conn.replica));
        let host = &self.hosts[conn.replica];
        let cut = self.net.is_cut(agent, replica) || self.net.is_cut(replica, agent);
        host.life == conn.replica_life && host.busy_until <= self.now && !cut
    }

    /// Closes a connection from the agent's side, and notifies the replica if it is reachable.
    pub(crate) fn hang_up(&mut self, number: u64) {
        if let Some(conn) = self.conns.remove(&number) {
            let life = self.hosts[conn.replica].life;
            let (from, to) = (Peer::Agent(conn.agent), Peer::Replica(conn.replica));
            if life == conn.replica_life && !self.net.is_cut(from, to) {
                self.input(conn.replica, Input::Closed { conn: number });
            }
        }
    }

    /// Breaks all connections of a process that has exited.
    pub(crate) fn break_conns(&mut self, peer: Peer) {
        let of = |conn: &Conn| match peer {
            Peer::Replica(replica) => conn.replica == replica,
            Peer::Agent(agent) => conn.agent == agent,
            Peer::Client(_) => false,
        };
        let broken: Vec<u64> =
            self.conns.iter().filter(|(_, conn)| of(conn)).map(|(number, _)| *number).collect();
        for number in broken {
            match peer {
                Peer::Agent(_) => self.hang_up(number),
                // Usually the replica's machine resets the connection immediately. Otherwise the
                // agent must detect the failure through missed pings.
                _ if self.dice.chance(3, 4) => {
                    self.send_on_connection(
                        number,
                        true,
                        SessionMessage::End(End::Broken, None),
                        0,
                    );
                }
                _ => (),
            }
        }
    }
}
