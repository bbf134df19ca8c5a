//! Tests of the messages that explain why a job waits.

use crate::testkit::check;

#[test]
fn unplaceable_job_reports_what_is_missing_and_times_out() {
    check(
        "0s  admit R1 a(on=gpu) b(on=linux+mac) c(cpu=5000) d(spot=only) e
         0s  show wait job-1      -> the farm has no agents
         0s  agent A1 on=linux cpu=4000
         0s  agent A2 on=mac cpu=2000
         0s  show wait job-1      -> no agent has label `gpu`; known labels: linux, mac
         0s  show wait job-2      -> no single agent has all of the labels linux, mac
         0s  show wait job-3      -> no matching agent has 5000 millicores and 0 MiB; the largest has 4000 millicores and 1000000 MiB
         0s  show wait job-4      -> the job has `spot: only`, and no matching agent is a spot machine
         0s  show wait job-5      -> all matching agents are offline: A1, A2
         9s  agent A3 on=gpu
         9s  give-up job-1 job-2 job-3 job-5 job-9
         9s  show job-1           -> queued
         9s  show job-2           -> failure config
         9s  show why job-2       -> timed out waiting for an agent: no single agent has all of the labels linux, mac; change `runs-on`, or start an agent with matching `--labels`
         9s  show job-5           -> queued
         9s  show wait job-2      -> it does not wait",
    );
}

#[test]
fn queued_job_reports_the_jobs_ahead() {
    check(
        "0s  agent A1
         0s  admit R1 a b c
         0s  show wait job-1 agent-1   -> an agent has a free slot; the job starts now unless the slot is reserved for a larger job
         0s  show wait job-1 agent-1 declined agent-1 -> the agents with free slots declined the jobs offered to them: A1 (no disk)
         0s  assign job-1 agent-1
         0s  show wait job-1 agent-1   -> it does not wait
         0s  show wait job-2 agent-1   -> the only matching agent is busy; this job is next in the queue
         0s  show wait job-3 agent-1   -> the only matching agent is busy; job-2 is ahead in the queue
         1s  cordon A1
         1s  show wait job-3 agent-1   -> all matching agents are cordoned, draining or shutting down: A1
         2s  uncordon A1
         2s  complete L1 success
         2s  retire-agent agent-1
         2s  show wait job-3 agent-1   -> all matching agents have left the farm: A1
         3s  agent A2
         3s  cordon A2
         3s  show wait job-3 agent-2   -> all matching agents are cordoned, draining or shutting down: A2; `stead agent uncordon NAME` lets an agent accept jobs again",
    );
}

#[test]
fn blocked_job_reports_the_holder_of_its_group() {
    check(
        "0s  agent A1 slots=9
         0s  admit R1 a group=g
         0s  admit R2 a group=g
         0s  admit R3 a/0(max=1) a/1(max=1) b(group=h) c(group=h,queues)
         0s  admit R4 open d
         0s  show wait job-2 agent-1   -> the run's concurrency group `g` is held by run-1 (ci)
         0s  show wait job-6 agent-1   -> concurrency group `h` is held by job-5 (b of run-3)
         0s  show wait job-7 agent-1   -> the run is still being submitted
         0s  assign job-3 agent-1
         0s  show wait job-4 agent-1   -> the matrix has reached its `max-parallel` limit of 1",
    );
}

#[test]
fn label_list_marks_truncation_and_does_not_count_internal_labels() {
    check(
        "0s  admit R1 a(on=gpu)
         0s  agent A1 on=a+b+c+d+e+f+g+h+i+steading.parts+x
         0s  show wait job-1      -> no agent has label `gpu`; known labels: a, b, c, d, e, f, g, h, i, x
         0s  agent A2 on=y+z
         0s  show wait job-1      -> no agent has label `gpu`; known labels: a, b, c, d, e, f, g, h, i, x, and more",
    );
    // The stored message must stay the same as in earlier versions.
    let known = "a b c d e f g h i steading.parts x y".split(' ').map(str::to_owned).collect();
    let row = crate::scheduling::wait_explainer::Wait::NoLabel { label: "gpu".to_owned(), known }
        .stored_reason(crate::machine::stored_messages::StoredMessages::UpToLevel13);
    assert_eq!(row, "no agent has label `gpu`; known labels: a, b, c, d, e, f, g, h, i");
}

#[test]
fn missing_internal_label_is_reported_with_its_remedy() {
    for (label, want) in [
        (
            "steading.actions",
            "the job uses third-party or local actions, and no agent can fetch them: start an \
             agent of this version that has Git, without `--actions none`",
        ),
        (
            "steading.containers",
            "the job uses containers, and no agent offers them: run `stead doctor` on an agent's \
             machine to see why",
        ),
        (
            "steading.new",
            "every agent is too old for this job (missing `steading.new`); upgrade an agent",
        ),
        ("gpu", "no agent has label `gpu`; known labels: linux"),
    ] {
        let known = ["linux", "steading.parts"].map(str::to_owned).into();
        let wait =
            crate::scheduling::wait_explainer::Wait::NoLabel { label: label.to_owned(), known };
        assert_eq!(wait.to_string(), want);
    }
}
