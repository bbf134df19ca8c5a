//! Tests of slot time accounting by month, project and pool.

use std::collections::BTreeMap;

use steading_model::{RunId, Timestamp};

use crate::machine::limits::USAGE_PER_MONTH_MAX;
use crate::testkit::Stage;
use crate::{Proposal, Rejection, month_of};

const TWO_ATTEMPTS: &str = "
    0s    agent A1 pool=spot
    0s    agent A2 pool=steady
    0s    admit R1 a
    10s   assign job-1 agent-1
    25s   expire L1
    26s   complete L1 success  -> ! the agent no longer holds the job's lease
    30s   assign job-1 agent-2
    800h  complete L2 success";

#[test]
fn every_attempt_counts_once_in_the_month_of_its_end_and_outlives_its_run() {
    let mut stage = Stage::default();
    stage.execute(TWO_ATTEMPTS);
    let (now, run) = (stage.state.now(), RunId::from_counter(1));
    let project = stage.state.run(run).unwrap().definition.request.project.clone();
    stage.apply(now, Proposal::RetireRuns { runs: vec![run] }).unwrap();
    assert_eq!(stage.state.run(run), None);
    assert_eq!(rows(&stage, "1970-01"), [format!("{project} spot 15000")]);
    assert_eq!(
        rows(&stage, "1970-02"),
        [format!("{project} steady {}", 800 * 3_600_000u64 - 30_000)]
    );
}

#[test]
fn no_usage_is_recorded_at_level_one() {
    let mut stage = Stage::at_level(1);
    stage.execute(TWO_ATTEMPTS);
    let refused = stage.apply(stage.state.now(), slots(&["spot"]));
    assert_eq!(refused, Err(Rejection::FeatureLevel { level: 13, current: 1 }));
    assert_eq!(stage.state.usage.len(), 0);
}

#[test]
fn full_month_uses_an_overflow_row_and_old_months_are_evicted() {
    assert_eq!(USAGE_PER_MONTH_MAX, 5);
    let mut stage = Stage::default();
    let month = |number: u64| Timestamp::from_ms((number * 61 + 20) * 12 * 3_600_000);
    for _twice in 0..2 {
        stage.apply(month(0), slots(&["a", "b", "c", "d", "e"])).unwrap();
    }
    assert_eq!(rows(&stage, "1970-01"), ["- * 4", "- a 2", "- b 2", "- c 2"]);
    for number in 1..30 {
        stage.apply(month(number), slots(&["a", "b", "c", "d"])).unwrap();
    }
    let counts = [0, 12, 17, 29].map(|number| rows(&stage, &month_of(month(number))).len());
    assert_eq!(counts, [0, 0, 4, 4]);
}

/// A proposal that records one slot-millisecond for each of these pools.
fn slots(pools: &[&str]) -> Proposal {
    let slot_ms_by_pool: BTreeMap<_, _> =
        pools.iter().map(|pool| ((*pool).to_owned(), 1)).collect();
    Proposal::RecordSlots { slot_ms_by_pool }
}

fn rows(stage: &Stage, month: &str) -> Vec<String> {
    let rows = stage.state.usage(month);
    rows.map(|row| format!("{} {} {}", row.project.unwrap_or("-"), row.pool, row.slot_ms)).collect()
}
