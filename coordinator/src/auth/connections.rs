//! The connections that there are, so that those of a denied member, or with a certificate that is over, can be ended.

use parking_lot::Mutex;
use steading_base::now_ms;
use steading_core::{State, serial_subject, subject};
use steading_model::Role;
use steading_proto::tls::Peer;

/// Connections after which those that have ended are forgotten.
const SWEEP_EVERY: usize = 256;

/// Open connections, by who is at the other end, and whether their certificate was good when they began.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: Mutex<Vec<(Peer, bool)>>,
    /// While blobs are to be had from other coordinators only: the connections that have asked here.
    turned_away: Mutex<Option<(Turned, Vec<Peer>)>>,
}

/// Who is sent to another coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Turned {
    Writers,
    All,
}

/// By the clock, which may leap: a connection's own timer stands still while its machine sleeps.
fn is_good(peer: &Peer) -> bool {
    peer.certified.as_ref().is_some_and(|it| it.not_after.as_ms() > now_ms())
}

impl Connections {
    /// Notes a connection. Bounded by the connections that are open.
    pub(crate) fn add(&self, peer: Peer) {
        let mut peers = self.open.lock();
        if peers.len() % SWEEP_EVERY == SWEEP_EVERY - 1 {
            peers.retain(|(peer, _)| !peer.close.is_cancelled());
        }
        let was_good = is_good(&peer);
        peers.push((peer, was_good));
    }

    /// Which of those who ask for blobs are to go to another coordinator from now on. What they have asked
    /// before may hang: their connections end, and the next ones are made to others first.
    pub(crate) fn turn_away(&self, who: Option<Turned>) {
        let mut turned = self.turned_away.lock();
        let (before, asked) = turned.take().unzip();
        let ended = match who > before {
            true => Vec::from_iter(self.open.lock().iter().map(|(peer, _)| peer.clone())),
            false => asked.unwrap_or_default(),
        };
        // Until all may come back: a store that hangs and refuses in turns would end connections each time.
        *turned = who.and(who.max(before)).map(|who| (who, Vec::new()));
        let is_ours =
            |it: &Peer| it.certified.as_ref().is_some_and(|it| it.id.role() == Role::Coordinator);
        ended.iter().filter(|it| !is_ours(it)).for_each(|it| it.close.cancel());
    }

    /// Whether the peer, who asks for blobs, is turned away. It has a moment to hear that.
    pub(crate) fn turns_away(&self, peer: &Peer, writes: bool) -> bool {
        let mut turned = self.turned_away.lock();
        let Some((_, asked)) = turned.as_mut().filter(|(who, _)| writes || *who == Turned::All)
        else {
            return false;
        };
        if !asked.iter().any(|it| it.address == peer.address) {
            asked.push(peer.clone());
        }
        true
    }

    /// Ends the connections of those whom nobody is to believe.
    pub(crate) fn cut_off_denied(&self, state: &State) {
        let mut peers = self.open.lock();
        peers.retain(|(peer, was_good)| {
            let denied = peer.certified.as_ref().is_some_and(|certified| {
                state.is_denied(&subject(certified.id.role(), certified.id.id()))
                    || state.is_denied(&serial_subject(&certified.serial))
            });
            if denied {
                tracing::info!(address = %peer.address, "closed the connection of a denied \
                     identity");
                peer.close.cancel();
            } else if *was_good && !is_good(peer) {
                peer.close.cancel();
            }
            !peer.close.is_cancelled()
        });
    }
}
