//! Simulates the kubelets of all nodes. Each agent pod is started with its arguments and the
//! current join token, restarted if it fails, and stopped with SIGTERM.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base64::Engine as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use steading_coordinator::Kubernetes;
use steading_protocol_tests::test_cluster::Cluster;
use tokio::runtime::{Handle, Runtime};
use tokio_util::sync::CancellationToken;

use super::control_plane::{AGENTS, ControlPlane};
use super::simulated_agent::{self, Work};

/// Delay before a failed container is restarted. A real kubelet waits longer.
const RESTART: Duration = Duration::from_secs(1);

/// Whether pods run simulated agents or real agent processes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Agents {
    Simulated,
    Real,
}

pub(super) struct Kubelet {
    pub(super) nodes: Arc<Nodes>,
    _runtime: Runtime,
}

pub(super) struct Nodes {
    kubernetes: Kubernetes,
    agents: Agents,
    endpoints: String,
    dir: PathBuf,
    agent_options: Vec<OsString>,
    pub(super) work: Work,
    pods: Mutex<BTreeMap<String, Pod>>,
}

/// The state of a current or deleted pod.
#[derive(Clone)]
pub(super) struct Pod {
    pub(super) asked: Instant,
    pub(super) args: Vec<String>,
    pub(super) grace: Duration,
    pub(super) is_gone: bool,
    pub(super) is_deleted: bool,
    /// Whether the pod was deleted while its agent was running a job.
    pub(super) was_busy: bool,
    is_started: bool,
    jobs: Arc<AtomicUsize>,
    term: CancellationToken,
}

impl Kubelet {
    pub(super) fn start(plane: &ControlPlane, farm: &Cluster, agents: Agents) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let kubernetes = runtime.block_on(async { Kubernetes::new(&plane.admin()) });
        let nodes = Arc::new(Nodes {
            kubernetes: kubernetes.expect("a client"),
            agents,
            endpoints: farm.endpoints(),
            dir: farm.farm().dir().to_owned(),
            agent_options: farm.farm().agent_options(),
            work: Work::default(),
            pods: Mutex::default(),
        });
        let (kubectl, watching) = (plane.commands(), Arc::clone(&nodes));
        let handle = runtime.handle().clone();
        std::thread::spawn(move || watching.watch(kubectl, &handle));
        Self { nodes, _runtime: runtime }
    }

    /// Returns all current and deleted pods by name.
    pub(super) fn pods(&self) -> MutexGuard<'_, BTreeMap<String, Pod>> {
        self.nodes.pods.lock().expect("nobody panicked")
    }

    /// Simulates a node shutdown: the pod receives SIGTERM and remains in the `Failed` phase.
    pub(super) fn shut_down(&self, pod: &str) {
        self.pods()[pod].term.cancel();
    }
}

impl Nodes {
    /// Watches pod changes until the control plane exits. If the API server closes the watch, the
    /// watch is resumed.
    fn watch(self: &Arc<Self>, kubectl: impl Fn(&str) -> Command, runtime: &Handle) {
        let mut version = "0".to_owned();
        loop {
            let path =
                format!("/api/v1/namespaces/{AGENTS}/pods?watch=1&resourceVersion={version}");
            let mut watch = kubectl(&format!("get --raw {path}"));
            let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
            let Ok(watch) = &mut watch else { return };
            let lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
            for event in lines.map_while(|line| serde_json::from_str::<Value>(&line.ok()?).ok()) {
                let changed = event["object"]["metadata"]["resourceVersion"].as_str();
                changed.unwrap_or_else(|| panic!("{event}")).clone_into(&mut version);
                self.handle_event(&event, runtime);
            }
            if !watch.wait().is_ok_and(|status| status.success()) {
                return;
            }
        }
    }

    fn handle_event(self: &Arc<Self>, event: &Value, runtime: &Handle) {
        let (metadata, spec) = (&event["object"]["metadata"], &event["object"]["spec"]);
        let name = metadata["name"].as_str().expect("a name");
        let mut pods = self.pods.lock().expect("nobody panicked");
        let pod = pods.entry(name.to_owned()).or_insert_with(|| Pod {
            asked: Instant::now(),
            args: serde_json::from_value(spec["containers"][0]["args"].clone()).expect("arguments"),
            grace: Duration::from_secs(
                spec["terminationGracePeriodSeconds"].as_u64().expect("seconds"),
            ),
            is_gone: false,
            is_deleted: false,
            was_busy: false,
            is_started: false,
            jobs: Arc::default(),
            term: CancellationToken::new(),
        });
        pod.is_gone = event["type"] == "DELETED";
        if (pod.is_gone || metadata["deletionTimestamp"].is_string())
            && !std::mem::replace(&mut pod.is_deleted, true)
        {
            pod.was_busy = pod.jobs.load(Ordering::SeqCst) > 0;
            pod.term.cancel();
        }
        if spec["nodeName"].is_string() && !std::mem::replace(&mut pod.is_started, true) {
            runtime.spawn(Arc::clone(self).run(name.to_owned(), pod.clone()));
        }
    }

    async fn run(self: Arc<Self>, name: String, pod: Pod) {
        let path = format!("pods/{name}/status");
        self.call("PATCH", &path, Some(json!({"status": {"phase": "Running"}}))).await;
        while !pod.term.is_cancelled() {
            if let Err(error) = self.container(&name, &pod).await {
                println!("{name} is started again: {error:#}");
                pod.term.run_until_cancelled(tokio::time::sleep(RESTART)).await;
            }
        }
        if self.pods.lock().expect("nobody panicked")[&name].is_deleted {
            self.call("DELETE", &format!("pods/{name}?gracePeriodSeconds=0"), None).await;
        } else {
            self.call("PATCH", &path, Some(json!({"status": {"phase": "Failed"}}))).await;
        }
    }

    /// Runs the pod's agent once. Returns `Ok` only if the agent was stopped with SIGTERM.
    async fn container(&self, name: &str, pod: &Pod) -> anyhow::Result<()> {
        let secret = self.call("GET", "secrets/agent-token", None).await;
        let token = secret["data"]["token"].as_str().unwrap_or_default();
        let token = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(token)?)?;
        let dir = self.dir.join(name);
        if self.agents == Agents::Simulated {
            let start = simulated_agent::Start {
                args: &pod.args,
                token: &token,
                dir: &dir,
                endpoints: &self.endpoints,
            };
            let agent = Box::pin(simulated_agent::run(start, &self.work, &pod.jobs));
            return pod.term.run_until_cancelled(agent).await.unwrap_or(Ok(()));
        }
        let of_cluster = ["--coordinator=", "--data-dir=", "--metrics="];
        let args = pod.args.iter().filter(|arg| !of_cluster.iter().any(|it| arg.starts_with(it)));
        let mut command = tokio::process::Command::new(crate::STEAD);
        command
            .args(["agent", "--coordinator", &self.endpoints, "--data-dir"])
            .arg(&dir)
            .args(args)
            .args(&self.agent_options);
        command.env("STEADING_TOKEN", token).stdout(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn()?;
        if let Some(status) = pod.term.run_until_cancelled(child.wait()).await {
            anyhow::bail!("it ended: {}", status?);
        }
        kill(Pid::from_raw(child.id().expect("it runs").cast_signed()), Signal::SIGTERM)?;
        // After the grace period, dropping `child` kills the process.
        let _ = tokio::time::timeout(pod.grace, child.wait()).await;
        Ok(())
    }

    /// Calls the Kubernetes API. Returns null if the request fails, for example because the pod is
    /// gone.
    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Value {
        let path = format!("/api/v1/namespaces/{AGENTS}/{path}");
        match self.kubernetes.call(method, &path, body.as_ref()).await {
            Ok(answer) if method == "GET" => serde_json::from_slice(&answer).expect("JSON"),
            Ok(_) => Value::Null,
            Err(error) => {
                println!("{method} {path}: {error:#}");
                Value::Null
            }
        }
    }
}
