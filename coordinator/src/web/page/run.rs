//! The page for one run: its jobs, the selected job's details, test results, annotations and
//! artifacts, and the buttons that cancel or re-run the run.

use axum::body::Body;
use axum::extract::{Form, Query};
use axum::http::StatusCode;
use axum::http::header::{self, HeaderValue};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use maud::{Html, html};
use steading_model::counted;
use steading_model::{Digest, format_duration_ms};
use steading_proto::v1;
use tonic::{Code, Status};

use super::components::{
    StatusIcon, ago, annotations, cache_source, either, kind_label, message, query_of, tests, took,
    trail_of,
};
use super::extract::{Params, RunId};
use super::job_views::{JOB_VIEWS, JobView, Row};
use super::run_list::{facts, sign};
use super::{ACTIVE_REFRESH_MS, IDLE_REFRESH_MS, Page, PageError, UserRequest};
use crate::insights::span_class;
use crate::web::{Fields, call, see_other, with_body};

/// Maximum number of failed tests and summaries shown for a run, and of spans and cached steps for
/// a job.
const SHOWN_MAX: usize = 20;

impl UserRequest {
    pub(super) async fn run(
        self,
        Params(RunId(run_id)): Params<RunId>,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let (mut insights, mut pipelines) = (self.insights(), self.pipelines());
        let (all, artifacts) = tokio::try_join!(
            insights.get_timeline(self.request(v1::GetRunRequest { run_id })),
            pipelines.list_artifacts(self.request(v1::ListArtifactsRequest { run_id }))
        )?;
        let (mut all, v1::ListArtifactsResponse { artifacts, evicted }) =
            (all.into_inner(), artifacts.into_inner());
        self.json.note("timeline", &all);
        self.json.note_all("artifacts", &artifacts);
        let run = all.run.take().unwrap_or_default();
        let (lens, sign) = (JobView::new(&run, &all, &query), sign(&run));
        let (left, buttons) = tokio::join!(self.job_reports(&run, &all), self.buttons(&run));
        let failed = run.jobs.iter().find(|job| StatusIcon::of_job(job) == StatusIcon::Failed);
        let body = html! {
            div.top {
                h1 { (sign) bdi { (either(&run.title, &run.name)) } }
                @if failed.is_some() { a #failure .button.first href={ "/runs/" (run_id) "/failure" } aria-keyshortcuts="f" { "First failing line" } }
                @if run.jobs.iter().filter_map(|job| job.wait.as_ref()).any(|wait| wait.kind() == v1::wait::Kind::DeploymentRequest) {
                    a #asks .button href={ "/projects/" (run.project) "/environments" } { "Review deployment" }
                }
                (buttons)
            }
            p.facts {
                bdi { (run.name) } (facts(&run)) (ago(run.created_ms)) (took(run.began_ms(), run.finished_ms))
                @if run.event > 0 { a href={ "/projects/" (run.project) "/events/" (run.event) } { "Event " (run.event) } }
                @if run.trust() == v1::Trust::Foreign { span { "Untrusted run (no access to secrets)" } }
            }
            @if run.status_lost { p.note { "The final commit status of this run could not be reported to the forge." } }
            h2.unseen { "Jobs" }
            (chooser(&lens, &query))
            div.lens { div { (lens.render()) } @if let Some(it) = lens.selected() { (panel(run_id, it)) } }
            p #sums .facts.took {
                span { (counted(run.jobs.len() as u64, "job")) } span { (format_duration_ms(all.slot_ms)) " on agents" } span { (format_duration_ms(all.queued_ms)) " in the queue" }
                span { (format_duration_ms(all.saved_ms)) " saved by the cache" }
            }
            (left?)
            @if !artifacts.is_empty() || !evicted.is_empty() {
                h2 { "Artifacts" }
                p.facts { @for it in &artifacts { span { a href={ "/runs/" (run_id) "/artifact" (query_of(&[("name", &it.name)])) } { (it.name) } ": " (it.bytes) " bytes" } } }
                @if !evicted.is_empty() { p.quiet { "Evicted to free disk space: " bdi { (evicted.join(", ")) } } }
            }
        };
        let mut next =
            Vec::from_iter(failed.map(|job| format!("stead logs run-{run_id} job-{}", job.job_id)));
        next.push(format!(
            "stead {} run-{run_id}",
            match sign {
                StatusIcon::Running => "watch",
                StatusIcon::Passed | StatusIcon::Skipped => "explain",
                _ => "retry",
            }
        ));
        next.extend(
            (!artifacts.is_empty())
                .then(|| format!("stead artifacts get run-{run_id} --dir artifacts")),
        );
        let heard = run.jobs.iter().filter(|job| job.finished_ms > 0 || !job.steps.is_empty());
        let (live_ms, heard) = if sign == StatusIcon::Running {
            (ACTIVE_REFRESH_MS, 1 + heard.count() as u64)
        } else {
            (IDLE_REFRESH_MS, 0)
        };
        let title = format!("{} {}", sign.appearance().0, either(&run.title, &run.name));
        Ok(Page {
            trail: trail_of(&run),
            refresh_ms: live_ms,
            progress: heard,
            next,
            ..Page::new(&title, body)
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

    /// Renders the run's test results, annotations and links to summaries.
    async fn job_reports(&self, run: &v1::Run, all: &v1::Timeline) -> Result<Html, Status> {
        let (run_id, sum) = (run.run_id, |of: fn(&v1::JobTimeline) -> u32| {
            all.jobs.iter().map(|it| u64::from(of(it))).sum::<u64>()
        });
        let (passed, failed, mut report, mut notes) =
            (sum(|it| it.tests_passed), sum(|it| it.tests_failed), None, None);
        if failed > 0 {
            let request = self.request(v1::ListTestsRequest { run_id, ..Default::default() });
            let it = self.insights().list_tests(request).await?.into_inner();
            self.json.note("tests", report.insert(it));
        }
        if sum(|it| it.annotations) > 0 {
            let request = self.request(v1::GetAttemptRequest { run_id, ..Default::default() });
            let it = self.insights().list_annotations(request).await?.into_inner();
            self.json.note("annotations", notes.insert(it));
        }
        let summaries = Vec::from_iter(
            run.jobs.iter().zip(&all.jobs).filter(|it| it.1.has_summary).take(SHOWN_MAX),
        );
        Ok(html! {
            @if passed + failed > 0 {
                h2 { "Tests" }
                p.facts {
                    span { (passed) " passed" } span.red[failed > 0] { (failed) " failed" }
                    a href={ "/projects/" (run.project) "/tests" (query_of(&[("run", &run_id.to_string())])) } { "View flaky and slow tests" }
                }
            }
            @if let Some(it) = &report { (tests(&it.failed[..it.failed.len().min(SHOWN_MAX)], true)) }
            @if let Some(all) = &notes { (annotations(all)) }
            @if !summaries.is_empty() {
                h2 { "Summaries" }
                p.facts { @for (job, _) in summaries { a href={ "/runs/" (run_id) "/jobs/" (job.job_id) "#summary" } { (either(&job.name, &job.key)) } } }
            }
        })
    }

    /// Lists an artifact's directory or downloads one of its files. A file is never displayed
    /// inline, because its scripts would run with the web UI's origin.
    pub(super) async fn artifact(
        self,
        Params(RunId(run_id)): Params<RunId>,
        Query(query): Query<Fields>,
    ) -> Result<Response, PageError> {
        let wanted = v1::ReadArtifactRequest {
            run_id,
            name: query.text("name"),
            path: query.text("path"),
            offset: 0,
        };
        let first = self.insights().read_artifact(self.request(wanted.clone())).await?.into_inner();
        let Ok(digest) = first.digest.parse::<Digest>() else {
            self.json.note("folder", &first);
            let title = format!("{}/{}", wanted.name, wanted.path);
            let body = html! {
                h1 { bdi { (title) } }
                ul.rows { @for it in &first.entries {
                    @let path = format!("{}{}{}", wanted.path, it.name, if it.bytes.is_none() { "/" } else { "" });
                    li { span {} a.name href=(query_of(&[("name", &wanted.name), ("path", &path)])) { (path[wanted.path.len()..]) } div.when { @if let Some(bytes) = it.bytes { (bytes) " bytes" } } }
                } }
            };
            let (trail, next) = (
                trail_of(&self.get_run(run_id).await?),
                vec![format!("stead artifacts get run-{run_id} --dir artifacts")],
            );
            return Ok(Page { trail, next, ..Page::new(&title, body) }.into_response());
        };
        let name = wanted
            .path
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .replace(|c: char| !c.is_ascii_alphanumeric() && !".-_+".contains(c), "_");
        let parts = stream::try_unfold(
            (self.insights(), self.who.clone(), wanted),
            move |(mut client, who, mut wanted)| async move {
                if wanted.offset >= digest.size {
                    return Ok(None);
                }
                let part = client.read_artifact(call(&who, wanted.clone())).await?.into_inner();
                if part.digest != digest.to_string() {
                    return Err(Status::aborted("the artifact was replaced during the download"));
                }
                wanted.offset += part.data.len() as u64;
                Ok(Some((part.data, (client, who, wanted))))
            },
        );
        let mut response =
            with_body(StatusCode::OK, "application/octet-stream", Body::from_stream(parts));
        response.headers_mut().insert(header::CONTENT_LENGTH, digest.size.into());
        let saved = HeaderValue::from_str(&format!("attachment; filename=\"{name}\""));
        response.headers_mut().insert(
            header::CONTENT_DISPOSITION,
            saved.unwrap_or(HeaderValue::from_static("attachment")),
        );
        Ok(response)
    }
}

/// Renders the tabs for the job views and their shared filter.
fn chooser(lens: &JobView<'_>, query: &Fields) -> Html {
    html! {
        div.chooser {
            nav.tabs aria-label="Job views" { @for (name, text) in JOB_VIEWS {
                a.soft href=(lens.link("lens", name)) aria-current=[(name == lens.name).then_some("page")] { (text) }
            } }
            form.inline {
                @for name in ["lens", "job"] { input type="hidden" name=(name) value=(query.text(name)); }
                input type="search" name="q" value=(query.text("q")) aria-label="Filter jobs by name" placeholder="Job name";
                select name="only" aria-label="Filter jobs by status" { @for (it, text) in [("all", "All jobs"), ("failed", "Failed"), ("running", "Running"), ("waiting", "Waiting"), ("critical", "Critical path")] {
                    option value=(it) selected[query.get("only") == Some(it)] { (text) }
                } }
                button { "Filter" }
            }
        }
    }
}

fn panel(run_id: u64, Row { job, time, sign }: &Row<'_>) -> Html {
    html! {
        aside.card aria-label="Selected job" {
            p { (sign) " " strong { bdi { (either(&job.name, &job.key)) } } }
            p.facts {
                a href={ "/runs/" (run_id) "/jobs/" (job.job_id) @if *sign == StatusIcon::Failed { "#failure" } } { "View log" }
                span { "job-" (job.job_id) } @if !job.agent.is_empty() { span { "Agent: " (job.agent) } } @if time.critical { span { "On the critical path" } }
            }
            @if !job.message.is_empty() { p.red[*sign == StatusIcon::Failed] { (message(&job.message)) } }
            dl.took { @for it in time.spans.iter().take(SHOWN_MAX) {
                dt { span.key.(span_class(it.kind())) {} (kind_label(it.kind())) " " (format_duration_ms(it.until_ms - it.from_ms)) }
                dd { bdi { @if matches!(it.kind(), v1::span::Kind::Waited | v1::span::Kind::Repeated) { (message(&it.text)) } @else { (it.text) } } }
            } }
            @for it in time.cached.iter().take(SHOWN_MAX) { p { bdi { (it.name) } br; span.quiet { (cache_source(it)) } } }
        }
    }
}
