//! Runs the producer of a streaming gRPC response as a tracked background task.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use crate::util::rpc::{ResponseStream, shutting_down};

pub(super) type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Spawns `work` and returns the stream of messages that it sends, buffering up to `waiting_max`
/// for a slow client.
///
/// `work` is dropped when the client disconnects, `refusal` completes or `stop` is cancelled. In
/// the last two cases, and if `work` fails, the stream ends with an error status.
pub(super) fn spawn<T: Send + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    (tasks, stop): (&TaskTracker, CancellationToken),
    waiting_max: usize,
    refusal: impl Future<Output = Status> + Send + 'static,
    work: impl FnOnce(Sender<T>) -> F,
) -> ResponseStream<T> {
    let (sender, receiver) = mpsc::channel(waiting_max);
    let work = work(sender.clone());
    tasks.spawn(async move {
        let ended = tokio::select! {
            ended = work => ended,
            () = sender.closed() => return,
            refusal = refusal => Err(refusal),
            () = stop.cancelled() => Err(shutting_down()),
        };
        if let Err(status) = ended {
            // If the channel is full, the client just sees the stream end.
            let _ = sender.try_send(Err(status));
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}
