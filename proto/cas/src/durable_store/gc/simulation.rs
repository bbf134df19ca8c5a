//! A seeded simulation of the real garbage collector and object store code, over a fake bucket in
//! virtual time.
//!
//! Each simulated day runs one or two GC passes, which may stall for a day or be interrupted. At
//! the same time, clients check, upload and reference a small set of blobs.
//!
//! Select the seeds with `STEADING_SEEDS=2000` or `STEADING_SEEDS=17..18`.

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use steading_model::DigestFunction::Blake3;
use steading_proto::{reapi, reapi_digest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::action_entry::{ActionEntry, encode};
use crate::durable_store::tests::fake_bucket::{FakeBucket, NetworkFaults, SeededRng};
use crate::hash::digest_of;

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600 + 600);
const RESULTS_FOR: Duration = Duration::from_secs(2 * 24 * 3_600);

const DAYS: usize = 9;
const TREES: u64 = 6;

const CLIENT_FAULTS: NetworkFaults =
    NetworkFaults { ms: 300, fails: 150, stalls: 100, stall: Duration::from_secs(40) };
const COLLECTOR_FAULTS: NetworkFaults =
    NetworkFaults { ms: 100, fails: 1_500, stalls: 600, stall: Duration::from_secs(100) };
const OLD_LEADER_FAULTS: NetworkFaults =
    NetworkFaults { stalls: 60, stall: Duration::from_secs(50 * 3_600), ..COLLECTOR_FAULTS };

#[test]
fn reachable_blobs_survive_and_garbage_is_eventually_deleted() {
    let (seeds, mut all) = (SeededRng::seeds(150), Counts::default());
    for seed in seeds.clone() {
        let counts = simulate(seed, false).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        all = Counts {
            named: all.named + counts.named,
            deleted: all.deleted + counts.deleted,
            pardons: all.pardons + counts.pardons,
        };
    }
    println!("seeds {seeds:?}: {all:?}");
    let least = (seeds.end - seeds.start) / 10;
    assert!(all.named >= least && all.deleted >= least && all.pardons >= least, "{all:?}");
}

#[test]
fn simulation_detects_an_omitted_root() {
    let found = (0..50).find_map(|seed| Some((seed, simulate(seed, true).err()?)));
    let (seed, wrong) = found.expect("no seed found it");
    println!("seed {seed}: {wrong}");
    assert!(wrong.contains("is gone"), "{wrong}");
}

#[tokio::test(start_paused = true)]
async fn paused_push_keeps_its_blobs_or_finds_them_missing() {
    for (pause, passes, is_kept) in [(HOUR * 11, 2, true), (DAY, 2, true), (DAY, 3, false)] {
        let bucket = FakeBucket::new(0);
        let (origin, blobs) = (bucket.durable_store(NetworkFaults::default()), tree(0));
        origin.put(Blake3, blobs.clone()).await.unwrap();
        sleep(DAY).await;
        assert_eq!(collect(&origin).await.unreachable.blobs, blobs.len() as u64, "condemned");
        sleep(HOUR * 20).await;
        // An upload starts and finds that every blob already exists.
        assert_eq!(origin.missing(Blake3, &digests(0)).await.unwrap(), []);
        for _ in 0..passes {
            sleep(pause).await;
            collect(&origin).await;
        }
        sleep(HOUR).await;
        let missing = origin.missing(Blake3, &digests(0)).await.unwrap();
        assert_eq!(missing, if is_kept { Vec::new() } else { digests(0) }, "{pause:?}");
        assert_eq!(bucket.paths().await.len(), usize::from(is_kept));
    }
}

#[tokio::test(start_paused = true)]
async fn dry_run_predicts_collection_and_used_results_are_kept() {
    let bucket = FakeBucket::new(0);
    let origin = bucket.durable_store(NetworkFaults::default());
    for number in [0, 3] {
        origin.put(Blake3, tree(number)).await.unwrap();
        put_result(&origin, number).await.unwrap();
    }
    let mut told = Vec::new();
    for _ in 0..5 {
        sleep(DAY).await;
        assert!(origin.get_entry("s", Blake3, &root(0)).await.unwrap().is_some());
        let before = bucket.paths().await;
        let pass = origin.begin_gc_pass(GcMode::DryRun, RESULTS_FOR).await.unwrap();
        let would = pass.run(&BTreeMap::new()).await.unwrap().remove(&Space::UNDIVIDED).unwrap();
        assert_eq!(bucket.paths().await, before);
        assert_eq!(collect(&origin).await, would, "it does what it told");
        told.push((would.results_expired, would.unreachable.blobs, would.due.blobs));
    }
    assert_eq!(told, [(0, 0, 0), (1, 10, 0), (0, 0, 10), (0, 0, 0), (0, 0, 0)]);
    assert_eq!(check(&bucket, 0).await, Ok(()));
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    named: u64,
    deleted: u64,
    pardons: u64,
}

#[derive(Clone)]
struct World {
    bucket: FakeBucket,
    /// The numbers of the trees that are GC roots.
    roots: Arc<Mutex<BTreeSet<u64>>>,
    counts: Arc<Mutex<Counts>>,
    /// Deliberately omits tree 0 from the roots passed to the garbage collector.
    omits_root: bool,
}

fn simulate(seed: u64, omits_root: bool) -> Result<Counts, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
        let (roots, counts) = (Arc::default(), Arc::default());
        Box::pin(World { bucket: FakeBucket::new(seed), roots, counts, omits_root }.simulate())
            .await
    })
}

impl World {
    async fn simulate(self) -> Result<Counts, String> {
        let (bucket, dice) = (&self.bucket, &self.bucket.rng);
        let mut origins = [(); 3].map(|()| bucket.durable_store(CLIENT_FAULTS));
        let mut actors = JoinSet::new();
        for day in 0..DAYS {
            if dice.one_in(3) {
                origins[dice.below(3) as usize] = bucket.durable_store(CLIENT_FAULTS);
            }
            self.roots.lock().retain(|number| self.omits_root && *number == 0 || dice.one_in(3));
            actors.spawn(self.clone().collector(COLLECTOR_FAULTS));
            if dice.one_in(2) {
                actors.spawn(
                    self.clone()
                        .collector([COLLECTOR_FAULTS, OLD_LEADER_FAULTS][dice.below(2) as usize]),
                );
            }
            for _ in 0..if day == 0 { 6 } else { dice.below(4) } {
                actors.spawn(self.clone().client(origins.clone()));
            }
            sleep(HOUR).await;
            self.check().await?;
            let pardons = origins[0].list_objects(&[GC_DIR, RESCUES_DIR]).await.unwrap_or_default();
            self.counts.lock().pardons += pardons.len() as u64;
            sleep(DAY - HOUR).await;
            while let Some(ended) = actors.try_join_next() {
                ended.unwrap()?;
            }
        }
        actors.shutdown().await;
        self.check().await?;
        for _ in 0..6 {
            sleep(DAY).await;
            collect(&bucket.durable_store(NetworkFaults::default())).await;
        }
        match &bucket.paths().await[..] {
            [] => Ok(*self.counts.lock()),
            left => Err(format!("nothing is needed, and these stay: {left:?}")),
        }
    }

    async fn collector(self, weather: NetworkFaults) -> Result<(), String> {
        let (origin, dice) = (self.bucket.durable_store(weather), &self.bucket.rng);
        sleep(Duration::from_millis(dice.below(2_000))).await;
        let pass = async {
            let pass = origin.begin_gc_pass(GcMode::Collect, RESULTS_FOR).await?;
            let mut roots = self.roots.lock().clone();
            roots.retain(|number| !self.omits_root || *number != 0);
            let roots =
                roots.into_iter().map(|number| (Blake3, Root::Tree(root(number)))).collect();
            pass.run(&BTreeMap::from([(Space::UNDIVIDED, roots)])).await
        };
        let power_cut =
            if dice.one_in(6) { Duration::from_millis(dice.below(6_000)) } else { DAY * 9 };
        if let Ok(Ok(tallies)) = timeout(power_cut, Box::pin(pass)).await {
            self.counts.lock().deleted += tallies.values().map(|it| it.due.blobs).sum::<u64>();
        }
        Ok(())
    }

    /// Simulates a client that checks, uploads and references a tree, each through a random
    /// coordinator. The client gives up if a request fails.
    async fn client(self, origins: [DurableStore; 3]) -> Result<(), String> {
        let dice = &self.bucket.rng;
        let any = || &origins[dice.below(3) as usize];
        let number = dice.below(TREES);
        sleep(Duration::from_millis(dice.below(5_000))).await;
        if dice.one_in(4) {
            return any().get_entry("s", Blake3, &root(number)).await.map_or(Ok(()), |_| Ok(()));
        }
        let (began, all) = (Instant::now(), digests(number));
        let Ok(missing) = any().missing(Blake3, &all).await else { return Ok(()) };
        let mut blobs = tree(number);
        // Some clients upload blobs that already exist, and some upload one blob at a time.
        blobs.retain(|(digest, _)| missing.contains(digest) || dice.one_in(8));
        for some in blobs.chunks(if dice.one_in(2) { 1 } else { usize::MAX }) {
            let Ok(()) = any().put(Blake3, some.to_vec()).await else { return Ok(()) };
        }
        if dice.one_in(3) {
            sleep(HOUR * dice.below(23) as u32).await;
        }
        // An acknowledged blob is kept for a day, so a client may reference it without checking
        // again.
        if dice.one_in(2) && began.elapsed() < HOUR * 23 {
            match any().missing(Blake3, &all).await {
                Ok(lacked) if !lacked.is_empty() => {
                    return Err(format!("acknowledged, and is gone: {lacked:?}"));
                }
                Ok(_) | Err(_) => (),
            }
        }
        self.counts.lock().named += 1;
        match dice.one_in(3) {
            true => put_result(any(), number).await.unwrap_or(()),
            false => self.roots.lock().extend([number]),
        }
        Ok(())
    }

    async fn check(&self) -> Result<(), String> {
        let origin = self.bucket.durable_store(NetworkFaults::default());
        for number in 0..TREES {
            let result =
                origin.read_small(&origin.entry_path("s", Blake3, &root(number))).await.unwrap();
            if result.is_some() || self.roots.lock().contains(&number) {
                check(&self.bucket, number).await?;
            }
        }
        Ok(())
    }
}

async fn check(bucket: &FakeBucket, number: u64) -> Result<(), String> {
    let origin = bucket.durable_store(NetworkFaults::default());
    for (digest, bytes) in tree(number) {
        if origin.read_blob(Blake3, &digest).await.unwrap() != Some(bytes) {
            return Err(format!("{digest} of tree {number} is gone"));
        }
    }
    Ok(())
}

async fn collect(origin: &DurableStore) -> GcStats {
    let pass = origin.begin_gc_pass(GcMode::Collect, RESULTS_FOR).await.unwrap();
    Box::pin(pass.run(&BTreeMap::new()))
        .await
        .unwrap()
        .remove(&Space::UNDIVIDED)
        .unwrap_or_default()
}

async fn put_result(origin: &DurableStore, number: u64) -> Result<(), DurableStoreError> {
    let root_directory_digest = Some(reapi_digest(&root(number)));
    let output_directories =
        vec![reapi::OutputDirectory { root_directory_digest, ..<_>::default() }];
    let result = reapi::ActionResult { output_directories, ..<_>::default() };
    let entry = ActionEntry { result, ..ActionEntry::default() };
    let bytes = encode(&entry, (Space::UNDIVIDED, "s"), Blake3, &root(number));
    origin.put_entry("s", Blake3, &root(number), bytes.into()).await
}

/// Returns a tree's blobs: the root, one subdirectory, and that subdirectory's eight files. Five of
/// the files are shared with the next tree.
fn tree(number: u64) -> Vec<(Digest, Bytes)> {
    let blob = |bytes: Vec<u8>| (digest_of(Blake3, &bytes), Bytes::from(bytes));
    let files: Vec<_> =
        (3 * number..3 * number + 8).map(|it| blob(format!("{it:0200}").into())).collect();
    let node = |(it, _): &(Digest, Bytes)| reapi::FileNode {
        digest: Some(reapi_digest(it)),
        ..<_>::default()
    };
    let inner = blob(
        reapi::Directory { files: files.iter().map(node).collect(), ..<_>::default() }
            .encode_to_vec(),
    );
    let directories =
        vec![reapi::DirectoryNode { name: "a".into(), digest: Some(reapi_digest(&inner.0)) }];
    let root = blob(reapi::Directory { directories, ..<_>::default() }.encode_to_vec());
    [root, inner].into_iter().chain(files).collect()
}

fn digests(number: u64) -> Vec<Digest> {
    tree(number).into_iter().map(|(digest, _)| digest).collect()
}

fn root(number: u64) -> Digest {
    tree(number)[0].0
}
