//! The write-ahead log. Raft's entries and hard state are durable here before they are
//! acknowledged.
//!
//! # Protocol
//!
//! 1. The log is a sequence of frames numbered 1, 2, 3 and so on, stored in segment files. Each
//!    segment is zero-filled and synced, along with its directory entry, before its first frame is
//!    written.
//! 2. A write is one frame (several if it is large), then one `fdatasync`, then the
//!    acknowledgement. A frame's `synced` field is the last sequence number that a *successful*
//!    `fdatasync` had covered when the frame was written.
//! 3. A segment is synced before the first frame of the next segment is written. That frame repeats
//!    the log's position and hard state, so older segments can be deleted.
//! 4. Reading stops at the first sequence number `k` that has no intact frame. If any later intact
//!    frame has `synced >= k`, frame `k` was once on the disk: the log is corrupt, and the replica
//!    refuses to start. Otherwise frame `k` was never synced or acknowledged, and is a torn tail.
//! 5. Frames after a torn tail may be intact, because pages reach the disk in any order, but none
//!    was acknowledged. Recovery overwrites them with zeros and syncs before any new write, so that
//!    they cannot reappear as successors of a later frame. A power failure during this step leaves
//!    a torn tail again, because zeros never form an intact frame and erase only frames that prove
//!    nothing.
//! 6. Some intact frames may not be proven synced, because the process was killed or a failed
//!    `fdatasync` left the pages clean. Recovery rewrites them byte for byte and syncs them
//!    together with the zeros. They then count as synced.
//! 7. When the log becomes idle, it is sealed with an extra frame that has no entries. Damage to
//!    the last acknowledged write is then detected as corruption instead of a torn tail.
//! 8. After any failed write or sync, the log is unusable. Nothing is retried.
//! 9. Segments are deleted oldest first, with a directory sync after each, so the remaining
//!    segments never have a gap.

pub(crate) mod frame;
mod recovery;
mod segment;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use steading_base::{FileError, if_exists, io_error};
use steading_model::codec::Encode;

pub use frame::{LogId, Position, Record, SavedHardState};
pub use recovery::Recovered;

use super::file_system::{Vfs, VfsFile};
use segment::{NextSegment, path_of};

/// The payload size at which a write is split into another frame. The last entry of a frame may
/// exceed it.
pub const FRAME_BYTES: usize = 1 << 20;

/// Minimum segment size, which fits the first frame and a few more.
pub const SEGMENT_BYTES_MIN: u64 = 1 << 10;

/// Maximum size of a log's first segment. Each later segment doubles, up to the configured size.
/// The first is small because a new coordinator must zero-fill it before serving, and many logs
/// never need more.
const SEGMENT_BYTES_FIRST: u64 = 4 << 20;

/// An error that makes the log unusable.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error(
        "the Raft log is corrupt: frame {seq} at byte {offset} of `{}` was written but is no \
         longer readable. Nothing was changed. Restore the data directory from a copy or, in a \
         cluster, remove this coordinator and rejoin with an empty data directory",
        path.display()
    )]
    Damaged { path: PathBuf, offset: u64, seq: u64 },
    #[error(
        "the Raft log is inconsistent: {what}, in frame {seq} of `{}`. Nothing was changed. \
         Either this is a bug or files of different coordinators were mixed. Restore the data \
         directory from a copy",
        path.display()
    )]
    Inconsistent { path: PathBuf, seq: u64, what: &'static str },
    #[error(
        "the Raft log in `{}` is missing, corrupt or mixed with another log ({what}). Nothing \
         was changed. Restore the data directory from a copy",
        dir.display()
    )]
    Missing { dir: PathBuf, what: &'static str },
}

/// The location and layout of a log.
#[derive(Clone, Debug)]
pub struct WalOptions {
    pub dir: PathBuf,
    pub id: LogId,
    /// The size that segment files grow to. A frame that is too large for this size gets a larger
    /// segment.
    pub segment_bytes: u64,
    /// The payload size at which a write is split into another frame.
    pub frame_bytes: usize,
    /// Whether a background thread preallocates the next segment. The single-threaded simulator
    /// disables this.
    pub background: bool,
}

impl WalOptions {
    /// Returns the size in bytes of segment `number`, counted from 1.
    fn bytes_of(&self, number: u64) -> u64 {
        let grown = SEGMENT_BYTES_FIRST << number.saturating_sub(1).min(32);
        self.segment_bytes.min(grown).max(SEGMENT_BYTES_MIN)
    }
}

/// A write-ahead log that is open for appending.
#[derive(Debug)]
pub struct Wal {
    vfs: Arc<dyn Vfs>,
    options: WalOptions,
    /// The number of the active segment.
    number: u64,
    file: Box<dyn VfsFile>,
    size: u64,
    /// The offset of the next frame in the active segment.
    at: u64,
    /// The sequence number of the last frame.
    seq: u64,
    /// The sequence number of the last frame that was synced to disk.
    synced: u64,
    /// True if a later frame records that the last write was synced.
    sealed: bool,
    last: Position,
    hard_state: SavedHardState,
    /// The number and starting log position of every segment, oldest first.
    segments: VecDeque<(u64, Position)>,
    next: NextSegment,
    buffer: Vec<u8>,
}

impl Wal {
    /// Creates an empty log whose first entry will follow `base`. The directory must hold no other
    /// log.
    ///
    /// # Errors
    ///
    /// [`WalError::Io`].
    pub fn create(
        vfs: Arc<dyn Vfs>,
        options: WalOptions,
        base: Position,
        hard_state: SavedHardState,
    ) -> Result<Self, WalError> {
        vfs.create_dir(&options.dir).map_err(io_error("make", &options.dir))?;
        let size = options.bytes_of(1);
        let file = segment::prepare(&*vfs, &options.dir, 1, size)?;
        let mut wal = Self {
            vfs,
            options,
            number: 1,
            file,
            size,
            at: 0,
            seq: 0,
            synced: 0,
            sealed: true,
            last: base,
            hard_state,
            segments: VecDeque::from([(1, base)]),
            next: NextSegment::None,
            buffer: Vec::new(),
        };
        wal.frame_segment();
        wal.flush()?;
        wal.sync()?;
        Ok(wal)
    }

    /// Appends the records in order. With `sync`, they and all earlier records are durable on
    /// return.
    ///
    /// # Errors
    ///
    /// [`WalError::Io`], after which the log must not be used.
    pub fn append(&mut self, records: &[Record], sync: bool) -> Result<(), WalError> {
        let mut from = 0;
        while from < records.len() {
            let mut payload = Vec::new();
            let mut to = from;
            while to < records.len() && (to == from || payload.len() < self.options.frame_bytes) {
                records[to].encode(&mut payload);
                to += 1;
            }
            self.frame(&payload)?;
            for record in &records[from..to] {
                self.note(record);
            }
            self.flush()?;
            from = to;
        }
        if sync { self.sync() } else { Ok(()) }
    }

    /// Makes all written records durable.
    ///
    /// # Errors
    ///
    /// [`WalError::Io`], after which the log must not be used.
    pub fn sync(&mut self) -> Result<(), WalError> {
        if self.synced == self.seq {
            return Ok(());
        }
        let begun = Instant::now();
        self.file.sync_data().map_err(|source| self.failed("sync", source))?;
        metrics::histogram!("steading_log_sync_seconds").record(begun.elapsed());
        self.synced = self.seq;
        Ok(())
    }

    /// Whether no later frame proves yet that the last write was synced. Until such a frame (a
    /// seal) exists, corruption of that write would be mistaken for a torn write.
    pub const fn wants_seal(&self) -> bool {
        !self.sealed
    }

    /// Sets the hard state that the next seal or segment header records.
    pub const fn hard_state(&mut self, hard_state: SavedHardState) {
        self.hard_state = hard_state;
    }

    /// Appends a frame that proves that the last write was synced.
    ///
    /// # Errors
    ///
    /// [`WalError::Io`], after which the log must not be used.
    pub fn seal(&mut self) -> Result<(), WalError> {
        if self.sealed {
            return Ok(());
        }
        self.sync()?;
        let mut payload = Vec::new();
        Record::SavedHardState(self.hard_state).encode(&mut payload);
        self.frame(&payload)?;
        self.flush()?;
        self.sync()?;
        self.sealed = true;
        Ok(())
    }

    /// Detaches the old segments that hold no entry after `index`, and returns their paths, oldest
    /// first. Pass the paths to [`remove_segments`].
    pub fn cut(&mut self, index: u64) -> Vec<PathBuf> {
        let mut gone = Vec::new();
        while self.segments.get(1).is_some_and(|(_, base)| base.index <= index) {
            if let Some((number, _)) = self.segments.pop_front() {
                gone.push(path_of(&self.options.dir, number));
            }
        }
        gone
    }

    /// Returns the log position at which the oldest segment starts.
    pub fn base(&self) -> Position {
        self.segments.front().map_or(self.last, |(_, base)| *base)
    }

    /// Encodes a frame into the buffer, first switching to the next segment if the frame does not
    /// fit.
    fn frame(&mut self, payload: &[u8]) -> Result<(), WalError> {
        let size = frame::size_of(payload.len()) as u64;
        if self.at + size > self.size {
            self.rotate(size)?;
        }
        self.seq += 1;
        frame::write(&mut self.buffer, self.options.id, self.seq, self.synced, |out| {
            out.extend_from_slice(payload);
        });
        self.sealed = false;
        Ok(())
    }

    fn frame_segment(&mut self) {
        let record = Record::Segment {
            number: self.number,
            size: self.size,
            last: self.last,
            hard_state: self.hard_state,
        };
        self.seq += 1;
        frame::write(&mut self.buffer, self.options.id, self.seq, self.synced, |out| {
            record.encode(out);
        });
    }

    /// Writes the buffer to the active segment.
    fn flush(&mut self) -> Result<(), WalError> {
        self.file.write_at(self.at, &self.buffer).map_err(|source| self.failed("write", source))?;
        self.at += self.buffer.len() as u64;
        self.buffer.clear();
        if self.at > self.size / 2 && self.next.is_none() {
            self.next = NextSegment::begin(&self.vfs, &self.options, self.number + 1)?;
        }
        Ok(())
    }

    /// Switches to a new segment that has space for a frame of `size` bytes.
    fn rotate(&mut self, size: u64) -> Result<(), WalError> {
        self.sync()?;
        let number = self.number + 1;
        let want = size + SEGMENT_BYTES_MIN;
        let (file, size) = match std::mem::take(&mut self.next).finish() {
            Some((file, size)) if size >= want => (file, size),
            _ => {
                let size = self.options.bytes_of(number).max(want);
                (segment::prepare(&*self.vfs, &self.options.dir, number, size)?, size)
            }
        };
        (self.file, self.size, self.number, self.at) = (file, size, number, 0);
        self.segments.push_back((number, self.last));
        self.frame_segment();
        Ok(())
    }

    fn note(&mut self, record: &Record) {
        match record {
            Record::Entry { at, .. } | Record::Cut(at) | Record::Restart(at) => self.last = *at,
            Record::SavedHardState(hard_state) => self.hard_state = *hard_state,
            Record::Segment { .. } => (),
        }
    }

    fn failed(&self, doing: &'static str, source: io::Error) -> WalError {
        WalError::Io(FileError { doing, path: path_of(&self.options.dir, self.number), source })
    }
}

impl Drop for Wal {
    /// Waits for the preallocation thread, so that the log's next owner never finds a segment that
    /// is still being written.
    fn drop(&mut self) {
        std::mem::take(&mut self.next).finish();
    }
}

/// Deletes the segments that [`Wal::cut`] returned.
///
/// # Errors
///
/// [`WalError::Io`]. A later truncation deletes the remaining segments.
pub fn remove_segments(vfs: &dyn Vfs, paths: &[PathBuf]) -> Result<(), WalError> {
    for path in paths {
        if_exists(vfs.remove(path)).map_err(io_error("remove", path))?;
        if let Some(dir) = path.parent() {
            vfs.sync_dir(dir).map_err(io_error("sync", dir))?;
        }
    }
    Ok(())
}

/// Whether a segment contains data after its first frame. This works for a segment of any log.
pub fn holds_more_than_its_first_frame(bytes: &[u8]) -> bool {
    let len = bytes
        .get(8..12)
        .and_then(|len| len.first_chunk())
        .map_or(0, |len| u32::from_le_bytes(*len));
    let first = frame::size_of(usize::try_from(len).unwrap_or(usize::MAX / 2));
    bytes.get(first..).is_some_and(|rest| !frame::is_zero(rest))
}
