//! The page for one attempt of a job: its steps, and a section of one step's log.

use std::num::NonZeroU64;

use axum::body::Body;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures_util::{TryStreamExt as _, future};
use maud::{Html, html};
use serde::Deserialize;
use steading_model::limits::{JOB_LOG_STREAM, STAGES_FROM, execution_order};
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::{self, Conclusion};
use steading_workflow::job::JobResult;
use tonic::Status;

use super::components::{
    JOB_LOG_SEGMENT, StatusIcon, annotations, cache_source, either, log_url, message,
    ref_and_commit, took, trail_of,
};
use super::extract::{Params, RunId};
use super::{ACTIVE_REFRESH_MS, IDLE_REFRESH_MS, Page, PageError, UserRequest};
use crate::insights::cached_step;
use crate::logs::line_reader::failed_step;
use crate::web::{Fields, ansi, markdown, see_other, with_body};

/// Number of log lines per page. When linking to a line, `LINES_BEFORE` of them precede it.
const LINES: u64 = 240;
const LINES_BEFORE: u64 = LINES / 3;

/// Number of lines in the first render of a failure, kept small because a browser needs almost a
/// millisecond to lay out each line. The page's script then loads the rest.
const LINES_AT_FAILURE: u64 = 42;

/// The parameters in the path of a job's page.
#[derive(Deserialize)]
pub(super) struct JobPath {
    run: RunId,
    job: NonZeroU64,
    step: Option<String>,
}

struct Step {
    stream: u32,
    name: String,
    sign: StatusIcon,
    cached: bool,
    times_ms: (u64, u64),
}

fn stream_of(step: &str) -> Option<u32> {
    if step == JOB_LOG_SEGMENT {
        Some(JOB_LOG_STREAM)
    } else {
        step.parse::<u32>().ok()?.checked_sub(1)
    }
}

impl UserRequest {
    /// The target of a failing commit status: the first failing line, or the nearest page to it.
    /// Redirects to the run's page if no failed job can be shown.
    ///
    /// The page is rendered directly, because a redirect would use up a tenth of the latency
    /// budget.
    pub(super) async fn failure(
        self,
        Params(RunId(run_id)): Params<RunId>,
    ) -> Result<Response, PageError> {
        let run = self.get_run(run_id).await?;
        let failed = run
            .jobs
            .iter()
            .filter(|job| StatusIcon::of_job(job) == StatusIcon::Failed)
            // Prefer jobs that started, because the others have no log.
            .min_by_key(|job| (job.attempt == 0, job.finished_ms));
        // Skip a job that failed before starting in the latest retry. Its log belongs to the
        // previous attempt.
        let Some(job) = failed.filter(|it| it.started_ms > 0 || it.attempt == 0) else {
            return see_other(&format!("/runs/{run_id}"));
        };
        let of = v1::GetAttemptRequest { run_id, job_id: job.job_id, attempt: job.attempt };
        let attempt = self.attempt(of).await?;
        let stream = failed_step(&attempt.1);
        let address = Some(match stream {
            Some(stream) => format!("{}#failure", log_url(&of, stream)),
            None => format!("/runs/{run_id}/jobs/{}", job.job_id),
        });
        let page = self.view(of, attempt, stream, &Fields::default()).await?;
        Ok(Page { address, ..page }.into_response())
    }

    async fn attempt(&self, of: v1::GetAttemptRequest) -> Result<(v1::Attempt, JobResult), Status> {
        let attempt = self.pipelines().get_attempt(self.request(of)).await?.into_inner();
        let result = serde_json::from_slice(&attempt.result).unwrap_or_default();
        Ok((attempt, result))
    }

    /// Renders a job's page. If the path names no step, shows the most relevant step.
    pub(super) async fn job(
        self,
        Params(path): Params<JobPath>,
        Query(query): Query<Fields>,
    ) -> Result<Response, PageError> {
        let of = v1::GetAttemptRequest {
            run_id: path.run.0,
            job_id: path.job.get(),
            attempt: query.number("attempt"),
        };
        let stream = path.step.map(|step| stream_of(&step).ok_or_else(PageError::not_found));
        match (stream.transpose()?, query.get("find")) {
            (Some(stream), _) if query.get("raw").is_some() => self.raw(of, stream).await,
            (Some(stream), Some(message)) => self.find(of, stream, message).await,
            (stream, _) => {
                let attempt = self.attempt(of).await?;
                Ok(self.view(of, attempt, stream, &query).await?.into_response())
            }
        }
    }

    async fn view(
        &self,
        of: v1::GetAttemptRequest,
        (attempt, result): (v1::Attempt, JobResult),
        stream: Option<u32>,
        query: &Fields,
    ) -> Result<Page, Status> {
        let (of, steps) =
            (v1::GetAttemptRequest { attempt: attempt.attempt, ..of }, steps(&attempt, &result));
        let (run, job) = (attempt.run.unwrap_or_default(), attempt.job.unwrap_or_default());
        let (is_last, failed) =
            (of.attempt == job.attempt, steps.iter().find(|it| it.sign == StatusIcon::Failed));
        let said = |step: &&Step| {
            step.sign == StatusIcon::Running
                || step.stream < STAGES_FROM && attempt.streams.contains_key(&step.stream)
        };
        let step = match stream {
            Some(stream) => steps.iter().find(|it| it.stream == stream),
            // If the job timed out, the cancelled step is the step that was running.
            None => failed
                .or_else(|| steps.iter().find(|it| it.sign == StatusIcon::Cancelled))
                .or_else(|| steps.iter().rfind(said))
                .or(steps.first()),
        };
        let log = async {
            match step {
                Some(step) => self.log(of, (either(&job.name, &job.key), step), query).await,
                None => {
                    Ok(html! { h2 { "Log" } p.quiet { "No logs are available for this job." } })
                }
            }
        };
        let (log, buttons) = tokio::join!(log, self.buttons(&run));
        let cached = result
            .steps
            .iter()
            .find(|it| step.is_some_and(|step| step.stream == it.index))
            .and_then(|it| cached_step(it, (0, "")));
        let mut notes = None;
        if !result.annotations.is_empty() {
            let it = self.insights().list_annotations(self.request(of)).await?.into_inner();
            self.json.note("annotations", notes.insert(it));
        }
        self.json.put("result", || serde_json::json!(result));
        self.json.note("run", &run);
        self.json.note("job", &job);
        let earlier = if attempt.succeeded {
            StatusIcon::Passed
        } else {
            failed.map_or(StatusIcon::Cancelled, |it| it.sign)
        };
        let sign = if is_last { StatusIcon::of_job(&job) } else { earlier };
        let (name, why) = (either(&job.name, &job.key), either(&job.message, &job.waiting));
        let body = html! {
            div.top { h1 { (sign) bdi { (name) } } (buttons) }
            p.facts {
                bdi { (either(&run.title, &run.name)) } (ref_and_commit(&run.r#ref, &run.sha))
                @if is_last && job.started_ms == 0 && job.attempt > 0 { span { "Showing the previous attempt" } }
                @else if is_last && !job.agent.is_empty() { span { "Agent: " (job.agent) } (took(job.started_ms, job.finished_ms)) }
                @let url = &result.environment_url;
                @if markdown::is_web(url) { a href=(url) { bdi { (url) } } } @else if !url.is_empty() { bdi { (url) } }
            }
            @if is_last && !why.is_empty() { p.note.error[sign == StatusIcon::Failed] { (message(why)) } }
            div.job {
                nav aria-label="Job" { (sidebar(&of, &job, (&steps, step), &result)) p { a href={ "/runs/" (of.run_id) } { "All jobs in run-" (of.run_id) } } }
                div {
                    @if let Some(it) = &cached { p.facts { span { (cache_source(it)) } } }
                    (log?)
                    @if let Some(all) = &notes { (annotations(all)) }
                    @if !result.summary.is_empty() { h2 #summary { "Summary" } div.card { (markdown::render(&result.summary)) } }
                }
            }
        };
        let live_ms = if matches!(sign, StatusIcon::Running | StatusIcon::Waiting) {
            ACTIVE_REFRESH_MS
        } else {
            IDLE_REFRESH_MS
        };
        let heard = 1 + job.steps.len() as u64 + attempt.streams.values().sum::<u64>();
        Ok(Page {
            trail: trail_of(&run),
            next: vec![format!("stead logs run-{} job-{}", of.run_id, of.job_id)],
            refresh_ms: live_ms,
            progress: if sign == StatusIcon::Running { heard } else { 0 },
            ..Page::new(&format!("{} {name}", sign.appearance().0), body)
        })
    }

    async fn log(
        &self,
        of: v1::GetAttemptRequest,
        (job, step): (&str, &Step),
        query: &Fields,
    ) -> Result<Html, Status> {
        let (line, has_failed) = (
            query.number::<u64>("line"),
            matches!(step.sign, StatusIcon::Failed | StatusIcon::FailureAllowed),
        );
        let marked = line..=query.number::<u64>("to").max(line);
        let from = match query.number("from") {
            0 if line > 0 => line.saturating_sub(LINES_BEFORE).max(1),
            from => from,
        };
        let failure = has_failed && query.get("end").is_none();
        let is_first = failure && from == 0 && !self.is_refresh && self.json.0.is_none();
        let request = v1::ReadLinesRequest {
            attempt: Some(of),
            stream: step.stream,
            from,
            failure,
            count: if is_first { LINES_AT_FAILURE } else { LINES } as u32,
            find: String::new(),
        };
        let log = self.pipelines().read_lines(self.request(request)).await?.into_inner();
        self.json.note("log", &log);
        let (here, next) = (log_url(&of, step.stream), log.from + log.lines.len() as u64);
        Ok(html! {
            div.bar {
                h2 { (step.sign) " " bdi { (step.name) } span.quiet aria-hidden="true" { " · " bdi { (job) } } }
                @if log.lines.len() as u64 != log.total { span.quiet { "Lines " (log.from) " to " (next - 1) " of " (log.total) } }
                @if has_failed && log.total > 0 { a href={ (here) "#failure" } aria-keyshortcuts="f" { "Failing line" } }
                @if log.from > 1 { a href={ (here) "&from=1" } { "Start" } }
                @if log.total > 0 { a href={ (here) "&end#end" } { "End" } a href={ (here) "&raw" } { "Raw log" } }
            }
            div.log.follows[from == 0 && step.sign == StatusIcon::Running].short[is_first && log.total > LINES_AT_FAILURE] {
                @if log.from > 1 { p { a href={ (here) "&from=" (log.from.saturating_sub(LINES).max(1)) "#end" } { "Earlier lines" } } }
                @for (number, text) in (log.from..).zip(&log.lines) {
                    @let is_failing = has_failed && number == log.failing;
                    div id={ "L" (number) } .marked[marked.contains(&number)] .failing[is_failing] {
                        // Only the failing line is a tab stop, because hundreds of stops would make
                        // keyboard navigation useless.
                        a.number id=[is_failing.then_some("failure")] tabindex=[(!is_failing).then_some(-1)] autofocus[is_failing && is_first]
                            href={ (here) "&from=" (log.from) "&line=" (number) "#L" (number) } { (number) }
                        (render_line(text))
                    }
                }
                @if log.total == 0 && log.notice.is_empty() { p.quiet { @if step.sign == StatusIcon::Running { "No output yet." } @else { "This step produced no output, or its log is no longer available." } } }
                @if (1..=log.total).contains(&next) { p { a href={ (here) "&from=" (next) } { "Later lines" } } }
            }
            @if !log.notice.is_empty() { p.note.error { "Warning: " (log.notice) } }
            span #end {}
        })
    }

    /// Redirects to an annotation's log line, or to its step if the line is not found. The redirect
    /// avoids searching the log on every refresh.
    async fn find(
        &self,
        of: v1::GetAttemptRequest,
        stream: u32,
        message: &str,
    ) -> Result<Response, PageError> {
        let request = v1::ReadLinesRequest {
            attempt: Some(of),
            stream,
            find: message.to_owned(),
            ..Default::default()
        };
        let step = log_url(&of, stream);
        see_other(&match self
            .pipelines()
            .read_lines(self.request(request))
            .await?
            .into_inner()
            .found
        {
            0 => step,
            line => format!("{step}&line={line}#L{line}"),
        })
    }

    /// Streams the log of one step as plain text. A truncated log ends with a notice.
    async fn raw(&self, of: v1::GetAttemptRequest, stream: u32) -> Result<Response, PageError> {
        let (attempt, _) = self.attempt(of).await?;
        let offsets = attempt
            .streams
            .into_keys()
            .filter(|it| *it != stream)
            .map(|other| (other, u64::MAX))
            .collect();
        let request = v1::ReadLogRequest {
            run_id: of.run_id,
            job_id: of.job_id,
            attempt: attempt.attempt,
            offsets,
            ..Default::default()
        };
        let chunks = PipelinesClient::new(self.server.download_channel.clone())
            .read_log(self.request(request))
            .await?
            .into_inner();
        let text = chunks
            .try_filter(move |it| future::ready(it.stream == stream))
            .map_ok(v1::LogChunk::into_text);
        Ok(with_body(StatusCode::OK, "text/plain; charset=utf-8", Body::from_stream(text)))
    }
}

/// Lists the attempt's steps from its result or, while it runs, from the agent's progress reports.
/// Adds an entry for each log stream that belongs to no listed step.
fn steps(attempt: &v1::Attempt, result: &JobResult) -> Vec<Step> {
    let ended = result.steps.iter().map(|it| {
        let outcome =
            Conclusion::from_str_name(&format!("CONCLUSION_{}", it.outcome.to_uppercase()))
                .unwrap_or_default();
        let sign = StatusIcon::of(outcome, StatusIcon::Skipped).unless(it.conclusion != it.outcome);
        Step {
            stream: it.index,
            name: it.name.clone(),
            sign,
            cached: it.cached,
            times_ms: (it.started_ms, it.finished_ms.max(it.started_ms)),
        }
    });
    let running =
        attempt.job.iter().filter(|job| job.attempt == attempt.attempt && result.steps.is_empty());
    let running = running.flat_map(|job| &job.steps).map(|it| {
        let sign = StatusIcon::of(it.conclusion(), StatusIcon::Running).unless(it.forgiven);
        Step {
            stream: it.index,
            name: it.name.clone(),
            sign,
            cached: it.cached,
            times_ms: (it.started_ms, it.finished_ms),
        }
    });
    let mut steps: Vec<Step> = ended.chain(running).collect();
    let mut others: Vec<u32> = attempt
        .streams
        .keys()
        .copied()
        .filter(|it| steps.iter().all(|step| step.stream != *it))
        .collect();
    others.sort_by_key(|it| execution_order(*it));
    steps.extend(others.into_iter().map(|stream| {
        let name = if stream == JOB_LOG_STREAM {
            "Set up job".to_owned()
        } else {
            format!("Step {}", u64::from(stream) + 1)
        };
        Step { stream, name, sign: StatusIcon::Logged, cached: false, times_ms: (0, 0) }
    }));
    steps
}

/// Renders the sidebar: the steps, links to annotations and the summary, and the attempts.
fn sidebar(
    of: &v1::GetAttemptRequest,
    job: &v1::Job,
    (steps, current): (&[Step], Option<&Step>),
    result: &JobResult,
) -> Html {
    html! {
        h2 { "Steps" }
        ol.steps {
            @for it in steps {
                @let is_current = current.is_some_and(|current| current.stream == it.stream);
                li { a href={ (log_url(of, it.stream)) @if it.sign == StatusIcon::Failed { "#failure" } } aria-current=[is_current.then_some("step")] {
                    (it.sign) bdi { (it.name) } span.quiet { @if it.cached { "Cached" } @else if it.sign != StatusIcon::Skipped { (took(it.times_ms.0, it.times_ms.1)) } }
                } }
            }
        }
        @if !result.annotations.is_empty() { p { a href="#annotations" { "Annotations (" (result.annotations.len()) ")" } } }
        @if !result.summary.is_empty() { p { a href="#summary" { "Summary" } } }
        @if job.attempt > 1 {
            p.facts { @for attempt in job.attempt.saturating_sub(16).max(1)..=job.attempt {
                @if attempt == of.attempt { strong { "Attempt " (attempt) } } @else {
                    a href={ "/runs/" (of.run_id) "/jobs/" (of.job_id) "?attempt=" (attempt) } { "Attempt " (attempt) }
                }
            } }
        }
    }
}

/// Renders a log line, replacing markers such as `##[error]` with styled labels.
fn render_line(line: &str) -> Html {
    let (class, word, rest) = match line.strip_prefix("##[").and_then(|it| it.split_once(']')) {
        Some(("error", rest)) => ("red", "Error: ", rest),
        Some(("warning", rest)) => ("yellow", "Warning: ", rest),
        Some(("notice", rest)) => ("blue", "Notice: ", rest),
        Some(("debug", rest)) => ("quiet", "Debug: ", rest),
        Some(("group" | "endgroup", rest)) => ("bold", "", rest),
        Some(_) | None => return html! { samp { (ansi::render(line)) } },
    };
    html! { samp.(class) { (word) (ansi::render(rest)) } }
}
