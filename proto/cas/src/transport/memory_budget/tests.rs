//! Tests admission and release of memory, using real stores and services behind a small budget.

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use proptest::prelude::*;
use prost::Message as _;
use steading_model::DigestFunction::Blake3;
use steading_proto::middleware::MiddlewareLayer;
use tokio::time::timeout;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::util::BoxCloneSyncService;
use tower::{Layer as _, ServiceExt as _};

use super::*;
use crate::server::services;
use crate::server::tests::AllowAll;
use crate::transport::compression::CompressionMiddleware;
use crate::{ActionCache, Blobs, RemoteBlobs, Store, StoreOptions, TieredStore};

const BATCH_READ_PATH: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

const MIB: usize = 1 << 20;
const WRITE: &str = "/google.bytestream.ByteStream/Write";
const TREE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree";

#[tokio::test]
async fn caller_holds_no_more_than_it_leaves_free_and_releases_everything() {
    let stage = Fixture::new();
    let open = ["a", "b", "c", "d", "e"].map(|who| stage.stall(who, WRITE, MIB));
    assert_eq!(open.each_ref().map(Vec::len), [11, 5, 3, 1, 1]);
    assert_eq!(stage.budget.free(), 22 << 20);
    // Calls other than blob transfers have a separate limit.
    assert_eq!(stage.stall("a", TREE, 16 * MIB).len(), 7);
    drop(open);
    assert_eq!((stage.budget.free(), stage.budget.0.lock().held.len()), (BYTES_MIN, 0));
}

#[tokio::test(start_paused = true)]
async fn large_transfers_wait_beyond_outage_timeout_while_small_ones_proceed() {
    let stage = Fixture::new();
    // These sizes cover both batched and streamed transfers.
    for (size, waits) in [(100, false), (MIB, true), (4 * MIB, true)] {
        let (up, down) = (vec![1; size], vec![2; size]);
        let sent = [stage.near.put(Blake3, &up).unwrap()];
        let fetched = [stage.far.put(Blake3, &down).unwrap()];
        let (blobs, others) = (stage.blobs(), stage.stall("a", WRITE, MIB));
        let mut both =
            Box::pin(async { tokio::join!(blobs.upload(&sent), blobs.ensure_local(&fetched)) });
        let early = timeout(Duration::from_secs(90), &mut both).await;
        assert_eq!(stage.far.get(Blake3, &sent[0]).unwrap().is_none(), waits, "{size}");
        assert_eq!(stage.near.get(Blake3, &fetched[0]).unwrap().is_none(), waits, "{size}");
        drop(others);
        let (uploaded, _pin) = match early {
            Ok(ended) => ended,
            Err(_) => both.await,
        };
        uploaded.unwrap();
        assert!(stage.far.get(Blake3, &sent[0]).unwrap().unwrap() == up);
        assert!(stage.near.get(Blake3, &fetched[0]).unwrap().unwrap() == down);
    }
    assert_eq!(stage.budget.free(), BYTES_MIN);
}

#[tokio::test]
async fn response_is_charged_until_its_last_frame_is_sent() {
    let stage = Fixture::new();
    let digest = stage.far.put(Blake3, &vec![1; MIB]).unwrap();
    let asked = steading_proto::reapi_batch_read("", Blake3, &[digest]).encode_to_vec();
    let asked = Full::new(Bytes::from([prefix(0, asked.len()), asked].concat()));
    let answer = stage.call("a", BATCH_READ_PATH, Body::new(asked)).await;
    let frames = answer.into_body().collect().await.unwrap();
    assert_eq!(stage.budget.free(), BYTES_MIN - (2 << 20));
    drop(frames);
    assert_eq!(stage.budget.free(), BYTES_MIN);
}

#[tokio::test]
async fn empty_entries_are_charged_and_a_second_message_is_rejected() {
    let stage = Fixture::new();
    let digests = vec![<_>::default(); MIB / 64];
    let asked = steading_proto::reapi::BatchReadBlobsRequest { digests, ..<_>::default() };
    let asked = [prefix(0, asked.encoded_len()), asked.encode_to_vec()].concat();
    let call = |times| {
        stage.call("a", BATCH_READ_PATH, Body::new(Full::new(Bytes::from(asked.repeat(times)))))
    };
    let refused = Status::from_header_map(call(2).await.headers()).unwrap();
    assert_eq!(refused.message(), "the request has more than one message");
    tokio::time::pause();
    let _others = stage.stall("a", WRITE, MIB);
    assert!(is_busy(&Status::from_header_map(call(1).await.headers()).unwrap()));
}

#[tokio::test]
async fn oversized_message_fails_instead_of_reporting_busy() {
    let body = Body::new(Full::new(Bytes::from(prefix(0, 1_000 * MIB))));
    let answer = Fixture::new().call("a", WRITE, body).await;
    assert_eq!(Status::from_header_map(answer.headers()).unwrap().code(), Code::OutOfRange);
}

#[tokio::test(start_paused = true)]
async fn recently_rejected_client_sends_length_prefix_first() {
    let refused = BusyTracker::default();
    for (after_s, length, is_held_back) in
        [(0, MIB, false), (0, MIB, true), (0, 100, false), (60, MIB, false)]
    {
        tokio::time::advance(Duration::from_secs(after_s)).await;
        let message = &Bytes::from([prefix(0, length), vec![1; length]].concat());
        let server = tower::service_fn(|request: Request<Body>| async move {
            let (mut body, began) = (request.into_body(), Instant::now());
            let first = body.frame().now_or_never().unwrap().unwrap()?.into_data().unwrap();
            let rest = body.collect().await?.to_bytes();
            assert_eq!([first.len() == 5, !began.elapsed().is_zero()], [is_held_back; 2]);
            assert!([first, rest].concat() == *message);
            Ok::<_, Status>(busy("no room").into_http())
        });
        refused
            .clone()
            .call(server, Request::new(Body::new(Full::new(message.clone()))))
            .await
            .unwrap();
    }
}

proptest! {
    #[test]
    fn messages_are_charged_regardless_of_frame_boundaries(
        messages in prop::collection::vec((0..2_u8, 0..40_usize), 1..9),
        frame in 1..60_usize,
    ) {
        let bytes = Vec::from_iter(messages.iter().flat_map(|&(flag, length)| [prefix(flag, length), vec![9; length]]));
        let mut lengths = middleware::PrefixParser::default();
        let greatest = bytes.concat().chunks(frame).map(|it| lengths.largest_length_in(it)).max();
        let want = messages.iter().map(|&(flag, length)| if flag == 0 { length } else { 8 * length }).max();
        prop_assert_eq!(greatest, want);
    }
}

fn prefix(flag: u8, length: usize) -> Vec<u8> {
    [&[flag][..], &(length as u32).to_be_bytes()].concat()
}

type Call = futures_util::future::BoxFuture<'static, Response<Body>>;

struct Fixture {
    _dir: tempfile::TempDir,
    near: Store,
    far: Store,
    budget: Budget,
    server: BoxCloneSyncService<Request<Body>, Response<Body>, std::convert::Infallible>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 64 << 20, durable: false };
        let [near, far] =
            ["near", "far"].map(|it| Store::open(&dir.path().join(it), options).unwrap());
        let front = TieredStore::new(far.clone(), ActionCache::open(&far).unwrap(), None);
        let (served, budget) = (services(front, Arc::new(AllowAll)), Budget::new(BYTES_MIN));
        let routes = Routes::new(served.cas).add_service(served.streams);
        let payer = |request: &Request<Body>| {
            Some(Payer::Member(request.extensions().get().copied().unwrap_or("a").to_owned()))
        };
        let server = MiddlewareLayer(BudgetMiddleware { budget: budget.clone(), payer })
            .layer(MiddlewareLayer(CompressionMiddleware { is_enabled: true }).layer(routes));
        Self { _dir: dir, near, far, budget, server: BoxCloneSyncService::new(server) }
    }

    /// Returns a client that is charged as caller `a`.
    fn blobs(&self) -> Blobs {
        let way = self.server.clone().map_err(|never| match never {});
        Blobs::Tiered { local: self.near.clone(), remote: RemoteBlobs::new(way, String::new()) }
    }

    fn call(&self, who: &'static str, path: &str, body: Body) -> Call {
        let request = Request::post(path).extension(who).body(body).unwrap();
        self.server.clone().oneshot(request).map(Result::unwrap).boxed()
    }

    /// Opens calls until one is rejected. Each call announces a message of `length` bytes but never
    /// sends it.
    fn stall(&self, who: &'static str, path: &str, length: usize) -> Vec<Call> {
        Vec::from_iter((0..100).map_while(|_| {
            let first = Ok::<_, Status>(Frame::data(Bytes::from(prefix(0, length))));
            let body = StreamBody::new(stream::iter([first]).chain(stream::pending()));
            let mut call = self.call(who, path, Body::new(body));
            (&mut call).now_or_never().is_none().then_some(call)
        }))
    }
}
