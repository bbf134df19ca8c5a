//! Tests the web UI views that show why a run was slow, where it failed and which steps were
//! reused. `STEADING_WRITE=1` writes the screenshots.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use steading_protocol_tests::browser::Browser;

use super::{check_page, sign_in};
use crate::events::fake_github::FakeGitHub;
use crate::events::load_balancer::fetch;
use crate::events::{Site, workflow};

const CI: &str = r#"
name: CI
on: push
jobs:
  lint:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: github/codeql-action/upload-sarif@v3
        with: {sarif_file: lint.sarif}
  build:
    runs-on: ubuntu-latest
    strategy: {matrix: {for: [web, api]}}
    steps:
      - uses: actions/checkout@v4
      - name: Compile
        run: sleep NAP || true; cp src/total.py out.py
        x-steading: {cache: {inputs: [src], outputs: [out.py]}}
      - uses: actions/upload-artifact@v4
        with: {name: '${{ matrix.for }}', path: out.py}
  test:
    needs: build
    runs-on: large
    strategy: {fail-fast: false, matrix: {part: [cart, checkout]}}
    steps:
      - uses: actions/checkout@v4
      - name: Test
        run: sh test.sh ${{ matrix.part }}
  release:
    needs: [test, lint]
    runs-on: ubuntu-latest
    steps: [{name: Publish, run: echo published}]
"#;

const TEST: &str = r#"
[ $1 = checkout ] && [ -e broken ] && failure='<failure message="19.98 != 20.00">tests/test_total.py:8: AssertionError</failure>'
echo "<testsuite><testcase classname='tests.$1' name='test_total' time='1.5'>$failure</testcase><testcase classname='tests.$1' name='test_empty' time='.2'/></testsuite>" >junit.xml
echo "connection to db-$1 was reset, trying again"
[ -z "$failure" ]
"#;

const TOTAL: &str = "import math\n\ndef total(prices):\n    return sum(round(p) for p in prices)\n";

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn tree_waterfall_and_graph_show_waits_and_cache_reuse() {
    let Some(mut browser) = Browser::start().filter(|_| crate::cache::farm_wide::can_cache_steps())
    else {
        return;
    };
    let (site, nap) = (Site::start(1), format!("900.{}", std::process::id()));
    let place = json!([{"physicalLocation": {"artifactLocation": {"uri": "total%2Epy", "uriBaseId": "SRC"}, "region": {"startLine": 1}}}]);
    let results = json!([
        {"ruleId": "F401", "message": {"text": "`math` is imported and not used"}, "locations": place},
        {"ruleId": "F401", "message": {"text": "hushed"}, "suppressions": [{"kind": "inSource"}]},
    ]);
    let sarif =
        json!({"runs": [{"tool": {"driver": {"name": "ruff"}}, "results": results, "originalUriBaseIds": {"SRC": {"uri": "src/"}}}]}).to_string();
    let hub = FakeGitHub::start(
        &site,
        &[
            ("ci.yml", &CI.replace("NAP", &nap)),
            ("test.sh", TEST),
            ("src/total.py", TOTAL),
            ("lint.sarif", &sarif),
        ],
        "",
    );
    let json = site.json();
    let wake = || {
        site.until("one to execute, and one to wait", || {
            json("/farm")["queue"].to_string().contains("an identical step in another job")
                && end(&nap)
        })
    };
    sign_in(&site, &mut browser);

    let first = hub.push("main", "Round prices", &[("broken", "")]);
    site.until("a hit to be worth something", || {
        json("/runs/3")["timeline"]["slot_ms"].as_u64() > Some(6_000)
    });
    wake();
    site.until("the leader to have seen why", || {
        json("/runs/3")["timeline"]["queued_ms"].as_u64() > Some(5_000)
            && json("/farm")["queue"]["total"] == 2
    });
    browser.follow("Agents");
    browser.wait_for_text("no agent has label large");
    check_page(&mut browser, "farm", &["Agents", "Queue", "Registered agents"]);
    let _large = site.farm.start_agent("big", 2, &["--labels", "large"]);
    hub.status(&site, &first, "ci.yml", "failure");
    let all = json("/runs/3")["timeline"].take();
    let jobs = Vec::from_iter(
        all["run"]["jobs"].as_array().unwrap().iter().zip(all["jobs"].as_array().unwrap()),
    );
    let of = |key: &str| Vec::from_iter(jobs.iter().filter(|it| it.0["key"] == key).map(|it| it.1));
    let mut kinds =
        Vec::from_iter(of("build").iter().map(|it| it["cached"][0]["kind"].as_str().unwrap()));
    kinds.sort_unstable();
    assert_eq!(kinds, ["KIND_RAN", "KIND_SHARED"]);
    assert!(
        of("test")[0]["spans"][0]["text"].as_str().unwrap().contains("`large`"),
        "{}",
        of("test")[0]
    );
    let critical = Vec::from_iter(
        jobs.iter().filter(|it| it.1["critical"] == true).map(|it| it.0["key"].as_str().unwrap()),
    );
    assert_eq!(critical, ["build", "test", "release"]);
    for (job, time) in &jobs {
        let ends = time["spans"].as_array().unwrap().iter().fold(&job["queued_ms"], |at, span| {
            if span["from_ms"] == *at { &span["until_ms"] } else { &Value::Null }
        });
        assert_eq!(*ends, job["finished_ms"], "{time}");
    }

    browser.open(&format!("{}/runs/3", site.front.url));
    let headings = ["Round prices", "Jobs", "Tests", "Annotations", "Artifacts"];
    check_page(&mut browser, "tree", &headings);
    assert_eq!(browser.value("document.querySelector('.meant samp').innerText"), "import math");
    assert!(browser.text().contains("19.98 != 20.00") && !browser.text().contains("hushed"));
    browser.value("document.querySelector('#annotations').scrollIntoView()");
    check_page(&mut browser, "annotations", &headings);
    browser.click("Waterfall", 0);
    browser.wait_until(
        "document.querySelector('rect.shared') && document.querySelector('.falls line')",
    );
    let shared =
        jobs.iter().find(|it| it.1["cached"][0]["kind"] == "KIND_SHARED").unwrap().0["name"]
            .as_str()
            .unwrap();
    browser.click(shared, 0);
    browser.wait_for_text("Reused from another job in run-3");
    browser.value("scrollTo(0, 0)");
    check_page(&mut browser, "waterfall", &headings);
    browser.click("Graph", 0);
    browser.wait_until(
        "document.querySelector('.graph [aria-current]')?.textContent.includes('2 × build')",
    );
    browser.click("2 × test", 0);
    browser.wait_until("document.querySelector('aside').innerText.includes('test (checkout)') && document.querySelectorAll('.graph a').length == 3");
    browser.value("scrollTo(0, 0)");
    check_page(&mut browser, "graph", &headings);
    browser.value("document.querySelector('[name=q]').value = 'TEST'");
    browser.follow("Filter");
    browser.click("Waterfall", 0);
    browser.wait_until("document.querySelectorAll('.falls svg').length == 2 && document.querySelector('.falls .selected').innerText.includes('checkout')");

    let second = hub.push("main", "Add before rounding", &[("README", "")]);
    hub.status(&site, &second, "ci.yml", "failure");
    let again = json("/runs/5?lens=waterfall")["timeline"].take();
    assert!(
        again["jobs"][1]["cached"][0]["run_id"] == 3
            && again["jobs"][1]["cached"][0]["took_ms"].as_u64() > Some(0),
        "{again}"
    );
    let third = hub.push("main", "Use the sum", &[("src/total.py", "def total(prices): ...\n")]);
    wake();
    hub.status(&site, &third, "ci.yml", "failure");
    assert!(json("/runs/7").to_string().contains("cache miss: `src/total.py` changed"));
    browser.open(&format!(
        "{}/runs/5?lens=waterfall&job={}",
        site.front.url, again["jobs"][1]["job_id"]
    ));
    browser.wait_for_text("Cache hit from run-3");
    check_page(&mut browser, "hit", &["Add before", "Jobs", "Tests", "Annotations", "Artifacts"]);
    browser.follow("web");
    browser.follow("Cache");
    browser.wait_for_text("3 hits");
    check_page(&mut browser, "cache", &["web", "Cache"]);
    browser.follow("Tests");
    browser.wait_for_text("Failing since run-3");
    check_page(&mut browser, "tests", &["web", "Tests", "Failed", "Flaky", "Slowest"]);
    browser.follow("Search");
    // The browser applies `autofocus` on its next paint, which may come after the page has loaded.
    browser.wait_until("document.activeElement.name == 'q'");
    browser.value("document.querySelector('[name=q]').value = 'connection reset'");
    browser.leave(|it| it.press("Enter"));
    check_page(&mut browser, "search", &["web", "Search"]);
    browser.value("document.querySelector('.hits .number').innerText = 'there'");
    browser.follow("there");
    browser.wait_until("document.querySelector('.marked').innerText.includes('was reset')");
}

/// Terminates the `sleep` process whose argument is `nap`. Returns whether such a process existed.
fn end(nap: &str) -> bool {
    let is_it = |pid: &i32| {
        std::fs::read(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|it| it == format!("sleep\0{nap}\0").as_bytes())
    };
    let mut pids = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
    pids.find(is_it).is_some_and(|pid| kill(Pid::from_raw(pid), Signal::SIGTERM).is_ok())
}

#[test]
fn every_page_has_json_and_artifacts_are_served_as_downloads() {
    let site = Site::start(1);
    let script = "mkdir -p out/deep; yes '<p>' 2>&- | head -c 2500000 >out/deep/a.html; echo '::error file=ci,line=1::wrong'; false";
    let upload =
        "      - {if: always(), uses: actions/upload-artifact@v4, with: {name: all, path: out}}\n";
    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", &(workflow("push", script) + upload)), ("ci", "the line\n")],
        "",
    );
    hub.status(&site, &hub.push("main", "Its title", &[]), "ci.yml", "failure");
    let json = site.json();
    for (path, pointer, want) in [
        ("/", "/list/runs/0/title", json!("Its title")),
        ("/", "/projects/0/name", json!("web")),
        ("/farm", "/fleet/agents/0/slots", json!(3)),
        ("/projects/web", "/list/runs/0/conclusion", json!("CONCLUSION_FAILURE")),
        ("/projects/web/events", "/events/0/kind", json!("push")),
        ("/projects/web/events/2", "/runs/0/run_id", json!(3)),
        ("/projects/web/workflows", "/workflows/0/listens/0", json!("push")),
        ("/projects/web/tests", "/tests/runs", json!(0)),
        ("/projects/web/search?q=wrong", "/found/hits/0/line", json!(1)),
        ("/projects/web/cache", "/cached/runs", json!(1)),
        ("/projects/web/deliveries", "/webhooks", json!([])),
        ("/runs/3", "/annotations/annotations/0/source/0", json!("the line")),
        ("/runs/3", "/next/0", json!("stead logs run-3 job-3")),
        ("/runs/3/jobs/3", "/log/lines/0", json!("##[error]wrong")),
        ("/runs/3/jobs/3", "/result/steps/1/exit_code", json!(1)),
        ("/runs/3/artifact?name=all&path=deep", "/folder/entries/0/bytes", json!(2_500_000)),
        (
            "/runs/3/artifact?name=all&path=../ci",
            "/error",
            json!("artifact or file not found in `run-3`; it may have been deleted by retention"),
        ),
    ] {
        assert_eq!(json(path).pointer(pointer), Some(&want), "{path}: {}", json(path));
    }
    let (url, token) = (&site.front.url, format!("Bearer {}", site.stead("web --token").trim()));
    let file = fetch(
        url,
        "GET /runs/3/artifact?name=all&path=deep/a.html",
        &[("authorization", &token)],
        "",
    );
    assert!(
        file.headers()["content-disposition"] == "attachment; filename=\"a.html\""
            && *file.body() == "<p>\n".repeat(625_000)
    );
    assert_eq!(fetch(url, "GET /runs/3?json", &[], "").status(), 401);

    let next = ["watch", "retry"].map(|verb| format!("stead {verb} --context admin.json run-3"));
    assert_eq!(site.runs()[0]["next"], json!(next));
    for (words, job) in [(&["run-3", "it"][..], "/jobs/3"), (&["it"], "/jobs/3"), (&[], "")] {
        let mut web = site.farm.command(&[&["logs", "--web"], words].concat());
        let link = String::from_utf8(web.env("BROWSER", "true").output().unwrap().stdout).unwrap();
        assert!(link.ends_with(&format!("?to=/runs/3{job}\n")), "{words:?}: {link}");
    }
}
