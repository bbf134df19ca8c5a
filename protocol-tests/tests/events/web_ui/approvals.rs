//! Tests the path from a push to a production deployment that is approved in the web UI.

use serde_json::json;
use steading_protocol_tests::browser::Browser;

use super::{check_page, sign_in};
use crate::events::Site;
use crate::events::fake_github::FakeGitHub;

const SHIP: &str = "
name: Ship
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {uses: steading/release, with: {name: shop, path: version}}
  staging:
    needs: build
    runs-on: ubuntu-latest
    environment: {name: staging, url: 'https://staging.example.com/'}
    x-steading: {release: shop}
    steps: [{uses: steading/rollout, with: {shift: 'true'}}]
  production:
    needs: staging
    runs-on: ubuntu-latest
    environment: {name: production, url: 'mailto:shop@example.com'}
    x-steading: {release: shop}
    steps: [{uses: steading/rollout, with: {shift: 'true'}}]";

#[test]
fn approver_reviews_and_approves_a_deployment_in_the_web_ui() {
    let Some(mut browser) = Browser::start() else { return };
    let site = Site::start(1);
    let hub = FakeGitHub::start(&site, &[("ship.yml", SHIP), ("version", "0")], "");
    let rules = "[{name: staging}, {name: production, refs: [main], after: {staging: 0s}, approvals: {of: [ada]}}]";
    std::fs::write(site.farm.farm().dir().join("rules.yml"), rules).unwrap();
    site.stead("person add ada --cert admin:root");
    site.stead("person add dev --mail a@example.com");
    site.stead("environment apply rules.yml --project web");
    sign_in(&site, &mut browser);
    browser.call("Emulation.setScriptExecutionDisabled", json!({"value": true}));
    let (page, get) = (format!("{}/projects/web/environments", site.front.url), site.json());
    for (title, version, request) in
        [("Show the cart's total", "1", 2), ("Round prices first", "2", 4)]
    {
        let commit = hub.push("main", title, &[("version", version)]);
        site.until("its request", || {
            get("/projects/web/environments")["environments"][0]["requests"][0]["number"] == request
        });
        let run = &get("/projects/web/environments")["environments"][0]["requests"][0]["run_id"];
        browser.open(&format!("{}/runs/{run}", site.front.url));
        browser.follow("Review deployment");
        assert_eq!(browser.value("location.href"), page);
        browser.wait_for_text(title);
        check_page(&mut browser, "environments", &["web", "Environments", "production", "staging"]);
        browser.follow(&format!("Approve request-{request}"));
        hub.status(&site, &commit, "ship.yml", "success");
    }
    browser.follow("Releases");
    browser.wait_for_text("Live in production, staging");
    check_page(&mut browser, "releases", &["web", "Releases"]);

    // An environment's URL is rendered as a link only if it is a web address.
    let run = get("/")["list"]["runs"][0]["run_id"].take();
    for (name, url, links) in [
        ("staging", "https://staging.example.com/", 1),
        ("production", "mailto:shop@example.com", 0),
    ] {
        let jobs = get(&format!("/runs/{run}"))["timeline"]["run"]["jobs"].take();
        let job = jobs.as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
        browser.open(&format!("{}/runs/{run}/jobs/{}", site.front.url, job["job_id"]));
        browser.wait_for_text(url);
        assert_eq!(
            browser.value(&format!("document.querySelectorAll('a[href=\"{url}\"]').length")),
            links
        );
    }
}
