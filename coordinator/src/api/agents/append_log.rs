//! The `AppendLog` RPC. An agent uploads the logs of all its running attempts on one stream.

use std::sync::Arc;

use steading_core::{Lease, State};
use steading_model::limits::LOG_CHUNK_BYTES_MAX;
use steading_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::AgentsService;
use crate::api::{ResponseStream, convert};
use crate::auth::Caller;
use crate::logs::live::{LogError, Logs};
use crate::util::blocking::blocking;
use crate::util::leadership::Term;

/// Maximum number of appends per disk batch, and of acknowledgements buffered for a slow agent.
const BATCH_MAX: usize = 64;

impl AgentsService {
    /// Writes the incoming appends in order and acknowledges each.
    pub(super) fn append(
        &self,
        caller: Caller,
        inbound: Streaming<v1::LogAppend>,
        term: Term,
    ) -> ResponseStream<v1::LogAck> {
        let Self { replica, logs, tasks, stop, .. } = self.clone();
        let (sender, receiver) = mpsc::channel(BATCH_MAX);
        // Appends that arrive while the disk is busy accumulate here and form the next batch.
        let (queue, mut queued) = mpsc::channel(BATCH_MAX);
        tasks.spawn({
            let refused = sender.clone();
            async move {
                tokio::select! {
                    () = receive(inbound, &queue) => (),
                    () = queue.closed() => (),
                    () = stop.cancelled() => (),
                    refusal = term.ended() => {
                        // If the channel is full, the agent just sees the stream end.
                        let _ = refused.try_send(Err(refusal));
                    }
                }
            }
        });
        tasks.spawn(async move {
            let mut batch = Vec::new();
            while queued.recv_many(&mut batch, BATCH_MAX).await > 0 {
                let appends = std::mem::take(&mut batch);
                let (state, logs, caller) = (replica.view(), Arc::clone(&logs), caller.clone());
                let written = blocking(move || {
                    let acks =
                        appends.into_iter().map(|append| write(&state, &caller, &logs, append));
                    acks.collect::<Vec<_>>()
                });
                let acks = written.await.unwrap_or_else(|status| vec![Err(status)]);
                for ack in acks {
                    let failed = ack.is_err();
                    if sender.send(ack).await.is_err() || failed {
                        return;
                    }
                }
            }
        });
        Box::pin(ReceiverStream::new(receiver))
    }
}

async fn receive(mut inbound: Streaming<v1::LogAppend>, queue: &mpsc::Sender<v1::LogAppend>) {
    // If the stream breaks, the agent reopens it. Appends that were already received are still
    // written.
    while let Some(Ok(append)) = inbound.next().await {
        if queue.send(append).await.is_err() {
            return;
        }
    }
}

/// Writes one append, if the attempt still holds its lease. Blocks on disk I/O.
fn write(
    state: &State,
    caller: &Caller,
    logs: &Logs,
    append: v1::LogAppend,
) -> Result<v1::LogAck, Status> {
    let lease: Lease = convert::lease(append.lease)?;
    let mut ack =
        v1::LogAck { lease: append.lease, stream: append.stream, durable: 0, refused: false };
    convert::check_len("`data`", append.data.len(), LOG_CHUNK_BYTES_MAX)?;
    // Another agent's lease is refused in the same way as an expired lease.
    let Some(job) =
        caller.check_holds_lease(state, lease).ok().and_then(|()| state.leased_job(lease))
    else {
        ack.refused = true;
        return Ok(ack);
    };
    let v1::LogAppend { stream, offset, data, last, .. } = append;
    match logs.append(job.run, lease.work, stream, offset, &data, last) {
        Ok(end) => ack.durable = end,
        Err(error @ LogError::Stream(_)) => {
            return Err(Status::invalid_argument(error.to_string()));
        }
        Err(error @ LogError::Io { .. }) => {
            tracing::error!(error = &error as &dyn std::error::Error, "cannot write a job log");
            return Err(Status::unavailable(error.to_string()));
        }
    }
    Ok(ack)
}
