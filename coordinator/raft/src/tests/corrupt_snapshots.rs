//! Tests how pruning and startup handle corrupt or unreadable snapshots.

use std::path::{Path, PathBuf};

use steading_core::State;

use crate::membership::Membership;
use crate::simulation::faulty_file_system::SimFs;
use crate::startup::open::{StartError, read_snapshot};
use crate::storage::file_system::{RealFs, Vfs as _};
use crate::storage::identity::Identity;
use crate::storage::snapshot::{self, Header};
use crate::storage::write_ahead_log::{Position, Recovered, SavedHardState};

/// The log is truncated up to the older of the two kept snapshots, so that snapshot must be intact.
#[test]
fn log_is_never_truncated_up_to_a_corrupt_snapshot() {
    let fs = disk();
    let paths: Vec<PathBuf> = [5, 7, 9].map(|index| write(&fs, index)).to_vec();
    corrupt(&fs, &paths[1]);
    assert_eq!(snapshot::prune(&fs, dir(), at(9)).unwrap(), Some(at(5)));
    assert_eq!(kept(&fs), [9, 5]);

    corrupt(&fs, &paths[0]);
    write(&fs, 11);
    assert_eq!(snapshot::prune(&fs, dir(), at(11)).unwrap(), Some(at(9)));
    corrupt(&fs, &paths[2]);
    write(&fs, 13);
    corrupt(&fs, &dir().join(format!("{:016}-{:08}.snap", 11, 1)));
    assert_eq!(snapshot::prune(&fs, dir(), at(13)).unwrap(), None, "then the log is not cut");
    assert_eq!(kept(&fs), [13]);
}

/// An unreadable snapshot may be intact. It is kept, but the log is not truncated up to it.
#[test]
fn a_snapshot_that_cannot_be_read_now_is_not_removed() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::default();
    let (membership, chain) = (Membership::single(1), state.chain());
    let header = Header { at: at(9), membership, chain, hashed_by: 1 };
    snapshot::write(&RealFs, dir.path(), &header, &state).unwrap();
    // A directory can be opened but not read, which imitates a failing disk.
    let unreadable = dir.path().join(format!("{:016}-{:08}.snap", 5, 1));
    std::fs::create_dir(&unreadable).unwrap();
    assert_eq!(snapshot::prune(&RealFs, dir.path(), at(9)).unwrap(), None);
    assert!(unreadable.exists());
}

/// Only the first replica may start from an empty state at the genesis position. Any other replica
/// would become a second cluster with the same ID.
#[test]
fn only_the_first_replica_may_start_from_genesis() {
    let fs = disk();
    let base = at(1);
    let hard_state = SavedHardState { term: 1, vote: 0, commit: 1 };
    let recovered = Recovered { base, entries: Vec::new(), hard_state, torn: false };
    let founder = Identity::first([7; 32]);
    let (meta, state) = read_snapshot(&fs, dir(), &recovered, &founder).unwrap();
    assert_eq!((meta.membership, state.chain()), (Membership::single(1), State::default().chain()));
    let other = Identity { replica_id: 2, ..founder };
    let refused = read_snapshot(&fs, dir(), &recovered, &other);
    assert!(matches!(refused, Err(StartError::NothingToStartFrom { base: 1 })), "{refused:?}");
}

fn disk() -> SimFs {
    let fs = SimFs::new();
    fs.create_dir(dir()).unwrap();
    fs
}

fn dir() -> &'static Path {
    Path::new("/snapshots")
}

const fn at(index: u64) -> Position {
    Position { index, term: 1 }
}

fn write(fs: &SimFs, index: u64) -> PathBuf {
    let state = State::default();
    let (membership, chain) = (Membership::single(1), state.chain());
    let header = Header { at: at(index), membership, chain, hashed_by: 1 };
    snapshot::write(fs, dir(), &header, &state).unwrap()
}

fn corrupt(fs: &SimFs, path: &Path) {
    fs.damage(path, |bytes| *bytes.last_mut().unwrap() ^= 1);
}

fn kept(fs: &SimFs) -> Vec<u64> {
    snapshot::list(fs, dir()).unwrap().into_iter().map(|(at, _)| at.index).collect()
}
