//! Distinguishes separate outages during one long transfer, so that each outage gets a fresh retry
//! timeout.

use std::time::Duration;

use steading_base::causes;
use steading_proto::leader_hint::is_transport_error;
use tokio::time::Instant;
use tonic::Status;

/// If an attempt ran at least this long before its connection broke, the server is assumed to have
/// been serving it.
const SERVED_MIN: Duration = Duration::from_secs(5);

/// Maximum number of outages that one transfer survives. This is enough for a rolling restart of
/// all coordinators.
const OUTAGES_MAX: u32 = 8;

/// Counts the outages during one transfer. Each outage restarts the retry timeout.
#[derive(Debug, Default)]
pub struct OutageCounter(u32);

impl OutageCounter {
    /// Whether the attempt that started at `began` and failed with `status` marks the start of a
    /// new outage.
    pub fn is_new(&mut self, began: Instant, status: &Status) -> bool {
        let is_new = self.0 < OUTAGES_MAX
            && began.elapsed() >= SERVED_MIN
            && is_transport_error(status)
            && !causes(status).any(|cause| cause.is::<tonic::ConnectError>());
        self.0 += u32::from(is_new);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::{BlobsError, RemoteBlobs};

    #[tokio::test(start_paused = true)]
    async fn long_transfer_survives_a_bounded_number_of_outages() {
        let channel = tonic::transport::Endpoint::from_static("http://unused").connect_lazy();
        let blobs = RemoteBlobs::new(channel, String::new()).outlasting_elections();
        for (breaks, ends_well) in [(3, true), (OUTAGES_MAX + 1, false)] {
            let tries = &Cell::new(0);
            let transfer = || async move {
                tokio::time::sleep(Duration::from_secs(100)).await;
                match tries.replace(tries.get() + 1) < breaks {
                    true => {
                        Err(BlobsError::Remote(Box::new(Status::from_error("it broke".into()))))
                    }
                    false => Ok(()),
                }
            };
            assert_eq!(blobs.with_retries(transfer).await.is_ok(), ends_well, "{breaks}");
        }
        let long_ago = Instant::now() - SERVED_MIN;
        assert!(
            !OutageCounter::default().is_new(long_ago, &Status::unavailable("the bucket hangs"))
        );
    }
}
