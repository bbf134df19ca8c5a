//! Builds the messages that inform agents of the current leader, the coordinators' endpoints and
//! drain requests.

use steading_base::now_ms;
use steading_core::{Agent, State};
use steading_model::Timestamp;
use steading_proto::v1;
use steading_raft::Replica;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::ResponseStream;
use crate::util::leadership::Leadership;

/// Maximum number of leadership changes buffered per watcher. A watcher that falls further behind
/// is disconnected.
const LEADERSHIPS_MAX: usize = 4;

/// Streams the current leader, and then every change of leadership.
pub(crate) fn watch_leader(
    replica: Replica,
    mut leadership: Leadership,
    tasks: &TaskTracker,
    stop: CancellationToken,
) -> ResponseStream<v1::Leadership> {
    let (sender, receiver) = mpsc::channel(LEADERSHIPS_MAX);
    tasks.spawn(async move {
        loop {
            let standing = leadership.raft_status();
            let message = v1::Leadership {
                term: standing.term,
                here: standing.leads,
                // If this coordinator is the leader, `here` reports that, and `leader` stays empty.
                leader: leadership.leader().filter(|_| !standing.leads).unwrap_or_default(),
                endpoints: endpoints(&replica.view()),
            };
            if sender.try_send(Ok(message)).is_err() {
                return;
            }
            tokio::select! {
                _ = leadership.changed() => (),
                () = stop.cancelled() => return,
                () = sender.closed() => return,
            }
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// The endpoints of all coordinators that have not been removed.
pub(crate) fn endpoints(state: &State) -> Vec<String> {
    let members = state.replicas().filter(|replica| !replica.removed);
    members.map(|replica| replica.endpoint.clone()).filter(|place| !place.is_empty()).collect()
}

/// The drain request to send to an agent that is being drained or has been removed.
pub(crate) fn drain_request(state: &State, agent: &Agent) -> Option<v1::Empty> {
    if agent.removed {
        return Some(v1::Empty { wanted: true, left_ms: Some(0) });
    }
    let drain = agent.drain.as_ref()?;
    let now = Timestamp::from_ms(now_ms()).max(state.now());
    let left_ms = drain.deadline.map(|deadline| deadline.since_ms(now));
    Some(v1::Empty { wanted: true, left_ms })
}
