//! Finds and kills the processes of jobs whose supervisor has died or cannot be relied on to kill
//! them.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::exec::limits::SlotCgroup;
use crate::exec::process_tree::{descendants, has_ended};
use crate::exec::{supervisor, uids};
use crate::process::TRACKING_VARIABLE;

/// A second marker variable for jobs under GitHub's runner, which overwrites [`TRACKING_VARIABLE`]
/// for its steps.
pub(crate) const STEADING_TRACKING_VARIABLE: &str = "STEADING_TRACKING_ID";

/// Interval in milliseconds and maximum number of polls while waiting for orphaned processes to
/// exit.
const POLL_MS: u64 = 10;
const POLLS_MAX: u32 = 3_000;

/// Criteria that identify the processes of jobs. A process matches if it meets any criterion.
#[derive(Debug)]
pub(crate) struct ProcessMatcher {
    /// Prefix of the value of [`TRACKING_VARIABLE`].
    pub(crate) tracking: String,
    /// UIDs that are dedicated to jobs.
    pub(crate) users: Range<u32>,
    pub(crate) group: Option<SlotCgroup>,
}

impl ProcessMatcher {
    /// Kills the matching processes and waits for them to exit. Supervisors are killed last,
    /// because a process without the marker variable can be found only as a supervisor's
    /// descendant. Returns the surviving processes as the error.
    pub(crate) async fn kill_all(&self) -> Result<(), Vec<Pid>> {
        let mut ticks = tokio::time::interval(Duration::from_millis(POLL_MS));
        for _ in 0..POLLS_MAX {
            ticks.tick().await;
            let (supervisors, others) = self.find();
            if supervisors.is_empty() && others.is_empty() {
                return Ok(());
            }
            let due = if others.is_empty() { supervisors } else { others };
            for pid in due {
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
        let (supervisors, others) = self.find();
        Err([supervisors, others].concat())
    }

    fn find(&self) -> (Vec<Pid>, Vec<Pid>) {
        let own = Pid::this();
        let numbers = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = numbers.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut found: Vec<Pid> =
            pids.map(Pid::from_raw).filter(|pid| self.is_marked(*pid)).collect();
        found.extend(self.group.iter().flat_map(SlotCgroup::members));
        found.retain(|pid| *pid != own && !has_ended(*pid));
        let (supervisors, mut others): (Vec<Pid>, Vec<Pid>) =
            found.into_iter().partition(|pid| is_supervisor(*pid));
        for supervisor in &supervisors {
            others.extend(descendants(*supervisor));
        }
        (supervisors, others)
    }

    fn is_marked(&self, pid: Pid) -> bool {
        let wanted = [TRACKING_VARIABLE, STEADING_TRACKING_VARIABLE]
            .map(|it| format!("{it}={}", self.tracking));
        // The read fails if the process has exited or belongs to another user.
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| wanted.iter().any(|it| variable.starts_with(it.as_bytes())))
            || (!self.users.is_empty()
                && user_of(pid).is_some_and(|user| uids::belongs_to(user, &self.users)))
    }
}

/// Returns the real UID of a process.
fn user_of(pid: Pid) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_ascii_whitespace().next()?.parse().ok()
}

fn is_supervisor(pid: Pid) -> bool {
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).any(|word| word == supervisor::SUB_COMMAND.as_bytes())
}
