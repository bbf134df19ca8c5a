//! A project's Environments page, with pending deployment requests and live versions, and its
//! Releases page.

use std::num::NonZeroU64;

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Html, html};
use steading_model::counted;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::rollout::Phase;
use steading_proto::v1::vote_request::Word;
use tonic::transport::Channel;

use super::components::{StatusIcon, ago, message, ref_and_commit};
use super::extract::{Params, Project};
use super::{ACTIVE_REFRESH_MS, IDLE_REFRESH_MS, Page, PageError, RESPONSE_BYTES_MAX, UserRequest};
use crate::web::{Fields, see_other};

const RELEASES_SHOWN: u32 = 40;

impl UserRequest {
    fn promotion(&self) -> PromotionClient<Channel> {
        PromotionClient::new(self.server.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(super) async fn environments(self, Project(project): Project) -> Result<Page, PageError> {
        let name = &project.name;
        let request = v1::ListEnvironmentsRequest { project: name.clone() };
        let all = self
            .promotion()
            .list_environments(self.request(request))
            .await?
            .into_inner()
            .environments;
        self.json.note_all("environments", &all);
        let body = html! {
            @if all.is_empty() { p.quiet { "No environments yet. A project manager can create one with " code { "stead environment apply FILE" } "." } }
            @for it in &all {
                section id={ "environment-" (it.name) } {
                    h3 { (it.name) }
                    p.facts { @for rule in it.rules.split("; ") { span { (message(rule)) } } }
                    @for note in &it.notes { p.note { (message(note)) } }
                    @for one in it.requests.iter().filter(|it| it.stage != "deploys" || it.release.is_none()) { (self::request(name, one)) }
                    @if !it.targets.is_empty() { ul.rows { @for one in &it.targets { (target((name, &it.name), one)) } } }
                }
            }
        };
        let is_busy = all.iter().flat_map(|it| &it.requests).any(|it| it.stage != "asks");
        let next = vec![format!("stead environment list --project {name}")];
        Ok(Page {
            next,
            refresh_ms: if is_busy { ACTIVE_REFRESH_MS } else { IDLE_REFRESH_MS },
            ..Page::tab(name, "Environments", body)
        })
    }

    /// Submits an approval or rejection of a deployment request. The form's `subject`, the release
    /// digest or commit that the page showed, ensures that the vote applies only to that version.
    /// Only a POST can vote, so following a link never does.
    pub(super) async fn vote(
        self,
        Params((project, request)): Params<(String, NonZeroU64)>,
        Form(form): Form<Fields>,
    ) -> Result<Response, PageError> {
        let word = Word::from_str_name(&form.text("word")).unwrap_or_default().into();
        let vote = v1::VoteRequest {
            project: project.clone(),
            request: request.get(),
            subject: form.text("subject"),
            word,
            reason: "submitted in the web UI".to_owned(),
        };
        self.promotion().vote(self.request(vote)).await?;
        see_other(&format!("/projects/{project}/environments"))
    }

    pub(super) async fn releases(
        self,
        Project(project): Project,
        Query(query): Query<Fields>,
    ) -> Result<Page, PageError> {
        let name = &project.name;
        let request = v1::ListReleasesRequest {
            project: name.clone(),
            release: query.text("release"),
            before: query.number("before"),
            page_size: RELEASES_SHOWN,
        };
        let all =
            self.promotion().list_releases(self.request(request)).await?.into_inner().releases;
        self.json.note_all("releases", &all);
        let body = html! {
            @if all.is_empty() { p.quiet { "No releases yet. To create one, add a step with " code { "uses: steading/release" } " to a workflow." } } @else {
                ul.rows { @for it in &all {
                    li id={ "release-" (it.number) } {
                        (if it.live.is_empty() { StatusIcon::Skipped } else { StatusIcon::Passed })
                        div { span.name { (it.name) } " · " bdi { (it.title) } (facts(it)) }
                        div.when { (ago(it.at_ms)) }
                    }
                } }
            }
            @if let Some(last) = all.get(RELEASES_SHOWN as usize - 1) { p { a href={ "?before=" (last.number) } { "Older releases" } } }
        };
        let next = Vec::from_iter(
            all.first()
                .map(|it| format!("stead release get release-{} --project {name}", it.number)),
        );
        Ok(Page { next, refresh_ms: IDLE_REFRESH_MS, ..Page::tab(name, "Releases", body) })
    }
}

fn request(project: &str, it: &v1::DeployRequest) -> Html {
    let button = |word: Word, id: &str, text: &str| html! { button.first[matches!(word, Word::Approve | Word::SignOff)] id={ (id) "-" (it.number) } name="word" value=(word.as_str_name()) { (text) " request-" (it.number) } };
    let kind = match it.kind.as_str() {
        "deploy" => "Deploy",
        "rollback" => "Roll back",
        "change" => "Change the environment's policy",
        "emergency" => "Review an emergency deployment",
        other => other,
    };
    html! {
        div.card id={ (it.kind) "-" (it.number) } {
            p {
                (if it.stage == "asks" { StatusIcon::AwaitingApproval } else { StatusIcon::Waiting }) " " strong { "request-" (it.number) } ": " (kind) " "
                @if let Some(release) = &it.release { strong { (release.name) } " · " bdi { (release.title) } } @else { bdi { (it.title) } }
                @if it.run_id > 0 { " · job " bdi { (it.job_name) } " of " a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } }
            }
            @if let Some(release) = &it.release { (facts(release)) }
            @if !it.commit.is_empty() && it.release.as_ref().is_none_or(|release| release.commit != it.commit) { p.facts { span { "The deployment job runs from commit " code { (it.commit) } } } }
            @if !it.given.is_empty() { p.facts { bdi { "Workflow: " (it.given) } } }
            @if !it.live_commit.is_empty() {
                p.facts { span { "Changes since the live commit " (ref_and_commit("", &it.live_commit)) ":" } @if !it.compare_url.is_empty() { a href=(it.compare_url) { "View all changes" } } }
                ul { @for commit in &it.commits { li { bdi { (commit) } } } }
            }
            @if !it.rules.is_empty() { p { "Requested policy: " (message(&it.rules)) } }
            @if it.one_way { p.note.error { "This deployment sets " code { "returns: false" } " and cannot be rolled back." } }
            @if !it.emergency.is_empty() { p.note.error { "Emergency declared by " (it.emergency) } }
            @for lack in &it.lacks { p.yellow { (message(lack)) } }
            @if !it.approved_by.is_empty() { p.green { "Approved by " (it.approved_by.join(", ")) } }
            @if !it.may_not.is_empty() { @if it.approvals_needed > 0 { p.quiet { (message(&it.may_not)) } } } @else if it.stage != "deploys" && it.kind != "rollback" {
                form.inline method="post" action={ "/projects/" (project) "/requests/" (it.number) } {
                    input type="hidden" name="subject" value=(it.subject);
                    @if it.kind == "emergency" { (button(Word::SignOff, "Sign off", "Sign off on")) } @else {
                        @if it.has_approved { (button(Word::Withdraw, "Withdraw from", "Withdraw approval of")) } @else { (button(Word::Approve, "Approve", "Approve")) }
                        (button(Word::Reject, "Reject", "Reject"))
                    }
                }
            }
        }
    }
}

fn facts(it: &v1::Release) -> Html {
    let trust = match it.trust.as_str() {
        "trusted" => "Trusted run",
        "vouched" => "Verified run",
        "own" => "Regular run",
        other => other,
    };
    html! {
        p.facts {
            code { (it.digest) } (ref_and_commit(&it.r#ref, &it.commit)) span { (trust) } a href={ "/runs/" (it.run_id) } { "Built by run-" (it.run_id) }
            @if !it.image.is_empty() { span { (it.image) } }
            @if !it.live.is_empty() { span.green { "Live in " (it.live.join(", ")) } }
        }
        p.facts {
            @if !it.passed.is_empty() { bdi { "Passed jobs: " (it.passed.join(", ")) } }
            @if !it.not_passed.is_empty() { bdi { "Other jobs (not finished, skipped or failed): " (it.not_passed.join(", ")) } }
        }
    }
}

fn target((project, environment): (&str, &str), it: &v1::Target) -> Html {
    let (live, rollout) =
        (it.history.first(), it.rollout.as_ref().filter(|it| it.phase() != Phase::Live));
    let sign = match rollout.map(v1::Rollout::phase) {
        None => StatusIcon::Passed,
        Some(Phase::Stuck) => StatusIcon::Failed,
        Some(Phase::Returned | Phase::Stopped) => StatusIcon::FailureAllowed,
        Some(_) => StatusIcon::Running,
    };
    let stay = |it: &v1::Stay| html! { code title=(it.digest) { (format!("{:.19}", it.digest)) } (ref_and_commit("", &it.commit)) bdi { (it.title) } };
    html! {
        li id={ "target-" (environment) "/" (it.name) } {
            (sign)
            div {
                span.name { (it.name) }
                p.facts { @if let Some(live) = live { (stay(live)) } @else { "Nothing is deployed" } }
                @if let Some(it) = rollout {
                    p.note.error[sign == StatusIcon::Failed] {
                        code { (format!("{:.19}", it.new)) } " " (phase_label(it.phase()))
                        @if sign == StatusIcon::Running { " (" (it.weight) "% of traffic)" }
                        @if !it.why.is_empty() { ": " (message(&it.why)) }
                        @if it.run_id > 0 { " " a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } }
                    }
                    @if sign == StatusIcon::Failed { pre { (it.by_hand) "\nstead environment settle request-" (it.request) " --serves old --project " (project) } }
                }
                @if it.history.len() > 1 {
                    details { summary.quiet { (counted(it.history.len() as u64 - 1, "earlier deployment")) } @for it in &it.history[1..] { p.facts { (stay(it)) (ago(it.since_ms)) @if it.returned { span.red { "Rolled back" } } } } }
                }
            }
            div.when { @if let Some(live) = live { "Deployed " br; (ago(live.since_ms)) } }
        }
    }
}

const fn phase_label(phase: Phase) -> &'static str {
    match phase {
        Phase::Observing => "Starting",
        Phase::Shifting => "Shifting traffic",
        Phase::Checking => "Running checks",
        Phase::Watching => "Monitoring",
        Phase::Returning => "Rolling back",
        Phase::Live => "Live",
        Phase::Returned => "Rolled back",
        Phase::Stopped => "Stopped",
        Phase::Stuck => "Stuck",
    }
}
