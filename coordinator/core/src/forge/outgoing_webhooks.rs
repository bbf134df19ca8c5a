//! Outgoing webhooks, which are notified of a project's finished runs and audit records.
//!
//! The proposal that finishes a run also queues its deliveries, so a change of leader loses none.
//! If a response is lost, the delivery is sent again with the same ID.

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, truncate_utf8};
use steading_model::{Conclusion, Principal, ProjectId, Right, Role, RunId, SpiffeId, Trust};

use crate::deploy::rows::AuditRecord;
use crate::forge::rows::{Delivery, DeliveryKey, DeliveryResult, Webhook};
use crate::machine::effect::Rejection;
use crate::machine::limits::at_most;
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ProjectKey;

/// Maximum number of webhooks per project, and across all projects.
const WEBHOOKS_PER_PROJECT_MAX: usize = 10;
const WEBHOOKS_MAX: usize = 1_000;
/// Maximum encoded size of a webhook, in bytes.
const ROW_BYTES_MAX: usize = 16 << 10;
/// Per webhook, the maximum number of pending deliveries and of retained finished deliveries.
/// Beyond either limit, the oldest delivery is dropped.
const WAITING_MAX: u64 = if cfg!(test) { 4 } else { 1_000 };
const SETTLED_MAX: usize = 20;

impl State {
    /// All webhooks, sorted by project and name.
    pub fn webhooks(&self) -> impl Iterator<Item = (&(ProjectId, String), &Webhook)> {
        self.webhooks.iter().map(|(key, row)| (key, row.as_ref()))
    }

    /// The project's webhooks, sorted by name.
    pub fn webhooks_of(&self, project: ProjectId) -> impl Iterator<Item = (&str, &Webhook)> {
        let from = self.webhooks.range((project, String::new())..);
        from.take_while(move |(key, _)| key.0 == project)
            .map(|(key, row)| (key.1.as_str(), row.as_ref()))
    }

    /// The webhook's deliveries, oldest first.
    pub fn deliveries(
        &self,
        project: ProjectId,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = (&DeliveryKey, &Delivery)> {
        let all = self
            .deliveries
            .range((project, name.to_owned(), 0)..=(project, name.to_owned(), u64::MAX));
        all.map(|(key, row)| (key, row.as_ref()))
    }

    /// Sets a webhook, or removes it if `webhook` is `None`. The `last` field of the given row is
    /// ignored.
    pub(crate) fn set_webhook(
        &mut self,
        (project, name): (&ProjectKey, String),
        webhook: Option<Webhook>,
        by: &Principal,
    ) -> Result<(), Rejection> {
        self.mark_configured(project)?;
        self.check_right(by, project.name.as_str(), Right::Manage, false)?;
        SpiffeId::new("cluster", Role::Client, &name).map_err(|_| Rejection::MemberName)?;
        at_most(
            "size in bytes of the webhook's settings",
            webhook.to_bytes().len(),
            ROW_BYTES_MAX,
        )?;
        let key = (project.id, name);
        let last = self.webhooks.get(&key).map_or(0, |it| it.last);
        match webhook {
            Some(webhook) => drop(self.webhooks.put(&key, Webhook { last, ..webhook })),
            None => self.remove_webhook(&key),
        }
        at_most(
            "number of a project's webhooks",
            self.webhooks_of(project.id).count(),
            WEBHOOKS_PER_PROJECT_MAX,
        )?;
        at_most("number of webhooks", self.webhooks.len(), WEBHOOKS_MAX)
    }

    /// Queues deliveries for a finished run. Untrusted runs are skipped, because an outsider would
    /// control the text of the notification.
    pub(crate) fn queue_run_deliveries(
        &mut self,
        ctx: &ApplyContext,
        run: RunId,
        conclusion: Conclusion,
    ) {
        let Some(row) = self.run(run).filter(|it| {
            it.definition.trust() != Trust::Foreign && !it.definition.is_ephemeral_runner()
        }) else {
            return;
        };
        let Some(project) = row.definition.tenancy.as_ref().map(|it| it.project) else { return };
        let delivery = Delivery {
            run,
            conclusion,
            retries: row.retries,
            at: ctx.now,
            result: None,
            record: None,
        };
        let keys = self.webhooks_of(project).map(|it| (project, it.0.to_owned())).collect();
        self.queue_delivery(keys, delivery);
    }

    /// Queues an audit record for the webhooks that subscribe to `topic`. A project's record goes
    /// to that project's webhooks. A farm-wide record goes to every project that has approvers.
    pub(crate) fn queue_audit_deliveries(
        &mut self,
        topic: &str,
        (number, record): (u64, &Arc<AuditRecord>),
    ) {
        let cares = |project: ProjectId| match &record.project {
            Some((_, own)) => *own == project,
            None => self.environments(project).any(|it| it.1.policy.approvals > 0),
        };
        let keys = self
            .webhooks()
            .filter(|(key, it)| it.on.iter().any(|it| it == topic) && cares(key.0))
            .map(|it| it.0.clone());
        let (run, conclusion, at, record) =
            (RunId::default(), Conclusion::Skipped, record.at, Some((number, Arc::clone(record))));
        self.queue_delivery(
            keys.collect(),
            Delivery { run, conclusion, retries: 0, at, result: None, record },
        );
    }

    fn queue_delivery(&mut self, webhooks: Vec<(ProjectId, String)>, delivery: Delivery) {
        let delivery = Arc::new(delivery);
        for key in webhooks {
            let Some(webhook) = self.webhooks.get(&key).map(|it| Webhook::clone(it)) else {
                continue;
            };
            let last = webhook.last + 1;
            let oldest = (key.0, key.1.clone(), last.saturating_sub(WAITING_MAX));
            if self.deliveries.get(&oldest).is_some_and(|it| it.result.is_none()) {
                self.deliveries.set(&oldest, None);
            }
            self.deliveries.set(&(key.0, key.1.clone(), last), Some(Arc::clone(&delivery)));
            self.webhooks.put(&key, Webhook { last, ..webhook });
        }
    }

    /// Records the results of deliveries, each identified by its number and run. A delivery without
    /// a result did not match the webhook's filters, and is removed.
    pub(crate) fn settle_deliveries(
        &mut self,
        (project, name): &(ProjectId, String),
        settled: Vec<((u64, RunId), Option<DeliveryResult>)>,
    ) -> Result<(), Rejection> {
        at_most("number of deliveries", settled.len(), WAITING_MAX as usize)?;
        for ((number, run), result) in settled {
            let key = (*project, name.clone(), number);
            if let Some(old) =
                self.deliveries.get(&key).filter(|it| it.run == run && it.result.is_none())
            {
                let short = |it: DeliveryResult| DeliveryResult {
                    answer: truncate_utf8(&it.answer, OUTCOME_MESSAGE_BYTES_MAX).to_owned(),
                    ..it
                };
                let row = result.map(|result| {
                    Arc::new(Delivery { result: Some(short(result)), ..Delivery::clone(old) })
                });
                self.deliveries.set(&key, row);
            }
        }
        let old = self
            .deliveries(*project, name)
            .rev()
            .filter(|it| it.1.result.is_some())
            .skip(SETTLED_MAX);
        self.deliveries.remove_all(old.map(|it| it.0.clone()).collect());
        Ok(())
    }

    pub(crate) fn remove_webhooks(&mut self, project: ProjectId) {
        for name in self.webhooks_of(project).map(|it| it.0.to_owned()).collect::<Vec<_>>() {
            self.remove_webhook(&(project, name));
        }
    }

    fn remove_webhook(&mut self, key: &(ProjectId, String)) {
        self.webhooks.set(key, None);
        self.deliveries.remove_all(self.deliveries(key.0, &key.1).map(|it| it.0.clone()).collect());
    }
}
