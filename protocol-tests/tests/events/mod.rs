//! The farm as a CI server: of a real Gitea (`gitea`), and of a stand-in for GitHub (`hub`) with that one's real
//! payloads (`payloads`); with leaders that die (`deaths`); and its page, in a real browser.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod deaths;
mod door;
mod environments;
pub(crate) mod front;
mod gitea;
mod github;
mod hub;
mod large;
mod lenses;
mod notify;
mod page;
mod paths;
mod payloads;
mod polls;
mod strangers;
mod suites;

use std::sync::Arc;

use serde_json::Value;
use steading_protocol_tests::cluster::Cluster;
use steading_protocol_tests::farm::{Farm, holds_in_time};

use crate::STEAD;
use crate::bridges::{objects, ok};
use front::Front;

/// A workflow with one job of one step.
fn workflow(on: &str, script: &str) -> String {
    format!(
        "on: {on}\njobs:\n  it:\n    runs-on: ubuntu-latest\n    steps:\n      - uses: actions/checkout@v4\n      - run: {}\n",
        Value::from(script)
    )
}

/// What a variable says, for who wants a story at its full size.
fn size(variable: &str, usual: u64) -> u64 {
    std::env::var(variable).map_or(usual, |text| text.parse().unwrap())
}

/// A farm with its page behind one address, and an agent.
struct Site {
    farm: Cluster,
    front: Arc<Front>,
}

impl Site {
    fn start(coordinators: usize) -> Self {
        Self::in_doubt_for(coordinators, 0)
    }

    /// `ms`: as the setting `status_in_doubt_ms`.
    fn in_doubt_for(coordinators: usize, ms: u64) -> Self {
        // A release build, for who measures.
        let program = std::env::var("STEADING_PROGRAM").unwrap_or_else(|_| STEAD.to_owned());
        let (farm, front) = (Farm::new(&program), Front::start());
        std::fs::write(
            farm.dir().join("config.json"),
            format!(r#"{{"data_dir": "x", "status_in_doubt_ms": {ms}, "notify_hosts": ["chat.example"]}}"#),
        )
        .unwrap();
        let arguments =
            ["--config", "config.json", "--http", "127.0.0.1:0", "--http-url", &front.url];
        let mut farm = Cluster::with_arguments(farm, coordinators, &arguments);
        farm.add_agents(1, 3);
        let it = Self { farm, front };
        (0..coordinators).for_each(|number| it.learn(number));
        it.until("the agent", || {
            objects(&it.farm, &["agents", "--json"]).iter().any(|it| it["connected"] == true)
        });
        it
    }

    /// Where a coordinator has its page since it last started.
    fn learn(&self, number: usize) {
        let log = self.farm.farm().log(&format!("c{number}"));
        let url = log.lines().rev().find_map(|line| line.strip_prefix("web UI on ")).unwrap();
        self.front.replicas.lock().insert(number, url.to_owned());
    }

    fn restart(&mut self, number: usize) {
        self.farm.kill_9(number);
        self.farm.start_coordinator(number);
        self.learn(number);
    }

    /// What `stead` prints for these words, if it goes well.
    fn say(&self, words: &str) -> String {
        ok(&self.farm, &words.split(' ').collect::<Vec<_>>())
    }

    /// Its exit code, and all that it prints.
    fn attempt(&self, words: &str) -> (i32, String) {
        let out = self.farm.output(&words.split(' ').collect::<Vec<_>>());
        (out.status.code().unwrap(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
    }

    /// Of the project `web`, newest first.
    fn events(&self) -> Vec<Value> {
        objects(&self.farm, &["events", "--project", "web", "--json", "--limit", "500"])
    }

    /// The newest that is so, once there is one.
    fn event(&self, is_so: impl Fn(&Value) -> bool) -> Value {
        let mut found = None;
        self.until("an event", || {
            found = self.events().into_iter().find(&is_so);
            found.is_some()
        });
        found.unwrap()
    }

    /// The newest of this commit, once it is in this state.
    fn event_of(&self, commit: &str, state: &str) -> Value {
        self.event(|it| it["commit"] == commit && it["state"] == state && it["kind"] != "")
    }

    fn runs(&self) -> Vec<Value> {
        objects(&self.farm, &["runs", "--json", "--limit", "1000"])
    }

    /// The log of an event's first run, once that has ended.
    fn log_of(&self, event: &Value) -> String {
        let run = event["runs"][0].as_str().unwrap_or_else(|| panic!("{event}"));
        self.attempt(&format!("watch {run}"));
        self.say(&format!("logs {run}"))
    }

    /// What gives the JSON of an address of the page.
    fn json(&self) -> impl Fn(&str) -> Value + use<> {
        let (url, token) =
            (self.front.url.clone(), format!("Bearer {}", self.say("web --token").trim()));
        move |path| {
            let got = front::fetch(
                &url,
                &format!("GET {path}"),
                &[("authorization", &token), ("accept", "application/json")],
                "",
            );
            serde_json::from_str(got.body()).unwrap_or_else(|_| panic!("{path}: {got:?}"))
        }
    }

    /// Submits a folder with this workflow to the project `web`, for `main`, and waits; answers the run's number.
    fn run(&self, workflow: &str, files: &[(&str, &str)], more: &str) -> u64 {
        let dir = self.farm.farm().project("source", workflow, files);
        let (_, said) = self.attempt(
            format!("submit --wait --json --project web --ref main {} {more}", dir.display())
                .trim_end(),
        );
        let summary: Value =
            serde_json::from_str(said.lines().next().unwrap()).unwrap_or_else(|_| panic!("{said}"));
        summary["run"].as_str().unwrap()[4..].parse().unwrap()
    }

    fn until(&self, what: &str, holds: impl FnMut() -> bool) {
        assert!(
            holds_in_time(holds),
            "never {what}\n{}\n{}",
            self.attempt("events --project web").1,
            self.farm.logs()
        );
    }

    /// A script that waits until the gate of this name is opened.
    fn gate(&self, name: &str) -> String {
        format!(
            "until [ -e {}/gate-{name} ]; do sleep 0.02; done",
            self.farm.farm().dir().display()
        )
    }

    fn open(&self, gate: &str) {
        self.farm.farm().shared_file(&format!("gate-{gate}"));
    }
}
