//! Notifies the coordinator before a job can have side effects, such as a deployment, so that the
//! job is not retried afterwards.
//!
//! A step counts as having side effects if the workflow gives it a credential (see
//! `steading_workflow::credentials`). The first such step starts only after the coordinator has
//! committed the notification. A job that the coordinator retries has therefore never started such
//! a step.

use std::collections::{BTreeMap, BTreeSet};

use steading_proto::v1;
use steading_workflow::job::JobSpec;
use steading_workflow::job::credentials::{SecretNames, TOKEN, is_implicit};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::cluster::client::CoordinatorClient;
use crate::process::Exit;
use crate::runner::Signals;
use crate::runner::outcome::{StepEnd, result_of_exit};
use crate::runner::step_context::StepContext;

/// Determines which steps of a job have side effects, and records the first one before it starts.
/// The default value guards no step.
#[derive(Debug, Default)]
pub struct SideEffectGuard {
    /// IDs of the top-level steps that receive a secret or an OIDC token.
    steps: BTreeSet<String>,
    /// The job's `GITHUB_TOKEN`, if it has write permission. Steps are searched for this value,
    /// because an action can receive the token as the default of an input.
    write_token: Option<String>,
    signals: Signals,
    /// Cancelling this token returns the job to the coordinator.
    hand_back: CancellationToken,
    recorded: OnceCell<()>,
}

impl SideEffectGuard {
    /// Creates the guard for a job. A step that receives only secrets named in `repeatable` does
    /// not count as having side effects.
    pub(crate) fn new(
        spec: &JobSpec,
        secrets: &BTreeMap<String, String>,
        repeatable: &[String],
        signals: Signals,
        hand_back: CancellationToken,
    ) -> Self {
        if spec.repeatable == Some(true) {
            return Self::default();
        }
        let resolved = || secrets.iter().filter(|(_, value)| !value.is_empty());
        let token = resolved().find(|(name, _)| name.eq_ignore_ascii_case(TOKEN));
        let guarded =
            resolved().filter(|(name, _)| !is_implicit(name) && !repeatable.contains(name));
        let guarded = Vec::from_iter(guarded.map(|(name, _)| name));
        let has_guarded = |read: &dyn Fn() -> SecretNames| {
            let read = (!guarded.is_empty()).then(read);
            read.is_some_and(|read| guarded.iter().any(|name| read.contains(name)))
        };
        let every_step = spec.repeatable == Some(false)
            || spec.has_identity()
            || has_guarded(&|| spec.secrets_of_every_step());
        let steps = spec.steps.iter().filter(|it| every_step || has_guarded(&|| it.secrets_read()));
        let write_token =
            token.filter(|(name, _)| spec.declares_write_token() && !repeatable.contains(name));
        Self {
            steps: steps.map(|step| step.id.clone()).collect(),
            write_token: write_token.map(|(_, value)| value.clone()),
            signals,
            hand_back,
            recorded: OnceCell::new(),
        }
    }

    async fn record(&self, agents: &CoordinatorClient, lease: v1::Lease) -> Result<(), StepEnd> {
        if self.signals.shutdown_notice.is_cancelled() {
            // The agent is shutting down and might interrupt the step. Return the job while another
            // agent can still repeat it safely.
            self.hand_back.cancel();
            return std::future::pending().await;
        }
        self.signals.unrepeatable.cancel();
        let request = v1::BeginSideEffectsRequest { lease: Some(lease) };
        let call = agents
            .call(&request, async |mut client, request| client.begin_side_effects(request).await);
        call.await.map(drop).map_err(|status| {
            StepEnd::lost(format!("cannot record the step's side effects: {}", status.message()))
        })
    }
}

/// If the step has side effects, waits until the coordinator has recorded that the job must not be
/// retried. `texts` holds the step's evaluated script or inputs.
pub(crate) async fn wait_for_record<'a>(
    work: &mut StepContext<'_, '_, '_>,
    mut texts: impl Iterator<Item = &'a String>,
) -> Result<(), StepEnd> {
    let StepContext { state, host, resolved, cancel, .. } = work;
    let guard = host.guard;
    let token = guard.write_token.as_deref().filter(|_| !resolved.step.is_setup_action());
    let has_token = token.is_some_and(|token| {
        resolved.env.values().any(|it| it.contains(token)) || texts.any(|it| it.contains(token))
    });
    let has_credential = has_token || guard.steps.contains(state.step_id(&resolved.step.id));
    if !has_credential || !resolved.step.can_have_side_effects() {
        return Ok(());
    }
    let (agents, lease) = (&host.agents, host.lease);
    let recorded = guard.recorded.get_or_try_init(|| guard.record(agents, lease));
    let cancelled = || Err(result_of_exit(Exit { cancelled: true, ..Exit::default() }, None));
    cancel.run_until_cancelled(recorded).await.unwrap_or_else(cancelled).copied()
}
