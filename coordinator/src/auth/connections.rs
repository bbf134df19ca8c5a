//! Tracks open connections, so that a connection can be closed when its identity is denied or its
//! certificate expires.

use parking_lot::Mutex;
use steading_base::now_ms;
use steading_core::{State, serial_subject, subject};
use steading_model::Role;
use steading_proto::tls::Peer;

/// Closed connections are pruned whenever the list grows to a multiple of this size.
const SWEEP_EVERY: usize = 256;

/// The open connections, each with its peer and whether the peer's certificate was valid at
/// connection time.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: Mutex<Vec<(Peer, bool)>>,
    /// Set while this coordinator cannot use the object store. Holds the kind of blob request to
    /// redirect, and the connections that have been redirected.
    redirected: Mutex<Option<(Redirect, Vec<Peer>)>>,
}

/// Which blob requests are redirected to another coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Redirect {
    Writers,
    All,
}

/// Checks expiry against the wall clock, because a connection's own expiry timer stops while the
/// machine is suspended.
fn has_valid_certificate(peer: &Peer) -> bool {
    peer.certified.as_ref().is_some_and(|it| it.not_after.as_ms() > now_ms())
}

impl Connections {
    /// Records a new connection. Closed connections are pruned, so the list is bounded by the
    /// number of open connections.
    pub(crate) fn add(&self, peer: Peer) {
        let mut peers = self.open.lock();
        if peers.len() % SWEEP_EVERY == SWEEP_EVERY - 1 {
            peers.retain(|(peer, _)| !peer.close.is_cancelled());
        }
        let was_valid = has_valid_certificate(&peer);
        peers.push((peer, was_valid));
    }

    /// Sets which blob requests are redirected to another coordinator; `None` stops redirecting.
    ///
    /// Requests in flight may be stuck, so their connections are closed. Clients then try other
    /// coordinators first.
    pub(crate) fn set_redirect(&self, who: Option<Redirect>) {
        let mut turned = self.redirected.lock();
        let (before, asked) = turned.take().unzip();
        let ended = match who > before {
            true => Vec::from_iter(self.open.lock().iter().map(|(peer, _)| peer.clone())),
            false => asked.unwrap_or_default(),
        };
        // Once reads are redirected as well as writes, keep redirecting both until the redirect is
        // lifted. Otherwise an object store that alternates between hanging and refusing would
        // widen the redirect repeatedly, which closes all connections each time.
        *turned = who.and(who.max(before)).map(|who| (who, Vec::new()));
        let is_ours =
            |it: &Peer| it.certified.as_ref().is_some_and(|it| it.id.role() == Role::Coordinator);
        ended.iter().filter(|it| !is_ours(it)).for_each(|it| it.close.cancel());
    }

    /// Whether this peer's blob request must be redirected. If so, the connection stays open until
    /// the next call of `set_redirect`, so that the error can reach the peer first.
    pub(crate) fn should_redirect(&self, peer: &Peer, writes: bool) -> bool {
        let mut turned = self.redirected.lock();
        let Some((_, asked)) = turned.as_mut().filter(|(who, _)| writes || *who == Redirect::All)
        else {
            return false;
        };
        if !asked.iter().any(|it| it.address == peer.address) {
            asked.push(peer.clone());
        }
        true
    }

    /// Closes the connections whose identity is denied or whose certificate has expired.
    pub(crate) fn close_denied(&self, state: &State) {
        let mut peers = self.open.lock();
        peers.retain(|(peer, was_valid)| {
            let denied = peer.certified.as_ref().is_some_and(|certified| {
                state.is_denied(&subject(certified.id.role(), certified.id.id()))
                    || state.is_denied(&serial_subject(&certified.serial))
            });
            if denied {
                tracing::info!(address = %peer.address, "closed the connection of a denied \
                     identity");
                peer.close.cancel();
            } else if *was_valid && !has_valid_certificate(peer) {
                peer.close.cancel();
            }
            !peer.close.is_cancelled()
        });
    }
}
