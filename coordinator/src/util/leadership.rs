//! Tracks whether this replica is the leader, and builds the error that a follower returns for
//! leader-only requests.
//!
//! Leader-only work is tied to one [`Term`]. A replica that loses and regains leadership counts as
//! a new leader, because another leader may have changed leases and waits in between.

use std::collections::BTreeSet;
use std::time::Duration;

use steading_model::Timestamp;
use steading_proto::leader_hint::{leaderless, not_leader};
use steading_raft::{RaftStatus, Replica};
use tokio::sync::watch;
use tonic::Status;

/// How long a request waits for a leader: the time of two elections.
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(1);

/// How long a replica without a leader keeps serving its local state as current. After that, other
/// replicas may have newer state.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before waiting for leadership again, after a term ended immediately.
const LOST_PAUSE: Duration = Duration::from_millis(50);

/// A handle for observing this replica's role in the cluster.
#[derive(Clone, Debug)]
pub(crate) struct Leadership {
    replica: Replica,
    raft_status: watch::Receiver<RaftStatus>,
}

/// The current leader, as seen from a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) id: u64,
    pub(crate) endpoint: String,
}

/// A Raft term in which this replica is the leader and has applied all earlier entries.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    number: u64,
    leadership: Leadership,
}

impl Leadership {
    pub(crate) fn new(replica: Replica) -> Self {
        let standing = replica.raft_status();
        Self { replica, raft_status: standing }
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        *self.raft_status.borrow()
    }

    /// Returns the current term if this replica is the leader.
    ///
    /// # Errors
    ///
    /// A leader hint, if this replica is not the leader.
    pub(crate) fn term(&self) -> Result<Term, Status> {
        let standing = self.raft_status();
        match standing.leads {
            true => Ok(Term { number: standing.term, leadership: self.clone() }),
            false => Err(self.not_leader_error()),
        }
    }

    /// Returns the leader's endpoint, if the leader is known and has recorded its address.
    pub(crate) fn leader(&self) -> Option<String> {
        let leader = self.raft_status().leader?;
        let state = self.replica.view();
        let endpoint = state.replica(leader).map(|row| row.endpoint.clone())?;
        (!endpoint.is_empty()).then_some(endpoint)
    }

    /// Builds the error for a leader-only request: a leader hint, or an explanation of why no
    /// leader exists.
    pub(crate) fn not_leader_error(&self) -> Status {
        let standing = self.raft_status();
        if standing.leader.is_some() {
            return not_leader(self.leader().as_deref());
        }
        let (voters, state) = (&self.replica.membership().voters, self.replica.view());
        let mut why = why_leaderless(&standing, voters.len(), state.now());
        // List the other voters here, because `stead cluster status` does not work without a
        // leader.
        let others = voters.iter().filter(|id| **id != self.replica.id());
        let others =
            others.filter_map(|id| Some(format!("{id} at {}", state.replica(*id)?.endpoint)));
        let others = Vec::from_iter(others).join(", ");
        if !others.is_empty() {
            why = format!("{why}. Other voters: {others}");
        }
        leaderless(&why)
    }

    /// Waits until a leader is known. Returns `None` if this replica is the leader, or else the
    /// leader and its endpoint.
    pub(crate) async fn wait_for_leader(mut self) -> Option<Leader> {
        let mut changes = self.replica.changes();
        loop {
            let standing = *self.raft_status.borrow_and_update();
            if standing.leads {
                return None;
            }
            // If this replica was just elected, wait until it is ready to lead.
            if let Some(id) = standing.leader.filter(|id| *id != self.replica.id())
                && let Some(endpoint) = self.leader()
            {
                return Some(Leader { id, endpoint });
            }
            // An error means that the replica has stopped, which another task handles.
            let changed = tokio::select! {
                changed = self.raft_status.changed() => changed,
                changed = changes.changed() => changed,
            };
            if changed.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until `leader` is no longer this replica's leader.
    pub(crate) async fn wait_until_deposed(mut self, leader: u64) {
        // An error means that the replica has stopped.
        let _ = self.raft_status.wait_for(|standing| standing.leader != Some(leader)).await;
    }

    /// Returns the endpoints of all replicas.
    pub(crate) fn endpoints(&self) -> BTreeSet<String> {
        self.replica.view().replicas().map(|row| row.endpoint.clone()).collect()
    }

    /// Waits until this replica is the leader.
    pub(crate) async fn wait_until_leading(mut self) {
        // An error means that the replica has stopped, which another task handles.
        let _ = self.raft_status.wait_for(|standing| standing.leads).await;
    }

    /// Waits until this replica is the leader, and returns the term. Never resolves after the
    /// replica has stopped.
    pub(crate) async fn next_term(&self) -> Term {
        loop {
            self.clone().wait_until_leading().await;
            match self.term() {
                Ok(term) => return term,
                // Sleep to avoid a busy loop if the replica has stopped.
                Err(_) => tokio::time::sleep(LOST_PAUSE).await,
            }
        }
    }

    /// Waits for the Raft status to change. Never resolves after the replica has stopped.
    pub(crate) async fn changed(&mut self) -> RaftStatus {
        if self.raft_status.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        *self.raft_status.borrow_and_update()
    }

    /// Resolves once this replica has had no leader for `LEADERLESS_TIMEOUT`.
    pub(crate) async fn wait_until_leaderless(mut self) {
        loop {
            let led = |standing: &RaftStatus| standing.leader.is_some();
            if self.raft_status.wait_for(|standing| !led(standing)).await.is_err() {
                return;
            }
            let found = self.raft_status.wait_for(led);
            if tokio::time::timeout(LEADERLESS_TIMEOUT, found).await.is_err() {
                return;
            }
        }
    }
}

/// Explains why this replica sees no leader, although other replicas may have one. `known` is the
/// time of the last entry that this replica knows to be committed.
fn why_leaderless(standing: &RaftStatus, voters: usize, known: Timestamp) -> String {
    let last = match known.as_ms() {
        0 => "it has no cluster state yet".to_owned(),
        _ => format!("its last log entry is from {} UTC", known.date()),
    };
    let stopped = standing.stopped_count;
    let why = match (standing.restored_voter, standing.stopped) {
        _ if stopped > 0 && 2 * stopped >= voters => format!(
            ". {stopped} of {voters} coordinators have stopped permanently, so the cluster has \
             lost its quorum: see ops/runbooks/lost-quorum.md"
        ),
        (Some(replica), _) => format!(
            ". The data directory of coordinator {replica} was restored from a copy, so it \
             cannot vote until the others confirm that no data is missing: start all \
             coordinators"
        ),
        (None, Some(replica)) => format!(
            ". Coordinator {replica} has stopped permanently (see its log): start the other \
             coordinators"
        ),
        (None, None) if standing.elections_failing => {
            ". Elections keep failing although other coordinators are reachable, because a \
             machine or disk is too slow to respond: see ops/runbooks/no-leader.md"
                .to_owned()
        }
        (None, None) => {
            ". Start the other coordinators. If most of them are permanently gone, see \
             ops/runbooks/lost-quorum.md; if they are running or have new addresses, see \
             ops/runbooks/no-leader.md"
                .to_owned()
        }
    };
    format!("this coordinator cannot find a leader ({last}){why}")
}

impl Term {
    /// Resolves when this replica's leadership in this term ends. The output is the error to send
    /// to clients that depend on the leader.
    pub(crate) async fn ended(mut self) -> Status {
        let number = self.number;
        let over = |standing: &RaftStatus| !standing.leads || standing.term != number;
        // An error means that the replica has stopped.
        let _ = self.leadership.raft_status.wait_for(over).await;
        self.leadership.not_leader_error()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderless_error_explains_cause_and_remedy() {
        check(
            "",
            "cannot find a leader (its last log entry is from 1970-01-01 00:00:07 UTC). Start \
             the other",
        );
        check(
            "new",
            "cannot find a leader (it has no cluster state yet). Start the other coordinators",
        );
        check("busy", "too slow to respond: see ops/runbooks/no-leader.md$");
        check(
            "stopped=1",
            "Coordinator 3 has stopped permanently (see its log): start the other coordinators$",
        );
        check("stopped=1 busy", "start the other coordinators$");
        check(
            "stopped=2",
            "2 of 3 coordinators have stopped permanently, so the cluster has lost its quorum",
        );
        check("put-back", "The data directory of coordinator 2 was restored from a copy");
        check("put-back stopped=1", "start all coordinators$");
        check("put-back stopped=2", "see ops/runbooks/lost-quorum.md$");
    }

    /// Checks the explanation in a cluster of three voters. A `$` in `want` matches the end of the
    /// message.
    fn check(scenario: &str, want: &str) {
        let stopped_count = scenario.split("stopped=").nth(1).map_or(0, |rest| {
            rest.split(' ').next().and_then(|number| number.parse().ok()).expect("a number")
        });
        let standing = RaftStatus {
            restored_voter: scenario.contains("put-back").then_some(2),
            stopped: (stopped_count > 0).then_some(3),
            stopped_count,
            elections_failing: scenario.contains("busy"),
            ..RaftStatus::default()
        };
        let known = Timestamp::from_ms(if scenario == "new" { 0 } else { 7_000 });
        let said = why_leaderless(&standing, 3, known) + "$";
        assert!(said.contains(want), "{scenario}: {said}");
    }
}
