//! Tests of pool scaling under known failure modes of Kubernetes autoscalers, and under operator
//! mistakes.

use super::check;

#[test]
fn pool_whose_pods_never_start_does_not_block_other_pools() {
    check(
        "0s   pool broken min=1 cpu=8000
         0s   pool p
         0s   pod broken-1 scheduled
         0s   plan                    -> nothing
         119s admit R1 a
         119s plan                    -> nothing
         120s plan                    -> create p 1",
    );
}

#[test]
fn pool_whose_pods_never_start_falls_back_and_stops_growing() {
    check(
        "0s   pool p spot fallback=stays
         0s   pool stays
         0s   admit R1 a
         0s   pod p-1 scheduled
         0s   plan                    -> nothing
         119s plan                    -> nothing
         120s plan                    -> create stays 1",
    );
}

#[test]
fn one_late_pod_among_working_agents_causes_no_fallback() {
    check(
        "0s   pool p spot fallback=stays
         0s   pool stays
         0s   ready p-1
         0s   pod p-2 scheduled
         0s   plan                    -> nothing
         5m   admit R1 a b c
         5m   plan                    -> create p 1",
    );
}

#[test]
fn a_pool_whose_pods_are_refused_falls_back() {
    check(
        "0s   pool p spot fallback=stays
         0s   pool stays
         0s   admit R1 a
         0s   refused p
         119s plan                    -> create p 1
         120s plan                    -> create p 1, create stays 1",
    );
}

#[test]
fn jobs_do_not_wait_for_pods_from_before_a_restore() {
    // After a restore from a backup, the existing pods have an outdated template revision, and
    // their agents never register.
    check(
        "0s   pool p
         0s   pod p-1 scheduled
         0s   pool p revision=restored
         0s   admit R1 a
         0s   plan                    -> create p 1
         120s plan                    -> create p 1, delete p-1",
    );
}

#[test]
fn preempted_pod_is_replaced_before_kubernetes_reports_it() {
    check(
        "0s   pool p max=1
         0s   ready p-1
         0s   admit R1 a
         0s   hand-back agent-1 window=14s
         0s   away p-1
         0s   plan                    -> create p 1
         60s  plan                    -> create p 1
         120s plan                    -> create p 1, drain p-1
         120s plan                    -> delete p-1
         120s plan                    -> create p 1",
    );
}

#[test]
fn lowering_max_removes_starting_pods_before_busy_agents() {
    check(
        "0s   pool p
         0s   ready p-1
         0s   admit R1 a b
         0s   assign job-1 agent-1
         0s   pod p-2 scheduled
         0s   pool p max=1
         0s   plan                    -> nothing
         30s  agent p-2
         30s  plan                    -> drain p-2",
    );
}

#[test]
fn last_agent_is_not_removed_for_a_pod_without_an_agent() {
    check(
        "0s   pool p min=1
         0s   ready p-1
         0s   plan                    -> nothing
         9m   pod p-2 unscheduled
         9m   plan                    -> nothing
         10m  plan                    -> nothing
         19m  plan                    -> delete p-2",
    );
}

#[test]
fn only_agent_stays_until_the_new_template_works() {
    check(
        "0s   pool p min=1 max=4 idle=0
         0s   ready p-1
         0s   admit R1 a
         0s   assign job-1 agent-1
         0s   pool p min=1 max=4 idle=0 revision=bad
         0s   plan                    -> create p 1
         0s   refused p
         1m   plan                    -> create p 1
         1m   pod p-2 unscheduled
         1m   plan                    -> nothing
         1m   pod p-2 scheduled
         1m   plan                    -> nothing
         9m   plan                    -> nothing
         9m   pool p min=1 max=4 idle=0 revision=good
         9m   plan                    -> create p 1, delete p-2
         9m   ready p-3
         9m   plan                    -> drain p-1",
    );
}

#[test]
fn new_agent_that_disconnects_replaces_no_old_agent() {
    check(
        "0s   pool p min=1 max=4 idle=0
         0s   ready p-1
         0s   pool p min=1 max=4 idle=0 revision=2
         0s   ready p-2
         0s   away p-2
         0s   plan                    -> nothing
         120s plan                    -> create p 1, drain p-2",
    );
}

#[test]
fn one_old_agent_is_evicted_if_new_pods_cannot_be_scheduled() {
    for (trial, waits) in [("pod p-4 unscheduled", "nothing"), ("refused p", "create p 1")] {
        let then = |done: &str| format!("{waits}, {done}").replace("nothing, ", "");
        check(&format!(
            "0s   pool p min=3 max=9
             0s   ready p-1 p-2 p-3
             0s   pool p min=3 max=9 revision=2
             0s   {trial}
             0s   plan                    -> {waits}
             119s plan                    -> {waits}
             120s plan                    -> {}
             120s plan                    -> {}
             9m   plan                    -> {waits}",
            then("drain p-1"),
            then("delete p-1"),
        ));
    }
}

#[test]
fn at_most_one_busy_agent_is_evicted_per_template() {
    check(
        "0s   pool p
         0s   ready p-1 p-2 p-3
         0s   admit R1 a b c
         0s   assign job-1 agent-1
         0s   assign job-2 agent-2
         0s   assign job-3 agent-3
         0s   pool p revision=2
         0s   refused p
         120s plan                    -> create p 1, drain p-1
         130s complete L1 success
         130s plan                    -> create p 1, delete p-1
         130s plan                    -> create p 1
         9m   plan                    -> create p 1
         9m   unreadable p
         9m   plan                    -> nothing
         9m   pool p revision=2
         9m   plan                    -> create p 1
         9m   pool p
         9m   plan                    -> nothing
         9m   pool p revision=2
         9m   plan                    -> create p 1, drain p-2",
    );
}

#[test]
fn lost_agent_does_not_count_as_evicted_for_an_update() {
    check(
        "0s   pool p min=3
         0s   ready p-1 p-2 p-3 p-4
         0s   away p-4
         0s   plan                    -> nothing
         60s  pool p min=3 revision=2
         60s  refused p
         120s plan                    -> create p 1, drain p-4
         120s plan                    -> create p 1, delete p-4
         180s plan                    -> create p 1, drain p-1",
    );
}

#[test]
fn pool_with_fewest_labels_grows_among_equal_pools() {
    check(
        "0s  pool gpu on=gpu
         0s  pool p
         0s  admit R1 a
         0s  plan                     -> create p 1",
    );
}

#[test]
fn terminating_pod_does_not_count_toward_max() {
    check(
        "0s  pool p max=1
         0s  ready p-1
         0s  admit R1 a
         0s  pod p-1 terminating
         0s  plan                     -> create p 1
         0s  pod p-2 scheduled
         0s  agent p-2
         0s  assign job-1 agent-2
         60m plan                     -> nothing",
    );
}

#[test]
fn vanished_pod_does_not_count_toward_max() {
    check(
        "0s  pool p max=1
         0s  agent p-00000000aa pool=p
         0s  admit R1 a b
         0s  assign job-1 agent-1
         0s  away p-00000000aa
         0s  plan                     -> create p 1",
    );
}

#[test]
fn running_and_cancelled_jobs_create_no_demand() {
    check(
        "0s  pool p
         0s  ready p-1
         0s  admit R1 a
         0s  assign job-1 agent-1
         0s  plan                     -> nothing
         1s  admit R2 a b c
         1s  cancel run-2 C1
         1s  plan                     -> nothing
         2s  admit R3 a
         2s  plan                     -> create p 1",
    );
}

#[test]
fn a_matrix_larger_than_the_pool_keeps_it_full() {
    check(
        "0s  pool p max=3
         0s  ready p-1 p-2 p-3
         0s  admit R1 m/0 m/1 m/2 m/3 m/4 m/5
         0s  plan                     -> nothing
         1s  pod p-1 ended
         1s  pod p-2 ended
         1s  plan                     -> create p 2, delete p-1, delete p-2",
    );
}

#[test]
fn pool_with_crashing_agents_falls_back_until_one_is_stable() {
    check(
        "0s   pool a spot max=1 fallback=b
         0s   pool b
         0s   admit R1 j
         0s   ready a-1
         0s   away a-1
         0s   plan -> nothing
         15s  plan -> nothing
         120s plan -> drain a-1
         121s plan -> delete a-1
         122s ready a-2
         122s plan -> nothing
         123s pod a-2 ended
         123s away a-2
         134s plan -> create a 1, delete a-2
         135s plan -> create a 1, create b 1
         136s ready a-3
         136s plan -> nothing
         151s admit R2 k
         151s plan -> nothing",
    );
}

#[test]
fn fallbacks_chain_and_a_cycle_terminates() {
    check(
        "0s   pool a spot fallback=b
         0s   pool b fallback=c
         0s   pool c fallback=a
         0s   admit R1 j
         0s   pod a-1 unscheduled
         0s   plan -> nothing
         120s plan -> create b 1
         120s pod b-1 unscheduled
         120s plan -> nothing
         240s plan -> create c 1
         240s pod c-1 unscheduled
         240s plan -> nothing
         360s plan -> nothing",
    );
}

#[test]
fn slots_of_an_agent_without_bash_do_not_block_growth() {
    check(
        "0s   pool p
         0s   agent A1 slots=9 on=steading.no-bash
         0s   admit R1 a b c
         0s   plan                    -> nothing
         0s   agent A2 slots=1
         0s   plan                    -> create p 2",
    );
}
