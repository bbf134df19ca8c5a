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
use crate::origin::tests::bucket::Dice;
use crate::peer::ask::PIECE_MAX;
use crate::peer::lend::Lender;
use crate::peer::ticket;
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
    /// The peer fails in the middle of its response. `LosesPower` resets the connection, and
    /// `FallsSilent` stops sending.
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
        assert!(took <= BEGIN_MAX * 4 + PIECE_MAX * 2 * stalls, "{story}");
        assert!(sent.is_empty() || !manners.contains(&HasAll), "{story}");
        for (number, fault) in blamed {
            let is_fair = match manners[number] {
                HasAll | EvictedHalf | Busy => false,
                Lies => true,
                Hangs | Drips | LosesPower | FallsSilent | IsGone => fault != Fault::WrongBytes,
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
    let (took, sent, blamed) = stage.fetch(9, &[Hangs], &stage.large).await;
    assert_eq!((took, sent.len(), blamed[&0]), (BEGIN_MAX, 2, Fault::Late));
    let (took, sent, blamed) = stage.fetch(10, &[FallsSilent], &stage.large).await;
    assert_eq!(blamed[&0], Fault::Late);
    assert_eq!((took, sent.len()), (PIECE_MAX, 2), "both large blobs were under way at once");
    let (took, sent, _) = stage.fetch(11, &[Drips], &stage.large).await;
    assert!(sent.len() == 2 && took > PIECE_MAX, "each piece was in time, and not all of them");
}

#[tokio::test(start_paused = true)]
async fn one_batch_finds_out_that_a_holder_is_silent_while_the_others_go_on() {
    let stage = Stage::new();
    let put = |number| stage.full.put(Blake3, &vec![number; BATCH_BYTES_MAX / 2]).unwrap();
    let batches = Vec::from_iter((0..12).map(put));
    let (_, sent, _) = stage.fetch(0, &[Hangs, Hangs], &batches).await;
    assert_eq!((sent.len(), &sent[..10]), (12, &[FIRST_WORD_MAX; 10][..]));
    let (_, sent, _) = stage.fetch(1, &[Hangs, HasAll], &batches).await;
    assert!(sent.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_election_is_waited_for_and_an_operator_only_by_who_insists() {
    let lasting =
        [Status::unavailable("it cannot write"), Status::resource_exhausted("it is full")];
    let [read_only, full] = lasting.map(|mut it| {
        it.metadata_mut().insert(crate::failure::OUT_OF_ORDER, 1.into());
        it
    });
    for (said, waits) in
        [(Status::unavailable("no leader"), true), (read_only, false), (full, false)]
    {
        let refuses = tower::service_fn(move |_| std::future::ready(Ok(said.clone().into_http())));
        let (remote, began) = (RemoteBlobs::new(refuses, String::new()).patient(), Instant::now());
        crate::Blobs::Remote(remote.clone()).put("a layer".into()).await.unwrap_err();
        assert_eq!(began.elapsed() > Duration::ZERO, waits);
        crate::Blobs::Remote(remote.insisting()).put("an artifact".into()).await.unwrap_err();
        assert!((60..80).contains(&began.elapsed().as_secs()));
    }
}

struct Stage {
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
struct Named {
    holders: Mutex<Vec<Holder>>,
    blamed: Mutex<BTreeMap<usize, Fault>>,
}

#[tonic::async_trait]
impl Peers for Named {
    async fn share(&self, _: Digest) -> Vec<Holder> {
        std::mem::take(&mut self.holders.lock())
    }

    async fn blame(&self, holder: &Holder, fault: Fault) {
        assert!(self.blamed.lock().insert(holder.name.parse().unwrap(), fault).is_none(), "once");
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
        let front = Front::new(all.clone(), ActionCache::open(&all).unwrap(), None);
        let served = services(front, Arc::new(Anybody));
        let coordinator = Routes::new(served.cas).add_service(served.streams);
        Self { full: all, half, coordinator, _dir: dir, asker, small, large }
    }

    /// Runs one fetch. Returns its duration, the times of the requests to the coordinator, and the
    /// peers that were reported as faulty.
    async fn fetch(
        &self,
        seed: u64,
        manners: &[Manner],
        wanted: &[Digest],
    ) -> (Duration, Vec<Duration>, BTreeMap<usize, Fault>) {
        let holder = |(number, manner): (usize, &Manner)| {
            let store = if *manner == EvictedHalf { &self.half } else { &self.full };
            let (lender, manner) = (Lender::new(store, [7; 32]), *manner);
            let tasks = Mutex::new(tokio::task::JoinSet::new());
            let dial = move || {
                let ((near, to_asker), (to_holder, far)) = (duplex(1 << 20), duplex(1 << 20));
                tasks.lock().spawn(lender.clone().serve(Box::new(far), "a".to_owned()));
                tasks.lock().spawn(relay(manner, to_asker, to_holder));
                async { Ok(near) }
            };
            let ticket = ticket(&[7; 32], Space::UNDIVIDED, "a", steading_base::now_ms());
            Holder::new(number.to_string(), Lines::new(dial, ticket))
        };
        let holders = Mutex::new(manners.iter().enumerate().map(holder).collect());
        let (named, sent) =
            (Arc::new(Named { holders, ..Named::default() }), Arc::new(Mutex::new(Vec::new())));
        let (routes, times, began) = (self.coordinator.clone(), Arc::clone(&sent), Instant::now());
        let coordinator = tower::service_fn(move |request| {
            times.lock().push(began.elapsed());
            futures_util::TryFutureExt::map_err(routes.clone().oneshot(request), |it| match it {})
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

/// Relays traffic between a client and a peer, and applies `behavior` to the peer's responses.
async fn relay(manner: Manner, asker: DuplexStream, holder: DuplexStream) -> std::io::Result<()> {
    let ((mut asked, mut to_asker), (mut answer, mut to_holder)) = (split(asker), split(holder));
    if manner == Busy {
        loop {
            let mut request = vec![0; asked.read_u32().await? as usize];
            asked.read_exact(&mut request).await?;
            to_asker.write_all(b"B").await?;
        }
    }
    let down = async {
        // Number of bytes relayed correctly. An offset of 1,000 lies inside the first blob.
        let good = match manner {
            IsGone | Hangs => 0,
            Lies | Drips | LosesPower | FallsSilent => 1_000,
            HasAll | EvictedHalf | Busy => u64::MAX,
        };
        copy(&mut (&mut answer).take(good), &mut to_asker).await?;
        match manner {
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
