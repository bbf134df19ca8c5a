//! Slots of an agent that are given out only to the legs of a matrix whose others end within moments of each other.
//!
//! Short jobs want many leases ahead, for their ends to be committed together. Long ones want few: a job that has a lease is
//! passed by no other, whatever its priority, and counts as an attempt where it is cancelled. So there is one more for each
//! leg of the same key that has just ended. Where the legs of one matrix turn from short to long, these have them all the same.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For so long an end counts: longer than an agent gathers them.
const JUST: Duration = Duration::from_millis(50);

/// Of the one agent of a person's machine; a fleet has none.
#[derive(Debug, Default)]
pub(crate) struct ShortJobs {
    pub(crate) slots: u32,
    /// The last ones with their keys, as many as there are slots.
    ends: Mutex<VecDeque<(Instant, String)>>,
}

impl ShortJobs {
    pub(crate) fn new(slots: u32) -> Self {
        Self { slots, ..Self::default() }
    }

    /// A job of this key has ended.
    pub(crate) fn note_end(&self, key: &str) {
        let mut ends = self.ends.lock();
        ends.push_front((Instant::now(), key.to_owned()));
        ends.truncate(self.slots as usize);
    }

    /// How many of them a job of this key does not get now; without one, how many no job gets.
    pub(crate) fn kept_from(&self, key: Option<&str>) -> u32 {
        let (ends, now) = (self.ends.lock(), Instant::now());
        let just = ends.iter().filter(|(at, of)| now - *at < JUST && key.is_none_or(|it| it == of));
        self.slots - just.count() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_end_frees_a_slot_for_a_moment_and_for_its_own_matrix() {
        let short = ShortJobs::new(3);
        for kept in [3, 2, 1, 0, 0] {
            let keys = [Some("lint"), Some("build"), None];
            assert_eq!(keys.map(|key| short.kept_from(key)), [kept, 3, kept]);
            short.note_end("lint");
        }
        tokio::time::advance(JUST).await;
        short.note_end("lint");
        assert_eq!(short.kept_from(Some("lint")), 2);
    }
}
