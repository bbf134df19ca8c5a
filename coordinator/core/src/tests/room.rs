//! Tests of reserving capacity for large jobs, and of which jobs may use a reserved agent in the
//! meantime.

use crate::testkit::check;

#[test]
fn room_that_a_large_job_will_not_need_stays_open() {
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
fn a_project_s_small_jobs_do_not_wait_for_its_large_ones() {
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
fn room_is_kept_elsewhere_where_a_job_goes_on_for_hours() {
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
fn room_beside_a_large_job_is_given_away_once() {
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
fn a_large_job_takes_an_empty_agent_though_it_has_room_kept() {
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
fn room_is_kept_elsewhere_when_its_agent_leaves() {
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
fn one_job_for_few_agents_brings_its_project_no_others() {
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
fn room_stays_kept_while_its_agent_is_away() {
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
fn a_leg_that_waits_for_room_takes_no_other_one_s_turn() {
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
fn who_has_room_kept_gets_room_for_its_small_jobs_too() {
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
fn an_agent_that_is_full_just_then_is_tried_a_moment_later() {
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
fn jobs_that_have_room_kept_do_not_take_each_others() {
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
fn room_is_kept_while_the_clock_stands_still() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 large(cpu=4000) project=one
         0s   admit R2 a(cpu=1000) b(cpu=1000) project=many
         200s assign job-2 agent-1
         200s show place agent-1   ->",
    );
}

#[test]
fn turns_decide_who_follows_a_job_that_is_as_large() {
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
fn two_large_jobs_hold_up_none_of_their_projects_small_ones() {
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
fn who_had_room_kept_and_failed_there_tries_another_agent() {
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
fn a_project_does_not_take_all_room_past_a_large_job_whose_turn_it_is() {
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
fn jobs_count_for_turns_where_their_agent_is_away() {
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
fn an_agent_is_kept_for_a_while_though_nothing_happens_on_the_farm() {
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
fn a_long_equal_job_elsewhere_keeps_no_large_job_from_room() {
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
fn who_started_elsewhere_leaves_no_agent_kept_for_the_next_one() {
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
fn an_agent_is_kept_for_half_as_long_as_the_job_waits() {
    let mut story = String::from(
        "0s     agent A1 slots=8 cpu=4000
         0s     admit R1 long(cpu=100) project=many
         0s     assign job-1 agent-1
         1s     admit R2 large(cpu=4000) project=one
        ",
    );
    // Run one placement pass per minute, while no other job starts on the agent.
    for at in 3..500 {
        story += &format!("{}s show place agent-1 ->\n", at * 60);
    }
    story += "30000s admit R3 small(cpu=1000) project=many
              30000s show place agent-1 ->
              39000s show place agent-1 -> job-3 agent-1";
    check(&story);
}

#[test]
fn who_follows_an_equal_job_is_not_passed_by_those_who_came_later() {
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
