//! The connections that there are, so that those of a denied member, or with a certificate that is over, can be ended.

use parking_lot::Mutex;
use steading_base::now_ms;
use steading_core::{State, serial_subject, subject};
use steading_proto::tls::Peer;

/// Connections after which those that have ended are forgotten.
const SWEEP_EVERY: usize = 256;

/// Open connections, by who is at the other end, and whether their certificate was good when they began.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<Vec<(Peer, bool)>>);

/// By the clock, which may leap: a connection's own timer stands still while its machine sleeps.
fn is_good(peer: &Peer) -> bool {
    peer.certified.as_ref().is_some_and(|it| it.not_after.as_ms() > now_ms())
}

impl Connections {
    /// Notes a connection. Bounded by the connections that are open.
    pub(crate) fn add(&self, peer: Peer) {
        let mut peers = self.0.lock();
        if peers.len() % SWEEP_EVERY == SWEEP_EVERY - 1 {
            peers.retain(|(peer, _)| !peer.close.is_cancelled());
        }
        let was_good = is_good(&peer);
        peers.push((peer, was_good));
    }

    /// Ends the connections of those whom nobody is to believe.
    pub(crate) fn cut_off_denied(&self, state: &State) {
        let mut peers = self.0.lock();
        peers.retain(|(peer, was_good)| {
            let denied = peer.certified.as_ref().is_some_and(|certified| {
                state.is_denied(&subject(certified.id.role(), certified.id.id()))
                    || state.is_denied(&serial_subject(&certified.serial))
            });
            if denied {
                tracing::info!(address = %peer.address, "a denied member was cut off");
                peer.close.cancel();
            } else if *was_good && !is_good(peer) {
                peer.close.cancel();
            }
            !peer.close.is_cancelled()
        });
    }
}
