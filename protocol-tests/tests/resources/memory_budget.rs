//! Tests that a coordinator limits the memory used by concurrent transfers and by unauthenticated
//! requests.

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use steading_cas::transport::memory_budget::BYTES_MIN;
use steading_cas::{Blobs, RemoteBlobs};
use steading_proto::tls::{self, JoinToken};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::Farm;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::STEAD;

#[test]
fn concurrent_transfers_beyond_the_memory_budget_all_complete() {
    let farm = Farm::new(STEAD);
    let config = farm.dir().join("config.json");
    std::fs::write(&config, format!(r#"{{"transfer_bytes_max": {BYTES_MIN}}}"#)).unwrap();
    let farm = Cluster::with_arguments(farm, 1, &["--config", config.to_str().unwrap()]);
    let token = farm.token(&["--role", "admin", "--name", "ci"]).parse::<JoinToken>().unwrap();
    let (endpoints, home) = ([farm.endpoint(0)], farm.farm().dir().join("ci"));
    let before = farm.peak_memory(0);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let joined = tls::join(&endpoints, &token, "ci", &home, Vec::new()).await.unwrap();
        let channel = tls::channel(&endpoints[0], joined.identity).unwrap();
        let blobs = Blobs::Remote(RemoteBlobs::new(channel, "@0".to_owned()));
        let both_ways = |number: u8| {
            // Alternate between a size that fits a batch request and a size that requires
            // streaming.
            let bytes = Bytes::from(vec![number; 2 << (20 + number % 2)]);
            let blobs = blobs.clone();
            async move {
                let digest = blobs.put(bytes.clone()).await.unwrap();
                assert!(blobs.get(&digest).await.unwrap() == Some(bytes));
            }
        };
        JoinSet::from_iter((0..64).map(both_ways)).join_all().await;
    });
    println!("the coordinator grew by {} MiB", (farm.peak_memory(0) - before) >> 20);
    let logs = farm.logs();
    assert!(
        logs.contains("transfers are waiting for memory") && logs.contains("admin/ci"),
        "{logs}"
    );
}

#[test]
fn unauthenticated_calls_are_limited_and_do_not_block_joining() {
    let farm = Cluster::without_agents(STEAD, 1);
    let token = farm.token(&["--role", "client", "--name", "ci"]).parse::<JoinToken>().unwrap();
    let (endpoints, home) = ([farm.endpoint(0)], farm.farm().dir().join("ci"));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let stranger = tls::pinned_channel(&endpoints[0], token.pin).unwrap();
        let mut calls = JoinSet::from_iter((0..20).map(|_| {
            let silent = StreamBody::new(tokio_stream::pending().map(Ok::<Frame<Bytes>, Status>));
            let call = Request::post("/steading.v1.Join/Join").body(Body::new(silent));
            stranger.clone().oneshot(call.unwrap())
        }));
        let first = calls.join_next().await.unwrap().unwrap().unwrap();
        assert_eq!(Status::from_header_map(first.headers()).unwrap().code(), Code::Unavailable);
        tls::join(&endpoints, &token, "ci", &home, Vec::new()).await.unwrap();
    });
}
