//! Whether the others use this very object store: a copy of it has the group's mark, too.
//!
//! 1. Each coordinator puts an empty object, its sign, and then tells the sign's number in answers to pings.
//! 2. It puts a new one when anybody has started, and else every few minutes, for a mount may change under it. So all
//!    soon have signs that no copy has.
//! 3. Each looks once for each sign that it is told of, and again while it does not find it. That counts once its own is put.
//! 4. What it has found of a voter stands while that one is away: a majority does not become a tie by a restart.
//! 5. Who finds more of the voters elsewhere than in its store gives way. It does not stop: it may be the others that
//!    are wrong, and a quorum may need it. In a tie all go on.
//! 6. The leader tells of all whose signs it does not find, for they may not know: who starts sees no sign of one that is away.
//!
//! No sign is ever overwritten, so that no cache of a mount shows an old one; the one before the newest stays for who
//! hears late. A version without signs tells 0, and soon counts for neither side.
//! A copy that is kept up to date in both directions passes for one store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use steading_cas::{Origin, OriginError};
use tokio::time::Instant;

use crate::peers::{Apart, Peers};
use crate::replica::Membership;

/// `signs/STORAGE_ID/NUMBER`.
const FOLDER: &str = "signs";

/// For how long a sign serves while nobody starts. Writes cost money.
const RENEWED_AFTER: Duration = Duration::from_secs(300);

/// Looks for which a peer that has started may be without a sign, until what was found of it is forgotten.
const UNSIGNED_LOOKS_MAX: u32 = 3;

/// What one coordinator has put and found.
#[derive(Debug, Default)]
pub(crate) struct Signs {
    /// Of each peer, the last sign that was looked for, and whether it was there.
    found: BTreeMap<u64, (u64, bool)>,
    /// For how many looks each has told none.
    unsigned: BTreeMap<u64, u32>,
    /// For which incarnations its own was put, and when.
    put: Option<(u64, Instant)>,
    /// One that could not be put yet. The origin tells of that write until the same is made.
    next: Option<u64>,
}

impl Signs {
    /// Puts a new sign where that is due, looks for those of the others, and notes in `peers` whether this one is apart.
    /// What fails is tried again by the next look; the origin itself tells of it.
    pub(crate) async fn look(&mut self, origin: &Origin, peers: &Peers, membership: &Membership) {
        let errors = peers.origin_errors();
        let is_well = |id| errors.get(&id).is_some_and(String::is_empty);
        // A mount may have been mended, and the signs lie in what was there before.
        if peers.apart.lock().is_some() || errors.values().any(|it| !it.is_empty()) {
            let own = name(peers.own_sign.load(Ordering::Relaxed));
            if let Ok(None) = origin.object(&[FOLDER, &peers.me().storage_id, &own]).await {
                self.put = None;
            }
        }
        if let Err(error) = self.renew(origin, peers).await {
            tracing::debug!(%error, "cannot write this coordinator's marker to the object store");
        }
        let unsigned = std::mem::take(&mut self.unsigned);
        for (peer, (storage_id, sign)) in peers.signs() {
            if sign == 0 {
                // That it cannot write does not say that it has moved.
                if !is_well(peer) {
                    continue;
                }
                self.unsigned
                    .insert(peer, unsigned.get(&peer).map_or(1, |it| it.saturating_add(1)));
            } else if self.found.get(&peer) != Some(&(sign, true))
                && let Ok(found) = origin.object(&[FOLDER, &storage_id, &name(sign)]).await
            {
                self.note(peer, sign, found.is_some());
            }
        }
        let has_none = |peer| self.unsigned.get(&peer).is_some_and(|it| *it > UNSIGNED_LOOKS_MAX);
        self.found.retain(|peer, _| membership.contains(*peer) && !has_none(*peer));
        *peers.elsewhere.lock() = self.found.iter().filter(|it| !it.1.1).map(|it| *it.0).collect();
        *peers.apart.lock() = self.apart(peers.me().id, &membership.voters, is_well);
    }

    fn note(&mut self, peer: u64, sign: u64, is_there: bool) {
        // Where it cannot write, nor may the others, whose signs somebody has removed.
        if is_there || self.put.is_some() {
            self.found.insert(peer, (sign, is_there));
        }
    }

    /// `is_well`: whether a peer answers, and says nothing against its own store.
    fn apart(&self, me: u64, voters: &[u64], is_well: impl Fn(u64) -> bool) -> Option<Apart> {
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
            Apart { why, is_outvoted }
        })
    }

    async fn renew(&mut self, origin: &Origin, peers: &Peers) -> Result<(), OriginError> {
        let incarnations = peers.incarnations();
        if self.put.is_some_and(|(of, at)| of == incarnations && at.elapsed() < RENEWED_AFTER) {
            return Ok(());
        }
        let (me, new) =
            (&*peers.me().storage_id, *self.next.get_or_insert_with(steading_base::random));
        origin.put_object(&[FOLDER, me, &name(new)], <_>::default()).await?;
        (self.put, self.next) = (Some((incarnations, Instant::now())), None);
        let last = peers.own_sign.swap(new, Ordering::Relaxed);
        for old in origin.list_objects(&[FOLDER, me]).await? {
            if old.name != name(new) && old.name != name(last) {
                origin.remove_object(&[FOLDER, me, &old.name]).await?;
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
    fn who_is_not_with_most_of_the_voters_is_apart() {
        // Whether it gives way. Number 3 has trouble with its store, or is away.
        for (voters, found, want) in [
            (&[1, 2, 3][..], &[(2, true), (3, true)][..], None),
            (&[1, 2, 3], &[(2, false), (3, true)], None),
            (&[1, 2, 3], &[(2, false), (3, false)], Some(true)),
            (&[1, 2, 3], &[(2, false)], Some(false)),
            (&[1, 2, 3], &[(3, false)], None),
            (&[1, 2, 3], &[], None),
            // A learner goes by the voters, and no voter by a learner.
            (&[2], &[(2, false)], Some(true)),
            (&[2], &[], None),
            (&[1], &[(2, false)], None),
        ] {
            let found = found.iter().map(|(peer, found)| (*peer, (7, *found))).collect();
            let signs = Signs { found, ..Signs::default() };
            let apart = signs.apart(1, voters, |id| id != 3);
            assert_eq!(apart.map(|it| it.is_outvoted), want, "{voters:?} {signs:?}");
        }
    }

    #[test]
    fn a_store_that_takes_no_sign_is_no_copy_for_lacking_those_of_the_others() {
        for (put, is_apart) in [(None, false), (Some((1, Instant::now())), true)] {
            let mut signs = Signs { put, ..Signs::default() };
            signs.note(2, 7, false);
            signs.note(3, 7, false);
            assert_eq!(signs.apart(1, &[1, 2, 3], |_| true).is_some(), is_apart);
        }
    }
}
