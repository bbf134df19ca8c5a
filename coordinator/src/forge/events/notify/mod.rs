//! Sends notification webhooks, signed according to Standard Webhooks 1.0.0. Pending deliveries are
//! stored in the replicated state.
//!
//! # Design
//!
//! - After a lost response or a change of leader, a delivery is repeated with the same
//!   `webhook-id`.
//! - Each webhook's deliveries are sent one at a time, in order. A receiver that hangs delays only
//!   its own deliveries.
//! - To limit request forgery, users other than admins can target only the hosts in `notify_hosts`.
//!   Redirects are not followed, and only the status code of a response is stored.

mod template;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use steading_base::{Backoff, blocking, now_ms};
use steading_core::{
    AuditRecord, Delivery, DeliveryResult, Project, Proposal, Run, State, Webhook,
};
use steading_model::{Conclusion, FailureClass, Principal, ProjectId};
use steading_proto::forge::{Method, Url, request, send};
use steading_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Events, event_of, represents_its_ref};
use crate::deploy::{record_json, rfc_3339};
use crate::logs::line_reader::first_failed;
use crate::runs::intake::documents::{ProjectDocuments, SubmissionSummary, unless_gone};
use crate::util::controller::{Controller, Next, Scope, changed};
use template::fill_template;

/// The topics that a webhook can subscribe to: run results and audit trail events.
const TOPICS: [&str; 7] =
    ["failure", "recovery", "success", "cancelled", "approval", "rollout", "alarm"];
/// Minimum interval between scans for pending deliveries.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// How long a delivery is retried before it is abandoned, in milliseconds.
const DELIVERY_TIMEOUT_MS: u64 = 86_400_000;
/// Maximum number of webhooks served concurrently. `ROUND_MAX` limits the deliveries examined in
/// one round.
const CONCURRENT_WEBHOOKS_MAX: usize = 64;
const ROUND_MAX: usize = 100;

type Key = (ProjectId, String);

/// The settings stored encrypted in a notification webhook's row.
#[derive(Serialize, Deserialize)]
struct Target {
    url: String,
    secret: Vec<u8>,
    body: Value,
}

/// Sends pending deliveries during one leadership term.
pub(crate) struct Notifier {
    events: Events,
    changes: watch::Receiver<u64>,
    /// Each round returns its result, its webhook and the number of earlier failures.
    rounds: FuturesUnordered<BoxFuture<'static, (anyhow::Result<()>, Key, u32)>>,
    /// Each webhook's next try and number of consecutive failures, or `None` during a round.
    busy: BTreeMap<Key, Option<(Instant, u32)>>,
}

impl Notifier {
    pub(crate) fn new(events: Events) -> Self {
        let changes = events.replica.changes();
        Self { events, changes, rounds: FuturesUnordered::new(), busy: BTreeMap::new() }
    }
}

impl Controller for Notifier {
    const NAME: &'static str = "notifications";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { events, rounds, busy, .. } = self;
        let state = events.replica.view();
        let waits = |key: &Key| {
            state.deliveries(key.0, &key.1).next_back().is_some_and(|it| it.1.result.is_none())
        };
        busy.retain(|key, it| it.is_none() || waits(key));
        events.memory.undelivered.lock().retain(|key, _| waits(key));
        for (key, _) in state.webhooks().filter(|it| !state.is_paused() && waits(it.0)) {
            let next = busy.get(key).copied().unwrap_or(Some((Instant::now(), 0)));
            if let Some((_, failures)) =
                next.filter(|it| it.0 <= Instant::now() && rounds.len() < CONCURRENT_WEBHOOKS_MAX)
            {
                busy.insert(key.clone(), None);
                let (events, key) = (events.clone(), key.clone());
                rounds.push(Box::pin(async move { (events.round(&key).await, key, failures) }));
            }
        }
        Ok(Next::WhenWoken)
    }

    /// Drives the rounds until one ends or the next scan is due.
    async fn woken(&mut self) {
        let Self { events, changes, rounds, busy } = self;
        let is_idle = busy.is_empty();
        let scan_due = async {
            tokio::time::sleep(SCAN_INTERVAL).await;
            if is_idle {
                changed(changes).await;
            }
        };
        let (result, key, failures) = tokio::select! {
            Some(ended) = rounds.next() => ended,
            () = scan_due => return,
        };
        let mut undelivered = events.memory.undelivered.lock();
        let next = match result {
            Ok(()) => {
                undelivered.remove(&key);
                (Instant::now(), 0)
            }
            Err(error) => {
                undelivered.insert(key.clone(), format!("{error:#}"));
                (Instant::now() + BACKOFF.delay(failures), failures.saturating_add(1))
            }
        };
        busy.insert(key, Some(next));
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        self.events.memory.undelivered.lock().clear();
    }
}

impl Events {
    /// Creates or updates a notification webhook and returns its signing secret. A `url` of `None`
    /// removes the webhook.
    pub(crate) async fn set_webhook(
        &self,
        project: &Project,
        by: Principal,
        (url, wanted): (Option<Url>, v1::SetWebhookRequest),
    ) -> anyhow::Result<String> {
        let (state, v1::SetWebhookRequest { name, on, refs, body, .. }) =
            (self.replica.view(), wanted);
        let known = state.webhooks_of(project.id).find(|it| it.0 == name).map(|it| it.1);
        let Some(url) = url else {
            ensure!(
                known.is_some(),
                "project `{}` has no notification webhook `{name}`: see `stead notify list`",
                project.name
            );
            self.replica
                .propose(Proposal::SetWebhook { project: project.key(), name, webhook: None, by })
                .await?;
            return Ok(String::new());
        };
        ensure!(
            !on.is_empty() && on.iter().all(|it| TOPICS.contains(&it.as_str())),
            "invalid `--on`: expected one or more of {}",
            TOPICS.join(", ")
        );
        let body = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_str(&body).context("the webhook body is not valid JSON")?
        };
        let secret =
            match known.and_then(|it| self.target(it).ok()).filter(|it| it.url == url.as_str()) {
                Some(known) => known.secret,
                None => steading_base::random_bytes::<32>()?.to_vec(),
            };
        let (origin, shown) = (
            url.origin().ascii_serialization(),
            format!("whsec_{}", BASE64_STANDARD.encode(&secret)),
        );
        let sealed = self
            .documents
            .sealer()
            .seal_for_forge(&origin, &Target { url: url.into(), secret, body })?;
        let refs = refs
            .into_iter()
            .map(|it| if it.starts_with("refs/") { it } else { format!("refs/heads/{it}") })
            .collect();
        let webhook = Some(Webhook { origin, sealed, on, refs, last: 0 });
        self.replica
            .propose(Proposal::SetWebhook { project: project.key(), name, webhook, by })
            .await?;
        Ok(shown)
    }

    pub(crate) fn webhooks(&self, state: &State, project: ProjectId) -> v1::Webhooks {
        let delivery = |(_, it): (_, &Delivery)| v1::Delivery {
            run_id: it.run.counter(),
            at_ms: it.at.as_ms(),
            state: it
                .result
                .as_ref()
                .map_or("waits", |fate| if fate.delivered { "delivered" } else { "given up" })
                .to_owned(),
            answer: it.result.as_ref().map(|fate| fate.answer.clone()).unwrap_or_default(),
        };
        let webhooks = state.webhooks_of(project).map(|(name, it)| v1::Webhook {
            name: name.to_owned(),
            host: it.origin.clone(),
            on: it.on.clone(),
            refs: it.refs.clone(),
            deliveries: state.deliveries(project, name).rev().take(50).map(delivery).collect(),
            problem: self
                .memory
                .undelivered
                .lock()
                .get(&(project, name.to_owned()))
                .cloned()
                .unwrap_or_default(),
        });
        v1::Webhooks { webhooks: webhooks.collect() }
    }

    /// Sends the webhook's oldest pending delivery that passes its filters, and marks the skipped
    /// deliveries as done.
    async fn round(&self, key: &Key) -> anyhow::Result<()> {
        let state = self.replica.view_after_barrier().await?;
        let Some((_, webhook)) = state.webhooks_of(key.0).find(|it| it.0 == key.1) else {
            return Ok(());
        };
        let waiting =
            state.deliveries(key.0, &key.1).filter(|it| it.1.result.is_none()).take(ROUND_MAX);
        let (mut settled, mut result) = (Vec::new(), Ok(()));
        for (number, it) in waiting.map(|(key, it)| (key.2, it.clone())).collect::<Vec<_>>() {
            let (of, documents) = (
                (std::sync::Arc::clone(&state), webhook.clone(), it.clone()),
                self.documents.of(key.0.into()),
            );
            let url = self.http_url.clone();
            let Some(message) =
                blocking(move || message(&of.0, &documents, (&of.1, &of.2), url)).await??
            else {
                let is_lost = state.run(it.run).is_none() && it.conclusion == Conclusion::Failure;
                let fate = is_lost.then(|| DeliveryResult {
                    delivered: false,
                    answer: "the run was deleted by retention".to_owned(),
                });
                settled.push(((number, it.run), fate));
                continue;
            };
            let which = it.record.as_ref().map_or(u64::from(it.retries), |it| it.0);
            match self
                .post(
                    webhook,
                    &format!("msg_{}_{which}_{}", it.run.counter(), it.at.as_ms()),
                    &message,
                )
                .await
            {
                Ok(fate) => settled.push(((number, it.run), Some(fate))),
                Err(error) if now_ms().saturating_sub(it.at.as_ms()) > DELIVERY_TIMEOUT_MS => {
                    settled.push((
                        (number, it.run),
                        Some(DeliveryResult { delivered: false, answer: format!("{error:#}") }),
                    ));
                }
                Err(error) => result = Err(error),
            }
            break;
        }
        if !settled.is_empty() {
            self.replica
                .propose(Proposal::SettleDeliveries { webhook: key.clone(), settled })
                .await?;
        }
        result
    }

    /// Sends one request. An error means that the delivery should be retried.
    async fn post(
        &self,
        webhook: &Webhook,
        id: &str,
        message: &Value,
    ) -> anyhow::Result<DeliveryResult> {
        let Target { url, secret, body } = self.target(webhook)?;
        let (body, now) = (
            if body.is_null() { message.clone() } else { fill_template(&body, &message["data"]) }
                .to_string(),
            now_ms() / 1_000,
        );
        let signature = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, &secret),
            format!("{id}.{now}.{body}").as_bytes(),
        );
        let call = request(Method::POST, &url)?
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", now)
            .header("webhook-signature", format!("v1,{}", BASE64_STANDARD.encode(signature)));
        // Hide the text of other errors, which contains the URL. The URL may be a secret.
        let status = match send(call.body(body)).await {
            Err(error @ steading_proto::forge::ForgeError::Unreachable(_)) => {
                return Err(error.into());
            }
            other => other.ok().context("cannot read the webhook's response")?.status,
        };
        ensure!(!matches!(status, 408 | 429 | 500..), "the webhook responded with status {status}");
        Ok(DeliveryResult { delivered: (200..300).contains(&status), answer: status.to_string() })
    }

    fn target(&self, webhook: &Webhook) -> anyhow::Result<Target> {
        self.documents
            .sealer()
            .open_for_forge(&webhook.origin, &webhook.sealed)
            .context("cannot decrypt the webhook's URL: add the webhook again")
    }
}

/// The default request body, or `None` if the webhook filters this delivery out or the run is gone.
/// Blocks.
fn message(
    state: &State,
    documents: &ProjectDocuments,
    (webhook, it): (&Webhook, &Delivery),
    page: Option<String>,
) -> anyhow::Result<Option<Value>> {
    if let Some((number, record)) = &it.record {
        return Ok(Some(audit_message((*number, record), page)));
    }
    let Some(run) = state.run(it.run).filter(|run| {
        event_of(&run.definition).is_none_or(|it| !it.1) && represents_its_ref(state, run)
    }) else {
        return Ok(None);
    };
    let facts = facts_of(documents, run)?;
    let (own, SubmissionSummary { git_ref, sha, title, actor, part, .. }) =
        (&run.definition, &*facts);
    let is_wanted_ref = webhook.refs.is_empty()
        || webhook.refs.iter().any(|it| steading_core::matches(it, git_ref));
    // Do not notify about a run of only selected jobs, because it may have left out a failing job.
    if !part.is_empty() || !is_wanted_ref {
        return Ok(None);
    }
    let wants = |end: &str| webhook.on.iter().any(|it| it == end);
    let (end, words) = match it.conclusion {
        Conclusion::Failure => ("failure", "failed"),
        Conclusion::Cancelled => ("cancelled", "was cancelled"),
        Conclusion::Success | Conclusion::Skipped
            if wants("recovery") && is_recovery(state, documents, run, it)? =>
        {
            ("recovery", "is passing again")
        }
        Conclusion::Success | Conclusion::Skipped => ("success", "passed"),
    };
    if !wants(end) {
        return Ok(None);
    }
    let job = first_failed(state, run.id)
        .filter(|_| end == "failure")
        .map_or("", |job| &job.definition.name);
    let url = page
        .map(|url| {
            format!(
                "{url}/runs/{}{}",
                run.id.counter(),
                if end == "failure" { "/failure" } else { "" }
            )
        })
        .unwrap_or_default();
    let (project, place) =
        (own.request.project.as_str(), git_ref.trim_start_matches("refs/heads/"));
    let text = format!(
        "{project}: {} {words} on {place} ({}{}{job}) {url}",
        own.name,
        run.id,
        if job.is_empty() { "" } else { ", " }
    );
    Ok(Some(json!({"type": format!("run.{end}"), "timestamp": rfc_3339(it.at), "data": {
        "end": end, "project": project, "run": run.id.to_string(), "workflow": own.name, "file": own.file, "ref": git_ref, "commit": sha,
        "title": title, "actor": actor, "job": job, "url": url, "text": text.trim_end(),
    }})))
}

/// Whether this successful run follows a failed run of the same workflow and ref. Blocks.
///
/// Finding a run's ref requires reading its submission. Each search therefore stops at its first
/// match, and at worst reads all of the project's retained runs.
fn is_recovery(
    state: &State,
    documents: &ProjectDocuments,
    run: &Run,
    delivery: &Delivery,
) -> anyhow::Result<bool> {
    let is_idle = |run: &Run| run.counts.skipped == run.counts.total;
    if is_idle(run) {
        return Ok(false);
    }
    let (own, facts) = (&run.definition, facts_of(documents, run)?);
    let mut others = Vec::from_iter(state.runs_newest_first().filter(|other| {
        (&other.definition.request.project, &other.definition.file)
            == (&own.request.project, &own.file)
            && matches!(other.conclusion, Some(Conclusion::Success | Conclusion::Failure))
            && !is_idle(other)
            && other.id != run.id
            && other.finished <= delivery.at
    }));
    let first_of_ref = |runs: &[&Run]| {
        for other in runs.iter().filter(|it| represents_its_ref(state, it)) {
            let its = facts_of(documents, other)?;
            // Compare scheduled runs only if they have the same schedule, because a workflow's
            // schedules usually run different jobs.
            let is_same_schedule = its.schedule == facts.schedule
                || its.schedule.is_empty()
                || facts.schedule.is_empty();
            if its.git_ref == facts.git_ref && its.part.is_empty() && is_same_schedule {
                return Ok(Some((other.id, other.conclusion == Some(Conclusion::Failure))));
            }
        }
        anyhow::Ok(None)
    };
    let mut attempts = state.jobs_of(run.id).flat_map(|job| state.earlier_attempts(job.id));
    let failed_before_retry = delivery.retries > 0
        && attempts.any(|(_, it)| it.class.is_some_and(|class| class != FailureClass::Cancelled));
    match first_of_ref(&others)? {
        // If the newest failure belongs to a later run, the ref is still failing.
        Some((newest, true)) => Ok(newest < run.id),
        Some(_) if !failed_before_retry => {
            others.sort_by_key(|it| std::cmp::Reverse(it.finished));
            Ok(first_of_ref(&others)?.is_some_and(|(_, has_failed)| has_failed))
        }
        _ => Ok(failed_before_retry),
    }
}

/// Loads the run's submission summary, which is empty if the submission is gone. Blocks.
fn facts_of(
    documents: &ProjectDocuments,
    run: &Run,
) -> anyhow::Result<std::sync::Arc<SubmissionSummary>> {
    Ok(unless_gone(documents.facts(&run.definition.submission))?.unwrap_or_default())
}

/// The default request body for an audit record. Its link only opens the web UI and approves
/// nothing.
fn audit_message((number, record): (u64, &AuditRecord), page: Option<String>) -> Value {
    let (mut data, project) =
        (record_json(number, record), record.project.as_ref().map(|it| it.0.as_str()));
    let url = page
        .zip(project)
        .map(|(url, it)| format!("{url}/projects/{it}/environments"))
        .unwrap_or_default();
    let field = |name: &str| record.fields.get(name).map_or("", String::as_str);
    let request = format!("request-{} for {}", field("request"), field("environment"));
    let what = format!(
        "{} {:.19}",
        field("release"),
        if field("digest").is_empty() { field("commit") } else { field("digest") }
    );
    let words = match record.action.as_str() {
        "request.asks" => format!("{request} needs approval: {}", what.trim()),
        "change.asks" => format!("{request} proposes new environment rules: {}", field("policy")),
        "request.emergency" => {
            format!("{} declared an emergency for {request}: {}", record.by, field("reason"))
        }
        "rollout.live" => format!("{what} is live in {}", field("environment")),
        "rollout.stuck" => {
            format!(
                "{request} is stuck: {}. To resolve it manually: {}",
                field("why"),
                field("by_hand")
            )
        }
        "rollout.returned" | "rollout.stopped" => format!(
            "{what} was {} in {}: {}",
            if record.action == "rollout.returned" { "rolled back" } else { "stopped" },
            field("environment"),
            field("why")
        ),
        other => record
            .fields
            .iter()
            .fold(other.replace('.', " "), |all, (name, it)| format!("{all}; {name} {it}")),
    };
    let text = format!("{}: {words} {url}", project.unwrap_or("farm"));
    (data["end"], data["text"], data["url"]) =
        (steading_core::topic_of(&record.action).into(), text.trim_end().into(), url.into());
    json!({"type": record.action, "timestamp": data["at"], "data": data})
}
