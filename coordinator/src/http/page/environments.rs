//! A project's environments: what waits for whom, what is live since when; and its releases.

use maud::{Html, html};
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::rollout::Phase;
use steading_proto::v1::vote_request::Word;
use tonic::Status;
use tonic::transport::Channel;

use super::parts::{Sign, ago, place};
use super::{ANSWER_BYTES_MAX, BUSY_MS, CALM_MS, Page, Visitor};
use crate::http::{Fields, Response, see_other};

const RELEASES_SHOWN: u32 = 40;

impl Visitor<'_> {
    fn promotion(&self) -> PromotionClient<Channel> {
        PromotionClient::new(self.door.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    pub(super) async fn environments(&self, project: &v1::Project) -> Result<Page, Status> {
        let name = &project.name;
        let request = v1::ListEnvironmentsRequest { project: name.clone() };
        let all =
            self.promotion().list_environments(self.ask(request)).await?.into_inner().environments;
        self.json.note_all("environments", &all);
        let body = html! {
            @if all.is_empty() { p.quiet { "None. Who manages the project makes one: " code { "stead environment apply FILE" } } }
            @for it in &all {
                section id={ "environment-" (it.name) } {
                    h3 { (it.name) }
                    p.facts { @for rule in it.rules.split("; ") { span { (rule.replace('`', "")) } } }
                    @for note in &it.notes { p.note { (note) } }
                    @for one in it.requests.iter().filter(|it| it.stage != "deploys" || it.release.is_none()) { (self::request(name, one)) }
                    @if !it.targets.is_empty() { ul.rows { @for one in &it.targets { (target((name, &it.name), one)) } } }
                }
            }
        };
        let is_busy = all.iter().flat_map(|it| &it.requests).any(|it| it.stage != "asks");
        let next = vec![format!("stead environment list --project {name}")];
        Ok(Page {
            next,
            live_ms: if is_busy { BUSY_MS } else { CALM_MS },
            ..Page::tab(name, "Environments", body)
        })
    }

    /// The form names what was shown; no link can say a word.
    pub(super) async fn vote(
        &self,
        project: &str,
        request: u64,
        form: &Fields,
    ) -> Result<Response, Status> {
        let word = Word::from_str_name(&form.text("word")).unwrap_or_default().into();
        let vote = v1::VoteRequest {
            project: project.to_owned(),
            request,
            subject: form.text("subject"),
            word,
            reason: "on the page".to_owned(),
        };
        self.promotion().vote(self.ask(vote)).await?;
        see_other(&format!("/projects/{project}/environments"))
    }

    pub(super) async fn releases(
        &self,
        project: &v1::Project,
        query: &Fields,
    ) -> Result<Page, Status> {
        let name = &project.name;
        let request = v1::ListReleasesRequest {
            project: name.clone(),
            release: query.text("release"),
            before: query.number("before"),
            page_size: RELEASES_SHOWN,
        };
        let all = self.promotion().list_releases(self.ask(request)).await?.into_inner().releases;
        self.json.note_all("releases", &all);
        let body = html! {
            @if all.is_empty() { p.quiet { "None. A step with " code { "uses: steading/release" } " makes one." } } @else {
                ul.rows { @for it in &all {
                    li id={ "release-" (it.number) } {
                        (if it.live.is_empty() { Sign::Skipped } else { Sign::Passed })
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
        Ok(Page { next, live_ms: CALM_MS, ..Page::tab(name, "Releases", body) })
    }
}

fn request(project: &str, it: &v1::DeployRequest) -> Html {
    let button = |word: Word, text: &str| html! { button.first[matches!(word, Word::Approve | Word::SignOff)] id={ (text) "-" (it.number) } name="word" value=(word.as_str_name()) { (text) " request-" (it.number) } };
    html! {
        div.card id={ (it.kind) "-" (it.number) } {
            p {
                (if it.stage == "asks" { Sign::Asks } else { Sign::Waits }) " " strong { "request-" (it.number) } ": " (it.kind) " "
                @if let Some(release) = &it.release { strong { (release.name) } " · " bdi { (release.title) } } @else { bdi { (it.title) } }
                @if it.run_id > 0 { " " a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } " " bdi { (it.job_name) } }
            }
            @if let Some(release) = &it.release { (facts(release)) }
            @if !it.commit.is_empty() && it.release.as_ref().is_none_or(|release| release.commit != it.commit) { p.facts { span { "its job is of commit " code { (it.commit) } } } }
            @if !it.given.is_empty() { p.facts { bdi { "runs " (it.given) } } }
            @if !it.live_commit.is_empty() {
                p.facts { span { "since " (place("", &it.live_commit)) ", which is live:" } @if !it.compare_url.is_empty() { a href=(it.compare_url) { "all changes" } } }
                ul { @for commit in &it.commits { li { bdi { (commit) } } } }
            }
            @if !it.rules.is_empty() { p { "Asks for: " (it.rules.replace('`', "")) } }
            @if it.one_way { p.note.error { "It says returns: false. There is no way back." } }
            @if !it.emergency.is_empty() { p.note.error { "Emergency, by " (it.emergency) } }
            @for lack in &it.lacks { p.yellow { (lack) } }
            @if !it.approved_by.is_empty() { p.green { "approved by " (it.approved_by.join(", ")) } }
            @if !it.may_not.is_empty() { @if it.approvals_needed > 0 { p.quiet { (it.may_not) } } } @else if it.stage != "deploys" && it.kind != "rollback" {
                form.inline method="post" action={ "/projects/" (project) "/requests/" (it.number) } {
                    input type="hidden" name="subject" value=(it.subject);
                    @if it.kind == "emergency" { (button(Word::SignOff, "Sign off")) } @else {
                        @if it.has_approved { (button(Word::Withdraw, "Withdraw from")) } @else { (button(Word::Approve, "Approve")) }
                        (button(Word::Reject, "Reject"))
                    }
                }
            }
        }
    }
}

fn facts(it: &v1::Release) -> Html {
    html! {
        p.facts {
            code { (it.digest) } (place(&it.r#ref, &it.commit)) span { (it.trust) } a href={ "/runs/" (it.run_id) } { "built by run-" (it.run_id) }
            @if !it.image.is_empty() { span { (it.image) } }
            @if !it.live.is_empty() { span.green { "live in " (it.live.join(", ")) } }
        }
        p.facts {
            @if !it.passed.is_empty() { bdi { "passed: " (it.passed.join(", ")) } }
            @if !it.not_passed.is_empty() { bdi { "not, or not yet: " (it.not_passed.join(", ")) } }
        }
    }
}

fn target((project, environment): (&str, &str), it: &v1::Target) -> Html {
    let (live, rollout) =
        (it.history.first(), it.rollout.as_ref().filter(|it| it.phase() != Phase::Live));
    let sign = match rollout.map(v1::Rollout::phase) {
        None => Sign::Passed,
        Some(Phase::Stuck) => Sign::Failed,
        Some(Phase::Returned | Phase::Stopped) => Sign::Forgiven,
        Some(_) => Sign::Runs,
    };
    let stay = |it: &v1::Stay| html! { code title=(it.digest) { (format!("{:.19}", it.digest)) } (place("", &it.commit)) bdi { (it.title) } };
    html! {
        li id={ "target-" (environment) "/" (it.name) } {
            (sign)
            div {
                span.name { (it.name) }
                p.facts { @if let Some(live) = live { (stay(live)) } @else { "nothing is live" } }
                @if let Some(it) = rollout {
                    p.note.error[sign == Sign::Failed] {
                        code { (format!("{:.19}", it.new)) } " " (it.phase().as_str_name().trim_start_matches("PHASE_").to_lowercase())
                        @if sign == Sign::Runs { " at " (it.weight) "%" }
                        @if !it.why.is_empty() { ": " (it.why) }
                        @if it.run_id > 0 { " " a href={ "/runs/" (it.run_id) } { "run-" (it.run_id) } }
                    }
                    @if sign == Sign::Failed { pre { (it.by_hand) "\nstead environment settle request-" (it.request) " --serves old --project " (project) } }
                }
                @if it.history.len() > 1 {
                    details { summary.quiet { (it.history.len() - 1) " before" } @for it in &it.history[1..] { p.facts { (stay(it)) (ago(it.since_ms)) @if it.returned { span.red { "returned" } } } } }
                }
            }
            div.when { @if let Some(live) = live { "live since " br; (ago(live.since_ms)) } }
        }
    }
}
