//! Tests of when an agent counts as reserved for a large job, and when the reservation ends.

use crate::testkit::check;

#[test]
fn a_large_job_does_not_wait_for_those_that_go_on_for_days_beside_it() {
    check(
        "0s   agent A1 slots=8 cpu=4000
         0s   admit R1 long(cpu=2000) a(cpu=1000) b(cpu=1000) c(cpu=1000) d(cpu=1000) project=many
         0s   assign job-1 agent-1 job-2 agent-1 job-3 agent-1
         1s   admit R2 large(cpu=2000) project=one
         200s agent A2 slots=1 cpu=50
         200s show place agent-1   ->
         300s complete L2 success
         300s show place agent-1   ->
         400s complete L3 success
         400s show place agent-1   -> job-6 agent-1",
    );
}

#[test]
fn who_follows_others_keeps_no_agent_from_smaller_ones() {
    check(
        "0s   agent A1 slots=2 cpu=8000
         0s   agent A2 slots=2 cpu=8000
         0s   agent A3 slots=8 cpu=4000
         0s   agent A4 slots=8 cpu=4000
         0s   admit R1 x(cpu=8000) y(cpu=8000) project=zero
         0s   admit R2 a(cpu=1000) b(cpu=1000) c(cpu=1000) project=many
         0s   assign job-1 agent-1 job-2 agent-2 job-3 agent-3 job-4 agent-4
         1s   admit R3 w(cpu=8000) project=two
         1s   admit R4 v(cpu=8000) project=three
         2s   admit R5 large(cpu=4000) project=one
         200s show place agent-1 agent-2 agent-3 agent-4   -> job-5 agent-4
         201s complete L3 success
         201s show place agent-1 agent-2 agent-3 agent-4   -> job-8 agent-3, job-5 agent-4",
    );
}

#[test]
fn who_was_offered_its_room_and_did_not_begin_keeps_it() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) project=many
         0s   assign job-1 agent-1
         1s   admit R2 large(cpu=4000) project=one
         200s show place agent-1   ->
         300s complete L1 success
         300s show place agent-1   -> job-2 agent-1
         300s assign job-2 agent-1
         300s admit R3 b(cpu=1000) project=many
         301s show place agent-1   ->
         302s release L2 agent_lost
         302s show place agent-1   -> job-2 agent-1",
    );
}

#[test]
fn agents_that_are_full_and_kept_count_as_kept() {
    check(
        "0s   agent A1 slots=2 cpu=4000
         0s   agent A2 slots=2 cpu=4000
         0s   agent A3 slots=2 cpu=4000
         0s   admit R1 a(cpu=500) b(cpu=500) c(cpu=500) project=many
         0s   assign job-1 agent-1 job-2 agent-2 job-3 agent-3
         1s   admit R2 l(cpu=3800) project=one
         1s   admit R3 l(cpu=3800) project=two
         1s   admit R4 l(cpu=3800) project=three
         200s agent A4 slots=1 cpu=50
         200s show place agent-1 agent-2 agent-3   ->
         201s admit R5 s(cpu=200) t(cpu=200) project=many
         201s assign job-7 agent-1 job-8 agent-2
         202s agent A4 slots=1 cpu=50
         202s show place agent-1 agent-2 agent-3   ->
         203s admit R6 u(cpu=3000) project=many
         203s show place agent-1 agent-2 agent-3   -> job-9 agent-3",
    );
}

#[test]
fn room_is_kept_elsewhere_when_its_agent_stays_away() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) b(cpu=1000) project=many
         1s   assign job-1 agent-1
         2s   assign job-2 agent-2
         3s   admit R2 large(cpu=4000) project=one
         200s agent A3 slots=1 cpu=50
         200s show place agent-1 agent-2   ->
         201s admit R3 c(cpu=1000) project=many
         320s agent A3 slots=1 cpu=50
         320s show place agent-2   ->
         321s complete L2 success
         321s show place agent-2   -> job-3 agent-2",
    );
}

#[test]
fn between_the_large_jobs_of_a_queue_others_have_their_time() {
    check(
        "0s    agent A1 slots=8 cpu=8000
         0s    admit R1 a(cpu=8000) b(cpu=8000) c(cpu=8000) project=one
         0s    assign job-1 agent-1
         1s    admit R2 s(cpu=1000) t(cpu=1000) u(cpu=1000) v(cpu=1000) project=many
         3600s complete L1 success
         3600s show place agent-1   -> job-4 agent-1
         3600s assign job-4 agent-1
         3900s complete L2 success
         3900s show place agent-1   -> job-2 agent-1
         3900s assign job-2 agent-1
         4000s show place agent-1   ->
         7499s show place agent-1   ->
         7500s complete L3 success
         7500s show place agent-1   -> job-5 agent-1, job-6 agent-1, job-7 agent-1",
    );
}

#[test]
fn no_agent_is_kept_for_the_time_in_which_a_job_ran() {
    check(
        "0s     agent A1 slots=8 cpu=4000
         0s     agent A2 slots=8 cpu=4000
         0s     admit R1 large(cpu=4000) project=one
         0s     admit R2 long(cpu=100) project=many
         0s     assign job-1 agent-1 job-2 agent-2
         14400s release L1 preempted started
         14400s admit R3 small(cpu=1000) project=two
         14400s show place agent-2   -> job-3 agent-2",
    );
}

#[test]
fn room_is_not_given_up_for_an_agent_that_takes_nothing() {
    check(
        "0s   agent A1 slots=4 cpu=4000
         0s   agent A2 slots=4 cpu=4000
         0s   admit R1 a(cpu=1000) b(cpu=1000) project=many
         0s   assign job-1 agent-2 job-2 agent-2
         1s   admit R2 large(cpu=4000) project=one
         1s   assign job-3 agent-1
         1s   release L3 agent_lost
         2s   show place agent-2           ->
         200s show place agent-2           ->
         229s admit R3 c(cpu=1000) d(cpu=1000) project=many
         229s show place agent-2           ->
         230s show place agent-1 agent-2   -> job-3 agent-1
         230s assign job-3 agent-1
         230s show place agent-1 agent-2   ->
         231s release L4 agent_lost
         240s complete L1 success
         240s complete L2 success
         240s show place agent-2           -> job-3 agent-2",
    );
}

#[test]
fn an_agent_is_kept_again_beside_a_job_that_goes_on_for_hours() {
    check(
        "0s    agent A1 slots=8 cpu=8000
         0s    admit R1 a(cpu=2000) b(cpu=2000) c(cpu=2000) d(cpu=2000) project=many
         0s    assign job-1 agent-1 job-2 agent-1 job-3 agent-1 job-4 agent-1
         1s    admit R2 long(cpu=2000) project=one
         130s  show place agent-1   ->
         200s  complete L1 success
         200s  show place agent-1   -> job-5 agent-1
         200s  assign job-5 agent-1
         201s  admit R3 large(cpu=6000) project=two
         400s  show place agent-1   ->
         3600s complete L2 success
         3600s admit R4 s(cpu=2000) project=many
         3600s show place agent-1   ->
         3700s complete L3 success
         3800s complete L4 success
         3800s show place agent-1   -> job-6 agent-1",
    );
}

#[test]
fn room_is_kept_though_an_empty_agent_declines_again_and_again() {
    check(
        "0s   agent A1 slots=8 cpu=4000
         0s   agent A2 slots=8 cpu=4000
         0s   admit R1 a(cpu=1000) b(cpu=1000) c(cpu=1000) d(cpu=1000) x(on=linux) project=many
         0s   assign job-1 agent-2 job-2 agent-2 job-3 agent-2 job-4 agent-2
         1s   admit R2 large(cpu=4000) project=one
         60s  show place agent-1           -> job-6 agent-1
         60s  assign job-6 agent-1
         60s  show place agent-1           ->
         60s  release L5 agent_lost
         61s  show place agent-2           ->
         124s show place agent-1           -> job-6 agent-1
         124s assign job-6 agent-1
         124s show place agent-1           ->
         124s release L6 agent_lost
         125s show place agent-2           ->
         188s show place agent-1           -> job-6 agent-1
         188s assign job-6 agent-1
         188s show place agent-1           ->
         188s release L7 agent_lost
         189s show place agent-2           ->
         200s complete L1 success
         200s admit R3 s(cpu=1000) project=many
         200s show place agent-2           ->",
    );
}

#[test]
fn a_job_for_a_whole_agent_gets_one_past_a_queue_for_halves() {
    check(
        "0s    agent A1 slots=8 cpu=8000
         0s    admit R1 a(cpu=4000) b(cpu=4000) c(cpu=4000) d(cpu=4000) e(cpu=4000) project=many
         0s    assign job-1 agent-1
         900s  assign job-2 agent-1
         1500s show place agent-1   ->
         1510s admit R2 whole(cpu=8000) project=one
         1800s complete L1 success
         1800s show place agent-1   -> job-3 agent-1
         1800s assign job-3 agent-1
         1900s show place agent-1   ->
         2300s show place agent-1   ->
         2400s complete L2 success
         2400s show place agent-1   ->
         2500s complete L3 success
         2500s show place agent-1   -> job-6 agent-1",
    );
}

#[test]
fn who_is_declined_elsewhere_keeps_the_room_that_it_had() {
    check(
        "0s    agent A1 slots=8 cpu=4000
         0s    agent A2 slots=8 cpu=4000
         0s    admit R1 a(cpu=1000) b(cpu=1000) c(cpu=1000) d(cpu=1000) project=many
         0s    assign job-1 agent-2 job-2 agent-2 job-3 agent-2 job-4 agent-2
         1s    admit R2 large(cpu=4000) project=one
         3600s show place agent-2           ->
         5300s complete L1 success
         5300s complete L2 success
         5300s complete L3 success
         5300s admit R3 s(cpu=1000) t(cpu=1000) u(cpu=1000) project=many
         5300s show place agent-1 agent-2   -> job-5 agent-1
         5300s assign job-5 agent-1
         5300s show place agent-1 agent-2   ->
         5301s release L5 agent_lost
         5301s complete L4 success
         5301s show place agent-2           -> job-5 agent-2",
    );
}

#[test]
fn a_large_job_takes_the_agent_back_that_it_ran_on() {
    check(
        "0s    agent A1 slots=8 cpu=4000
         0s    agent A2 slots=8 cpu=4000
         0s    admit R1 large(cpu=4000) project=one
         0s    admit R2 long(cpu=1000) project=many
         0s    assign job-1 agent-1 job-2 agent-2
         600s  expire L1
         600s  show place agent-2           ->
         721s  show place agent-2           ->
         740s  admit R3 s(cpu=1000) t(cpu=1000) u(cpu=1000) v(cpu=1000) project=many
         740s  show place agent-1 agent-2   -> job-1 agent-1",
    );
}

#[test]
fn no_agent_is_kept_for_the_time_in_which_a_run_waited_for_its_group() {
    check(
        "0s      agent A1 slots=8 cpu=8000
         0s      admit R1 x(cpu=1000) group=g project=one
         0s      assign job-1 agent-1
         1s      admit R2 large(cpu=8000) group=g project=one
         10700s  admit R3 long(cpu=1000) project=many
         10700s  assign job-3 agent-1
         10800s  complete L1 success
         10800s  show place agent-1   ->
         10801s  admit R4 small(cpu=1000) project=many
         10801s  show place agent-1   -> job-4 agent-1",
    );
}
