//! Records used and available slot time by month, project and pool. A slot is an agent's capacity
//! for one job. The usage rows remain after their runs are deleted.
//!
//! The state counts time and never money. Prices are part of each coordinator's configuration and
//! can differ between coordinators, but the state machine (`apply`) must give the same result on
//! every coordinator. The leader therefore checks a project's monthly cap before it proposes a run.
//!
//! Idle time is the slot time that connected agents provided minus the slot time that job attempts
//! used.

use std::collections::BTreeMap;

use steading_model::limits::POOL_NAME_BYTES_MAX;
use steading_model::{JobId, Timestamp};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::limits::{USAGE_PER_MONTH_MAX, at_most};
use crate::machine::rows::Usage;
use crate::machine::state::{ApplyContext, State};

/// The project and pool name of the overflow row, which collects new entries once a month has too
/// many rows. It is not a valid project name.
const OTHERS: &str = "*";

/// The placeholder project name for the rows that count a pool's total available slot time, whether
/// used or not.
const OFFERED: &str = "";

/// The minimum number of months that are retained, including the current month. When the table is
/// full, the oldest rows are removed.
const MONTHS_MIN: usize = 13;

/// The slot time of one project and pool in one month.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotTime<'a> {
    /// The project whose attempts used the slots. `None` for the pool's total available slot time.
    pub project: Option<&'a str>,
    pub pool: &'a str,
    /// Milliseconds, summed over slots.
    pub slot_ms: u64,
}

/// Formats the UTC month of a timestamp, such as `2026-11`.
pub fn month_of(time: Timestamp) -> String {
    let date = time.date();
    date.rsplit_once('-').map_or("", |(month, _)| month).to_owned()
}

impl State {
    /// The usage of a month (as formatted by [`month_of`]), sorted by project and pool.
    ///
    /// An attempt counts from its assignment, whatever its outcome. All its time is attributed to
    /// the month in which it ends.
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

    /// Records the slot time of the job's current attempt, whose lease is ending.
    pub(crate) fn record_attempt_usage(&mut self, ctx: &ApplyContext, job: JobId) {
        let Some(job) = self.job(job) else { return };
        let agent = job.agent.and_then(|agent| self.agent(agent));
        // Release 0.1.0 does not have the usage table.
        if let (Some(run), Some(agent), true) = (self.run(job.run), agent, self.is_at(LEVEL_0_2)) {
            let (project, pool) =
                (run.definition.request.project.to_string(), &agent.definition.pool);
            self.add_usage(ctx, project, pool.clone(), ctx.now.since_ms(job.started));
        }
    }

    pub(crate) fn record_slots(
        &mut self,
        ctx: &ApplyContext,
        slot_ms_by_pool: BTreeMap<String, u64>,
    ) -> Result<(), Rejection> {
        at_most("number of pools", slot_ms_by_pool.len(), USAGE_PER_MONTH_MAX)?;
        for (pool, slot_ms) in slot_ms_by_pool {
            at_most("length of the pool name", pool.len(), POOL_NAME_BYTES_MAX)?;
            self.add_usage(ctx, OFFERED.to_owned(), pool, slot_ms);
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

    fn add_usage(&mut self, ctx: &ApplyContext, project: String, pool: String, slot_ms: u64) {
        let mut key = (month_of(ctx.now), project, pool);
        // Reserve two rows per month for the overflow entries.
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
