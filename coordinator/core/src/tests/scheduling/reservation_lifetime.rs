//! Tests of when an agent counts as reserved for a large job, and when the reservation ends.

use crate::testkit::check;

#[test]
fn reservation_does_not_wait_for_long_jobs_that_fit_alongside() {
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
fn jobs_that_follow_equal_jobs_do_not_use_up_reservations() {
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
fn reservation_survives_a_declined_offer() {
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
fn full_reserved_agents_count_toward_the_reservation_limit() {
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
fn reservation_moves_when_its_agent_stays_disconnected() {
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
fn small_jobs_get_a_turn_between_queued_large_jobs() {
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
fn running_time_does_not_count_toward_a_reservation() {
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
fn reservation_is_not_dropped_for_an_agent_that_declines() {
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
fn agent_can_be_reserved_again_while_a_long_job_runs() {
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
fn reservation_is_made_although_an_idle_agent_keeps_declining() {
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
fn whole_agent_job_is_not_starved_by_half_agent_jobs() {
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
fn job_declined_by_another_agent_keeps_its_reservation() {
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
fn large_job_returns_to_its_previous_agent() {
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
fn waiting_for_a_group_does_not_count_toward_a_reservation() {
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
