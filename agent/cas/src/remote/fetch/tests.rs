//! Fetches among holders that evict, lie, hang, drip, are busy and lose power: real stores and services, in virtual time.
//!
//! `STEADING_SEEDS=2000`, or `17..18`, says which seeds.

use std::collections::BTreeMap;

use bytes::Bytes;
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use steading_model::DigestFunction::Blake3;
use tonic::service::Routes;

use super::*;
use crate::origin::tests::bucket::Dice;
use crate::server::services;
use crate::server::tests::Anybody;
use crate::{ActionCache, Front, StoreOptions};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Manner {
    HasAll,
    EvictedHalf,
    Busy,
    Lies,
    Hangs,
    Drips,
    /// In the middle of its answer: the connection is reset, or nothing more comes.
    LosesPower,
    FallsSilent,
    IsGone,
}

use Manner::{Busy, Drips, EvictedHalf, FallsSilent, Hangs, HasAll, IsGone, Lies, LosesPower};

#[tokio::test(start_paused = true)]
async fn whatever_holders_do_all_comes_and_soon() {
    let stage = Stage::new();
    let seeds = Dice::seeds(200);
    for seed in seeds.clone() {
        let dice = Dice::new(seed);
        let all = [HasAll, EvictedHalf, Busy, Lies, Hangs, Drips, LosesPower, FallsSilent, IsGone];
        let manners: Vec<Manner> =
            (0..dice.below(4)).map(|_| all[dice.below(9) as usize]).collect();
        let mut wanted: Vec<Digest> =
            stage.small.iter().copied().filter(|_| dice.one_in(2)).collect();
        wanted.extend(stage.large.iter().filter(|_| dice.one_in(25)));
        let (took, sent, blamed) = stage.fetch(seed, &manners, &wanted).await;
        let story =
            format!("seed {seed}: {manners:?} took {took:?}, requests at {sent:?}, {blamed:?}");
        let stalls = manners.iter().filter(|it| matches!(it, Drips | FallsSilent)).count() as u32;
        assert!(took <= BEGIN_MAX * 4 + MESSAGE_MAX * 2 * stalls, "{story}");
        assert!(sent.is_empty() || !manners.contains(&HasAll), "{story}");
        for (number, fault) in blamed {
            let is_fair = match manners[number] {
                HasAll | EvictedHalf | Busy => false,
                Lies => true,
                Hangs | Drips | LosesPower | FallsSilent | IsGone => fault == Fault::Unreachable,
            };
            assert!(is_fair, "{story}");
        }
    }
    println!("seeds {seeds:?}");
}

#[tokio::test(start_paused = true)]
async fn who_lies_and_who_is_not_there_is_left_alone() {
    let stage = Stage::new();
    for (seed, (manner, fault)) in [
        (Lies, Some(Fault::WrongBytes)),
        (IsGone, Some(Fault::Unreachable)),
        (LosesPower, Some(Fault::Unreachable)),
        (EvictedHalf, None),
        (Busy, None),
    ]
    .into_iter()
    .enumerate()
    {
        let (took, sent, blamed) = stage.fetch(seed as u64, &[manner], &stage.large).await;
        assert_eq!((took, blamed.get(&0).copied()), (Duration::ZERO, fault), "{manner:?}");
        assert_eq!(sent.len(), if manner == EvictedHalf { 1 } else { 2 }, "{manner:?}");
    }
    let (took, sent, _) = stage.fetch(9, &[Hangs], &stage.large).await;
    assert_eq!((took, sent.len()), (BEGIN_MAX, 2));
    let (took, sent, _) = stage.fetch(10, &[FallsSilent], &stage.large).await;
    assert_eq!((took, sent.len()), (MESSAGE_MAX, 2), "both large blobs were under way at once");
}

#[tokio::test(start_paused = true)]
async fn one_batch_finds_out_that_a_holder_is_silent_while_the_others_go_on() {
    let stage = Stage::new();
    let put = |number| stage.full.put(Blake3, &vec![number; NEAR_BATCH_BYTES_MAX]).unwrap();
    let batches = Vec::from_iter((0..12).map(put));
    let (_, sent, _) = stage.fetch(0, &[Hangs, Hangs], &batches).await;
    assert_eq!((sent.len(), &sent[..10]), (12, &[FIRST_WORD_MAX; 10][..]));
    let (_, sent, _) = stage.fetch(1, &[Hangs, HasAll], &batches).await;
    assert_eq!(sent, []);
}

#[tokio::test]
async fn of_a_holders_refusal_only_the_code_is_heard() {
    for is_at_end in [false, true] {
        let refuses = tower::service_fn(move |_| async move {
            let at_once = Status::resource_exhausted("come back later").into_http::<Body>();
            let end = stream::iter([Ok::<_, Status>(Frame::trailers(at_once.headers().clone()))]);
            Ok(if is_at_end {
                http::Response::new(Body::new(StreamBody::new(end)))
            } else {
                at_once
            })
        });
        let holder = Holder::new("a".to_owned(), refuses, String::new());
        let Err(BlobsError::Remote(heard)) = holder.blobs.read_batch(&[]).await else {
            panic!("it refused")
        };
        assert_eq!((heard.code(), heard.message()), (Code::ResourceExhausted, ""));
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_is_waited_for_and_an_operator_is_not() {
    let mut read_only = Status::unavailable("the origin cannot write");
    read_only.metadata_mut().insert(crate::blobs::OUT_OF_ORDER, 1.into());
    for (said, waits) in [(Status::unavailable("no leader"), true), (read_only, false)] {
        let refuses = tower::service_fn(move |_| std::future::ready(Ok(said.clone().into_http())));
        let (remote, began) = (RemoteBlobs::new(refuses, String::new()).patient(), Instant::now());
        crate::Blobs::Remote(remote).put("a layer".into()).await.unwrap_err();
        assert_eq!(began.elapsed() > Duration::ZERO, waits);
    }
}

struct Stage {
    _dir: tempfile::TempDir,
    full: Store,
    all: Routes,
    half: Routes,
    /// Each fetch has a space of its own there.
    asker: Store,
    small: Vec<Digest>,
    large: Vec<Digest>,
}

#[derive(Debug, Default)]
struct Named {
    holders: Mutex<Vec<Holder>>,
    blamed: Mutex<BTreeMap<usize, Fault>>,
}

#[tonic::async_trait]
impl Peers for Named {
    async fn share(&self, _: Digest) -> Vec<Holder> {
        std::mem::take(&mut self.holders.lock())
    }

    async fn blame(&self, holder: &str, fault: Fault) {
        assert!(self.blamed.lock().insert(holder.parse().unwrap(), fault).is_none(), "once");
    }
}

impl Stage {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 64 << 20, durable: false };
        let [all, half, asker] =
            ["all", "half", "asker"].map(|it| Store::open(&dir.path().join(it), options).unwrap());
        let put = |number: u8, size| {
            let bytes = vec![number + 1; size];
            number.is_multiple_of(2).then(|| half.put(Blake3, &bytes).unwrap());
            all.put(Blake3, &bytes).unwrap()
        };
        let small = (0..40).map(|number| put(number, 2_000)).collect();
        let large = (0..2).map(|number| put(number, BATCH_BYTES_MAX + 1)).collect();
        let serve = |store: &Store| {
            let front = Front::new(store.clone(), ActionCache::open(store).unwrap(), None);
            let served = services(front, Arc::new(Anybody));
            Routes::new(served.cas).add_service(served.streams)
        };
        Self { all: serve(&all), half: serve(&half), full: all, _dir: dir, asker, small, large }
    }

    /// How long it took, when the coordinator was asked, and who was blamed.
    async fn fetch(
        &self,
        seed: u64,
        manners: &[Manner],
        wanted: &[Digest],
    ) -> (Duration, Vec<Duration>, BTreeMap<usize, Fault>) {
        let holder = |(number, manner): (usize, &Manner)| {
            let (routes, manner) =
                (if *manner == EvictedHalf { &self.half } else { &self.all }.clone(), *manner);
            let service = tower::service_fn(move |request| answer(routes.clone(), manner, request));
            Holder::new(number.to_string(), service, String::new())
        };
        let holders = Mutex::new(manners.iter().enumerate().map(holder).collect());
        let (named, sent) =
            (Arc::new(Named { holders, ..Named::default() }), Arc::new(Mutex::new(Vec::new())));
        let (routes, times, began) = (self.all.clone(), Arc::clone(&sent), Instant::now());
        let coordinator = tower::service_fn(move |request| {
            times.lock().push(began.elapsed());
            answer(routes.clone(), HasAll, request)
        });
        let remote =
            RemoteBlobs::new(coordinator, String::new()).with_peers(Arc::clone(&named) as _);
        let store = self.asker.of(Space::from_number(seed + 1));
        let _pin = store.pin(Blake3, wanted);
        Box::pin(remote.fetch(&store, wanted, Some(self.small[0]))).await.unwrap();
        assert!(wanted.iter().all(|it| store.get(Blake3, it).unwrap().is_some()), "seed {seed}");
        (began.elapsed(), sent.lock().clone(), named.blamed.lock().clone())
    }
}

async fn answer(
    routes: Routes,
    manner: Manner,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, tonic::transport::Error> {
    match manner {
        Busy => return Ok(Status::resource_exhausted("busy").into_http()),
        IsGone => return Ok(Status::unavailable("connection refused").into_http()),
        Hangs => return std::future::pending().await,
        HasAll | EvictedHalf | Lies | Drips | LosesPower | FallsSilent => (),
    }
    let Ok(answer) = routes.oneshot(request).await;
    if matches!(manner, LosesPower | FallsSilent) {
        let (head, body) = answer.into_parts();
        let all = body.collect().await.unwrap().to_bytes();
        let half = stream::iter([Ok(Frame::data(all.slice(..all.len() / 2)))]);
        let end = (manner == LosesPower).then(|| Err(Status::unavailable("connection reset")));
        let body = StreamBody::new(half.chain(stream::iter(end)).chain(stream::pending()));
        return Ok(http::Response::from_parts(head, Body::new(body)));
    }
    let spoil = move |frame: Frame<Bytes>| async move {
        match manner {
            Lies => Ok(frame.map_data(|bytes| {
                // The last letter but a few is a blob's own.
                let (mut bytes, at) =
                    (bytes.to_vec(), bytes.len().saturating_sub(10).max(bytes.len().min(8) - 1));
                bytes[at] ^= 1;
                bytes.into()
            })),
            Drips => {
                tokio::time::sleep(MESSAGE_MAX * 2 / 3).await;
                Ok(frame)
            }
            _ => Ok(frame),
        }
    };
    let spoilt = |body: Body| StreamBody::new(BodyStream::new(body).and_then(spoil)).boxed_unsync();
    Ok(answer.map(|body| Body::new(spoilt(body))))
}
