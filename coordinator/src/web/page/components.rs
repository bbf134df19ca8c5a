//! HTML components and URL helpers shared by several pages.

use form_urlencoded::Serializer;
use maud::{Html, html};
use steading_base::now_ms;
use steading_model::limits::JOB_LOG_STREAM;
use steading_model::{Timestamp, format_duration_ms};
use steading_proto::v1::span::Kind;
use steading_proto::v1::{self, Conclusion};

use crate::insights::span_class;
use crate::logs::line_reader::annotation_search_text;
use crate::web::ansi;

/// The status icon of a run, job, step or event. Each status has its own shape, so that the icons
/// do not depend on colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StatusIcon {
    Failed,
    /// Failed, but allowed to fail, as with `continue-on-error`.
    FailureAllowed,
    AwaitingApproval,
    Running,
    Waiting,
    Cancelled,
    Passed,
    /// An event that started runs, regardless of their results.
    Started,
    Skipped,
    /// A log stream with no known step status.
    Logged,
}

impl StatusIcon {
    /// The icon for a conclusion. `open` is used if there is no conclusion yet.
    pub(super) const fn of(conclusion: Conclusion, open: Self) -> Self {
        match conclusion {
            Conclusion::Unspecified => open,
            Conclusion::Success => Self::Passed,
            Conclusion::Failure => Self::Failed,
            Conclusion::Cancelled => Self::Cancelled,
            Conclusion::Skipped => Self::Skipped,
        }
    }

    pub(super) fn of_job(job: &v1::Job) -> Self {
        let open =
            if job.status() == v1::job::Status::Running { Self::Running } else { Self::Waiting };
        Self::of(job.conclusion(), open).unless(job.continue_on_error)
    }

    pub(super) fn unless(self, is_forgiven: bool) -> Self {
        if self == Self::Failed && is_forgiven { Self::FailureAllowed } else { self }
    }

    /// The icon's symbol, CSS colour class and text label.
    pub(super) const fn appearance(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Failed => ("✗", "red", "failed"),
            Self::FailureAllowed => ("!", "yellow", "failed (allowed)"),
            Self::AwaitingApproval => ("?", "yellow", "waiting for approval"),
            Self::Running => ("●", "blue", "running"),
            Self::Waiting => ("○", "quiet", "waiting"),
            Self::Cancelled => ("⊘", "quiet", "cancelled"),
            Self::Passed => ("✓", "green", "passed"),
            Self::Skipped => ("–", "quiet", "skipped"),
            Self::Started => ("→", "quiet", "started runs"),
            Self::Logged => ("≡", "quiet", "log"),
        }
    }
}

impl maud::ToHtml for StatusIcon {
    fn append_html_to(&self, output: &mut maud::Output) {
        let (shape, colour, word) = self.appearance();
        output.push(
            html! { span.sign.(colour) role="img" aria-label=(word) title=(word) { (shape) } },
        );
    }
}

/// A project's heading and tab bar.
pub(super) fn tabs(project: &str, current: &str) -> Html {
    html! {
        h1 { (project) }
        nav.tabs aria-label="Project" {
            @for (name, path) in [("Runs", ""), ("Triggers", "/events"), ("Workflows", "/workflows"), ("Environments", "/environments"), ("Releases", "/releases"), ("Tests", "/tests"), ("Search", "/search"), ("Cache", "/cache"), ("Notifications", "/deliveries")] {
                a href={ "/projects/" (project) (path) } aria-current=[(name == current).then_some("page")] { (name) }
            }
        }
        h2.unseen { (current) }
    }
}

pub(super) fn trail(project: &str) -> Vec<(String, String)> {
    vec![(project.to_owned(), format!("/projects/{project}"))]
}

pub(super) fn trail_of(run: &v1::Run) -> Vec<(String, String)> {
    [trail(&run.project), vec![(format!("run-{}", run.run_id), format!("/runs/{}", run.run_id))]]
        .concat()
}

pub(super) fn ago(ms: u64) -> Html {
    let (date, minutes) = (Timestamp::from_ms(ms).date(), now_ms().saturating_sub(ms) / 60_000);
    let text = match minutes {
        0 => "just now".to_owned(),
        1..120 => format!("{minutes} min ago"),
        120..2_880 => format!("{} h ago", minutes / 60),
        _ => date.chars().take(10).collect(),
    };
    html! { time datetime={ (date) "Z" } title={ (date) " UTC" } { (text) } }
}

/// Renders a duration. Work in progress shows whole seconds so far, and work that has not started
/// shows nothing.
pub(super) fn took(started_ms: u64, finished_ms: u64) -> Html {
    let text = match (started_ms, finished_ms) {
        (0, _) => String::new(),
        (_, 0) => {
            format_duration_ms(now_ms().saturating_sub(started_ms).max(1_000) / 1_000 * 1_000)
                .replace(".0s", "s")
        }
        _ => format_duration_ms(finished_ms.saturating_sub(started_ms)),
    };
    html! { span.took { (text) } }
}

/// Renders a ref and a commit in short form, such as `main` or `#12` and the first eight digits.
pub(super) fn ref_and_commit(git_ref: &str, commit: &str) -> Html {
    let pull = git_ref.strip_prefix("refs/pull/").and_then(|it| it.split('/').next());
    let name = ["refs/heads/", "refs/tags/"].iter().find_map(|kind| git_ref.strip_prefix(kind));
    html! {
        bdi { @if let Some(pull) = pull { "#" (pull) } @else { (name.unwrap_or(git_ref)) } }
        @if let Some(short) = commit.get(..8) { code title=(commit) { (short) } }
    }
}

/// Returns `one`, or `other` if `one` is blank.
pub(super) fn either<'a>(one: &'a str, other: &'a str) -> &'a str {
    if one.trim().is_empty() { other } else { one }
}

/// Renders one of Steading's own messages, with text between backticks as `<code>`. The whole
/// message is escaped, and an unpaired backtick is shown as is.
pub(super) fn message(text: &str) -> Html {
    let parts = Vec::from_iter(text.split('`'));
    html! {
        @for (at, part) in parts.iter().enumerate() {
            @if at.is_multiple_of(2) { (part) } @else if at + 1 < parts.len() { code { (part) } } @else { "`" (part) }
        }
    }
}

/// The label of a span in a job's timeline.
pub(super) const fn kind_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Waited => "Queued",
        Kind::Fetched => "Setup",
        Kind::Ran | Kind::Unspecified => "Execution",
        Kind::Hit => "Cache hit",
        Kind::Shared => "Reused from another job",
        Kind::Uploaded => "Upload",
        Kind::Repeated => "Earlier attempt",
    }
}

/// The step name in URLs for the job's own log stream. Real steps are numbered from 1, as in
/// `stead logs`.
pub(super) const JOB_LOG_SEGMENT: &str = "job";

/// The URL of a step's log. It includes the attempt, so it shows the same log after a retry.
pub(super) fn log_url(of: &v1::GetAttemptRequest, stream: u32) -> String {
    let step = if stream == JOB_LOG_STREAM {
        JOB_LOG_SEGMENT.to_owned()
    } else {
        (u64::from(stream) + 1).to_string()
    };
    format!("/runs/{}/jobs/{}/steps/{step}?attempt={}", of.run_id, of.job_id, of.attempt)
}

/// Builds a query string, including the `?`, from the pairs with non-empty values.
pub(super) fn query_of(pairs: &[(&str, &str)]) -> String {
    Serializer::for_suffix("?".to_owned(), 1)
        .extend_pairs(pairs.iter().filter(|it| !it.1.is_empty()))
        .finish()
}

/// Describes where a cached step's result came from, or why the step missed the cache.
pub(super) fn cache_source(it: &v1::CachedStep) -> Html {
    let word = span_class(it.kind());
    html! {
        @if it.kind() == Kind::Ran {
            (message(either(&it.why, "cache miss: no earlier execution of this step was found")))
        } @else {
            strong.(word) { (kind_label(it.kind())) }
            @if it.run_id > 0 { @if it.kind() == Kind::Shared { " in " } @else { " from " } a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } }
            @if !it.agent.is_empty() { " on " (it.agent) }
            @if it.executed_ms > 0 { ", " (ago(it.executed_ms)) }
            @if it.saved_ms > 0 { "; saved " (format_duration_ms(it.saved_ms)) }
        }
    }
}

/// Renders annotations, each with the source lines that it refers to.
pub(super) fn annotations(all: &v1::Annotations) -> Html {
    html! {
        h2 #annotations { "Annotations" }
        @for it in &all.annotations {
            div.note.error[it.level == "error"] {
                a href={ (log_url(&it.of.unwrap_or_default(), it.stream)) "&" (Serializer::new(String::new()).append_pair("find", annotation_search_text(&it.message)).finish()) } { (either(&it.title, either(&it.level, "annotation"))) }
                @if !it.file.is_empty() { " " code { (it.file) @if it.line > 0 { ":" (it.line) } } }
                br; (it.message)
                @if !it.source.is_empty() {
                    div.source { @for (number, text) in (it.source_from..).zip(&it.source) { div.meant[number == it.line] { span.number { (number) } samp { (text) } } } }
                }
            }
        }
        @if all.total as usize > all.annotations.len() { p.quiet { "Showing " (all.annotations.len()) " of " (all.total) " annotations, without duplicates. Open a job to see its annotations." } }
    }
}

/// Renders a list of tests. `with_messages` adds each test's latest failure message.
pub(super) fn tests(all: &[v1::Test], with_messages: bool) -> Html {
    html! {
        ul.rows { @for it in all {
            li {
                (if it.since_run_id > 0 { StatusIcon::Failed } else { StatusIcon::Passed })
                div {
                    bdi.name { (it.name) }
                    p.facts {
                        bdi { (it.suite) } bdi { "Job: " (it.job) }
                        span title="Recent runs, oldest first: ✓ passed, ✗ failed, ↻ passed on retry" { "History: " @for result in it.history.chars() {
                            @if result == 'F' { span.red { "✗" } } @else if result == 'R' { span.yellow { "↻" } } @else { span.green { "✓" } }
                        } }
                        @if !it.flaky.is_empty() { span.yellow { "Flaky: " (it.flaky) } }
                        @else if it.since_run_id > 0 { span { "Failing since " a href={ "/runs/" (it.since_run_id) } { "run-" (it.since_run_id) } } }
                        @if let Some(of) = it.failure { a href={ "/runs/" (of.run_id) "/jobs/" (of.job_id) "?attempt=" (of.attempt) "#failure" } { "Last failure" } }
                    }
                    @if with_messages && !it.message.is_empty() { pre { @for line in it.message.lines() { (ansi::render(line)) "\n" } } }
                }
                div.when { (format_duration_ms(it.us / 1_000)) }
            }
        } }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn message_renders_code_spans_and_escapes_all_text() {
        for (text, want) in [
            ("run `stead web` again", "run <code>stead web</code> again"),
            ("`a` < `<b>`", "<code>a</code> &lt; <code>&lt;b&gt;</code>"),
            ("`a` is cut at `<b", "<code>a</code> is cut at `&lt;b"),
        ] {
            assert_eq!(super::message(text).into_string(), want);
        }
    }
}
