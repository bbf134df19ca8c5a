//! Tests of the placement policy: the order of jobs, fairness between projects, and the choice of
//! agent.

use crate::testkit::{Stage, check};

#[test]
fn jobs_go_to_the_agents_with_most_free_slots() {
    check(
        "0s  agent A1 slots=2
         0s  agent A2 slots=3
         0s  admit R1 a b c d e f
         0s  show place agent-1 agent-2   -> job-1 agent-2, job-2 agent-1, job-3 agent-2, job-4 agent-1, job-5 agent-2
         0s  show place agent-1           -> job-1 agent-1, job-2 agent-1
         0s  show place                   ->",
    );
}

#[test]
fn job_that_fits_no_agent_does_not_block_other_jobs() {
    check(
        "0s  agent A1 slots=9 cpu=1000 on=linux
         0s  agent A2 slots=9 cpu=4000 on=linux+gpu
         0s  admit R1 a(on=mac) b(cpu=5000) c(cpu=2000) d(on=gpu,cpu=2000) e(cpu=900) f(cpu=500)
         0s  show place agent-1 agent-2   -> job-3 agent-2, job-4 agent-2, job-5 agent-1",
    );
}

#[test]
fn priority_goes_before_age() {
    check(
        "0s  agent A1 slots=2
         0s  admit R1 a
         1s  admit R2 a priority=1
         2s  admit R3 a(cpu=1) priority=2
         3s  show place agent-1   -> job-3 agent-1, job-2 agent-1",
    );
}

#[test]
fn a_small_run_does_not_wait_behind_a_large_one() {
    check(
        "0s   agent A1 slots=2
         0s   admit R1 a b c d e f
         9s   admit R2 g h
         10s  admit R3 i
         10s  show place agent-1   -> job-1 agent-1, job-7 agent-1
         10s  assign job-1 agent-1 job-7 agent-1
         11s  complete L1 success
         11s  show place agent-1   -> job-9 agent-1
         11s  assign job-9 agent-1
         12s  complete L2 success
         12s  show place agent-1   -> job-2 agent-1",
    );
}

#[test]
fn projects_take_turns() {
    check(
        "0s   agent A1 slots=2 on=linux
         0s   agent A2 slots=1 on=gpu
         0s   admit R1 a(on=linux) project=many
         0s   admit R2 b(on=linux) project=many
         0s   admit R3 c(on=linux) project=many
         0s   admit R4 d(on=gpu) project=many
         90s  admit R5 e(on=linux) project=one
         91s  admit R6 f(on=linux) project=one
         91s  show place agent-1           -> job-1 agent-1, job-5 agent-1
         91s  assign job-1 agent-1 job-5 agent-1
         92s  complete L1 success
         92s  show place agent-1           -> job-2 agent-1
         92s  assign job-2 agent-1
         93s  complete L2 success
         93s  show place agent-1           -> job-6 agent-1
         93s  admit R7 g(on=gpu) project=one
         93s  show place agent-1 agent-2   -> job-4 agent-2, job-6 agent-1",
    );
}

#[test]
fn unplaced_job_does_not_cost_its_project_a_turn() {
    check(
        "0s   agent A1 slots=3 cpu=3000 on=linux
         0s   agent A2 slots=2 on=gpu
         0s   admit R1 a(on=linux,cpu=1000) b(on=linux,cpu=1000) project=one
         0s   admit R2 c(on=gpu) project=many
         0s   assign job-1 agent-1 job-2 agent-1 job-3 agent-2
         1s   admit R3 large(on=linux,cpu=2500) project=one
         2s   admit R4 d(on=gpu) project=many
         3s   admit R5 e(on=gpu) project=one
         3s   show place agent-1 agent-2   -> job-6 agent-2",
    );
}

#[test]
fn reserved_agent_goes_to_the_job_that_reserved_it() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=1 cpu=1000
         0s   admit R1 a(cpu=1000) project=one
         0s   admit R2 b(cpu=1000) project=many
         0s   assign job-1 agent-2 job-2 agent-1
         1s   admit R3 large(cpu=4000) project=one
         2s   admit R4 c(cpu=1000) project=many
         2s   admit R5 d(cpu=1000) project=many
         121s agent A3 slots=1 cpu=500
         121s show place agent-1 agent-2   ->
         122s complete L2 success
         122s show place agent-1 agent-2   -> job-3 agent-1",
    );
}

#[test]
fn job_that_does_not_delay_a_large_job_overtakes_it() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 a(cpu=4000) b(cpu=3000) c(cpu=3000) d(cpu=3000) project=many
         0s   assign job-1 agent-1
         300s admit R2 small project=one
         300s show place agent-1   -> job-5 agent-1
         600s complete L1 success
         600s show place agent-1   -> job-2 agent-1, job-5 agent-1
         600s assign job-2 agent-1 job-5 agent-1
         600s admit R3 e(cpu=2000) project=other
         800s agent A2 slots=1 cpu=500
         800s show place agent-1   ->
         801s complete L2 success
         801s show place agent-1   -> job-6 agent-1",
    );
}

#[test]
fn each_project_gets_a_reservation_for_its_large_job() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 x(cpu=1000) y(cpu=1000) project=carl
         0s   assign job-1 agent-1 job-2 agent-2
         1s   admit R2 large(cpu=4000) project=many
         2s   admit R3 large(cpu=4000) project=one
         130s admit R4 z(cpu=1000) project=carl
         130s show place agent-1 agent-2   ->
         131s complete L2 success
         131s show place agent-1 agent-2   -> job-4 agent-2",
    );
}

#[test]
fn projects_take_turns_where_one_job_runs_at_a_time() {
    check(
        "0s   agent A1 slots=1
         0s   admit R1 a b c project=many
         1s   admit R2 d project=one
         2s   show place agent-1   -> job-1 agent-1
         2s   assign job-1 agent-1
         3s   complete L1 success
         3s   show place agent-1   -> job-4 agent-1",
    );
}

#[test]
fn cancelling_a_job_releases_its_reservation() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         2s   admit R3 b(cpu=1000) project=many
         121s agent A3 slots=1 cpu=500
         121s show place agent-1   ->
         121s cancel run-2 C1      -> run-2 is cancelled, dispatch
         121s show place agent-1   -> job-3 agent-1",
    );
}

#[test]
fn large_job_is_not_starved() {
    check(
        "0s   agent A1 slots=9 cpu=4000
         0s   agent A2 slots=9 cpu=2000
         0s   admit R1 a(cpu=1000) b(cpu=1000)
         0s   assign job-1 agent-1 job-2 agent-1
         0s   admit R2 large(cpu=4000) other(cpu=9000)
         1s   admit R3 c(cpu=1000) d(cpu=1000) e(cpu=1000) f(cpu=1000)
         1s   show place agent-1 agent-2   -> job-5 agent-2, job-6 agent-2, job-7 agent-1, job-8 agent-1
         119s agent A3 slots=1 cpu=500
         119s show place agent-1           -> job-5 agent-1, job-6 agent-1
         120s agent A3 slots=1 cpu=500
         120s show place agent-1 agent-2   -> job-5 agent-2, job-6 agent-2
         120s show place agent-2           -> job-5 agent-2, job-6 agent-2
         121s complete L1 success
         121s show place agent-1           ->
         122s complete L2 success
         122s show place agent-1 agent-2   -> job-3 agent-1, job-5 agent-2, job-6 agent-2",
    );
}

#[test]
fn job_priority_applies_but_age_overcomes_it() {
    check(
        "0s   agent A1 slots=1
         0s   admit R1 a(prio=-3) b
         0s   show place agent-1   -> job-2 agent-1
         181s admit R2 c(prio=1) d
         181s show queue           -> job-2 job-3 job-1 job-4",
    );
}

#[test]
fn placement_follows_the_spot_policy() {
    check(
        "0s  agent A1 slots=1 pool=spot spot
         0s  agent A2 slots=3 pool=steady
         0s  admit R1 a(spot=never) b(spot=only) c(spot=only) d(spot=prefer) e
         0s  show place agent-1 agent-2 -> job-1 agent-2, job-2 agent-1, job-4 agent-2, job-5 agent-2
         0s  assign job-1 agent-1       -> not job-1: the job's `spot` setting excludes this agent
         0s  assign job-2 agent-2       -> not job-2: the job's `spot` setting excludes this agent
         1s  admit R2 f(spot=prefer) priority=1
         1s  show place agent-1 agent-2 -> job-6 agent-1, job-1 agent-2, job-4 agent-2, job-5 agent-2",
    );
}

#[test]
fn preempted_job_avoids_its_pool_and_prefers_on_demand() {
    check(
        "0s  agent A1 slots=9 pool=a spot
         0s  admit R1 j(spot=prefer) k(spot=only)
         0s  assign job-1 agent-1 job-2 agent-1
         1s  release L1 preempted started
         1s  release L2 preempted started
         1s  show place agent-1                 -> job-1 agent-1, job-2 agent-1
         2s  agent A2 slots=5 pool=a spot
         2s  agent A3 slots=1 pool=b spot
         2s  show place agent-1 agent-2 agent-3 -> job-1 agent-3, job-2 agent-2
         3s  agent A4 slots=1 pool=steady
         3s  show place agent-1 agent-2 agent-3 agent-4 -> job-1 agent-4, job-2 agent-3",
    );
}

#[test]
fn job_lost_twice_waits_for_another_agent_without_blocking_others() {
    check(
        "0s  agent A1 slots=1
         0s  agent A2 slots=1
         0s  admit R1 long j k
         0s  assign job-1 agent-1 job-2 agent-2
         1s  release L2 cache started
         1s  show place agent-1 agent-2 -> job-2 agent-2
         1s  assign job-2 agent-2
         2s  release L3 agent_lost started
         2s  show place agent-1 agent-2 -> job-3 agent-2
         2s  show wait job-2 agent-1 agent-2 -> earlier attempts were lost on A2, so the job needs a different agent
         2s  show place agent-2         -> job-2 agent-2
         31s show place agent-1 agent-2 -> job-3 agent-2
         32s show place agent-1 agent-2 -> job-2 agent-2
         32s assign job-2 agent-2
         33s release L4 cache started
         152s show place agent-1 agent-2 -> job-3 agent-2
         153s show place agent-1 agent-2 -> job-2 agent-2",
    );
}

#[test]
fn crashing_agent_does_not_get_a_job_a_third_time() {
    check(
        "0s  agent A1 slots=1
         0s  agent A2 slots=1
         0s  admit R1 long j k
         0s  assign job-1 agent-1 job-2 agent-2
         1s  agent A2 slots=1
         1s  assign job-2 agent-2
         2s  agent A2 slots=1
         2s  assign job-3 agent-2
         3s  agent A2 slots=1
         3s  show place agent-1 agent-2 -> job-3 agent-2
         3s  assign job-3 agent-2
         4s  agent A2 slots=1
         4s  show place agent-1 agent-2 ->",
    );
}

#[test]
fn run_with_many_lost_jobs_is_skipped_without_blocking_other_runs() {
    let mut stage = Stage::default();
    stage.execute(
        "0s agent A1 slots=1\n0s agent A2 slots=1\n0s admit R1 long\n0s assign job-1 agent-1",
    );
    let legs = Vec::from_iter((0..20).map(|leg| format!("l{leg}")));
    stage.execute(&format!("0s admit R2 {}\n0s admit R3 other priority=-99", legs.join(" ")));
    for lease in 2..34 {
        let job = 1 + lease / 2;
        stage.execute(&format!("1s assign job-{job} agent-2\n1s release L{lease} cache started"));
    }
    stage.execute("2s show place agent-1 agent-2 -> job-22 agent-2");
}

#[test]
fn job_avoids_agents_that_lost_it_despite_their_free_slots() {
    check(
        "0s  agent A1 slots=9
         0s  agent A2 slots=9
         0s  agent A3 slots=1
         0s  admit R1 j
         0s  assign job-1 agent-1
         1s  release L1 cache started
         1s  assign job-1 agent-2
         2s  release L2 cache started
         99s show place agent-1 agent-2 agent-3 -> job-1 agent-3",
    );
}

#[test]
fn handed_back_job_avoids_its_pool_and_prefers_on_demand() {
    check(
        "0s  agent A1 slots=9 pool=a spot
         0s  admit R1 j(spot=prefer)
         0s  assign job-1 agent-1
         1s  hand-back agent-1 L1 window=15s
         2s  agent A2 slots=5 pool=a spot
         2s  agent A3 slots=1 pool=b spot
         2s  show place agent-2 agent-3         -> job-1 agent-3
         3s  agent A4 slots=1 pool=steady
         3s  show place agent-2 agent-3 agent-4 -> job-1 agent-4
         3s  show attempts job-1                -> #1 none",
    );
}

#[test]
fn near_deadline_overrides_the_spot_preference() {
    check(
        "0s  agent A1 slots=9 pool=a spot
         0s  agent A2 slots=1 pool=steady
         0s  admit R1 j(spot=prefer,due=60000)
         29s agent A3
         29s show place agent-1 agent-2   -> job-1 agent-1
         30s agent A3
         30s show place agent-1 agent-2   -> job-1 agent-2",
    );
}

#[test]
fn another_attempt_goes_to_another_agent_where_there_is_one() {
    check(
        "0s  agent A1 slots=9
         0s  agent A2 slots=1
         0s  admit R1 a
         0s  show place agent-1 agent-2   -> job-1 agent-1
         0s  assign job-1 agent-1
         1s  expire L1
         1s  show place agent-1 agent-2   -> job-1 agent-2
         1s  show place agent-1           -> job-1 agent-1",
    );
}

#[test]
fn turns_are_counted_only_on_matching_agents() {
    check(
        "0s   agent A1 slots=1 on=linux
         0s   agent A2 slots=1 on=gpu
         1s   admit R1 a(on=linux) b(on=linux) c(on=linux) project=many
         1s   show place agent-1 agent-2   -> job-1 agent-1
         1s   assign job-1 agent-1
         2s   admit R2 x(on=linux) g(on=gpu) h(on=gpu) i(on=gpu) project=one
         2s   show place agent-1 agent-2   -> job-5 agent-2
         2s   assign job-5 agent-2
         300s complete L1 success
         300s show place agent-1 agent-2   -> job-4 agent-1",
    );
}

#[test]
fn agent_without_node_gets_action_jobs_only_as_a_last_resort() {
    check(
        "0s  agent A1 slots=1 cpu=1000 on=steading.actions
         0s  agent A2 slots=9 cpu=4000 on=steading.actions+steading.no-node
         0s  admit R1 a(on=steading.actions) b(on=steading.actions) plain large(on=steading.actions,cpu=2000)
         0s  show place agent-1 agent-2 -> job-1 agent-1, job-3 agent-2, job-4 agent-2
         0s  show place agent-2         -> job-3 agent-2, job-4 agent-2
         0s  assign job-1 agent-1 job-3 agent-2 job-4 agent-2
         900s show place agent-1 agent-2 ->
         900s show wait job-2 agent-1 agent-2 -> the only matching agent is busy; this job is next in the queue",
    );
}

#[test]
fn agent_without_bash_gets_only_container_jobs_unless_it_is_alone() {
    check(
        "0s  agent A1 slots=9 on=steading.containers+steading.no-bash
         0s  admit R1 a b(on=steading.containers)
         0s  show place agent-1 -> job-1 agent-1, job-2 agent-1
         0s  agent A2 slots=1
         0s  show place agent-1 -> job-2 agent-1",
    );
}
