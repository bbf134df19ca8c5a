//! Injects deliberate bugs, to verify that the simulator detects each of them. Compiled only for
//! tests and with the `testkit` feature.

use std::cell::Cell;

/// A bug that can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Log entries are acknowledged before they are synced to disk.
    AcknowledgeBeforeSync,
    /// Reports under a stale lease are accepted.
    SkipEpochCheck,
    /// A rejected proposal keeps its partial writes.
    ApplyRejectionPartially,
    /// A new epoch is derived from the current leases instead of the counter, so epochs are reused.
    ReuseId,
    /// The leader answers lease renewals and similar requests without confirming its leadership
    /// with the cluster.
    StaleLeaderRenews,
    /// A plan is accepted regardless of its revision.
    PlanTwice,
    /// A restarting replica trusts its disk without checking with its peers.
    TrustOldDisks,
    /// The feature level is raised before all replicas support it.
    RaiseLevelEarly,
    /// An approval keeps counting after its voter has become ineligible.
    VotesStay,
    /// A called workflow releases its concurrency group between two of its jobs.
    LockGoesEarly,
}

thread_local! {
    static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Calls `run` with the bug enabled on the current thread.
pub fn with<T>(mutation: Option<Mutation>, run: impl FnOnce() -> T) -> T {
    let before = ON.replace(mutation);
    let result = run();
    ON.set(before);
    result
}

/// Whether the bug is enabled on the current thread.
pub fn is_on(mutation: Mutation) -> bool {
    ON.get() == Some(mutation)
}
