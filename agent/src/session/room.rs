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

/// How often the disk is looked at.
const PERIOD: Duration = Duration::from_secs(1);

/// So often in a row a disk may be seen full, and several jobs want it, before one is ended: most
/// programs end by themselves when they cannot write.
const FULL_LOOKS_MAX: u32 = 5;

/// So long a job that was declined is taken to wait for this agent: longer than coordinators wait
/// before they offer one again.
const DECLINED_FOR: Duration = Duration::from_secs(90);

/// So many times in which the disk was full are known: some minutes of a disk that is full every
/// other second.
const FULL_TIMES_MAX: usize = 200;

/// What is kept back for logs on a person's own machine.
const OWN_RESERVE_BYTES: u64 = 1 << 20;

/// What the agent knows of its disk.
#[derive(Debug, Default)]
pub(super) struct Room {
    seen: Mutex<Seen>,
    /// Hears whether there is some.
    health: Health,
}

#[derive(Debug, Default)]
struct Seen {
    /// Why there is none for another job.
    lack: Option<String>,
    /// What else keeps jobs from running here.
    other: Option<String>,
    /// What the agent found when it examined itself.
    fault: Option<String>,
    /// When a job was last declined for that.
    declined_at: Option<Instant>,
    /// When it was last looked at.
    looked_ms: u64,
    /// When the disk was full, the last time last.
    full: VecDeque<Full>,
}

impl Room {
    pub(super) fn new(health: Health) -> Self {
        Self { health, ..Self::default() }
    }

    /// Why there is none for another job.
    pub(super) fn lack(&self) -> Option<String> {
        self.seen.lock().lack.clone()
    }

    /// Something else keeps jobs from running here, or does no more.
    pub(super) fn keeps_out(&self, why: Option<String>) {
        self.note(|seen| &mut seen.other, why);
    }

    /// See [`Agent::examine`].
    pub(super) fn has_fault(&self, fault: Option<String>) {
        self.note(|seen| &mut seen.fault, fault);
    }

    /// One of the reasons not to take jobs holds, or does no more.
    fn note(&self, which: fn(&mut Seen) -> &mut Option<String>, why: Option<String>) {
        let mut seen = self.seen.lock();
        if why.is_some() != which(&mut seen).is_some() {
            tell(why.as_ref());
        }
        *which(&mut seen) = why;
        self.health.lacks(seen.lack());
    }

    /// Why jobs are not taken, for want of room or of something else.
    pub(super) fn why_unfit(&self) -> Option<String> {
        self.seen.lock().lack()
    }

    /// The same, for a job that was offered.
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

    /// Notes whose files the disk is full of. Who was found first stays it: what others have is
    /// looked at one after the other, and may be gone when it is their turn.
    fn blame(&self, job: Key, used: Usage) {
        if let Some(full) = self.seen.lock().full.back_mut() {
            full.by.get_or_insert((job, used));
        }
    }
}

impl Seen {
    /// Why jobs are not taken.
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

    /// The last time in which the disk was full between these two.
    fn full_in(&self, from_ms: u64, until_ms: u64) -> Option<Full> {
        let meets = |full: &&Full| full.from_ms <= until_ms && from_ms <= full.until_ms;
        self.full.iter().rev().find(meets).copied()
    }
}

/// A time in which the disk was full.
#[derive(Clone, Copy, Debug)]
struct Full {
    /// From the last look before it to the first one after it, which is [`u64::MAX`] until then:
    /// milliseconds since the Unix epoch, as steps are dated.
    from_ms: u64,
    until_ms: u64,
    /// Whose files it was full of, where that was some job: by the time that a job ends, whoever
    /// filled the disk may have left it.
    by: Option<(Key, Usage)>,
}

impl Agent {
    /// Looks after the disk until the agent cannot go on; returns what to say of that. On a
    /// person's own machine, where jobs are held to nothing, it does not look.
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
            // First, for it alone has a time limit.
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
                // Not at each look: there may be many files.
                1 => drop(self.full_by(look).await),
                looks if looks.is_multiple_of(FULL_LOOKS_MAX) => self.end_largest(look).await,
                _ => (),
            }
        }
    }

    /// Looks besides, at the start or after something went.
    pub(super) async fn look_for_room(&self) {
        if self.keeps_room() {
            self.look(true).await;
        } else if Look::at(&self.config.data_dir).is_ok_and(|look| !look.is_full()) {
            keep(&self.home.reserve(), OWN_RESERVE_BYTES);
        }
    }

    /// Whether the files of a job that ended have to go before anything is told of it.
    pub(super) fn lacks_room(&self) -> bool {
        match self.keeps_room() {
            true => self.room.lack().is_some(),
            false => Look::at(&self.config.data_dir).is_ok_and(|look| look.is_full()),
        }
    }

    pub(super) fn keeps_room(&self) -> bool {
        self.config.keeps_room()
    }

    /// Looks now. Where there is too little room, what the store keeps goes if `make` says so, and
    /// then images that no job wants.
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

    /// The job whose files a full disk is full of, and what it has. By it are judged those that fail.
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
        // Measuring takes a while, in which whoever had most may have left.
        self.look(false).await.filter(Look::is_full)?;
        self.room.blame(key(&held.lease), used);
        Some((held, used))
    }

    /// Ends the job that a disk is full of, if others want the disk, too.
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

    /// Judges a job that failed in a step while the disk was full: by its own files, or by those of
    /// others, and then it is worth another try. So is one that failed on a machine which fails.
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
            // Also of others, who may end when this job's files are gone.
            self.full_by(look).await;
        }
        let failed = |step: &&StepResult| step.conclusion == Conclusion::Failure.as_str();
        let failed = end.result.steps.iter().find(failed);
        // What fails before its first step fails at once.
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

    /// The same on a person's own machine, where nobody looked meanwhile.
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

/// Makes a file that only keeps room, unless it is there.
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
