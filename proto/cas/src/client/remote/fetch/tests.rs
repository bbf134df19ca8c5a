//! Tests downloads from peers that evict blobs, send wrong data, hang, send slowly, are busy or
//! lose power. The tests use real stores and services in virtual time.
//!
//! Select the seeds with `STEADING_SEEDS=2000` or `STEADING_SEEDS=17..18`.

use std::collections::BTreeMap;

use steading_model::DigestFunction::Blake3;
use steading_model::limits::BATCH_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, copy, duplex, split};
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::*;
use crate::durable_store::tests::fake_bucket::SeededRng;
use crate::peer::client::PIECE_TIMEOUT;
use crate::peer::server::PeerServer;
use crate::peer::ticket;
use crate::server::services;
use crate::server::tests::AllowAll;
use crate::{ActionCache, StoreOptions, TieredStore};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerBehavior {
    HasAll,
    EvictedHalf,
    Busy,
    Lies,
    Hangs,
    Drips,
    /// The peer fails in the middle of its response. `LosesPower` resets the connection, and
    /// `FallsSilent` stops sending.
    LosesPower,
    FallsSilent,
    IsGone,
}

use PeerBehavior::{
    Busy, Drips, EvictedHalf, FallsSilent, Hangs, HasAll, IsGone, Lies, LosesPower,
};

#[tokio::test(start_paused = true)]
async fn all_blobs_arrive_promptly_however_peers_misbehave() {
    let stage = Fixture::new();
    let seeds = SeededRng::seeds(200);
    for seed in seeds.clone() {
        let dice = SeededRng::new(seed);
        let all = [HasAll, EvictedHalf, Busy, Lies, Hangs, Drips, LosesPower, FallsSilent, IsGone];
        let behaviors: Vec<PeerBehavior> =
            (0..dice.below(4)).map(|_| all[dice.below(9) as usize]).collect();
        let mut wanted: Vec<Digest> =
            stage.small.iter().copied().filter(|_| dice.one_in(2)).collect();
        wanted.extend(stage.large.iter().filter(|_| dice.one_in(25)));
        let (took, sent, blamed) = stage.fetch(seed, &behaviors, &wanted).await;
        let story =
            format!("seed {seed}: {behaviors:?} took {took:?}, requests at {sent:?}, {blamed:?}");
        let stalls = behaviors.iter().filter(|it| matches!(it, Drips | FallsSilent)).count() as u32;
        assert!(took <= FIRST_BYTE_TIMEOUT * 4 + PIECE_TIMEOUT * 2 * stalls, "{story}");
        assert!(sent.is_empty() || !behaviors.contains(&HasAll), "{story}");
        for (number, fault) in blamed {
            let is_fair = match behaviors[number] {
                HasAll | EvictedHalf | Busy => false,
                Lies => true,
                Hangs | Drips | LosesPower | FallsSilent | IsGone => fault != PeerFault::WrongBytes,
            };
            assert!(is_fair, "{story}");
        }
    }
    println!("seeds {seeds:?}");
}

#[tokio::test(start_paused = true)]
async fn corrupt_and_unreachable_peers_are_reported_and_skipped() {
    let stage = Fixture::new();
    for (seed, (behavior, fault)) in [
        (Lies, Some(PeerFault::WrongBytes)),
        (IsGone, Some(PeerFault::Unreachable)),
        (LosesPower, Some(PeerFault::Unreachable)),
        (EvictedHalf, None),
        (Busy, None),
    ]
    .into_iter()
    .enumerate()
    {
        let (took, sent, blamed) = stage.fetch(seed as u64, &[behavior], &stage.large).await;
        assert_eq!((took, blamed.get(&0).copied()), (Duration::ZERO, fault), "{behavior:?}");
        assert_eq!(sent.len(), if behavior == EvictedHalf { 1 } else { 2 }, "{behavior:?}");
    }
    let (took, sent, blamed) = stage.fetch(9, &[Hangs], &stage.large).await;
    assert_eq!((took, sent.len(), blamed[&0]), (FIRST_BYTE_TIMEOUT, 2, PeerFault::Late));
    let (took, sent, blamed) = stage.fetch(10, &[FallsSilent], &stage.large).await;
    assert_eq!(blamed[&0], PeerFault::Late);
    assert_eq!((took, sent.len()), (PIECE_TIMEOUT, 2), "both large blobs were under way at once");
    let (took, sent, _) = stage.fetch(11, &[Drips], &stage.large).await;
    assert!(sent.len() == 2 && took > PIECE_TIMEOUT, "each piece was in time, and not all of them");
}

#[tokio::test(start_paused = true)]
async fn only_one_batch_waits_for_a_silent_peer() {
    let stage = Fixture::new();
    let put = |number| stage.full.put(Blake3, &vec![number; BATCH_BYTES_MAX / 2]).unwrap();
    let batches = Vec::from_iter((0..12).map(put));
    let (_, sent, _) = stage.fetch(0, &[Hangs, Hangs], &batches).await;
    assert_eq!((sent.len(), &sent[..10]), (12, &[FIRST_RESPONSE_WAIT; 10][..]));
    let (_, sent, _) = stage.fetch(1, &[Hangs, HasAll], &batches).await;
    assert!(sent.is_empty());
}

#[tokio::test(start_paused = true)]
async fn storage_failures_are_retried_only_when_outlasting_outages() {
    let lasting =
        [Status::unavailable("it cannot write"), Status::resource_exhausted("it is full")];
    let [read_only, full] = lasting.map(|mut it| {
        it.metadata_mut().insert(crate::client::error::STORAGE_FAILURE, 1.into());
        it
    });
    for (said, waits) in
        [(Status::unavailable("no leader"), true), (read_only, false), (full, false)]
    {
        let refuses = tower::service_fn(move |_| std::future::ready(Ok(said.clone().into_http())));
        let (remote, began) =
            (RemoteBlobs::new(refuses, String::new()).outlasting_elections(), Instant::now());
        crate::Blobs::Remote(remote.clone()).put("a layer".into()).await.unwrap_err();
        assert_eq!(began.elapsed() > Duration::ZERO, waits);
        crate::Blobs::Remote(remote.outlasting_outages())
            .put("an artifact".into())
            .await
            .unwrap_err();
        assert!((60..80).contains(&began.elapsed().as_secs()));
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    full: Store,
    half: Store,
    coordinator: Routes,
    /// The client's store. Each fetch uses a separate cache namespace in it.
    asker: Store,
    small: Vec<Digest>,
    large: Vec<Digest>,
}

#[derive(Debug, Default)]
struct FakePeers {
    holders: Mutex<Vec<SourcePeer>>,
    blamed: Mutex<BTreeMap<usize, PeerFault>>,
}

#[tonic::async_trait]
impl Peers for FakePeers {
    async fn share(&self, _: Digest) -> Vec<SourcePeer> {
        std::mem::take(&mut self.holders.lock())
    }

    async fn report_fault(&self, holder: &SourcePeer, fault: PeerFault) {
        assert!(self.blamed.lock().insert(holder.name.parse().unwrap(), fault).is_none(), "once");
    }
}

impl Fixture {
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
        let front = TieredStore::new(all.clone(), ActionCache::open(&all).unwrap(), None);
        let served = services(front, Arc::new(AllowAll));
        let coordinator = Routes::new(served.cas).add_service(served.streams);
        Self { full: all, half, coordinator, _dir: dir, asker, small, large }
    }

    /// Runs one fetch. Returns its duration, the times of the requests to the coordinator, and the
    /// peers that were reported as faulty.
    async fn fetch(
        &self,
        seed: u64,
        behaviors: &[PeerBehavior],
        wanted: &[Digest],
    ) -> (Duration, Vec<Duration>, BTreeMap<usize, PeerFault>) {
        let holder = |(number, behavior): (usize, &PeerBehavior)| {
            let store = if *behavior == EvictedHalf { &self.half } else { &self.full };
            let (lender, behavior) = (PeerServer::new(store, [7; 32]), *behavior);
            let tasks = Mutex::new(tokio::task::JoinSet::new());
            let dial = move || {
                let ((near, to_asker), (to_holder, far)) = (duplex(1 << 20), duplex(1 << 20));
                tasks.lock().spawn(lender.clone().serve(Box::new(far), "a".to_owned()));
                tasks.lock().spawn(relay(behavior, to_asker, to_holder));
                async { Ok(near) }
            };
            let ticket = ticket(&[7; 32], Space::UNDIVIDED, "a", steading_base::now_ms());
            SourcePeer::new(number.to_string(), PeerClient::new(dial, ticket))
        };
        let holders = Mutex::new(behaviors.iter().enumerate().map(holder).collect());
        let (named, sent) = (
            Arc::new(FakePeers { holders, ..FakePeers::default() }),
            Arc::new(Mutex::new(Vec::new())),
        );
        let (routes, times, began) = (self.coordinator.clone(), Arc::clone(&sent), Instant::now());
        let coordinator = tower::service_fn(move |request| {
            times.lock().push(began.elapsed());
            futures_util::TryFutureExt::map_err(routes.clone().oneshot(request), |it| match it {})
        });
        let remote =
            RemoteBlobs::new(coordinator, String::new()).with_peers(Arc::clone(&named) as _);
        let store = self.asker.for_space(Space::from_number(seed + 1));
        let _pin = store.pin(Blake3, wanted);
        Box::pin(remote.fetch(&store, wanted, Some(self.small[0]))).await.unwrap();
        assert!(wanted.iter().all(|it| store.get(Blake3, it).unwrap().is_some()), "seed {seed}");
        (began.elapsed(), sent.lock().clone(), named.blamed.lock().clone())
    }
}

/// Relays traffic between a client and a peer, and applies `behavior` to the peer's responses.
async fn relay(
    behavior: PeerBehavior,
    asker: DuplexStream,
    holder: DuplexStream,
) -> std::io::Result<()> {
    let ((mut asked, mut to_asker), (mut answer, mut to_holder)) = (split(asker), split(holder));
    if behavior == Busy {
        loop {
            let mut request = vec![0; asked.read_u32().await? as usize];
            asked.read_exact(&mut request).await?;
            to_asker.write_all(b"B").await?;
        }
    }
    let down = async {
        // Number of bytes relayed correctly. An offset of 1,000 lies inside the first blob.
        let good = match behavior {
            IsGone | Hangs => 0,
            Lies | Drips | LosesPower | FallsSilent => 1_000,
            HasAll | EvictedHalf | Busy => u64::MAX,
        };
        copy(&mut (&mut answer).take(good), &mut to_asker).await?;
        match behavior {
            Hangs | FallsSilent => std::future::pending().await,
            Lies => {
                to_asker.write_u8(!answer.read_u8().await?).await?;
                copy(&mut answer, &mut to_asker).await.map(drop)
            }
            Drips => loop {
                tokio::time::sleep(Duration::from_millis(125)).await;
                copy(&mut (&mut answer).take(64 << 10), &mut to_asker).await?;
            },
            _ => Ok(()),
        }
    };
    tokio::select! {
        ended = down => ended,
        ended = copy(&mut asked, &mut to_holder) => ended.map(drop),
    }
}
