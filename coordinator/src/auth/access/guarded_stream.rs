//! Ends a response stream when the caller loses permission to read the project.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use steading_raft::Replica;
use tonic::Status;

use super::{Permit, may_read};

/// How often an idle stream rechecks the caller's permission. Polling is cheaper than waking every
/// stream on each state change.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

impl<P> Permit<P> {
    /// Wraps a response stream so that the caller's read permission is checked before each item.
    /// The stream ends with PERMISSION_DENIED once the permission is revoked.
    pub(crate) fn guard_stream<T, S>(
        self,
        replica: Replica,
        responses: S,
    ) -> impl Stream<Item = Result<T, Status>> + use<P, T, S>
    where
        S: Stream<Item = Result<T, Status>> + Unpin,
    {
        stream::unfold(Some((self, replica, responses)), async |open| {
            let (permit, replica, mut responses) = open?;
            loop {
                let next = tokio::time::timeout(RECHECK_INTERVAL, responses.next()).await;
                if !may_read(&replica.view(), &permit.caller, permit.name.as_str()) {
                    let why =
                        format!("you no longer have permission to read project `{}`", permit.name);
                    return Some((Err(Status::permission_denied(why)), None));
                }
                if let Ok(next) = next {
                    return Some((next?, Some((permit, replica, responses))));
                }
            }
        })
    }
}
