//! Tests that untrusted text cannot inject scripts or HTML into the web UI (XSS), with or without
//! the Content-Security-Policy.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use steading_protocol_tests::browser::Browser;
use steading_protocol_tests::test_farm::poll_until;

use super::sign_in;
use crate::events::Site;
use crate::events::fake_github::FakeGitHub;
use crate::events::load_balancer::LoadBalancer;

/// HTML snippets that each request the URL `M` if a browser interprets them as markup.
const XSS_SNIPPETS: [&str; 10] = [
    "<script>fetch('M')</script>",
    "<script src=M></script>",
    "<img src=M>",
    "<img src=none onerror=fetch('M')>",
    "<svg onload=fetch('M')></svg>",
    "<iframe src=M></iframe>",
    "<link rel=stylesheet href=M>",
    "<style>@import 'M';</style>",
    "<details open ontoggle=fetch('M')></details>",
    "<object data=M></object>",
];

/// HTML contexts in which text can appear, each with the sequence that breaks out of that context.
const HTML_CONTEXTS: [(&str, &str); 5] = [
    ("<p>{}</p>", ""),
    ("<p title=\"{}\"></p>", "\">"),
    ("<p title='{}'></p>", "'>"),
    ("<title>{}</title>", "</title>"),
    ("<!--{}-->", "-->"),
];

/// JavaScript that lists the page's elements that could run code or load a resource, except for the
/// web UI's own style element and two static files.
const ACTIVE: &str = "[...document.querySelectorAll('*')].filter(it => !it.matches('head > [src^=\"/files/\"], head > [href^=\"/files/\"], head > style:only-of-type')
    && (it.matches('script, img, svg:not(.ours), iframe, link, style, object, [style]') || [...it.attributes].some(it => it.name.startsWith('on'))
    || it.href && !new URL(it.getAttribute('href'), location).href.startsWith('http://127.0.0.1'))).map(it => it.outerHTML)";

#[test]
fn fifty_xss_payloads_are_inert_on_every_page() {
    let Some(mut browser) = Browser::start() else { return };
    let site = Site::start(1);
    let all = HTML_CONTEXTS
        .iter()
        .flat_map(|place| XSS_SNIPPETS.iter().map(move |text| (place, text)))
        .enumerate();
    let all = all.map(|(at, ((place, end), text))| {
        (*place, format!("{end}{}", text.replace('M', &format!("/mark/{at}"))))
    });
    let (places, texts): (Vec<&str>, Vec<String>) = all.unzip();

    // Control: unescaped, every snippet fires. A separate server keeps these requests from counting
    // in the checks below.
    let bare = LoadBalancer::start();
    *bare.bare.lock() =
        places.iter().zip(&texts).map(|(place, text)| place.replace("{}", text)).collect();
    browser.open(&format!("{}/bare", bare.url));
    let all_mark = poll_until(|| bare.marks.lock().len() == 50);
    assert!(all_mark, "where nothing is escaped only these leave a mark: {:?}", bare.marks.lock());
    browser.open("about:blank");

    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", &workflow(&texts).to_string()), ("texts", &(texts.join("\n") + "\n"))],
        "",
    );
    let commit = hub.push(&texts[32].replace(' ', ""), &texts[30], &[]);
    hub.status(&site, &commit, "ci.yml", "failure");
    let mut pull = hub.pull(1, 5, "A stranger's", &[]);
    for (number, text) in (1..).zip(&texts) {
        (pull["number"], pull["pull_request"]["title"], pull["sender"]["login"]) =
            (json!(number), json!(text), json!(text));
        hub.deliver("pull_request", &pull);
    }
    sign_in(&site, &mut browser);
    // Each path is paired with the minimum number of snippets that its page must display.
    let mut views = Vec::from(
        [
            ("/", 1),
            ("/runs/3", 50),
            ("/runs/3?lens=waterfall", 50),
            ("/runs/3?lens=graph", 1),
            ("/projects/web/tests?run=3", 50),
            ("/projects/web/search?q=mark", 5),
            ("/runs/3/artifact?name=all", 0),
            ("/runs/3/failure", 50),
            ("/runs/3/jobs/3/steps/2?raw", 50),
            ("/projects/web/workflows", 50),
        ]
        .map(|(path, count)| (path.to_owned(), count)),
    );
    views.extend([
        ("/projects/web/events".to_owned(), 40),
        ("/projects/web/events?before=13".to_owned(), 10),
    ]);
    views.extend((33..43).map(|number| (format!("/projects/web/events/{number}"), 1)));
    views.push((format!("/runs/3/jobs/3?attempt={}", texts[12]), 1));
    for strips in [false, true] {
        site.front.strips_policy.store(strips, Ordering::SeqCst);
        for (path, count) in &views {
            browser.open(&format!("{}{path}", site.front.url));
            browser.wait_until("!document.querySelector('.short')");
            let shown = browser.value("document.body.textContent");
            let shown = texts.iter().filter(|text| shown.as_str().unwrap().contains(*text)).count();
            assert!(shown >= *count, "{path} shows {shown}");
            let active = browser.value(ACTIVE);
            // The browser adds its own markup when it displays plain text.
            assert!(
                active == json!([])
                    || path.ends_with("raw")
                        && browser.value("document.contentType") == "text/plain",
                "{path}: {active}"
            );
            assert_eq!(site.front.marks.lock().len(), 0, "{path}");
        }
    }
    // Test the policy alone: markup that does get injected into the page must not run.
    site.front.strips_policy.store(false, Ordering::SeqCst);
    browser.open(&site.front.url);
    browser.value("addEventListener('securitypolicyviolation', () => window.refused = true); main.innerHTML = '<img src=none onerror=window.ran=true>'");
    browser.wait_until("window.refused && !window.ran");
}

/// Returns a workflow that uses `texts` as job and step names, and in inputs, a log, annotations
/// and a summary.
fn workflow(texts: &[String]) -> Value {
    let script = "cat texts; while read -r it; do echo \"::group::$it\"; printf '\\033[31m%s\\033[0m\\n' \"$it\"; \
                  echo \"::warning title=$it,file=$it::$it\"; printf '%s\\n\\nin %s\\n\\n[a](<%s>)\\n\\n```%s\\n```\\n' \"$it\" \"$it\" \"$it\" \"$it\" >>$GITHUB_STEP_SUMMARY; \
                  done <texts; echo '![a](/mark/picture) [b](javascript:void) <a href=javascript:void>c</a>' >>$GITHUB_STEP_SUMMARY; false";
    let report = "{ echo '<testsuite>'; sed 's/&/\\&amp;/g; s/</\\&lt;/g; s/\"/\\&quot;/g; s|.*|<testcase name=\"&\"><failure>&</failure></testcase>|' texts; } >junit.xml; \
                  mkdir all; touch \"all/' onfocus=fetch(1) autofocus\"";
    let mut steps = vec![
        json!({"uses": "actions/checkout@v4"}),
        json!({"name": texts[30], "run": format!("{report}; {script}")}),
    ];
    steps.push(json!({"if": "always()", "uses": "actions/upload-artifact@v4", "with": {"name": "all", "path": "all"}}));
    steps.extend(texts.iter().map(|text| json!({"name": text, "run": ":"})));
    let mut jobs = json!({"it": {"name": texts[31], "runs-on": "ubuntu-latest", "steps": steps}});
    for (at, text) in texts.iter().enumerate() {
        jobs[format!("job{at}")] =
            json!({"name": text, "if": false, "runs-on": "ubuntu-latest", "steps": [{"run": ":"}]});
    }
    let inputs = json!({"one": {"type": "choice", "options": texts, "description": texts[2]}, "two": {"default": texts[12]}});
    json!({"name": texts[33], "on": {"push": {}, "workflow_dispatch": {"inputs": inputs}}, "jobs": jobs})
}
