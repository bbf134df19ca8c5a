//! Pages that aggregate a project's runs: test history, log search and cached steps.

use axum::extract::Query;
use maud::html;
use steading_base::now_ms;
use steading_model::counted;
use steading_model::{format_duration_ms, parse_duration_s};
use steading_proto::v1;

use super::components::{ago, cache_source, either, log_url, query_of, ref_and_commit, tests};
use super::extract::Project;
use super::{Page, PageError, UserRequest};
use crate::web::{Fields, ansi};

impl UserRequest {
    pub(super) async fn tests(
        self,
        Project(project): Project,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let (name, run_id) = (&project.name, query.number("run"));
        let request = v1::ListTestsRequest {
            project: name.clone(),
            r#ref: query.text("branch").trim().to_owned(),
            run_id,
        };
        let it = self.insights().list_tests(self.request(request)).await?.into_inner();
        self.json.note("tests", &it);
        let body = html! {
            form.inline { input name="branch" value=(it.r#ref.trim_start_matches("refs/heads/")) aria-label="Branch"; button { "Show" } }
            @if it.runs == 0 { p.quiet { "No test results yet. Results are read from JUnit XML files that a job writes anywhere in its workspace." } } @else {
                p.facts {
                    span { (it.passed) " passed and " (it.failures) " failed in " @if run_id > 0 { "run-" (run_id) } @else { "the last run" } }
                    span { "History covers " (counted(it.runs.into(), "run")) }
                }
                @for (title, all) in [("Failed", &it.failed[..]), ("Flaky", &it.flaky[..]), ("Slowest", &it.slowest[..it.slowest.len().min(10)])] {
                    h3 { (title) }
                    @if all.is_empty() { p.quiet { "None." } } @else { (tests(all, title == "Failed")) }
                }
            }
        };
        Ok(Page {
            next: vec![format!("stead tests --project {name}")],
            ..Page::tab(name, "Tests", body)
        })
    }

    pub(super) async fn search(
        self,
        Project(project): Project,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let (name, [words, job, branch, since]) = (
            &project.name,
            ["q", "job", "branch", "since"].map(|it| query.text(it).trim().to_owned()),
        );
        let since_ms = parse_duration_s(&since)
            .map_or(0, |s| now_ms().saturating_sub(s.saturating_mul(1_000)));
        let request = v1::SearchLogsRequest {
            project: name.clone(),
            query: words.clone(),
            job: job.clone(),
            r#ref: branch.clone(),
            since_ms,
            page_token: query.text("from"),
            ..Default::default()
        };
        let mut found = None;
        if !words.is_empty() {
            let it = self.insights().search_logs(self.request(request)).await?.into_inner();
            self.json.note("found", found.insert(it));
        }
        let body = html! {
            form.inline role="search" {
                input.wide type="search" name="q" value=(words) aria-label="Search logs" placeholder="word \"exact phrase\" -excluded" autofocus[words.is_empty()];
                input name="job" value=(job) aria-label="Filter by job name" placeholder="Job name";
                input name="branch" value=(branch) aria-label="Branch" placeholder="Branch";
                select name="since" aria-label="Time range" { @for (it, text) in [("", "Any time"), ("1h", "Last hour"), ("1d", "Last 24 hours"), ("7d", "Last 7 days"), ("30d", "Last 30 days")] {
                    option value=(it) selected[since == it] { (text) }
                } }
                button.first { "Search" }
            }
            @if let Some(found) = &found {
                @for log in found.hits.chunk_by(|one, other| (one.of, one.stream) == (other.of, other.stream)) {
                    @let (it, of) = (&log[0], log[0].of.unwrap_or_default());
                    section.hits {
                        p.facts { a href={ "/runs/" (of.run_id) } { "run-" (of.run_id) } bdi { (it.job) } bdi { (it.step) } (ref_and_commit(&it.r#ref, "")) (ago(it.created_ms)) }
                        div.source { @for it in log { div { a.number href={ (log_url(&of, it.stream)) "&line=" (it.line) "#L" (it.line) } { (it.line) } samp { (ansi::render(&it.text)) } } } }
                    }
                }
                @if found.lost { p { "Some logs are missing from storage and were not searched." } }
                @if found.next_page_token.is_empty() { p.quiet { @if found.hits.is_empty() { "No matching lines. Search matches whole words only." } @else { "End of results. At most five lines are shown per log." } } } @else {
                    p { a href=(query_of(&[("q", &words), ("job", &job), ("branch", &branch), ("since", &since), ("from", &found.next_page_token)])) { "Search older logs" } }
                }
            }
        };
        Ok(Page {
            next: vec![format!("stead search WORDS --project {name}")],
            ..Page::tab(name, "Search", body)
        })
    }

    pub(super) async fn cache(self, Project(project): Project) -> Result<Page, PageError> {
        let name = &project.name;
        let request = v1::ListCachedRequest { project: name.clone() };
        let all = self.insights().list_cached(self.request(request)).await?.into_inner();
        self.json.note("cached", &all);
        let body = html! {
            p.quiet { "Cached steps from " (counted(all.runs.into(), "recent run")) ", sorted by time saved." }
            @if !all.steps.is_empty() { ul.rows { @for it in &all.steps { li {
                span {}
                div {
                    bdi.name { (it.name) }
                    p.facts {
                        span { "Built in " (format_duration_ms(it.took_ms)) " on " (either(&it.agent, "an unknown agent")) @if it.run_id > 0 { " by " a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } } }
                        (ago(it.executed_ms)) span { "Cache key " code { (it.action.get(..12).unwrap_or_default()) } } @if !it.why.is_empty() { span { (cache_source(it)) } }
                    }
                }
                div.when { (counted(it.hits.into(), "hit")) " " br; "saved " (format_duration_ms(it.saved_ms)) }
            } } } }
        };
        Ok(Page { next: vec!["stead cache stats".to_owned()], ..Page::tab(name, "Cache", body) })
    }
}
