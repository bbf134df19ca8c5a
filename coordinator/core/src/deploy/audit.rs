//! The audit trail.
//!
//! The proposal that makes a change also writes the audit record. The leader then moves batches of
//! records out of the state into signed segments. Each segment refers to the previous segment, and
//! the state keeps the name of the latest segment.

use std::sync::Arc;

use steading_model::limits::{NAME_BYTES_MAX, OUTCOME_MESSAGE_BYTES_MAX, truncate_utf8};
use steading_model::{Principal, ProjectId, Role, Timestamp};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::deploy::rows::{AuditRecord, Refusals};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_capacity};
use crate::machine::proposal::Proposal;
use crate::machine::state::{ApplyContext, State};

const HOUR_MS: u64 = 3_600_000;

/// Maximum number of audit records that have not been moved to a signed segment yet. Beyond this
/// limit, new deployment requests and releases are rejected. Revocations and deployments in
/// progress continue.
const UNSEALED_MAX: usize = 50_000;

/// Maximum length of a record's field, in bytes. The limit is large because a field can hold a
/// whole policy.
const FIELD_BYTES_MAX: usize = 8 << 10;

/// Maximum number of counters of refused requests. There is one counter per user and hour.
const REFUSED_MAX: usize = 1_000;

/// The webhook topic for an audit action, or `None` if webhooks cannot subscribe to the action.
pub fn topic_of(action: &str) -> Option<&'static str> {
    match action {
        "request.asks" | "change.asks" => Some("approval"),
        "rollout.live" | "rollout.returned" | "rollout.stopped" | "rollout.settled" => {
            Some("rollout")
        }
        "request.emergency"
        | "request.rollback"
        | "rollout.stuck"
        | "environment.changed"
        | "environment.removed"
        | "person.changed"
        | "person.key"
        | "key.stolen" => Some("alarm"),
        _ => None,
    }
}

impl State {
    /// The audit records that are not in a segment yet, with their numbers, oldest first.
    pub fn audit_records(&self) -> impl DoubleEndedIterator<Item = (u64, &AuditRecord)> {
        self.records.iter().map(|(number, row)| (*number, row.as_ref()))
    }

    /// The hourly counts of refused requests that have not become audit records yet, each with the
    /// start of its hour and its user.
    pub fn refusals(&self) -> impl Iterator<Item = (Timestamp, &str, &Refusals)> {
        self.refusals
            .iter()
            .map(|((hour, who), row)| (Timestamp::from_ms(*hour), who.as_str(), row.as_ref()))
    }

    /// Whether any hourly count of refused requests belongs to an hour that has ended.
    pub(super) fn has_refusals_to_flush(&self, now: Timestamp) -> bool {
        self.refusals().next().is_some_and(|it| now.since_ms(it.0) >= HOUR_MS)
    }

    /// Appends an audit record for an action, its actor and its project. Empty fields are omitted.
    pub(crate) fn audit(
        &mut self,
        ctx: &ApplyContext,
        (action, by, project): (&str, &str, Option<ProjectId>),
        fields: &[(&str, &str)],
    ) {
        let fields = fields.iter().filter(|it| !it.1.is_empty());
        let project = project
            .and_then(|id| Some((self.projects().find(|it| it.id == id)?.name.to_string(), id)));
        let record = Arc::new(AuditRecord {
            at: ctx.now,
            action: action.to_owned(),
            by: by.to_owned(),
            project,
            fields: fields
                .map(|(name, it)| {
                    ((*name).to_owned(), truncate_utf8(it, FIELD_BYTES_MAX).to_owned())
                })
                .collect(),
        });
        let number = self.next_number(|it| &mut it.records);
        self.records.set(&number, Some(Arc::clone(&record)));
        if let Some(topic) = topic_of(action) {
            self.queue_audit_deliveries(topic, (number, &record));
        }
    }

    /// Writes the audit record for a proposal that affects permissions or secrets. Called before
    /// the proposal is applied, so a rejection undoes the record too.
    pub(crate) fn audit_proposal(&mut self, ctx: &ApplyContext, proposal: &Proposal) {
        if !self.is_at(LEVEL_0_2) {
            return;
        }
        let done =
            |is_set: bool, [set, removed]: [&'static str; 2]| if is_set { set } else { removed };
        match proposal {
            Proposal::SetGrant { client, project, rights, by } => {
                let action = done(rights.is_some(), ["grant.set", "grant.removed"]);
                let right = rights
                    .map(|it| format!("{}{}", it.right, if it.vouch { " vouch" } else { "" }));
                let fields = [("client", client.as_str()), ("right", &right.unwrap_or_default())];
                self.audit(ctx, (action, by.as_str(), project.as_ref().map(|it| it.id)), &fields);
            }
            Proposal::SetValue { project, kind, name, value, by } => {
                let action = done(
                    value.is_some(),
                    if *kind == crate::ValueKind::Secret {
                        ["secret.set", "secret.removed"]
                    } else {
                        ["variable.set", "variable.removed"]
                    },
                );
                self.audit(ctx, (action, by.as_str(), Some(project.id)), &[("name", name)]);
            }
            Proposal::SetWebhook { project, name, webhook, by } => {
                let (action, on) = (
                    done(webhook.is_some(), ["webhook.set", "webhook.removed"]),
                    webhook.as_ref().map(|it| it.on.join(",")),
                );
                self.audit(
                    ctx,
                    (action, by.as_str(), Some(project.id)),
                    &[("name", name), ("on", &on.unwrap_or_default())],
                );
            }
            Proposal::CancelRun { run, request, .. }
            | Proposal::ForceCancel { run, request, .. }
                if self.job_ids(*run).any(|it| self.request_of(it).is_some()) =>
            {
                let project = self.project(&request.project).map(|it| it.id);
                self.audit(
                    ctx,
                    ("run.cancelled", request.principal.as_str(), project),
                    &[("run", &run.to_string())],
                );
            }
            Proposal::ChangeProject { project, change, by } => {
                let refs = change.trusted_refs.as_ref().map(|it| it.join(" ")).unwrap_or_default();
                self.audit(
                    ctx,
                    ("project.changed", by.as_str(), Some(project.id)),
                    &[("trusted_refs", &refs)],
                );
            }
            Proposal::RemoveProject { project } => {
                self.audit(ctx, ("project.removed", "", Some(project.id)), &[])
            }
            Proposal::Deny { subject, reason, by } => {
                self.audit(
                    ctx,
                    ("member.denied", by.as_str(), None),
                    &[("member", subject), ("reason", reason)],
                );
            }
            Proposal::Allow { subject } => {
                self.audit(ctx, ("member.allowed", "", None), &[("member", subject)])
            }
            Proposal::CreateToken { token } if token.role != Role::Agent => {
                let fields = [("role", &*token.role.to_string()), ("name", &token.name)];
                self.audit(ctx, ("token.created", token.by.as_str(), None), &fields);
            }
            Proposal::SetIssuer { name, issuer: Some(issuer) } => {
                self.audit(
                    ctx,
                    ("issuer.set", issuer.by.as_str(), None),
                    &[("name", name), ("client", &issuer.client)],
                );
                self.record_new_key(ctx, Role::Client, &issuer.client);
            }
            _ => (),
        }
    }

    pub(super) fn check_audit_capacity(&self) -> Result<(), Rejection> {
        check_capacity(
            "records of the audit trail that the object store has not taken",
            self.records.len(),
            UNSEALED_MAX,
        )
    }

    pub(super) fn seal_audit(
        &mut self,
        before: &str,
        last: u64,
        segment: String,
    ) -> Result<(), Rejection> {
        let mut ledger = self.deploy_counters();
        if ledger.segment != before || self.records.get(&last).is_none() {
            return Err(Rejection::AlreadyRecorded);
        }
        at_most("length of the audit segment name", segment.len(), NAME_BYTES_MAX)?;
        self.records.remove_all(self.records.range(..=last).map(|it| *it.0).collect());
        ledger.segment = segment;
        self.ledger.put(&0, ledger);
        Ok(())
    }

    pub(super) fn record_refusal(
        &mut self,
        ctx: &ApplyContext,
        by: &Principal,
        why: &str,
    ) -> Result<(), Rejection> {
        self.flush_refusals(ctx);
        let who = self.person_of(by).unwrap_or(by.as_str()).to_owned();
        let key = (ctx.now.as_ms() / HOUR_MS * HOUR_MS, who);
        let count = self.refusals.get(&key).map_or(0, |it| it.count) + 1;
        self.refusals.put(
            &key,
            Refusals { count, why: truncate_utf8(why, OUTCOME_MESSAGE_BYTES_MAX).to_owned() },
        );
        at_most("number of identities refused in one hour", self.refusals.len(), REFUSED_MAX)
    }

    /// Converts the counts of refused requests from past hours into audit records.
    pub(super) fn flush_refusals(&mut self, ctx: &ApplyContext) {
        let over = self.refusals().take_while(|it| ctx.now.since_ms(it.0) >= HOUR_MS);
        for (hour, who, it) in
            Vec::from_iter(over.map(|(hour, who, it)| (hour, who.to_owned(), it.clone())))
        {
            let fields =
                [("hour", &*hour.date()), ("count", &it.count.to_string()), ("last", &it.why)];
            self.audit(ctx, ("refused", &who, None), &fields);
            self.refusals.set(&(hour.as_ms(), who), None);
        }
    }
}
