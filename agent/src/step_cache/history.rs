//! Uses a file's timestamps to determine which of the job's steps wrote the file.
//!
//! Build tools compare modification times, so a cache key has to cover the order of those times.
//! The key cannot contain the times themselves, which differ in every run. Nor can the key contain
//! the exact order, because a parallel build writes its files in a different order each time. The
//! key therefore contains the order of the *steps* that wrote the files, and a fingerprint of each
//! step that wrote more than one of the files.
//! [`super::write_order`] checks the order within a step.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::stat::futimens;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use steading_cas::Blobs;

use super::stored_blobs::StoredBlobs;
use crate::mask::Secrets;
use crate::util::clock::nanoseconds;

pub(super) const SECOND_NS: i64 = 1_000_000_000;

/// How often and how long to wait for the next tick of the file system's clock.
const TICK_POLL: Duration = Duration::from_millis(1);
const TICK_POLLS_MAX: u32 = 50;

/// The steps that a job has started so far.
#[derive(Clone, Debug, Default)]
pub struct History {
    steps: Vec<Step>,
    /// True if the clock was set back or did not advance, so timestamps no longer identify steps.
    pub(super) is_unreliable: bool,
    pub(super) stored: StoredBlobs,
    /// The number of steps when this history was forked.
    forked_at: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// The step's start time. Files written by this step have this timestamp or a later one, and
    /// files written by earlier steps have older timestamps.
    since_ns: i64,
    /// Identifies what the step runs.
    pub(super) fingerprint: [u8; 32],
    pub(super) kind: Writer,
    /// `None` if the step's inputs are unknown.
    pub(super) observation: Option<Observation>,
}

/// The kind of program that writes a step's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// An action that the agent implements. Its files get their times from the agent.
    BuiltinAction,
    Action,
    Script,
}

/// What the step cache has learned about a finished step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    /// A hash of the step's definition and of the existing files that it used.
    pub(super) inputs: blake3::Hash,
    pub(super) is_hit: bool,
}

impl Step {
    pub(super) fn runs_processes(&self) -> bool {
        self.kind != Writer::BuiltinAction
    }
}

impl History {
    /// Records the start of a step. Waits for the next tick of the file system's clock, so that the
    /// step's files are newer than all existing files.
    pub async fn begin(&mut self, fingerprint: [u8; 32], kind: Writer) {
        let last_ns = self.steps.last().map(|step| step.since_ns);
        let now_ns = now_ns();
        self.is_unreliable |= last_ns.is_some_and(|last_ns| now_ns < last_ns);
        let tick_ns = tick_after(now_ns).await;
        self.is_unreliable |= tick_ns.is_none();
        let since_ns = tick_ns.unwrap_or(now_ns);
        self.steps.push(Step { since_ns, fingerprint, kind, observation: None });
    }

    /// Records the inputs of the current step, which has just ended.
    pub(crate) fn end(&mut self, observation: Option<Observation>) {
        if let Some(step) = self.steps.last_mut() {
            step.observation = observation;
        }
    }

    /// Returns a copy for a step that runs concurrently with others.
    pub(crate) fn fork(&self) -> Self {
        Self { forked_at: self.steps.len(), ..self.clone() }
    }

    /// Merges the history of a concurrent step that has ended. Timestamps cannot distinguish that
    /// step's files from the files of the steps that overlapped with it, so its fingerprint is
    /// mixed into the fingerprint of each overlapping step.
    pub(crate) fn join(&mut self, fork: Self) {
        let new = &fork.steps[fork.forked_at..];
        self.is_unreliable |= fork.is_unreliable;
        if self.steps.len() == fork.forked_at {
            self.steps.extend(new);
            return;
        }
        for step in self.steps.iter_mut().skip(fork.forked_at.saturating_sub(1)) {
            let all = [&*step].into_iter().chain(new).flat_map(|it| it.fingerprint);
            step.fingerprint = blake3::hash(&Vec::from_iter(all)).into();
            (step.kind, step.observation) = (Writer::Script, None);
        }
    }

    /// Removes results that contain a value which the job masked after storing them. With
    /// `is_urgent`, results that cannot be checked quickly are removed too.
    pub async fn forget_secrets(&self, blobs: &Blobs, secrets: &Secrets, is_urgent: bool) {
        self.stored.remove_secrets(blobs, secrets, is_urgent).await;
    }

    pub(super) fn steps(&self) -> &[Step] {
        &self.steps
    }

    pub(super) fn job_start_ns(&self) -> i64 {
        self.steps.first().map_or(0, |step| step.since_ns)
    }

    pub(super) fn step_start_ns(&self) -> i64 {
        self.steps.last().map_or(0, |step| step.since_ns)
    }

    /// Returns the step that was running at `time_ns`, with its index.
    pub(super) fn step_at(&self, time_ns: i64) -> Option<(usize, &Step)> {
        let index = self.steps.partition_point(|step| step.since_ns <= time_ns).checked_sub(1)?;
        Some((index, &self.steps[index]))
    }

    /// Whether `time_ns` lies between the job's start and `now_ns`. The start is rounded down if
    /// `time_ns` is a whole second, because archivers and installers drop fractions of a second.
    pub(super) fn contains(&self, time_ns: i64, now_ns: i64) -> bool {
        let start_ns = self.job_start_ns();
        let start_ns = if is_whole_second(time_ns) { whole_second(start_ns) } else { start_ns };
        (start_ns..=now_ns).contains(&time_ns)
    }
}

pub(super) fn whole_second(time_ns: i64) -> i64 {
    time_ns - time_ns.rem_euclid(SECOND_NS)
}

pub(super) fn is_whole_second(time_ns: i64) -> bool {
    time_ns == whole_second(time_ns)
}

/// Returns the nanoseconds since the Unix epoch.
pub(super) fn now_ns() -> i64 {
    clock_ns(ClockId::CLOCK_REALTIME)
}

/// Waits until new files get a time after `time_ns`, and returns that time.
async fn tick_after(time_ns: i64) -> Option<i64> {
    for _ in 0..TICK_POLLS_MAX {
        // Try twice. Since Linux 6.13, reading a file's timestamp makes the kernel use a
        // fine-grained timestamp for the next update, which avoids waiting for a tick.
        if let Some(tick_ns) = (0..2).map(|_| file_clock_ns()).find(|it| *it > time_ns) {
            return Some(tick_ns);
        }
        tokio::time::sleep(TICK_POLL).await;
    }
    None
}

/// Returns the timestamp that a file would get if it were written now. This timestamp can lag
/// behind `CLOCK_REALTIME_COARSE`.
fn file_clock_ns() -> i64 {
    static FILE: OnceLock<Option<File>> = OnceLock::new();
    let time = FILE.get_or_init(|| tempfile::tempfile().ok()).as_ref().and_then(|file| {
        futimens(file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW).ok()?;
        let metadata = file.metadata().ok()?;
        Some(nanoseconds(metadata.mtime(), metadata.mtime_nsec()))
    });
    time.unwrap_or_else(|| clock_ns(ClockId::CLOCK_REALTIME_COARSE))
}

fn clock_ns(clock: ClockId) -> i64 {
    let now = clock_gettime(clock).expect("Linux has had these clocks since 2.6.32");
    nanoseconds(now.tv_sec(), now.tv_nsec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_file_is_attributed_to_the_step_that_wrote_it() {
        let dir = tempfile::tempdir().unwrap();
        let (mut history, mut times) = (History::default(), Vec::new());
        for number in 0..20 {
            history.begin([0; 32], Writer::Script).await;
            let file = File::create(dir.path().join(number.to_string())).unwrap();
            let metadata = file.metadata().unwrap();
            times.push(nanoseconds(metadata.mtime(), metadata.mtime_nsec()));
        }
        let steps = times.iter().map(|time| history.step_at(*time).unwrap().0);
        assert!(steps.eq(0..20), "{times:?} {history:?}");
    }
}
