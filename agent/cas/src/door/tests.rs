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
use crate::server::tests::Anybody;
use crate::{RemoteBlobs, Store, StoreOptions};

const TOKEN: &str = "open-sesame";
const BEARER: &str = "authorization: Bearer open-sesame\r\n";

#[tokio::test]
async fn what_a_tool_put_at_one_door_it_finds_at_another_and_no_other_tool_does() {
    let farm = Farm::new();
    let (one, other) = (farm.door(u64::MAX).await, farm.door(u64::MAX).await);
    let large = "large".repeat(1 << 20);
    for (path, body) in [
        ("/ccache/ab/cdef", "an object"),
        ("/sccache/a/b/c/abc", &large),
        ("/gradle/abcdef", ""),
        ("/v8/artifacts/abcdef?slug=steading", "an archive"),
        ("/v1/cache/123", "another"),
    ] {
        assert_eq!(one.ask("GET", path, BEARER, "").await.0, 404, "{path}");
        let headers = format!("{BEARER}x-artifact-tag: signed\r\n");
        assert_eq!(one.ask("PUT", path, &headers, body).await.0, 200, "{path}");
        assert!(one.ask("GET", path, BEARER, "").await.2 == body, "{path}");
        one.door.drained().await;
        // Gradle uses basic authentication.
        let basic = "authorization: Basic YW55Om9wZW4tc2VzYW1l\r\n";
        let (status, head, found) = other.ask("GET", path, basic, "").await;
        assert!(
            status == 200 && found == body && head.contains("x-artifact-tag: signed"),
            "{path}"
        );
        assert_eq!(other.ask("HEAD", path, BEARER, "").await.0, 200);
    }
    assert_eq!(other.ask("GET", "/gradle/123", BEARER, "").await.0, 404);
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
        assert_eq!(other.ask(method, path, headers, "").await.0, want, "{method} {path}");
    }
    let fared = one.door.fared().unwrap().borrow().clone();
    assert_eq!(fared, Fared { hits: 5, misses: 5, kept: 5, lost: 0, trouble: None });
}

#[tokio::test]
async fn half_an_archive_is_never_kept_nor_anything_behind_a_door_that_only_reads() {
    let farm = Farm::new();
    let (writes, reads) = (farm.door(u64::MAX).await, farm.door(0).await);
    let mut stream = TcpStream::connect(writes.address).await.unwrap();
    let half =
        format!("PUT /gradle/a HTTP/1.1\r\nhost: a\r\n{BEARER}content-length: 8\r\n\r\nhalf");
    stream.write_all(half.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let _ = stream.read_to_end(&mut Vec::new()).await;
    assert_eq!(reads.ask("PUT", "/gradle/a", BEARER, "whole").await.0, 200);
    for opened in [&reads, &writes] {
        opened.door.drained().await;
        assert_eq!(opened.ask("GET", "/gradle/a", BEARER, "").await.0, 404);
    }
}

#[tokio::test]
async fn a_farm_that_refuses_costs_hits_and_nothing_else_and_that_is_told() {
    let farm = Farm::new();
    let opened = farm.door(u64::MAX).await;
    *farm.refusal.lock() = Some(Status::permission_denied("may only read"));
    assert_eq!(opened.ask("GET", "/v1/cache/1", BEARER, "").await.0, 404);
    assert_eq!(opened.ask("PUT", "/v1/cache/1", BEARER, "built").await.0, 200);
    opened.door.drained().await;
    let Fared { kept, lost, trouble, .. } = opened.door.fared().unwrap().borrow().clone();
    assert!((kept, lost) == (0, 1) && trouble.is_some_and(|it| it.contains("may only read")));
}

#[tokio::test]
async fn a_hit_of_a_moment_ago_does_not_ask_the_farm_again_and_hides_nothing_newer() {
    let farm = Farm::new();
    let opened = farm.door(u64::MAX).await;
    for body in ["old", "new"] {
        *farm.refusal.lock() = None;
        opened.ask("PUT", "/gradle/a", BEARER, body).await;
        opened.door.drained().await;
        assert_eq!(opened.ask("GET", "/gradle/a", BEARER, "").await.2, body);
        *farm.refusal.lock() = Some(Status::permission_denied("not now"));
        assert_eq!(opened.ask("GET", "/gradle/a", BEARER, "").await.2, body);
    }
}

#[tokio::test]
async fn a_copy_that_has_rotted_is_fetched_anew() {
    let farm = Farm::new();
    let opened = farm.door(u64::MAX).await;
    opened.ask("PUT", "/gradle/a", BEARER, "built").await;
    opened.door.drained().await;
    let hex = crate::hash::digest_of(steading_model::DigestFunction::Blake3, b"built").hash_hex();
    let file = opened.door.front.store().dir().join(format!("blobs/blake3/{}/{hex}-5", &hex[..2]));
    for rotten in ["bUilt", "bu"] {
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, rotten).unwrap();
        assert_eq!(opened.ask("GET", "/gradle/a", BEARER, "").await.2, "built");
    }
}

#[tokio::test]
async fn a_damaged_copy_is_fetched_anew_for_the_first_who_reads_it_by_its_digest() {
    let farm = Farm::new();
    let (opened, channel) = farm.door(u64::MAX).await.grpc().await;
    let blobs = Blobs::Remote(RemoteBlobs::new(channel, TOKEN.into()));
    // These sizes cover both batched and streamed reads.
    for size in [100, 5 << 20] {
        let digest = blobs.put(vec![1; size].into()).await.unwrap();
        opened.door.drained().await;
        let hex = digest.hash_hex();
        let file = opened
            .door
            .front
            .store()
            .dir()
            .join(format!("blobs/blake3/{}/{hex}-{size}", &hex[..2]));
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, vec![2; size]).unwrap();
        assert!(blobs.get(&digest).await.unwrap().is_some_and(|it| it == vec![1; size]), "{size}");
    }
}

#[tokio::test]
async fn what_a_door_counts_is_what_the_tool_got() {
    let farm = Farm::new();
    let (one, other) = (farm.door(u64::MAX).await, farm.door(u64::MAX).await);
    for key in ["/gradle/a", "/gradle/b"] {
        one.ask("PUT", key, BEARER, key).await;
    }
    one.door.drained().await;
    for (method, key) in [("HEAD", "/gradle/a"), ("GET", "/gradle/a"), ("HEAD", "/gradle/b")] {
        assert_eq!(other.ask(method, key, BEARER, "").await.0, 200);
    }
    // Delete every store, including the directories that new blobs would be written to.
    std::fs::remove_dir_all(farm.dir.path()).unwrap();
    for (method, want) in [("GET", 404), ("HEAD", 404), ("PUT", 200)] {
        assert_eq!(other.ask(method, "/gradle/b", BEARER, "").await.0, want, "{method}");
    }
    let Fared { hits, misses, kept, lost, .. } = *other.door.fared().unwrap().borrow();
    assert_eq!((hits, misses, kept, lost), (1, 2, 0, 1));
}

#[tokio::test]
async fn the_token_of_a_later_login_opens_a_door_that_runs() {
    let farm = Farm::new();
    let (opened, later) = (farm.door(u64::MAX).await, "authorization: Bearer later\r\n");
    assert_eq!(opened.ask("GET", "/gradle/a", later, "").await.0, 401);
    std::fs::write(farm.dir.path().join("tokens"), "later\n").unwrap();
    assert_eq!(opened.ask("GET", "/gradle/a", later, "").await.0, 404);
}

#[tokio::test]
async fn a_door_sends_no_more_than_it_may() {
    let farm = Farm::new();
    let opened = farm.door(2_000).await;
    for key in ["/gradle/a", "/gradle/b", "/gradle/c"] {
        assert_eq!(opened.ask("PUT", key, BEARER, &key.repeat(50)).await.0, 200);
    }
    opened.door.drained().await;
    let Fared { kept, lost, trouble, .. } = opened.door.fared().unwrap().borrow().clone();
    assert_eq!(
        (kept, lost, trouble.unwrap().as_str()),
        (2, 1, "the job exceeded its cache upload limit")
    );

    let opened = farm.door(2_000).await;
    assert_eq!(opened.ask("PUT", "/gradle/d", BEARER, &"d".repeat(3_000)).await.0, 200);
    opened.door.drained().await;
    let Fared { lost, trouble, .. } = opened.door.fared().unwrap().borrow().clone();
    assert_eq!((lost, trouble.unwrap().as_str()), (1, "the job exceeded its cache upload limit"));
}

#[tokio::test]
async fn a_blob_counts_once_however_often_a_tool_speaks_of_it() {
    let farm = Farm::new();
    let (opened, body) = (farm.door(22_000).await, "a".repeat(10_000));
    for key in ["/gradle/a", "/gradle/b", "/gradle/c"] {
        opened.ask("PUT", key, BEARER, &body).await;
        opened.door.drained().await;
    }
    opened.ask("PUT", "/gradle/other", BEARER, &"b".repeat(500)).await;
    opened.door.drained().await;
    let Fared { kept, lost, .. } = opened.door.fared().unwrap().borrow().clone();
    assert_eq!((kept, lost), (4, 0));
}

#[tokio::test]
async fn a_blob_that_the_farm_fails_to_send_is_not_said_to_be_gone() {
    let farm = Farm::new();
    let (one, other) = (farm.door(u64::MAX).await, farm.door(0).await);
    one.ask("PUT", "/gradle/a", BEARER, "built").await;
    one.door.drained().await;
    let function = steading_model::DigestFunction::Blake3;
    let blob = [crate::hash::digest_of(function, b"built")];
    *farm.refusal.lock() = Some(Status::permission_denied("not now"));
    assert!(other.door.front.bring(function, &blob).await.is_err());
    *farm.refusal.lock() = None;
    other.door.front.bring(function, &blob).await.unwrap();
    assert_eq!(other.door.front.store().missing(function, &blob), []);
}

#[tokio::test]
async fn results_and_assets_go_from_door_to_door_by_the_token_alone() {
    let farm = Farm::new();
    let (one, other) =
        (farm.door(u64::MAX).await.grpc().await, farm.door(u64::MAX).await.grpc().await);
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
    one.0.door.drained().await;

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
async fn where_connections_are_too_many_an_idle_one_goes_and_no_download() {
    let (farm, large) = (Farm::new(), "x".repeat(30 << 20));
    let door = farm.door(u64::MAX).await;
    door.ask("PUT", "/gradle/abc", BEARER, &large).await;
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

struct Opened {
    door: Door,
    address: std::net::SocketAddr,
    _serving: JoinSet<Infallible>,
}

impl Farm {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = store_in(&dir);
        let all = services(
            Front::new(store.clone(), ActionCache::open(&store).unwrap(), None),
            Arc::new(Anybody),
        );
        let routes = Routes::new(all.cas).add_service(all.streams).add_service(all.actions);
        Self { dir, routes, refusal: Arc::default() }
    }

    async fn door(&self, writes: u64) -> Opened {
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
        let opening = Opening {
            tokens: vec![TOKEN.into()],
            tokens_in: Some(self.dir.path().join("tokens")),
            scope: "web/own".into(),
            reads: true,
            writes,
            pauses: Weak::new(),
        };
        let door = Door::new(&blobs, &Actions::remote(way), opening).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, mut serving) = (listener.local_addr().unwrap(), JoinSet::new());
        serving.spawn(door.clone().serve(listener));
        Opened { door, address, _serving: serving }
    }
}

fn store_in(dir: &tempfile::TempDir) -> Store {
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    Store::open(&dir.path().join(steading_base::uuid()), options).unwrap()
}

impl Opened {
    /// Sends an HTTP request and returns the response's status, headers and body.
    async fn ask(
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
