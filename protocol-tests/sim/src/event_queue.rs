//! The event queue that drives virtual time. Events scheduled for the same instant run in insertion
//! order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Virtual time since the start of the simulation, or a duration, in microseconds.
pub(crate) type Us = u64;

/// One millisecond, in microseconds.
pub(crate) const MS: Us = 1_000;

/// One second, in microseconds.
pub(crate) const S: Us = 1_000_000;

/// A priority queue of events, ordered by time.
#[derive(Debug)]
pub(crate) struct Queue<E> {
    heap: BinaryHeap<Reverse<(Us, u64, u32)>>,
    /// Events are large, so they are stored here and the heap holds only their indexes.
    slots: Vec<Option<E>>,
    free: Vec<u32>,
    entered: u64,
}

impl<E> Queue<E> {
    pub(crate) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), slots: Vec::new(), free: Vec::new(), entered: 0 }
    }

    pub(crate) fn push(&mut self, at: Us, event: E) {
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = Some(event);
                slot
            }
            None => {
                self.slots.push(Some(event));
                (self.slots.len() - 1) as u32
            }
        };
        self.entered += 1;
        self.heap.push(Reverse((at, self.entered, slot)));
    }

    pub(crate) fn pop(&mut self) -> Option<(Us, E)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        Some((at, self.slots[slot as usize].take()?))
    }
}
