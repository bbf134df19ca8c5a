//! Computes costs from slot time, and enforces projects' monthly spending caps.

use std::collections::BTreeMap;

use serde_json::Number;
use steading_base::now_ms;
use steading_core::{SlotTime, State, month_of};
use steading_model::{ProjectName, Timestamp};
use steading_proto::v1;
use tonic::Status;

use crate::config::Config;

/// The fraction of its cap at which a project starts getting warnings.
const WARNED_FROM: f64 = 0.8;

const HOUR_MS: f64 = 3_600_000.0;

/// The hourly slot price of each pool and the monthly cap of each project.
#[derive(Debug)]
pub(crate) struct Prices {
    slot_hour: BTreeMap<String, Number>,
    pub(crate) monthly_caps: BTreeMap<String, Number>,
}

impl Prices {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            slot_hour: config.slot_hour_prices.clone(),
            monthly_caps: config.monthly_caps.clone(),
        }
    }

    /// Checks that the project may submit a run.
    ///
    /// # Errors
    ///
    /// `OUT_OF_RANGE` if the project has reached its cap in the month of `now`. That code signals
    /// that the farm is not at fault and that retrying will not help.
    pub(crate) fn check_cap(
        &self,
        state: &State,
        project: &ProjectName,
        now: Timestamp,
    ) -> Result<(), Status> {
        let month = month_of(now);
        let reached = self.cap(state, project.as_str(), &month).filter(|it| it.spent >= it.cap);
        let Some(v1::Cap { spent, cap, .. }) = reached else { return Ok(()) };
        Err(Status::out_of_range(format!(
            "project `{project}` has spent {spent:.2} in {month} and reached its monthly cap of \
             {cap} (see `stead cost`): wait until next month, or have `monthly_caps` raised in \
             the coordinators' config"
        )))
    }

    /// A warning for the submitter if the project is near its cap, or uses a pool without a price.
    pub(crate) fn warning(&self, state: &State, project: &ProjectName) -> Option<String> {
        let month = month_of(Timestamp::from_ms(now_ms()));
        let v1::Cap { spent, cap, unpriced_pools, .. } =
            self.cap(state, project.as_str(), &month)?;
        let unpriced = unpriced_pools.first().map(|pool| {
            format!(
                "jobs in pool `{pool}` do not count toward the monthly cap of project \
                 `{project}`, because the pool has no price (see `stead cost`)"
            )
        });
        let near = (spent >= cap * WARNED_FROM).then(|| {
            format!(
                "project `{project}` has spent {spent:.2} in {month}; new runs are rejected \
                 once it reaches its monthly cap of {cap} (see `stead cost`)"
            )
        });
        near.or(unpriced)
    }

    pub(crate) fn cap(&self, state: &State, project: &str, month: &str) -> Option<v1::Cap> {
        let cap = self.monthly_caps.get(project)?.as_f64()?;
        let mut it = v1::Cap { project: project.to_owned(), cap, ..Default::default() };
        for row in state.usage(month).filter(|row| row.project == Some(project)) {
            match self.row(row) {
                v1::CostRow { cost: Some(cost), .. } => it.spent += cost,
                v1::CostRow { pool, .. } => it.unpriced_pools.push(pool),
            }
        }
        Some(it)
    }

    pub(crate) fn cost<'a>(
        &self,
        month: &str,
        usage: impl Iterator<Item = SlotTime<'a>>,
    ) -> v1::Cost {
        let (jobs, offered): (Vec<_>, Vec<_>) = usage.partition(|row| row.project.is_some());
        let mut held: BTreeMap<&str, u64> = BTreeMap::new();
        for row in &jobs {
            let sum = held.entry(row.pool).or_default();
            *sum = sum.saturating_add(row.slot_ms);
        }
        let idle = offered.into_iter().map(|row| {
            let slot_ms = row.slot_ms.saturating_sub(held.get(row.pool).copied().unwrap_or(0));
            self.row(SlotTime { slot_ms, ..row })
        });
        v1::Cost {
            month: month.to_owned(),
            idle: idle.collect(),
            jobs: jobs.into_iter().map(|row| self.row(row)).collect(),
            caps: Vec::new(),
        }
    }

    fn row(&self, time: SlotTime<'_>) -> v1::CostRow {
        let price = self.slot_hour.get(time.pool).and_then(Number::as_f64);
        v1::CostRow {
            project: time.project.unwrap_or_default().to_owned(),
            pool: time.pool.to_owned(),
            slot_ms: time.slot_ms,
            cost: price.map(|price| price * time.slot_ms as f64 / HOUR_MS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_slots_are_idle_and_unpriced_pools_have_no_cost() {
        let slot_hour = serde_json::from_str(r#"{"spot": 0.25, "short": 2}"#).unwrap();
        let prices = Prices { slot_hour, monthly_caps: BTreeMap::new() };
        let usage = [
            (None, "own", 1),
            (None, "short", 1),
            (None, "spot", 10),
            (Some("a"), "spot", 2),
            (Some("b"), "short", 3),
            (Some("b"), "spot", 4),
        ];
        let usage = usage.map(|(project, pool, hours)| SlotTime {
            project,
            pool,
            slot_ms: hours * 3_600_000,
        });
        let cost = prices.cost("2026-11", usage.into_iter());
        let costs = |rows: &[v1::CostRow]| rows.iter().map(|row| row.cost).collect::<Vec<_>>();
        assert_eq!(costs(&cost.jobs), [Some(0.5), Some(6.0), Some(1.0)]);
        assert_eq!(costs(&cost.idle), [None, Some(0.0), Some(1.0)]);
    }
}
