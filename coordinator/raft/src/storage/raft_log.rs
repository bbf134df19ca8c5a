//! Raft's `Storage` implementation: the write-ahead log, with an in-memory copy of the entries that
//! Raft may still request.

use std::cell::Cell;
use std::collections::VecDeque;
use std::path::PathBuf;

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::write_ahead_log::{Position, Record, Recovered, SavedHardState, Wal, WalError};
use crate::membership::Membership;

/// The write-ahead log and its in-memory tail.
#[derive(Debug)]
pub(crate) struct RaftStorage {
    wal: Wal,
    /// The position just before the first entry in memory.
    base: Position,
    entries: VecDeque<Entry>,
    /// Total size of the entries after the newest snapshot, whether or not they are in memory.
    bytes: u64,
    hard_state: HardState,
    /// The part of `hard_state` that has been written to the write-ahead log.
    written: SavedHardState,
    conf_state: ConfState,
    /// The newest verified snapshot, which can be sent to a follower.
    snapshot: Option<(Position, ConfState)>,
    /// Set when a follower needs a snapshot and no suitable snapshot exists.
    snapshot_wanted: Cell<bool>,
    /// How many bytes of compacted entries stay in memory for lagging followers.
    lagging_bytes_max: u64,
}

impl RaftStorage {
    /// Builds the log from recovered records. `applied` must be a position in the log, and
    /// `snapshot` is the index of the newest snapshot.
    pub(crate) fn new(
        wal: Wal,
        recovered: Recovered,
        applied: Position,
        snapshot: u64,
        conf_state: ConfState,
    ) -> Self {
        let saved = recovered.hard_state;
        let bytes = recovered.entries.iter().map(|record| bytes_after(record, snapshot)).sum();
        let entries: VecDeque<Entry> = recovered.entries.into_iter().filter_map(to_entry).collect();
        let last = entries.back().map_or(recovered.base.index, |entry| entry.index);
        let hard_state = HardState {
            term: saved.term,
            vote: saved.vote,
            // The commit index is written lazily, so it may be behind the applied index. It may
            // also be ahead of the log, if a torn write lost its entries.
            commit: saved.commit.clamp(applied.index, last),
            ..HardState::default()
        };
        let mut log = Self {
            wal,
            base: recovered.base,
            entries,
            bytes,
            hard_state,
            written: saved,
            conf_state,
            snapshot: None,
            snapshot_wanted: Cell::new(false),
            lagging_bytes_max: LAGGING_BYTES_MAX,
        };
        log.evict_entries(applied.index, LAGGING_BYTES_MAX);
        log
    }

    /// Appends `entries`, replacing any conflicting entries, and records `hard_state`. With `sync`,
    /// the write is durable on return.
    ///
    /// With `restart`, the same write discards the whole existing log in favour of a snapshot at
    /// that position.
    ///
    /// # Errors
    ///
    /// [`WalError`], after which the replica must not acknowledge anything.
    pub(crate) fn append(
        &mut self,
        restart: Option<(Position, ConfState)>,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), WalError> {
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
        let mut records = Vec::with_capacity(entries.len() + 3);
        if let Some((at, conf_state)) = restart {
            self.entries.clear();
            self.bytes = 0;
            (self.base, self.conf_state) = (at, conf_state.clone());
            self.snapshot = Some((at, conf_state));
            self.hard_state.commit = self.hard_state.commit.max(at.index);
            // Write the hard state first, because the log's term must never exceed the stored term.
            self.written = to_saved_hard_state(&self.hard_state);
            records.push(Record::SavedHardState(self.written));
            records.push(Record::Restart(at));
        }
        if let Some(first) = entries.first()
            && first.index <= self.last().index
        {
            let after = self.position(first.index - 1).unwrap_or(self.base);
            self.truncate(after);
            records.push(Record::Cut(after));
        }
        for entry in entries {
            records.push(to_record(&entry));
            self.bytes += entry.data.len() as u64;
            self.entries.push_back(entry);
        }
        let saved = to_saved_hard_state(&self.hard_state);
        // Write the hard state after the entries, so that a commit index never refers to missing
        // entries. A change of only the commit index waits for the next write, except for
        // membership changes (see `persist_commit`).
        let (term, vote) = (self.written.term, self.written.vote);
        if !records.is_empty() || (saved.term, saved.vote) != (term, vote) {
            if saved != self.written {
                records.push(Record::SavedHardState(saved));
                self.written = saved;
            }
            self.wal.append(&records, sync)?;
        }
        Ok(())
    }

    /// Updates the commit index in memory.
    pub(crate) fn set_commit(&mut self, commit: u64) {
        self.hard_state.commit = commit;
    }

    /// Durably records that the entry at `index` is committed.
    ///
    /// Membership changes require this. A replica that forgot that it had left a joint
    /// configuration would wait for a majority that includes permanently removed members.
    ///
    /// # Errors
    ///
    /// [`WalError`], after which the replica must not acknowledge anything.
    pub(crate) fn persist_commit(&mut self, index: u64) -> Result<(), WalError> {
        if self.written.commit >= index {
            return Ok(());
        }
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.written = to_saved_hard_state(&self.hard_state);
        self.wal.append(&[Record::SavedHardState(self.written)], true)
    }

    /// Whether no later frame proves yet that the last write was synced. Until such a frame (a
    /// seal) exists, corruption of that write would be mistaken for a torn write.
    pub(crate) const fn wants_seal(&self) -> bool {
        self.wal.wants_seal()
    }

    /// Appends a frame that proves that the last write was synced (a seal), and records the current
    /// commit index. Call this when the replica is idle.
    ///
    /// # Errors
    ///
    /// [`WalError`], after which the replica must not acknowledge anything.
    pub(crate) fn seal(&mut self) -> Result<(), WalError> {
        let saved = to_saved_hard_state(&self.hard_state);
        if self.wal.wants_seal() {
            self.wal.hard_state(saved);
        } else if saved != self.written {
            self.wal.append(&[Record::SavedHardState(saved)], true)?;
        }
        self.written = saved;
        self.wal.seal()
    }

    /// Records a new snapshot at `position`, and drops covered entries from memory. Unless the
    /// replica is `alone`, recent entries are kept for lagging followers.
    pub(crate) fn compact(&mut self, position: Position, conf_state: ConfState, alone: bool) {
        let behind = |entry: &&Entry| entry.index > position.index;
        self.bytes = self.entries.iter().filter(behind).map(bytes_of).sum();
        self.evict_entries(position.index, if alone { 0 } else { self.lagging_bytes_max });
        self.snapshot = Some((position, conf_state));
        self.snapshot_wanted.set(false);
    }

    /// Marks the snapshot at `index` as corrupt. If it is the newest snapshot, a new one is
    /// requested.
    pub(crate) fn forget_snapshot(&mut self, index: u64) {
        if self.snapshot.take_if(|(at, _)| at.index == index).is_some() {
            self.snapshot_wanted.set(true);
        }
    }

    /// Sets how many bytes of entries are kept for lagging followers. Tests lower this to force
    /// snapshot transfers.
    #[cfg(feature = "testkit")]
    pub(crate) const fn keep_for_lagging(&mut self, bytes: u64) {
        self.lagging_bytes_max = bytes;
    }

    /// Drops entries up to `index` from memory, except for the last `keep` bytes of them.
    fn evict_entries(&mut self, index: u64, keep: u64) {
        let before = self.entries.iter().take_while(|entry| entry.index <= index);
        let mut excess = before.map(size_of).sum::<u64>().saturating_sub(keep);
        while excess > 0
            && self.entries.front().is_some_and(|entry| entry.index <= index)
            && let Some(entry) = self.entries.pop_front()
        {
            excess = excess.saturating_sub(size_of(&entry));
            self.base = Position { index: entry.index, term: entry.term };
        }
    }

    /// Whether a follower is waiting for a snapshot that does not exist yet. This clears the flag,
    /// which Raft's next request sets again.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// Detaches the segment files that hold no entry after `index`, and returns their paths for
    /// deletion.
    pub(crate) fn cut(&mut self, index: u64) -> Vec<PathBuf> {
        self.wal.cut(index)
    }

    pub(crate) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    pub(crate) const fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// Returns the total size of the entries that no snapshot covers.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn last(&self) -> Position {
        self.entries
            .back()
            .map_or(self.base, |entry| Position { index: entry.index, term: entry.term })
    }

    fn truncate(&mut self, after: Position) {
        while self.entries.back().is_some_and(|entry| entry.index > after.index) {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes = self.bytes.saturating_sub(entry.data.len() as u64);
            }
        }
    }

    /// Returns the position of the entry at `index`, if the entry is in memory.
    fn position(&self, index: u64) -> Option<Position> {
        if index == self.base.index {
            return Some(self.base);
        }
        let entry = self.entries.get(self.offset(index)?)?;
        Some(Position { index, term: entry.term })
    }

    fn offset(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let Some(from) = self.offset(low) else {
            return Err(raft::Error::Store(StorageError::Compacted));
        };
        let count = usize::try_from(high.saturating_sub(low)).unwrap_or(usize::MAX);
        if high > self.last().index + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let mut left = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        for entry in self.entries.iter().skip(from).take(count) {
            let size = size_of(entry);
            if size > left && !entries.is_empty() {
                break;
            }
            left = left.saturating_sub(size);
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.position(index) {
            Some(position) => Ok(position.term),
            None if index < self.base.index => Err(raft::Error::Store(StorageError::Compacted)),
            None => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().index)
    }

    /// Returns only the snapshot's metadata. Its data is sent in a separate call.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A snapshot older than `base` is useless, because the entries that follow it are no longer
        // in memory.
        let least = request_index.max(self.base.index);
        // A follower rejects a snapshot whose membership does not include that follower.
        let usable = self.snapshot.as_ref().filter(|(position, conf_state)| {
            position.index >= least && Membership::from(conf_state).contains(to)
        });
        let Some((position, conf_state)) = usable else {
            self.snapshot_wanted.set(true);
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = position.index;
        metadata.term = position.term;
        metadata.set_conf_state(conf_state.clone());
        Ok(snapshot)
    }
}

/// A generous estimate of an entry's encoded size, excluding its data and context.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// How many bytes of entries stay in memory after a snapshot covers them. A follower that lags
/// further receives the snapshot.
const LAGGING_BYTES_MAX: u64 = 8 << 20;

fn size_of(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES) as u64
}

fn bytes_of(entry: &Entry) -> u64 {
    entry.data.len() as u64
}

fn bytes_after(record: &Record, index: u64) -> u64 {
    match record {
        Record::Entry { at, data, .. } if at.index > index => data.len() as u64,
        _ => 0,
    }
}

fn to_saved_hard_state(hard_state: &HardState) -> SavedHardState {
    SavedHardState { term: hard_state.term, vote: hard_state.vote, commit: hard_state.commit }
}

fn to_record(entry: &Entry) -> Record {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    };
    Record::Entry {
        at: Position { index: entry.index, term: entry.term },
        kind,
        context: entry.context.clone(),
        data: entry.data.clone(),
    }
}

fn to_entry(record: Record) -> Option<Entry> {
    let Record::Entry { at, kind, context, data } = record else {
        return None;
    };
    let mut entry = Entry::default();
    entry.set_entry_type(match kind {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        _ => EntryType::EntryConfChangeV2,
    });
    (entry.index, entry.term) = (at.index, at.term);
    (entry.context, entry.data) = (context, data);
    Some(entry)
}
