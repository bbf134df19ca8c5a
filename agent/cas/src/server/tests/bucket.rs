//! Tests a cache server that is backed by a bucket.

use super::*;
use crate::origin::tests::bucket::{Bucket, Weather};

#[tokio::test(start_paused = true)]
async fn the_logs_of_a_job_go_to_a_bucket_side_by_side_and_as_no_pack() {
    let bucket = Bucket::new(0);
    let farm = Farm::before(Some(bucket.origin(Weather { ms: 30, ..Weather::default() }))).await;
    let agent = farm.agent();
    let logs = Vec::from_iter((0..30).map(|step| Bytes::from(format!("step {step}"))));
    let digests = agent.blobs.put_loose(logs.clone()).await.unwrap();
    assert_eq!(bucket.paths().await.len(), logs.len());
    assert!(bucket.at_once() > 8, "more than those of one request");
    assert_eq!(agent.store.bytes(), 0, "its disk may be full");
    for (digest, log) in digests.iter().zip(logs) {
        assert_eq!(agent.blobs.get(digest).await.unwrap(), Some(log));
    }
}
