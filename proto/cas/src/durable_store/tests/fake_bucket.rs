//! An in-memory bucket for tests in virtual time. It injects latency and failures, and counts
//! requests.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::durable_store::DurableStore;

/// A seeded random number generator (SplitMix64). Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct SeededRng(Arc<AtomicU64>);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(AtomicU64::new(seed.wrapping_mul(0xd134_2543_de82_ef95))))
    }

    pub(crate) fn below(&self, end: u64) -> u64 {
        let mut bits = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % end
    }

    /// Returns true with probability `1 / many`, and never if `many` is zero.
    pub(crate) fn one_in(&self, many: u64) -> bool {
        many > 0 && self.below(many) == 0
    }

    /// Returns the seeds selected by `STEADING_SEEDS` (such as `2000` or `17..18`), or `0..usual`
    /// by default.
    pub(crate) fn seeds(usual: u64) -> std::ops::Range<u64> {
        let Ok(said) = std::env::var("STEADING_SEEDS") else { return 0..usual };
        let (from, to) = said.split_once("..").unwrap_or(("0", &said));
        from.parse().unwrap()..to.parse().unwrap()
    }
}

/// The faults injected into each request and each response. Each takes up to `ms` milliseconds. One
/// in `fails` fails, and one in `stalls` stalls for up to `stall`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkFaults {
    pub(crate) ms: u64,
    pub(crate) fails: u64,
    pub(crate) stalls: u64,
    pub(crate) stall: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct FakeBucket {
    pub(crate) objects: Arc<InMemory>,
    pub(crate) rng: SeededRng,
    dates: Arc<Mutex<HashMap<Path, Instant>>>,
    began: Instant,
    requests: Arc<AtomicU64>,
    /// The current and the peak number of requests in transit.
    peak_concurrency: Arc<(AtomicU64, AtomicU64)>,
    faults: NetworkFaults,
}

impl FakeBucket {
    pub(crate) fn new(seed: u64) -> Self {
        let (objects, dates, requests) = (Arc::default(), Arc::default(), Arc::default());
        let (began, faults) = (Instant::now(), NetworkFaults::default());
        Self {
            objects,
            rng: SeededRng::new(seed),
            dates,
            began,
            requests,
            peak_concurrency: Arc::default(),
            faults,
        }
    }

    /// Returns an object store handle with empty caches, as a newly started coordinator has.
    pub(crate) fn durable_store(&self, faults: NetworkFaults) -> DurableStore {
        let origin = DurableStore::with_backend(Arc::new(Self { faults, ..self.clone() }), "farm");
        origin.begin_packing();
        origin
    }

    /// Returns and resets the request count.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.swap(0, Ordering::Relaxed)
    }

    /// Returns and resets the peak number of concurrent requests.
    pub(crate) fn peak_concurrency(&self) -> u64 {
        self.peak_concurrency.1.swap(0, Ordering::Relaxed)
    }

    /// Lists the paths of all loose blobs and packs.
    pub(crate) async fn paths(&self) -> Vec<Path> {
        let all: Vec<Path> =
            self.objects.list(None).map_ok(|it| it.location).try_collect().await.unwrap();
        let has_blobs =
            |it: &str| it.contains("/cas/") || it.contains("/packs/") && !it.contains("/news/");
        all.into_iter().filter(|path| has_blobs(path.as_ref())).collect()
    }

    async fn request<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let (now, most) = &*self.peak_concurrency;
        most.fetch_max(now.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        let arrived = self.travel().await;
        now.fetch_sub(1, Ordering::Relaxed);
        arrived?;
        let done = work.await;
        self.travel().await.and(done)
    }

    async fn travel(&self) -> Result<()> {
        let NetworkFaults { ms, fails, stalls, stall } = self.faults;
        let ms = if self.rng.one_in(stalls) { stall.as_millis() as u64 } else { ms };
        if ms > 0 {
            tokio::time::sleep(Duration::from_millis(self.rng.below(ms))).await;
        }
        match self.rng.one_in(fails) {
            true => Err(object_store::Error::Generic { store: "test", source: "lost".into() }),
            false => Ok(()),
        }
    }

    fn dated(&self, mut object: ObjectMeta) -> ObjectMeta {
        let written = self.dates.lock().get(&object.location).copied().unwrap_or(self.began);
        object.last_modified = (SystemTime::UNIX_EPOCH + (written - self.began)).into();
        object
    }
}

impl fmt::Display for FakeBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bucket")
    }
}

#[tonic::async_trait]
impl ObjectStore for FakeBucket {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.request(async {
            let put = self.objects.put_opts(path, bytes, how).await?;
            self.dates.lock().insert(path.clone(), Instant::now());
            Ok(put)
        })
        .await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        how: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.request(self.objects.put_multipart_opts(path, how)).await
    }

    async fn get_opts(&self, path: &Path, how: GetOptions) -> Result<GetResult> {
        self.request(async {
            let found = self.objects.get_opts(path, how).await?;
            Ok(GetResult { meta: self.dated(found.meta), ..found })
        })
        .await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let delete = move |path: Path| {
            let bucket = bucket.clone();
            async move { bucket.request(bucket.objects.delete(&path)).await.map(|()| path) }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, folder: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, folder) = (self.clone(), folder.cloned());
        let list = async move {
            let all = async {
                bucket
                    .objects
                    .list(folder.as_ref())
                    .map_ok(|it| bucket.dated(it))
                    .collect::<Vec<_>>()
                    .await
            };
            bucket.request(async { Ok(stream::iter(all.await)) }).await
        };
        stream::once(list).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, folder: Option<&Path>) -> Result<ListResult> {
        self.request(self.objects.list_with_delimiter(folder)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, how: CopyOptions) -> Result<()> {
        self.request(self.objects.copy_opts(from, to, how)).await
    }
}
