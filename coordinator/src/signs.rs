//! Whether the others use this very object store: a copy of it has the group's mark, too.
//!
//! 1. Each coordinator puts an empty object, its sign, and then tells the sign's number in answers to pings.
//! 2. The number is made of the incarnations of all that it has heard. So after anybody's start, which alone changes
//!    a store, all put signs that no copy from before has.
//! 3. Each looks once for each sign that it is told of, and again while it does not find it.
//! 4. Who finds no more of the voters that answer in its store than elsewhere is apart. It does not stop:
//!    it may be the others that are wrong, and a quorum may need it.
//!
//! No sign is ever overwritten, so that no cache of a mount shows an old one; the one before the newest stays for who
//! hears late. A version without signs, and who cannot put one, tell 0 and count for neither side. Nothing is
//! written or read while nobody starts. A copy that is kept up to date in both directions passes for one store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use steading_cas::{Origin, OriginError};

use crate::peers::Peers;
use crate::replica::Membership;

/// `signs/STORAGE_ID/NUMBER`.
const FOLDER: &str = "signs";

/// What one coordinator has found: of each peer, the last sign that was looked for, and whether it was there.
#[derive(Debug, Default)]
pub(crate) struct Signs(BTreeMap<u64, (u64, bool)>);

impl Signs {
    /// Puts a new sign where that is due, looks for those of the others, and notes in `peers` whether this one is apart.
    /// What fails is tried again by the next look; the origin itself tells of it.
    pub(crate) async fn look(&mut self, origin: &Origin, peers: &Peers, membership: &Membership) {
        if let Err(error) = renew(origin, peers).await {
            tracing::debug!(%error, "no sign is left in the object store");
        }
        let told = peers.signs();
        self.0.retain(|peer, _| told.contains_key(peer));
        for (peer, (storage_id, sign)) in told {
            if self.0.get(&peer) != Some(&(sign, true))
                && let Ok(found) = origin.object(&[FOLDER, &storage_id, &name(sign)]).await
            {
                self.0.insert(peer, (sign, found.is_some()));
            }
        }
        *peers.apart.lock() = self.apart(peers.me().id, &membership.voters);
    }

    /// Why this one is, as it is said of a coordinator.
    fn apart(&self, me: u64, voters: &[u64]) -> Option<String> {
        let is_here = |id: &u64| self.0.get(id).map(|it| it.1).or((*id == me).then_some(true));
        let here = voters.iter().filter(|id| is_here(id) == Some(true)).count();
        let others = voters.iter().filter(|id| is_here(id) == Some(false));
        let others = Vec::from_iter(others.map(u64::to_string));
        (others.len() >= here.max(1)).then(|| {
            format!(
                "its object store is another than that of coordinator {}, and lacks what is written there: \
                 one is a copy, and all need the same --object-store",
                others.join(" and ")
            )
        })
    }
}

fn name(sign: u64) -> String {
    format!("{sign:016x}")
}

async fn renew(origin: &Origin, peers: &Peers) -> Result<(), OriginError> {
    let (due, last) = (peers.incarnations(), peers.own_sign.load(Ordering::Relaxed));
    if due == last {
        return Ok(());
    }
    let me = peers.me().storage_id.as_str();
    origin.put_object(&[FOLDER, me, &name(due)], <_>::default()).await?;
    peers.own_sign.store(due, Ordering::Relaxed);
    for old in origin.list_objects(&[FOLDER, me]).await? {
        if old.name != name(due) && old.name != name(last) {
            origin.remove_object(&[FOLDER, me, &old.name]).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_not_with_most_of_the_voters_that_answer_is_apart() {
        for (voters, found, want) in [
            (&[1, 2, 3][..], &[(2, true), (3, true)][..], None),
            (&[1, 2, 3], &[(2, true), (3, false)], None),
            (&[1, 2, 3], &[(2, false), (3, false)], Some("coordinator 2 and 3,")),
            // Nobody can tell which of two is right.
            (&[1, 2, 3], &[(2, false)], Some("coordinator 2,")),
            (&[1, 2, 3], &[], None),
            // A learner goes by the voters, and no voter by a learner.
            (&[2], &[(2, false)], Some("coordinator 2,")),
            (&[2], &[], None),
            (&[1], &[(2, false)], None),
        ] {
            let signs = Signs(found.iter().map(|(peer, found)| (*peer, (7, *found))).collect());
            let said = signs.apart(1, voters);
            assert_eq!(said.is_some(), want.is_some(), "{voters:?} {found:?}");
            assert!(said.unwrap_or_default().contains(want.unwrap_or_default()));
        }
    }
}
