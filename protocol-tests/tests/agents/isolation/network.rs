//! Tests the networks of jobs.
//!
//! The agent runs in a network namespace of the test, so the host's interfaces and firewall do not
//! change and the ports can be fixed. Other namespaces act as the internet and as a cloud's metadata
//! server. No packet can leave these namespaces.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use steading_capabilities::tool;
use steading_protocol_tests::job_isolation::{
    JOB_PROCESS, has_disposable_roots, has_job_networks, host_pid,
};
use steading_protocol_tests::network_namespaces::Network;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Farm, Process, poll_until, wait_for, wait_for_lines};

use super::{PrivateEtc, assert_succeeds, job, stdout_of, submit};
use crate::STEAD;

const HTTP_SERVER: &str = include_str!("http_server.pl");
const DNS_SERVER: &str = include_str!("dns_server.pl");

/// The network node of the agent, and the name of its log and data directory.
const AGENT: &str = "agent";

/// Defines `expect URL TEXT`, and `try URL` for requests that may never get a response.
const CLIENT: &str = r#"
expect() { answer=$(curl -sS --noproxy '*' -m 60 "$1"); test "$answer" = "$2" || { echo "$1: $answer"; exit 1; }; }
try() { curl -s --noproxy '*' -m 1 "$1"; }"#;

/// Each leg serves its number. The barriers ensure that all servers run during every check.
const TWENTY_LEGS: &str = r#"
meet() {
  : > "$SHARED/$1-$LEG"
  until arrived=("$SHARED/$1"-*); [ ${#arrived[@]} = 20 ]; do sleep 0.2; done
}
perl "$SHARED/http_server.pl" 0.0.0.0:3000 "$LEG" detach
read -r address _ < <(hostname -I)
echo "$address" > "$SHARED/address-$LEG"
meet serving
expect localhost:3000 "$LEG"
expect "$address:3000" "$LEG"
# If jobs have the same address, the neighbour's address leads to this job's server.
answer=$(try "$(cat "$SHARED/address-$(((LEG + 1) % 20))"):3000") || answer=$LEG
test "$answer" = "$LEG"
meet checked"#;

const OUTBOUND: &str = r#"
expect "$INTERNET" internet
expect internet.example internet
expect host.steading.internal:8001 unlisted
refused try localhost:8001
expect localhost:8002 forwarded
test "$(curl -sS -m 60 http://behind-proxy.example/)" = proxy
refused try "$METADATA""#;

/// The policy that Docker sets on its host.
const DROP_FORWARDED_PACKETS: &str = "add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }";

/// A rule that the agent cannot override, as with firewalld.
const REFUSE_FORWARDING: &str = "add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; }; add rule ip filter FORWARD drop";

/// Root in the job either does not exist, or is blocked like the job's user.
const ROOT_IS_BLOCKED: &str = r#"
expect "$INTERNET" internet
refused try "$METADATA"
if sudo -n true; then
  test "$(sudo curl -sS --noproxy '*' -m 60 "$INTERNET")" = internet
  refused sudo curl -s --noproxy '*' -m 1 "$METADATA"
fi"#;

#[test]
fn twenty_legs_serve_one_port_at_once_and_each_reaches_only_its_own_server() {
    let Some(site) = Site::start() else { return };
    let _agent = site.start_agent(20, &[], &[]);
    let mut legs = site.job(TWENTY_LEGS);
    legs["strategy"] = json!({"matrix": {"leg": Vec::from_iter(0..20)}});
    legs["env"]["LEG"] = json!("${{ matrix.leg }}");
    assert_succeeds(&site.farm, &site.submit(&legs));
}

#[test]
fn jobs_reach_the_internet_and_the_host_but_not_the_metadata_server() {
    check_outbound_connections(None);
}

#[test]
fn jobs_connect_although_the_host_drops_forwarded_packets() {
    if let Some(nft) = tool("STEADING_NFT", "nft") {
        check_outbound_connections(Some(nft));
    }
}

#[test]
fn root_in_a_job_on_the_hosts_network_cannot_reach_the_metadata_server() {
    let Some(site) = Site::start() else { return };
    let (_servers, metadata) = (site.serve_outside(), site.address("metadata"));
    let options = ["--network=shared", "--metadata-address", &metadata];
    let _agent = site.start_agent(1, &options, &[]);
    assert_succeeds(&site.farm, &site.submit(&site.job(ROOT_IS_BLOCKED)));
    site.assert_host_reaches_metadata();
}

#[test]
fn root_in_a_job_behind_a_user_mode_stack_cannot_reach_the_metadata_server() {
    let Some(nft) = tool("STEADING_NFT", "nft") else { return };
    for (variable, name) in [("STEADING_PASTA", "pasta"), ("STEADING_SLIRP4NETNS", "slirp4netns")] {
        let Some(stack) = tool(variable, name) else { continue };
        let Some(site) = has_disposable_roots(STEAD.as_ref()).then(Site::start).flatten() else {
            return;
        };
        stdout_of(&mut site.on_agent_node(&nft, &[REFUSE_FORWARDING]));
        let (_servers, metadata) = (site.serve_outside(), site.address("metadata"));
        let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", stack.parent().unwrap().display());
        let _agent = site.start_agent(1, &["--metadata-address", &metadata], &[("PATH", &path)]);
        let script = format!("sudo ip route del unreachable $METADATA{ROOT_IS_BLOCKED}");
        assert_succeeds(&site.farm, &site.submit(&site.job(&script)));
        assert!(site.farm.farm().log(AGENT).contains("jobs connect through"), "{name}");
        site.assert_host_reaches_metadata();
    }
}

#[test]
fn killed_agent_leaves_no_process_interface_firewall_rule_or_mount() {
    let Some((nft, site)) = tool("STEADING_NFT", "nft").zip(Site::start()) else { return };
    stdout_of(&mut site.on_agent_node(&nft, &[DROP_FORWARDED_PACKETS]));
    let state = || {
        let script = r#"ip -o link | cut -d: -f2; ip route show table all type unicast | grep -v ^fe80; ip rule
            "$0" --stateless list ruleset; grep -F "$PWD" /proc/self/mountinfo || true"#;
        stdout_of(site.on_agent_node("sh", &["-ec", script]).arg(&nft))
    };
    let before = state();
    let agent = site.start_agent(2, &[], &[]);
    site.farm.farm().shared_file("started");
    let script = format!(
        "echo {JOB_PROCESS} >> $SHARED/started; until [ -e $SHARED/go ]; do sleep 0.05; done"
    );
    let run = site.submit(&site.job(&script));
    let process = wait_for_lines(&site.dir().join("started"), 1).remove(0);
    // An open namespace cannot be freed, so its number identifies it for the rest of the test.
    let namespace = format!("/proc/{}/ns/pid", host_pid(&process).unwrap());
    let (_open, namespace) =
        (std::fs::File::open(&namespace).unwrap(), std::fs::read_link(&namespace).unwrap());
    assert_ne!(state(), before, "the job has an interface");

    agent.kill_9();
    wait_for("the job's namespace to be empty", || !has_processes(&namespace));
    site.farm.farm().shared_file("go");
    let agent = site.start_agent(2, &[], &[]);
    assert_succeeds(&site.farm, &run);
    agent.terminate();
    // The kernel removes the interfaces of a deleted network namespace in the background.
    assert!(poll_until(|| state() == before), "before:\n{before}\nafter:\n{}", state());
}

/// If `nft` is given, first sets the policy for forwarded packets to `drop`.
fn check_outbound_connections(nft: Option<PathBuf>) {
    let Some(site) = Site::start() else { return };
    let Some(_etc) = PrivateEtc::mount() else { return };
    // Like systemd-resolved, the resolver listens only on the host's loopback interface.
    let _ = std::fs::remove_file("/etc/resolv.conf");
    std::fs::write("/etc/resolv.conf", "nameserver 127.0.0.53\n").unwrap();
    if let Some(nft) = nft {
        stdout_of(&mut site.on_agent_node(nft, &[DROP_FORWARDED_PACKETS]));
    }
    let [internet, metadata] = ["internet", "metadata"].map(|node| site.address(node));
    let _outside = site.serve_outside();
    let _servers = [
        site.serve(AGENT, &["dns_server.pl", "127.0.0.53:53", "internet.example", &internet]),
        site.serve(AGENT, &["http_server.pl", "127.0.0.1:8001", "unlisted"]),
        site.serve(AGENT, &["http_server.pl", "127.0.0.1:8002", "forwarded"]),
        site.serve(AGENT, &["http_server.pl", "127.0.0.1:8003", "proxy"]),
    ];
    let options = ["--forward-port", "8002", "--metadata-address", &metadata];
    let agent = site.start_agent(1, &options, &[("http_proxy", "http://127.0.0.1:8003")]);
    assert_succeeds(&site.farm, &site.submit(&site.job(OUTBOUND)));
    agent.terminate();

    let _agent = site.start_agent(1, &[&options[..], &["--allow-metadata"]].concat(), &[]);
    assert_succeeds(&site.farm, &site.submit(&site.job("expect $METADATA metadata")));
}

/// Whether any process is in the PID namespace with this name.
fn has_processes(namespace: &Path) -> bool {
    let mut processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes.any(|it| std::fs::read_link(it.path().join("ns/pid")).is_ok_and(|it| it == namespace))
}

/// A coordinator in a test network.
struct Site {
    farm: Cluster,
}

impl Site {
    /// Reports a skip and returns `None` if the machine cannot create networks.
    fn start() -> Option<Self> {
        let network = has_job_networks(STEAD.as_ref()).then(Network::start)??;
        let farm = Cluster::with_arguments(Farm::in_network(STEAD, network), 1, &[]);
        for (name, text) in [("http_server.pl", HTTP_SERVER), ("dns_server.pl", DNS_SERVER)] {
            std::fs::write(farm.farm().dir().join(name), text).unwrap();
        }
        Some(Self { farm })
    }

    fn dir(&self) -> &Path {
        self.farm.farm().dir()
    }

    fn address(&self, node: &str) -> String {
        self.farm.farm().network().unwrap().address(node).to_string()
    }

    fn on_agent_node(&self, program: impl AsRef<Path>, args: &[&str]) -> std::process::Command {
        self.farm.farm().command(AGENT, program.as_ref(), args)
    }

    /// Starts the agent. It does not inherit the proxy settings of the test.
    fn start_agent(&self, slots: usize, options: &[&str], variables: &[(&str, &str)]) -> Process {
        let mut command =
            self.on_agent_node(STEAD, &["agent", "--name", AGENT, "--data-dir", AGENT]);
        command.args(["--coordinator", &self.farm.endpoints(), "--slots", &slots.to_string()]);
        command.args(["--join", &self.farm.token(&["--role", "agent"])]);
        command.args(self.farm.farm().agent_options()).args(options);
        for (name, _) in std::env::vars().filter(|it| it.0.to_lowercase().ends_with("_proxy")) {
            command.env_remove(name);
        }
        command.envs(variables.iter().copied());
        self.farm.farm().start_command(AGENT, command, false)
    }

    /// Starts a Perl server on a node, and waits until it listens.
    fn serve(&self, node: &str, args: &[&str]) -> Process {
        let farm = self.farm.farm();
        let count = || farm.log("servers").matches("listening").count();
        let before = count();
        let server =
            farm.start_command("servers", farm.command(node, "perl".as_ref(), args), false);
        wait_for(&format!("{args:?} to listen"), || count() > before);
        server
    }

    /// Starts the mocks of the internet and of the metadata server.
    fn serve_outside(&self) -> [Process; 2] {
        ["internet", "metadata"]
            .map(|node| self.serve(node, &["http_server.pl", "0.0.0.0:80", node]))
    }

    /// Asserts that the agent's user can still use the metadata server.
    fn assert_host_reaches_metadata(&self) {
        let args = ["-sS", "--noproxy", "*", "-m", "60", &self.address("metadata")];
        assert_eq!(stdout_of(&mut self.on_agent_node("curl", &args)), "metadata");
    }

    fn job(&self, script: &str) -> Value {
        let mut job = job(&format!("{CLIENT}\n{script}"));
        job["env"] =
            json!({"INTERNET": self.address("internet"), "METADATA": self.address("metadata")});
        job
    }

    fn submit(&self, job: &Value) -> String {
        submit(&self.farm, job, self.dir(), &[])
    }
}
