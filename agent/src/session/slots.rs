//! The places where jobs run, each with a warm supervisor.

use std::ops::{Deref, DerefMut};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::process::{Leftovers, SupervisorError};
use crate::sandbox::mounts::Changes;
use crate::supervisor::Supervisor;
use crate::workspace::Workspace;

/// One place: a folder, and a user where jobs have users of their own. Never used again once
/// something of a job cannot be removed from it; another one takes its place then.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) index: u32,
    supervisor: Option<Supervisor>,
    /// Its folders; clean when a job gets it.
    pub(super) workspace: Option<Workspace>,
    /// No process of the job saw them.
    pub(super) unseen: bool,
    /// The job's processes had mounts of their own.
    pub(super) apart: bool,
    /// Of this agent's mounts, since before those in its folders were last taken off.
    mounts: Option<Changes>,
}

impl Slot {
    fn new(index: u32) -> Self {
        Self { index, supervisor: None, workspace: None, unseen: false, apart: false, mounts: None }
    }

    /// Whether anybody may have mounted something on this machine since this was asked last.
    pub(super) fn may_be_mounted_over(&mut self) -> bool {
        let Some(mounts) = &self.mounts else {
            self.mounts = Changes::hear().ok();
            return true;
        };
        mounts.were_any()
    }

    /// The supervisor, started if there is none.
    pub(super) fn supervisor(
        &mut self,
        start: impl FnOnce() -> Result<Supervisor, SupervisorError>,
    ) -> Result<&mut Supervisor, SupervisorError> {
        if self.supervisor.is_none() {
            self.supervisor = Some(start()?);
        }
        Ok(self.supervisor.as_mut().expect("it was put there"))
    }

    /// See [`Supervisor::is_bound`].
    pub(super) fn is_bound(&self) -> bool {
        self.supervisor.as_ref().is_some_and(Supervisor::is_bound)
    }

    /// Kills what the job left running; see [`Supervisor::end_job`].
    pub(super) async fn end_job(&mut self) -> Result<Leftovers, SupervisorError> {
        let Some(supervisor) = &mut self.supervisor else { return Ok(Leftovers::default()) };
        let unseen = !supervisor.was_seen();
        let left = supervisor.end_job().await?;
        self.unseen = unseen;
        Ok(left)
    }

    /// Ends a supervisor that is of no more use, and with it all that it ran.
    pub(super) async fn discard(&mut self) {
        if let Some(supervisor) = self.supervisor.take()
            && let Err(error) = supervisor.stop().await
        {
            tracing::warn!(%error, "cannot wait for the supervisor to exit");
        }
    }
}

/// All places of the agent.
#[derive(Debug)]
pub(super) struct Slots {
    state: Mutex<State>,
    permits: Semaphore,
    /// Indices that there are, used up ones too.
    indices: u32,
}

#[derive(Debug)]
struct State {
    free: Vec<Slot>,
    /// Index of the next new one.
    next: u32,
    /// Places that jobs are given, or may be.
    open: u32,
    /// Not to be used again, and not looked at yet.
    spoiled: Vec<Slot>,
}

/// A place that a job has. Unless it is given back clean, another one replaces it.
#[derive(Debug)]
pub(super) struct Place<'a> {
    slots: &'a Slots,
    /// None once it is given back.
    slot: Option<Slot>,
    /// Nothing of the job is left there.
    clean: bool,
    /// Something is that cannot be removed.
    spoiled: bool,
    permit: Option<SemaphorePermit<'a>>,
}

impl Slots {
    /// `indices`: how many may be used, over all.
    pub(super) fn new(count: u32, indices: u32) -> Self {
        // The lowest is taken first, so that few jobs use few places.
        let free = (0..count).rev().map(Slot::new).collect();
        let state = State { free, next: count, open: count, spoiled: Vec::new() };
        Self { state: Mutex::new(state), permits: Semaphore::new(count as usize), indices }
    }

    /// Waits for a free place; none where all are used up.
    pub(super) async fn take(&self) -> Option<Place<'_>> {
        let permit = self.permits.acquire().await.ok()?;
        let slot = self.state.lock().free.pop().expect("there are as many places as permits");
        Some(Place {
            slots: self,
            slot: Some(slot),
            clean: false,
            spoiled: false,
            permit: Some(permit),
        })
    }

    /// Places that were replaced since this was asked last, with what may run in them.
    pub(super) fn spoiled(&self) -> Vec<Slot> {
        std::mem::take(&mut self.state.lock().spoiled)
    }

    /// Whether a place was replaced since the start.
    pub(super) fn are_as_at_first(&self) -> bool {
        let state = self.state.lock();
        state.next == state.open
    }

    pub(super) fn are_all_lost(&self) -> bool {
        self.permits.is_closed()
    }

    /// Ends all supervisors. What they run ends with them.
    pub(super) async fn stop(&self) {
        let mut slots = std::mem::take(&mut self.state.lock().free);
        slots.extend(self.spoiled());
        futures_util::future::join_all(slots.iter_mut().map(Slot::discard)).await;
    }
}

impl Place<'_> {
    /// Nothing of the job is left there.
    pub(super) fn give(mut self) {
        self.clean = true;
    }

    /// Something of the job stays there, so no other job gets the place.
    pub(super) fn spoil(&mut self) {
        self.spoiled = true;
    }

    pub(super) fn is_spoiled(&self) -> bool {
        self.spoiled
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = self.slots.state.lock();
        if self.clean {
            return state.free.push(slot);
        }
        state.spoiled.push(slot);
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

impl Deref for Place<'_> {
    type Target = Slot;

    fn deref(&self) -> &Slot {
        self.slot.as_ref().expect("it is there until it is given back")
    }
}

impl DerefMut for Place<'_> {
    fn deref_mut(&mut self) -> &mut Slot {
        self.slot.as_mut().expect("it is there until it is given back")
    }
}
