//! Tables of rows, stored in persistent maps. Clones share their data, and a write copies only the
//! affected nodes.
//!
//! Every write goes through [`Table`], which journals the row's value from before the proposal. The
//! journal is the proposal's write set. It is undone on a rejection, and encoded for the hash chain
//! and the on-disk image on success.

use std::sync::Arc;

use imbl::OrdMap;
use steading_model::codec::{Decode, DecodeError, Encode, Reader};
use steading_model::{AgentId, Digest, JobId, Principal, ProjectId, ProjectName, RequestId, RunId};

use crate::projects::rows::ValueKind;

/// One write: the encoded key, and the encoded row or `None` for a deletion.
pub type Write = (Vec<u8>, Option<Vec<u8>>);

/// A table key. Numeric keys are encoded as fixed-length big-endian bytes, so that IDs stay in
/// order on disk.
pub(crate) trait Key: Ord + Clone {
    fn encode_key(&self, out: &mut Vec<u8>);
    fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// A row of a table.
pub(crate) trait Row: Encode + Decode + Clone {
    type Key: Key;

    /// The table's number, which is the first byte of each of its keys on disk. Numbers are never
    /// reused.
    const TABLE: u8;
}

/// The encoded key under which a row is stored on disk.
pub(crate) fn image_key<R: Row>(key: &R::Key) -> Vec<u8> {
    let mut bytes = vec![R::TABLE];
    key.encode_key(&mut bytes);
    bytes
}

/// A map of rows, with a journal of their values from before the current proposal.
#[derive(Clone, Debug)]
pub(crate) struct Table<R: Row> {
    rows: OrdMap<R::Key, Arc<R>>,
    /// Sorted by key. A vector suffices because a proposal writes few rows. Instantiating a tree
    /// map for each table would add about 10% to this crate's compiled code.
    journal: Vec<(R::Key, Option<Arc<R>>)>,
}

impl<R: Row> Default for Table<R> {
    fn default() -> Self {
        Self { rows: OrdMap::default(), journal: Vec::new() }
    }
}

impl<R: Row + PartialEq> PartialEq for Table<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row> Table<R> {
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn get(&self, key: &R::Key) -> Option<&Arc<R>> {
        self.rows.get(key)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&R::Key, &Arc<R>)> {
        self.rows.iter()
    }

    pub(crate) fn range(
        &self,
        range: impl std::ops::RangeBounds<R::Key>,
    ) -> impl DoubleEndedIterator<Item = (&R::Key, &Arc<R>)> {
        self.rows.range(range)
    }

    /// Writes a row, or deletes it if `row` is `None`. Returns the previous row.
    pub(crate) fn set(&mut self, key: &R::Key, row: Option<Arc<R>>) -> Option<Arc<R>> {
        let old = self.restore(key, row);
        if let Err(at) = self.in_journal(key) {
            self.journal.insert(at, (key.clone(), old.clone()));
        }
        old
    }

    /// Like [`Table::set`], for a row that is not in an `Arc` yet.
    pub(crate) fn put(&mut self, key: &R::Key, row: R) -> Option<Arc<R>> {
        self.set(key, Some(Arc::new(row)))
    }

    /// Deletes the rows with these keys, through [`Table::set`].
    pub(crate) fn remove_all(&mut self, keys: Vec<R::Key>) {
        for key in keys {
            self.set(&key, None);
        }
    }

    /// Like [`Table::set`], but bypasses the journal. Used to undo and load rows.
    pub(crate) fn restore(&mut self, key: &R::Key, row: Option<Arc<R>>) -> Option<Arc<R>> {
        match row {
            Some(row) => self.rows.insert(key.clone(), row),
            None => self.rows.remove(key),
        }
    }

    /// The row as it was before the current proposal.
    pub(crate) fn before(&self, key: &R::Key) -> Option<&Arc<R>> {
        match self.in_journal(key) {
            Ok(at) => self.journal[at].1.as_ref(),
            Err(_) => self.rows.get(key),
        }
    }

    fn in_journal(&self, key: &R::Key) -> Result<usize, usize> {
        self.journal.binary_search_by(|(written, _)| written.cmp(key))
    }

    /// Keys that the current proposal wrote, in order.
    pub(crate) fn written(&self) -> impl Iterator<Item = &R::Key> {
        self.journal.iter().map(|(key, _)| key)
    }

    /// Empties the journal, and returns each written key with its previous row.
    pub(crate) fn take_journal(&mut self) -> Vec<(R::Key, Option<Arc<R>>)> {
        std::mem::take(&mut self.journal)
    }

    /// Restores the previous rows and empties the journal.
    pub(crate) fn undo(&mut self) {
        for (key, row) in self.take_journal() {
            self.restore(&key, row);
        }
    }

    /// Appends the journaled writes to `writes` in encoded form, and empties the journal.
    pub(crate) fn commit(&mut self, writes: &mut Vec<Write>) {
        for (key, _) in self.take_journal() {
            writes.push((image_key::<R>(&key), self.rows.get(&key).map(|row| row.to_bytes())));
        }
    }

    /// Every row, encoded.
    pub(crate) fn encoded(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.rows.iter().map(|(key, row)| (image_key::<R>(key), row.to_bytes()))
    }

    /// Loads one stored row. `key` excludes the leading table number.
    pub(crate) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(key);
        let key = R::Key::decode_key(&mut reader)?;
        if !reader.is_empty() {
            return Err(DecodeError::Invalid("key of a row"));
        }
        self.rows.insert(key, Arc::new(R::from_bytes(row)?));
        Ok(())
    }
}

impl Key for u64 {
    fn encode_key(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_be_bytes());
    }

    fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.array().map(Self::from_be_bytes)
    }
}

macro_rules! id_keys {
    ($($id:ident),*) => {$(
        impl Key for $id {
            fn encode_key(&self, out: &mut Vec<u8>) {
                self.counter().encode_key(out);
            }

            fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                u64::decode_key(reader).map(Self::from_counter)
            }
        }
    )*};
}

id_keys!(RunId, JobId, AgentId, ProjectId);

macro_rules! encoded_keys {
    ($($type:ty),*) => {$(
        impl Key for $type {
            fn encode_key(&self, out: &mut Vec<u8>) {
                self.encode(out);
            }

            fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Self::decode(reader)
            }
        }
    )*};
}

encoded_keys!(String, Digest, ProjectName, Principal, RequestId, ValueKind);

impl<A: Key, B: Key> Key for (A, B) {
    fn encode_key(&self, out: &mut Vec<u8>) {
        self.0.encode_key(out);
        self.1.encode_key(out);
    }

    fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((A::decode_key(reader)?, B::decode_key(reader)?))
    }
}

impl<A: Key, B: Key, C: Key> Key for (A, B, C) {
    fn encode_key(&self, out: &mut Vec<u8>) {
        self.0.encode_key(out);
        self.1.encode_key(out);
        self.2.encode_key(out);
    }

    fn decode_key(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((A::decode_key(reader)?, B::decode_key(reader)?, C::decode_key(reader)?))
    }
}
