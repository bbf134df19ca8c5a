//! Tests the peer client and server over an in-memory connection, in virtual time. The tests of
//! `RemoteBlobs::fetch` cover misbehaving peers.

use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::{fs, io};

use parking_lot::Mutex;
use steading_model::DigestFunction::{Blake3, Sha256};
use steading_model::Space;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::server::{
    CONNECTIONS_MAX, CONNECTIONS_PER_AGENT_MAX, PeerServer, READS_MAX, REQUEST_BYTES_MAX,
    SEND_TIMEOUT,
};
use super::*;
use crate::hash::digest_of;
use crate::{Store, StoreOptions};

const PIECE: usize = PIECE_BYTES as usize;

#[tokio::test(start_paused = true)]
async fn blobs_of_any_size_arrive_alongside_missing_ones() {
    let pair = PeerPair::new();
    for function in [Blake3, Sha256] {
        for size in [0, 1, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, 2 * PIECE + 1] {
            let held = pair.holder.put(function, &vec![7; size]).unwrap();
            let lacked = [8, 9].map(|it| digest_of(function, &[it]));
            let mut wanted = vec![lacked[0], held, lacked[1]];
            pair.lines.fetch(&pair.asker, function, &mut wanted, || ()).await.unwrap();
            assert_eq!(wanted, lacked);
            assert!(pair.asker.get(function, &held).unwrap().is_some());
        }
    }
    assert_eq!(pair.serving.lock().len(), 1, "one connection did");
}

#[tokio::test(start_paused = true)]
async fn corrupt_blob_is_reported_missing_and_deleted() {
    let pair = PeerPair::new();
    for size in [100, PIECE + 100] {
        let [rotten, next] = [1, 2].map(|it| pair.holder.put(Blake3, &vec![it; size]).unwrap());
        let path = pair.held_at(&rotten);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let file = fs::File::options().write(true).open(&path).unwrap();
        let date = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"rot", 50).and_then(|()| file.set_modified(date)).unwrap();
        assert_eq!(pair.fetch(&[rotten, next]).await, Ok(vec![rotten]));
        assert!(!path.exists());
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_blob_is_reported_missing_without_ending_the_response() {
    let pair = PeerPair::new();
    for size in [100, PIECE + 100] {
        let [closed, next] = [1, 2].map(|it| pair.holder.put(Blake3, &vec![it; size]).unwrap());
        fs::remove_file(pair.held_at(&closed)).unwrap();
        std::os::unix::fs::symlink("nowhere", pair.held_at(&closed)).unwrap();
        pair.holder.open_blob(Blake3, &closed).unwrap_err();
        assert_eq!(pair.fetch(&[closed, next]).await, Ok(vec![closed]));
    }
}

#[tokio::test(start_paused = true)]
async fn download_into_a_full_store_evicts_the_oldest_blobs() {
    let mut pair = PeerPair::new();
    let options = StoreOptions { bytes_max: PIECE_BYTES, durable: false };
    pair.asker = Store::open(&pair.dir.path().join("small"), options).unwrap();
    let all =
        Vec::from_iter((0..40).map(|it| pair.holder.put(Blake3, &vec![it; PIECE / 10]).unwrap()));
    for batch in all.chunks(4) {
        assert_eq!(pair.fetch(batch).await, Ok(Vec::new()));
    }
    let kept = Vec::from_iter(all.iter().filter(|it| pair.asker.contains(Blake3, it)));
    assert!(kept.len() <= 10 && kept.ends_with(&[&all[39]]), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_block_others_only_until_the_send_timeout() {
    let pair = PeerPair::new();
    let (blob, mut stalled) = ([pair.holder.put(Blake3, &vec![7; PIECE]).unwrap()], Vec::new());
    for _ in 0..READS_MAX {
        stalled.push(pair.lines.send_request(Blake3, &blob).await.unwrap());
    }
    assert_eq!(pair.fetch(&blob).await, Err(PeerError::Busy));
    sleep(SEND_TIMEOUT + Duration::from_secs(1)).await;
    assert_eq!(pair.fetch(&blob).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn client_reconnects_after_peer_closes_idle_connection() {
    let pair = PeerPair::new();
    assert_eq!(pair.fetch(&[]).await, Ok(Vec::new()));
    sleep(IDLE_TIMEOUT * 2).await;
    assert!(pair.serving.lock().try_join_next().is_some());
    assert_eq!(pair.fetch(&[]).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn largest_batch_is_served_and_oversized_request_is_rejected() {
    let (pair, began) = (PeerPair::new(), Instant::now());
    let longest =
        crate::client::remote::batches(vec![digest_of(Blake3, &[0; 200]); 10_000]).remove(0);
    assert_eq!(pair.fetch(&longest).await, Ok(longest));
    let too_much = [Digest { hash: [1; 32], size: 2 * PIECE_BYTES }; 2];
    assert_eq!(pair.fetch(&too_much).await, Err(PeerError::Denied));
    let (mut near, far) = duplex(64);
    near.write_u32(REQUEST_BYTES_MAX + 1).await.unwrap();
    PeerServer::new(&pair.holder, [7; 32]).serve(Box::new(far), "a".to_owned()).await.unwrap_err();
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn peer_at_connection_limit_reports_busy() {
    let (pair, mut kept) = (PeerPair::new(), Vec::new());
    for _ in 0..CONNECTIONS_PER_AGENT_MAX {
        kept.push(pair.lines.send_request(Blake3, &[]).await.unwrap());
    }
    for _ in 0..2 {
        assert_eq!(pair.fetch(&[]).await, Err(PeerError::Busy));
    }
    kept.pop();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(pair.fetch(&[]).await, Ok(Vec::new()));

    let (lender, mut serving) = (PeerServer::new(&pair.holder, [7; 32]), JoinSet::new());
    let mut all = Vec::from_iter((0..=CONNECTIONS_MAX).map(|name| {
        let (near, far) = duplex(64);
        serving.spawn(lender.clone().serve(Box::new(far), name.to_string()));
        near
    }));
    sleep(Duration::from_millis(1)).await;
    let mut heard = Vec::new();
    for line in &mut all {
        line.write_u32(0).await.unwrap();
        line.read_to_end(&mut heard).await.unwrap();
    }
    heard.sort_unstable();
    assert_eq!(heard, [&[DENIED; CONNECTIONS_MAX][..], &[FULL]].concat());
}

#[tokio::test(start_paused = true)]
async fn socket_exhaustion_is_a_local_error() {
    let none = || async { Err::<tokio::io::DuplexStream, _>(nix::errno::Errno::EMFILE.into()) };
    let pair = PeerPair { lines: PeerClient::new(none, String::new()), ..PeerPair::new() };
    assert_eq!(pair.fetch(&[]).await, Err(PeerError::Local));
}

struct PeerPair {
    holder: Store,
    asker: Store,
    lines: PeerClient,
    serving: Arc<Mutex<JoinSet<io::Result<()>>>>,
    dir: tempfile::TempDir,
}

impl PeerPair {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 64 << 20, durable: false };
        let [holder, asker] =
            ["holder", "asker"].map(|it| Store::open(&dir.path().join(it), options).unwrap());
        let serving = Arc::new(Mutex::new(JoinSet::new()));
        let (lender, tasks) = (PeerServer::new(&holder, [7; 32]), Arc::clone(&serving));
        let dial = move || {
            let (near, far) = duplex(100_000);
            tasks.lock().spawn(lender.clone().serve(Box::new(far), "a".to_owned()));
            async { Ok(near) }
        };
        let ticket = ticket(&[7; 32], Space::UNDIVIDED, "a", steading_base::now_ms());
        Self { holder, asker, lines: PeerClient::new(dial, ticket), serving, dir }
    }

    fn held_at(&self, digest: &Digest) -> std::path::PathBuf {
        let hex = digest.hash_hex();
        self.dir.path().join(format!("holder/blobs/blake3/{}/{hex}-{}", &hex[..2], digest.size))
    }

    /// Fetches blobs and returns the digests that the peer did not have.
    async fn fetch(&self, digests: &[Digest]) -> Result<Vec<Digest>, PeerError> {
        let mut wanted = digests.to_vec();
        self.lines.fetch(&self.asker, Blake3, &mut wanted, || ()).await.map(|()| wanted)
    }
}
