//! Tests outgoing webhook notifications about failed and recovered runs.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hyper::{Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::load_balancer::{HttpHandler, answer, serve};
use super::{Site, workflow};

struct Receiver {
    url: String,
    status: Mutex<u16>,
    /// The requests received, each with the status code of the response.
    got: Mutex<Vec<(Request<Bytes>, u16)>>,
}

impl HttpHandler for Receiver {
    async fn answer(&self, call: Request<Bytes>) -> Response<Bytes> {
        let status = if call.uri().path() == "/gone" { 410 } else { *self.status.lock() };
        self.got.lock().push((call, status));
        answer(status, "text/plain", "")
    }
}

#[test]
fn notifications_are_signed_and_ordered_despite_receiver_and_leader_failures() {
    let (mut site, it) = (
        Site::start(3),
        serve(|url| Receiver { url, status: Mutex::new(503), got: Mutex::default() }),
    );
    site.stead("project add web");
    let secret = site.stead(&format!("notify add chat {}/hush --project web --ref ma*", it.url));
    site.stead(&format!(r#"notify add pager {}/gone --project web --on failure --body {{"summary":["{{{{end}}}}:{{{{job}}}}{{{{no}}}}"]}}"#, it.url));
    // A run in which no job ran does not count as a recovery.
    let idle = |it: String| if it.contains("idle") { it + "    if: false\n" } else { it };
    let runs = ["true", "false", "idle", "true", "true"]
        .map(|script| site.run(&idle(workflow("push", script)), &[], ""));
    // A successful retry of an older run does not count as a recovery either.
    let old = site.run(&workflow("push", "test $GITHUB_RUN_ATTEMPT = 2"), &[], "");
    let last = site.run(&workflow("push", "false"), &[], "");
    site.stead(&format!("retry {old}"));
    site.stead(&format!("watch {old}"));
    site.until("the farm to say so", || {
        site.stead("notify list --project web")
            .contains("- chat: the webhook responded with status 503")
    });
    site.restart(site.farm.leader());
    *it.status.lock() = 200;
    let json = site.json();
    site.until("all to be told", || {
        let all = json("/projects/web/deliveries");
        all["webhooks"].is_array() && !all.to_string().contains("waits")
    });

    let (got, key) = (
        it.got.lock(),
        hmac::Key::new(
            hmac::HMAC_SHA256,
            &BASE64_STANDARD.decode(&secret.trim()["whsec_".len()..]).unwrap(),
        ),
    );
    let mut told = Vec::new();
    for (call, _) in got.iter().filter(|it| it.0.uri().path() == "/hush") {
        let [id, time, signature] = ["id", "timestamp", "signature"]
            .map(|it| call.headers()[format!("webhook-{it}")].to_str().unwrap());
        let signed = [id.as_bytes(), b".", time.as_bytes(), b".", call.body()].concat();
        hmac::verify(&key, &signed, &BASE64_STANDARD.decode(&signature["v1,".len()..]).unwrap())
            .unwrap();
        let body: Value = serde_json::from_slice(call.body()).unwrap();
        told.push((
            id,
            format!(
                "{} {}",
                body["type"].as_str().unwrap(),
                body["data"]["url"].as_str().unwrap().replace(&site.front.url, "")
            ),
        ));
    }
    told.dedup();
    assert_eq!(
        Vec::from_iter(told.iter().map(|it| it.1.clone())),
        [
            format!("run.failure /runs/{}/failure", runs[1]),
            format!("run.recovery /runs/{}", runs[3]),
            format!("run.failure /runs/{old}/failure"),
            format!("run.failure /runs/{last}/failure")
        ]
    );
    let paged = got.iter().find(|it| it.1 == 410).unwrap().0.body();
    assert_eq!(
        serde_json::from_slice::<Value>(paged).unwrap(),
        json!({"summary": ["failure:it{{no}}"]})
    );
    let all = json("/projects/web/deliveries");
    assert!(
        all["webhooks"][1]["deliveries"][0]["state"] == "given up"
            && !all.to_string().contains("hush"),
        "{all}"
    );

    // A non-admin can send notifications only to the hosts in the `notify_hosts` setting.
    let token = site.farm.token(&["--role", "client", "--name", "ada"]);
    let as_ada = |words: &str| {
        site.farm.farm().stead(&Vec::from_iter(words.split(' ').chain(["--context", "ada.json"])))
    };
    assert!(
        as_ada(&format!("login --token {token} --coordinator {}", site.farm.endpoints()))
            .status
            .success()
    );
    site.stead("grant add ada manage --project web");
    let add = |url: &str| as_ada(&format!("notify add own {url} --project web")).status.success();
    assert_eq!(
        [
            &it.url,
            "http://chat.example/a",
            "https://chat.example@other.example/",
            "https://chat.example/a"
        ]
        .map(add),
        [false, false, false, true]
    );
    site.stead("notify remove chat --project web");
    assert!(!site.stead("notify list --project web").contains("hush"));
}

#[test]
fn passing_partial_run_is_neither_a_recovery_nor_flakiness() {
    let site = Site::start(1);
    let it = serve(|url| Receiver { url, status: Mutex::new(200), got: Mutex::default() });
    site.stead("project add web");
    site.stead(&format!("notify add chat {} --project web", it.url));
    let script = r#"echo "<testsuite><testcase name='t'>$(test $ON = a || echo '<failure/>')</testcase></testsuite>" >junit.xml; test $ON = a"#;
    let job = json!({
        "runs-on": "ubuntu-latest", "strategy": {"fail-fast": false, "matrix": {"on": ["a", "b"]}},
        "steps": [{"run": script, "env": {"ON": "${{ matrix.on }}"}}],
    });
    let text = json!({"on": "push", "jobs": {"it": job}}).to_string();
    let source = site.farm.farm().project("parts", &text, &[]);
    let submit = |more: &[&str]| {
        let words = ["submit", "--wait", "--project", "web", source.to_str().unwrap()];
        site.farm.output(&[&words[..], more].concat()).status.code()
    };
    assert_eq!([submit(&[]), submit(&["--matrix", "on=a"])], [Some(1), Some(0)]);
    let report: Value = serde_json::from_str(&site.stead("tests --project web --json")).unwrap();
    assert_eq!((&report["flaky"], &report["failed"][0]["history"]), (&json!([]), &json!("F")));

    site.farm.farm().project("parts", &text.replace("test $ON = a", "true"), &[]);
    assert_eq!(submit(&[]), Some(0));
    site.until("the recovery to be told", || it.got.lock().len() > 1);
    let told = Vec::from_iter(it.got.lock().iter().map(|(call, _)| {
        let body: Value = serde_json::from_slice(call.body()).unwrap();
        format!("{} {}", body["type"].as_str().unwrap(), body["data"]["run"].as_str().unwrap())
    }));
    assert_eq!(told, ["run.failure run-1", "run.recovery run-3"]);
}

#[test]
fn each_schedule_of_a_workflow_recovers_separately() {
    let site = Site::start(1);
    let it = serve(|url| Receiver { url, status: Mutex::new(200), got: Mutex::default() });
    site.stead("project add web");
    site.stead(&format!("notify add chat {} --project web", it.url));
    let (daily, weekly) = ("0 3 * * *", "0 4 * * 0");
    let on = format!("{{schedule: [cron: '{daily}', cron: '{weekly}']}}");
    let runs = [(weekly, "false"), (daily, "true"), (weekly, "true")].map(|(cron, script)| {
        let payload = json!({"schedule": cron}).to_string();
        std::fs::write(site.farm.farm().dir().join("event.json"), payload).unwrap();
        site.run(&workflow(&on, script), &[], "--event schedule --event-payload event.json")
    });
    site.until("two messages", || it.got.lock().len() == 2);
    let last: Value = serde_json::from_slice(it.got.lock()[1].0.body()).unwrap();
    assert_eq!(last["data"]["url"], format!("{}/runs/{}", site.front.url, runs[2]), "{last}");
}

#[test]
fn chat_markup_in_a_branch_name_stays_text() {
    let site = Site::start(1);
    let it = serve(|url| Receiver { url, status: Mutex::new(200), got: Mutex::default() });
    site.stead("project add web");
    let body = r#"{"text":"{{text}}","ref":"{{ref|raw}}"}"#;
    site.stead(&format!("notify add chat {} --project web --body {body}", it.url));
    let source = site.farm.farm().project("source", &workflow("push", "false"), &[]);
    site.stead(&format!("submit --project web --ref fix<!channel>@everyone {}", source.display()));
    site.until("the notification", || !it.got.lock().is_empty());
    let body: Value = serde_json::from_slice(it.got.lock()[0].0.body()).unwrap();
    assert!(body["text"].as_str().unwrap().contains(" on fix＜!channel＞＠everyone ("), "{body}");
    assert_eq!(body["ref"], "refs/heads/fix<!channel>@everyone");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_recovery_is_sent_however_many_runs_of_other_branches_came_between() {
    let site = Site::start(1);
    let it = serve(|url| Receiver { url, status: Mutex::new(200), got: Mutex::default() });
    site.stead("project add web");
    site.stead(&format!(
        "notify add chat {} --project web --ref main --on recovery,success",
        it.url
    ));
    // This job's `if` cannot be evaluated, so the run fails as soon as it is created.
    let failing = workflow("push", ":") + "    if: fromJSON(github.ref)\n";
    site.run(&failing, &[], "");
    let source = site.farm.farm().project("source", &failing, &[]);
    for _ in 0..200 {
        site.try_stead(&format!("submit --project web --ref topic {}", source.display()));
    }
    site.run(&workflow("push", ":"), &[], "");
    site.until("the notification", || !it.got.lock().is_empty());
    let body: Value = serde_json::from_slice(it.got.lock()[0].0.body()).unwrap();
    assert_eq!(body["type"], "run.recovery", "{body}");
    assert_eq!(body["data"]["run"], "run-202");
}
