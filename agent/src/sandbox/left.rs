//! The processes that a command leaves running, as seen by process 1 of its sandbox.
//!
//! All of them are killed with the sandbox. An idle server counts as finished. If any other process
//! still runs after five seconds, the result is not stored and the step runs again without the
//! cache.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::knocks::Knocks;
use super::listening::{listeners, listening_of, sockets_of};
use super::unseen::Missed;

/// Most names of processes that are told.
const NAMES_MAX: usize = 5;

/// Ports of servers that compilers start for themselves, and again where they are missing: sccache's
/// and Kotlin's.
const OF_COMPILERS: [RangeInclusive<u16>; 2] = [4_226..=4_226, 17_001..=17_999];

/// Whether a server at this port is there for others.
pub(crate) fn is_meant(port: u16) -> bool {
    !OF_COMPILERS.iter().any(|ports| ports.contains(&port))
}

/// What the agent is told of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// Names of what was killed at its work, and might have written more.
    pub cut_short: Option<String>,
    /// The port of a server that waited for requests.
    pub port: Option<u16>,
    /// What else waited for them: only who knows these names finds it.
    #[serde(default)]
    pub names: BTreeSet<String>,
    /// It asked for somebody on the network, where there was none.
    #[serde(default)]
    pub sought: bool,
    /// Ports at which it asked in vain, and had no server of its own at another time.
    #[serde(default)]
    pub refused: BTreeSet<u16>,
    /// A program that it looked for and would have found outside.
    #[serde(default)]
    pub missed: Option<Missed>,
}

impl Running {
    /// Nothing where no file tells of something. To be called outside of the sandbox. `in_job_network`
    /// is a process in the job's network.
    pub fn read(file: &Path, in_job_network: u32) -> Self {
        let told = fs::read(file).unwrap_or_default();
        if told.is_empty() {
            return Self::default();
        }
        // A program of another version tells names alone.
        let names = || Some(String::from_utf8_lossy(&told).into_owned());
        let mut it: Self = serde_json::from_slice(&told)
            .unwrap_or_else(|_| Self { cut_short: names(), ..Self::default() });
        // Without a sandbox it would have found who listens there.
        it.sought |= !it.refused.is_empty()
            && listening_of(in_job_network.into())
                .is_none_or(|open| !open.is_disjoint(&it.refused));
        it
    }

    /// Describes the idle servers among the processes `left`. With `network`, the sandbox also sees
    /// the job's listeners, which are ignored.
    pub(super) fn served(left: &Left) -> Self {
        let own: BTreeSet<String> =
            left.0.keys().flat_map(|pid| sockets_of(Pid::from_raw(*pid))).collect();
        let mut open = listeners(None);
        open.retain(|found| own.contains(&found.inode));
        let port = open.iter().find_map(|found| found.port.filter(|port| is_meant(*port)));
        let names = open.into_iter().filter(|found| found.port.is_none()).map(|found| found.name);
        Self { port, names: names.collect(), ..Self::default() }
    }
}

/// All processes but process 1, with what tells whether they do something.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Left(BTreeMap<i32, Process>);

#[derive(Debug, PartialEq, Eq)]
struct Process {
    name: String,
    parent: i32,
    /// Of the processor, in ticks of the clock.
    used: u64,
}

impl Left {
    pub(super) fn now() -> Self {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let others = pids.filter(|pid: &i32| *pid != 1);
        Self(others.filter_map(|pid| Some((pid, process(pid)?))).collect())
    }

    /// Whether these are servers that wait for requests, and what they started. Nobody can ask
    /// them any more, so they are done: Gradle's daemon, say, or a compiler's.
    pub(super) fn only_serves(&self) -> bool {
        let open: BTreeSet<String> = listeners(None).into_iter().map(|found| found.inode).collect();
        let serves =
            |pid: i32| sockets_of(Pid::from_raw(pid)).iter().any(|socket| open.contains(socket));
        let servers: BTreeSet<i32> = self.0.keys().copied().filter(|pid| serves(*pid)).collect();
        self.0.keys().all(|pid| {
            let above = std::iter::successors(Some(*pid), |pid| Some(self.0.get(pid)?.parent));
            above.take(self.0.len() + 1).any(|pid| servers.contains(&pid))
        })
    }

    /// For people.
    pub(super) fn names(&self) -> String {
        let names: BTreeSet<&str> = self.0.values().map(|process| process.name.as_str()).collect();
        names.into_iter().take(NAMES_MAX).collect::<Vec<_>>().join("`, `")
    }
}

/// None for one that has ended.
fn process(pid: i32) -> Option<Process> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    parse(&stat)
}

/// Of `proc_pid_stat(5)`. A name may hold anything, parentheses too.
fn parse(stat: &str) -> Option<Process> {
    let (begin, rest) = stat.rsplit_once(") ")?;
    let name = begin.split_once('(')?.1.to_owned();
    let fields: Vec<&str> = rest.split(' ').collect();
    if matches!(*fields.first()?, "Z" | "X") {
        return None;
    }
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    Some(Process { name, parent: fields.get(1)?.parse().ok()?, used: number(11)? + number(12)? })
}

/// Whether anybody in this network asked for what is not in it. In one that has nobody else: a
/// machine that no route leads to, or a server that listens on this one outside of the sandbox. Who
/// has a server of its own may ask at a closed port on purpose: then the ports are answered.
pub(super) fn sought(knocks: &Knocks) -> (bool, BTreeSet<u16>) {
    let text = fs::read_to_string("/proc/net/snmp").unwrap_or_default();
    let count = |table: &str, name: &str| {
        let mut rows = text.lines().filter_map(|line| line.strip_prefix(table));
        let names = rows.next().unwrap_or_default().split_ascii_whitespace();
        let values = rows.next().unwrap_or_default().split_ascii_whitespace();
        let found = names.zip(values).find(|(known, _)| *known == name);
        found.map_or(0, |(_, value)| value.parse().unwrap_or(usize::MAX))
    };
    let (refusals, (heard, ports)) = (count("Tcp:", "AttemptFails"), knocks.in_vain());
    let sought = count("Ip:", "OutNoRoutes") > 0
        || count("Udp:", "NoPorts") > 0
        || refusals > 0 && (count("Tcp:", "PassiveOpens") == 0 || heard < refusals);
    (sought, ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name_is() {
        let stat = "17 (a) b (c) S 3 17 17 0 -1 4194560 100 0 0 0 41 2 0 0 20 0 1 0 5 6 7";
        let want = Process { name: "a) b (c".to_owned(), parent: 3, used: 43 };
        assert_eq!(parse(stat), Some(want));
        assert_eq!(parse(&stat.replace(" S ", " Z ")), None);
    }
}
