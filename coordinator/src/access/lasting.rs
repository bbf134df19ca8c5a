//! Streams that end when a right does.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use tonic::Status;

use super::{Permit, may_read};
use crate::replica::Replica;

/// How long a stream that has nothing to say outlasts its caller's right. To wake each with every
/// change of the state would cost more.
const LOOK_PERIOD: Duration = Duration::from_millis(250);

impl Permit {
    /// The answers, for as long as the caller may read the project: asked before each one.
    pub(crate) fn lasting<T, S>(
        self,
        replica: Replica,
        answers: S,
    ) -> impl Stream<Item = Result<T, Status>> + use<T, S>
    where
        S: Stream<Item = Result<T, Status>> + Unpin,
    {
        stream::unfold(Some((self, replica, answers)), async |open| {
            let (permit, replica, mut answers) = open?;
            loop {
                let next = tokio::time::timeout(LOOK_PERIOD, answers.next()).await;
                if !may_read(&replica.view(), &permit.caller, permit.name.as_str()) {
                    let why =
                        format!("you no longer have permission to read project `{}`", permit.name);
                    return Some((Err(Status::permission_denied(why)), None));
                }
                if let Ok(next) = next {
                    return Some((next?, Some((permit, replica, answers))));
                }
            }
        })
    }
}
