//! Routes the web UI's requests to pages, and renders the common page layout.
//!
//! | Path | Content |
//! | --- | --- |
//! | `/`, `/projects/P` | Lists of runs |
//! | `/projects/P/events[/N]`, `/workflows` | Events and their approval; manual runs |
//! | `/projects/P/environments`, `/releases` | Deployment requests, live versions and releases |
//! | `/projects/P/tests`, `/search`, `/cache` | Test history, log search and cached steps |
//! | `/projects/P/deliveries` | Notification deliveries |
//! | `/farm` | Agents and the job queue |
//! | `/runs/R?lens=waterfall&job=J&q=…` | A run and its jobs |
//! | `/runs/R/failure` | The run's first failing log line |
//! | `/runs/R/artifact?name=N&path=P` | An artifact's directory listing or file download |
//! | `/runs/R/jobs/J[/steps/S]?attempt=2&line=120&to=134` | A job's steps and a step's log |
//!
//! For a step's log, `?raw` downloads the whole log and `?find=` redirects to an annotation's line.
//! Every page returns JSON instead of HTML with `?json`, or if `Accept` starts with
//! `application/json`.

mod components;
mod environments;
mod events;
mod extract;
mod insights;
mod job;
mod job_views;
mod json;
mod operations;
mod run;
mod run_list;

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use maud::{DOCTYPE, Html, html};
use steading_core::WebSession;
use steading_proto::v1;
use steading_proto::v1::events_client::EventsClient;
use steading_proto::v1::insights_client::InsightsClient;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::projects_client::ProjectsClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Fields, STYLE, WebServer, call, with_body};
use extract::{Params, RunId};
use json::Json;

/// Maximum size of a gRPC response, in bytes. Large enough for a run with all its jobs, or a job's
/// result.
const RESPONSE_BYTES_MAX: usize = 80 << 20;

/// Refresh interval of a page with work in progress, in milliseconds. Other live pages use
/// `IDLE_REFRESH_MS`.
const ACTIVE_REFRESH_MS: u32 = 1_000;
const IDLE_REFRESH_MS: u32 = 3_000;

/// The routes that require a web session.
pub(super) fn routes() -> Router<Arc<WebServer>> {
    Router::new()
        .route("/", get(UserRequest::all_runs))
        .route("/farm", get(UserRequest::farm))
        .route("/projects/{project}", get(UserRequest::runs))
        .route("/projects/{project}/cache", get(UserRequest::cache))
        .route("/projects/{project}/deliveries", get(UserRequest::deliveries))
        .route("/projects/{project}/dispatch", post(UserRequest::dispatch))
        .route("/projects/{project}/environments", get(UserRequest::environments))
        .route("/projects/{project}/events", get(UserRequest::events))
        .route("/projects/{project}/events/{event}", get(UserRequest::event))
        .route("/projects/{project}/events/{event}/approve", post(UserRequest::approve))
        .route("/projects/{project}/releases", get(UserRequest::releases))
        .route("/projects/{project}/requests/{request}", post(UserRequest::vote))
        .route("/projects/{project}/search", get(UserRequest::search))
        .route("/projects/{project}/tests", get(UserRequest::tests))
        .route("/projects/{project}/workflows", get(UserRequest::workflows))
        .route("/runs/{run}", get(UserRequest::run))
        .route("/runs/{run}/artifact", get(UserRequest::artifact))
        .route(
            "/runs/{run}/cancel",
            post(|user: UserRequest, run: Params<RunId>| user.cancel(run, false)),
        )
        .route("/runs/{run}/failure", get(UserRequest::failure))
        .route(
            "/runs/{run}/force",
            post(|user: UserRequest, run: Params<RunId>| user.cancel(run, true)),
        )
        .route("/runs/{run}/jobs/{job}", get(UserRequest::job))
        .route("/runs/{run}/jobs/{job}/steps/{step}", get(UserRequest::job))
        .route("/runs/{run}/retry", post(UserRequest::retry))
}

pub(super) async fn not_found() -> PageError {
    PageError::not_found()
}

/// One request from a signed-in user. Each page's handler is a method of this type.
#[derive(Clone)]
pub(super) struct UserRequest {
    server: Arc<WebServer>,
    name: String,
    /// The user's identity, as `ROLE/ID`.
    who: String,
    json: Json,
    /// Whether the page's script is refreshing a page that is already displayed.
    is_refresh: bool,
}

/// A page without its layout. A handler's response carries the page as an extension, and
/// [`UserRequest::render`] turns the extension into HTML or JSON.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) status: StatusCode,
    pub(super) title: String,
    /// Breadcrumbs, as label and URL.
    pub(super) trail: Vec<(String, String)>,
    pub(super) body: Html,
    /// Delay until the page's script refreshes the page, in milliseconds. 0 disables refreshing.
    pub(super) refresh_ms: u32,
    /// A counter that grows with the progress that agents have reported, or 0 if nothing is
    /// running. A new leader starts without progress, so the script keeps its current content until
    /// the counter catches up.
    pub(super) progress: u64,
    /// CLI commands to suggest at the bottom of the page.
    pub(super) next: Vec<String>,
    /// The page's permanent URL, if it differs from the requested URL. The script uses it for
    /// refreshes.
    pub(super) address: Option<String>,
}

/// A failed request, which is rendered as an error page in the same way as a [`Page`].
pub(super) struct PageError(pub(super) Status);

impl UserRequest {
    pub(super) fn new(
        server: Arc<WebServer>,
        visit: &WebSession,
        query: &Fields,
        wants_json: bool,
    ) -> Self {
        let json = Json(wants_json.then(Default::default));
        let (name, who) = (visit.name.clone(), format!("{}/{}", visit.role, visit.name));
        Self { server, name, who, json, is_refresh: query.get("again").is_some() }
    }

    /// Renders the [`Page`] or [`PageError`] that a handler returned. Other responses, such as
    /// redirects and downloads, are returned unchanged.
    pub(super) fn render(&self, mut response: Response) -> Response {
        if let Some(status) = response.extensions().get::<Status>() {
            self.json.put("error", || status.message().into());
            return Page::error(status).respond(&self.server, Some(self));
        }
        match response.extensions_mut().remove::<Page>() {
            Some(page) => page.respond(&self.server, Some(self)),
            None => response,
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        call(&self.who, message)
    }

    fn pipelines(&self) -> PipelinesClient<Channel> {
        PipelinesClient::new(self.server.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn insights(&self) -> InsightsClient<Channel> {
        InsightsClient::new(self.server.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn events_client(&self) -> EventsClient<Channel> {
        EventsClient::new(self.server.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Returns the first page of projects, or only the project `name` if that is not empty.
    async fn projects(&self, name: &str) -> Result<Vec<v1::Project>, Status> {
        let request =
            self.request(v1::ListProjectsRequest { name: name.to_owned(), ..Default::default() });
        Ok(ProjectsClient::new(self.server.channel.clone())
            .list_projects(request)
            .await?
            .into_inner()
            .projects)
    }

    async fn project(&self, name: &str) -> Result<v1::Project, Status> {
        let found = self.projects(name).await?.into_iter().find(|it| it.name == name);
        found.ok_or_else(|| Status::not_found("project not found, or you do not have access to it"))
    }

    async fn may_run(&self, project: &str) -> bool {
        self.project(project).await.is_ok_and(|it| it.right() >= v1::Right::Run)
    }
}

impl Page {
    pub(super) fn new(title: &str, body: Html) -> Self {
        Self {
            status: StatusCode::OK,
            title: title.to_owned(),
            trail: Vec::new(),
            body,
            refresh_ms: 0,
            progress: 0,
            next: Vec::new(),
            address: None,
        }
    }

    /// A project page that shows `body` below the project's tab bar.
    fn tab(project: &str, tab: &str, body: Html) -> Self {
        let body = html! { (components::tabs(project, tab)) (body) };
        Self {
            trail: components::trail(project), ..Self::new(&format!("{tab} · {project}"), body)
        }
    }

    pub(super) fn error(status: &Status) -> Self {
        let (code, title) = match status.code() {
            Code::NotFound => (StatusCode::NOT_FOUND, "Not found"),
            Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "Sign in"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "Permission denied"),
            Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::OutOfRange => (StatusCode::CONFLICT, "Cannot complete the request"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "Service unavailable"),
        };
        let body = html! { h1 { (title) } p.note { (components::message(status.message())) } p { a href="/" { "All runs" } } };
        Self {
            status: code,
            refresh_ms: if code.is_server_error() { ACTIVE_REFRESH_MS } else { 0 },
            ..Self::new(title, body)
        }
    }

    pub(super) fn respond(self, server: &WebServer, visitor: Option<&UserRequest>) -> Response {
        let mark = &*server.files_hash;
        if let Some(all) = visitor.and_then(|it| it.json.0.as_ref()) {
            let mut all = std::mem::take(&mut *all.lock());
            all.insert("next".to_owned(), self.next.into());
            return with_body(
                self.status,
                "application/json",
                serde_json::Value::from(all).to_string(),
            );
        }
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · Steading" }
                    @if !visitor.is_some_and(|it| it.is_refresh) { style { (Html::from_already_escaped_const(STYLE)) } }
                    link rel="icon" href={ "/files/icon.svg?v=" (mark) };
                    script defer src={ "/files/page.js?v=" (mark) } {}
                }
                body.trouble[self.status.is_server_error()] data-live=(self.refresh_ms) data-address=[&self.address] {
                    a.skip href="#main" { "Skip to content" }
                    header {
                        nav aria-label="Breadcrumb" {
                            a href="/" { "Steading" }
                            @for (text, to) in &self.trail { span aria-hidden="true" { "/" } a href=(to) { (text) } }
                        }
                        @if let Some(visitor) = visitor {
                            a href="/farm" { "Agents" }
                            span.quiet { (visitor.name) }
                            form method="post" action="/logout" { button { "Sign out" } }
                        }
                    }
                    p #away role="status" hidden { "Cannot reach the farm. This page may be out of date." }
                    main #main data-heard=(self.progress) {
                        (self.body)
                        @if !self.next.is_empty() { p.facts.next { "Related commands:" @for it in &self.next { code { (it) } } } }
                    }
                }
            }
        };
        with_body(self.status, "text/html; charset=utf-8", page.into_string())
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

impl PageError {
    fn not_found() -> Self {
        Self(Status::not_found("this page does not exist"))
    }
}

impl From<Status> for PageError {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, Extension(self.0)).into_response()
    }
}
