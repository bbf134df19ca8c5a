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

use super::lend::{LINES_MAX, LINES_OF_ONE_MAX, Lender, READS_MAX, REQUEST_BYTES_MAX, SEND_MAX};
use super::*;
use crate::hash::digest_of;
use crate::{Store, StoreOptions};

const PIECE: usize = PIECE_BYTES as usize;

#[tokio::test(start_paused = true)]
async fn blobs_of_every_number_of_pieces_come_between_those_that_are_lacked() {
    let two = Two::new();
    for function in [Blake3, Sha256] {
        for size in [0, 1, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, 2 * PIECE + 1] {
            let held = two.holder.put(function, &vec![7; size]).unwrap();
            let lacked = [8, 9].map(|it| digest_of(function, &[it]));
            let mut wanted = vec![lacked[0], held, lacked[1]];
            two.lines.fetch(&two.asker, function, &mut wanted, || ()).await.unwrap();
            assert_eq!(wanted, lacked);
            assert!(two.asker.get(function, &held).unwrap().is_some());
        }
    }
    assert_eq!(two.serving.lock().len(), 1, "one connection did");
}

#[tokio::test(start_paused = true)]
async fn what_rotted_is_lacked_and_goes_and_the_next_blob_comes() {
    let two = Two::new();
    for size in [100, PIECE + 100] {
        let [rotten, next] = [1, 2].map(|it| two.holder.put(Blake3, &vec![it; size]).unwrap());
        let path = two.held_at(&rotten);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let file = fs::File::options().write(true).open(&path).unwrap();
        let date = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"rot", 50).and_then(|()| file.set_modified(date)).unwrap();
        assert_eq!(two.fetch(&[rotten, next]).await, Ok(vec![rotten]));
        assert!(!path.exists());
    }
}

#[tokio::test(start_paused = true)]
async fn what_the_disk_does_not_give_is_lacked_and_the_next_blob_comes() {
    let two = Two::new();
    for size in [100, PIECE + 100] {
        let [closed, next] = [1, 2].map(|it| two.holder.put(Blake3, &vec![it; size]).unwrap());
        fs::remove_file(two.held_at(&closed)).unwrap();
        std::os::unix::fs::symlink("nowhere", two.held_at(&closed)).unwrap();
        two.holder.open_blob(Blake3, &closed).unwrap_err();
        assert_eq!(two.fetch(&[closed, next]).await, Ok(vec![closed]));
    }
}

#[tokio::test(start_paused = true)]
async fn what_comes_into_a_full_store_takes_the_place_of_the_oldest() {
    let mut two = Two::new();
    let options = StoreOptions { bytes_max: PIECE_BYTES, durable: false };
    two.asker = Store::open(&two.dir.path().join("small"), options).unwrap();
    let all =
        Vec::from_iter((0..40).map(|it| two.holder.put(Blake3, &vec![it; PIECE / 10]).unwrap()));
    for batch in all.chunks(4) {
        assert_eq!(two.fetch(batch).await, Ok(Vec::new()));
    }
    let kept = Vec::from_iter(all.iter().filter(|it| two.asker.contains(Blake3, it)));
    assert!(kept.len() <= 10 && kept.ends_with(&[&all[39]]), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn askers_that_stall_keep_others_out_for_a_while_only() {
    let two = Two::new();
    let (blob, mut stalled) = ([two.holder.put(Blake3, &vec![7; PIECE]).unwrap()], Vec::new());
    for _ in 0..READS_MAX {
        stalled.push(two.lines.ask(Blake3, &blob).await.unwrap());
    }
    assert_eq!(two.fetch(&blob).await, Err(Trouble::Busy));
    sleep(SEND_MAX + Duration::from_secs(1)).await;
    assert_eq!(two.fetch(&blob).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_closed_an_idle_connection_is_not_taken_for_gone() {
    let two = Two::new();
    assert_eq!(two.fetch(&[]).await, Ok(Vec::new()));
    sleep(IDLE_MAX * 2).await;
    assert!(two.serving.lock().try_join_next().is_some());
    assert_eq!(two.fetch(&[]).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn the_longest_batch_is_heard_and_a_request_beyond_the_bound_is_not_waited_for() {
    let (two, began) = (Two::new(), Instant::now());
    let longest = crate::remote::batches(vec![digest_of(Blake3, &[0; 200]); 10_000]).remove(0);
    assert_eq!(two.fetch(&longest).await, Ok(longest));
    let too_much = [Digest { hash: [1; 32], size: 2 * PIECE_BYTES }; 2];
    assert_eq!(two.fetch(&too_much).await, Err(Trouble::Denied));
    let (mut near, far) = duplex(64);
    near.write_u32(REQUEST_BYTES_MAX + 1).await.unwrap();
    Lender::new(&two.holder, [7; 32]).serve(Box::new(far), "a".to_owned()).await.unwrap_err();
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_holder_with_too_many_connections_is_busy_and_not_gone() {
    let (two, mut kept) = (Two::new(), Vec::new());
    for _ in 0..LINES_OF_ONE_MAX {
        kept.push(two.lines.ask(Blake3, &[]).await.unwrap());
    }
    for _ in 0..2 {
        assert_eq!(two.fetch(&[]).await, Err(Trouble::Busy));
    }
    kept.pop();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(two.fetch(&[]).await, Ok(Vec::new()));

    let (lender, mut serving) = (Lender::new(&two.holder, [7; 32]), JoinSet::new());
    let mut all = Vec::from_iter((0..=LINES_MAX).map(|name| {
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
    assert_eq!(heard, [&[DENIED; LINES_MAX][..], &[FULL]].concat());
}

#[tokio::test(start_paused = true)]
async fn who_has_no_more_sockets_blames_nobody_else() {
    let none = || async { Err::<tokio::io::DuplexStream, _>(nix::errno::Errno::EMFILE.into()) };
    let two = Two { lines: Lines::new(none, String::new()), ..Two::new() };
    assert_eq!(two.fetch(&[]).await, Err(Trouble::Own));
}

struct Two {
    holder: Store,
    asker: Store,
    lines: Lines,
    serving: Arc<Mutex<JoinSet<io::Result<()>>>>,
    dir: tempfile::TempDir,
}

impl Two {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 64 << 20, durable: false };
        let [holder, asker] =
            ["holder", "asker"].map(|it| Store::open(&dir.path().join(it), options).unwrap());
        let serving = Arc::new(Mutex::new(JoinSet::new()));
        let (lender, tasks) = (Lender::new(&holder, [7; 32]), Arc::clone(&serving));
        let dial = move || {
            let (near, far) = duplex(100_000);
            tasks.lock().spawn(lender.clone().serve(Box::new(far), "a".to_owned()));
            async { Ok(near) }
        };
        let ticket = ticket(&[7; 32], Space::UNDIVIDED, "a", steading_base::now_ms());
        Self { holder, asker, lines: Lines::new(dial, ticket), serving, dir }
    }

    fn held_at(&self, digest: &Digest) -> std::path::PathBuf {
        let hex = digest.hash_hex();
        self.dir.path().join(format!("holder/blobs/blake3/{}/{hex}-{}", &hex[..2], digest.size))
    }

    /// Fetches blobs and returns the digests that the peer did not have.
    async fn fetch(&self, digests: &[Digest]) -> Result<Vec<Digest>, Trouble> {
        let mut wanted = digests.to_vec();
        self.lines.fetch(&self.asker, Blake3, &mut wanted, || ()).await.map(|()| wanted)
    }
}
