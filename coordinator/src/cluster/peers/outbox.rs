//! The bounded queue of Raft messages for one peer. Excess messages are dropped, because Raft
//! resends anything that matters.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum size of a batch. A single larger message is sent as a batch of its own.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of messages in a batch.
const BATCH_MESSAGES_MAX: usize = 1024;

/// Maximum total size of the queued messages that carry log entries.
const ENTRIES_BYTES_MAX: usize = 32 << 20;

/// Maximum number of queued messages without log entries, such as heartbeats, votes and responses.
const SHORT_MAX: usize = 4096;

/// Maximum number of queued messages without log entries while the peer is disconnected. Older
/// messages would be obsolete on arrival.
const SHORT_UNCONNECTED_MAX: usize = 16;

/// A message queue whose writer never blocks.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    connected: bool,
    /// Set when no further messages will be pushed.
    finished: bool,
    /// Messages without log entries. They are sent first, so that a busy leader's heartbeats are
    /// not delayed.
    short: VecDeque<Bytes>,
    entries: VecDeque<Bytes>,
    entries_bytes: usize,
}

impl Outbox {
    /// Queues a message. Returns false if the message was dropped, in which case the caller should
    /// report the peer to Raft as unreachable.
    pub(crate) fn push(&self, message: Bytes, has_entries: bool) -> bool {
        let mut queue = self.queue.lock();
        if has_entries {
            let room = queue.entries_bytes + message.len() <= ENTRIES_BYTES_MAX;
            if !queue.connected || !(room || queue.entries.is_empty()) {
                return false;
            }
            queue.entries_bytes += message.len();
            queue.entries.push_back(message);
        } else {
            let max = if queue.connected { SHORT_MAX } else { SHORT_UNCONNECTED_MAX };
            while queue.short.len() >= max {
                queue.short.pop_front();
            }
            queue.short.push_back(message);
        }
        drop(queue);
        self.filled.notify_one();
        true
    }

    /// Waits for messages and returns the next batch. Returns `None` once the outbox is finished
    /// and empty.
    pub(crate) async fn batch(&self) -> Option<Vec<Bytes>> {
        loop {
            let filled = self.filled.notified();
            let finished = self.is_finished();
            let batch = self.take();
            if !batch.is_empty() {
                return Some(batch);
            }
            if finished {
                return None;
            }
            filled.await;
        }
    }

    /// Marks the end of the message stream.
    pub(crate) fn finish(&self) {
        self.queue.lock().finished = true;
        self.filled.notify_one();
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.queue.lock().finished
    }

    /// Starts accepting messages with log entries.
    pub(crate) fn connected(&self) {
        self.queue.lock().connected = true;
    }

    /// Drops all messages that were queued for the broken connection.
    pub(crate) fn disconnected(&self) {
        let mut queue = self.queue.lock();
        *queue = Queue { finished: queue.finished, ..Queue::default() };
    }

    fn take(&self) -> Vec<Bytes> {
        let queue = &mut *self.queue.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(next) = queue.short.front().or(queue.entries.front()) {
            bytes += next.len();
            if !batch.is_empty() && (bytes > BATCH_BYTES_MAX || batch.len() >= BATCH_MESSAGES_MAX) {
                break;
            }
            if let Some(message) = queue.short.pop_front() {
                batch.push(message);
            } else if let Some(message) = queue.entries.pop_front() {
                queue.entries_bytes -= message.len();
                batch.push(message);
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_overtakes_entries_and_batches_are_bounded() {
        let outbox = Outbox::default();
        outbox.connected();
        let half = Bytes::from(vec![0; BATCH_BYTES_MAX / 2 + 1]);
        assert!(outbox.push(half.clone(), true));
        assert!(outbox.push(half.clone(), true));
        assert!(outbox.push(Bytes::from_static(b"beat"), false));
        assert_eq!(outbox.take(), [Bytes::from_static(b"beat"), half.clone()]);
        assert_eq!(outbox.take(), [half]);
        assert!(outbox.take().is_empty());
    }

    #[test]
    fn a_slow_peer_is_reported_and_one_message_of_any_size_passes() {
        let outbox = Outbox::default();
        outbox.connected();
        let huge = Bytes::from(vec![0; ENTRIES_BYTES_MAX + 1]);
        assert!(outbox.push(huge.clone(), true), "the first, whatever its size");
        assert!(!outbox.push(Bytes::from_static(b"entry"), true));
        assert_eq!(outbox.take(), [huge]);
        assert!(outbox.push(Bytes::from_static(b"entry"), true), "there is room again");
    }

    #[test]
    fn for_a_peer_that_is_not_connected_only_the_newest_short_messages_wait() {
        let outbox = Outbox::default();
        assert!(!outbox.push(Bytes::from_static(b"entry"), true));
        for n in 0..=SHORT_UNCONNECTED_MAX as u8 {
            assert!(outbox.push(Bytes::from(vec![n]), false));
        }
        let batch = outbox.take();
        assert_eq!(batch.len(), SHORT_UNCONNECTED_MAX);
        assert_eq!(batch[0], [1][..]);
        outbox.push(Bytes::from_static(b"beat"), false);
        outbox.disconnected();
        assert!(outbox.take().is_empty());
    }

    #[tokio::test]
    async fn push_wakes_a_waiting_reader() {
        let outbox = Outbox::default();
        let (batch, ()) = tokio::join!(outbox.batch(), async {
            tokio::task::yield_now().await;
            outbox.push(Bytes::from_static(b"vote"), false);
        });
        assert_eq!(batch.unwrap(), [Bytes::from_static(b"vote")]);
    }

    #[tokio::test]
    async fn queued_messages_are_delivered_after_finish() {
        let outbox = Outbox::default();
        outbox.push(Bytes::from_static(b"last words"), false);
        outbox.finish();
        assert_eq!(outbox.batch().await.unwrap(), [Bytes::from_static(b"last words")]);
        assert_eq!(outbox.batch().await, None);
        outbox.disconnected();
        assert_eq!(outbox.batch().await, None);
    }
}
