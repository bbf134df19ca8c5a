//! What an execution leaves for others: its result, or the end of the claim.

use std::time::Duration;

use steading_base::format_error_chain;
use steading_cas::Blobs;
use steading_cas::client::actions::Actions;
use steading_model::Digest;
use steading_proto::reapi;
use steading_proto::v1::resolve_claim_request::Resolution;

use super::Step;
use crate::cached::execute::Executed;
use crate::cached::result::{self, ORDER, Outcome};
use crate::cached::{AWAY_WAIT, CachedError, Ran, claim, listed};
use crate::process::OutputSink;
use crate::util::backoff::retry_transient;

/// An outcome that is all in the local store, and stays there while this lives.
pub(super) struct Leaving {
    blobs: Blobs,
    layer: Digest,
    /// Its blobs besides those of the layer.
    others: Vec<Digest>,
    /// A success for all, or the document of a failure for those who wait for it.
    end: Result<reapi::ActionResult, Digest>,
}

impl Step<'_, '_> {
    /// Where it is claimed, and its result is written.
    pub(super) fn scope(&self) -> &str {
        self.request.scopes.written(&self.request.spec, self.support.is_enforced())
    }

    /// Executes under a claim, and tells those who wait: on a farm, beside the job's next steps.
    pub(super) async fn build(&mut self, log: &mut dyn OutputSink) -> Result<Ran, CachedError> {
        // Who was granted the claim may have missed a result by a moment.
        let (mut ran, leaving, otherwise) = match self.look_up(log).await {
            Some(ran) => (Ok(ran), None, claim::published()),
            None => match Box::pin(self.execute(None, log)).await {
                Ok((ran, leaving)) => (Ok(ran), leaving, claim::abandoned()),
                Err(error) => (Err(error), None, claim::abandoned()),
            },
        };
        let (claims, actions) = (self.context.claims.clone(), self.context.actions.clone());
        let (scope, action) = (self.scope().to_owned(), self.key.action);
        let behind = self.context.behind.filter(|_| leaving.is_some());
        let tell = Box::pin(async move {
            let left = match &leaving {
                Some(leaving) => {
                    let leave = || leaving.leave(&actions, &scope, &action);
                    Some(retry_transient(AWAY_WAIT, CachedError::is_transient, leave).await)
                }
                None => None,
            };
            let note = left.as_ref().and_then(|left| left.as_ref().err()).map(not_kept);
            if let Some(claims) = claims {
                claims
                    .resolve(&scope, &action, left.and_then(Result::ok).unwrap_or(otherwise))
                    .await;
            }
            note
        });
        match behind {
            Some(behind) => {
                let name = self.request.name.rsplit('\n').next().unwrap_or_default().to_owned();
                let named = async move { tell.await.map(|note| format!("{name}: {note}")) };
                behind.begin(Some(action), named).await;
            }
            None => {
                let note = tell.await;
                ran.iter_mut().for_each(|ran| ran.notes.extend(note.clone()));
            }
        }
        ran
    }

    /// Puts all of the outcome into the local store.
    pub(super) async fn prepare(
        &self,
        mut outcome: Outcome,
        (executed, took): (&Executed, Duration),
    ) -> Result<Leaving, CachedError> {
        let (blobs, given) = (self.context.blobs.clone(), &self.request.history.given);
        let here = Blobs::Local(self.store.clone());
        outcome.effects = result::put_effects(&here, &executed.effects).await?;
        let order = serde_json::to_vec(&executed.made.order).expect("paths have a JSON form");
        let order = here.put(order.into()).await?;
        outcome.effects.push((ORDER.to_owned(), order.to_string()));
        self.note(&outcome, listed::files(&executed.made.outputs)).await;
        let (mut others, end) = if outcome.succeeded() {
            // What it was given is nobody else's: the digests are all that others need.
            let mut others = here.put_many(self.key.messages.clone()).await?;
            let result = outcome.to_action_result(&here, (self.context.agent, took)).await?;
            others.extend(result::trees_of(&result));
            (others, Ok(result))
        } else {
            let bytes = serde_json::to_vec(&outcome).expect("an outcome is text and numbers");
            let failure = here.put(bytes.into()).await?;
            (vec![failure], Err(failure))
        };
        given.note_blobs(others.iter().copied());
        others.extend(outcome.said());
        Ok(Leaving { blobs, layer: outcome.layer, others, end })
    }
}

impl Leaving {
    /// Puts it where others find it.
    async fn leave(
        &self,
        actions: &Actions,
        scope: &str,
        action: &Digest,
    ) -> Result<Resolution, CachedError> {
        tokio::try_join!(self.blobs.upload_tree(&self.layer), self.blobs.upload(&self.others))?;
        match &self.end {
            Ok(result) => actions.update_action_result(scope, action, result.clone()).await?,
            Err(failure) => return Ok(claim::failed(failure)),
        }
        Ok(claim::published())
    }
}

pub(super) fn not_kept(error: &CachedError) -> String {
    format!("not cached: cannot store the result: {}", format_error_chain(error))
}
