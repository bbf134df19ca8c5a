//! Tests that the CLI and the web UI print the same JSON for the same object.

use bytes::Bytes;
use hyper::{Request, Response};
use serde_json::Value;

use crate::bridges::objects;
use crate::events::fake_github::FakeGitHub;
use crate::events::load_balancer::{HttpHandler, answer, serve};
use crate::events::{Site, workflow};

const SCRIPT: &str = "echo '<testsuite><testcase name=\"t\"><failure/></testcase></testsuite>' \
    >junit.xml; echo needle; false";

const UPLOAD: &str = "      - {if: always(), uses: actions/upload-artifact@v4, with: {name: all, path: junit.xml}}\n";

/// The fields that `stead explain` adds to a job.
const EXPLANATION_FIELDS: &[&str] = &[
    "run",
    "state",
    "hopeless",
    "attempts",
    "executed_again",
    "stale_results",
    "stale_attempt",
    "stale_ms",
    "cancel_reason",
];

/// For each command, the fields whose values differ between the CLI and the web UI. For example,
/// `trust` is `own` in the CLI and `TRUST_OWN` in the web UI.
const DIFFERENT_FIELDS: &[(&str, &[&str])] = &[
    ("runs", &["event", "trust", "part"]),
    ("explain", &["agent", "started_ms", "message", "finished_ms"]),
    ("agents", &["state"]),
    ("project", &["right", "limits"]),
    ("events", &["state"]),
];

/// Accepts every notification.
struct Receiver {
    url: String,
}

impl HttpHandler for Receiver {
    async fn answer(&self, _: Request<Bytes>) -> Response<Bytes> {
        answer(200, "text/plain", "")
    }
}

#[test]
fn cli_and_web_ui_print_the_same_objects() {
    let (site, receiver) = (Site::start(1), serve(|url| Receiver { url }));
    let hub = FakeGitHub::start(&site, &[("ci.yml", &(workflow("push", SCRIPT) + UPLOAD))], "");
    site.stead(&format!("notify add chat {} --project web", receiver.url));
    hub.status(&site, &hub.push("main", "A title", &[]), "ci.yml", "failure");
    let web = site.json();
    site.until("the notification", || {
        web("/projects/web/deliveries")["webhooks"][0]["deliveries"][0]["state"] == "delivered"
    });
    assert_eq!(web("/projects/web/tests")["tests"]["failed"][0]["since"], "run-3");

    for (command, path, pointer, cli_only) in [
        ("runs", "/", "/list/runs", &[][..]),
        ("explain run-3", "/runs/3", "/timeline/run/jobs", EXPLANATION_FIELDS),
        ("artifacts list run-3", "/runs/3", "/artifacts", &["run"]),
        ("agents", "/farm", "/fleet/agents", &[]),
        ("project list", "/", "/projects", &[]),
        ("events --project web", "/projects/web/events", "/events", &[]),
        ("tests --project web", "/projects/web/tests", "/tests", &[]),
        ("search needle --project web", "/projects/web/search?q=needle", "/found/hits", &[]),
        ("notify list --project web", "/projects/web/deliveries", "/webhooks", &[]),
    ] {
        let mut printed =
            objects(&site.farm, &Vec::from_iter(command.split(' ').chain(["--json"])));
        assert!(!printed.is_empty(), "`stead {command}` printed nothing");
        for object in &mut printed {
            remove_next(object);
            for field in cli_only {
                assert!(object.as_object_mut().unwrap().remove(*field).is_some(), "`{field}`");
            }
        }
        let mut served = match web(path).pointer_mut(pointer).map(Value::take) {
            Some(Value::Array(list)) => list,
            single => Vec::from_iter(single),
        };
        let different = DIFFERENT_FIELDS.iter().filter(|(name, _)| command.starts_with(name));
        for field in different.flat_map(|(_, fields)| *fields) {
            for object in printed.iter_mut().chain(&mut served) {
                assert!(object.as_object_mut().unwrap().remove(*field).is_some(), "`{field}`");
            }
        }
        assert_eq!(printed, served, "`stead {command}` and {path}");
    }
}

/// Removes the suggested commands at every depth. They depend on the options of the CLI.
fn remove_next(json: &mut Value) {
    match json {
        Value::Object(object) => {
            object.remove("next");
            object.values_mut().for_each(remove_next);
        }
        Value::Array(list) => list.iter_mut().for_each(remove_next),
        _ => (),
    }
}
