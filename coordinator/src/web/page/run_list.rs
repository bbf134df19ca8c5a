//! Pages that list runs.

use axum::extract::Query;
use maud::{Html, html};
use steading_proto::v1;
use tonic::Status;

use super::components::{StatusIcon, ago, either, ref_and_commit, tabs, took, trail};
use super::extract::Project;
use super::{IDLE_REFRESH_MS, Page, PageError, UserRequest};
use crate::web::Fields;

const RUNS_SHOWN: u32 = 40;

impl UserRequest {
    pub(super) async fn all_runs(self, Query(query): Query<Fields>) -> Result<Page, PageError> {
        let (projects, runs) = tokio::try_join!(self.projects(""), self.list("", &query))?;
        self.json.note_all("projects", &projects);
        let body = html! {
            h1 { "Projects" }
            nav.facts aria-label="Projects" {
                @for it in projects.iter().filter(|it| !it.removed) { a href={ "/projects/" (it.name) } { (it.name) } }
                @if projects.is_empty() { span { "You do not have access to any projects. An admin can create one with " code { "stead project add" } "." } }
            }
            h2 { "Runs" }
            (runs)
        };
        Ok(Page { refresh_ms: IDLE_REFRESH_MS, ..Page::new("Runs", body) })
    }

    pub(super) async fn runs(
        self,
        Project(project): Project,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let body =
            html! { (tabs(&project.name, "Runs")) (self.list(&project.name, &query).await?) };
        Ok(Page {
            trail: trail(&project.name),
            refresh_ms: IDLE_REFRESH_MS,
            ..Page::new(&project.name, body)
        })
    }

    async fn list(&self, project: &str, query: &Fields) -> Result<Html, Status> {
        let request = v1::ListRunsRequest {
            project: project.to_owned(),
            page_size: RUNS_SHOWN,
            page_token: query.text("before"),
            open: false,
        };
        let list = self.pipelines().list_runs(self.request(request)).await?.into_inner();
        self.json.note("list", &list);
        Ok(html! {
            @if list.runs.is_empty() {
                p.quiet { "No runs yet. To start one, push a commit or run " code { "stead submit" } "." }
            } @else {
                ul.rows { @for run in &list.runs { (row(run, project.is_empty())) } }
            }
            @if !list.next_page_token.is_empty() { p { a href={ "?before=" (list.next_page_token) } { "Older runs" } } }
        })
    }
}

pub(super) fn sign(run: &v1::Run) -> StatusIcon {
    StatusIcon::of(run.conclusion(), StatusIcon::Running)
}

pub(super) fn row(run: &v1::Run, with_project: bool) -> Html {
    html! {
        li id={ "run-" (run.run_id) } {
            (sign(run))
            div {
                a.name href={ "/runs/" (run.run_id) } { (either(&run.title, either(&run.name, "Untitled run"))) }
                p.facts {
                    span { "run-" (run.run_id) }
                    @if with_project { span { (run.project) } }
                    @if !run.title.trim().is_empty() { bdi { (run.name) } }
                    (facts(run))
                }
            }
            div.when { (ago(run.created_ms)) " " br; (took(run.began_ms(), run.finished_ms)) }
        }
    }
}

pub(super) fn facts(run: &v1::Run) -> Html {
    html! {
        (ref_and_commit(&run.r#ref, &run.sha))
        span { (run.event_name) @if !run.actor.is_empty() { " by " bdi { (run.actor) } } }
        @if !run.part.is_empty() { span { "Partial run: " bdi { (run.part) } } }
        @if run.cancelling && sign(run) == StatusIcon::Running { span { "Cancelling" } }
    }
}
