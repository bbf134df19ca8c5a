//! A stream of answers that a task beside the call makes.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use crate::answer::{Answers, stops};

pub(super) type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// What `work` sends, of which `waiting_max` wait for a slow reader. It is dropped when the reader
/// goes, at `refusal` and at `stop`; the reader is told why, as of its error.
pub(super) fn spawn<T: Send + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    (tasks, stop): (&TaskTracker, CancellationToken),
    waiting_max: usize,
    refusal: impl Future<Output = Status> + Send + 'static,
    work: impl FnOnce(Sender<T>) -> F,
) -> Answers<T> {
    let (sender, receiver) = mpsc::channel(waiting_max);
    let work = work(sender.clone());
    tasks.spawn(async move {
        let ended = tokio::select! {
            ended = work => ended,
            () = sender.closed() => return,
            refusal = refusal => Err(refusal),
            () = stop.cancelled() => Err(stops()),
        };
        if let Err(status) = ended {
            // Full: the reader sees the stream end.
            let _ = sender.try_send(Err(status));
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}
