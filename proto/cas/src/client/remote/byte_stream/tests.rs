//! Tests that streamed transfers resume, using real stores and services over a faulty connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyStream, StreamBody};
use steading_model::DigestFunction::Blake3;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::*;
use crate::server::services;
use crate::server::tests::AllowAll;
use crate::{ActionCache, Blobs, StoreOptions, TieredStore};

const CHUNKS: usize = 5;

#[derive(Clone, Copy, PartialEq)]
enum LinkBehavior {
    Carries,
    /// The connection fails after two chunks.
    Breaks,
    /// Like `Breaks`, but the chunks are also corrupted.
    Garbles,
    /// After two chunks, the server's call is dropped without receiving an error.
    Resets,
    /// The stream reaches a different server process, which has no partial data.
    LeadsElsewhere,
}

use LinkBehavior::{Breaks, Carries, Garbles, LeadsElsewhere, Resets};

#[tokio::test(start_paused = true)]
async fn download_resumes_from_any_coordinator() {
    for (links, chunks) in
        [(&[Breaks, Breaks, LeadsElsewhere], CHUNKS), (&[Garbles, Carries, Carries], 2 * CHUNKS)]
    {
        let stage = Fixture::new(links);
        let digest = stage.far.put(Blake3, &blob()).unwrap();
        let _pin = stage.blobs.ensure_local(&[digest]).await.unwrap();
        assert!(stage.near.get(Blake3, &digest).unwrap().unwrap() == blob());
        assert_eq!(stage.chunks.load(Ordering::SeqCst), chunks);
    }
}

#[tokio::test(start_paused = true)]
async fn upload_resumes_at_the_coordinator_with_the_partial_data() {
    for (links, chunks) in [
        (&[Breaks, Breaks, Carries], CHUNKS),
        (&[Resets, Resets, Carries], CHUNKS),
        (&[Breaks, LeadsElsewhere, LeadsElsewhere], 2 + 1 + CHUNKS),
        (&[Garbles, Carries, Carries], 2 * CHUNKS),
    ] {
        let stage = Fixture::new(links);
        let digest = stage.near.put(Blake3, &blob()).unwrap();
        stage.blobs.upload(&[digest]).await.unwrap();
        assert!(stage.far.get(Blake3, &digest).unwrap().unwrap() == blob());
        assert_eq!(stage.chunks.load(Ordering::SeqCst), chunks);
    }
}

#[tokio::test(start_paused = true)]
async fn a_download_that_is_given_up_leaves_nothing() {
    let stage = Fixture::new(&[Breaks]);
    let digest = stage.far.put(Blake3, &blob()).unwrap();
    stage.blobs.ensure_local(&[digest]).await.unwrap_err();
    assert_eq!((stage.chunks.load(Ordering::SeqCst), stage.near.bytes()), (2, 0));
}

fn blob() -> Vec<u8> {
    Vec::from_iter((1..=CHUNKS).map(|number| vec![number as u8; CHUNK_BYTES])).concat()
}

struct Fixture {
    _dir: tempfile::TempDir,
    near: Store,
    far: Store,
    blobs: Blobs,
    /// Number of chunks transferred so far.
    chunks: Arc<AtomicUsize>,
}

impl Fixture {
    /// `links` gives the behaviour of each successive stream. After the last entry, the server is
    /// unavailable.
    fn new(links: &'static [LinkBehavior]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 64 << 20, durable: false };
        let [near, far] =
            ["near", "far"].map(|it| Store::open(&dir.path().join(it), options).unwrap());
        let front = TieredStore::new(far.clone(), ActionCache::open(&far).unwrap(), None);
        let coordinators = [front.clone(), front].map(|front| {
            let served = services(front, Arc::new(AllowAll));
            Routes::new(served.cas).add_service(served.streams)
        });
        let (links, chunks) = (Arc::new(Mutex::new(links.iter())), Arc::default());
        let counted = Arc::clone(&chunks);
        let way = tower::service_fn(move |request: Request<Body>| {
            let is_stream = ["/Read", "/Write"].iter().any(|it| request.uri().path().ends_with(it));
            let line = if is_stream { links.lock().next().copied() } else { Some(Carries) };
            let coordinator = coordinators[usize::from(line == Some(LeadsElsewhere))].clone();
            let counted = Arc::clone(&counted);
            async move {
                let Some(line) = line else { return Ok(Status::unavailable("gone").into_http()) };
                let request = request.map(|body| carried(body, line, Arc::clone(&counted)));
                // The clock is paused, so this timeout fires as soon as all tasks are idle.
                let answer = timeout(Duration::from_secs(1), coordinator.oneshot(request)).await;
                let Ok(Ok(answer)) = answer else {
                    return Ok(Status::unavailable("reset").into_http());
                };
                Ok(answer.map(|body| carried(body, line, counted)))
            }
        });
        let remote = RemoteBlobs::new(way, String::new()).outlasting_elections();
        Self { blobs: Blobs::Tiered { local: near.clone(), remote }, _dir: dir, near, far, chunks }
    }
}

fn carried(body: Body, line: LinkBehavior, chunks: Arc<AtomicUsize>) -> Body {
    let frames = BodyStream::new(body).zip(stream::iter(0..)).map(move |(frame, number)| {
        if number >= 2 && matches!(line, Breaks | Garbles) {
            return Err(Status::unavailable("the line broke"));
        }
        Ok(frame?.map_data(|data| {
            let mut data = Vec::from(data);
            if data.len() >= CHUNK_BYTES {
                chunks.fetch_add(1, Ordering::SeqCst);
                data[CHUNK_BYTES / 2] ^= u8::from(line == Garbles);
            }
            Bytes::from(data)
        }))
    });
    match line {
        Resets => Body::new(StreamBody::new(frames.take(2).chain(stream::pending()))),
        _ => Body::new(StreamBody::new(frames)),
    }
}
