//! Measures, pauses and kills the processes of one job.

use std::fs;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::fs::makedev;

use super::RunningJob;
use super::measure::kib_field;
use super::policy::Estimate;
use super::tmpfs::JobTmpfs;
use crate::exec::isolation::is_init;
use crate::exec::limits::SlotCgroup;
use crate::exec::process_tree::{descendants, parent_of, signal_all, stop_running};

/// The descendants of a slot's supervisors, and their tmpfs mounts.
#[derive(Debug)]
pub(super) struct Job {
    supervisors: Vec<Pid>,
    tmpfs: JobTmpfs,
    /// The job's own memory cgroup, which makes measurements both fast and exact.
    cgroup: Option<SlotCgroup>,
}

/// Keeps a job's processes stopped until this value is dropped.
#[derive(Debug)]
pub(super) struct Pause {
    supervisors: Vec<Pid>,
    stopped: Vec<Pid>,
}

impl Job {
    pub(super) fn new(job: &RunningJob) -> Self {
        let tmpfs = JobTmpfs::of(processes(&job.supervisors));
        Self { supervisors: job.supervisors.clone(), tmpfs, cgroup: job.cgroup.clone() }
    }

    /// Estimates the job's memory from the kernel's counters. This is fast, but the counters do not
    /// show which pages several processes share.
    pub(super) fn estimate(&self) -> Estimate {
        if self.cgroup.is_some() {
            return self.measure();
        }
        let all = Vec::from_iter(processes(&self.supervisors).map(resident));
        let files = self.tmpfs.bytes();
        let largest = all.iter().map(|(anonymous, shared)| anonymous + files.max(*shared)).max();
        let sum: u64 = all.iter().map(|(anonymous, shared)| anonymous + shared).sum();
        Estimate { min: largest.unwrap_or(files), max: sum + files }
    }

    /// Measures the job's memory, counting each page once. Without a cgroup this is slow, because
    /// the kernel walks the page tables of every process.
    pub(super) fn measure(&self) -> Estimate {
        if let Some(bytes) = self.cgroup.as_ref().map(SlotCgroup::used_bytes) {
            return Estimate { min: bytes, max: bytes };
        }
        let files = self.tmpfs.bytes();
        let of_process = |pid| {
            self.proportional_bytes(pid).unwrap_or_else(|| {
                let (anonymous, shared) = resident(pid);
                anonymous + shared.saturating_sub(files)
            })
        };
        let bytes = files + processes(&self.supervisors).map(of_process).sum::<u64>();
        Estimate { min: bytes, max: bytes }
    }

    /// Stops the processes that are running. Those that are already stopped, by the job itself or
    /// by an expired lease, stay stopped after the pause.
    pub(super) fn pause(&self) -> Pause {
        let stopped = self.supervisors.iter().copied().flat_map(stop_running).collect();
        Pause { supervisors: self.supervisors.clone(), stopped }
    }

    /// Kills the processes and frees the files in the job's tmpfs mounts. The job's init process
    /// survives, so that later steps can run.
    pub(super) fn kill(&self) {
        // Stop the processes first, so that none can fork or react to the death of another.
        let _pause = self.pause();
        signal_all(&Vec::from_iter(step_processes(&self.supervisors)), Signal::SIGKILL);
        self.tmpfs.release();
    }

    /// Returns a process's share of anonymous and shared memory, without the mapped files of the
    /// job's tmpfs mounts. Returns `None` if the agent may not inspect the process.
    fn proportional_bytes(&self, pid: Pid) -> Option<u64> {
        let rollup = read(pid, "smaps_rollup");
        let (anonymous, shared) =
            (kib_field(&rollup, "Pss_Anon:")?, kib_field(&rollup, "Pss_Shmem:")?);
        let mappings = if shared > 0 { read(pid, "smaps") } else { String::new() };
        let files = mapped_bytes(&mappings, |device| self.tmpfs.contains(device));
        Some(anonymous + shared.saturating_sub(files))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        signal_all(&self.stopped, Signal::SIGCONT);
        // A lease may have expired during the pause. Wake the supervisors, which then stop the
        // processes of such a job again.
        signal_all(&self.supervisors, Signal::SIGCHLD);
    }
}

/// Returns the descendants of the supervisors, except for their init processes.
pub(super) fn step_processes(supervisors: &[Pid]) -> impl Iterator<Item = Pid> {
    let is_child = |pid| parent_of(pid).is_some_and(|parent| supervisors.contains(&parent));
    processes(supervisors).filter(move |pid| !(is_child(*pid) && is_init(*pid)))
}

fn processes(supervisors: &[Pid]) -> impl Iterator<Item = Pid> {
    supervisors.iter().copied().flat_map(descendants)
}

/// Returns the resident anonymous and shared memory of a process in bytes, or 0 if it has exited.
fn resident(pid: Pid) -> (u64, u64) {
    let status = read(pid, "status");
    ["RssAnon:", "RssShmem:"].map(|name| kib_field(&status, name).unwrap_or(0)).into()
}

/// Sums the proportional sizes of the mappings in an `smaps` file whose device is selected.
fn mapped_bytes(smaps: &str, is_selected: impl Fn(u64) -> bool) -> u64 {
    let device = |line: &str| {
        let (major, minor) = line.split_ascii_whitespace().nth(3)?.split_once(':')?;
        Some(makedev(u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?))
    };
    let (mut counts, mut bytes) = (false, 0);
    for line in smaps.lines() {
        match device(line) {
            Some(device) => counts = is_selected(device),
            None if counts => bytes += kib_field(line, "Pss:").unwrap_or(0),
            None => (),
        }
    }
    bytes
}

fn read(pid: Pid, file: &str) -> String {
    // The names of processes and mapped files need not be UTF-8.
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;
    use crate::exec::process_tree::is_stopped;

    #[test]
    fn only_mappings_of_the_selected_device_are_summed() {
        let smaps = "7f00-7f10 rw-s 00000000 00:1a 5 /dev/shm/a\nRss: 8 kB\nPss: 4 kB\n\
                     Pss_Dirty: 4 kB\nVmFlags: rd wr sh mr\n\
                     7f10-7f20 rw-s 00000000 00:01 6 /memfd:b (deleted)\nPss: 64 kB\n";
        assert_eq!(mapped_bytes(smaps, |device| device == makedev(0, 26)), 4 << 10);
    }

    #[test]
    fn forked_memory_counts_once_and_a_pause_resumes_only_what_it_stopped() {
        // The inner shell holds 16 MiB, which its four subshells share.
        let script = "(x=$(head -c 16M /dev/zero | tr '\\0' x); \
                      for i in 1 2 3 4; do read -u 3 & done; echo $!; wait) 3<&0; :";
        let mut shell = Command::new("bash");
        shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        let line = BufReader::new(shell.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let suspended = Pid::from_raw(line.parse().unwrap());
        signal_all(&[suspended], Signal::SIGSTOP);
        while !is_stopped(suspended) {
            std::thread::yield_now();
        }

        let supervisors = vec![Pid::from_raw(shell.id().cast_signed())];
        let job = Job { supervisors, tmpfs: JobTmpfs::default(), cgroup: None };
        let pause = job.pause();
        let (paused, estimate, exact) = (pause.stopped.len(), job.estimate(), job.measure().max);
        drop(pause);
        let stopped = Vec::from_iter(processes(&job.supervisors).filter(|pid| is_stopped(*pid)));
        job.kill();
        shell.wait().unwrap();
        assert_eq!((paused, stopped), (4, vec![suspended]));
        assert!(exact >= 16 << 20 && exact < estimate.max / 2, "{exact} of {estimate:?}");
    }
}
