//! A virtual network of Linux namespaces, for testing partitions between processes on one machine.
//!
//! Each node is a namespace with one address and one link to a router, which has its own namespace.
//! Links stay up during a partition, and the router silently drops packets, as a broken network
//! does. The host's own namespace is not affected.
//!
//! Nothing outlives the test. Each namespace is kept alive by a process that exits when its stdin
//! closes, which happens however the test ends. The kernel kills each process that a test starts in
//! a namespace when the spawning thread exits.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use steading_capabilities::skip;

/// The router's address, which is the same from every node.
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 77, 255, 254);

/// A router and the nodes connected to it.
#[derive(Debug)]
pub struct Network {
    router: Namespace,
    nodes: Mutex<Nodes>,
}

/// The namespace and address of each node, by name.
type Nodes = BTreeMap<String, (Namespace, Ipv4Addr)>;

/// A network namespace that is kept alive until this value is dropped.
#[derive(Debug)]
struct Namespace {
    holder: Child,
}

impl Network {
    /// Creates a network with a router and the node `client`. Reports a skipped test and returns
    /// `None` if the host does not allow network namespaces.
    pub fn start() -> Option<Self> {
        let tried = if nix::unistd::geteuid().is_root() {
            Self::try_start()
        } else {
            Err("only root can make network namespaces".to_owned())
        };
        match tried {
            Ok(network) => Some(network),
            Err(why) => {
                skip("netns", why);
                None
            }
        }
    }

    fn try_start() -> Result<Self, String> {
        let router = Namespace::make()?;
        router.run("echo 1 > /proc/sys/net/ipv4/ip_forward")?;
        let network = Self { router, nodes: Mutex::default() };
        // Try each required operation once, so that an unsupported host causes a skip and not a
        // later failure.
        for change in ["add", "del"] {
            network.drop_packets(change, &format!("from {ROUTER}"))?;
        }
        network.ensure_node("client")?;
        Ok(network)
    }

    /// Returns the address of node `name`, creating the node if needed.
    pub fn address(&self, name: &str) -> Ipv4Addr {
        self.ensure_node(name).unwrap_or_else(|why| panic!("make the place {name}: {why}"))
    }

    /// Builds a command that runs `program` on node `name`. The process is killed when the thread
    /// that started it exits.
    pub fn command(&self, name: &str, program: &Path) -> Command {
        self.address(name);
        let nodes = self.nodes();
        let mut command = nodes[name].0.enter();
        command.args(["setpriv", "--pdeathsig", "KILL"]).arg(program);
        command
    }

    /// Drops all packets between two nodes, in both directions.
    pub fn cut(&self, one: &str, other: &str) {
        self.change_both("add", one, other);
    }

    /// Undoes [`Network::cut`].
    pub fn heal(&self, one: &str, other: &str) {
        self.change_both("del", one, other);
    }

    /// Drops all packets to and from node `name`.
    pub fn isolate(&self, name: &str) {
        self.change_all("add", name);
    }

    /// Undoes [`Network::isolate`].
    pub fn rejoin(&self, name: &str) {
        self.change_all("del", name);
    }

    fn change_both(&self, change: &str, one: &str, other: &str) {
        let (one, other) = (self.address(one), self.address(other));
        self.change(change, &format!("from {one} to {other}"));
        self.change(change, &format!("from {other} to {one}"));
    }

    fn change_all(&self, change: &str, name: &str) {
        let address = self.address(name);
        self.change(change, &format!("from {address}"));
        self.change(change, &format!("to {address}"));
    }

    fn change(&self, change: &str, which: &str) {
        self.drop_packets(change, which).unwrap_or_else(|why| panic!("{change} {which}: {why}"));
    }

    fn drop_packets(&self, change: &str, which: &str) -> Result<(), String> {
        self.router.run(&format!("ip rule {change} {which} blackhole"))
    }

    fn ensure_node(&self, name: &str) -> Result<Ipv4Addr, String> {
        let mut nodes = self.nodes();
        if let Some((_, address)) = nodes.get(name) {
            return Ok(*address);
        }
        let number = nodes.len() + 1;
        let host = u8::try_from(number).map_err(|_| "too many places".to_owned())?;
        let address = Ipv4Addr::new(10, 77, 0, host);
        let namespace = Namespace::make()?;
        let pid = namespace.holder.id();
        self.router.run(&format!(
            "ip link add p{number} type veth peer name net0 netns {pid}
             ip address add {ROUTER}/32 dev p{number}
             ip link set p{number} up
             ip route add {address}/32 dev p{number}"
        ))?;
        namespace.run(&format!(
            "ip address add {address}/32 dev net0
             ip link set net0 up
             ip route add {ROUTER}/32 dev net0
             ip route add default via {ROUTER}"
        ))?;
        nodes.insert(name.to_owned(), (namespace, address));
        Ok(address)
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Namespace {
    fn make() -> Result<Self, String> {
        let why = |error| format!("`unshare` cannot be run: {error}");
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-ec", "ip link set lo up; echo here; exec cat >/dev/null"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(why)?;
        let mut line = String::new();
        let said = holder.stdout.take().map(BufReader::new);
        said.ok_or("no output")?.read_line(&mut line).map_err(why)?;
        let namespace = Self { holder };
        match line.trim() {
            "here" => Ok(namespace),
            _ => Err("a network namespace with `lo` up cannot be made".to_owned()),
        }
    }

    /// Builds an `nsenter` command. The caller appends the program to run inside the namespace.
    fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.id())).arg("--");
        command
    }

    /// Runs a shell script inside the namespace and waits for it to exit.
    fn run(&self, script: &str) -> Result<(), String> {
        let out = self.enter().args(["sh", "-ec", script]).stdin(Stdio::null()).output();
        let out = out.map_err(|error| format!("`nsenter` cannot be run: {error}"))?;
        match out.status.success() {
            true => Ok(()),
            false => Err(format!("{}: {script}", String::from_utf8_lossy(&out.stderr).trim_end())),
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_drop_packets_silently_until_healed() {
        let Some(network) = Network::start() else { return };
        for name in ["a", "b", "c"] {
            network.address(name);
        }
        check(&network, "ab ac ba bc ca cb");
        network.cut("a", "b");
        check(&network, "ac bc ca cb");
        network.isolate("c");
        check(&network, "");
        network.heal("a", "b");
        check(&network, "ab ba");
        network.rejoin("c");
        check(&network, "ab ac ba bc ca cb");
    }

    /// Asserts that exactly the pairs of nodes listed in `want` can reach each other.
    fn check(network: &Network, want: &str) {
        let names = ["a", "b", "c"];
        let pairs = names.iter().flat_map(|from| names.map(|to| (*from, to)));
        for (from, to) in pairs.filter(|(from, to)| from != to) {
            let wanted = want.split(' ').any(|pair| pair == format!("{from}{to}"));
            // Use a long timeout when a response is expected, because the machine may be busy.
            let timeout_seconds = if wanted { "60" } else { "0.3" };
            assert_eq!(reaches(network, from, to, timeout_seconds), wanted, "{from} to {to}");
        }
    }

    /// Whether `from` can reach `to`. No server listens on the port, so a reachable node refuses
    /// the connection immediately and an unreachable node causes a timeout.
    fn reaches(network: &Network, from: &str, to: &str, timeout_seconds: &str) -> bool {
        let script = format!("exec 3<>/dev/tcp/{}/1", network.address(to));
        let mut command = network.command(from, Path::new("timeout"));
        let ended =
            command.args([timeout_seconds, "bash", "-c", &script]).stderr(Stdio::null()).status();
        ended.expect("timeout runs").code() != Some(124)
    }
}
