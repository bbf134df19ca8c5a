//! Takes one step through the cache: lookup, claim, execution and publication.

use std::sync::Arc;

use prost::Message as _;
use steading_base::off_thread;
use steading_cas::Store;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::claims::{Answer, Claim};
use super::entries::{Entries, Publication};
use super::execution::{Execution, Record};
use super::inspector::Inspector;
use super::lookup::{FAILURE_TRACE, Found, Lookup};
use super::selection::Selection;
use super::stored_result::{StepResult, output_file};
use super::weak_key::WeakKey;
use super::{Context, Ended, Hit, Report, Request, Uncacheable, digest};
use crate::process::{Command, Exit};

/// How many other executions a step waits for before it executes anyway.
const WAITS_MAX: usize = 3;

/// A step on its way through the cache. Call [`Self::look_up`]. On a miss, run the command from
/// [`Self::observe`] and call [`Self::store`]. In any case, call [`Self::close`] last.
pub(crate) struct CachedStep<'a> {
    context: Context<'a>,
    store: Store,
    inspector: Arc<Inspector>,
    selection: Option<Arc<Selection>>,
    entries: Entries,
    lookup: Lookup,
    /// The scope in which the step is claimed and stored.
    scope: String,
    claim: Option<Claim>,
    /// The hit that is being verified by executing the step.
    verified: Option<Found>,
    execution: Option<Execution>,
    /// Releases the waiting jobs as soon as it is clear that no result will be stored.
    early_release: Option<AbortOnDropHandle<()>>,
    /// The hidden paths that a failed step looked for.
    sought: Vec<String>,
    report: Report,
}

impl<'a> CachedStep<'a> {
    /// Computes the weak key, and hides the files that `inputs` does not select.
    pub(crate) async fn open(context: Context<'a>, request: Request) -> Result<Self, Uncacheable> {
        steading_observe::support().map_err(Uncacheable)?;
        if request.holds_secret(&request.script) {
            return Err(Uncacheable("the step's script contains a secret".to_owned()));
        }
        // Keep the blobs until the result is published. They may turn out to contain a secret.
        let blobs = context.blobs.pinning_unsynced().provisional();
        let store = blobs.local().cloned();
        let store = store.ok_or_else(|| Uncacheable("the agent has no store".to_owned()))?;
        let (memo, scratch) = (Arc::clone(context.memo), context.scratch.to_owned());
        let (inspector, key, selection) = off_thread(move || {
            let inspector = Arc::new(Inspector::new(request, memo)?);
            let selection =
                (!inspector.request.spec.whole).then(|| Selection::hide(&inspector, scratch));
            let (key, selection) = (WeakKey::of(&inspector), selection.transpose()?.map(Arc::new));
            Ok::<_, Uncacheable>((inspector, key, selection))
        })
        .await?;

        let request = &inspector.request;
        let last_execution = |scope| (format!("{scope}/last-run"), digest(request.name.as_bytes()));
        let entries = Entries {
            blobs,
            actions: context.actions.clone(),
            claims: context.claims.cloned(),
            key,
            has_network: request.spec.network_max_age_s.is_some(),
            last_execution: context.tool_scope.map(last_execution),
        };
        // A process outside the step could make the record differ from what the step saw.
        let is_hermetic =
            !entries.has_network && request.spec.secrets.is_empty() && request.is_alone;
        Ok(Self {
            scope: request.scopes.written(is_hermetic).to_owned(),
            lookup: Lookup::new(Arc::clone(&inspector), entries.clone()),
            report: Report { key: entries.key(b"").to_string(), ..Report::default() },
            context,
            store,
            inspector,
            selection,
            entries,
            claim: None,
            verified: None,
            execution: None,
            early_release: None,
            sought: Vec::new(),
        })
    }

    /// Applies a stored result if there is one. Otherwise claims the step, which may mean waiting
    /// for an identical step in another job.
    pub(crate) async fn look_up(&mut self, cancel: &CancellationToken) -> Option<Hit> {
        let found = cancel.run_until_cancelled(Box::pin(self.find_or_claim())).await??;
        if found.result.exit_code == 0 && random_fraction() < self.context.verify_rate {
            self.verified = Some(found);
            return None;
        }
        let Found { key, info, result, .. } = Box::pin(self.lookup.apply(found)).await?;
        if let Some(claim) = self.claim.take() {
            claim.published().await;
        }
        self.report.key = key.to_string();
        if result.exit_code == 0 {
            self.require_outputs().await;
        }
        let exit = Exit { code: Some(result.exit_code), ..Exit::default() };
        Some(Hit { info, exit, log: result.log, effects: result.effects })
    }

    /// Returns why the lookup missed, or `None` if the step has never been stored.
    pub(crate) async fn miss_reason(&self) -> Option<String> {
        if self.verified.is_some() {
            return Some("the stored result is being verified".to_owned());
        }
        if !self.inspector.request.scopes.reads() {
            return Some("the job's `cache-mode` does not allow reading from the cache".to_owned());
        }
        let gone = || "the stored result is no longer available".to_owned();
        match (&self.lookup.obstacle, &self.lookup.latest) {
            (Some(obstacle), _) => Some(obstacle.clone()),
            (None, Some(latest)) => Some(latest.difference.clone().unwrap_or_else(gone)),
            (None, None) => self.entries.key.parts.difference(&self.entries.last_parts().await?),
        }
    }

    /// Starts to observe, and returns the command that executes the step.
    pub(crate) async fn observe(&mut self) -> Command {
        let has_problem = CancellationToken::new();
        let (inspector, selection) = (Arc::clone(&self.inspector), self.selection.clone());
        let token = has_problem.clone();
        match off_thread(move || Execution::start(inspector, selection, token)).await {
            Ok((execution, launcher)) => {
                self.execution = Some(execution);
                self.early_release = self.claim.clone().map(|claim| {
                    AbortOnDropHandle::new(tokio::spawn(async move {
                        has_problem.cancelled().await;
                        claim.not_stored(None).await;
                    }))
                });
                launcher
            }
            Err(error) => {
                self.report.not_cached = Some(format!("cannot observe the step: {error}"));
                self.inspector.request.command.clone()
            }
        }
    }

    /// Ends the observation, and stores the result if that is safe. `ended` is `None` if the command
    /// has no exit status. Returns false if the step's program was never started.
    pub(crate) async fn store(&mut self, ended: Option<Ended>) -> bool {
        let Some(execution) = self.execution.take() else { return true };
        let record = off_thread(move || execution.finish()).await;
        self.early_release = None;
        if record.is_not_started {
            return false;
        }
        let Some(ended) = ended else { return true };
        let exit = ended.exit;
        self.check_declarations(&record, exit).await;
        if exit.cancelled || exit.fenced || exit.timed_out || exit.code.is_none() {
            // Another job may get further.
            if let Some(claim) = self.claim.take() {
                claim.abandoned().await;
            }
            return true;
        }
        // A failure is of use only to the jobs that are waiting for this one.
        let is_wanted = exit.succeeded() || self.claim.is_some() || self.verified.is_some();
        if !is_wanted || self.report.failure.is_some() || record.discarded.is_err() {
            return true;
        }
        if !self.inspector.request.scopes.writes() && self.verified.is_none() {
            let reason = "the job's `cache-mode` does not allow writing to the cache";
            self.report.not_cached = Some(reason.to_owned());
            return true;
        }
        let (store, agent) = (self.store.clone(), self.context.agent.to_owned());
        match (off_thread(move || record.save(&store, &agent, ended)).await, self.verified.take()) {
            (Ok((result, _)), Some(stored)) => self.compare(&result, &stored.result),
            (Ok((_, publication)), None) => Box::pin(self.publish(publication)).await,
            (Err(reason), _) if exit.succeeded() => self.report.not_cached = Some(reason.0),
            (Err(_), _) => (),
        }
        true
    }

    /// Releases the claim and the hidden files.
    pub(crate) async fn close(self) -> Report {
        let Self { claim, selection, inspector, mut sought, mut report, .. } = self;
        if let Some(claim) = claim {
            claim.not_stored(None).await;
        }
        let Some(selection) = selection else { return report };
        off_thread(move || {
            let (files, places) = (&inspector.files, &inspector.places);
            if let Err(error) = selection.reveal(files) {
                report.failure =
                    Some(format!("cannot restore the files outside `inputs`: {error}"));
            }
            let unmatched = selection.unmatched(files, &inspector.request.spec.inputs);
            if !unmatched.is_empty() {
                report
                    .notes
                    .push(format!("no files match `{}` in `inputs`", unmatched.join("`, `")));
            }
            sought.retain(|path| files.state(path).is_ok_and(|state| state.stat().is_some()));
            if !sought.is_empty() {
                let paths = places.display_all(&sought);
                report
                    .notes
                    .push(format!("the step looked for files that are not in `inputs`: {paths}"));
            }
            let relative = sought.iter().filter_map(|path| places.in_workspace(path));
            report.undeclared = relative.take(20).map(str::to_owned).collect();
            report
        })
        .await
    }

    async fn find_or_claim(&mut self) -> Option<Found> {
        if let Some(uploads) = self.context.uploads {
            uploads.wait_for(&self.entries.key(b"")).await;
        }
        if let Some(found) = self.lookup.find().await {
            return Some(found);
        }
        let claims = self.context.claims.filter(|_| self.inspector.request.scopes.writes())?;
        let mut detail = format!("claim {}", self.context.source);
        for _ in 0..WAITS_MAX {
            let found = match claims
                .claim_visibly(&self.scope, self.entries.key(detail.as_bytes()))
                .await
            {
                Answer::Granted(claim) => {
                    self.claim = Some(claim);
                    // The previous holder may have finished after the first lookup.
                    return self.lookup.find().await;
                }
                Answer::Published => self.lookup.find().await,
                Answer::NotStored(failure) => return self.lookup.find_failure(&failure).await,
                Answer::Unavailable => return None,
            };
            if let Some(mut found) = found {
                found.info.iter_mut().for_each(|info| info.shared = true);
                return Some(found);
            }
            // The other job had different inputs. Wait again only for jobs with this job's inputs.
            detail = format!("claim {}", self.lookup.latest.as_ref()?.snapshot);
        }
        None
    }

    /// Checks the execution against `inputs`, `outputs` and `strict`.
    async fn check_declarations(&mut self, record: &Record, exit: Exit) {
        match &record.discarded {
            Ok(paths) if paths.is_empty() => (),
            Ok(paths) => {
                let paths = self.inspector.places.display_all(paths);
                match self.inspector.request.spec.strict && exit.succeeded() {
                    true => {
                        self.report.failure = Some(format!(
                            "the step has `strict: true` and wrote files that are not in `outputs`: {paths}"
                        ))
                    }
                    false => self
                        .report
                        .notes
                        .push(format!("discarded writes outside `outputs`: {paths}")),
                }
            }
            Err(error) => {
                self.report.not_cached =
                    Some(format!("cannot undo writes outside `outputs`: {error}"));
            }
        }
        match exit.succeeded() {
            true => self.require_outputs().await,
            false => self.sought.clone_from(&record.sought),
        }
    }

    async fn require_outputs(&mut self) {
        let Some(selection) = self.selection.clone() else { return };
        let inspector = Arc::clone(&self.inspector);
        let missing = move || {
            selection.unmatched(&inspector.files, &inspector.request.spec.outputs).join("`, `")
        };
        let missing = off_thread(missing).await;
        if !missing.is_empty() {
            self.report.failure = Some(format!(
                "no files match `{missing}` in `outputs`; fix the pattern, or prefix it with `?` to \
                 make it optional"
            ));
        }
    }

    fn compare(&mut self, executed: &StepResult, stored: &StepResult) {
        let paths = executed.manifest.differences(&stored.manifest);
        let differences = [
            (executed.exit_code != stored.exit_code).then(|| "the exit code".to_owned()),
            (executed.effects != stored.effects)
                .then(|| "the step's outputs or variables".to_owned()),
            (!paths.is_empty()).then(|| self.inspector.places.display_all(paths)),
        ];
        match Vec::from_iter(differences.into_iter().flatten()).join(", ") {
            none if none.is_empty() => self
                .report
                .notes
                .push("cache verification: the result matches the cached result".to_owned()),
            differences => {
                self.report.warning = Some(format!(
                    "cache verification: the result differs from the cached result: {differences}"
                ))
            }
        }
    }

    /// Makes the result available to other jobs. On a farm, this happens in the background.
    async fn publish(&mut self, publication: Publication) {
        self.report.key = self.entries.key(publication.snapshot.as_bytes()).to_string();
        let (entries, scope, claim) = (self.entries.clone(), self.scope.clone(), self.claim.take());
        let publish = Box::pin(async move {
            if publication.result.message.exit_code != 0 {
                claim?.not_stored(share_failure(&entries, publication).await).await;
                return None;
            }
            let (published, ()) =
                tokio::join!(entries.publish(&scope, publication), entries.set_last_parts());
            match claim {
                Some(claim) if published.is_ok() => claim.published().await,
                Some(claim) => claim.not_stored(None).await,
                None => (),
            }
            published.err().map(|error| error.to_string())
        });
        match self.context.uploads {
            Some(uploads) => {
                let title = self.inspector.request.title.clone();
                let upload =
                    async move { publish.await.map(|it| format!("{title}: not cached: {it}")) };
                uploads.start(self.entries.key(b""), upload).await;
            }
            None => self.report.not_cached = publish.await,
        }
    }
}

/// Uploads a failed result as a blob instead of an entry, so that only the waiting jobs find it.
async fn share_failure(
    entries: &Entries,
    publication: Publication,
) -> Option<steading_model::Digest> {
    let Publication { mut result, snapshot, trace, .. } = publication;
    result.message.output_files.push(output_file(FAILURE_TRACE, &trace));
    result.message.stderr_raw = snapshot.as_bytes().to_vec();
    entries.upload(&result, &[trace]).await.ok()?;
    entries.blobs.put(result.message.encode_to_vec().into()).await.ok()
}

/// Returns a random number from 0 up to, but not including, 1.
fn random_fraction() -> f64 {
    f64::from(steading_base::random() as u32) / 2_f64.powi(32)
}
