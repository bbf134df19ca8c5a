//! Prefetches the cache entries that a job's next steps had in the branch's last run, so that a
//! series of hits costs one round trip. REAPI cannot look up several results in one call, so the
//! prefetch uses Steading's `Results` service.
//!
//! A step receives a prefetched entry only if the step computed the same key itself. A step
//! searches several scopes (namespaces of the cache) in order, and the entry comes from the first
//! scope that has a result. Each entry is used once, and only within ten seconds of the prefetch.
//! If the prefetch found no entry, the step looks its key up again.
//!
//! After two hits in quick succession, the job's async task computes the next step's key on its own
//! thread (`in_place`) instead of a worker thread, which saves two thread switches per step. The
//! cost is that a cancellation waits until the next step's key is computed and its hit is applied.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use steading_cas::ActionEntry;
use steading_cas::client::actions::{Actions, BATCH_LOOKUP_MAX};
use steading_model::Digest;
use tokio::time::{Instant, timeout};

/// How long an answer is waited for: then the step asks for its own, with more patience.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// How long an answer is believed, as at a door: its writer may have been put in quarantine since.
const FRESH: Duration = Duration::from_secs(10);

/// A step that begins so soon after two hits is taken for the next of a row of quick ones.
const ROW_GAP_MAX: Duration = Duration::from_millis(5);

/// Of one job. Each action is asked for once at most, so it holds no more entries than a job has steps.
#[derive(Debug, Default)]
pub(super) struct Ahead(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    asked: HashSet<Digest>,
    /// With when it was asked for, and the scopes up to the first that has it.
    found: HashMap<Digest, (Instant, Vec<String>, ActionEntry)>,
    /// When the last two were taken, the earlier first.
    served: [Option<Instant>; 2],
}

impl Ahead {
    /// The result of the action in the first of the scopes that has one. None: the step has to ask. `likely`: what other
    /// steps will want, if this one is as it was.
    pub(super) async fn take(
        &self,
        actions: &Actions,
        (scopes, action): (&[String], Digest),
        likely: impl Iterator<Item = Digest>,
    ) -> Option<ActionEntry> {
        let mut wanted = Vec::new();
        {
            let asked = &mut self.0.lock().asked;
            if asked.insert(action) {
                wanted.extend(likely.filter(|it| asked.insert(*it)).take(BATCH_LOOKUP_MAX - 1));
            }
        }
        if !wanted.is_empty() {
            wanted.push(action);
            let _ = timeout(WAIT_MAX, self.ask(actions, scopes, wanted)).await;
        }
        self.take_known((scopes, action))
    }

    /// The same without asking.
    pub(super) fn take_known(&self, (scopes, action): (&[String], Digest)) -> Option<ActionEntry> {
        let mut inner = self.0.lock();
        let (asked, looked_into, entry) = inner.found.remove(&action)?;
        inner.served = [inner.served[1], Some(Instant::now())];
        (asked.elapsed() < FRESH && scopes.starts_with(&looked_into)).then_some(entry)
    }

    /// Whether hits come so fast that a change of the thread would be much of each.
    pub(super) fn has_just_served(&self) -> bool {
        self.0.lock().served[0].is_some_and(|at| at.elapsed() < ROW_GAP_MAX)
    }

    async fn ask(&self, actions: &Actions, scopes: &[String], mut wanted: Vec<Digest>) {
        let asked = Instant::now();
        for (at, scope) in scopes.iter().enumerate() {
            // What is wrong a step hears when it asks.
            let Ok(new) = actions.find_results(scope, wanted.clone()).await else { return };
            let found = &mut self.0.lock().found;
            found.extend(
                new.into_iter().map(|(it, entry)| (it, (asked, scopes[..=at].to_vec(), entry))),
            );
            wanted.retain(|action| !found.contains_key(action));
            if wanted.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use steading_cas::{ActionCache, Store, StoreOptions};
    use steading_model::DigestFunction::Blake3;

    use super::super::action::digest;
    use super::*;

    /// A cache with results of so many actions in the scope `main`.
    async fn cache(dir: &tempfile::TempDir, count: usize) -> (ActionCache, Vec<Digest>) {
        let store =
            Store::open(dir.path(), StoreOptions { bytes_max: 1 << 20, durable: false }).unwrap();
        let cache = ActionCache::open(&store).unwrap();
        let all = Vec::from_iter((0..count).map(|it| digest(&it.to_le_bytes())));
        for action in &all {
            cache.update("main", Blake3, action, &ActionEntry::default()).unwrap();
        }
        (cache, all)
    }

    #[tokio::test]
    async fn the_next_steps_find_what_one_asked_for_once_in_their_scopes_and_while_it_is_fresh() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, all) = cache(&dir, BATCH_LOOKUP_MAX + 2).await;
        let (actions, ahead) = (Actions::Local(cache.clone()), Ahead::default());
        let finds = async |scopes: &[&str], step: usize| {
            let scopes = Vec::from_iter(scopes.iter().map(|&it| it.to_owned()));
            ahead.take(&actions, (&scopes, all[step]), all.iter().copied()).await.is_some()
        };
        let both = &["topic", "main"];
        assert!(finds(both, 0).await);
        all.iter().for_each(|action| cache.forget("main", Blake3, action).unwrap());
        assert!(finds(both, 1).await, "without asking again");
        assert!(!finds(both, 1).await, "a second time");
        assert!(!finds(&["topic"], 2).await, "from a scope that it does not read");
        assert!(!finds(&["own", "main"], 3).await, "it reads another scope first");
        assert!(finds(both, BATCH_LOOKUP_MAX - 1).await);
        assert!(!finds(both, BATCH_LOOKUP_MAX).await, "more than are asked for at once");
        tokio::time::pause();
        tokio::time::advance(FRESH).await;
        assert!(!ahead.has_just_served());
        assert!(!finds(both, 4).await, "too long ago");
    }
}
