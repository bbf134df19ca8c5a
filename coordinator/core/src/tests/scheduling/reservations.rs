//! Tests of reserving capacity for large jobs, and of which jobs may use a reserved agent in the
//! meantime.

use crate::testkit::check;

#[test]
fn capacity_that_a_large_job_does_not_need_stays_available() {
    check(
        "0s   agent A1 slots=8 cpu=8000
         0s   admit R1 a(cpu=5000) b(cpu=5000) project=one
         0s   assign job-1 agent-1
         1s   admit R2 c(cpu=1000) d(cpu=1000) e(cpu=1000) f(cpu=1000) project=many
         600s agent A2 slots=1 cpu=500
         600s show place agent-1   -> job-3 agent-1, job-4 agent-1, job-5 agent-1
         600s assign job-3 agent-1 job-4 agent-1 job-5 agent-1
         601s complete L2 success
         601s show place agent-1   -> job-6 agent-1
         601s assign job-6 agent-1
         602s complete L1 success
         602s show place agent-1   -> job-2 agent-1",
    );
}

#[test]
fn small_jobs_do_not_wait_for_their_projects_large_jobs() {
    check(
        "0s   agent A1 slots=4 cpu=4000 on=linux
         0s   agent A2 slots=1 on=gpu
         0s   admit R1 a(cpu=3000,on=linux) project=many
         0s   admit R2 b(cpu=3000,on=linux) project=many
         1s   admit R3 c(on=gpu) project=many
         1s   admit R4 d(on=gpu) e(on=gpu) project=one
         1s   assign job-1 agent-1 job-4 agent-2
         300s complete L2 success
         300s show place agent-1 agent-2   -> job-3 agent-2",
    );
}

#[test]
fn reservation_moves_away_from_a_long_running_job() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 long(cpu=500) a(cpu=4000) project=many
         1s   admit R2 large(cpu=4000) project=one
         1s   assign job-2 agent-2
         2s   assign job-1 agent-1
         121s show place agent-1 agent-2   ->
         122s admit R3 b(cpu=1000) project=many
         122s show place agent-1 agent-2   ->
         423s complete L1 success
         423s show place agent-1 agent-2   -> job-3 agent-2, job-4 agent-1",
    );
}

#[test]
fn spare_capacity_on_a_reserved_agent_is_assigned_only_once() {
    check(
        "0s    agent A1 slots=9 cpu=16000
         0s    admit R1 a(cpu=8000) project=many
         0s    assign job-1 agent-1
         1s    admit R2 large(cpu=12000) project=one
         1s    admit R3 b(cpu=4000) c(cpu=4000) project=many
         200s  agent A2 slots=1 cpu=500
         200s  show place agent-1          -> job-3 agent-1
         200s  assign job-3 agent-1
         201s  show place agent-1          ->
         450s  agent A2 slots=1 cpu=500
         450s  show place agent-1          ->
         480s  complete L1 success
         480s  show place agent-1          -> job-2 agent-1",
    );
}

#[test]
fn large_job_takes_an_idle_agent_despite_its_reservation() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   agent A3 slots=4 cpu=4000
         0s   admit R1 x(cpu=1000) y(cpu=1000) z(cpu=1000) project=many
         0s   assign job-2 agent-2 job-3 agent-3
         1s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         130s agent A4 slots=1 cpu=500
         130s show place agent-1 agent-2 agent-3   ->
         200s complete L1 success
         200s admit R3 small(cpu=500) project=two
         200s show place agent-1 agent-2 agent-3   -> job-4 agent-2, job-5 agent-3",
    );
}

#[test]
fn reservation_moves_when_its_agent_is_cordoned() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) b(cpu=1000) project=many
         1s   assign job-2 agent-2
         2s   assign job-1 agent-1
         3s   admit R2 large(cpu=4000) project=one
         3s   admit R3 c(cpu=3000) project=many
         200s agent A3 slots=1 cpu=500
         200s show place agent-1 agent-2   -> job-4 agent-2
         201s cordon A1
         201s show place agent-1 agent-2   ->
         202s complete L1 success
         202s show place agent-1 agent-2   -> job-3 agent-2",
    );
}

#[test]
fn job_for_a_rare_agent_gives_its_project_no_extra_turns() {
    check(
        "0s  agent A1 slots=1 on=linux+gpu
         0s  agent A2 slots=4 on=linux
         0s  admit R1 a(on=linux) b(on=linux) c(on=linux) d(on=linux) project=many
         0s  admit R2 e(on=gpu) project=many
         0s  admit R3 f(on=linux) g(on=linux) project=one
         1s  show place agent-1 agent-2   -> job-1 agent-2, job-5 agent-1, job-6 agent-2, job-7 agent-2, job-2 agent-2",
    );
}

#[test]
fn reservation_survives_a_brief_disconnect() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=2 cpu=500
         0s   admit R1 a(cpu=1000) b(cpu=1000) project=many
         0s   assign job-1 agent-1 job-2 agent-1
         0s   admit R2 small(cpu=500) large(cpu=4000) project=one
         0s   assign job-3 agent-2
         1s   admit R3 c(cpu=1000) d(cpu=1000) project=many
         200s agent A3 slots=1 cpu=500
         200s show place agent-1 agent-2   ->
         200s complete L1 success
         200s show place agent-2           ->
         200s show place agent-1 agent-2   ->
         201s complete L2 success
         201s show place agent-1 agent-2   -> job-4 agent-1",
    );
}

#[test]
fn matrix_job_waiting_for_capacity_does_not_block_its_siblings() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=1000
         0s   admit R1 x(cpu=1000) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         1s   admit R3 m/0(cpu=4000,max=1) m/1(cpu=500,max=1) project=one
         121s show place agent-1 agent-2   -> job-4 agent-2",
    );
}

#[test]
fn project_with_a_reservation_still_runs_its_small_jobs() {
    check(
        "0s   agent A1 slots=8 cpu=4000
         0s   admit R1 long(cpu=1000) project=z
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=3500) project=one
         1s   admit R3 a(cpu=500) b(cpu=500) project=many
         122s agent A2 slots=1 cpu=100
         122s show place agent-1   -> job-3 agent-1
         122s assign job-3 agent-1
         400s admit R4 small(cpu=500) project=one
         400s complete L2 success
         400s show place agent-1   -> job-5 agent-1",
    );
}

#[test]
fn full_agent_is_reserved_once_it_has_a_free_slot() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 long(cpu=1000) b(cpu=2000) c(cpu=2000) project=many
         0s   assign job-2 agent-2 job-3 agent-2
         1s   assign job-1 agent-1
         2s   admit R2 large(cpu=4000) project=one
         130s agent A3 slots=1 cpu=500
         130s show place agent-1                 ->
         431s show place agent-1                 ->
         432s complete L1 success
         432s admit R3 d(cpu=2000) project=many
         432s show place agent-1 agent-2         -> job-5 agent-1
         432s assign job-5 agent-1
         440s complete L2 success
         440s show place agent-1 agent-2         -> job-4 agent-2",
    );
}

#[test]
fn jobs_do_not_take_each_others_reservations() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=8 cpu=8000
         0s   admit R1 x(cpu=2000) project=many
         0s   admit R2 tiny(cpu=100) project=one
         0s   assign job-1 agent-1 job-2 agent-1
         1s   admit R3 y(cpu=3000) project=many
         1s   assign job-3 agent-2
         2s   admit R4 first(cpu=3000) project=one
         2s   admit R5 second(cpu=6000) project=two
         130s agent A3 slots=1 cpu=500
         130s show place agent-1 agent-2   ->
         400s agent A3 slots=1 cpu=500
         400s show place agent-1 agent-2   ->
         420s complete L3 success
         420s show place agent-1 agent-2   -> job-5 agent-2",
    );
}

#[test]
fn reservation_is_made_without_the_clock_advancing() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 large(cpu=4000) project=one
         0s   admit R2 a(cpu=1000) b(cpu=1000) project=many
         200s assign job-2 agent-1
         200s show place agent-1   ->",
    );
}

#[test]
fn turn_order_decides_which_job_follows_an_equally_large_job() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 a(cpu=4000) b(cpu=4000) c(cpu=4000) project=many
         0s   show place agent-1   -> job-1 agent-1
         0s   assign job-1 agent-1
         190s agent A2 slots=1 cpu=100
         190s show place agent-1   ->
         200s admit R2 small(cpu=1000) project=one
         600s complete L1 success
         600s show place agent-1   -> job-4 agent-1",
    );
}

#[test]
fn two_large_jobs_do_not_block_their_projects_small_jobs() {
    check(
        "0s   agent A1 slots=8 cpu=4000
         0s   admit R1 long(cpu=1000) project=z
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=3500) other(cpu=3500) project=one
         1s   admit R3 a(cpu=500) b(cpu=500) project=many
         122s agent A2 slots=1 cpu=100
         122s show place agent-1   -> job-4 agent-1
         122s assign job-4 agent-1
         400s admit R4 small(cpu=500) project=one
         400s complete L2 success
         400s show place agent-1   -> job-6 agent-1",
    );
}

#[test]
fn a_large_job_gets_an_agent_however_long_the_small_ones_there_take() {
    check(
        "0s    agent A1 slots=8 cpu=4000
         0s    agent A2 slots=8 cpu=4000
         0s    admit R1 e(cpu=4000) s(cpu=2000) t(cpu=2000) u(cpu=2000) v(cpu=2000) w(cpu=2000) project=many
         0s    assign job-1 agent-2 job-2 agent-1
         1s    admit R2 large(cpu=4000) project=one
         130s  agent A3 slots=1 cpu=500
         130s  show place agent-1 agent-2   ->
         431s  agent A3 slots=1 cpu=500
         431s  show place agent-1 agent-2   -> job-3 agent-1
         431s  assign job-3 agent-1
         700s  complete L2 success
         700s  show place agent-1 agent-2   -> job-4 agent-1
         700s  assign job-4 agent-1
         731s  agent A3 slots=1 cpu=500
         731s  show place agent-1 agent-2   ->
         900s  complete L3 success
         900s  show place agent-1 agent-2   ->
         1300s complete L4 success
         1300s show place agent-1 agent-2   -> job-7 agent-1",
    );
}

#[test]
fn no_agent_stands_idle_for_hours() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 long(cpu=500) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         2s   admit R3 a(cpu=1000) project=many
         200s agent A2 slots=1 cpu=500
         200s show place agent-1   ->
         499s agent A2 slots=1 cpu=500
         499s show place agent-1   ->
         500s agent A2 slots=1 cpu=500
         500s show place agent-1   -> job-3 agent-1",
    );
}

#[test]
fn job_that_failed_on_its_reserved_agent_tries_another() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         130s show place agent-1           ->
         200s complete L1 success
         200s show place agent-1           -> job-2 agent-1
         200s assign job-2 agent-1
         201s agent A2 slots=4 cpu=4000
         202s expire L2
         202s show place agent-1 agent-2   -> job-2 agent-2",
    );
}

#[test]
fn small_jobs_do_not_fill_an_agent_on_a_large_jobs_turn() {
    check(
        "0s   agent A1 slots=8 cpu=4000
         0s   admit R1 a(cpu=4000) b(cpu=4000) project=many
         0s   show place agent-1   -> job-1 agent-1
         0s   assign job-1 agent-1
         200s admit R2 s(cpu=1000) t(cpu=1000) u(cpu=1000) v(cpu=1000) project=one
         600s complete L1 success
         600s show place agent-1   -> job-3 agent-1",
    );
}

#[test]
fn jobs_on_disconnected_agents_count_toward_turn_order() {
    check(
        "0s   agent A1 slots=4
         0s   agent A2 slots=1
         0s   admit R1 a b c project=many
         0s   assign job-1 agent-1 job-2 agent-1
         1s   admit R2 d project=one
         2s   show place agent-2   -> job-4 agent-2",
    );
}

#[test]
fn reservation_expires_even_without_new_proposals() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 long(cpu=500) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         200s admit R3 a(cpu=1000) project=many
         200s show place agent-1   ->
         501s show place agent-1   -> job-3 agent-1",
    );
}

#[test]
fn equally_large_job_on_another_agent_does_not_prevent_a_reservation() {
    check(
        "0s     agent A1 slots=8 cpu=4000
         0s     agent A2 slots=8 cpu=4000
         0s     admit R1 equal(cpu=4000) a(cpu=1000) b(cpu=1000) c(cpu=1000) d(cpu=1000) project=many
         0s     admit R2 e(cpu=1000) f(cpu=1000) g(cpu=1000) h(cpu=1000) project=many
         0s     assign job-1 agent-1 job-2 agent-2 job-3 agent-2 job-4 agent-2 job-5 agent-2
         1s     admit R3 large(cpu=4000) project=one
         3600s  complete L2 success
         3600s  show place agent-1 agent-2   ->
         3700s  complete L3 success
         3700s  show place agent-1 agent-2   ->",
    );
}

#[test]
fn reservation_is_not_passed_on_when_its_job_starts_elsewhere() {
    check(
        "0s     agent A1 slots=8 cpu=4000
         0s     agent A2 slots=8 cpu=4000
         0s     admit R1 x(cpu=100) y(cpu=100) z(cpu=100) project=many
         0s     admit R2 l(cpu=4000) project=one
         0s     assign job-1 agent-1 job-2 agent-1 job-3 agent-1 job-4 agent-2
         1s     admit R3 l(cpu=4000) project=one
         1s     admit R4 l(cpu=4000) project=one
         1s     admit R5 l(cpu=4000) project=one
         1s     admit R6 l(cpu=4000) project=one
         1s     admit R7 l(cpu=4000) project=one
         130s   admit R8 small(cpu=1000) project=many
         130s   show place agent-1 agent-2   ->
         400s   complete L4 success
         400s   show place agent-1 agent-2   -> job-5 agent-2
         400s   assign job-5 agent-2
         460s   show place agent-1 agent-2   -> job-10 agent-1",
    );
}

#[test]
fn reservation_lasts_half_as_long_as_the_job_has_waited() {
    let mut scenario = String::from(
        "0s     agent A1 slots=8 cpu=4000
         0s     admit R1 long(cpu=100) project=many
         0s     assign job-1 agent-1
         1s     admit R2 large(cpu=4000) project=one
        ",
    );
    // Run one placement pass per minute, while no other job starts on the agent.
    for at in 3..500 {
        scenario += &format!("{}s show place agent-1 ->\n", at * 60);
    }
    scenario += "30000s admit R3 small(cpu=1000) project=many
              30000s show place agent-1 ->
              39000s show place agent-1 -> job-3 agent-1";
    check(&scenario);
}

#[test]
fn job_following_an_equally_large_job_is_not_overtaken() {
    check(
        "0s     agent A1 slots=8 cpu=4000
         0s     agent A2 slots=8 cpu=4000
         0s     admit R1 x(cpu=100) y(cpu=100) z(cpu=100) project=many
         0s     admit R2 l(cpu=4000) project=two
         0s     assign job-1 agent-1 job-2 agent-1 job-3 agent-1 job-4 agent-2
         1s     admit R3 large(cpu=4000) project=one
         2s     admit R4 l(cpu=4000) project=two
         2s     admit R5 l(cpu=4000) project=two
         2s     admit R6 l(cpu=4000) project=two
         2s     admit R7 l(cpu=4000) project=two
         130s   agent A3 slots=1 cpu=50
         130s   show place agent-1 agent-2   ->
         400s   complete L4 success
         400s   show place agent-1 agent-2   -> job-5 agent-2",
    );
}
