//! Who takes requests: the sockets that listen, and whose they are.

use std::collections::BTreeSet;
use std::fs;

use nix::unistd::Pid;

/// Tables of sockets, with the column that tells their state, its value for one that takes
/// requests, the column of the inode, and that of the address. Of `proc_pid_net(5)`.
const TABLES: [(&str, usize, &str, usize, usize); 5] = [
    ("tcp", 3, "0A", 9, 1),
    ("tcp6", 3, "0A", 9, 1),
    ("udp", 3, "07", 9, 1),
    ("udp6", 3, "07", 9, 1),
    ("unix", 3, "00010000", 6, 7),
];

/// From here on ports are given to who asks for none: of UDP mostly those who ask, and take no
/// requests. Linux's own bound.
const PORTS_GIVEN_MIN: u16 = 32_768;

/// Where servers of gRPC are that nobody gave another port.
const PORT_OF_GRPC: u16 = 50_051;

/// A socket that takes requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listener {
    /// Tells it from all others that there are.
    pub inode: String,
    /// Who shares no folder with it finds it too, by a number or name that can be known.
    pub is_public: bool,
    /// It is bound to all addresses of its network.
    pub is_wildcard: bool,
    /// Its port, if somebody chose that.
    pub port: Option<u16>,
    /// What else who uses it says: a port that was perhaps given, or the name of a file.
    pub name: String,
}

/// Lists the listeners in the network of the process `pid`, or of this process.
pub(crate) fn listeners(pid: Option<u32>) -> BTreeSet<Listener> {
    let dir = pid.map_or_else(|| "/proc/net".to_owned(), |pid| format!("/proc/{pid}/net"));
    let mut found = BTreeSet::new();
    for (table, state, open, inode, address) in TABLES {
        let text = fs::read_to_string(format!("{dir}/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            if fields.get(state) != Some(&open) {
                continue;
            }
            let Some(inode) = fields.get(inode) else { continue };
            let address = fields.get(address).copied().unwrap_or_default();
            let port =
                address.rsplit_once(':').and_then(|(_, port)| u16::from_str_radix(port, 16).ok());
            let name = match port.filter(|_| table != "unix") {
                Some(port) => port.to_string(),
                None => name_of(address).to_owned(),
            };
            let port = port.filter(|port| {
                (*port < PORTS_GIVEN_MIN || *port == PORT_OF_GRPC) && table != "unix"
            });
            let is_public = match table {
                "unix" => address.starts_with('@'),
                "udp" | "udp6" => port.is_some(),
                _ => true,
            };
            let host = address.split_once(':').filter(|_| table != "unix");
            let is_wildcard = host.is_some_and(|(host, _)| host.bytes().all(|digit| digit == b'0'));
            let inode = (*inode).to_owned();
            found.insert(Listener { inode, is_public, is_wildcard, port, name });
        }
    }
    found
}

/// At which ports somebody listens in the network of a process; none: that is not to be seen.
pub(crate) fn listening_of(pid: i64) -> Option<BTreeSet<u16>> {
    let tables =
        ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("/proc/{pid}/net/{table}")));
    let lines = tables.iter().flatten().flat_map(|text| text.lines().skip(1));
    let ports = lines.filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let (_, port) = fields.get(1)?.rsplit_once(':')?;
        u16::from_str_radix(port, 16).ok().filter(|_| fields.get(3) == Some(&"0A"))
    });
    tables[0].is_ok().then(|| ports.collect())
}

/// What people call a socket that has a file or a name. Screens have numbers.
fn name_of(address: &str) -> &str {
    match address.rsplit_once("/.X11-unix/X") {
        Some((_, screen)) => screen,
        None => address.rsplit(['/', '@']).next().unwrap_or_default(),
    }
}

/// Inodes of the sockets that a process has open.
pub(crate) fn sockets_of(pid: Pid) -> Vec<String> {
    let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else { return Vec::new() };
    let targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    let inode = |target: std::path::PathBuf| {
        let name = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        Some(name.to_owned())
    };
    targets.filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn who_listens_is_found_and_who_asks_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let before = listeners(None);
        let asking = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let own = sockets_of(Pid::this());
        assert!(own.len() >= 2, "{own:?}");
        let found = before.iter().filter(|found| own.contains(&found.inode));
        assert!(found.clone().any(|found| found.is_public) && found.count() < own.len());
        drop(asking);
    }
}
