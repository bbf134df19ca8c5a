//! Tests of per-client quotas, and of retention when the farm's tables are full.

use crate::testkit::{Stage, check};

#[test]
fn request_ids_expire_and_are_limited_per_client() {
    check(
        "0s  admit R1
         0s  admit R2
         0s  admit R3
         0s  admit R4
         0s  admit R5
         0s  admit R6
         0s  admit R7
         1h  admit R8 a  -> run-8, dispatch
         1h  admit R9  -> ! too many request ids: the farm holds 8 of at most 16, of which 8 are yours, and one client cannot hold more than remain free; request ids are retained for a day, so try again later
         1h  admit R8 a  -> run-8 again
         1h  cancel run-8 C1  -> run-8 is cancelled
         1h  admit R9 by=you  -> run-9, run-9 is success
         24h admit R9  -> run-10, run-10 is success",
    );
}

#[test]
fn client_over_its_quota_is_served_once_request_ids_expire() {
    let mut stage = Stage::default();
    for id in 1..=12 {
        let by = if id > 8 { " by=you" } else { "" };
        stage.execute(&format!("0s admit R{id}{by} -> run-{id}, run-{id} is success"));
    }
    stage.execute(
        "23h admit R13 -> ! too many request ids: the farm holds 12 of at most 16, of which 8 are yours, and one client cannot hold more than remain free; request ids are retained for a day, so try again later
         24h admit R13 -> run-13, run-13 is success",
    );
}

#[test]
fn one_client_can_use_all_request_ids_at_level_one() {
    let mut stage = Stage::at_level(1);
    for id in 1..=16 {
        stage.execute(&format!("0s admit R{id} -> run-{id}, run-{id} is success"));
    }
    stage.execute("0s admit R1 by=you -> ! too many request ids: the farm holds 16 of at most 16, of which 0 are yours, and one client cannot hold more than remain free; request ids are retained for a day, so try again later");
}

#[test]
fn busy_client_leaves_capacity_for_other_clients() {
    let many = jobs(24, "");
    check(&format!(
        "0s  admit R1 {many}
         0s  admit R2 {many}
         0s  admit R3 {many}
         0s  admit R4 a         -> ! too many jobs and artifacts: the farm holds 72 of at most 108, of which 72 are yours, and one client cannot hold more than remain free; cancel some runs, or try again when some have finished
         0s  admit R4 {many} by=you      -> run-4, dispatch
         1s  cancel run-1 C1    -> run-1 is cancelled, dispatch
         1s  cancel run-2 C2    -> run-2 is cancelled, dispatch
         1s  retire run-1 run-2
         1s  admit R4 a         -> run-5, dispatch"
    ));
}

#[test]
fn finished_runs_are_evicted_before_new_runs_are_rejected() {
    let mut stage = Stage::default();
    let many = jobs(24, "(skipped)");
    for id in 1..=16 {
        stage.execute(&format!("{id}m admit R{id} by=client-{id} project=p{id} {many}"));
        let runs = stage.state.runs_to_retire(usize::MAX, 9);
        assert_eq!(runs.is_empty(), id < 4, "after run {id}: {runs:?}");
        for run in runs {
            stage.execute(&format!("{id}m retire {run}\n{id}m show {run} -> gone"));
        }
    }
}

#[test]
fn single_client_gets_half_the_capacity_despite_retained_runs() {
    let mut stage = Stage::default();
    let (ended, many) = (jobs(24, "(skipped)"), jobs(24, ""));
    for id in 1..=3 {
        stage.execute(&format!("0s admit R{id} by=you {ended}"));
    }
    for id in 4..=6 {
        stage.execute(&format!("{id}m admit R{id} {many}"));
        for run in stage.state.runs_to_retire(usize::MAX, 9) {
            stage.execute(&format!("{id}m retire {run}"));
        }
    }
    stage.execute("7m admit R7 a -> ! too many jobs and artifacts: the farm holds 72 of at most 108, of which 72 are yours, and one client cannot hold more than remain free; cancel some runs, or try again when some have finished");
}

#[test]
fn just_finished_run_is_retained_under_load() {
    let mut stage = Stage::default();
    for id in 1..=4 {
        stage.execute(&format!("0s admit R{id} by=client-{id} {}", jobs(24, "")));
    }
    stage.execute("1m cancel run-1 C1 -> run-1 is cancelled, dispatch");
    assert!(stage.state.runs_to_retire(usize::MAX, 9).is_empty());
    stage.execute("2m admit R9 by=you");
    assert_eq!(stage.state.runs_to_retire(usize::MAX, 9).len(), 1);
}

#[test]
fn run_with_many_attempts_is_removed_in_batches() {
    let mut stage = Stage::default();
    stage.execute("0s agent A1 slots=2\n0s admit R1 a(retry=9) b(retry=9)\n0s admit R2 a(skipped)");
    for lease in (1..=6).step_by(2) {
        let next = lease + 1;
        stage.execute(&format!(
            "0s assign job-1 agent-1 job-2 agent-1
             0s complete L{lease} failure user
             0s complete L{next} failure user"
        ));
    }
    stage.execute(
        "1s  cancel run-1 C1            -> run-1 is cancelled
         1s  show attempts job-2        -> #1 user, #2 user, #3 user
         2s  retire run-1 run-2         -> nothing
         2s  show attempts job-1        ->
         2s  show attempts job-2        -> #3 user
         2s  show run-2                 -> success
         3s  retire run-1 run-2
         3s  show run-1                 -> gone
         3s  show run-2                 -> gone",
    );
}

fn jobs(count: u32, flags: &str) -> String {
    (0..count).map(|leg| format!("a/{leg}{flags}")).collect::<Vec<_>>().join(" ")
}
