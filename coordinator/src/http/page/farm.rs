//! For operators: agents, the queue, and what goes out.

use maud::html;
use steading_proto::v1;
use steading_proto::v1::fleet_client::FleetClient;
use tonic::Status;

use super::parts::{Sign, ago, query_of, took};
use super::{CALM_MS, Page, Visitor};
use crate::http::Fields;

impl Visitor<'_> {
    pub(super) async fn farm(&self, query: &Fields) -> Result<Page, Status> {
        let (mut fleet, mut insights) =
            (FleetClient::new(self.door.channel.clone()), self.insights());
        let request =
            v1::ListAgentsRequest { page_token: query.text("after"), ..Default::default() };
        let (fleet, queue) = tokio::try_join!(
            fleet.list_agents(self.ask(request)),
            insights.list_queue(self.ask(v1::ListQueueRequest {}))
        )?;
        let (fleet, queue) = (fleet.into_inner(), queue.into_inner());
        self.json.note("fleet", &fleet);
        self.json.note("queue", &queue);
        let body = html! {
            h1 { "Farm" }
            h2 { "Queue" }
            @if queue.jobs.is_empty() { p.quiet { "No job of your projects waits." } } @else { ul.rows { @for it in &queue.jobs { li id={ "job-" (it.job_id) } {
                (Sign::Waits)
                div { a.name href={ "/runs/" (it.run_id) "?job=" (it.job_id) } { (it.name) } p.facts { span { (it.project) } span { "run-" (it.run_id) } bdi { (it.why) } } }
                div.when { (took(it.queued_ms, 0)) }
            } } } }
            @if queue.total as usize > queue.jobs.len() { p.quiet { "The oldest " (queue.jobs.len()) " of " (queue.total) "." } }
            h2 { "Agents" }
            @if fleet.agents.is_empty() { p.quiet { "None." } } @else { ul.rows { @for it in &fleet.agents { li id={ "agent-" (it.agent_id) } {
                span.sign.(if it.connected { "green" } else { "red" }) aria-hidden="true" { "●" }
                div {
                    bdi.name { (it.name) }
                    p.facts {
                        span { (it.state().as_str_name().trim_start_matches("STATE_").to_lowercase()) @if !it.connected { ", not connected" } }
                        span { "pool " (it.pool) @if it.spot { ", spot" } }
                        bdi { (it.labels.iter().filter(|it| !it.contains("steading.")).map(String::as_str).collect::<Vec<_>>().join(" ")) }
                        @if !it.declines.is_empty() { span.yellow { "declines jobs: " (it.declines) } }
                        @if !it.loses.is_empty() { span.yellow { "loses jobs: " (it.loses) } }
                    }
                }
                div.when { (it.slots_used) " of " (it.slots) " slots" }
            } } } }
            @if !fleet.next_page_token.is_empty() { p { a href=(query_of(&[("after", &fleet.next_page_token)])) { "More agents" } } }
            @if let Some(pools) = &fleet.pools {
                h2 { "Pools" }
                @if !pools.problem.is_empty() { p.note.error { (pools.problem) } }
                @for it in &pools.pools { p.facts {
                    strong { (it.name) } span { (it.ready) " ready, " (it.starting) " starting, " (it.draining) " draining, of " (it.max) " at most" }
                    span { (it.queued) " job(s) wait for it" } span.yellow { (it.refusal) " " (it.pending_reason) }
                } }
            }
        };
        Ok(Page {
            live_ms: CALM_MS,
            next: vec!["stead status".to_owned(), "stead agents".to_owned()],
            ..Page::new("Farm", body)
        })
    }

    pub(super) async fn deliveries(&self, project: &v1::Project) -> Result<Page, Status> {
        let name = &project.name;
        let request = v1::ListWorkflowsRequest { project: name.clone() };
        let all = self.happenings().list_webhooks(self.ask(request)).await?.into_inner().webhooks;
        self.json.note_all("webhooks", &all);
        let body = html! {
            p.quiet { "What went out to webhooks. What came in from the forge is among the " a href={ "/projects/" (name) "/events" } { "events" } "." }
            @for hook in &all {
                h3 { (hook.name) }
                p.facts { span { (hook.host) } span { "on " (hook.on.join(", ")) } @for it in &hook.refs { code { (it) } } }
                @if !hook.problem.is_empty() { p.note.error { (hook.problem) } }
                @if !hook.deliveries.is_empty() { ul.rows { @for it in &hook.deliveries { li {
                    (match it.state.as_str() { "waits" => Sign::Waits, "delivered" => Sign::Passed, _ => Sign::Failed })
                    div { a.name href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } p.facts { span { (it.state) } span { (it.answer) } } }
                    div.when { (ago(it.at_ms)) }
                } } } }
            }
        };
        let next = vec![format!(
            "stead notify {} --project {name}",
            if all.is_empty() { "add NAME URL" } else { "list" }
        )];
        Ok(Page { live_ms: CALM_MS, next, ..Page::tab(name, "Deliveries", body) })
    }
}
