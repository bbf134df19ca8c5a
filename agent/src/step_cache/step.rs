//! Runs the cache's phases for one step: lookup, claim, execution and publication.

use std::sync::Arc;

use prost::Message as _;
use steading_base::off_thread;
use steading_cas::Store;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::claims::{Answer, Claim};
use super::entries::{Entries, Freshness, LastExecution, Publication, TRACE_FILE};
use super::execution::{Execution, Record, Stored};
use super::history::Observation;
use super::inspector::Inspector;
use super::lookup::{Found, Lookup};
use super::selection::Selection;
use super::stored_result::{StepResult, output_file};
use super::weak_key::WeakKey;
use super::{Context, Ended, Hit, Report, Request, Uncacheable, declarations, digest};
use crate::process::{Command, Exit};

/// How many times a step waits for another job's execution before the step executes anyway.
const WAITS_MAX: usize = 3;

/// The cache's state for one step. Call [`Self::look_up`] first. On a miss, run the command from
/// [`Self::observe`] and call [`Self::store`]. Always call [`Self::close`] last.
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
    /// The summary of the step's previous execution. It is fetched only after a miss.
    last: Option<LastExecution>,
    /// The hit that is being verified by executing the step.
    verified: Option<Found>,
    execution: Option<Execution>,
    /// Releases the waiting jobs as soon as it is clear that no result will be stored.
    early_release: JoinSet<()>,
    /// The hidden paths that a failed step looked for.
    sought: Vec<String>,
    report: Report,
}

impl<'a> CachedStep<'a> {
    /// Computes the weak key, and hides the files that `inputs` does not select.
    pub(crate) async fn open(context: Context<'a>, request: Request) -> Result<Self, Uncacheable> {
        steading_observe::support().map_err(Uncacheable)?;
        // Pin the blobs until the result is published. Store them provisionally, so that they can
        // be rolled back if they turn out to contain a secret.
        let blobs = context.blobs.pinning_unsynced().provisional();
        let store = blobs.local().cloned();
        let store = store.ok_or_else(|| Uncacheable("the agent has no local cache".to_owned()))?;
        let (memo, scratch) = (Arc::clone(context.memo), context.scratch.to_owned());
        let (inspector, key, selection) = off_thread(move || {
            let inspector = Arc::new(Inspector::new(request, memo)?);
            // A step with a secret is never stored, so observe it only if `inputs`, `outputs` or
            // `network: false` has to be enforced.
            let spec = &inspector.request.spec;
            if let Some(reason) =
                inspector.variables.secret.as_ref().filter(|_| spec.whole && !spec.blocks_network)
            {
                return Err(reason.clone());
            }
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
        // A hermetic step must be alone in its job, because another process could change files so
        // that the record differs from what the step actually read.
        let is_hermetic =
            !entries.has_network && request.spec.secrets.is_empty() && request.is_alone;
        Ok(Self {
            scope: request.scopes.written(is_hermetic).to_owned(),
            lookup: Lookup::new(Arc::clone(&inspector), entries.clone()),
            report: Report::default(),
            context,
            store,
            inspector,
            selection,
            entries,
            claim: None,
            last: None,
            verified: None,
            execution: None,
            early_release: JoinSet::new(),
            sought: Vec::new(),
        })
    }

    /// Applies a stored result if there is one. Otherwise claims the step, which may mean waiting
    /// for an identical step in another job.
    pub(crate) async fn look_up(&mut self, cancel: &CancellationToken) -> Option<Hit> {
        if self.inspector.variables.secret.is_some() {
            return None;
        }
        let found = Box::pin(self.find_or_claim(cancel)).await?;
        if found.result.exit_code == 0 && random_fraction() < self.context.verify_rate {
            self.verified = Some(found);
            return None;
        }
        let Found { key, info, result, existing_inputs, .. } =
            Box::pin(self.lookup.apply(found, cancel)).await?;
        if let Some(claim) = self.claim.take() {
            claim.published().await;
        }
        self.report.key = key.to_string();
        self.report_inputs(Some(existing_inputs), true);
        if result.exit_code == 0 {
            self.with_selection(declarations::check_outputs).await;
        }
        let exit = Exit { code: Some(result.exit_code), ..Exit::default() };
        Some(Hit { info, exit, log: result.log, effects: result.effects })
    }

    /// Returns why the lookup missed, or `None` if no earlier execution is known.
    pub(crate) async fn miss_reason(&mut self) -> Option<String> {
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
            (None, None) => {
                let last = self.last.as_ref()?;
                match self.entries.key.parts.difference(&last.parts) {
                    None => self.lookup.evaluate(last.trace?).await?.difference,
                    difference => difference,
                }
            }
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
                if let Some(claim) = self.claim.clone() {
                    self.early_release.spawn(async move {
                        has_problem.cancelled().await;
                        claim.not_stored(None).await;
                    });
                }
                launcher
            }
            Err(error) => {
                self.report.not_cached = Some(format!("cannot observe the step: {error}"));
                if let Some(claim) = self.claim.take() {
                    claim.not_stored(None).await;
                }
                self.inspector.request.command.clone()
            }
        }
    }

    /// Ends the observation, and stores the result if that is safe. `ended` is `None` if the
    /// command has no exit status. Returns false if the step's program was never started.
    pub(crate) async fn store(&mut self, ended: Option<Ended>, cancel: &CancellationToken) -> bool {
        let Some(execution) = self.execution.take() else { return true };
        let record = off_thread(move || execution.finish()).await;
        self.early_release.abort_all();
        let exit = ended.as_ref().map(|ended| ended.exit).unwrap_or_default();
        let is_interrupted = exit.cancelled || exit.fenced || exit.timed_out;
        if record.is_not_started && !is_interrupted {
            return false;
        }
        declarations::check_writes(&self.inspector, &record, exit.succeeded(), &mut self.report);
        match exit.succeeded() {
            true => self.with_selection(declarations::check_outputs).await,
            false => self.sought.clone_from(&record.sought),
        }
        let Some(ended) = ended.filter(|_| !is_interrupted && exit.code.is_some()) else {
            // The step was interrupted or killed. Pass the claim to a job that may complete it.
            if let Some(claim) = self.claim.take() {
                claim.abandoned().await;
            }
            return true;
        };
        // A failed result is saved only for verification, or to share it with waiting jobs.
        let is_wanted = exit.succeeded()
            || self.verified.is_some()
            || self.claim.is_some() && record.is_small();
        if is_wanted && self.report.failure.is_none() && record.discarded.is_ok() {
            cancel.run_until_cancelled(Box::pin(self.save(record, ended))).await;
        }
        true
    }

    /// Releases the claim, moves the hidden files back, and returns the report.
    pub(crate) async fn close(mut self) -> Report {
        if let Some(claim) = self.claim.take() {
            claim.not_stored(None).await;
        }
        let sought = std::mem::take(&mut self.sought);
        self.with_selection(|inspector, selection, report| {
            declarations::reveal_inputs(inspector, selection, sought, report);
        })
        .await;
        self.report
    }

    async fn find_or_claim(&mut self, cancel: &CancellationToken) -> Option<Found> {
        let first = async {
            if let Some(uploads) = self.context.uploads {
                uploads.wait_for(&self.entries.key(b"")).await;
            }
            let found = self.lookup.find(Freshness::Recent).await;
            if found.is_none() {
                self.last = self.entries.last_execution().await;
            }
            found
        };
        if let Some(found) = cancel.run_until_cancelled(Box::pin(first)).await? {
            return Some(found);
        }
        // Skip the claim if the previous execution was not stored. Another job's result would
        // probably not be stored either, so waiting would be pointless.
        let scopes = &self.inspector.request.scopes;
        let may_share = scopes.reads()
            && scopes.writes()
            && self.last.as_ref().is_none_or(|it| it.trace.is_some());
        let claims = self.context.claims.filter(|_| may_share)?;
        let mut detail = format!("claim {}", self.inspector.request.source);
        for _ in 0..WAITS_MAX {
            let key = self.entries.key(detail.as_bytes());
            match claims.claim_for_step(&self.scope, key, cancel).await? {
                // The lookup is repeated below even with the claim, because the previous holder may
                // have just published a result.
                Answer::Granted(claim) => self.claim = Some(claim),
                Answer::Published => (),
                Answer::NotStored(failure) => {
                    return cancel.run_until_cancelled(self.lookup.find_failure(&failure)).await?;
                }
                Answer::Unavailable => return None,
            }
            let mut found =
                cancel.run_until_cancelled(self.lookup.find(Freshness::Current)).await?;
            if found.is_some() || self.claim.is_some() {
                let infos = found.iter_mut().flat_map(|found| &mut found.info);
                infos.for_each(|info| info.shared = self.claim.is_none());
                return found;
            }
            // The other job had different inputs. Derive the next claim's key from this job's
            // inputs, so that this job waits only for jobs with the same inputs.
            detail = format!("claim {}", self.lookup.latest.as_ref()?.snapshot);
        }
        None
    }

    async fn save(&mut self, record: Record, ended: Ended) {
        if !self.inspector.request.scopes.writes() && self.verified.is_none() {
            let reason = "the job's `cache-mode` does not allow writing to the cache";
            self.report.not_cached = Some(reason.to_owned());
            self.report_inputs(off_thread(move || record.existing_inputs()).await, false);
            return;
        }
        let (store, agent) = (self.store.clone(), self.context.agent.to_owned());
        let succeeded = ended.exit.succeeded();
        let saved = match record.problem() {
            Some(problem) => {
                self.report_inputs(off_thread(move || record.existing_inputs()).await, false);
                Err(problem)
            }
            None => off_thread(move || record.save(&store, &agent, ended)).await,
        };
        match saved {
            Ok(Stored { result, publication, existing_inputs }) => {
                self.report_inputs(Some(existing_inputs), false);
                match self.verified.take() {
                    Some(hit) => self.compare(&result, &hit.result),
                    None => self.publish(publication).await,
                }
            }
            Err(reason) if succeeded => {
                self.report.not_cached = Some(reason.0);
                let is_known = self.last.as_ref().is_some_and(|last| last.trace.is_none());
                if !is_known && self.inspector.variables.secret.is_none() {
                    self.entries.set_last_execution(None).await;
                }
            }
            Err(_) => (),
        }
    }

    fn report_inputs(&mut self, existing_inputs: Option<blake3::Hash>, is_hit: bool) {
        self.report.observation = existing_inputs.map(|existing| Observation {
            inputs: blake3::keyed_hash(self.entries.key.hash.as_bytes(), existing.as_bytes()),
            is_hit,
        });
    }

    /// Runs a blocking check if the step has `inputs` or `outputs`.
    async fn with_selection(
        &mut self,
        check: impl FnOnce(&Inspector, &Selection, &mut Report) + Send + 'static,
    ) {
        let Some(selection) = self.selection.clone() else { return };
        let (inspector, mut report) =
            (Arc::clone(&self.inspector), std::mem::take(&mut self.report));
        let check = move || {
            check(&inspector, &selection, &mut report);
            report
        };
        self.report = off_thread(check).await;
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
                let warning = "cache verification: the result differs from the cached result";
                self.report.warning = Some(format!("{warning}: {differences}"));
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
            let trace = publication.trace;
            let published = entries.publish(&scope, publication).await;
            match claim {
                Some(claim) if published.is_ok() => claim.published().await,
                Some(claim) => claim.not_stored(None).await,
                None => (),
            }
            entries.set_last_execution(published.is_ok().then_some(trace)).await;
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
    result.message.output_files.push(output_file(TRACE_FILE, &trace));
    result.message.stderr_raw = snapshot.as_bytes().to_vec();
    entries.upload(&result, &[trace]).await.ok()?;
    entries.blobs.put(result.message.encode_to_vec().into()).await.ok()
}

/// Returns a random number from 0 up to, but not including, 1.
fn random_fraction() -> f64 {
    f64::from(steading_base::random() as u32) / 2_f64.powi(32)
}
