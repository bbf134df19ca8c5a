//! Tracks the requests that are waiting for the decision on a step cache claim.
//!
//! A waiter registers before its claim is proposed, so that it cannot miss the decision. The claims
//! themselves are in the replicated state. If this in-memory table is lost, agents simply repeat
//! their requests.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use steading_core::Lease;
use steading_model::{Digest, ProjectName};
use tokio::sync::oneshot;

/// The outcome of waiting for a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The waiter now holds the claim and must run the step.
    Build,
    /// The claim's holder published its result to the action cache.
    Published,
    /// The holder's step exited with a non-zero code. The digest refers to the failure's details.
    Failed(Digest),
    /// The waiter's lease has ended.
    LeaseEnded,
    /// The waiter must repeat its request, because the claim was abandoned or the decision was
    /// missed.
    AskAgain,
}

/// Identifies a wait by lease, cache scope and action digest.
pub(crate) type Wait = (Lease, ProjectName, Digest);

/// Grouped by lease, so that ending a lease does not scan other leases' waits.
type Waiting = BTreeMap<Lease, BTreeMap<(ProjectName, Digest), Vec<oneshot::Sender<Decision>>>>;

/// All claim waiters on this coordinator. Bounded by the number of claims in the state.
#[derive(Debug, Default)]
pub(crate) struct ClaimWaiters {
    /// A repeated request for the same wait, as after a broken connection, is added beside the
    /// first.
    waiting: Mutex<Waiting>,
}

impl ClaimWaiters {
    /// Registers a wait. Dropping the receiver ends it.
    pub(crate) fn wait(&self, (lease, scope, action): Wait) -> oneshot::Receiver<Decision> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let senders = waiting.entry(lease).or_default().entry((scope, action)).or_default();
        senders.retain(|sender| !sender.is_closed());
        senders.push(sender);
        receiver
    }

    /// Sends the decision to every request registered for this wait.
    pub(crate) fn decide(&self, (lease, scope, action): &Wait, decision: Decision) {
        let senders = {
            let mut waiting = self.waiting.lock();
            let Some(of_lease) = waiting.get_mut(lease) else {
                return;
            };
            let senders = of_lease.remove(&(scope.clone(), *action));
            if of_lease.is_empty() {
                waiting.remove(lease);
            }
            senders
        };
        for sender in senders.into_iter().flatten() {
            // If the receiver is gone, the agent repeats its request on a new connection.
            let _ = sender.send(decision);
        }
    }

    /// Removes this wait's senders whose receivers have been dropped.
    pub(crate) fn forget(&self, (lease, scope, action): &Wait) {
        let mut waiting = self.waiting.lock();
        let Some(of_lease) = waiting.get_mut(lease) else {
            return;
        };
        let key = (scope.clone(), *action);
        if let Some(senders) = of_lease.get_mut(&key) {
            senders.retain(|sender| !sender.is_closed());
            if senders.is_empty() {
                of_lease.remove(&key);
            }
        }
        if of_lease.is_empty() {
            waiting.remove(lease);
        }
    }

    /// Ends all waits of a lease with `Decision::LeaseEnded`.
    pub(crate) fn lease_ended(&self, lease: Lease) {
        let ended = self.waiting.lock().remove(&lease);
        for sender in ended.into_iter().flatten().flat_map(|(_, senders)| senders) {
            // The receiver may already be gone.
            let _ = sender.send(Decision::LeaseEnded);
        }
    }

    /// Lists all waits, so that they can be compared with the state after effects were missed.
    pub(crate) fn waits(&self) -> Vec<Wait> {
        let waiting = self.waiting.lock();
        let waits = waiting.iter().flat_map(|(lease, of_lease)| {
            of_lease.keys().map(|(scope, action)| (*lease, scope.clone(), *action))
        });
        waits.collect()
    }
}

#[cfg(test)]
mod tests {
    use steading_model::{Epoch, JobId, Work};

    use super::*;

    #[tokio::test]
    async fn a_decision_made_before_the_wait_begins_is_not_lost() {
        let claims = ClaimWaiters::default();
        let decision = claims.wait(wait(1));
        claims.decide(&wait(1), Decision::Published);
        assert_eq!(decision.await, Ok(Decision::Published));
    }

    #[tokio::test]
    async fn ending_a_lease_answers_all_its_waiters() {
        let claims = ClaimWaiters::default();
        let (first, second) = (claims.wait(wait(1)), claims.wait(wait(1)));
        let other = claims.wait(wait(2));
        claims.lease_ended(wait(1).0);
        assert_eq!(first.await, Ok(Decision::LeaseEnded));
        assert_eq!(second.await, Ok(Decision::LeaseEnded));
        assert_eq!(claims.waits(), [wait(2)]);
        drop(other);
        claims.forget(&wait(2));
        assert_eq!(claims.waits(), []);
    }

    fn wait(job: u64) -> Wait {
        let work = Work { job: JobId::from_counter(job), attempt: 1 };
        let lease = Lease { work, epoch: Epoch::from_counter(job) };
        (lease, "default".parse().unwrap(), Digest { hash: [7; 32], size: 1 })
    }
}
