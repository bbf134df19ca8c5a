//! Pages for a project's events and workflows, with forms to approve an event and to start a
//! workflow manually.

use std::num::NonZeroU64;

use axum::extract::{Form, Query};
use axum::response::Response;
use futures_util::future::join_all;
use maud::{Html, html};
use steading_proto::v1;
use steading_proto::v1::event::State;
use tonic::Status;

use super::components::{StatusIcon, ago, either, message, ref_and_commit, trail};
use super::extract::{Params, Project};
use super::{ACTIVE_REFRESH_MS, IDLE_REFRESH_MS, Page, PageError, UserRequest, run_list};
use crate::web::{Fields, see_other};

const EVENTS_SHOWN: u32 = 40;

/// Prefix of the form fields that hold a workflow's inputs.
const INPUT: &str = "input.";

impl UserRequest {
    async fn list_events(
        &self,
        project: &v1::Project,
        (number, before): (u64, u64),
    ) -> Result<Vec<v1::Event>, Status> {
        let request = v1::ListEventsRequest {
            project: project.name.clone(),
            number,
            before,
            page_size: EVENTS_SHOWN,
        };
        let events =
            self.events_client().list_events(self.request(request)).await?.into_inner().events;
        self.json.note_all("events", &events);
        Ok(events)
    }

    pub(super) async fn events(
        self,
        Project(project): Project,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let (name, events) =
            (&project.name, self.list_events(&project, (0, query.number("before"))).await?);
        let body = html! {
            @if events.is_empty() { p.quiet { "No events yet. If you expected some, run " code { "stead project check " (name) } " to find out why." } } @else {
                ul.rows { @for it in &events {
                    li id={ "event-" (it.number) } {
                        (sign(it))
                        div {
                            a.name href={ "/projects/" (name) "/events/" (it.number) } { (title(it)) }
                            p.facts { (facts(it)) @for run in &it.run_ids { a href={ "/runs/" (run) } { "run-" (run) } } }
                            @if it.state() == State::Asks { p.yellow { "Waiting for approval" } }
                            @if let Some(note) = it.notes.first() { p.facts { span { (message(note)) } } }
                        }
                        div.when { (ago(it.at_ms)) }
                    }
                } }
            }
            @if let Some(last) = events.get(EVENTS_SHOWN as usize - 1) { p { a href={ "?before=" (last.number) } { "Older events" } } }
        };
        Ok(Page { refresh_ms: IDLE_REFRESH_MS, ..Page::tab(name, "Triggers", body) })
    }

    pub(super) async fn event(
        self,
        Project(project): Project,
        Params((_, number)): Params<(String, NonZeroU64)>,
    ) -> Result<Page, PageError> {
        let number = number.get();
        let it = self.list_events(&project, (number, 0)).await?.pop().unwrap_or_default();
        let runs: Vec<v1::Run> = join_all(it.run_ids.iter().map(|run| self.get_run(*run)))
            .await
            .into_iter()
            .flatten()
            .collect();
        self.json.note_all("runs", &runs);
        let (name, state) = (&project.name, it.state());
        let asks = state == State::Asks
            || state == State::Failed && it.foreign && it.approved_by.is_empty();
        let forge = self.forge_name(&it.repository);
        let body = html! {
            div.top {
                h1 { (sign(&it)) bdi { (title(&it)) } }
                @if (asks || state == State::Failed) && project.right() >= v1::Right::Run {
                    form #approve method="post" action={ "/projects/" (name) "/events/" (number) "/approve" } {
                        button.first name="commit" value=(it.commit) {
                            @if asks { "Approve and run " (it.commit.get(..8).unwrap_or_default()) } @else { "Retry" }
                        }
                    }
                }
            }
            p.facts {
                (facts(&it)) span { (it.repository) } (ago(it.at_ms))
                @if !it.approved_by.is_empty() { span { "Approved by " (it.approved_by) } }
                @if !it.link.is_empty() { a href=(it.link) { "View on " (forge) } }
            }
            @if asks {
                p.note {
                    "This commit is untrusted and has not been fetched. Review it on " (forge) ", including its workflow files, before you approve it. "
                    "Once approved, it runs without secrets on the agents for untrusted runs. Each new commit needs its own approval."
                }
            }
            @for note in &it.notes { p.note.error[state == State::Failed] { (message(note)) } }
            h2 { "Runs" }
            @if runs.is_empty() {
                p.quiet { @if !it.run_ids.is_empty() { "The runs of this event were deleted by retention." } @else if state == State::Done { "This event started no runs." } @else { "No runs yet." } }
            } @else {
                ul.rows { @for run in &runs { (run_list::row(run, false)) } }
            }
        };
        let trail =
            [trail(name), vec![("Triggers".to_owned(), format!("/projects/{name}/events"))]]
                .concat();
        Ok(Page {
            trail,
            next: Vec::from_iter(asks.then(|| format!("stead approve {number} --project {name}"))),
            refresh_ms: if sign(&it) == StatusIcon::Running {
                ACTIVE_REFRESH_MS
            } else {
                IDLE_REFRESH_MS
            },
            ..Page::new(&title(&it), body)
        })
    }

    /// The name of the forge that hosts `repository`: `GitHub`, `Gitea` or `Forgejo`.
    fn forge_name(&self, repository: &str) -> String {
        let state = self.server.events.replica.view();
        let account =
            state.repository(repository).and_then(|it| state.account(&it.definition.forge));
        account.map_or_else(|| "the forge".to_owned(), |it| it.forge.to_string())
    }

    pub(super) async fn approve(
        self,
        Params((project, number)): Params<(String, NonZeroU64)>,
        Form(form): Form<Fields>,
    ) -> Result<Response, PageError> {
        let request = v1::ApproveEventRequest {
            project: project.clone(),
            number: number.get(),
            commit: form.text("commit"),
        };
        self.events_client().approve_event(self.request(request)).await?;
        see_other(&format!("/projects/{project}/events/{number}"))
    }

    pub(super) async fn workflows(self, Project(project): Project) -> Result<Page, PageError> {
        let name = &project.name;
        let request = v1::ListWorkflowsRequest { project: name.clone() };
        let workflows = self
            .events_client()
            .list_workflows(self.request(request))
            .await?
            .into_inner()
            .workflows;
        self.json.note_all("workflows", &workflows);
        let body = html! {
            @if workflows.is_empty() { p.quiet { "No workflows found on the default branch. Run " code { "stead project check " (name) } " to find out why." } }
            @for it in &workflows {
                section.card {
                    h3 { (either(&it.name, &it.file)) }
                    p.facts {
                        span { (it.repository) } code { (it.file) }
                        @if !it.listens.is_empty() { span { "Events: " (it.listens.join(", ")) } }
                        @for schedule in &it.schedules { code { (schedule) } }
                    }
                    @if !it.problem.is_empty() { p.note { (message(&it.problem)) } }
                    @if project.right() >= v1::Right::Run && it.listens.iter().any(|it| it == "workflow_dispatch") { (form(name, it)) }
                }
            }
        };
        Ok(Page::tab(name, "Workflows", body))
    }

    pub(super) async fn dispatch(
        self,
        Params(project): Params<String>,
        Form(form): Form<Fields>,
    ) -> Result<Response, PageError> {
        let inputs = form.0.iter().filter(|(_, value)| !value.is_empty());
        let request = v1::DispatchRequest {
            project: project.clone(),
            repository: form.text("repository"),
            file: form.text("file"),
            r#ref: form.text("ref").trim().to_owned(),
            inputs: inputs
                .filter_map(|(name, value)| {
                    Some((name.strip_prefix(INPUT)?.to_owned(), value.clone()))
                })
                .collect(),
            // Hash the whole form, so that a double click is idempotent. Going back and submitting
            // different values creates a new request.
            request_id: blake3::hash(format!("{form:?}").as_bytes()).to_hex().to_string(),
        };
        let event = self.events_client().dispatch(self.request(request)).await?.into_inner();
        see_other(&format!("/projects/{project}/events/{}", event.number))
    }
}

fn form(project: &str, workflow: &v1::Workflow) -> Html {
    html! {
        form method="post" action={ "/projects/" (project) "/dispatch" } {
            @for (name, value) in [("repository", &workflow.repository), ("file", &workflow.file), ("once", &steading_base::uuid())] {
                input type="hidden" name=(name) value=(value);
            }
            label { "Branch or tag" input name="ref" placeholder="Default branch"; }
            @for it in &workflow.inputs {
                label {
                    (it.name) @if !it.description.is_empty() { span.quiet { ": " (it.description) } }
                    @if it.options.is_empty() { input name={ (INPUT) (it.name) } value=(it.default) required[it.required]; } @else {
                        select name={ (INPUT) (it.name) } { @for one in &it.options { option value=(one) selected[*one == it.default] { (one) } } }
                    }
                }
            }
            button.first { "Run " (either(&workflow.name, &workflow.file)) }
        }
    }
}

fn sign(event: &v1::Event) -> StatusIcon {
    match event.state() {
        State::Asks => StatusIcon::AwaitingApproval,
        State::Failed => StatusIcon::Failed,
        State::Done if event.run_ids.is_empty() => StatusIcon::Skipped,
        State::Done => StatusIcon::Started,
        State::Waits | State::Imports | State::Unspecified => StatusIcon::Running,
    }
}

fn title(event: &v1::Event) -> String {
    either(
        &event.title,
        &format!(
            "{} on {}",
            either(&event.kind, "Workflow scan"),
            event.r#ref.trim_start_matches("refs/heads/")
        ),
    )
    .to_owned()
}

fn facts(it: &v1::Event) -> Html {
    html! {
        span { "Event " (it.number) } (ref_and_commit(&it.r#ref, &it.commit))
        span { (it.kind) " " (it.activity) @if !it.actor.is_empty() { " by " bdi { (it.actor) } } @if it.cause == "poll" { ", detected by polling" } }
    }
}
