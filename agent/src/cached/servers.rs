//! Detects servers that a job started on this machine. The cache assumes that responses from
//! external servers stay valid for the step's `max-age` (a day by default), but a job's own server
//! may respond differently in every run.
//!
//! A cached step with `network` runs in its job's network. The step's result is neither stored nor
//! reused while the job or one of its containers runs a server there. If the job shares the host's
//! network, the same applies to every socket that was opened after the job started, because a
//! daemon such as Docker may have opened it for the job.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use nix::unistd::Pid;

use crate::exec::isolation::Namespaces;
use crate::exec::process_tree::descendants;
use crate::sandbox::is_meant;
use crate::sandbox::listening::{Listener, listeners, sockets_of};

/// What took requests when a job began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Before(BTreeSet<String>);

impl Before {
    /// To be called before the job's first step.
    pub(super) fn now() -> Self {
        Self(listeners(None).into_iter().map(|found| found.inode).collect())
    }
}

/// The processes and the network of a running job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunningJob {
    supervisor: Option<u32>,
    /// The init process of the job's namespaces.
    init: Option<u32>,
    has_own_network: bool,
}

impl RunningJob {
    pub(super) fn new(supervisor: Option<u32>, namespaces: Option<&Namespaces>) -> Self {
        let has_own_network = namespaces.is_some_and(|it| it.network().is_some());
        Self { supervisor, init: namespaces.map(Namespaces::init), has_own_network }
    }

    /// Returns a process in the job's network, or `None` if the job uses the host's network.
    pub(super) fn network(self) -> Option<u32> {
        self.init.filter(|_| self.has_own_network)
    }

    /// Lists the processes that the job's steps started.
    fn processes(self) -> Vec<Pid> {
        let pid = |id: Option<u32>| i32::try_from(id?).ok().map(Pid::from_raw);
        let mut all = pid(self.supervisor).map(descendants).unwrap_or_default();
        all.retain(|process| Some(*process) != pid(self.init));
        all
    }
}

/// Begins why a step is not cached that could ask one.
const SERVED: &str = "an earlier step started a server that cached steps cannot reach";

/// Programs that see or end other processes.
pub(super) const ASKS_FOR_PROCESSES: [&str; 8] =
    ["fuser", "kill", "killall", "lsof", "pgrep", "pidof", "pkill", "ps"];

/// Why a step that has no network is to run without a cache: below the supervisor somebody listens
/// at a port that was chosen, or where one of these words says.
pub(super) fn served(job: RunningJob, words: &BTreeSet<String>) -> Option<String> {
    let left = job.processes();
    if !left.is_empty()
        && let Some(asks) = ASKS_FOR_PROCESSES.iter().find(|program| words.contains(**program))
    {
        return Some(format!(
            "the step uses `{asks}`, but processes started by earlier steps are hidden from cached \
             steps"
        ));
    }
    let own: Vec<String> = left.into_iter().flat_map(sockets_of).collect();
    // The kernel looks through all connections that the machine might have for the list.
    if own.is_empty() {
        return None;
    }
    let open = listeners(job.network()).into_iter().filter(|found| match found.port {
        Some(port) => is_meant(port),
        None => is_said(&found.name, words),
    });
    let open: BTreeMap<String, String> = open.map(|found| (found.inode, found.name)).collect();
    let place = own.iter().find_map(|socket| open.get(socket))?;
    Some(format!("{SERVED} (listening on {place})"))
}

/// Whether one of these words names a socket. Those without a file are written as `\\0NAME`.
pub(super) fn is_said(name: &str, words: &BTreeSet<String>) -> bool {
    let is_without_file = |word: &String| word.strip_suffix(name).is_some_and(is_nul);
    words.contains(name) || (name.len() > 1 && words.iter().any(is_without_file))
}

/// As programs write it, without the backslash.
fn is_nul(text: &str) -> bool {
    matches!(text, "0" | "00" | "000" | "x00" | "u0000")
}

/// Whether a step with `network` could reach a server that was started for a job. `before` lists
/// the host's listeners at the start of this job, if they are known.
pub(super) fn are_there(job: RunningJob, before: Option<&Before>) -> bool {
    let open = listeners(job.network());
    let own: BTreeSet<String> = job.processes().into_iter().flat_map(sockets_of).collect();
    if open.iter().any(|found| own.contains(&found.inode)) {
        return true;
    }
    if job.has_own_network {
        // The agent forwards the host's ports from loopback addresses, and the ports of the job's
        // containers from all addresses.
        let of_agent = BTreeSet::from_iter(sockets_of(Pid::this()));
        let leads_to_host =
            |found: &Listener| !found.is_wildcard && of_agent.contains(&found.inode);
        return open.iter().any(|found| found.is_public && !leads_to_host(found));
    }
    let of_jobs: BTreeSet<_> = descendants(Pid::this()).into_iter().flat_map(sockets_of).collect();
    let is_found = |found: &Listener| found.is_public && of_jobs.contains(&found.inode);
    if open.iter().any(is_found) {
        return true;
    }
    let Some(Before(before)) = before else { return false };
    let new = open.iter().filter(|found| found.is_public && !before.contains(&found.inode));
    let new: BTreeSet<&String> = new.map(|found| &found.inode).collect();
    !new.is_empty() && !new.is_subset(&sockets_of(Pid::this()).iter().collect())
}

/// Names of the processes below a supervisor that are at work in this folder.
pub(super) fn working_in(job: RunningJob, dir: &Path) -> Option<String> {
    let working = job.processes().into_iter().filter(|pid| {
        fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|folder| folder.starts_with(dir))
    });
    let names = working.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).ok());
    let names: BTreeSet<String> = names.map(|name| name.trim().to_owned()).collect();
    (!names.is_empty()).then(|| names.into_iter().collect::<Vec<_>>().join("`, `"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use steading_capabilities::skip;

    use super::*;

    #[test]
    fn a_server_of_the_job_is_found_and_another_is_not() {
        let serve = "for my $port (20000..30000) { IO::Socket::INET->new(Listen => 1, \
            LocalAddr => qq(127.0.0.1:$port)) and print(qq($port\n)) and close(STDOUT) and sleep 1000 }";
        let mut server = Command::new("perl");
        server.args(["-MIO::Socket::INET", "-e", serve]).stdout(std::process::Stdio::piped());
        let Ok(mut server) = server.spawn() else { return skip("perl", "Perl is not installed") };
        let mut port = String::new();
        let mut said = server.stdout.take().unwrap();
        std::io::Read::read_to_string(&mut said, &mut port).unwrap();
        let below = |supervisor| RunningJob::new(Some(supervisor), None);
        let found = served(below(std::process::id()), &BTreeSet::new());
        // It has nobody below it.
        let others = served(below(server.id()), &BTreeSet::new());
        server.kill().unwrap();
        server.wait().unwrap();
        assert_eq!(
            (found, others),
            (Some(format!("{SERVED} (listening on {})", port.trim())), None)
        );
    }
}
