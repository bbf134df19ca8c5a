//! Uses a result that was made before, or elsewhere.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use steading_cas::client::actions::ActionsError;
use steading_cas::{ActionEntry, Blobs, BlobsError, FetchedTree, Store};
use steading_model::{Digest, DigestFunction, RunId};
use steading_workflow::job::CacheHitInfo;

use super::{Step, apply, note};
use crate::cached::key::Key;
use crate::cached::order::Order;
use crate::cached::result::{self, ORDER, Outcome};
use crate::cached::{AWAY_WAIT, CachedError, Ran, Request, SideEffects};
use crate::process::{OutputSink, Stream};
use crate::util::backoff::retry_transient;

/// What a result brings besides its layer: side effects and log.
type Ready = (SideEffects, Bytes);

/// An outcome that was made before, or elsewhere.
pub(super) struct Found {
    outcome: Outcome,
    hit: Option<CacheHitInfo>,
    /// It is in the workspace. None: the local store lacks something, or something failed, which the long way tells.
    ready: Option<(Ready, FetchedTree)>,
}

impl Found {
    /// None where the entry cannot be believed. `lost`: a layer that is not to be tried again. Blocks.
    pub(super) fn of_entry(
        (request, key): (&Request, &Key),
        store: &Store,
        entry: ActionEntry,
        lost: Option<Digest>,
    ) -> Option<Self> {
        let ActionEntry { result, writer, written_ms, run, .. } = entry;
        if is_too_old(request, &result) {
            return None;
        }
        let outcome = Outcome::of_action_result(&result).filter(|it| lost != Some(it.layer))?;
        request.history.given.note_blobs(result::trees_of(&result));
        let (run, took_ms) = (run.map(RunId::counter), result::took_ms(&result));
        let hit = Some(CacheHitInfo { writer, written_ms, run, took_ms, shared: false });
        let ready = replay_here((request, key), store, &outcome);
        Some(Self { outcome, hit: hit.filter(|hit| !hit.writer.is_empty()), ready })
    }
}

fn is_too_old(request: &Request, result: &steading_proto::reapi::ActionResult) -> bool {
    let age = || SystemTime::now().duration_since(result::executed_at(result)?).ok();
    let max = request.spec.network_max_age_s.map(Duration::from_secs);
    max.is_some_and(|max| age().is_none_or(|age| age > max))
}

fn replay_here(
    step: (&Request, &Key),
    store: &Store,
    outcome: &Outcome,
) -> Option<(Ready, FetchedTree)> {
    let get = |digest: &Digest| store.get(DigestFunction::Blake3, digest).ok()?;
    let (mut effects, mut order) = (SideEffects::default(), None);
    for (name, digest) in &outcome.effects {
        let bytes = get(&digest.parse().ok()?)?;
        effects.set(name, &bytes);
        order = order.or((name == ORDER).then_some(bytes));
    }
    let (order, text) = (serde_json::from_slice(&order?).ok()?, get(&outcome.log)?);
    let (layer, made) = steading_cas::pin_local_tree(store, &outcome.layer)?;
    apply::apply(step, store, (&outcome.layer, &made), &order).ok()?;
    note(step, store, outcome, &layer.files);
    Some(((effects, text), layer))
}

impl Step<'_, '_> {
    /// Applies the result that the cache has, if it has one that can be believed.
    pub(super) async fn look_up(&mut self, log: &mut dyn OutputSink) -> Option<Ran> {
        let scopes = self.request.scopes.read(self.scope())?;
        if let Some(last) = self.context.behind.and_then(|behind| behind.last.as_ref())
            && let ahead = Box::pin(last.ahead(self.request, (&scopes, self.key.action)))
            && let Some(Some(entry)) = self.cancel.run_until_cancelled(ahead).await
            && let Some(ran) = self.take(entry, log).await
        {
            return Some(ran);
        }
        for scope in &scopes {
            if let Some(entry) = self.ask(scope).await
                && let Some(ran) = self.take(entry, log).await
            {
                return Some(ran);
            }
        }
        None
    }

    async fn ask(&self, scope: &str) -> Option<ActionEntry> {
        let action = self.key.action;
        let found = retry_transient(AWAY_WAIT, ActionsError::is_transient, || {
            self.context.actions.get_action_result(scope, &action)
        });
        let failed = |error: &_| tracing::warn!(%action, %error, "action cache lookup failed");
        self.cancel.run_until_cancelled(found).await?.inspect_err(failed).ok()?
    }

    async fn take(&mut self, entry: ActionEntry, log: &mut dyn OutputSink) -> Option<Ran> {
        self.was_too_old |= is_too_old(self.request, &entry.result);
        let lost = self.lost;
        let found = self.aside(move |step, store| Found::of_entry(step, store, entry, lost));
        self.replay(found.await?, log).await
    }

    /// The same failure as of the execution that this step waited for.
    pub(super) async fn replay_failure(
        &mut self,
        detail: &Digest,
        log: &mut dyn OutputSink,
    ) -> Option<Ran> {
        let outcome = self.document(Some(*detail)).await?;
        let found = self.aside(|step, store| Found {
            ready: replay_here(step, store, &outcome),
            outcome,
            hit: None,
        });
        let mut ran = self.replay(found.await, log).await?;
        ran.notes.extend(self.note_of_unmatched());
        Some(ran)
    }

    /// None where it is gone. A coordinator that is away has lost nothing.
    async fn document<T: DeserializeOwned>(&self, digest: Option<Digest>) -> Option<T> {
        let digest = digest?;
        let got = retry_transient(AWAY_WAIT, BlobsError::is_short_lived, || {
            self.context.blobs.get(&digest)
        });
        serde_json::from_slice(&self.cancel.run_until_cancelled(got).await?.ok()??).ok()
    }

    /// Fetches and applies what is not in the workspace yet, and tells its log. None where a blob of it is gone.
    pub(super) async fn replay(&mut self, found: Found, log: &mut dyn OutputSink) -> Option<Ran> {
        let Found { outcome, hit, ready } = found;
        let ready = match ready {
            Some((ready, layer)) => {
                self.context.blobs.announce(&layer);
                Some(ready)
            }
            None => Box::pin(self.replay_fetched(&outcome)).await,
        };
        let Some((effects, text)) = ready else {
            self.lost = Some(outcome.layer);
            return None;
        };
        log.write(Stream::Out, &text);
        log.flush();
        let mut ran = self.ended(outcome.exit());
        (ran.cached, ran.hit) = (true, hit);
        (ran.failure, ran.undeclared) = (outcome.failure, outcome.undeclared);
        ran.effects = self.key.told(effects);
        Some(ran)
    }

    async fn replay_fetched(&self, outcome: &Outcome) -> Option<Ready> {
        // When the outputs were written: without that they are of no use.
        let order = self.document::<Order>(outcome.order()).await?;
        let fetched = retry_transient(AWAY_WAIT, CachedError::is_transient, || self.fetch(outcome));
        let ready = match self.cancel.run_until_cancelled(fetched).await? {
            Ok(ready) => self.apply(self.store, &outcome.layer, &order).await.map(|()| ready),
            Err(error) => Err(error),
        };
        let action = self.key.action;
        let gone = |error: &_| tracing::warn!(%action, %error, "cannot restore the cached result");
        let (ready, layer) = ready.inspect_err(gone).ok()?;
        self.note(outcome, layer.files.clone()).await;
        Some(ready)
    }

    async fn fetch(&self, outcome: &Outcome) -> Result<(Ready, FetchedTree), CachedError> {
        let blobs: &Blobs = self.context.blobs;
        let effects = result::get_effects(blobs, &outcome.effects).await?;
        let text = blobs.get(&outcome.log).await?;
        let text = text.ok_or(BlobsError::Missing(vec![outcome.log]))?;
        Ok(((effects, text), blobs.fetch_tree(&outcome.layer).await?))
    }
}
