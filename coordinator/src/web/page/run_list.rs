//! Pages that list runs, and the actions that cancel or re-run a run.

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Html, html};
use steading_proto::v1;
use tonic::{Code, Status};

use super::components::{StatusIcon, ago, either, ref_and_commit, tabs, took, trail};
use super::extract::{Params, Project, RunId};
use super::{IDLE_REFRESH_MS, Page, PageError, UserRequest};
use crate::web::{Fields, see_other};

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

    pub(super) async fn get_run(&self, run_id: u64) -> Result<v1::Run, Status> {
        Ok(self.pipelines().get_run(self.request(v1::GetRunRequest { run_id })).await?.into_inner())
    }

    /// Renders the button that applies to the run's state, if the user may use it.
    pub(super) async fn buttons(&self, run: &v1::Run) -> Html {
        let (verb, text) = match sign(run) {
            StatusIcon::Running if !run.cancelling => ("cancel", "Cancel run"),
            StatusIcon::Running => ("force", "Force cancel, including always() jobs"),
            StatusIcon::Failed | StatusIcon::Cancelled if run.event_name != "import" => {
                ("retry", "Re-run failed jobs")
            }
            _ => return html! {},
        };
        let form = html! {
            form id=(verb) method="post" action={ "/runs/" (run.run_id) "/" (verb) } { button name="retries" value=(run.retries) { (text) } }
        };
        // Require confirmation if this button may have just replaced the one that the user clicked,
        // such as "Force cancel" after "Cancel run". A double click would otherwise trigger both.
        let first = match sign(run) {
            StatusIcon::Running if run.cancelling => Some("Force cancel…"),
            StatusIcon::Running if run.retries > 0 => Some("Cancel run…"),
            StatusIcon::Cancelled => Some("Re-run…"),
            _ => None,
        };
        html! {
            @if self.may_run(&run.project).await {
                @if let Some(first) = first { details id={ "ask-" (verb) } { summary { (first) } (form) } } @else { (form) }
            }
        }
    }

    pub(super) async fn cancel(
        self,
        Params(RunId(run_id)): Params<RunId>,
        force: bool,
    ) -> Result<Response, PageError> {
        let request = v1::CancelRunRequest {
            run_id,
            reason: "requested in the web UI".to_owned(),
            force,
            ..Default::default()
        };
        match self.pipelines().cancel_run(self.request(request)).await {
            // `FAILED_PRECONDITION` means that the run has already ended, which its page will show.
            Err(status) if status.code() != Code::FailedPrecondition => Err(status.into()),
            Ok(_) | Err(_) => see_other(&format!("/runs/{run_id}")),
        }
    }

    /// Re-runs the run's failed jobs. The request ID makes a double click idempotent.
    pub(super) async fn retry(
        self,
        Params(RunId(run_id)): Params<RunId>,
        Form(form): Form<Fields>,
    ) -> Result<Response, PageError> {
        let request_id = format!("retry-{run_id}-{}", form.number::<u32>("retries"));
        let request = v1::RetryRunRequest { run_id, request_id, redeploy: false };
        self.pipelines().retry_run(self.request(request)).await?;
        see_other(&format!("/runs/{run_id}"))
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
