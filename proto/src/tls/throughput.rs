//! Estimates a link's send throughput, as the bytes sent divided by the time during which any
//! message was waiting to be sent.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::UNSENT_BYTES_MAX;

/// Smaller messages are not measured, because the kernel buffers most of their data immediately.
const MESSAGE_BYTES_MIN: u64 = 2 * UNSENT_BYTES_MAX as u64;

/// The minimum bytes sent before an estimate is reported. Beyond `KNOWN_BYTES_MAX`, the totals are
/// halved so that older data counts less.
const KNOWN_BYTES_MIN: u64 = 2 << 20;
const KNOWN_BYTES_MAX: u64 = 16 << 20;

/// Measures the throughput of one link in one direction. Clones share the measurements.
#[derive(Clone, Debug, Default)]
pub struct ThroughputMeter(Arc<Mutex<Sent>>);

#[derive(Debug, Default)]
struct Sent {
    bytes: u64,
    took: Duration,
    /// The number of messages not yet sent. `until` is the time up to which their wait has been
    /// added to `took`.
    waiting: usize,
    until: Option<Instant>,
}

/// A guard for a message that is waiting to be sent. Drop the guard when the message has been sent.
#[derive(Debug)]
pub struct PendingSend(ThroughputMeter, u64);

impl ThroughputMeter {
    /// Starts measuring a message of `bytes` bytes. Returns `None` if the message is too small to
    /// measure.
    pub fn begin(&self, bytes: u64) -> Option<PendingSend> {
        (bytes >= MESSAGE_BYTES_MIN).then(|| {
            self.now().waiting += 1;
            PendingSend(self.clone(), bytes)
        })
    }

    /// Whether the recent throughput is known to exceed `bytes_per_s`.
    pub fn is_above(&self, bytes_per_s: f64) -> bool {
        let sent = self.now();
        sent.bytes >= KNOWN_BYTES_MIN && sent.bytes as f64 > bytes_per_s * sent.took.as_secs_f64()
    }

    fn now(&self) -> MutexGuard<'_, Sent> {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if let Some(before) = sent.until.replace(now).filter(|_| sent.waiting > 0) {
            sent.took += now - before;
        }
        sent
    }
}

impl Drop for PendingSend {
    fn drop(&mut self) {
        let mut sent = self.0.now();
        sent.waiting -= 1;
        sent.bytes += self.1;
        if sent.bytes > KNOWN_BYTES_MAX {
            (sent.bytes, sent.took) = (sent.bytes / 2, sent.took / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throughput_ignores_small_messages_and_idle_time() {
        let pace = ThroughputMeter::default();
        (0..100).for_each(|_| drop(pace.begin(MESSAGE_BYTES_MIN - 1)));
        assert!(!pace.is_above(1.0));
        let four = [1_000_000; 4].map(|bytes| pace.begin(bytes));
        advance(Duration::from_secs(1)).await;
        drop(four);
        advance(Duration::from_secs(99)).await;
        assert!(pace.is_above(3.9e6) && !pace.is_above(4.1e6));
        let _stuck = pace.begin(1_000_000);
        advance(Duration::from_secs(1)).await;
        assert!(!pace.is_above(2.1e6));
    }
}
