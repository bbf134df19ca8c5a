//! The StatefulSet of `ops/kubernetes/base` without Kubernetes: processes with the manifest's arguments,
//! each in a network namespace, which find each other by their names. A pod that is made anew has its
//! volume and its name, and another address; the old one answers nobody. One that ends is started again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use serde_json::Value;

use crate::farm::{Farm, Process, holds_in_time};
use crate::netns::Network;

const MANIFEST: &str = include_str!("../../ops/kubernetes/base/coordinators.yaml");

/// Arguments of the manifest that want Kubernetes itself.
const LEFT_OUT: [&str; 1] = ["--pools="];

/// Runs its arguments with the file `hosts` as the cluster's DNS.
const WITH_NAMES: &str = r#"mount --bind hosts /etc/hosts && exec "$@""#;

/// Between two looks of the kubelet.
const PROBE_PERIOD: Duration = Duration::from_millis(200);

/// Coordinators as pods.
#[derive(Debug)]
pub struct StatefulSet {
    /// By ordinal. Dropped before the folder that they write to.
    pods: BTreeMap<usize, Pod>,
    farm: Farm,
    /// The program of pods that are made from now on, and their arguments beside the manifest's.
    pub image: PathBuf,
    pub more_arguments: Vec<String>,
    /// What DNS says, by ordinal: also of those that are gone, until another one has the name.
    addresses: BTreeMap<usize, Ipv4Addr>,
    /// Pods that were ever made.
    made: usize,
    /// How often one ended by itself.
    pub restarts: usize,
}

#[derive(Debug)]
struct Pod {
    /// Of its namespace and its log.
    place: String,
    command: Vec<String>,
    process: Process,
}

impl StatefulSet {
    /// One without pods, and an empty object store; none where this machine allows no network.
    pub fn new(stead: &str) -> Option<Self> {
        let farm = Farm::in_network(stead, Network::start()?);
        fs::create_dir(farm.dir().join("bucket")).expect("make the object store");
        let (pods, addresses, more_arguments) = Default::default();
        Some(Self {
            pods,
            farm,
            image: stead.into(),
            more_arguments,
            addresses,
            made: 0,
            restarts: 0,
        })
    }

    /// The folder for what a test writes itself; the object store is `bucket` there.
    pub fn farm(&self) -> &Farm {
        &self.farm
    }

    /// Makes these pods at once, and waits for nothing.
    pub fn create(&mut self, ordinals: impl IntoIterator<Item = usize>) {
        let mut places = Vec::new();
        for ordinal in ordinals {
            self.made += 1;
            let place = format!("steading-{ordinal}.{}", self.made);
            self.addresses.insert(ordinal, self.network().address(&place));
            places.push((ordinal, place));
        }
        // In place and never shorter: it is mounted, and read meanwhile.
        let lines =
            self.addresses.iter().map(|(ordinal, at)| format!("{at:<16}{}\n", host(*ordinal)));
        let mut options = File::options();
        let hosts =
            options.create(true).write(true).truncate(false).open(self.farm.dir().join("hosts"));
        hosts
            .and_then(|mut it| it.write_all(lines.collect::<String>().as_bytes()))
            .expect("name them");
        for (ordinal, place) in places {
            let mut command = vec![self.image.display().to_string(), "coordinator".to_owned()];
            command.extend(arguments(ordinal).chain(self.more_arguments.iter().cloned()));
            let process = self.spawn(&place, &command);
            assert!(self.pods.insert(ordinal, Pod { place, command, process }).is_none());
        }
    }

    /// Deletes a pod: it is told to stop, and has to do so well.
    pub fn delete(&mut self, ordinal: usize) {
        let pod = self.pods.remove(&ordinal).expect("a pod");
        pod.process.terminate();
        self.network().isolate(&pod.place);
    }

    /// The machine of a pod is gone, without a word to anybody.
    pub fn lose(&mut self, ordinal: usize) {
        let pod = self.pods.remove(&ordinal).expect("a pod");
        self.network().isolate(&pod.place);
    }

    /// The next pod of this ordinal gets an empty volume.
    pub fn lose_volume(&self, ordinal: usize) {
        assert!(!self.pods.contains_key(&ordinal), "it is in use");
        fs::remove_dir_all(self.farm.dir().join(volume(ordinal))).expect("remove the volume");
    }

    /// A rolling update: from the highest ordinal down, each when the one before is ready.
    pub fn roll(&mut self, image: &str) {
        self.image = image.into();
        for ordinal in self.pods.keys().rev().copied().collect::<Vec<_>>() {
            self.delete(ordinal);
            self.create([ordinal]);
            self.wait("the new pod to be ready", |set| set.readiness(ordinal) == "ok");
        }
    }

    /// Waits until all pods are ready, and they and no others vote.
    pub fn wait_until_whole(&mut self) {
        self.wait("all pods to be ready and to vote", |set| {
            let status = set.status();
            let members = status["members"].as_array().into_iter().flatten();
            let roles: Vec<_> =
                members.map(|it| &it["role"]).filter(|it| *it != "removed").collect();
            roles.len() == set.pods.len()
                && status["joint"] == false
                && roles.iter().all(|role| *role == "voter" || *role == "leader")
                && set.pods.keys().all(|ordinal| set.readiness(*ordinal) == "ok")
        });
    }

    /// Waits until `condition` holds, and starts again meanwhile what ends.
    pub fn wait(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let holds = holds_in_time(|| {
            for ordinal in self.pods.keys().copied().collect::<Vec<_>>() {
                let mut pod = self.pods.remove(&ordinal).expect("a pod");
                if !pod.process.is_running() {
                    self.restarts += 1;
                    pod.process = self.spawn(&pod.place, &pod.command);
                }
                self.pods.insert(ordinal, pod);
            }
            condition(self) || {
                std::thread::park_timeout(PROBE_PERIOD);
                false
            }
        });
        let logs = || self.pods.keys().map(|it| format!("--- {it}\n{}", self.log(*it)));
        assert!(holds, "waited in vain for {what}\n{}", logs().collect::<String>());
    }

    /// What `/readyz` of a pod says; nothing where it does not answer.
    pub fn readiness(&self, ordinal: usize) -> String {
        self.get(&self.pods[&ordinal].place, "/readyz").trim().to_owned()
    }

    /// What each pod shows at `/metrics`.
    pub fn metrics(&self) -> Vec<String> {
        self.pods.values().map(|pod| self.get(&pod.place, "/metrics")).collect()
    }

    /// The body of what port 9464 of a place answers.
    pub fn get(&self, place: &str, path: &str) -> String {
        let address = self.network().address(place);
        let script = format!(
            r"exec 3<>/dev/tcp/{address}/9464 && printf 'GET {path} HTTP/1.0\r\n\r\n' >&3 && cat <&3"
        );
        let asked = self.farm.command("client", Path::new("bash"), &["-c", &script]).output();
        let answer = String::from_utf8_lossy(&asked.expect("bash runs").stdout).into_owned();
        answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default()
    }

    /// Runs `stead` as `kubectl exec` does, in the first pod that is there.
    pub fn exec(&self, words: &[&str]) -> Output {
        let first = self.pods.keys().next().expect("a pod");
        let socket = format!("unix:{}/{}/admin.sock", self.farm.dir().display(), volume(*first));
        self.farm.stead(&[words, &["--coordinator", &socket]].concat())
    }

    /// The same where it has to end well; what it prints.
    pub fn stead(&self, words: &[&str]) -> String {
        let out = self.exec(words);
        let said = String::from_utf8_lossy(&out.stdout).trim().to_owned();
        assert!(out.status.success(), "{words:?}: {said}{}", String::from_utf8_lossy(&out.stderr));
        said
    }

    /// `stead cluster status --json`; an `error` alone while nobody answers.
    pub fn status(&self) -> Value {
        serde_json::from_slice(&self.exec(&["cluster", "status", "--json"]).stdout)
            .unwrap_or_default()
    }

    /// What the group says of the coordinator in a pod.
    pub fn member(&self, ordinal: usize) -> Value {
        let (status, endpoint) = (self.status(), format!("https://{}:7000", host(ordinal)));
        let mut members = status["members"].as_array().into_iter().flatten();
        members.rfind(|member| member["endpoint"] == endpoint).cloned().unwrap_or_default()
    }

    /// Starts an agent at a place of its name, which knows the first three pods by theirs.
    pub fn agent(&self, name: &str) -> Process {
        let token = self.stead(&["token", "create", "--role", "agent"]);
        let all = [0, 1, 2].map(|ordinal| format!("https://{}:7000", host(ordinal))).join(",");
        let words = format!(
            "agent --coordinator {all} --join {token} --name {name} --data-dir {name} --user self \
             --slots 2 --metrics 0.0.0.0:9464"
        );
        let program = self.farm.program().display().to_string();
        let command: Vec<_> =
            [program].into_iter().chain(words.split(' ').map(Into::into)).collect();
        self.spawn(name, &command)
    }

    /// What a pod said, all its starts together.
    pub fn log(&self, ordinal: usize) -> String {
        self.farm.log(&self.pods[&ordinal].place)
    }

    fn spawn(&self, place: &str, command: &[String]) -> Process {
        let mut words = vec!["--mount", "sh", "-c", WITH_NAMES, "sh"];
        words.extend(command.iter().map(String::as_str));
        self.farm.spawn_as(Path::new("unshare"), place, &words, false)
    }

    fn network(&self) -> &Network {
        self.farm.network().expect("it was made with one")
    }
}

/// The folder that is `/data` to the pods of an ordinal.
pub fn volume(ordinal: usize) -> String {
    format!("data-steading-{ordinal}")
}

fn host(ordinal: usize) -> String {
    format!("steading-{ordinal}.steading.steading.svc")
}

/// The manifest's, with its variables as the kubelet would fill them in.
fn arguments(ordinal: usize) -> impl Iterator<Item = String> {
    let all = MANIFEST.lines().filter_map(|line| line.trim().strip_prefix("- "));
    let all =
        all.filter(|it| it.starts_with("--") && !LEFT_OUT.iter().any(|out| it.starts_with(out)));
    all.map(move |argument| {
        let argument = argument
            .replace("$(POD)", &format!("steading-{ordinal}"))
            .replace("$(NAMESPACE)", "steading")
            .replace("$(OBJECT_STORE)", "bucket")
            .replace("=/data", &format!("={}", volume(ordinal)));
        assert!(!argument.contains("$("), "say here what stands in `{argument}`");
        argument
    })
}
