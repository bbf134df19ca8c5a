//! Derives a job's `/etc/hosts`, `/etc/resolv.conf` and `/etc/nsswitch.conf` from the host's.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use super::HOST_NAME;
use super::addresses::{HOST_LOOPBACK, NAME_SERVERS};

pub(super) const DNS_PORT: u16 = 53;

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";

/// The host's configuration of name resolution. It is read for each job, because it changes when a
/// machine joins another network.
#[derive(Debug, Default)]
pub(super) struct NameFiles {
    pub(super) machine_name: String,
    pub(super) hosts: String,
    pub(super) resolv_conf: String,
    pub(super) nsswitch_conf: String,
}

impl NameFiles {
    pub(super) fn of_host() -> Self {
        let read =
            |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        let machine_name = nix::unistd::gethostname().unwrap_or_default();
        Self {
            machine_name: machine_name.to_string_lossy().into_owned(),
            hosts: read(HOSTS),
            resolv_conf: read(RESOLV_CONF),
            nsswitch_conf: read(NSSWITCH_CONF),
        }
    }

    pub(super) fn for_own_network(&self) -> Vec<(PathBuf, String)> {
        let files = [(HOSTS, self.job_hosts()), (RESOLV_CONF, self.job_resolv_conf())];
        let files = files.into_iter().chain(self.job_nsswitch_conf().map(|it| (NSSWITCH_CONF, it)));
        files.map(|(path, text)| (path.into(), text)).collect()
    }

    pub(super) fn for_shared_network(&self) -> Vec<(PathBuf, String)> {
        let hosts = format!("{}\n{} {HOST_NAME}\n", self.hosts.trim_end(), Ipv4Addr::LOCALHOST);
        vec![(HOSTS.into(), hosts)]
    }

    /// Returns the name servers that the host uses, in order.
    pub(super) fn name_servers(&self) -> Vec<SocketAddr> {
        let parse = |line| {
            let mut words = words(line);
            let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
            match address.split_once('%') {
                // The C library converts the interface name of a link-local address.
                Some(_) => (address, DNS_PORT).to_socket_addrs().ok()?.next(),
                None => Some(SocketAddr::new(address.parse().ok()?, DNS_PORT)),
            }
        };
        let servers = self.resolv_conf.lines().filter_map(parse).take(NAME_SERVERS.len());
        let servers = Vec::from_iter(servers);
        if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()] } else { servers }
    }

    /// Returns the addresses of `name` in the host's `/etc/hosts`.
    pub(super) fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let parse = |line| {
            let mut words = words(line);
            let address = words.next()?.parse().ok()?;
            words.any(|word| word.eq_ignore_ascii_case(name)).then_some(address)
        };
        self.hosts.lines().filter_map(parse).collect()
    }

    /// The machine's name must resolve to the job, whose servers often advertise that name.
    fn job_hosts(&self) -> String {
        let is_machine = |word: &&str| word.eq_ignore_ascii_case(&self.machine_name);
        let mut lines = Vec::new();
        for line in self.hosts.lines() {
            let mut words = Vec::from_iter(words(line));
            let address = words.first().and_then(|word| word.parse::<IpAddr>().ok());
            if address.is_some_and(|address| !address.is_loopback()) {
                words.retain(|word| !is_machine(word));
            }
            // An agent that runs in a job already has an entry for the host.
            words.retain(|word| *word != HOST_NAME);
            if words.len() > 1 {
                lines.push(words.join(" "));
            }
        }
        for name in ["localhost", &self.machine_name] {
            if !name.is_empty() && !self.addresses_of(name).iter().any(IpAddr::is_loopback) {
                lines.push(format!("{} {name}", Ipv4Addr::LOCALHOST));
            }
        }
        lines.push(format!("{HOST_LOOPBACK} {HOST_NAME}\n"));
        lines.join("\n")
    }

    fn job_resolv_conf(&self) -> String {
        let servers = NAME_SERVERS.iter().take(self.name_servers().len());
        let servers = servers.map(|address| format!("nameserver {address}\n"));
        let is_option = |line: &&str| words(line).next().is_some_and(|word| word != "nameserver");
        let options = self.resolv_conf.lines().filter(is_option).map(|line| format!("{line}\n"));
        servers.chain(options).collect()
    }

    /// Puts `/etc/hosts` before sources such as systemd-resolved, which answer from the host's
    /// file. Returns `None` if no change is needed.
    fn job_nsswitch_conf(&self) -> Option<String> {
        let is_late = |line: &&str| {
            line.strip_prefix("hosts:").is_some_and(|rest| words(rest).next() != Some("files"))
        };
        let line = self.nsswitch_conf.lines().find(is_late)?;
        Some(self.nsswitch_conf.replace(line, &line.replacen("hosts:", "hosts: files ", 1)))
    }
}

/// Returns the words of a line before its comment.
fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(['#', ';']).next().unwrap_or_default().split_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_name_resolves_to_the_job_and_other_entries_stay() {
        let hosts = "# Managed\n127.0.0.1\tlocalhost\n10.0.0.5 pod\n10.0.0.5 forge pod # alias\n";
        let files =
            NameFiles { machine_name: "pod".into(), hosts: hosts.into(), ..NameFiles::default() };
        assert_eq!(
            files.job_hosts(),
            "127.0.0.1 localhost\n10.0.0.5 forge\n127.0.0.1 pod\n\
             198.19.128.2 host.steading.internal\n"
        );
    }

    #[test]
    fn name_servers_are_replaced_and_options_stay() {
        let text = "# Generated\nnameserver 127.0.0.53\nnameserver fd00::1\nnameserver bad\n\
                    search svc.cluster.local\noptions ndots:5";
        let files = NameFiles { resolv_conf: text.into(), ..NameFiles::default() };
        let servers = ["127.0.0.53:53", "[fd00::1]:53"].map(|server| server.parse().unwrap());
        assert_eq!(files.name_servers(), servers);
        assert_eq!(
            files.job_resolv_conf(),
            "nameserver 198.19.129.1\nnameserver 198.19.129.2\nsearch svc.cluster.local\n\
             options ndots:5\n"
        );
    }

    #[test]
    fn host_without_name_servers_uses_its_loopback_interface() {
        assert_eq!(NameFiles::default().name_servers(), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn hosts_file_becomes_the_first_source() {
        let job = |text: &str| {
            NameFiles { nsswitch_conf: text.into(), ..NameFiles::default() }.job_nsswitch_conf()
        };
        assert_eq!(job("passwd: files\nhosts:  files dns\n"), None);
        assert_eq!(job("hosts:resolve files\n").unwrap(), "hosts: files resolve files\n");
    }
}
