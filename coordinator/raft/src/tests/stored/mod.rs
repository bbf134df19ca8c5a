//! Tests that bytes written by earlier versions can still be read: log entries and frames, the
//! state image, snapshots and `node.json`. The fixtures for proposals and rows are in
//! `steading-core`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::ConfChangeV2;
use steading_core::testkit::corpus::{Corpus, Fill, fixed_state};
use steading_core::{FEATURE_LEVEL, Proposal, State};
use steading_model::Timestamp;
use steading_model::codec::{Decode, DecodeError, Encode, Reader};

use crate::membership::Membership;
use crate::membership_policy::{Change, to_raft};
use crate::node::{decode_batch, encode_batch};
use crate::simulation::faulty_file_system::SimFs;
use crate::simulation::step_replica::MemStore;
use crate::storage::file_system::Vfs as _;
use crate::storage::identity::Identity;
use crate::storage::snapshot::{self, Header};
use crate::storage::state_image::Image;
use crate::storage::write_ahead_log::{LogId, Position, Record, SavedHardState, frame};

const LOG: LogId = LogId([5; 16]);

#[test]
fn what_was_stored_is_read_as_what_it_was() {
    let mut corpus = Corpus::new(include_str!("corpus.txt"));
    log(&mut corpus);
    corpus.check("Wave", |f| {
        Stored(Wave {
            now: time(f),
            proposals: vec![
                Proposal::RemoveAgent { name: f.text() },
                Proposal::Allow { subject: f.text() },
            ],
        })
    });
    corpus.check("ConfChange", |f| {
        let change = Change::Voters { add: vec![f.n(), f.n()], remove: vec![f.n()] };
        Stored(to_raft(&change))
    });
    corpus.check("ConfChange/learner", |f| Stored(to_raft(&Change::AddLearner(f.n()))));
    corpus.check("Membership", membership);
    corpus.check("Identity", |f| {
        Stored(Identity {
            cluster_id: f.text(),
            replica_id: f.n(),
            storage_id: f.text(),
            format: 1,
        })
    });
    corpus.check("Image", |f| Stored(InImage(header(f), fixed_state())));
    corpus.check("Snapshot", |f| Stored((header(f), fixed_state())));
    corpus.verdict().unwrap_or_else(|what| panic!("{what}"));
}

fn log(corpus: &mut Corpus) {
    let records: &[fn(&mut Fill) -> Record] = &[
        |f| Record::Segment {
            number: f.n(),
            size: f.n(),
            last: position(f),
            hard_state: promise(f),
        },
        |f| Record::Entry {
            at: position(f),
            kind: 2,
            context: Bytes::from(f.text()),
            data: Bytes::from(f.text()),
        },
        |f| Record::SavedHardState(promise(f)),
        |f| Record::Cut(position(f)),
        |f| Record::Restart(position(f)),
    ];
    corpus.check_variants("Record", records);
    corpus.check("Frame", |f| {
        Stored(Frame {
            seq: f.n(),
            synced: f.n(),
            records: records.iter().map(|record| record(f)).collect(),
        })
    });
}

/// Adapts a value with its own file format to the `Encode` and `Decode` traits.
#[derive(Debug, PartialEq)]
struct Stored<T>(T);

trait File: Sized {
    fn write(&self) -> Vec<u8>;
    fn read(bytes: &[u8]) -> Option<Self>;
}

impl<T: File> Encode for Stored<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.0.write());
    }
}

impl<T: File> Decode for Stored<T> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut bytes = Vec::new();
        while !reader.is_empty() {
            bytes.extend(reader.array::<1>()?);
        }
        T::read(&bytes).map(Self).ok_or(DecodeError::Invalid("file"))
    }
}

#[derive(Debug, PartialEq)]
struct Frame {
    seq: u64,
    synced: u64,
    records: Vec<Record>,
}

impl File for Frame {
    fn write(&self) -> Vec<u8> {
        let mut out = Vec::new();
        frame::write(&mut out, LOG, self.seq, self.synced, |payload| {
            self.records.iter().for_each(|record| record.encode(payload));
        });
        out
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let frame = frame::read(LOG, bytes)?;
        let records = frame::records(frame.payload).ok()?;
        let whole = frame.size == bytes.len() && frame.kind == frame::KIND;
        whole.then_some(Self { seq: frame.seq, synced: frame.synced, records })
    }
}

#[derive(Debug, PartialEq)]
struct Wave {
    now: Timestamp,
    proposals: Vec<Proposal>,
}

impl File for Wave {
    fn write(&self) -> Vec<u8> {
        let proposals: Vec<Vec<u8>> = self.proposals.iter().map(Encode::to_bytes).collect();
        encode_batch(self.now, proposals.iter().map(Vec::as_slice))
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let (now, proposals) = decode_batch(bytes, FEATURE_LEVEL).ok()?;
        Some(Self { now, proposals })
    }
}

impl File for ConfChangeV2 {
    fn write(&self) -> Vec<u8> {
        self.write_to_bytes().unwrap()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Self::parse_from_bytes(bytes).ok()
    }
}

impl File for Identity {
    fn write(&self) -> Vec<u8> {
        let fs = SimFs::new();
        self.store(&fs, Path::new("/")).unwrap();
        fs.bytes(Path::new("/node.json")).unwrap()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Self::load(&disk("/node.json", bytes), Path::new("/")).ok()?
    }
}

#[derive(Debug, PartialEq)]
struct InImage(Header, State);

impl File for InImage {
    fn write(&self) -> Vec<u8> {
        let store = MemStore::default();
        let rows = self.1.rows().map(|(key, row)| (key, Some(row)));
        Image::new(Box::new(store.clone())).write(&self.0, rows).unwrap();
        store.with(|rows| rows.to_bytes())
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let store = MemStore::default();
        store.with(|rows| *rows = BTreeMap::from_bytes(bytes).unwrap());
        let (header, state) = Image::new(Box::new(store)).load().ok()??;
        Some(Self(header, state))
    }
}

impl File for (Header, State) {
    fn write(&self) -> Vec<u8> {
        let fs = SimFs::new();
        let path = snapshot::write(&fs, Path::new("/"), &self.0, &self.1).unwrap();
        fs.bytes(&path).unwrap()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        snapshot::load(&disk("/it", bytes), Path::new("/it")).ok()
    }
}

/// Returns a simulated disk that contains one file.
fn disk(path: &str, bytes: &[u8]) -> SimFs {
    let fs = SimFs::new();
    fs.create(&PathBuf::from(path)).unwrap().write_at(0, bytes).unwrap();
    fs
}

fn header(f: &mut Fill) -> Header {
    let (at, membership) = (position(f), membership(f));
    Header { at, membership, chain: fixed_state().chain(), hashed_by: f.small() }
}

fn membership(f: &mut Fill) -> Membership {
    let [auto_leave] = f.flags();
    Membership {
        voters: vec![f.n(), f.n()],
        learners: vec![f.n()],
        voters_outgoing: vec![f.n(), f.n()],
        learners_next: vec![f.n()],
        auto_leave,
    }
}

fn position(f: &mut Fill) -> Position {
    Position { index: f.n(), term: f.n() }
}

fn promise(f: &mut Fill) -> SavedHardState {
    SavedHardState { term: f.n(), vote: f.n(), commit: f.n() }
}

fn time(f: &mut Fill) -> Timestamp {
    Timestamp::from_ms(f.n())
}
