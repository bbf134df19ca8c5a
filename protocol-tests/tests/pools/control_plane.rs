//! Runs a real Kubernetes control plane on loopback, without real nodes.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::{Value, json};
use steading_capabilities::skip;
use steading_coordinator::PoolsSetting;
use steading_protocol_tests::port_allocation::reserve_port;
use steading_protocol_tests::test_farm::{Farm, Process, wait_for};

const PROGRAMS: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl"];

pub(super) const AGENTS: &str = "steading-agents";

/// A running control plane. Dropping it kills its processes.
pub(crate) struct ControlPlane {
    processes: Vec<Process>,
    folder: Farm,
    programs: PathBuf,
    server: String,
}

impl ControlPlane {
    /// Reports a skip and returns `None` if the binaries are not in `STEADING_KUBERNETES` or, if
    /// that is unset, on PATH.
    pub(crate) fn start() -> Option<Self> {
        let folders = std::env::var_os("STEADING_KUBERNETES").or_else(|| std::env::var_os("PATH"));
        let has_all = |folder: &PathBuf| PROGRAMS.iter().all(|name| folder.join(name).is_file());
        let Some(programs) = std::env::split_paths(&folders.unwrap_or_default()).find(has_all)
        else {
            skip("kubernetes", format!("no folder has {}", PROGRAMS.join(", ")));
            return None;
        };
        let host = Ipv4Addr::LOCALHOST;
        let [store, peers, api] = [(); 3].map(|()| reserve_port(host).port());
        let (folder, server) = (Farm::new(crate::STEAD), format!("https://{host}:{api}"));
        let mut plane = Self { processes: Vec::new(), folder, programs, server };
        plane.write_credentials();
        let store = format!("http://{host}:{store}");
        plane.spawn(&format!(
            "etcd --data-dir=etcd --unsafe-no-fsync --listen-client-urls={store} \
             --advertise-client-urls={store} --listen-peer-urls=http://{host}:{peers}"
        ));
        plane.spawn(&format!(
            "kube-apiserver --etcd-servers={store} --bind-address={host} --secure-port={api} --cert-dir=. \
             --advertise-address={host} --endpoint-reconciler-type=none --authorization-mode=RBAC \
             --token-auth-file=users --service-account-issuer=test --service-account-key-file=accounts.pub \
             --service-account-signing-key-file=accounts.key --service-cluster-ip-range=10.0.0.0/24 \
             --allow-privileged --disable-admission-plugins=TaintNodesByCondition"
        ));
        wait_for("Kubernetes' certificate", || plane.folder.dir().join("apiserver.key").exists());
        wait_for("Kubernetes", || plane.try_kubectl("get --raw /readyz").status.success());
        let client = "--kubeconfig=config --leader-elect=false --secure-port=0 --kube-api-qps=500";
        // Disable the node lifecycle controller, because the simulated nodes send no heartbeats.
        plane.spawn(&format!(
            "kube-controller-manager {client} --controllers=*,-nodelifecycle,-ttl"
        ));
        plane.spawn(&format!("kube-scheduler {client}"));
        Some(plane)
    }

    /// Runs kubectl as the admin, asserts that it succeeds without warnings, and returns its
    /// stdout.
    pub(crate) fn kubectl(&self, line: &str) -> String {
        let out = self.try_kubectl(line);
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success() && said.is_empty(), "kubectl {line}: {said}");
        String::from_utf8_lossy(&out.stdout).into_owned()
    }

    /// Runs kubectl as the admin without checking the result.
    pub(crate) fn try_kubectl(&self, line: &str) -> Output {
        self.commands()(line).output().expect("kubectl runs")
    }

    /// Returns a function that builds a kubectl command from space-separated arguments.
    pub(super) fn commands(&self) -> impl Fn(&str) -> Command + use<> {
        let (kubectl, folder) = (self.programs.join("kubectl"), self.folder.dir().to_owned());
        move |line| {
            let mut command = Command::new(&kubectl);
            command
                .args(["--kubeconfig=config", "--cache-dir=cache"])
                .args(line.split_whitespace());
            command.current_dir(&folder);
            command
        }
    }

    /// Runs `kubectl create` on `items`, with the extra arguments in `more`.
    pub(crate) fn create(&self, items: &[Value], more: &str) -> Output {
        self.write(
            "objects.json",
            &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string(),
        );
        self.try_kubectl(&format!("create --validate=false -f objects.json {more}"))
    }

    /// Runs `kubectl apply` on `manifests`, with the extra arguments in `more`.
    pub(super) fn apply(&self, manifests: &str, more: &str) {
        self.write("manifests.yaml", manifests);
        self.kubectl(&format!("apply -f manifests.yaml {more}"));
    }

    /// Creates nodes for a GKE node pool.
    ///
    /// Their capacity excludes the requests of GKE's system pods: 500m CPU and 1.2 GiB on every
    /// node, plus 1100m and 1 GiB on untainted nodes, which also run pods such as DNS.
    pub(crate) fn add_nodes(&self, pool: &str, count: usize) {
        let spot =
            json!([{"key": "cloud.google.com/gke-spot", "value": "true", "effect": "NoSchedule"}]);
        let (cpu, memory, taints) = match pool {
            "agents" => (3920 - 500, 13_180 - 1_200, spot),
            _ => (7910 - 500 - 1_100, 28_600 - 2_200, json!([])),
        };
        let (cpu, memory) = (format!("{cpu}m"), format!("{memory}Mi"));
        let room =
            json!({"cpu": cpu, "memory": memory, "ephemeral-storage": "43Gi", "pods": "110"});
        let node = |number| {
            let labels = json!({"cloud.google.com/gke-nodepool": pool});
            json!({
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": format!("{pool}-{number}"), "labels": labels},
                "spec": {"taints": taints},
                "status": {"capacity": room, "conditions": [{"type": "Ready", "status": "True"}]},
            })
        };
        let made = self.create(&(0..count).map(node).collect::<Vec<_>>(), "");
        assert!(made.status.success(), "{made:?}");
    }

    /// Returns settings with which a coordinator calls this control plane as a service account that
    /// authenticates with `token`.
    pub(super) fn account(&self, name: &str, token: &str) -> PoolsSetting {
        let account = self.folder.dir().join(name);
        std::fs::create_dir(&account).expect("make a folder");
        std::fs::copy(self.folder.dir().join("apiserver.crt"), account.join("ca.crt"))
            .expect("copy");
        std::fs::write(account.join("token"), token).expect("write the token");
        PoolsSetting {
            namespace: AGENTS.into(),
            server: Some(self.server.clone()),
            account: Some(account),
        }
    }

    /// Lets the jobs of agents that start later use this control plane. Returns the admin's
    /// kubeconfig with embedded credentials, and the directory that contains kubectl.
    pub(crate) fn share_with_jobs(&self, farm: &Farm) -> (String, String) {
        let (_, port) = self.server.rsplit_once(':').expect("a port");
        farm.forward_port(port.parse().expect("a port"));
        farm.share_directory(&self.programs);
        (self.kubectl("config view --flatten"), self.programs.display().to_string())
    }

    /// Replaces a service account's token file, as a kubelet does when it rotates the token.
    pub(super) fn set_token(&self, account: &str, token: &str) {
        self.write(&format!("{account}/token"), token);
    }

    /// Returns settings with which a coordinator calls this control plane as the cluster admin.
    pub(super) fn admin(&self) -> PoolsSetting {
        let users = std::fs::read_to_string(self.folder.dir().join("users")).expect("read");
        self.account("admin", users.split(',').next().expect("a token"))
    }

    fn write_credentials(&self) {
        let key = rcgen::KeyPair::generate().expect("a key");
        self.write("accounts.key", &key.serialize_pem());
        self.write("accounts.pub", &key.public_key_pem());
        let token: String = key.serialize_der().iter().map(|byte| format!("{byte:02x}")).collect();
        self.write("users", &format!("{token},admin,admin,system:masters\n"));
        let cluster = json!({"server": self.server, "certificate-authority": "apiserver.crt"});
        let config = json!({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        });
        self.write("config", &config.to_string());
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.dir().join(name), text).expect("write a file");
    }

    fn spawn(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let program = self.programs.join(words[0]);
        self.processes.push(self.folder.spawn_as(&program, words[0], &words[1..], false));
    }
}

/// Lists all files under a directory, recursively.
pub(crate) fn files(folder: &Path) -> Vec<PathBuf> {
    let entries =
        std::fs::read_dir(folder).expect("a folder").map(|it| it.expect("an entry").path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
