//! A fake Forgejo 15, modelled on Forgejo's source code. It implements only the `runner.v1`
//! protocol and the REST API for runners.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::poll_until;

use super::forge_server::{self, Answer, Call, Forge, Server};
use super::ok;

#[derive(Clone, Debug, Default)]
pub(super) struct Task {
    label: String,
    /// The task as FetchTask returns it.
    given: Value,
    /// The UUID of the runner that fetched the task, and the `x-runner-request-key` header that
    /// identifies a retry of that fetch.
    runner: Option<(String, String)>,
    pub(super) rows: Vec<String>,
    pub(super) is_closed: bool,
    pub(super) steps: Value,
    pub(super) outputs: Value,
    pub(super) result: Option<String>,
    /// Number of UpdateTask calls received, which serve as heartbeats.
    pub(super) updates: usize,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) tasks: Vec<Task>,
    /// Maps a runner's UUID to its ID, name and label.
    pub(super) runners: BTreeMap<String, (usize, String, String)>,
    pub(super) registered: usize,
}

pub(super) struct Forgejo {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) server: Server,
}

impl Forgejo {
    pub(super) fn start() -> Self {
        let state = Arc::default();
        Self { server: Server::start(forge_server::runtime(), Arc::clone(&state)), state }
    }

    pub(super) fn bridge(&self, farm: &Cluster, more: &[&str]) {
        std::fs::write(farm.farm().dir().join("token"), "the-token").unwrap();
        let url = format!("{}/git/org", self.server.url);
        ok(farm, &[&["bridge", "forgejo", &url, "--key", "token"], more].concat());
    }

    /// Queues a job that runs these scripts as steps. The scripts can call the shell functions
    /// `mark` and `gate`.
    pub(super) fn queue(&self, label: &str, steps: &[&str]) -> usize {
        let steps: Vec<Value> =
            steps.iter().map(|step| json!({"run": self.server.script(step)})).collect();
        self.queue_with(label, &json!({"steps": steps}), |_| ())
    }

    pub(super) fn queue_with(
        &self,
        label: &str,
        job: &Value,
        change: impl FnOnce(&mut Value),
    ) -> usize {
        let mut state = self.state.lock();
        let payload = json!({"on": "push", "jobs": {"build": job}}).to_string();
        let mut given = json!({
            "id": (state.tasks.len() + 1).to_string(),
            "workflowPayload": BASE64_STANDARD.encode(payload),
            "context": {
                "repository": "org/repo", "ref": "refs/heads/main", "event_name": "push", "event": {}, "workflow": "ci.yml",
                "run_id": "70", "run_number": "7", "run_attempt": "1", "token": "of-the-job", "forgejo_runtime_token": "for-artifacts",
            },
            "secrets": {"KEY": "of-the-forge"},
        });
        change(&mut given);
        state.tasks.push(Task { label: label.to_owned(), given, ..Task::default() });
        state.tasks.len() - 1
    }

    /// Waits until the task satisfies `predicate`, and returns a copy.
    pub(super) fn task(&self, task: usize, predicate: impl Fn(&Task) -> bool) -> Task {
        let holds = poll_until(|| predicate(&self.state.lock().tasks[task]));
        let task = self.state.lock().tasks[task].clone();
        assert!(holds, "{task:#?}");
        task
    }

    /// Waits until the task has finished, and returns its result and log.
    pub(super) fn ended(&self, task: usize) -> (String, String) {
        let task = self.task(task, |task| task.result.is_some());
        (task.result.unwrap(), task.rows.join("\n"))
    }

    /// Ends a task from the forge's side, as a cancellation or a heartbeat timeout would.
    pub(super) fn stop(&self, task: usize, result: &str) {
        self.state.lock().end(task, result);
    }
}

impl State {
    fn end(&mut self, task: usize, result: &str) {
        self.tasks[task].result = Some(result.to_owned());
        self.tasks[task].runner.iter().for_each(|(uuid, _)| drop(self.runners.remove(uuid)));
    }

    fn serve_runner_rpc(&mut self, method: &str, call: &Call) -> Answer {
        let (body, header) =
            (call.json(), |name| call.headers.get(name).map_or("", |it| it.to_str().unwrap()));
        let uuid = header("x-runner-uuid").to_owned();
        if method == "Register" {
            assert_eq!((&body["token"], &body["ephemeral"]), (&json!("to-register"), &json!(true)));
            self.registered += 1;
            let [name, label] =
                [&body["name"], &body["labels"][0]].map(|it| it.as_str().unwrap().to_owned());
            let (id, uuid) = (self.registered, format!("uuid-{}", self.registered));
            self.runners.insert(uuid.clone(), (id, name, label));
            return (200, json!({"runner": {"id": id.to_string(), "uuid": uuid, "token": format!("token-of-{uuid}")}}).to_string());
        }
        let known = self
            .runners
            .get(&uuid)
            .filter(|_| header("x-runner-token") == format!("token-of-{uuid}"));
        let Some((.., label)) = known else {
            return (
                401,
                json!({"code": "unauthenticated", "message": "unregistered runner"}).to_string(),
            );
        };
        let own =
            self.tasks.iter().position(|task| task.runner.as_ref().is_some_and(|it| it.0 == uuid));
        let answer = match (method, own.map(|own| (own, &mut self.tasks[own]))) {
            ("FetchTask", Some((_, task)))
                if task.runner.as_ref().unwrap().1 == header("x-runner-request-key") =>
            {
                json!({"task": task.given})
            }
            ("FetchTask", Some(_)) => json!({}),
            ("FetchTask", None) => {
                let waits = |task: &&mut Task| {
                    task.runner.is_none() && task.result.is_none() && task.label == *label
                };
                self.tasks.iter_mut().find(waits).map_or(json!({}), |task| {
                    task.runner = Some((uuid, header("x-runner-request-key").to_owned()));
                    json!({"task": task.given, "tasksVersion": "1"})
                })
            }
            ("UpdateLog", Some((_, task))) => {
                let (index, rows) =
                    (body["index"].as_u64().unwrap() as usize, body["rows"].as_array().unwrap());
                if (index..index + rows.len()).contains(&task.rows.len()) {
                    if task.is_closed {
                        return (409, json!({"message": "log file has been archived"}).to_string());
                    }
                    let new = &rows[task.rows.len() - index..];
                    task.rows
                        .extend(new.iter().map(|row| row["content"].as_str().unwrap().to_owned()));
                    task.is_closed = body["noMore"] == true;
                }
                json!({"ackIndex": task.rows.len().to_string()})
            }
            ("UpdateTask", Some((own, task))) => {
                (task.steps, task.outputs) =
                    (body["state"]["steps"].clone(), body["outputs"].clone());
                task.updates += 1;
                match body["state"]["result"].as_str().unwrap().strip_prefix("RESULT_").unwrap() {
                    "UNSPECIFIED" => (),
                    result => self.end(own, &result.to_lowercase()),
                }
                json!({"state": {"id": body["state"]["id"]}})
            }
            _ => return (404, String::new()),
        };
        (200, answer.to_string())
    }

    fn serve_rest_api(&mut self, below: &[&str], call: &Call) -> Answer {
        let answer = match below {
            ["jobs"] => {
                let open = self.tasks.iter().enumerate().filter(|(_, task)| task.result.is_none());
                let status =
                    |task: &Task| if task.runner.is_some() { "running" } else { "waiting" };
                let jobs: Vec<_> = open
                    .map(|(id, it)| json!({"id": id, "runs_on": [it.label], "status": status(it)}))
                    .collect();
                json!(Some(jobs).filter(|jobs| !jobs.is_empty()))
            }
            ["registration-token"] if call.method == "GET" => json!({"token": "to-register"}),
            [] => {
                let is_busy = |uuid: &String| {
                    self.tasks
                        .iter()
                        .any(|task| task.runner.as_ref().is_some_and(|it| it.0 == *uuid))
                };
                let all = self.runners.iter().filter(|_| call.path.ends_with("page=1"));
                all.map(|(uuid, (id, name, _))| json!({"id": id, "name": name, "status": if is_busy(uuid) { "active" } else { "idle" }})).collect()
            }
            [id] if call.method == "DELETE" => {
                self.runners.retain(|_, (known, ..)| known.to_string() != *id);
                return (204, String::new());
            }
            _ => return (404, String::new()),
        };
        (200, answer.to_string())
    }
}

impl Forge for Mutex<State> {
    async fn answer(&self, call: Call, _: &str) -> Answer {
        let has_token = call.headers.get("authorization").is_some_and(|it| it == "token the-token");
        match call.parts()[..] {
            ["git", "api", "actions", "runner.v1.RunnerService", method] => {
                self.lock().serve_runner_rpc(method, &call)
            }
            ["git", "api", "v1", "version"] => (200, json!({"version": "15.0.0"}).to_string()),
            ["git", "api", "v1", "orgs", "org", "actions", "runners", ref below @ ..]
                if has_token =>
            {
                self.lock().serve_rest_api(below, &call)
            }
            _ => (404, "404 page not found".to_owned()),
        }
    }
}
