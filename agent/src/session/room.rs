//! Monitors free space on the agent's disk.
//!
//! When the disk is nearly full, the agent first empties its own store. If that is not enough, the
//! agent declines jobs and reports the reason. The agent of `stead run` keeps accepting jobs,
//! because no other agent could run them.
//!
//! The agent records when the disk was full and which job filled it. The agent blames the job that
//! uses the most of the exhausted resource (bytes or inodes), provided that removing the job's
//! files would free enough. If that job fails, its failure message says that the disk was full.
//! Other jobs that failed in a step while the disk was full are retried. A job that keeps the disk
//! full is stopped if other jobs are running or waiting.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::fcntl::posix_fallocate;
use parking_lot::Mutex;
use steading_base::blocking;
use steading_base::now_ms;
use steading_cas::{Usage, usage};
use steading_model::{Conclusion, FailureClass};
use steading_pipeline::job::StepResult;
use tokio::time::MissedTickBehavior;

use super::Agent;
use super::held::{Held, Key, key};
use crate::config::ContainersSetting;
use crate::disk::{Look, MIB};
use crate::observed::Health;
use crate::runner::JobEnd;

/// Interval between disk checks.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of consecutive checks that must find the disk full before a job is stopped. Most programs
/// exit by themselves when a write fails.
const FULL_LOOKS_MAX: u32 = 5;

/// How long a declined job is assumed to be waiting for this agent. This exceeds the coordinator's
/// delay before it offers the job again.
const DECLINED_FOR: Duration = Duration::from_secs(90);

/// Maximum number of recorded full-disk periods. This covers several minutes of a disk that fills
/// up every other second.
const FULL_TIMES_MAX: usize = 200;

/// Space reserved for logs on a developer's machine.
const OWN_RESERVE_BYTES: u64 = 1 << 20;

/// Tracks the state of the disk, and any other reason why the agent cannot accept jobs.
#[derive(Debug, Default)]
pub(super) struct Room {
    seen: Mutex<Seen>,
    /// Receives the reason why the agent is not accepting jobs.
    health: Health,
}

#[derive(Debug, Default)]
struct Seen {
    /// Set while the disk is nearly full, with a description of the shortage.
    lack: Option<String>,
    /// Any other reason not to accept jobs, such as an unavailable container engine.
    other: Option<String>,
    /// The fault found by the last health check.
    fault: Option<String>,
    /// When a job was last declined for lack of disk space.
    declined_at: Option<Instant>,
    /// The time of the last disk check.
    looked_ms: u64,
    /// The periods in which the disk was full, oldest first.
    full: VecDeque<Full>,
}

impl Room {
    pub(super) fn new(health: Health) -> Self {
        Self { health, ..Self::default() }
    }

    /// Describes the shortage if the disk is nearly full.
    pub(super) fn lack(&self) -> Option<String> {
        self.seen.lock().lack.clone()
    }

    /// Sets or clears a reason not to accept jobs that is unrelated to the disk.
    pub(super) fn keeps_out(&self, why: Option<String>) {
        self.note(|seen| &mut seen.other, why);
    }

    /// Sets or clears the fault found by [`Agent::check_health`].
    pub(super) fn has_fault(&self, fault: Option<String>) {
        self.note(|seen| &mut seen.fault, fault);
    }

    /// Sets or clears one of the reasons not to accept jobs, and logs any change.
    fn note(&self, which: fn(&mut Seen) -> &mut Option<String>, why: Option<String>) {
        let mut seen = self.seen.lock();
        if why.is_some() != which(&mut seen).is_some() {
            tell(why.as_ref());
        }
        *which(&mut seen) = why;
        self.health.lacks(seen.lack());
    }

    /// Returns the reason why the agent is not accepting jobs, if any.
    pub(super) fn why_unfit(&self) -> Option<String> {
        self.seen.lock().lack()
    }

    /// Returns the reason to decline an offered job, if any, and records a decline due to disk
    /// space.
    pub(super) fn decline(&self) -> Option<String> {
        let mut seen = self.seen.lock();
        seen.declined_at = seen.lack.as_ref().map(|_| Instant::now());
        seen.lack()
    }

    fn has_declined(&self) -> bool {
        self.seen.lock().declined_at.is_some_and(|at| at.elapsed() < DECLINED_FOR)
    }

    fn see(&self, look: &Look, dir: &Path) {
        self.note(|seen| &mut seen.lack, look.lack(dir));
        self.seen.lock().date(look.is_full(), now_ms());
    }

    /// Records the job that filled the disk. The first job recorded is kept, because later
    /// measurements can miss files that were deleted in the meantime.
    fn blame(&self, job: Key, used: Usage) {
        if let Some(full) = self.seen.lock().full.back_mut() {
            full.by.get_or_insert((job, used));
        }
    }
}

impl Seen {
    /// Returns the highest-priority reason not to accept jobs.
    fn lack(&self) -> Option<String> {
        self.lack.as_ref().or(self.fault.as_ref()).or(self.other.as_ref()).cloned()
    }

    fn date(&mut self, is_full: bool, now_ms: u64) {
        let lasting = self.full.back_mut().filter(|full| full.until_ms == u64::MAX);
        match (lasting, is_full) {
            (Some(full), false) => full.until_ms = now_ms,
            (None, true) => {
                if self.full.len() >= FULL_TIMES_MAX {
                    self.full.pop_front();
                }
                let from_ms = self.looked_ms;
                self.full.push_back(Full { from_ms, until_ms: u64::MAX, by: None });
            }
            _ => (),
        }
        self.looked_ms = now_ms;
    }

    /// Returns the latest full-disk period that overlaps the given interval.
    fn full_in(&self, from_ms: u64, until_ms: u64) -> Option<Full> {
        let meets = |full: &&Full| full.from_ms <= until_ms && from_ms <= full.until_ms;
        self.full.iter().rev().find(meets).copied()
    }
}

/// A period in which the disk was full.
#[derive(Clone, Copy, Debug)]
struct Full {
    /// The times of the last check before the period and of the first check after it, in Unix
    /// milliseconds like step times. The end is [`u64::MAX`] while the disk is still full.
    from_ms: u64,
    until_ms: u64,
    /// The job that filled the disk, if any, and its usage. This is recorded early because its
    /// files may be gone by the time another job fails.
    by: Option<(Key, Usage)>,
}

impl Agent {
    /// Monitors the disk until a fatal problem occurs, and returns that problem. On a developer's
    /// machine, where jobs have no limits, it does nothing and never returns.
    pub(super) async fn keep_room(&self) -> anyhow::Error {
        if !self.keeps_room() {
            return std::future::pending().await;
        }
        let dir = &self.config.data_dir;
        let mut ticks = tokio::time::interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut full = 0_u32;
        loop {
            ticks.tick().await;
            // Run the health check first, because it is the only disk access here with a timeout.
            if let Err(hangs) = self.examine().await {
                return hangs;
            }
            if !self.home.is_there() {
                return anyhow::anyhow!(
                    "data directory `{}` was removed or replaced while the agent was running; \
                     restart the agent",
                    dir.display()
                );
            }
            if self.slots.are_all_lost() {
                return anyhow::anyhow!(
                    "no usable slots are left because none could be cleaned up; restart the agent"
                );
            }
            let Some(look) = self.look(true).await else { continue };
            full = if look.is_full() { full + 1 } else { 0 };
            match full {
                0 => (),
                // Measure the jobs' usage only occasionally, because they may have many files.
                1 => drop(self.full_by(look).await),
                looks if looks.is_multiple_of(FULL_LOOKS_MAX) => self.end_largest(look).await,
                _ => (),
            }
        }
    }

    /// Checks the disk immediately. Used at startup and after files have been deleted.
    pub(super) async fn look_for_room(&self) {
        if self.keeps_room() {
            self.look(true).await;
        } else if Look::at(&self.config.data_dir).is_ok_and(|look| !look.is_full()) {
            keep(&self.home.reserve(), OWN_RESERVE_BYTES);
        }
    }

    /// Whether the disk is so full that a finished job's files must be deleted before the job is
    /// reported.
    pub(super) fn lacks_room(&self) -> bool {
        match self.keeps_room() {
            true => self.room.lack().is_some(),
            false => Look::at(&self.config.data_dir).is_ok_and(|look| look.is_full()),
        }
    }

    pub(super) fn keeps_room(&self) -> bool {
        self.config.keeps_room()
    }

    /// Measures free space. If space is low and `make` is set, evicts blobs from the store and then
    /// unused container images.
    async fn look(&self, make: bool) -> Option<Look> {
        loop {
            let look = self.look_once(make).await?;
            let may_make =
                make && look.is_low() && self.config.containers == ContainersSetting::OfMachine;
            if !may_make || !self.containers.make_room().await {
                return Some(look);
            }
        }
    }

    async fn look_once(&self, make: bool) -> Option<Look> {
        let (dir, store) = (self.config.data_dir.clone(), self.blobs.local().cloned());
        let reserve = self.home.reserve();
        let look = move || {
            let mut look = Look::at(&dir)?;
            if make
                && look.is_low()
                && let Some(store) = store.filter(|store| store.bytes() > 0)
            {
                store.make_room(look.low.bytes * 2);
                look = Look::at(&dir)?;
            }
            if make && !look.is_low() {
                keep(&reserve, look.reserve());
            }
            io::Result::Ok(look)
        };
        match blocking(look).await {
            Ok(Ok(look)) => {
                self.room.see(&look, &self.config.data_dir);
                Some(look)
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot read the free disk space");
                None
            }
            Err(_) => None,
        }
    }

    /// Finds the job that filled the disk and its usage, and records both for classifying later
    /// failures.
    async fn full_by(&self, look: Look) -> Option<(Arc<Held>, Usage)> {
        let folders = |slot| [self.home.slot(slot), self.home.engine(slot)];
        let running: Vec<(Arc<Held>, [PathBuf; 2])> = (self.held.all().into_iter())
            .filter_map(|held| Some((held.clone(), folders((*held.slot.lock())?))))
            .collect();
        let measure = move || {
            let used = |(held, folders): (Arc<Held>, [PathBuf; 2])| {
                let [one, other] = folders.map(|folder| usage(&folder).unwrap_or_default());
                let (bytes, files) =
                    (one.bytes + other.bytes + held.log_bytes(), one.files + other.files);
                (held, Usage { bytes, files })
            };
            look.full_by(running.into_iter().map(used).collect())
        };
        let (held, used) = blocking(measure).await.ok()??;
        // Check again, because the largest job may have finished during the measurement.
        self.look(false).await.filter(Look::is_full)?;
        self.room.blame(key(&held.lease), used);
        Some((held, used))
    }

    /// Stops the job that filled the disk, if other jobs are running or waiting.
    async fn end_largest(&self, look: Look) {
        if self.held.leases().len() < 2 && !self.room.has_declined() {
            return;
        }
        if let Some((held, used)) = self.full_by(look).await {
            held.end_for(format!(
                "stopped to free disk space for other jobs: {}",
                of_a_full_disk(used)
            ));
        }
    }

    /// Reclassifies the failure of a job whose step failed while the disk was full.
    ///
    /// If the job filled the disk itself, its message states that. If other files filled the disk,
    /// or the agent is unhealthy, the job is marked as lost so that it is retried.
    pub(super) async fn blame_disk(&self, held: &Held, end: JobEnd) -> JobEnd {
        if end.conclusion != Conclusion::Failure || end.lost {
            return end;
        }
        if !self.keeps_room() {
            return match self.own_full_disk(held).await {
                Some(why) => JobEnd { message: format!("{}; {why}", end.message), ..end },
                None => end,
            };
        }
        if let Ok(Some(fault)) = self.examine().await
            && end.class != Some(FailureClass::Timeout)
        {
            let message = format!("{}; the agent was unhealthy: {fault}", end.message);
            return JobEnd { class: Some(FailureClass::AgentLost), lost: true, message, ..end };
        }
        if let Some(look) = self.look(false).await.filter(Look::is_full) {
            // Record the culprit now. Other failing jobs need it too, and may end after this job's
            // files are gone.
            self.full_by(look).await;
        }
        let failed = |step: &&StepResult| step.conclusion == Conclusion::Failure.as_str();
        let failed = end.result.steps.iter().find(failed);
        // Without a failed step, the job failed during setup, so use the current time.
        let (from_ms, until_ms) =
            failed.map_or((now_ms(), u64::MAX), |step| (step.started_ms, step.finished_ms));
        let full = self.room.seen.lock().full_in(from_ms, until_ms);
        match full.map(|full| full.by) {
            None => end,
            Some(Some((job, used))) if job == key(&held.lease) => {
                JobEnd { message: format!("{}; {}", end.message, of_a_full_disk(used)), ..end }
            }
            Some(_) => {
                let message = "the agent's disk was full of files that do not belong to this job; \
                               the job will be retried";
                let class = Some(FailureClass::AgentLost);
                JobEnd { class, lost: true, message: message.to_owned(), ..end }
            }
        }
    }

    /// Returns a message if this job has filled the disk. Used on a developer's machine, where the
    /// disk is not monitored.
    async fn own_full_disk(&self, held: &Held) -> Option<String> {
        let look = Look::at(&self.config.data_dir).ok().filter(Look::is_full)?;
        let folder = self.home.slot((*held.slot.lock())?);
        let used = blocking(move || usage(&folder)).await.ok()?.ok()?;
        let used = Usage { bytes: used.bytes + held.log_bytes(), ..used };
        look.full_by(vec![((), used)]).map(|((), used)| of_a_full_disk(used))
    }
}

fn tell(lack: Option<&String>) {
    match lack {
        Some(lack) => tracing::error!("not accepting jobs: {lack}"),
        None => tracing::info!("accepting jobs again"),
    }
}

/// Creates a placeholder file that reserves `bytes` of disk space, unless the file exists.
fn keep(path: &Path, bytes: u64) {
    let made = || {
        let file = File::create_new(path)?;
        posix_fallocate(&file, 0, i64::try_from(bytes).unwrap_or(1))?;
        io::Result::Ok(())
    };
    match made() {
        Ok(()) => (),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (),
        Err(error) => tracing::debug!(%error, "cannot reserve disk space for logs"),
    }
}

fn of_a_full_disk(used: Usage) -> String {
    let (mib, files) = (used.bytes / MIB, used.files);
    format!("the agent's disk was full, and this job was using {mib} MiB in {files} files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_counts_for_the_steps_that_ran_meanwhile() {
        let mut seen = Seen::default();
        for (at_ms, is_full) in [(10, false), (20, true), (30, true), (40, false), (50, false)] {
            seen.date(is_full, at_ms);
        }
        for (from_ms, until_ms, met) in
            [(0, 9, false), (12, 15, true), (35, 60, true), (41, 60, false)]
        {
            assert_eq!(seen.full_in(from_ms, until_ms).is_some(), met, "{from_ms} to {until_ms}");
        }
        seen.date(true, 60);
        assert!(seen.full_in(70, 80).is_some(), "it is still full");
        for at_ms in 100..1_000 {
            seen.date(at_ms % 2 == 0, at_ms);
        }
        assert_eq!(seen.full.len(), FULL_TIMES_MAX);
    }
}
