//! Tests of the runtime API: block uploads, request deduplication, connection limits,
//! authentication and range requests.

use steading_cas::{Store, StoreOptions};
use steading_model::DigestFunction;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

use super::*;
use crate::cluster::Cluster;

fn store(dir: &tempfile::TempDir) -> Store {
    Store::open(&dir.path().join("cas"), StoreOptions { bytes_max: 1 << 20, durable: false })
        .unwrap()
}

#[tokio::test]
async fn blocks_are_assembled_in_block_list_order() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let upload = Arc::new(upload(&dir, &UploadQuota::default()));
    let (mut first, mut second) = (upload.begin(3).unwrap(), upload.begin(4).unwrap());
    upload.write(&mut second, b"and").unwrap();
    upload.write(&mut first, b"one").unwrap();
    upload.write(&mut second, b"!").unwrap();
    upload.write(&mut second, b"more than was said").unwrap_err();
    upload.end(&second, "b");
    let compose =
        |ids: &[&str]| upload.compose(&ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>());
    assert!(!compose(&["a", "b"]));
    upload.end(&first, "a");
    assert!(!compose(&["b", "a", "b"]), "5 MB could become 10 GB");
    assert_eq!(upload.size(), None);
    assert!(compose(&["b", "a"]));
    assert_eq!(upload.size(), Some(7));
    let joined = upload.write_to_store(&store).await.unwrap();
    let bytes = store.get(DigestFunction::Blake3, &joined).unwrap().unwrap();
    assert_eq!(&bytes[..], b"and!one");
}

#[test]
fn empty_blocks_count_against_the_quota_until_the_upload_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let room = UploadQuota::default();
    let (first, second) = (upload(&dir, &room), upload(&dir, &room));
    let blocks = std::iter::from_fn(|| first.begin(0).ok()).take(1_000_000).count();
    assert!((100_000..200_000).contains(&blocks), "{blocks}");
    second.begin(0).unwrap_err();
    drop(first);
    second.begin(0).unwrap();
}

fn upload(dir: &tempfile::TempDir, room: &UploadQuota) -> Upload {
    Upload::new(dir.path(), room.clone(), ("k".to_owned(), "v".to_owned())).unwrap()
}

#[tokio::test]
async fn abandoned_request_keeps_running_until_the_job_ends() {
    let dir = tempfile::tempdir().unwrap();
    let admission = registered_job(&dir).await;
    let (job, begun) = (Arc::clone(&admission.job), Arc::new(AtomicU64::new(0)));
    let ask = |until: oneshot::Receiver<()>| {
        let begun = Arc::clone(&begun);
        job.run_deduplicated("the same".to_owned(), async move {
            begun.fetch_add(1, Ordering::Relaxed);
            let _ = until.await;
            Err(ApiError::invalid("done"))
        })
    };
    let (end, until) = oneshot::channel();
    let mut first = Box::pin(ask(until));
    assert!(futures_util::poll!(&mut first).is_pending());
    drop(first);
    let mut second = Box::pin(ask(oneshot::channel().1));
    assert!(futures_util::poll!(&mut second).is_pending());
    end.send(()).unwrap();
    assert!(format!("{:?}", second.await).contains("done"));
    assert_eq!(begun.load(Ordering::Relaxed), 1);
    let (_never, until) = oneshot::channel();
    let mut third = Box::pin(ask(until));
    assert!(futures_util::poll!(&mut third).is_pending());
    drop(admission);
    assert!(format!("{:?}", third.await).contains("the job has finished"));
}

#[tokio::test]
async fn job_with_the_most_connections_loses_its_oldest() {
    let mut tasks = JoinSet::new();
    let mut open = Vec::new();
    let mut connect = |job: Option<&str>| {
        enforce_connection_limit(&mut open);
        let token = job.map_or_else(OnceLock::new, |job| blake3::hash(job.as_bytes()).into());
        let task = tasks.spawn(std::future::pending::<()>());
        open.push(Connection { task, token: Arc::new(token) });
        let of = |job: &str| {
            let token = blake3::hash(job.as_bytes());
            open.iter().filter(|connection| connection.token.get() == Some(&token)).count()
        };
        (open.len(), of("a"), of("b"))
    };
    for (job, times) in [(Some("a"), 8), (None, 600), (Some("b"), 600), (None, 600)] {
        for _ in 0..times {
            assert!(connect(job).0 <= CONNECTIONS_MAX);
        }
    }
    let (all, a, b) = connect(None);
    assert_eq!((all, a), (CONNECTIONS_MAX, 8));
    assert!((250..=253).contains(&b), "{b}");
}

#[test]
fn loopback_is_added_to_no_proxy() {
    for (env, want) in [
        (&[("A", "b")][..], &[("A", "b")][..]),
        (&[("https_proxy", "p")], &[("NO_PROXY", "127.0.0.1"), ("no_proxy", "127.0.0.1")]),
        (&[("NO_PROXY", "a,b")], &[("NO_PROXY", "a,b,127.0.0.1"), ("no_proxy", "a,b,127.0.0.1")]),
        (
            &[("NO_PROXY", "*"), ("no_proxy", "a")],
            &[("NO_PROXY", "*"), ("no_proxy", "a,127.0.0.1")],
        ),
    ] {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let mut env: Vec<_> = env.iter().map(owned).collect();
        bypass_proxies(&mut env);
        assert!(env.ends_with(&want.iter().map(owned).collect::<Vec<_>>()), "{env:?}");
    }
}

#[tokio::test]
async fn unknown_and_expired_tokens_get_a_json_401() {
    let dir = tempfile::tempdir().unwrap();
    let admission = registered_job(&dir).await;
    let (address, token, _results) =
        (admission.address, admission.token.clone(), admission.api.clone());
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: serde_json::Value = serde_json::from_slice(&claims).unwrap();
    assert_eq!(claims["scp"], "Actions.Results:7:0-0");
    assert!(claims["nbf"].as_u64() < claims["exp"].as_u64(), "{claims}");
    let ask = async |path: &str, token: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!("POST {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n");
        let request = format!("{head}authorization: Bearer {token}\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let unknown = ask("/twirp/x.Y/Z", &token).await;
    assert!(unknown.starts_with("HTTP/1.1 404") && unknown.contains("\"bad_route\""), "{unknown}");
    assert!(unknown.contains("x-ms-request-id: "), "{unknown}");
    for (path, token) in [("/twirp/x.Y/Z", "guessed"), ("/blobs/1?sig=guessed", &token[..])] {
        let answer = ask(path, token).await;
        assert!(answer.starts_with("HTTP/1.1 401") && answer.contains("{\"code\":"), "{answer}");
    }
    drop(admission);
    assert!(ask("/twirp/x.Y/Z", &token).await.starts_with("HTTP/1.1 401"));
}

#[tokio::test]
async fn requests_are_routed_by_method_and_credential() {
    let dir = tempfile::tempdir().unwrap();
    let access = registered_job(&dir).await;
    let (job, token) = (&access.job, access.token.as_str());
    let ask = async |line: &str, headers: &str, body: &str| {
        let mut stream = TcpStream::connect(access.address).await.unwrap();
        let head = format!("{line} HTTP/1.1\r\nhost: agent\r\nconnection: close\r\n{headers}");
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let number = job.register_upload(upload(&dir, &job.upload_quota));
    let put = ask(&format!("PUT /blobs/{number}?sig={}", job.secret), "", "content").await;
    assert!(put.starts_with("HTTP/1.1 201") && put.contains("x-ms-request-id: 0"), "{put}");

    let upload = http_helpers::open_upload(job, number).unwrap();
    let digest = upload.write_to_store(job.blobs.local().unwrap()).await.unwrap();
    let number = job.register_download(digest, job.blobs.ensure_local(&[digest]).await.unwrap());
    let url = format!("/blobs/{number}.zip?sig={}", job.secret);
    let head = ask(&format!("HEAD {url}"), "", "").await;
    assert!(head.contains("content-length: 7\r\n") && head.ends_with("\r\n\r\n"), "{head}");
    let part = ask(&format!("GET {url}"), "x-ms-range: bytes=1-2\r\n", "").await;
    assert!(part.starts_with("HTTP/1.1 206") && part.contains("bytes 1-2/7"), "{part}");
    assert!(part.ends_with("\r\n\r\non"), "{part}");

    let bearer = format!("authorization: Bearer {token}\r\n");
    for (line, headers, status) in [
        (format!("DELETE {url}"), "", 404),
        ("DELETE /_apis/artifactcache/caches".to_owned(), "", 401),
        ("DELETE /_apis/artifactcache/caches".to_owned(), bearer.as_str(), 400),
        ("PATCH /_apis/artifactcache/caches/x".to_owned(), bearer.as_str(), 400),
        // The runtime token does not grant OIDC tokens.
        ("GET /id-token".to_owned(), bearer.as_str(), 401),
    ] {
        let answer = ask(&line, headers, "").await;
        let is_json = answer.contains("{\"code\":");
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && is_json, "{line}: {answer}");
    }
}

#[test]
fn range_past_the_end_is_not_treated_as_the_whole_blob() {
    for (range, size, want) in [
        ("bytes=2-4", 10, Some((2, 5))),
        ("bytes=2-", 10, Some((2, 10))),
        ("bytes=2-99", 10, Some((2, 10))),
        ("bytes=10-", 10, Some((10, 10))),
        ("bytes=0-", 0, None),
        ("bytes=4-2", 10, None),
        ("lines=1-2", 10, None),
    ] {
        assert_eq!(blobs::range_of(range, size), want, "{range} of {size}");
    }
}

#[tokio::test]
async fn toolkit_cache_entries_are_separate_in_a_job_with_real_paths() {
    use axum::extract::FromRequestParts as _;

    let dir = tempfile::tempdir().unwrap();
    let access = registered_job(&dir).await;
    let version = async |client: &str| {
        let request = Request::builder()
            .header("authorization", format!("Bearer {}", access.token))
            .header("user-agent", client);
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let api = Arc::downgrade(&access.api.0);
        let caller = caller::Caller::from_request_parts(&mut parts, &api).await;
        caller.ok().unwrap().cache_version("v".to_owned())
    };
    let workspace = Workspace::create(dir.path().join("0"), None).unwrap();
    access.set_layout(&workspace.clone().with_mounts(true));
    assert_eq!(version("@actions/cache-6.3.0").await, "v");
    access.set_layout(&workspace);
    assert_ne!(version("@actions/cache-6.3.0").await, "v");
    assert_ne!(version("actions/cache").await, "v");
    assert_eq!(version("").await, "v");
}

/// Registers a job with a server whose coordinator is unreachable.
async fn registered_job(dir: &tempfile::TempDir) -> RuntimeApiAccess {
    let nobody = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
    let agents = CoordinatorClient::new(Cluster::single(nobody));
    let results = RuntimeApi::new(agents, dir.path().to_owned());
    let github = |name: &str| (name == "run_id").then(|| "7".to_owned());
    results
        .register_job(v1::Lease::default(), Blobs::Local(store(dir)), CacheMode::Write, github)
        .await
        .unwrap()
}
