//! Builds the offer that hands a lease to an agent, with the job's specification and secrets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use steading_base::blocking;
use steading_core::{Job, Lease, Outcome, Proposal, Repetition, State};
use steading_model::{Digest, FailureClass, Space};
use steading_proto::v1;
use steading_raft::Replica;
use steading_workflow::job::credentials::TOKEN;
use tokio::time::Instant;

use crate::runs::intake::documents::{DocumentError, Documents, SPEC, unreadable};
use crate::scheduler::wait_reasons::WaitReasonSampler;

/// Specifications up to this many bytes are sent in the offer. The agent fetches larger ones from
/// the store.
const INLINE_SPEC_BYTES_MAX: usize = 256 << 10;

/// How long loading an offer's data is retried while the object store is unavailable. Shorter than
/// a lease, because requeuing the job is free and an expired lease uses up an attempt.
const OBJECT_STORE_WAIT: Duration = Duration::from_secs(5);
/// Delay between tries to load an offer's data.
const RETRY: Duration = Duration::from_millis(250);

/// The result of preparing an offer.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it is nearly always the large one")]
pub(crate) enum OfferOutcome {
    Ready(v1::Offer),
    /// The lease has ended, or the job can never be offered and has been failed.
    Nothing,
    /// The job's data is temporarily unavailable.
    Unavailable,
}

/// The secrets that a job receives.
#[derive(Default)]
struct Secrets {
    values: BTreeMap<String, String>,
    /// The names of the secrets in `values` that do not make a step unsafe to run again.
    repeatable: Vec<String>,
}

/// Builds offers for leases.
#[derive(Clone, Debug)]
pub(crate) struct Offers {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    pub(crate) waited: WaitReasonSampler,
}

impl Offers {
    /// Builds the offer for a lease. Fails the attempt if the job can never be offered. May take as
    /// long as a request to the object store.
    pub(crate) async fn offer(&self, lease: Lease) -> OfferOutcome {
        let until = Instant::now() + OBJECT_STORE_WAIT;
        loop {
            let state = self.replica.view();
            let Some(job) = state.leased_job(lease) else { return OfferOutcome::Nothing };
            match self.documents_of(&state, job).await {
                Ok((spec, secrets)) => {
                    let offer = assemble(&state, job, lease, spec, secrets)
                        .map(|it| v1::Offer { waited: self.waited.of(job.id), ..it });
                    return offer.map_or(OfferOutcome::Nothing, OfferOutcome::Ready);
                }
                Err(error) if error.is_transient() => {
                    tracing::warn!(job = %job.id, %error, "cannot load a job's spec or secrets \
                         yet");
                    if Instant::now() >= until {
                        return OfferOutcome::Unavailable;
                    }
                }
                Err(error) => {
                    tracing::error!(job = %job.id, %error, "cannot offer a job to an agent");
                    self.fail_attempt(lease, &error).await;
                    return OfferOutcome::Nothing;
                }
            }
            drop(state);
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Loads the job's specification and the secrets that it references and may read. A recently
    /// planned job is usually served from the cache.
    async fn documents_of(
        &self,
        state: &Arc<State>,
        job: &Job,
    ) -> Result<(Bytes, Secrets), DocumentError> {
        let (space, submission): (Space, Digest) = match state.run(job.run) {
            Some(run) => (run.definition.space(), run.definition.submission),
            None => (Space::UNDIVIDED, job.definition.spec),
        };
        let spec = job.definition.spec;
        let documents = self.documents.of(space);
        let has_shared = state.run(job.run).is_some_and(|it| state.secrets_of(it).next().is_some())
            || !state.secrets_of_deploy(job.id).is_empty();
        if let (Some(parsed), Some(bytes)) =
            (documents.cached_submission(&submission), documents.cached_spec(&spec))
            && !has_shared
            && parsed.submission.secrets.is_empty()
            && parsed.submission.called.is_empty()
        {
            return Ok((bytes, Secrets::default()));
        }
        let (state, run, job) = (Arc::clone(state), job.run, job.id);
        let read = blocking(move || {
            let parsed = documents.submission(&submission)?;
            let (own, bytes) = (documents.secrets(&parsed)?, documents.spec(&spec)?);
            // Even in a run without secrets, a calling job can pass secrets to a reusable workflow.
            if own.is_empty() && !has_shared && parsed.submission.called.is_empty() {
                return Ok((bytes, Secrets::default()));
            }
            let (spec, mut secrets) = (documents.whole_spec(&spec)?, BTreeMap::clone(&own));
            // The submission's own secrets take precedence over the project's.
            let is_own = |name: &str| own.keys().any(|own| own.eq_ignore_ascii_case(name));
            let shared = state.run(run).into_iter().flat_map(|run| state.secrets_of(run));
            for (project, name, sealed) in shared.filter(|it| spec.may_read(it.1) && !is_own(it.1))
            {
                let value = documents.all().sealer().open_value(project, name, sealed);
                let lost = |error| {
                    format!("cannot decrypt project secret `{name}`: {error}; set it again")
                };
                let value = value.map_err(|error| DocumentError::CallersSecrets(lost(error)))?;
                secrets.insert(name.to_owned(), value);
            }
            // Identify the secrets that are declared safe for repeated steps (repeatable) by value,
            // not by name. A calling job can pass a secret to a reusable workflow under another
            // name.
            let repeatable = state.run(run).into_iter().flat_map(|it| state.repeatable_secrets(it));
            let repeatable = repeatable.filter(|name| !is_own(name));
            let repeatable = Vec::from_iter(repeatable.filter_map(|it| secrets.get(it)));
            // `GITHUB_TOKEN` does not make a step unsafe to repeat, even if it is passed on under
            // another name. The exception is a token whose value is also stored as another secret.
            let is_token = |name: &str| name.eq_ignore_ascii_case(TOKEN);
            let token = secrets.iter().find(|(name, _)| is_token(name)).map(|(_, value)| value);
            let token =
                token.filter(|token| secrets.values().filter(|it| it == token).count() == 1);
            let mut secrets =
                spec.visible_secrets(&secrets).map_err(DocumentError::CallersSecrets)?;
            // As on GitHub, an environment's secrets take precedence over all others, and a caller
            // need not pass them on.
            let is_named = |name: &str| {
                spec.reads_secrets.as_ref().is_none_or(|it| it.contains(&name.to_lowercase()))
            };
            for (project, name, whole, sealed) in state
                .secrets_of_deploy(job)
                .into_iter()
                .filter(|it| (is_named(it.1) || it.1 == TOKEN) && !spec.is_denied(it.1))
            {
                let value = documents.all().sealer().open_value(project, &whole, sealed);
                let lost = |error| {
                    DocumentError::CallersSecrets(format!(
                        "cannot decrypt environment secret `{name}`: {error}; set it again"
                    ))
                };
                secrets.retain(|other, _| !other.eq_ignore_ascii_case(name));
                secrets.insert(name.to_owned(), value.map_err(lost)?);
            }
            let repeatable = secrets.iter().filter(|(name, value)| {
                repeatable.contains(value) || token == Some(*value) && !is_token(name)
            });
            let repeatable = repeatable.map(|(name, _)| name.clone()).collect();
            Ok((bytes, Secrets { values: secrets, repeatable }))
        });
        read.await.map_err(unreadable(SPEC, &spec))?
    }

    async fn fail_attempt(&self, lease: Lease, error: &DocumentError) {
        let why = format!("cannot start the job: {error}");
        let outcome = Outcome::failure(FailureClass::Config, &why);
        if let Err(error) = self.replica.propose(Proposal::CompleteAttempt { lease, outcome }).await
        {
            // The lease will expire, and the next attempt will fail here again.
            tracing::warn!(%error, "cannot fail a job that could not be offered");
        }
    }
}

fn assemble(
    state: &State,
    job: &Job,
    lease: Lease,
    spec: Bytes,
    secrets: Secrets,
) -> Option<v1::Offer> {
    let run = state.run(job.run)?;
    let inline = spec.len() <= INLINE_SPEC_BYTES_MAX;
    Some(v1::Offer {
        lease: Some(v1::Lease::new(lease.work, lease.epoch)),
        run_id: job.run.counter(),
        project: run.definition.scope().to_string(),
        project_number: run.definition.space().number(),
        shares_hermetic: state.shares_hermetic(&run.definition),
        spec_digest: job.definition.spec.to_string(),
        secrets: secrets.values.into_iter().collect(),
        repeatable_secrets: secrets.repeatable,
        repetition: match state.repetition(job) {
            Repetition::Unrecorded => v1::Repetition::Unspecified,
            Repetition::UntilSideEffects => v1::Repetition::UntilSideEffects,
            Repetition::Never => v1::Repetition::Never,
        }
        .into(),
        spec: if inline { spec } else { Bytes::new() },
        run_attempt: run.retries + 1,
        retried_by: run.retried_by.as_ref().map_or("", |it| state.actor_of(it)).to_owned(),
        waited: String::new(),
        forge_owner_urls: (run.definition.tenancy.as_ref())
            .map_or_else(Vec::new, |tenancy| state.forge_owner_urls(tenancy.project)),
        reserved_memory_mib: job.reserved_mib,
    })
}
