//! Tests a cache server that is backed by a bucket.

use super::*;
use crate::durable_store::tests::fake_bucket::{FakeBucket, NetworkFaults};

#[tokio::test(start_paused = true)]
async fn job_logs_are_uploaded_concurrently_and_not_packed() {
    let bucket = FakeBucket::new(0);
    let farm = Farm::with_durable_store(Some(
        bucket.durable_store(NetworkFaults { ms: 30, ..NetworkFaults::default() }),
    ))
    .await;
    let agent = farm.agent();
    let logs = Vec::from_iter((0..30).map(|step| Bytes::from(format!("step {step}"))));
    let digests = agent.blobs.put_loose(logs.clone()).await.unwrap();
    assert_eq!(bucket.paths().await.len(), logs.len());
    assert!(bucket.peak_concurrency() > 8, "more than those of one request");
    assert_eq!(agent.store.bytes(), 0, "its disk may be full");
    for (digest, log) in digests.iter().zip(logs) {
        assert_eq!(agent.blobs.get(digest).await.unwrap(), Some(log));
    }
}
