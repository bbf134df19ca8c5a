//! What an execution leaves for others: its result, or the end of the claim.

use steading_base::in_one_line;
use steading_cas::tree::Entry;

use super::*;

impl Step<'_, '_> {
    /// Where it is claimed, and its result is written.
    pub(super) fn scope(&self) -> &str {
        self.request.scopes.written(&self.request.spec, self.support.is_enforced())
    }

    /// Executes under a claim, and tells those who wait.
    pub(super) async fn build(
        &mut self,
        log: &mut dyn OutputSink,
        cancel: &CancellationToken,
    ) -> Result<Ran, CachedError> {
        let (claims, action) = (self.context.claims.clone(), self.key.action);
        // Who was granted the claim may have missed a result by a moment.
        let found = self.look_up(log).await?;
        let (ran, resolution) = match found {
            Some(ran) => (Ok(ran), claim::published()),
            None => match self.execute(None, log, cancel).await {
                Ok((ran, Left::Published)) => (Ok(ran), claim::published()),
                Ok((ran, Left::Failed(detail))) => (Ok(ran), claim::failed(&detail)),
                Ok((ran, Left::Nothing)) => (Ok(ran), claim::abandoned()),
                Err(error) => (Err(error), claim::abandoned()),
            },
        };
        if let Some(claims) = claims {
            claims.resolve(self.scope(), &action, resolution).await;
        }
        ran
    }

    /// Puts the outcome where others find it: a success for all, a failure for those who
    /// wait for it.
    pub(super) async fn leave(
        &self,
        outcome: &Outcome,
        executed: &Executed,
        ran: &mut Ran,
    ) -> Left {
        let left = patiently(AWAY_WAIT, CachedError::is_transient, || {
            self.try_leave(outcome.clone(), executed)
        });
        match left.await {
            Ok(left) => left,
            Err(error) => {
                ran.notes.push(format!("the result is not kept: {}", in_one_line(&error)));
                Left::Nothing
            }
        }
    }

    async fn try_leave(
        &self,
        mut outcome: Outcome,
        executed: &Executed,
    ) -> Result<Left, CachedError> {
        let (blobs, given) = (self.context.blobs, &self.request.history.given);
        outcome.effects = result::put_effects(blobs, &executed.effects).await?;
        let order = serde_json::to_vec(&executed.made.order).expect("paths have a JSON form");
        let order = blobs.put(order.into()).await?;
        outcome.effects.push((ORDER.to_owned(), order.to_string()));
        let mut made = Vec::new();
        executed.made.outputs.visit(&mut |_, entry| {
            if let Entry::File(file) = entry {
                made.push(file.digest);
            }
        });
        self.note(&outcome, made).await;
        blobs.upload_tree(&outcome.layer).await?;
        blobs.upload(&[outcome.log]).await?;
        if !outcome.succeeded() {
            let bytes = serde_json::to_vec(&outcome).expect("an outcome is text and numbers");
            let failure = blobs.put(bytes.into()).await?;
            given.note_blobs([failure]);
            return Ok(Left::Failed(failure));
        }
        given.note_blobs(blobs.put_many(self.key.messages.clone()).await?);
        // What it was given is nobody else's: the digests are all that others need.
        let result = outcome.to_action_result(blobs, self.context.agent).await?;
        given.note_blobs(result::trees_of(&result));
        let (scope, action) = (self.scope(), &self.key.action);
        self.context.actions.update_action_result(scope, action, result).await?;
        Ok(Left::Published)
    }
}
