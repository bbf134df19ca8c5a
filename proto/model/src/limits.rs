//! Limits and timings that several crates must agree on.

/// Maximum length of a client-chosen name. Names are keys in the replicated state.
pub const NAME_BYTES_MAX: usize = 200;

/// Maximum size of a workflow file, as on GitHub.
pub const PIPELINE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of reusable workflows that one workflow calls, directly or transitively, as on
/// GitHub. All files are sent in one message, so together they must also fit in
/// [`PIPELINE_BYTES_MAX`].
pub const CALLED_FILES_MAX: usize = 50;

/// Maximum size of an event payload.
pub const EVENT_BYTES_MAX: usize = 1 << 20;

/// Maximum number of jobs in one run, counting every matrix leg.
pub const JOBS_PER_RUN_MAX: usize = 10_000;

/// Maximum number of legs in one matrix, as on GitHub.
pub const MATRIX_LEGS_MAX: usize = 256;

/// Maximum number of steps in one job. This is GitHub's limit, rounded down.
pub const STEPS_PER_JOB_MAX: usize = 1_000;

/// Maximum number of a job's background steps that run at once, as on GitHub. Further steps wait.
pub const BACKGROUND_STEPS_MAX: usize = 10;

/// Maximum number of jobs in one Raft proposal. A larger run is submitted in several proposals and
/// then marked as complete. At 1 KiB per job, a proposal stays below [`PROPOSAL_BYTES_MAX`].
pub const JOBS_PER_PROPOSAL_MAX: usize = 256;

/// Maximum encoded size of a Raft proposal.
pub const PROPOSAL_BYTES_MAX: usize = 512 << 10;

/// Maximum encoded size of a job's row in the replicated state. Larger data is stored as a blob and
/// referenced by digest.
pub const JOB_ROW_BYTES_MAX: usize = 1 << 10;

/// The part of [`JOB_ROW_BYTES_MAX`] that is reserved for data added after admission: the lease,
/// the timestamps, and an outcome with a message of [`OUTCOME_MESSAGE_BYTES_MAX`].
pub const JOB_ROW_GROWTH_BYTES_MAX: usize = 480;

/// Maximum length of a pool name, which may be stored in a job's row.
pub const POOL_NAME_BYTES_MAX: usize = 64;

/// Maximum stored length of a concurrency group name. Longer names are distinguished by a digest.
pub const GROUP_NAME_BYTES_MAX: usize = 100;

/// Maximum number of earlier attempts that are kept for a job, in addition to the latest.
pub const ATTEMPTS_KEPT_MAX: u64 = 16;

/// Maximum number of runs or jobs waiting in one concurrency group with `queue: max`.
pub const GROUP_PENDING_MAX: usize = 100;

/// Maximum length of a job's outcome message. Longer messages are truncated.
pub const OUTCOME_MESSAGE_BYTES_MAX: usize = 200;

/// Maximum encoded size of a run's definition, which consists mostly of names.
pub const RUN_DEFINITION_BYTES_MAX: usize = 4 << 10;

/// Maximum length of a cancellation reason. Longer reasons are truncated.
pub const CANCEL_REASON_BYTES_MAX: usize = 200;

/// Maximum number of runs in the replicated state, including finished runs. Further runs are
/// rejected.
pub const RUNS_MAX: usize = 100_000;

/// Maximum number of jobs in the replicated state, including finished jobs. At up to 1 KiB each,
/// they must fit in memory.
pub const JOBS_MAX: usize = 2_000_000;

/// Maximum number of replicas in the replicated state, including removed replicas. Beyond this
/// limit, the earliest removed replica is dropped.
pub const REPLICAS_MAX: usize = 32;

/// Maximum number of agents in the replicated state. Beyond this limit, the earliest retired agent
/// is dropped.
pub const AGENTS_MAX: usize = 10_000;

/// Maximum encoded size of an agent's row.
pub const AGENT_ROW_BYTES_MAX: usize = 16 << 10;

/// Maximum number of artifacts in one run.
pub const ARTIFACTS_PER_RUN_MAX: usize = 2_000;

/// Maximum number of cache claims that one job's lease holds or waits for. A claim is the exclusive
/// right to execute a cached step. A lease normally has one, because steps run sequentially.
pub const CLAIMS_PER_LEASE_MAX: usize = 64;

/// Maximum number of finished runs that one Raft proposal deletes.
pub const RUNS_PER_RETIREMENT_MAX: usize = 256;

/// The queue time that one priority point is worth. A job overtakes a higher-priority job once it
/// has waited this much longer for each point of difference. This bounds how long a job can be
/// starved.
pub const PRIORITY_STEP_MS: i64 = 60_000;

/// Maximum absolute value of a job's priority. A submitter can therefore move a job at most one
/// hour ahead of others.
pub const PRIORITY_MAX: i32 = 60;

/// Maximum number of concurrent runs for one bridge. A bridge provides ephemeral runners to a
/// forge's CI system, and each runner is one run.
pub const BRIDGE_RUNS_MAX: u32 = 5_000;

/// Maximum number of labels that a job requires or an agent has.
pub const LABELS_MAX: usize = 32;

/// Maximum number of job assignments in one proposal.
pub const ASSIGNMENTS_PER_PROPOSAL_MAX: usize = 512;

/// Maximum number of times that a job is retried after infrastructure failures. This stops a job
/// that crashes every agent it runs on.
pub const INFRASTRUCTURE_RETRIES_MAX: u32 = 5;

/// Maximum number of times that a job is retried after preemption. This stops a job that takes
/// longer than its spot machines ever last.
pub const PREEMPTIONS_MAX: u32 = 30;

/// Maximum number of times that a job is retried after it ran out of memory only because it shared
/// an agent.
pub const EVICTIONS_MAX: u32 = 3;

/// How long the leader considers a lease valid after acknowledging its last renewal.
pub const LEASE_MS: u64 = 15_000;

/// How long an agent considers its lease valid, measured from when it *sent* the last acknowledged
/// accept or renewal. The margin to [`LEASE_MS`] covers a 5% clock rate error plus one second to
/// stop the job's processes.
pub const LEASE_AGENT_MS: u64 = 12_000;

/// The interval between an agent's lease renewals. A lease survives two lost renewals.
pub const RENEW_PERIOD_MS: u64 = 3_000;

/// How long a job's processes stay suspended after the job's lease has expired, before they are
/// killed.
pub const FROZEN_MS_MAX: u64 = 600_000;

/// The delay between SIGINT and SIGTERM for a cancelled or timed-out step, as in GitHub's runner.
pub const INTERRUPT_GRACE_MS: u64 = 7_500;

/// The delay between SIGTERM and SIGKILL for a cancelled or timed-out step, as in GitHub's runner.
pub const TERM_GRACE_MS: u64 = 2_500;

/// The delay between SIGTERM and SIGKILL when the machine is about to shut down.
pub const KILL_GRACE_MS: u64 = 3_000;

/// How long a request ID is stored for deduplication.
pub const REQUEST_ID_TTL_MS: u64 = 24 * 3_600_000;

/// Maximum number of stored request IDs. When the table is full, new requests are rejected instead
/// of evicting IDs early.
pub const REQUEST_IDS_MAX: usize = 1_000_000;

/// Maximum number of finished runs in the replicated state. The oldest run is deleted first.
pub const FINISHED_RUNS_MAX: usize = 10_000;

/// Maximum number of jobs that wait for another job to finish executing the same cached step.
pub const CLAIM_WAITERS_MAX: usize = 10_000;

/// Maximum size of one step's log. Further output is dropped, and the log notes the truncation.
pub const STEP_LOG_BYTES_MAX: u64 = 256 << 20;

/// Maximum size of the log chunk in one message.
pub const LOG_CHUNK_BYTES_MAX: usize = 256 << 10;

/// Blobs up to this size are sent in batch requests, and larger blobs are streamed. This leaves
/// space for framing within tonic's 4 MiB message limit.
pub const BATCH_BYTES_MAX: usize = 3 << 20;

/// Maximum size of one job output, as on GitHub.
pub const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a step summary, as on GitHub.
pub const SUMMARY_BYTES_MAX: usize = 1 << 20;

/// The first step index for stages, which are the pre and post steps of actions. A job's own steps
/// have lower indexes. An index is both a position in the job's result and a log stream number.
pub const STAGES_FROM: u32 = STEPS_PER_JOB_MAX as u32;

/// The first step index for pre stages, which run before the job's first step.
pub const PRE_STAGES_FROM: u32 = 2 * STAGES_FROM;

/// Maximum number of stages in a job: one pre and one post stage per step, plus one for the job's
/// containers.
pub const STAGES_PER_JOB_MAX: usize = 2 * STEPS_PER_JOB_MAX + 1;

/// Returns a key that sorts step indexes and log streams in execution order: pre stages, steps,
/// post stages, and finally the job's own stream.
pub fn execution_order(index: u32) -> impl Ord {
    (!(PRE_STAGES_FROM..JOB_LOG_STREAM).contains(&index), index)
}

/// The log stream for output that belongs to no step, such as job setup and teardown.
pub const JOB_LOG_STREAM: u32 = 65_535;

/// The lifetime of the certificate of a coordinator, agent or user. The replicated state machine
/// depends on this value, so changing it needs a new feature level (the cluster-wide version that
/// gates upgrades).
///
/// Keep the value above 12 hours. A certificate is backdated by a day and is renewed two thirds of
/// the way through its validity period, so a shorter lifetime would make it due for renewal
/// immediately.
pub const CERTIFICATE_MS: u64 = 24 * 3_600_000;

/// Maximum lifetime of a guest certificate, which is issued in exchange for another system's
/// identity token.
pub const GUEST_MS_MAX: u64 = 15 * 60_000;

/// How long after its certificate has expired a member can still renew the certificate with the
/// same key. With the one-day certificate lifetime, this is 30 days after the last renewal.
pub const RENEWAL_GRACE_MS: u64 = 29 * 24 * 3_600_000;

/// Maximum lifetime of a join token.
pub const TOKEN_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// Maximum number of members that can join with one join token. Each member's key is stored with
/// the token.
pub const TOKEN_USES_MAX: u32 = 500;

/// Maximum number of unexpired join tokens.
pub const TOKENS_MAX: usize = 1_000;

/// Maximum number of members (coordinators, agents and users) whose certificates may still be
/// valid.
pub const MEMBERS_MAX: usize = 50_000;

/// Maximum number of deny list entries. When the list is full, new entries are rejected instead of
/// evicting old ones.
pub const DENIED_MAX: usize = 10_000;

/// Maximum number of coordinator CAs, including retired CAs, which are dropped first.
pub const AUTHORITIES_MAX: usize = 64;

/// Maximum size of a CA's row, which holds its certificate and up to five issuer certificates.
pub const AUTHORITY_BYTES_MAX: usize = 16 << 10;

/// Maximum length of a new project's name.
pub const PROJECT_NAME_BYTES_MAX: usize = 64;

/// Maximum number of a project's repositories, and of its trusted ref patterns.
pub const PROJECT_PATTERNS_MAX: usize = 32;

/// The default limit on a project's queued jobs.
pub const QUEUED_JOBS_DEFAULT: u32 = 20_000;

/// Maximum size of one secret or variable, as on GitHub.
pub const VALUE_BYTES_MAX: usize = 48 << 10;

/// Maximum overhead that encryption adds to a secret.
pub const SEAL_BYTES: usize = 64;

/// Maximum total size of a project's secrets, so that they fit in one job offer to an agent.
pub const SECRETS_BYTES_MAX: usize = 1 << 20;

/// Maximum total size of a project's variables. This is GitHub's limit for a run.
pub const VARIABLES_BYTES_MAX: usize = 256 << 10;

/// Maximum number of workflow files in a commit.
pub const WORKFLOWS_MAX: usize = 100;

/// Maximum length of an event's ref.
pub const REF_BYTES_MAX: usize = 300;

/// Maximum number of ref heads that one proposal updates.
pub const HEADS_PER_PROPOSAL_MAX: usize = 1_000;
pub const REPORTS_PER_PROPOSAL_MAX: usize = 256;

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
pub fn truncate_utf8(text: &str, bytes_max: usize) -> &str {
    let end = (0..=bytes_max.min(text.len())).rfind(|&end| text.is_char_boundary(end));
    &text[..end.unwrap_or(0)]
}

/// Shortens a message to `bytes_max` bytes, which must be at least 6. The middle is removed,
/// because the end usually holds the cause or the remedy.
pub fn truncate_middle(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = (text.len() - bytes_max / 3..).find_map(|at| text.get(at..)).unwrap_or_default();
    format!("{}…{end}", truncate_utf8(text, bytes_max - end.len() - '…'.len_utf8()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_long_message_keeps_both_ends_and_shows_the_cut() {
        for (text, want) in
            [("123456789", "123456789"), ("1234567890", "123…890"), ("äöüäöü", "äö…ü")]
        {
            assert_eq!(super::truncate_middle(text, 9), want);
        }
    }
}
