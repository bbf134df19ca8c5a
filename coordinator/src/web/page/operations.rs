//! Pages for operators: agents, pools and the job queue, and a project's notification deliveries.

use axum::extract::Query;
use maud::html;
use steading_model::counted;
use steading_proto::v1;
use steading_proto::v1::agent_info::State;
use steading_proto::v1::fleet_client::FleetClient;

use super::components::{StatusIcon, ago, message, query_of, took};
use super::extract::Project;
use super::{IDLE_REFRESH_MS, Page, PageError, UserRequest};
use crate::web::Fields;

impl UserRequest {
    pub(super) async fn farm(self, Query(query): Query<Fields>) -> Result<Page, PageError> {
        let (mut fleet, mut insights) =
            (FleetClient::new(self.server.channel.clone()), self.insights());
        let request =
            v1::ListAgentsRequest { page_token: query.text("after"), ..Default::default() };
        let (fleet, queue) = tokio::try_join!(
            fleet.list_agents(self.request(request)),
            insights.list_queue(self.request(v1::ListQueueRequest {}))
        )?;
        let (fleet, queue) = (fleet.into_inner(), queue.into_inner());
        self.json.note("fleet", &fleet);
        self.json.note("queue", &queue);
        let leader = self.server.events.replica.raft_status().borrow().leader;
        let body = html! {
            h1 { "Agents" }
            p #leader .facts { @if let Some(leader) = leader { "Leader: coordinator " (leader) } }
            h2 { "Queue" }
            @if queue.jobs.is_empty() { p.quiet { "No jobs are queued in your projects." } } @else { ul.rows { @for it in &queue.jobs { li id={ "job-" (it.job_id) } {
                (StatusIcon::Waiting)
                div { a.name href={ "/runs/" (it.run_id) "?job=" (it.job_id) } { (it.name) } p.facts { span { (it.project) } span { "run-" (it.run_id) } bdi { (message(&it.why)) } } }
                div.when { (took(it.queued_ms, 0)) }
            } } } }
            @if queue.total as usize > queue.jobs.len() { p.quiet { "Showing the oldest " (queue.jobs.len()) " of " (queue.total) " queued jobs." } }
            h2 { "Registered agents" }
            @if fleet.agents.is_empty() { p.quiet { "No agents are registered." } } @else { ul.rows { @for it in &fleet.agents { li id={ "agent-" (it.agent_id) } {
                span.sign.(if it.connected { "green" } else { "red" }) aria-hidden="true" { "●" }
                div {
                    bdi.name { (it.name) }
                    p.facts {
                        span { (status(it)) }
                        span { "Pool: " (it.pool) @if it.spot { " (spot)" } }
                        bdi { "Labels: " (it.labels.iter().filter(|it| !it.contains("steading.")).map(String::as_str).collect::<Vec<_>>().join(", ")) }
                        @if !it.declines.is_empty() { span.yellow { "Declining jobs: " (message(&it.declines)) } }
                        @if !it.loses.is_empty() { span.yellow { "Losing jobs: " (message(&it.loses)) } }
                    }
                }
                div.when { (it.slots_used) " of " (it.slots) " slots in use" }
            } } } }
            @if !fleet.next_page_token.is_empty() { p { a href=(query_of(&[("after", &fleet.next_page_token)])) { "More agents" } } }
            @if let Some(pools) = &fleet.pools {
                h2 { "Pools" }
                @if !pools.problem.is_empty() { p.note.error { (message(&pools.problem)) } }
                @for it in &pools.pools { p.facts {
                    strong { (it.name) } span { (it.ready) " ready, " (it.starting) " starting, " (it.draining) " draining (maximum " (it.max) ")" }
                    span { (counted(it.queued.into(), "queued job")) } span.yellow { (message(&it.refusal)) " " (it.pending_reason) }
                } }
            }
        };
        Ok(Page {
            refresh_ms: IDLE_REFRESH_MS,
            next: vec!["stead status".to_owned(), "stead agents".to_owned()],
            ..Page::new("Agents", body)
        })
    }

    pub(super) async fn deliveries(self, Project(project): Project) -> Result<Page, PageError> {
        let name = &project.name;
        let request = v1::ListWorkflowsRequest { project: name.clone() };
        let all =
            self.events_client().list_webhooks(self.request(request)).await?.into_inner().webhooks;
        self.json.note_all("webhooks", &all);
        let body = html! {
            p.quiet { "Deliveries to notification webhooks. For incoming events, see " a href={ "/projects/" (name) "/events" } { "Triggers" } "." }
            @for hook in &all {
                h3 { (hook.name) }
                p.facts { span { (hook.host) } span { "Notifies on: " (hook.on.join(", ")) } @for it in &hook.refs { code { (it) } } }
                @if !hook.problem.is_empty() { p.note.error { (message(&hook.problem)) } }
                @if !hook.deliveries.is_empty() { ul.rows { @for it in &hook.deliveries { li {
                    @let (sign, state) = delivery_status(&it.state);
                    (sign)
                    div { a.name href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } p.facts { span { (state) } span { (message(&it.answer)) } } }
                    div.when { (ago(it.at_ms)) }
                } } } }
            }
        };
        let next = vec![format!(
            "stead notify {} --project {name}",
            if all.is_empty() { "add NAME URL" } else { "list" }
        )];
        Ok(Page { refresh_ms: IDLE_REFRESH_MS, next, ..Page::tab(name, "Notifications", body) })
    }
}

fn status(agent: &v1::AgentInfo) -> String {
    let state = match agent.state() {
        State::Ready if !agent.connected => return "Offline".to_owned(),
        State::Ready => "Ready",
        State::Cordoned => "Cordoned",
        State::Draining => "Draining",
        State::Drained => "Drained",
        State::Leaving => "Shutting down",
        State::Gone => "Shut down",
        State::Removed => "Removed",
        State::Unspecified => "Unknown",
    };
    format!("{state}{}", if agent.connected { "" } else { ", offline" })
}

fn delivery_status(state: &str) -> (StatusIcon, &'static str) {
    match state {
        "waits" => (StatusIcon::Waiting, "Pending"),
        "delivered" => (StatusIcon::Passed, "Delivered"),
        _ => (StatusIcon::Failed, "Failed"),
    }
}
