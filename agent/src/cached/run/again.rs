//! What is remembered of a step's last execution: why it is executed again, and whether that is worth a try.

use std::sync::Arc;

use steading_base::{now_ms, off_thread};
use steading_cas::Store;

use super::super::last::Last;
use super::super::why::Parts;
use super::super::{CachedError, Request};
use super::Step;

impl Step<'_, '_> {
    /// What has changed since its branch's last run, where there is a farm that knows: see [`Last::changed`].
    pub(super) fn changed_at_farm(&self) -> impl Future<Output = Option<Option<String>>> + use<> {
        let last: Option<Arc<Last>> = self.context.behind.and_then(|behind| behind.last.clone());
        let (request, key) = (self.request.clone(), self.key.clone());
        async move { last?.changed(&request, key).await }
    }

    /// Why it is executed again; from now on this execution is the last one.
    pub(super) async fn changed_since_last(&self) -> Result<Option<String>, CachedError> {
        let Some(store) = self.context.blobs.local().cloned() else { return Ok(None) };
        let (platform, request) = (self.context.platform.clone(), self.request.clone());
        let key = self.key.clone();
        off_thread(move || {
            let name = name_of(&request, &store);
            let (parts, dir) = (&key.parts(&request), platform.dir());
            let Some(last) = Parts::of_last(dir, &name) else {
                parts.remember(dir, &name);
                return Ok(None);
            };
            if let Some(why) = last.unfit_for(parts, now_ms()) {
                return Err(CachedError::Unfit(why.clone()));
            }
            let changed =
                parts.changed_since(&last, || last.differs_from(&store, &key.input_folder));
            parts.remember(dir, &name);
            Ok(changed)
        })
        .await
    }

    /// The next time it need not be tried.
    pub(super) async fn remember_unfit(&self, why: &str) {
        let (platform, request) = (self.context.platform.clone(), self.request.clone());
        // What is masked in this run may not be in the next one.
        let unfit = Some(request.secrets.mask(why));
        let parts = Parts { unfit, unfit_ms: now_ms(), ..self.key.parts(&request) };
        let Some(store) = self.context.blobs.local().cloned() else { return };
        let name = name_of(&request, &store);
        off_thread(move || parts.remember(platform.dir(), &name)).await;
    }
}

/// Tells the step from all others that are executed on this machine: other sources have jobs of
/// the same names, and data folders of their own.
fn name_of(request: &Request, store: &Store) -> String {
    format!("{}\n{}\n{}", store.dir().display(), request.scopes.own, request.name)
}
