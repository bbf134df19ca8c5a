//! `stead cost`: shows one month's cost of each project's jobs and of idle machines.

use clap::Args;
use serde_json::{Value, json};
use steading_proto::v1;
use steading_proto::v1::costs_client::CostsClient;

use crate::args::FarmOrLocalArgs;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{self, clean, table};

const HOUR_MS: f64 = 3_600_000.0;

#[derive(Args, Debug)]
pub struct Cost {
    /// Month to report, in UTC [default: the current month]
    #[arg(value_name = "YYYY-MM")]
    pub month: Option<String>,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Prints the cost report for one month.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or the month is invalid.
pub(crate) async fn run(args: Cost) -> Result<(), Failure> {
    let farm = FarmHandle::farm(&args.coordinated).await?;
    let request = v1::GetCostRequest { month: args.month.unwrap_or_default() };
    let cost = farm.request("get the monthly cost", &request, CostsClient::get_cost).await;
    farm.stop().await?;
    let cost = cost?;
    match args.json {
        true => output::line(as_json(&cost)),
        false => output::prose(as_text(&cost).trim_end()),
    }
}

fn as_text(cost: &v1::Cost) -> String {
    let mut rows = vec![text::row(["PROJECT", "POOL", "SLOT-HOURS", "COST"])];
    for row in cost.jobs.iter().chain(&cost.idle) {
        let project = if row.project.is_empty() { "(idle)" } else { &row.project };
        rows.push(vec![
            clean(project).into_owned(),
            clean(&row.pool).into_owned(),
            format!("{:.2}", row.slot_ms as f64 / HOUR_MS),
            row.cost.map_or("?".to_owned(), |cost| format!("{cost:.2}")),
        ]);
    }
    let sum = |rows: &[v1::CostRow]| rows.iter().filter_map(|row| row.cost).fold(0.0, |a, b| a + b);
    let unpriced = match cost.jobs.iter().chain(&cost.idle).any(|row| row.cost.is_none()) {
        true => {
            "; rows with `?` have no price and are not included\nhint: set `slot_hour_prices` for \
             their pools in the file passed to `stead coordinator --config`"
        }
        false => "",
    };
    let (month, jobs, idle) = (clean(&cost.month), sum(&cost.jobs), sum(&cost.idle));
    // The farm omits idle costs for callers who are not allowed to see them.
    let idle = if cost.idle.is_empty() { String::new() } else { format!(", idle {idle:.2}") };
    let mut text = format!("{}{month}: jobs {jobs:.2}{idle}{unpriced}\n", table(&rows));
    for v1::Cap { project, cap, spent, unpriced_pools } in &cost.caps {
        let more = match (spent >= cap, unpriced_pools.is_empty()) {
            (true, _) => " (cap reached)",
            (false, false) => " (excluding rows with `?`)",
            (false, true) => "",
        };
        text.push_str(&format!("{}: spent {spent:.2} of its cap of {cap}{more}\n", clean(project)));
    }
    text
}

fn as_json(cost: &v1::Cost) -> Value {
    let row = |row: &v1::CostRow| {
        let project = Some(&row.project).filter(|project| !project.is_empty());
        json!({ "project": project, "pool": row.pool, "slot_ms": row.slot_ms, "cost": row.cost })
    };
    let [jobs, idle] =
        [&cost.jobs, &cost.idle].map(|rows| rows.iter().map(row).collect::<Vec<_>>());
    let caps = Vec::from_iter(cost.caps.iter().map(|it| {
        json!({ "project": it.project, "cap": it.cap, "spent": it.spent, "unpriced_pools": it.unpriced_pools })
    }));
    json!({ "month": cost.month, "jobs": jobs, "idle": idle, "caps": caps })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_and_idle_costs_are_summed_separately() {
        let row = |project: &str, pool: &str, cost| v1::CostRow {
            project: project.to_owned(),
            pool: pool.to_owned(),
            slot_ms: 5_400_000,
            cost,
        };
        let jobs =
            vec![row("a", "spot", Some(0.25)), row("b", "own", None), row("b", "spot", Some(1.0))];
        let cap = v1::Cap {
            project: "b".into(),
            cap: 5.0,
            spent: 1.0,
            unpriced_pools: vec!["own".into()],
        };
        let idle = vec![row("", "spot", Some(3.0))];
        let cost = v1::Cost { month: "2026-11".to_owned(), jobs, idle, caps: vec![cap] };
        assert_eq!(
            as_text(&cost),
            "PROJECT  POOL  SLOT-HOURS  COST\n\
             a        spot  1.50        0.25\n\
             b        own   1.50        ?\n\
             b        spot  1.50        1.00\n\
             (idle)   spot  1.50        3.00\n\
             2026-11: jobs 1.25, idle 3.00; rows with `?` have no price and are not included\n\
             hint: set `slot_hour_prices` for their pools in the file passed to `stead coordinator --config`\n\
             b: spent 1.00 of its cap of 5 (excluding rows with `?`)\n"
        );
    }
}
