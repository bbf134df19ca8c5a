//! Converts the state to and from encoded rows, for the image (the on-disk copy of the state) and
//! for Raft snapshots.

use std::collections::BTreeMap;

use steading_model::JobId;
use steading_model::RunId;
use steading_model::codec::{Decode, DecodeError, Encode};

use crate::machine::state::{Meta, State};
use crate::machine::table::{Row, Table, Write};

/// The key of the metadata row, which belongs to no table. It holds the counters, the time and the
/// hash chain.
const META_KEY: &[u8] = &[0];

/// Why rows could not be loaded. The image is corrupt or was written by a newer version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("the row that holds the counters is missing")]
    MetaMissing,
    #[error("a key is empty or refers to unknown table {0:?}")]
    Table(Option<u8>),
    #[error("cannot decode a row of table {table}")]
    Row {
        table: u8,
        #[source]
        source: DecodeError,
    },
    #[error("a row of table {table} does not match its key")]
    KeyDiffers { table: u8 },
    #[error("{job} belongs to {run}, which is missing")]
    RunMissing { job: JobId, run: RunId },
}

impl State {
    /// Returns the rows that changed since the last call, each once with its latest value. Writing
    /// them brings an existing image up to date. Empty if no proposal was applied since the last
    /// call.
    pub fn take_writes(&mut self) -> Vec<Write> {
        let batches = std::mem::take(&mut self.unsaved.batches);
        if self.unsaved.since == self.meta.applied {
            return Vec::new();
        }
        self.unsaved.since = self.meta.applied;
        let mut rows = BTreeMap::new();
        for batch in batches {
            rows.extend(batch.iter().cloned());
        }
        rows.insert(META_KEY.to_vec(), Some(self.meta.to_bytes()));
        rows.into_iter().collect()
    }

    /// The number of row writes since the last call of [`State::take_writes`].
    pub fn unsaved_writes(&self) -> usize {
        self.unsaved.batches.iter().map(|batch| batch.len()).sum()
    }

    /// Every encoded row, table by table. Together they form a complete image.
    pub fn rows(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        std::iter::once((META_KEY.to_vec(), self.meta.to_bytes())).chain(self.encoded())
    }

    /// Builds a state from encoded rows in any order. No rows yield the empty state.
    ///
    /// # Errors
    ///
    /// Returns an [`ImageError`] if the rows are not a valid state. Never panics.
    pub fn from_rows(
        rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> Result<Self, ImageError> {
        let mut state = Self::default();
        let mut meta = None;
        let mut empty = true;
        for (key, row) in rows {
            empty = false;
            if key == META_KEY {
                meta = Some(read(0, Meta::from_bytes(&row))?);
            } else {
                state.take_row(&key, &row)?;
            }
        }
        match meta {
            Some(meta) => state.meta = meta,
            None if empty => return Ok(state),
            None => return Err(ImageError::MetaMissing),
        }
        state.unsaved.since = state.meta.applied;
        state.check_keys()?;
        state.build_index()?;
        Ok(state)
    }

    fn take_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), ImageError> {
        let Some((&table, key)) = key.split_first() else {
            return Err(ImageError::Table(None));
        };
        read(table, self.load_row(table, key, row).ok_or(ImageError::Table(Some(table)))?)
    }

    /// Checks that every row that contains its own ID is stored under that ID.
    fn check_keys(&self) -> Result<(), ImageError> {
        fn check<R: Row>(
            table: &Table<R>,
            belongs: impl Fn(&R::Key, &R) -> bool,
        ) -> Result<(), ImageError> {
            match table.iter().all(|(key, row)| belongs(key, row)) {
                true => Ok(()),
                false => Err(ImageError::KeyDiffers { table: R::TABLE }),
            }
        }
        check(&self.runs, |key, row| *key == row.id)?;
        check(&self.jobs, |key, row| *key == row.id)?;
        check(&self.agents, |key, row| *key == row.id)?;
        check(&self.replicas, |key, row| *key == row.id)?;
        check(&self.authorities, |key, row| *key == row.storage_id)?;
        check(&self.projects, |key, row| *key == row.name)?;
        check(&self.tokens, |key, row| *key == row.definition.id)
    }

    fn build_index(&mut self) -> Result<(), ImageError> {
        for (_, run) in self.runs.iter() {
            self.index.run(None, Some(run));
        }
        for (_, job) in self.jobs.iter() {
            let Some(run) = self.runs.get(&job.run) else {
                return Err(ImageError::RunMissing { job: job.id, run: job.run });
            };
            self.index.job(None, Some(job), Some(run));
        }
        for (_, agent) in self.agents.iter() {
            self.index.agent(None, Some(agent));
        }
        for (key, claim) in self.claims.iter() {
            self.index.claim(key, None, Some(claim));
        }
        for (key, waiter) in self.waiters.iter() {
            self.index.waiter(key, None, Some(waiter));
        }
        for (key, answered) in self.requests.iter() {
            self.index.request(key, None, Some(answered));
        }
        for (name, project) in self.projects.iter() {
            self.index.project(name, Some(project));
        }
        for (key, event) in self.events.iter() {
            self.index.event(*key, Some(event));
        }
        Ok(())
    }
}

fn read<T>(table: u8, outcome: Result<T, DecodeError>) -> Result<T, ImageError> {
    outcome.map_err(|source| ImageError::Row { table, source })
}
