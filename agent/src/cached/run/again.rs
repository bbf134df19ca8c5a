//! What is remembered of a step's last execution: why it is executed again, and whether that is worth a try.

use std::path::Path;
use std::sync::Arc;

use steading_base::{now_ms, off_thread};
use steading_cas::Store;

use super::Step;
use crate::cached::key::Key;
use crate::cached::last::Last;
use crate::cached::why::Parts;
use crate::cached::{CachedError, Request};

const TOO_OLD: &str = "the cached result is older than `max-age`";
const NO_RESULT: &str = "nothing changed, but the previous result was not cached, was evicted or \
                         is not accessible to this run";

impl Step<'_, '_> {
    /// For people, from what has changed by the farm's word and by this machine's. `is_alone`: nothing is kept of it, and
    /// its log says why.
    pub(super) fn why_again(
        &self,
        at_farm: Option<Option<String>>,
        here: Option<String>,
        is_alone: bool,
    ) -> Option<String> {
        let is_the_same = at_farm == Some(None) && !is_alone && self.request.scopes.reads();
        let why = match at_farm.unwrap_or(here) {
            _ if self.was_too_old => TOO_OLD.to_owned(),
            Some(what)
                if what.starts_with("the variable `GITHUB_")
                    && !self.request.script.contains("GITHUB")
                    && self.request.spec.env.iter().all(|it| !it.starts_with("GITHUB_")) =>
            {
                format!(
                    "{what} changed; a `GITHUB_*` variable is part of the cache key if an input \
                     file mentions it"
                )
            }
            Some(what) => format!("{what} changed"),
            None => is_the_same.then_some(NO_RESULT)?.to_owned(),
        };
        Some(format!("cache miss: {why}"))
    }

    /// What has changed since its branch's last run, where there is a farm that knows: see [`Last::changed`].
    pub(super) fn changed_at_farm(&self) -> impl Future<Output = Option<Option<String>>> + use<> {
        let last: Option<Arc<Last>> = self.context.behind.and_then(|behind| behind.last.clone());
        let (request, key) = (self.request.clone(), self.key.clone());
        async move { last?.changed(&request, key).await }
    }

    /// Why it is executed again; from now on this execution is the last one.
    pub(super) async fn changed_since_last(&self) -> Result<Option<String>, CachedError> {
        let platform = self.context.platform.clone();
        self.aside(move |(request, key), store| {
            let name = name_of(request, store);
            let (parts, dir) = (&key.parts(request), platform.dir());
            let Some(last) = Parts::of_last(dir, &name) else {
                parts.remember(dir, &name);
                return Ok(None);
            };
            if let Some(why) = last.unfit_for(parts, now_ms()) {
                return Err(CachedError::Unfit(why.clone()));
            }
            let changed =
                parts.changed_since(&last, || last.differs_from(store, &key.input_folder));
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
        let unfit_applies_to = crate::cached::unfit::AppliesTo::of(why);
        let parts =
            Parts { unfit, unfit_ms: now_ms(), unfit_applies_to, ..self.key.parts(&request) };
        let name = name_of(&request, self.store);
        off_thread(move || parts.remember(platform.dir(), &name)).await;
    }
}

/// A result of this machine is used: people count changes from their last run, not from the last one that executed. Blocks.
pub(super) fn note_hit((request, key): (&Request, &Key), store: &Store, dir: &Path) {
    let name = name_of(request, store);
    let is_other = |last: Parts| last.unfit.is_none() && last.action != key.action.to_string();
    if Parts::of_last(dir, &name).is_some_and(is_other) {
        key.parts(request).remember(dir, &name);
    }
}

/// Tells the step from all others that are executed on this machine: other sources have jobs of
/// the same names, and data folders of their own.
fn name_of(request: &Request, store: &Store) -> String {
    format!("{}\n{}\n{}", store.dir().display(), request.scopes.own, request.name)
}
