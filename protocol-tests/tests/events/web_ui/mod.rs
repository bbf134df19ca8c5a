//! Tests the web UI in a real browser. `STEADING_WRITE=1` writes screenshots to `ops/docs/images`.
//! `STEADING_LOG_MB=100` makes the test log 100 MB long, and requires the failing line to appear
//! within 200 ms of the click. Use that setting only on an idle machine.

mod approvals;
mod json_schema;
mod performance;
mod run_views;
mod server;
mod xss;

use std::path::Path;

use serde_json::json;
use steading_protocol_tests::browser::Browser;
use steading_protocol_tests::test_farm::wait_until_idle;

use super::fake_github::FakeGitHub;
use super::{Site, size, workflow};

const CI: &str = r#"
name: CI
on: [push, pull_request]
jobs:
  lint:
    runs-on: ubuntu-latest
    steps: [{name: Check the style, run: echo fine}]
  test:
    runs-on: ubuntu-latest
    strategy: {fail-fast: false, matrix: {part: [cart, checkout]}}
    steps:
      - uses: actions/checkout@v4
      - {name: Build, run: echo built}
      - name: Test
        run: sh test.sh ${{ matrix.part }}
      - {name: Package, run: echo packed}
"#;

const TESTS: &str = r#"
cases() { for it in $(seq $1 $2); do printf 'test %s::case_%s ... \033[32mok\033[0m\n' $part $it; done; }
part=$1
cases 1 400
if [ $part = checkout ] && [ -e broken ] && [ $GITHUB_RUN_ATTEMPT = 1 ]; then
  echo '::error file=src/total.rs,line=42,title=Wrong total::two items at 9.99 come to 19.98, not 20.00'
  cases 401 700
  printf '## Tests\n| passed | failed |\n| --- | --- |\n| 700 | **1** |\n' >$GITHUB_STEP_SUMMARY
  exit 1
fi
"#;

const DEPLOY: &str = "{workflow_dispatch: {inputs: {region: {description: Target region, type: choice, options: [north, south]}, \
                      reason: {description: Recorded in the log}}}, schedule: [cron: '0 3 29 2 *']}";

/// Signs in as the admin with the link that `stead web` prints.
pub(super) fn sign_in(site: &Site, browser: &mut Browser) {
    browser.open(site.stead("web").trim());
    browser.follow("Sign in as root");
}

#[test]
fn without_scripts_all_views_have_their_headings_and_names_and_all_buttons_work() {
    let Some(mut browser) = Browser::start() else { return };
    let site = Site::start(1);
    let deploy = format!(
        "name: Deploy\n{}    if: always()\n",
        workflow(DEPLOY, &format!("echo to ${{{{ inputs.region }}}}; {}", site.gate("never")))
    );
    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", CI), ("deploy.yml", &deploy), ("test.sh", TESTS)],
        "",
    );
    let _apart = site.farm.start_agent("apart", 2, &["--foreign"]);
    hub.status(&site, &hub.push("main", "Show the cart's total", &[]), "ci.yml", "success");
    let broken = hub.push("rounding", "Round prices before they are added", &[("broken", "")]);
    let link =
        hub.status(&site, &broken, "ci.yml", "failure")["target_url"].as_str().unwrap().to_owned();
    hub.deliver("pull_request", &hub.pull(12, 5, "Fix a typo in the receipt", &[("typo", "")]));
    browser.call("Emulation.setScriptExecutionDisabled", json!({"value": true}));

    browser.open(&link);
    browser.wait_for_text("stead web /runs/5/failure");
    check_page(&mut browser, "", &["Sign in"]);
    browser.open(site.stead("web /runs/5/failure").trim());
    check_page(&mut browser, "sign-in", &["Sign in"]);
    // Sign in with the keyboard only.
    browser.wait_until("document.activeElement.matches('button')");
    browser.leave(|it| it.press("Enter"));
    browser.wait_until(ON_SCREEN);
    check_page(
        &mut browser,
        "failure",
        &["test (checkout)", "Steps", "Test", "Annotations", "Summary", "Tests"],
    );
    browser.follow("401");
    let permalink = browser.value("location.href");
    browser.follow("All jobs in run-5");
    check_page(&mut browser, "run", &["Round prices", "Jobs", "Annotations", "Summaries"]);
    browser.follow("Re-run failed jobs");
    hub.status(&site, &broken, "ci.yml", "success");
    browser.open(permalink.as_str().unwrap());
    assert!(
        browser
            .value("document.querySelector('.marked').innerText")
            .as_str()
            .unwrap()
            .contains("come to 19.98")
    );

    screenshot(&mut browser, "permalink");
    browser.follow("web");
    browser.follow("Triggers");
    check_page(&mut browser, "events", &["web", "Triggers"]);
    browser.follow("Fix a typo");
    check_page(&mut browser, "event", &["Fix a typo", "Runs"]);
    browser.follow("Approve and run");
    site.log_of(&site.event(|it| {
        it["pull"] == 12 && it["approved_by"] == "admin:root" && it["state"] == "done"
    }));

    browser.follow("web");
    browser.follow("Workflows");
    check_page(&mut browser, "workflows", &["web", "Workflows", "CI", "Deploy"]);
    browser.value("document.querySelector('select').focus()");
    ["s", "Tab", "Tab"].iter().for_each(|key| browser.press(key));
    browser.leave(|it| it.press("Enter"));
    let asked = site.event(|it| it["kind"] == "workflow_dispatch" && it["state"] == "done");
    let run = asked["runs"][0].as_str().unwrap();
    site.until("its log", || site.stead(&format!("logs {run}")).contains("to south"));
    browser.follow("web");
    check_page(&mut browser, "runs", &["web", "Runs"]);
    browser.follow("Deploy");
    browser.follow("Cancel run");
    // The `always()` job keeps running. The force-cancel button must stay hidden, so that a double
    // click cannot hit it.
    assert_eq!(browser.value("document.querySelector('#force button').checkVisibility()"), false);
    browser.value("document.querySelector('.top summary').focus()");
    browser.press("Enter");
    browser.follow("Force cancel, including always() jobs");
    hub.status(&site, asked["commit"].as_str().unwrap(), "deploy.yml", "error");
    browser.open(&format!("{}/runs/{}", site.front.url, run.trim_start_matches("run-")));
    assert_eq!(browser.value("document.querySelector('#retry button').checkVisibility()"), false);
    browser.follow("Steading");
    check_page(&mut browser, "", &["Projects", "Runs"]);
    browser.open(&format!("{}/runs/99", site.front.url));
    check_page(&mut browser, "", &["Not found"]);
    browser.follow("Sign out");
    browser.wait_for_text("stead web");
}

/// JavaScript that lists the navigation and paint timings, in milliseconds since the click.
const PARTS: &str = "(it => ['fetchStart', 'responseStart', 'responseEnd', 'domInteractive'].map(name => name + ' ' + Math.round(it[name]))
    .concat(performance.getEntriesByType('paint').map(it => it.name + ' ' + Math.round(it.startTime))).join(', '))(performance.getEntriesByType('navigation')[0])";

/// JavaScript that returns the time of the first contentful paint. The test browser renders without
/// a GPU.
const PAINTED_MS: &str = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime";

/// JavaScript that tests whether the failing log line is inside the viewport.
const ON_SCREEN: &str = "(it => it && it.top >= 0 && it.bottom <= innerHeight)(document.querySelector('.failing')?.getBoundingClientRect())";

/// Checks the current page's accessibility tree and headings, and its layout on a wide and a narrow
/// screen. Also takes screenshots unless `name` is empty.
pub(super) fn check_page(browser: &mut Browser, name: &str, headings: &[&str]) {
    const NAMED: [&str; 9] = [
        "link",
        "button",
        "searchbox",
        "textbox",
        "combobox",
        "image",
        "heading",
        "navigation",
        "RootWebArea",
    ];
    let (roles, view) = (browser.roles(), browser.value("location.href"));
    let nameless: Vec<_> = roles
        .iter()
        .filter(|(role, name)| NAMED.contains(&role.as_str()) && name.is_empty())
        .collect();
    assert!(nameless.is_empty() && roles.iter().any(|it| it.0 == "main"), "{view}: {nameless:?}");
    let has: Vec<&str> =
        roles.iter().filter(|it| it.0 == "heading").map(|it| it.1.as_str()).collect();
    let are_there = headings.iter().all(|want| has.iter().any(|it| it.contains(want)));
    assert!(
        are_there
            && has.len() == headings.len()
            && browser.value("document.querySelectorAll('h1').length") == 1,
        "{view}: {has:?}"
    );
    for (width, scheme, end) in [(360, "dark", "-narrow"), (1_200, "light", "")] {
        browser.screen(width, scheme);
        assert_eq!(
            browser.value("document.documentElement.scrollWidth"),
            width,
            "{view} is wider than the screen"
        );
        let ground = browser
            .value("parseInt(getComputedStyle(document.body).backgroundColor.slice(4)) < 128");
        assert_eq!(ground, scheme == "dark", "{view}");
        if !name.is_empty() && (end.is_empty() || ["failure", "runs"].contains(&name)) {
            browser.value("document.querySelector('#failure.number')?.scrollIntoView()");
            screenshot(browser, &format!("{name}{end}"));
        }
    }
}

fn screenshot(browser: &mut Browser, name: &str) {
    if std::env::var_os("STEADING_WRITE").is_some() {
        browser.screenshot(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../ops/docs/images/{name}.png")),
        );
    }
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn one_click_on_a_failed_status_shows_the_failing_line_in_the_middle_of_a_long_log() {
    let Some(mut browser) = Browser::start() else { return };
    let (mut site, megabytes) = (Site::start(3), size("STEADING_LOG_MB", 2));
    let half = format!(
        "yes 'test of one of the many things that there are ... ok' | head -c {}",
        megabytes * 500_000
    );
    let script = format!("{half}; echo; echo 'main.c:7:3: error: this is the one'; {half}; false");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &workflow("push", &script))], "");
    let follower = (site.farm.leader() + 1) % 3;
    site.front.replicas.lock().retain(|number, _| *number == follower);
    sign_in(&site, &mut browser);
    let commit = hub.push("main", "A long story", &[]);
    let link = hub.status(&site, &commit, "ci.yml", "failure")["target_url"].clone();
    // Record the time from the start of navigation to the first frame that shows the failing line.
    let source = format!(
        "(function look() {{ requestAnimationFrame(() => {ON_SCREEN} ? setTimeout(() => window.seenMs = performance.now()) : look()) }})()"
    );
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": source}));
    let mut painted = Vec::new();
    let times = [(); 5].map(|()| {
        browser.open(&format!("{}/commit/{commit}", hub.url.replace("127.0.0.1", "localhost")));
        (megabytes >= 100).then(wait_until_idle);
        browser.click("Details", 0);
        // Wait until the machine is idle, because polling the browser 100 times per second would
        // delay rendering.
        (megabytes >= 100).then(wait_until_idle);
        browser.wait_until("window.seenMs");
        browser.wait_until(PAINTED_MS);
        println!("{}", browser.value(PARTS));
        painted.extend(browser.value(PAINTED_MS).as_f64());
        browser.value("window.seenMs").as_f64().unwrap().round()
    });
    println!("{megabytes} MB, by a follower: on the screen {times:?} ms after each click");
    assert!(
        browser
            .value("document.querySelector('.failing').innerText")
            .as_str()
            .unwrap()
            .ends_with("this is the one")
    );
    assert!(
        browser.value("performance.getEntriesByType('navigation')[0].decodedBodySize").as_u64()
            < Some(100_000)
    );
    painted.sort_by(f64::total_cmp);
    assert!(megabytes < 100 || times.iter().all(|ms| *ms <= 200.0) && painted[2] <= 200.0);
    // The failing line stays in view while the surrounding lines load.
    browser.wait_until("document.querySelectorAll('.log samp').length == 240");
    assert_eq!(browser.value(ON_SCREEN), true);

    let line =
        browser.value("Number(document.querySelector('#failure').innerText)").as_u64().unwrap();
    browser.click(&(line + 2).to_string(), 0);
    browser.wait_until("document.querySelectorAll('.marked').length == 1");
    browser.click(&(line - 1).to_string(), 8);
    browser.wait_until("document.querySelectorAll('.marked').length == 4");
    let range = browser.value("location.href");
    browser.open(range.as_str().unwrap());
    assert_eq!(browser.value("document.querySelectorAll('.marked').length"), 4);
    browser.follow("End");
    browser.wait_for_text("Process completed with exit code 1");
    browser.leave(|it| it.press("f"));
    browser.wait_until(ON_SCREEN);

    // A page opened while there is no leader reaches the failing line by itself once a leader is
    // elected.
    let [one, other] = [1, 2].map(|it| (follower + it) % 3);
    site.farm.kill_9(one);
    site.farm.kill_9(other);
    browser.open(link.as_str().unwrap());
    browser.wait_for_text("Service unavailable");
    site.farm.start_coordinator(one);
    browser.wait_until(ON_SCREEN);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn the_leader_dies_with_the_page_open_and_only_its_name_changes() {
    let Some((mut browser, mut agents)) = Browser::start().zip(Browser::start()) else { return };
    let mut site = Site::start(3);
    let script = format!("echo before; {}; echo after; {}", site.gate("one"), site.gate("two"));
    let ci = workflow("push", &script) + "        name: Test\n    name: test\n";
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "");
    // Order the replicas so that the leader serves the page until the leader is killed.
    let leader = site.farm.leader();
    let all = std::mem::take(&mut *site.front.replicas.lock());
    site.front
        .replicas
        .lock()
        .extend(all.into_iter().map(|(number, url)| ((number + 3 - leader) % 3, url)));
    sign_in(&site, &mut browser);
    // Only the Agents page names the leader, so that page stays open in a second browser.
    sign_in(&site, &mut agents);
    agents.follow("Agents");
    hub.push("main", "Add a discount code", &[]);
    browser.follow("Add a discount code");
    browser.wait_until("document.querySelector('.to-log')");
    let job = browser.value("document.querySelector('.to-log').href");
    browser.open(job.as_str().unwrap());
    browser
        .wait_until("[...document.querySelectorAll('samp')].some(it => it.innerText == 'before')");
    // Record every distinct state of the page, ignoring elapsed times.
    browser.value(
        "window.shown = new Set(); const note = () => { const all = document.body.cloneNode(true);
           all.querySelectorAll('.took').forEach(it => it.remove()); shown.add(all.innerHTML) };
         note(); new MutationObserver(note).observe(document.body, {subtree: true, childList: true, attributes: true})",
    );
    let names_a_leader = r"/^Leader: coordinator \d+$/.test(leader.innerText)";
    agents.wait_until(names_a_leader);
    // A reload would clear `window.first`, so the check below also detects a reload.
    let name = agents.value("window.first = leader.innerText");
    site.farm.kill_9(site.farm.leader());
    agents.wait_until(&format!("{names_a_leader} && window.first && leader.innerText != first"));
    let took = browser.value("document.querySelector('.took').innerText");
    browser.wait_until(&format!("document.querySelector('.took').innerText != {took}"));
    assert_eq!(browser.value("shown.size"), 1, "{:#}", browser.value("[...shown]"));
    println!("{name} became {}", agents.value("leader.innerText"));

    site.open("one");
    browser
        .wait_until("[...document.querySelectorAll('samp')].some(it => it.innerText == 'after')");
    site.open("two");
    browser.wait_until("document.querySelector('h1 [aria-label=passed]') && window.shown");
}

#[test]
fn a_log_that_is_followed_goes_to_its_failure_and_an_annotation_leads_to_its_line() {
    let Some(mut browser) = Browser::start() else { return };
    let site = Site::start(1);
    let script = format!(
        "seq 500\necho '::warning title=Odd::a & b'; seq 500; echo '::error::why'; seq 900; {}; false",
        site.gate("one")
    );
    let hub = FakeGitHub::start(&site, &[("ci.yml", &workflow("push", &script))], "");
    sign_in(&site, &mut browser);
    hub.push("main", "Fails late", &[]);
    browser.follow("Fails late");
    browser.wait_until("document.querySelector('.to-log')");
    let job = browser.value("document.querySelector('.to-log').href");
    browser.open(job.as_str().unwrap());
    browser.wait_until("document.querySelector('.follows #L1902')");
    browser.value("document.documentElement.scrollTop = 1e6");
    site.open("one");
    browser.wait_until(ON_SCREEN);
    browser.wait_for_text("Odd");
    browser.follow("Odd");
    browser
        .wait_until("document.querySelector('.marked:target samp').innerText == 'Warning: a & b'");
}
