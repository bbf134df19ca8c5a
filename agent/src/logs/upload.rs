//! Uploads the logs of a job attempt to the coordinator. After a connection failure, the upload
//! resumes from the offsets that the coordinator reports.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;

use steading_model::limits::{LOG_CHUNK_BYTES_MAX, execution_order};
use steading_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::JobLogs;
use crate::cluster::client::{CoordinatorClient, Retry};

/// Maximum number of chunks that are sent but not yet acknowledged.
const IN_FLIGHT_MAX: usize = 16;

/// Upload progress of each log stream.
#[derive(Debug, Default)]
struct UploadProgress {
    /// Bytes that the coordinator has acknowledged, by stream.
    durable: BTreeMap<u32, u64>,
    /// Offset of the next byte to send, by stream.
    sent: BTreeMap<u32, u64>,
    /// Stream and start offset of each unacknowledged chunk, in send order.
    in_flight: VecDeque<(u32, u64)>,
    /// Streams whose offset must be queried after a reconnect, because the new connection may reach
    /// a coordinator that has none of their data.
    unconfirmed: BTreeSet<u32>,
}

/// Uploads the logs until they are closed and fully acknowledged, `stop` is cancelled, or the lease
/// is lost. Returns true if the coordinator has all of the logs.
pub async fn ship(
    agents: CoordinatorClient,
    lease: v1::Lease,
    logs: JobLogs,
    stop: CancellationToken,
) -> bool {
    let mut position = UploadProgress::default();
    let mut retry = Retry::new(agents.cluster());
    let mut changes = logs.changes();
    loop {
        // Do not open a gRPC stream until the job has produced output.
        while position.next_chunk(&logs).is_none() {
            if logs.is_closed() {
                return true;
            }
            tokio::select! {
                _ = changes.changed() => (),
                () = stop.cancelled() => return position.next_chunk(&logs).is_none(),
            }
        }
        let before = position.durable.clone();
        let shipped = tokio::select! {
            shipped = ship_once(&agents, &lease, &logs, &mut position) => shipped,
            () = stop.cancelled() => return false,
        };
        if position.durable != before {
            retry.reset();
        }
        position.reset_after_disconnect();
        match shipped {
            Ok(()) => return true,
            Err(status) if status.code() == Code::FailedPrecondition => {
                tracing::debug!(%status, "job log upload stopped: the lease is no longer held");
                return false;
            }
            Err(status) => tracing::debug!(%status, "job log upload was interrupted"),
        }
        if stop.run_until_cancelled(retry.wait()).await.is_none() {
            return false;
        }
    }
}

/// Uploads over a single connection until everything is acknowledged or the connection fails.
async fn ship_once(
    agents: &CoordinatorClient,
    lease: &v1::Lease,
    logs: &JobLogs,
    position: &mut UploadProgress,
) -> Result<(), Status> {
    let (appends, receiver) = mpsc::channel(IN_FLIGHT_MAX);
    let mut changes = logs.changes();
    // Queue the first chunks before the call, because the server may not respond until it has
    // received a message.
    position.send(lease, logs, &appends)?;
    let place = agents.cluster().target();
    let mut acks = agents.client().append_log(ReceiverStream::new(receiver)).await?.into_inner();
    loop {
        position.send(lease, logs, &appends)?;
        if position.in_flight.is_empty() && logs.is_closed() {
            return Ok(());
        }
        tokio::select! {
            ack = acks.message() => match ack? {
                Some(ack) if ack.refused => {
                    return Err(Status::failed_precondition("the lease is no longer held"));
                }
                Some(ack) => position.record_ack(&ack),
                None => return Err(Status::unavailable("the coordinator closed the log stream")),
            },
            _ = changes.changed() => (),
            () = agents.cluster().wait_for_switch_from(&place.endpoint) => {
                return Err(Status::unavailable("the leader changed"));
            }
        }
    }
}

impl UploadProgress {
    /// Sends chunks until the in-flight limit is reached or nothing is left to send.
    fn send(
        &mut self,
        lease: &v1::Lease,
        logs: &JobLogs,
        appends: &mpsc::Sender<v1::LogAppend>,
    ) -> Result<(), Status> {
        while self.in_flight.len() < IN_FLIGHT_MAX {
            let Some((stream, offset, len)) = self.next_chunk(logs) else {
                return Ok(());
            };
            let mut data = vec![0; len];
            File::open(logs.path(stream))
                .and_then(|file| file.read_exact_at(&mut data, offset))
                .map_err(|error| {
                    Status::failed_precondition(format!("cannot read job log file: {error}"))
                })?;
            let append = v1::LogAppend {
                lease: Some(*lease),
                stream,
                offset,
                data: data.into(),
                last: false,
            };
            if appends.try_send(append).is_err() {
                return Ok(());
            }
            self.unconfirmed.remove(&stream);
            self.sent.insert(stream, offset + len as u64);
            self.in_flight.push_back((stream, offset));
        }
        Ok(())
    }

    /// Resets the upload state after the connection is lost.
    ///
    /// The next connection first sends an empty chunk on each stream to ask how much the
    /// coordinator has, and then resends the rest. A newly elected leader therefore gets the whole
    /// log, even if the job produces no more output.
    fn reset_after_disconnect(&mut self) {
        self.sent = self.durable.clone();
        self.in_flight.clear();
        self.unconfirmed = self.durable.keys().copied().collect();
    }

    /// Returns the stream, offset and length of the next chunk to send.
    fn next_chunk(&self, logs: &JobLogs) -> Option<(u32, u64, usize)> {
        if let Some(stream) = self.unconfirmed.first() {
            return Some((*stream, self.sent.get(stream).copied().unwrap_or(0), 0));
        }
        let unsent = logs.lengths().into_iter().filter_map(|(stream, len)| {
            let sent = self.sent.get(&stream).copied().unwrap_or(0);
            let left = len.saturating_sub(sent).min(LOG_CHUNK_BYTES_MAX as u64);
            (left > 0).then_some((stream, sent, left as usize))
        });
        unsent.min_by_key(|(stream, ..)| execution_order(*stream))
    }

    fn record_ack(&mut self, ack: &v1::LogAck) {
        // The acknowledged offset can move backwards if the coordinator crashed.
        self.durable.insert(ack.stream, ack.durable);
        let Some(place) = self.in_flight.iter().position(|(stream, _)| *stream == ack.stream)
        else {
            return;
        };
        if let Some((stream, offset)) = self.in_flight.remove(place)
            && ack.durable < offset
        {
            // The coordinator is missing data before this chunk. Resend from its offset.
            self.sent.insert(stream, ack.durable);
        }
    }
}

#[cfg(test)]
mod tests {
    use steading_model::limits::{JOB_LOG_STREAM, PRE_STAGES_FROM, STAGES_FROM};

    use super::*;

    #[test]
    fn a_coordinator_that_takes_over_gets_the_whole_log_of_a_silent_job() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::new(dir.path().join("logs"));
        logs.append(0, b"hello");
        logs.append(7, b"job");
        let mut position = UploadProgress::default();
        assert_eq!(sent(&mut position, &logs), [(0, 0, "hello"), (7, 0, "job")]);
        acknowledge(&mut position, &[(0, 5), (7, 3)]);
        assert_eq!(sent(&mut position, &logs), []);

        position.reset_after_disconnect();
        assert_eq!(sent(&mut position, &logs), [(0, 5, ""), (7, 3, "")]);
        acknowledge(&mut position, &[(0, 0), (7, 1)]);
        assert_eq!(sent(&mut position, &logs), [(0, 0, "hello"), (7, 1, "ob")]);
        acknowledge(&mut position, &[(0, 5), (7, 3)]);
        // Reconnect to the same coordinator, which already has the whole log.
        position.reset_after_disconnect();
        assert_eq!(sent(&mut position, &logs), [(0, 5, ""), (7, 3, "")]);
        acknowledge(&mut position, &[(0, 5), (7, 3)]);
        assert_eq!(sent(&mut position, &logs), []);
    }

    #[test]
    fn streams_are_sent_in_execution_order() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::new(dir.path().join("logs"));
        let all = [
            (PRE_STAGES_FROM, 0, "pre"),
            (0, 0, "main"),
            (STAGES_FROM, 0, "post"),
            (JOB_LOG_STREAM, 0, "job"),
        ];
        all.iter().for_each(|(stream, _, text)| logs.append(*stream, text.as_bytes()));
        assert_eq!(sent(&mut UploadProgress::default(), &logs), all);
    }

    fn sent(position: &mut UploadProgress, logs: &JobLogs) -> Vec<(u32, u64, &'static str)> {
        let (appends, mut receiver) = mpsc::channel(IN_FLIGHT_MAX);
        position.send(&v1::Lease::default(), logs, &appends).unwrap();
        let text = |data: &[u8]| String::from_utf8(data.to_vec()).unwrap().leak() as &str;
        std::iter::from_fn(|| receiver.try_recv().ok())
            .map(|append| (append.stream, append.offset, text(&append.data)))
            .collect()
    }

    fn acknowledge(position: &mut UploadProgress, acks: &[(u32, u64)]) {
        for &(stream, durable) in acks {
            position.record_ack(&v1::LogAck { lease: None, stream, durable, refused: false });
        }
    }
}
