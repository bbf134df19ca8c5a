//! Records used and available slot time by month, project and pool. A slot is an agent's capacity
//! for one job. The usage rows remain after their runs are deleted.
//!
//! The state counts time and never money. Prices are part of each coordinator's configuration and
//! can differ between coordinators, but the state machine (`apply`) must give the same result on
//! every coordinator. The leader therefore checks a project's monthly cap before it proposes a run
//! (`coordinator/src/prices.rs`).
//!
//! Idle time is the slot time that connected agents provided minus the slot time that job attempts
//! used.

use std::collections::BTreeMap;

use steading_model::limits::POOL_NAME_BYTES_MAX;
use steading_model::{JobId, Timestamp};

use crate::effect::Rejection;
use crate::level::LEVEL_SECOND;
use crate::limits::{USAGE_PER_MONTH_MAX, at_most};
use crate::rows::Usage;
use crate::state::{State, Turn};

/// Stands for all projects and pools that came when their month had too many rows. No project is called so.
const OTHERS: &str = "*";

/// Stands where a project would, for the slots that were there, held or not.
const OFFERED: &str = "";

/// So many months are kept at least, the current one counted. Then the oldest rows give way.
const MONTHS_MIN: usize = 13;

/// One row of a month.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotTime<'a> {
    /// Whose attempts held the slots. None: they were there, held or not.
    pub project: Option<&'a str>,
    pub pool: &'a str,
    /// Milliseconds, summed over slots.
    pub slot_ms: u64,
}

/// `2026-11`, UTC.
pub fn month_of(time: Timestamp) -> String {
    let date = time.date();
    date.rsplit_once('-').map_or("", |(month, _)| month).to_owned()
}

impl State {
    /// The rows of a month, as [`month_of`] names it, by project and pool. An attempt counts from its
    /// assignment on, however it ends, and as a whole in the month in which it does.
    pub fn usage<'a>(&'a self, month: &'a str) -> impl Iterator<Item = SlotTime<'a>> {
        let rows = self.usage.range((month.to_owned(), String::new(), String::new())..);
        rows.take_while(move |((of, ..), _)| of == month).map(|((_, project, pool), row)| {
            SlotTime {
                project: Some(project.as_str()).filter(|project| *project != OFFERED),
                pool,
                slot_ms: row.slot_ms,
            }
        })
    }

    /// Counts the attempt of a job whose lease ends now.
    pub(crate) fn count_attempt(&mut self, turn: &Turn, job: JobId) {
        let Some(job) = self.job(job) else { return };
        let agent = job.agent.and_then(|agent| self.agent(agent));
        // An earlier version would not know the table.
        if let (Some(run), Some(agent), true) = (self.run(job.run), agent, self.is_at(LEVEL_SECOND))
        {
            let (project, pool) =
                (run.definition.request.project.to_string(), &agent.definition.pool);
            self.add_usage(turn, project, pool.clone(), turn.now.since_ms(job.started));
        }
    }

    pub(crate) fn record_slots(
        &mut self,
        turn: &Turn,
        slot_ms_by_pool: BTreeMap<String, u64>,
    ) -> Result<(), Rejection> {
        self.check_level(LEVEL_SECOND)?;
        at_most("number of pools", slot_ms_by_pool.len(), USAGE_PER_MONTH_MAX)?;
        for (pool, slot_ms) in slot_ms_by_pool {
            at_most("length of the pool name", pool.len(), POOL_NAME_BYTES_MAX)?;
            self.add_usage(turn, OFFERED.to_owned(), pool, slot_ms);
        }
        Ok(())
    }

    pub(crate) fn rename_usage(&mut self, project: &str, name: &str) {
        let its = self.usage.iter().filter(|((_, of, _), _)| of == project);
        for key in its.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let row = self.usage.set(&key, None);
            self.usage.set(&(key.0, name.to_owned(), key.2), row);
        }
    }

    fn add_usage(&mut self, turn: &Turn, project: String, pool: String, slot_ms: u64) {
        let mut key = (month_of(turn.now), project, pool);
        // Two rows are left for these.
        if self.usage.get(&key).is_none() && self.usage(&key.0).count() + 2 >= USAGE_PER_MONTH_MAX {
            let project = if key.1 == OFFERED { OFFERED } else { OTHERS };
            key = (key.0, project.to_owned(), OTHERS.to_owned());
        }
        let before = self.usage.get(&key).map_or(0, |row| row.slot_ms);
        self.usage.put(&key, Usage { slot_ms: before.saturating_add(slot_ms) });
        if self.usage.len() > MONTHS_MIN * USAGE_PER_MONTH_MAX {
            let oldest = self.usage.iter().next().map_or(key, |(oldest, _)| oldest.clone());
            self.usage.set(&oldest, None);
        }
    }
}
