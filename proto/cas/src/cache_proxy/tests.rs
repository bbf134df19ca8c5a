//! Tests the cache proxy's protocols, tokens, upload limit and statistics against an in-process
//! farm.

use bazel_remote_apis::build::bazel::remote::asset::v1 as asset;
use bazel_remote_apis::google::protobuf::Timestamp;
use parking_lot::Mutex;
use steading_model::DigestFunction::Sha256;
use steading_proto::reapi::action_cache_client::ActionCacheClient;
use steading_proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use steading_proto::{reapi, reapi_digest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Code;
use tonic::transport::Channel;

use super::*;
use crate::server::tests::AllowAll;
use crate::{RemoteBlobs, Store, StoreOptions};

const TOKEN: &str = "open-sesame";
const BEARER: &str = "authorization: Bearer open-sesame\r\n";

#[tokio::test]
async fn entries_are_shared_between_proxies_but_not_between_tools() {
    let farm = Farm::new();
    let (one, other) = (farm.start_proxy(u64::MAX).await, farm.start_proxy(u64::MAX).await);
    let large = "large".repeat(1 << 20);
    for (path, body) in [
        ("/ccache/ab/cdef", "an object"),
        ("/sccache/a/b/c/abc", &large),
        ("/gradle/abcdef", ""),
        ("/v8/artifacts/abcdef?slug=steading", "an archive"),
        ("/v1/cache/123", "another"),
    ] {
        assert_eq!(one.send("GET", path, BEARER, "").await.0, 404, "{path}");
        let headers = format!("{BEARER}x-artifact-tag: signed\r\n");
        assert_eq!(one.send("PUT", path, &headers, body).await.0, 200, "{path}");
        assert!(one.send("GET", path, BEARER, "").await.2 == body, "{path}");
        one.proxy.drained().await;
        // Gradle uses basic authentication.
        let basic = "authorization: Basic YW55Om9wZW4tc2VzYW1l\r\n";
        let (status, head, found) = other.send("GET", path, basic, "").await;
        assert!(
            status == 200 && found == body && head.contains("x-artifact-tag: signed"),
            "{path}"
        );
        assert_eq!(other.send("HEAD", path, BEARER, "").await.0, 200);
    }
    assert_eq!(other.send("GET", "/gradle/123", BEARER, "").await.0, 404);
    for (method, path, headers, want) in [
        ("GET", "/v1/cache/123", "", 401),
        ("PUT", "/v1/cache/123", "authorization: Bearer open\r\n", 401),
        ("GET", "/v8/artifacts/status", BEARER, 200),
        ("POST", "/v8/artifacts/events", BEARER, 200),
        ("PROPFIND", "/sccache/a/", BEARER, 207),
        ("MKCOL", "/sccache/a/", BEARER, 201),
        ("GET", "/", BEARER, 404),
        ("OPTIONS", "/v8/artifacts/abcdef", BEARER, 200),
        ("PUT", "/gradle/part", &format!("{BEARER}content-range: bytes 0-2/9\r\n"), 400),
    ] {
        assert_eq!(other.send(method, path, headers, "").await.0, want, "{method} {path}");
    }
    let fared = one.proxy.stats().unwrap().borrow().clone();
    assert_eq!(fared, ProxyStats { hits: 5, misses: 5, stored: 5, lost: 0, last_error: None });
}

#[tokio::test]
async fn partial_uploads_and_writes_to_read_only_proxy_are_discarded() {
    let farm = Farm::new();
    let (writes, reads) = (farm.start_proxy(u64::MAX).await, farm.start_proxy(0).await);
    let mut stream = TcpStream::connect(writes.address).await.unwrap();
    let half =
        format!("PUT /gradle/a HTTP/1.1\r\nhost: a\r\n{BEARER}content-length: 8\r\n\r\nhalf");
    stream.write_all(half.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let _ = stream.read_to_end(&mut Vec::new()).await;
    assert_eq!(reads.send("PUT", "/gradle/a", BEARER, "whole").await.0, 200);
    for opened in [&reads, &writes] {
        opened.proxy.drained().await;
        assert_eq!(opened.send("GET", "/gradle/a", BEARER, "").await.0, 404);
    }
}

#[tokio::test]
async fn farm_rejection_causes_only_misses_and_is_reported() {
    let farm = Farm::new();
    let opened = farm.start_proxy(u64::MAX).await;
    *farm.refusal.lock() = Some(Status::permission_denied("may only read"));
    assert_eq!(opened.send("GET", "/v1/cache/1", BEARER, "").await.0, 404);
    assert_eq!(opened.send("PUT", "/v1/cache/1", BEARER, "built").await.0, 200);
    opened.proxy.drained().await;
    let ProxyStats { stored: kept, lost, last_error: trouble, .. } =
        opened.proxy.stats().unwrap().borrow().clone();
    assert!((kept, lost) == (0, 1) && trouble.is_some_and(|it| it.contains("may only read")));
}

#[tokio::test]
async fn recent_hit_is_served_locally_until_overwritten() {
    let farm = Farm::new();
    let opened = farm.start_proxy(u64::MAX).await;
    for body in ["old", "new"] {
        *farm.refusal.lock() = None;
        opened.send("PUT", "/gradle/a", BEARER, body).await;
        opened.proxy.drained().await;
        assert_eq!(opened.send("GET", "/gradle/a", BEARER, "").await.2, body);
        *farm.refusal.lock() = Some(Status::permission_denied("not now"));
        assert_eq!(opened.send("GET", "/gradle/a", BEARER, "").await.2, body);
    }
}

#[tokio::test]
async fn corrupt_local_copy_is_fetched_again() {
    let farm = Farm::new();
    let opened = farm.start_proxy(u64::MAX).await;
    opened.send("PUT", "/gradle/a", BEARER, "built").await;
    opened.proxy.drained().await;
    let hex = crate::hash::digest_of(steading_model::DigestFunction::Blake3, b"built").hash_hex();
    let file =
        opened.proxy.tiered.store().dir().join(format!("blobs/blake3/{}/{hex}-5", &hex[..2]));
    for rotten in ["bUilt", "bu"] {
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, rotten).unwrap();
        assert_eq!(opened.send("GET", "/gradle/a", BEARER, "").await.2, "built");
    }
}

#[tokio::test]
async fn corrupt_local_copy_is_refetched_on_first_reapi_read() {
    let farm = Farm::new();
    let (opened, channel) = farm.start_proxy(u64::MAX).await.grpc().await;
    let blobs = Blobs::Remote(RemoteBlobs::new(channel, TOKEN.into()));
    // These sizes cover both batched and streamed reads.
    for size in [100, 5 << 20] {
        let digest = blobs.put(vec![1; size].into()).await.unwrap();
        opened.proxy.drained().await;
        let hex = digest.hash_hex();
        let file = opened
            .proxy
            .tiered
            .store()
            .dir()
            .join(format!("blobs/blake3/{}/{hex}-{size}", &hex[..2]));
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, vec![2; size]).unwrap();
        assert!(blobs.get(&digest).await.unwrap().is_some_and(|it| it == vec![1; size]), "{size}");
    }
}

#[tokio::test]
async fn statistics_match_the_responses_that_the_tool_received() {
    let farm = Farm::new();
    let (one, other) = (farm.start_proxy(u64::MAX).await, farm.start_proxy(u64::MAX).await);
    for key in ["/gradle/a", "/gradle/b"] {
        one.send("PUT", key, BEARER, key).await;
    }
    one.proxy.drained().await;
    for (method, key) in [("HEAD", "/gradle/a"), ("GET", "/gradle/a"), ("HEAD", "/gradle/b")] {
        assert_eq!(other.send(method, key, BEARER, "").await.0, 200);
    }
    // Delete every store, including the directories that new blobs would be written to.
    std::fs::remove_dir_all(farm.dir.path()).unwrap();
    for (method, want) in [("GET", 404), ("HEAD", 404), ("PUT", 200)] {
        assert_eq!(other.send(method, "/gradle/b", BEARER, "").await.0, want, "{method}");
    }
    let ProxyStats { hits, misses, stored: kept, lost, .. } =
        *other.proxy.stats().unwrap().borrow();
    assert_eq!((hits, misses, kept, lost), (1, 2, 0, 1));
}

#[tokio::test]
async fn running_proxy_accepts_token_from_a_later_login() {
    let farm = Farm::new();
    let (opened, later) = (farm.start_proxy(u64::MAX).await, "authorization: Bearer later\r\n");
    assert_eq!(opened.send("GET", "/gradle/a", later, "").await.0, 401);
    std::fs::write(farm.dir.path().join("tokens"), "later\n").unwrap();
    assert_eq!(opened.send("GET", "/gradle/a", later, "").await.0, 404);
}

#[tokio::test]
async fn proxy_enforces_its_upload_limit() {
    let farm = Farm::new();
    let opened = farm.start_proxy(2_000).await;
    for key in ["/gradle/a", "/gradle/b", "/gradle/c"] {
        assert_eq!(opened.send("PUT", key, BEARER, &key.repeat(50)).await.0, 200);
    }
    opened.proxy.drained().await;
    let ProxyStats { stored: kept, lost, last_error: trouble, .. } =
        opened.proxy.stats().unwrap().borrow().clone();
    assert_eq!(
        (kept, lost, trouble.unwrap().as_str()),
        (2, 1, "the job exceeded its cache upload limit")
    );

    let opened = farm.start_proxy(2_000).await;
    assert_eq!(opened.send("PUT", "/gradle/d", BEARER, &"d".repeat(3_000)).await.0, 200);
    opened.proxy.drained().await;
    let ProxyStats { lost, last_error: trouble, .. } =
        opened.proxy.stats().unwrap().borrow().clone();
    assert_eq!((lost, trouble.unwrap().as_str()), (1, "the job exceeded its cache upload limit"));
}

#[tokio::test]
async fn repeated_blob_counts_once_against_the_upload_limit() {
    let farm = Farm::new();
    let (opened, body) = (farm.start_proxy(22_000).await, "a".repeat(10_000));
    for key in ["/gradle/a", "/gradle/b", "/gradle/c"] {
        opened.send("PUT", key, BEARER, &body).await;
        opened.proxy.drained().await;
    }
    opened.send("PUT", "/gradle/other", BEARER, &"b".repeat(500)).await;
    opened.proxy.drained().await;
    let ProxyStats { stored: kept, lost, .. } = opened.proxy.stats().unwrap().borrow().clone();
    assert_eq!((kept, lost), (4, 0));
}

#[tokio::test]
async fn failed_download_is_an_error_rather_than_a_missing_blob() {
    let farm = Farm::new();
    let (one, other) = (farm.start_proxy(u64::MAX).await, farm.start_proxy(0).await);
    one.send("PUT", "/gradle/a", BEARER, "built").await;
    one.proxy.drained().await;
    let function = steading_model::DigestFunction::Blake3;
    let blob = [crate::hash::digest_of(function, b"built")];
    *farm.refusal.lock() = Some(Status::permission_denied("not now"));
    assert!(other.proxy.tiered.fetch(function, &blob).await.is_err());
    *farm.refusal.lock() = None;
    other.proxy.tiered.fetch(function, &blob).await.unwrap();
    assert_eq!(other.proxy.tiered.store().missing(function, &blob), []);
}

#[tokio::test]
async fn reapi_results_and_assets_are_shared_between_proxies() {
    let farm = Farm::new();
    let (one, other) = (
        farm.start_proxy(u64::MAX).await.grpc().await,
        farm.start_proxy(u64::MAX).await.grpc().await,
    );
    let (data, instance_name) = (b"built".to_vec(), TOKEN.to_owned());
    let digest = Some(reapi_digest(&crate::hash::digest_of(Sha256, &data)));
    let requests = vec![reapi::batch_update_blobs_request::Request {
        digest: digest.clone(),
        data,
        compressor: 0,
    }];
    let put = reapi::BatchUpdateBlobsRequest {
        instance_name: instance_name.clone(),
        requests,
        ..<_>::default()
    };
    let mut cas = ContentAddressableStorageClient::new(one.1.clone());
    let stranger = reapi::BatchUpdateBlobsRequest { instance_name: "open".into(), ..put.clone() };
    assert_eq!(cas.batch_update_blobs(stranger).await.unwrap_err().code(), Code::Unauthenticated);
    cas.batch_update_blobs(put).await.unwrap();
    let update = reapi::UpdateActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: digest.clone(),
        action_result: Some(reapi::ActionResult {
            stdout_digest: digest.clone(),
            ..<_>::default()
        }),
        ..<_>::default()
    };
    ActionCacheClient::new(one.1.clone()).update_action_result(update).await.unwrap();
    let mut pushes = asset::push_client::PushClient::new(one.1.clone());
    let probe = asset::PushBlobRequest { instance_name: instance_name.clone(), ..<_>::default() };
    assert_eq!(pushes.push_blob(probe.clone()).await.unwrap_err().code(), Code::InvalidArgument);
    for (uris, expire_at) in
        [(["strong", "weak"], None), (["old", "older"], Some(Timestamp::default()))]
    {
        let (uris, blob_digest) = (uris.map(str::to_owned).into(), digest.clone());
        pushes
            .push_blob(asset::PushBlobRequest { uris, blob_digest, expire_at, ..probe.clone() })
            .await
            .unwrap();
    }
    one.0.proxy.drained().await;

    let get = reapi::GetActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: digest.clone(),
        inline_stdout: true,
        ..<_>::default()
    };
    let found = ActionCacheClient::new(other.1.clone()).get_action_result(get).await.unwrap();
    assert_eq!(found.into_inner().stdout_raw, b"built");
    for (uris, want) in [(["none", "weak"], "weak"), (["old", "none"], "")] {
        let (uris, instance_name) = (uris.map(str::to_owned).into(), instance_name.clone());
        let fetch = asset::FetchBlobRequest { instance_name, uris, ..<_>::default() };
        let found = asset::fetch_client::FetchClient::new(other.1.clone()).fetch_blob(fetch).await;
        let found = found.unwrap().into_inner();
        assert_eq!(
            (found.uri.as_str(), found.blob_digest),
            (want, digest.clone().filter(|_| !want.is_empty()))
        );
    }
}

#[tokio::test]
async fn connection_limit_closes_idle_connection_before_active_download() {
    let (farm, large) = (Farm::new(), "x".repeat(30 << 20));
    let door = farm.start_proxy(u64::MAX).await;
    door.send("PUT", "/gradle/abc", BEARER, &large).await;
    let mut download = TcpStream::connect(door.address).await.unwrap();
    let request =
        format!("GET /gradle/abc HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{BEARER}\r\n");
    download.write_all(request.as_bytes()).await.unwrap();
    download.read_u8().await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..=CONNECTIONS_MAX {
        idle.push(TcpStream::connect(door.address).await.unwrap());
    }
    idle[0].read_u8().await.unwrap_err();
    assert!(download.read_to_end(&mut Vec::new()).await.unwrap() > large.len());
}

struct Farm {
    dir: tempfile::TempDir,
    routes: Routes,
    refusal: Arc<Mutex<Option<Status>>>,
}

struct RunningProxy {
    proxy: CacheProxy,
    address: std::net::SocketAddr,
    _serving: JoinSet<Infallible>,
}

impl Farm {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store_in(&dir);
        let all = services(
            TieredStore::new(store.clone(), ActionCache::open(&store).unwrap(), None),
            Arc::new(AllowAll),
        );
        let routes = Routes::new(all.cas).add_service(all.streams).add_service(all.actions);
        Self { dir, routes, refusal: Arc::default() }
    }

    async fn start_proxy(&self, writes: u64) -> RunningProxy {
        let (routes, refusal) = (self.routes.clone(), Arc::clone(&self.refusal));
        let way = tower::service_fn(move |request: Request<Body>| {
            let (routes, refusal) = (routes.clone(), refusal.lock().clone());
            async move {
                let Ok(answer) = match refusal {
                    Some(refusal) => Ok(refusal.into_http()),
                    None => routes.oneshot(request).await,
                };
                Ok::<_, tonic::transport::Error>(answer)
            }
        });
        let blobs = Blobs::Tiered {
            local: store_in(&self.dir),
            remote: RemoteBlobs::new(way.clone(), "web".into()),
        };
        let opening = ProxyOptions {
            tokens: vec![TOKEN.into()],
            tokens_file: Some(self.dir.path().join("tokens")),
            scope: "web/own".into(),
            reads: true,
            writes,
            pauses: Weak::new(),
        };
        let door = CacheProxy::new(&blobs, &Actions::remote(way), opening).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, mut serving) = (listener.local_addr().unwrap(), JoinSet::new());
        serving.spawn(door.clone().serve(listener));
        RunningProxy { proxy: door, address, _serving: serving }
    }
}

fn store_in(dir: &tempfile::TempDir) -> Store {
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    Store::open(&dir.path().join(steading_base::uuid()), options).unwrap()
}

impl RunningProxy {
    /// Sends an HTTP request and returns the response's status, headers and body.
    async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> (u16, String, String) {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{headers}content-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), head.to_owned(), body.to_owned())
    }

    async fn grpc(self) -> (Self, Channel) {
        let channel =
            Channel::from_shared(format!("http://{}", self.address)).unwrap().connect().await;
        (self, channel.unwrap())
    }
}
