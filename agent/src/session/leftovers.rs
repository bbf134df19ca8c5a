//! Processes of jobs whose supervisor is no more, or cannot be trusted to end them.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::limits::SlotGroup;
use crate::supervisor::tree::{descendants, has_ended};
use crate::{supervisor, uids};

/// Variable by which a process is known to belong to an agent's folder. GitHub's
/// runner uses the same name for the same purpose.
pub(super) const TRACKING_VARIABLE: &str = "RUNNER_TRACKING_ID";

/// The same where that runner runs, which gives its steps a value of its own.
pub(super) const LASTING_VARIABLE: &str = "STEADING_TRACKING_ID";

/// How often leftovers are looked for, milliseconds, and how often in all: they are
/// killed or their own supervisor is doing so.
const POLL_MS: u64 = 10;
const POLLS_MAX: u32 = 3_000;

/// By what the processes of jobs are known. Any of it is enough.
#[derive(Debug)]
pub(super) struct Marks {
    /// What the value of [`TRACKING_VARIABLE`] begins with.
    pub(super) tracking: String,
    /// Users that nobody but jobs runs as.
    pub(super) users: Range<u32>,
    pub(super) group: Option<SlotGroup>,
}

impl Marks {
    /// Kills them, and waits for their end. Supervisors come last: what has no mark of its own is
    /// found below them. Returns what cannot be killed.
    pub(super) async fn end(&self) -> Result<(), Vec<Pid>> {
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
        found.extend(self.group.iter().flat_map(SlotGroup::members));
        found.retain(|pid| *pid != own && !has_ended(*pid));
        let (supervisors, mut others): (Vec<Pid>, Vec<Pid>) =
            found.into_iter().partition(|pid| is_supervisor(*pid));
        for supervisor in &supervisors {
            others.extend(descendants(*supervisor));
        }
        (supervisors, others)
    }

    fn is_marked(&self, pid: Pid) -> bool {
        let wanted =
            [TRACKING_VARIABLE, LASTING_VARIABLE].map(|it| format!("{it}={}", self.tracking));
        // Of another user, or gone: no answer.
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| wanted.iter().any(|it| variable.starts_with(it.as_bytes())))
            || (!self.users.is_empty()
                && user_of(pid).is_some_and(|user| self.users.contains(&uids::of_job(user))))
    }
}

/// Whom it really runs as.
fn user_of(pid: Pid) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_ascii_whitespace().next()?.parse().ok()
}

fn is_supervisor(pid: Pid) -> bool {
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).any(|word| word == supervisor::SUB_COMMAND.as_bytes())
}
