//! The agent's slots. Each slot runs one job at a time, and keeps its supervisor process between
//! jobs.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::os::fd::AsFd as _;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::isolation::Isolated;
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::process::{Leftovers, SupervisorError};

/// One slot: a directory and, if jobs have dedicated users, a user. A slot that cannot be cleaned
/// after a job is retired and replaced by a new slot.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) index: u32,
    supervisor: Option<Supervisor>,
    /// The namespaces of the slot's current or next job, which belong to the supervisor.
    pub(super) isolated: Option<Isolated>,
    /// The slot's directories, which are clean when a job gets the slot.
    pub(super) workspace: Option<Workspace>,
    /// True if no process of the job had access to the directories.
    pub(super) untouched: bool,
    /// True if the job's processes ran in their own mount namespace.
    pub(super) had_mount_namespace: bool,
    /// The agent's mount table, which is polled for changes. It is opened before the first check
    /// for mounts under the slot's directories.
    mounts: Option<File>,
}

impl Slot {
    fn new(index: u32) -> Self {
        Self {
            index,
            supervisor: None,
            isolated: None,
            workspace: None,
            untouched: false,
            had_mount_namespace: false,
            mounts: None,
        }
    }

    /// Whether the mount table may have changed since the last call.
    pub(super) fn may_be_mounted_over(&mut self) -> bool {
        let Some(mounts) = &self.mounts else {
            self.mounts = File::open("/proc/self/mounts").ok();
            return true;
        };
        poll(&mut [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)], PollTimeout::ZERO) != Ok(0)
    }

    /// Returns the supervisor, calling `start` if there is none.
    pub(super) fn supervisor(
        &mut self,
        start: impl FnOnce() -> Result<Supervisor, SupervisorError>,
    ) -> Result<&mut Supervisor, SupervisorError> {
        if self.supervisor.is_none() {
            self.supervisor = Some(start()?);
        }
        Ok(self.supervisor.as_mut().expect("it was put there"))
    }

    /// Kills what the job left running; see [`Supervisor::end_job`]. Unchanged namespaces are kept.
    pub(super) async fn end_job(&mut self) -> Result<Leftovers, SupervisorError> {
        let Some(supervisor) = &mut self.supervisor else { return Ok(Leftovers::default()) };
        let unseen = !supervisor.has_accessed_workspace();
        let is_kept = self.isolated.as_mut().is_some_and(|isolated| {
            isolated.is_used = true;
            supervisor.has_left_nothing() && isolated.is_usable()
        });
        let mut left = Leftovers::default();
        if is_kept {
            supervisor.end_job_keeping_namespaces().await?;
        } else {
            left = supervisor.end_job().await?;
            self.isolated = None;
        }
        self.untouched = unseen;
        Ok(left)
    }

    /// Stops the slot's supervisor and all its processes.
    pub(super) async fn discard(&mut self) {
        self.isolated = None;
        if let Some(supervisor) = self.supervisor.take()
            && let Err(error) = supervisor.stop().await
        {
            tracing::warn!(%error, "cannot wait for the supervisor to exit");
        }
    }
}

/// The pool of the agent's slots.
#[derive(Debug)]
pub(super) struct Slots {
    state: Mutex<State>,
    permits: Semaphore,
    /// The total number of slot indices, including retired ones.
    indices: u32,
}

#[derive(Debug)]
struct State {
    free: Vec<Slot>,
    /// The index for the next replacement slot.
    next: u32,
    /// The number of usable slots, whether free or busy.
    open: u32,
    /// Retired slots whose processes have not been killed yet.
    retired: Vec<Slot>,
}

/// A slot that is assigned to a job. When the guard is dropped, the slot is retired and replaced
/// unless it was released as clean.
#[derive(Debug)]
pub(super) struct SlotGuard<'a> {
    slots: &'a Slots,
    /// `None` only after the guard has been dropped.
    slot: Option<Slot>,
    /// True if nothing of the job remains in the slot.
    clean: bool,
    /// True if the slot has files or processes that cannot be removed.
    retired: bool,
    permit: Option<SemaphorePermit<'a>>,
}

impl Slots {
    /// Creates `count` slots. `indices` limits the total number of slots, including replacements.
    pub(super) fn new(count: u32, indices: u32) -> Self {
        // Hand out the lowest index first, so that a lightly loaded agent reuses the same slots.
        let free = (0..count).rev().map(Slot::new).collect();
        let state = State { free, next: count, open: count, retired: Vec::new() };
        Self { state: Mutex::new(state), permits: Semaphore::new(count as usize), indices }
    }

    /// Waits for a free slot. Returns `None` if all slots have been retired.
    pub(super) async fn take(&self) -> Option<SlotGuard<'_>> {
        Some(self.take_with(self.permits.acquire().await.ok()?))
    }

    /// Returns the slot that the next job would get, if one is free.
    pub(super) fn try_take(&self) -> Option<SlotGuard<'_>> {
        Some(self.take_with(self.permits.try_acquire().ok()?))
    }

    fn take_with<'a>(&'a self, permit: SemaphorePermit<'a>) -> SlotGuard<'a> {
        let slot = self.state.lock().free.pop().expect("there are as many slots as permits");
        let permit = Some(permit);
        SlotGuard { slots: self, slot: Some(slot), clean: false, retired: false, permit }
    }

    /// Takes the slots retired since the last call. They may still have running processes.
    pub(super) fn take_retired(&self) -> Vec<Slot> {
        std::mem::take(&mut self.state.lock().retired)
    }

    /// True if no slot has been retired since startup.
    pub(super) fn none_retired(&self) -> bool {
        let state = self.state.lock();
        state.next == state.open
    }

    pub(super) fn are_all_lost(&self) -> bool {
        self.state.lock().open == 0
    }

    /// Stops all supervisors and their processes.
    pub(super) async fn stop(&self) {
        self.permits.close();
        let mut slots = std::mem::take(&mut self.state.lock().free);
        slots.extend(self.take_retired());
        futures_util::future::join_all(slots.iter_mut().map(Slot::discard)).await;
    }
}

impl SlotGuard<'_> {
    /// Returns the slot to the pool as clean.
    pub(super) fn release_clean(mut self) {
        self.clean = true;
    }

    /// Marks the slot as impossible to clean, so that no other job uses it.
    pub(super) fn retire(&mut self) {
        self.retired = true;
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = self.slots.state.lock();
        if self.clean {
            return state.free.push(slot);
        }
        state.retired.push(slot);
        if state.next < self.slots.indices {
            let new = Slot::new(state.next);
            state.free.push(new);
            state.next += 1;
            return;
        }
        tracing::error!("a slot is no longer usable; restart the agent to recover it");
        state.open -= 1;
        if state.open == 0 {
            self.slots.permits.close();
        }
        if let Some(permit) = self.permit.take() {
            permit.forget();
        }
    }
}

impl Deref for SlotGuard<'_> {
    type Target = Slot;

    fn deref(&self) -> &Slot {
        self.slot.as_ref().expect("it is there until it is given back")
    }
}

impl DerefMut for SlotGuard<'_> {
    fn deref_mut(&mut self) -> &mut Slot {
        self.slot.as_mut().expect("it is there until it is given back")
    }
}
