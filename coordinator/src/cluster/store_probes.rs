//! Detects whether all coordinators use the same object store. The cluster's marker is not enough,
//! because a copy of the store contains it too.
//!
//! 1. Each coordinator writes an empty probe object with a random number, and reports that number
//!    in its ping responses.
//! 2. A coordinator writes a new probe whenever any coordinator restarts, and otherwise every few
//!    minutes, because a mount can change at any time. A copy of the store soon lacks the current
//!    probes.
//! 3. Each coordinator looks up every reported probe, and retries until it finds the probe. A
//!    missing probe counts only after the coordinator has written its own.
//! 4. The result for a voter is kept while that voter is offline, so a restart does not turn a
//!    majority into a tie.
//! 5. A coordinator that finds more voters on another store than on its own gives up leadership and
//!    redirects blob requests. It keeps running, because the others may be the misconfigured ones
//!    and the quorum may need it. In a tie, all coordinators continue.
//! 6. The leader reports every coordinator whose probe is missing. That coordinator may not know,
//!    because after a restart it has no probes from offline peers.
//!
//! Probes are never overwritten, so a mount's cache cannot serve a stale probe. The previous probe
//! is kept for peers that learn of the new one late. A peer without a probe reports 0, and soon
//! counts for neither side. A copy that is synchronized in both directions is treated as the
//! same store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use steading_cas::{DurableStore, DurableStoreError};
use steading_raft::Membership;
use tokio::time::Instant;

use crate::cluster::peers::{Peers, StoreMismatch};

/// Probes are stored as `signs/STORAGE_ID/NUMBER`.
const PROBES_DIR: &str = "signs";

/// Interval between probes while no coordinator restarts. It is long because writes cost money.
const RENEWED_AFTER: Duration = Duration::from_secs(300);

/// Number of checks for which a restarted peer may report no probe before its earlier result is
/// discarded.
const CHECKS_WITHOUT_PROBE_MAX: u32 = 3;

/// This coordinator's own probe, and its results for the peers' probes.
#[derive(Debug, Default)]
pub(crate) struct StoreProbes {
    /// For each peer, the last probe that was looked up and whether it was found.
    found: BTreeMap<u64, (u64, bool)>,
    /// For each peer, the number of consecutive checks in which it reported no probe.
    unsigned: BTreeMap<u64, u32>,
    /// The value of `Peers::incarnations` when this coordinator last wrote its probe, and the time
    /// of the write. A different value means that some coordinator has restarted since.
    put: Option<(u64, Instant)>,
    /// The number of a probe whose write failed. The retry uses the same number, because the object
    /// store client keeps reporting a failure until a write to the same object succeeds.
    next: Option<u64>,
}

impl StoreProbes {
    /// Writes a new probe if one is due, looks up the peers' probes, and records any mismatch in
    /// `peers`. A failed operation is reported by the object store client and retried on the next
    /// call.
    pub(crate) async fn check(
        &mut self,
        origin: &DurableStore,
        peers: &Peers,
        membership: &Membership,
    ) {
        let errors = peers.store_errors();
        let is_well = |id| errors.get(&id).is_some_and(String::is_empty);
        // Check that this coordinator's own probe still exists, and write a new one if not. If an
        // operator has fixed a wrong mount, the old probe stayed in the directory that was mounted
        // before.
        if peers.store_mismatch.lock().is_some() || errors.values().any(|it| !it.is_empty()) {
            let own = name(peers.own_probe.load(Ordering::Relaxed));
            if let Ok(None) = origin.get_object(&[PROBES_DIR, &peers.me().storage_id, &own]).await {
                self.put = None;
            }
        }
        if let Err(error) = self.renew(origin, peers).await {
            tracing::debug!(%error, "cannot write this coordinator's marker to the object store");
        }
        let unsigned = std::mem::take(&mut self.unsigned);
        for (peer, (storage_id, sign)) in peers.probes() {
            if sign == 0 {
                // A peer that cannot write a probe has not necessarily changed its store, so keep
                // its earlier result.
                if !is_well(peer) {
                    continue;
                }
                self.unsigned
                    .insert(peer, unsigned.get(&peer).map_or(1, |it| it.saturating_add(1)));
            } else if self.found.get(&peer) != Some(&(sign, true))
                && let Ok(found) = origin.get_object(&[PROBES_DIR, &storage_id, &name(sign)]).await
            {
                self.note(peer, sign, found.is_some());
            }
        }
        let has_none =
            |peer| self.unsigned.get(&peer).is_some_and(|it| *it > CHECKS_WITHOUT_PROBE_MAX);
        self.found.retain(|peer, _| membership.contains(*peer) && !has_none(*peer));
        *peers.on_other_store.lock() =
            self.found.iter().filter(|it| !it.1.1).map(|it| *it.0).collect();
        *peers.store_mismatch.lock() =
            self.find_mismatch(peers.me().id, &membership.voters, is_well);
    }

    fn note(&mut self, peer: u64, sign: u64, is_there: bool) {
        // Ignore a missing probe unless this coordinator could write its own. If the store rejects
        // writes, the peers cannot replace deleted probes either.
        if is_there || self.put.is_some() {
            self.found.insert(peer, (sign, is_there));
        }
    }

    /// Returns the mismatch if this coordinator's store is in the minority or tied. `is_well` is
    /// true for a peer that responds and reports no store error.
    fn find_mismatch(
        &self,
        me: u64,
        voters: &[u64],
        is_well: impl Fn(u64) -> bool,
    ) -> Option<StoreMismatch> {
        let is_here = |id: &u64| self.found.get(id).map(|it| it.1).or((*id == me).then_some(true));
        let here = voters.iter().filter(|id| is_here(id) == Some(true)).count();
        let others = Vec::from_iter(voters.iter().filter(|id| is_here(id) == Some(false)));
        let is_outvoted = others.len() > here;
        let is_tie = others.len() == here && others.iter().any(|id| is_well(**id));
        (is_outvoted || is_tie).then(|| {
            let others = Vec::from_iter(others.iter().map(ToString::to_string)).join(" and ");
            let which = if is_tie {
                "one of the two is a copy, but it is unclear which"
            } else {
                "one of the two is a copy"
            };
            let why = format!(
                "the coordinator uses a different object store than coordinator {others} and \
                 is missing data written there: {which}; all coordinators need the same \
                 --object-store"
            );
            StoreMismatch { why, is_outvoted }
        })
    }

    async fn renew(
        &mut self,
        origin: &DurableStore,
        peers: &Peers,
    ) -> Result<(), DurableStoreError> {
        let incarnations = peers.incarnations();
        if self.put.is_some_and(|(of, at)| of == incarnations && at.elapsed() < RENEWED_AFTER) {
            return Ok(());
        }
        let (me, new) =
            (&*peers.me().storage_id, *self.next.get_or_insert_with(steading_base::random));
        origin.put_object(&[PROBES_DIR, me, &name(new)], <_>::default()).await?;
        (self.put, self.next) = (Some((incarnations, Instant::now())), None);
        let last = peers.own_probe.swap(new, Ordering::Relaxed);
        for old in origin.list_objects(&[PROBES_DIR, me]).await? {
            if old.name != name(new) && old.name != name(last) {
                origin.remove_object(&[PROBES_DIR, me, &old.name]).await?;
            }
        }
        Ok(())
    }
}

fn name(sign: u64) -> String {
    format!("{sign:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_store_is_reported_as_a_mismatch() {
        // The expected value is whether replica 1 is outvoted. Replica 3 is offline or has a store
        // error.
        for (voters, found, want) in [
            (&[1, 2, 3][..], &[(2, true), (3, true)][..], None),
            (&[1, 2, 3], &[(2, false), (3, true)], None),
            (&[1, 2, 3], &[(2, false), (3, false)], Some(true)),
            (&[1, 2, 3], &[(2, false)], Some(false)),
            (&[1, 2, 3], &[(3, false)], None),
            (&[1, 2, 3], &[], None),
            // A learner compares itself with the voters, but voters ignore learners.
            (&[2], &[(2, false)], Some(true)),
            (&[2], &[], None),
            (&[1], &[(2, false)], None),
        ] {
            let found = found.iter().map(|(peer, found)| (*peer, (7, *found))).collect();
            let signs = StoreProbes { found, ..StoreProbes::default() };
            let apart = signs.find_mismatch(1, voters, |id| id != 3);
            assert_eq!(apart.map(|it| it.is_outvoted), want, "{voters:?} {signs:?}");
        }
    }

    #[test]
    fn unwritable_store_is_not_mistaken_for_a_copy() {
        for (put, is_apart) in [(None, false), (Some((1, Instant::now())), true)] {
            let mut signs = StoreProbes { put, ..StoreProbes::default() };
            signs.note(2, 7, false);
            signs.note(3, 7, false);
            assert_eq!(signs.find_mismatch(1, &[1, 2, 3], |_| true).is_some(), is_apart);
        }
    }
}
