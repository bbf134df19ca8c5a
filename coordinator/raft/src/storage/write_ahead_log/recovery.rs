//! Opens an existing log. Reads its records, distinguishes a torn tail from corruption, and repairs
//! a torn tail.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use steading_base::io_error;

use super::frame::{self, ALIGN, Position, Record, SavedHardState};
use super::segment::{NextSegment, number_of, path_of, zero};
use super::{SEGMENT_BYTES_MIN, Wal, WalError, WalOptions};
use crate::storage::file_system::{Vfs, VfsFile};

/// Size of each read from a segment file.
const READ_BYTES: usize = 32 << 10;

/// The content of a log at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The position just before the first entry.
    pub base: Position,
    /// The entries after `base`, without gaps.
    pub entries: Vec<Record>,
    pub hard_state: SavedHardState,
    /// True if a torn tail was found and erased.
    pub torn: bool,
}

/// A segment file and its content.
struct Segment {
    number: u64,
    file: Box<dyn VfsFile>,
    /// The whole content. The zero-filled part uses no physical memory, because its pages are never
    /// written.
    bytes: Vec<u8>,
    /// The length of `bytes` without trailing zeros.
    used: usize,
}

impl Segment {
    fn read(number: u64, file: Box<dyn VfsFile>) -> std::io::Result<Self> {
        let size = usize::try_from(file.size()?).map_err(std::io::Error::other)?;
        let (mut bytes, mut piece, mut used) = (vec![0; size], [0; READ_BYTES], 0);
        for at in (0..size).step_by(READ_BYTES) {
            let piece = &mut piece[..READ_BYTES.min(size - at)];
            if file.read_at(at as u64, piece)? < piece.len() {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let filled = frame::used(piece);
            if filled > 0 {
                used = at + filled;
                bytes[at..used].copy_from_slice(&piece[..filled]);
            }
        }
        Ok(Self { number, file, bytes, used })
    }
}

/// The state of a scan through the log's frames.
struct LogScan {
    recovered: Recovered,
    segments: VecDeque<(u64, Position)>,
    last: Position,
    seq: u64,
    /// The highest sequence number that a later frame records as synced.
    proven: u64,
    /// The index in `files` of the segment with the last intact frame. `end` is the offset at which
    /// that frame ends.
    active: usize,
    end: usize,
    /// The offset in the active segment of the first frame that is not proven synced.
    unproven: usize,
}

impl Wal {
    /// Opens the log, erases a torn tail, and makes all remaining frames durable.
    ///
    /// # Errors
    ///
    /// [`WalError::Missing`], [`WalError::Damaged`] or [`WalError::Inconsistent`] if the log is
    /// corrupt, in which case it is left unchanged. Otherwise [`WalError::Io`].
    pub fn open(vfs: Arc<dyn Vfs>, options: WalOptions) -> Result<(Self, Recovered), WalError> {
        let mut files = read_segments(&*vfs, &options)?;
        let reading = read(&options, &files)?;
        let (at, size) = repair_tail(&*vfs, &options, &mut files, &reading)?;
        // At most one preallocated segment follows the active segment.
        let next = match files.split_off(reading.active + 1).pop() {
            Some(next) => NextSegment::Ready(next.file, next.bytes.len() as u64),
            None => NextSegment::None,
        };
        let Some(active) = files.pop() else {
            return Err(missing(&options.dir, "no segments found"));
        };
        let wal = Self {
            vfs,
            number: active.number,
            file: active.file,
            size,
            at,
            seq: reading.seq,
            synced: reading.seq,
            sealed: reading.proven == reading.seq,
            last: reading.last,
            hard_state: reading.recovered.hard_state,
            segments: reading.segments,
            next,
            buffer: Vec::new(),
            options,
        };
        Ok((wal, reading.recovered))
    }
}

fn missing(dir: &Path, what: &'static str) -> WalError {
    WalError::Missing { dir: dir.to_owned(), what }
}

fn read_segments(vfs: &dyn Vfs, options: &WalOptions) -> Result<Vec<Segment>, WalError> {
    let names = vfs.list(&options.dir).map_err(io_error("read", &options.dir))?;
    let mut files: Vec<Segment> = Vec::new();
    for number in names.iter().filter_map(|name| number_of(name)) {
        if files.last().is_some_and(|before| before.number + 1 != number) {
            return Err(missing(&options.dir, "a segment in the middle is missing"));
        }
        let path = path_of(&options.dir, number);
        let file = vfs.open(&path).map_err(io_error("open", &path))?;
        files.push(Segment::read(number, file).map_err(io_error("read", &path))?);
    }
    Ok(files)
}

/// Reads all intact frames in sequence, and then checks that the remainder is not corruption.
fn read(options: &WalOptions, files: &[Segment]) -> Result<LogScan, WalError> {
    let id = options.id;
    let Some(oldest) = files.first() else {
        return Err(missing(&options.dir, "no segments found"));
    };
    let Some(first) = frame::read(id, &oldest.bytes) else {
        return Err(missing(
            &options.dir,
            "the oldest segment does not start with a frame of this log",
        ));
    };
    let mut reading = LogScan {
        recovered: Recovered {
            base: Position::default(),
            entries: Vec::new(),
            hard_state: SavedHardState::default(),
            torn: false,
        },
        segments: VecDeque::new(),
        last: Position::default(),
        seq: first.seq - first.seq.min(1),
        proven: first.seq - first.seq.min(1),
        active: 0,
        end: 0,
        unproven: 0,
    };
    let mut starts: Vec<(u64, usize, usize)> = Vec::new();
    for (position, segment) in files.iter().enumerate() {
        let mut at = 0;
        while let Some(found) = frame::read(id, &segment.bytes[at..]) {
            if found.seq != reading.seq + 1 {
                break;
            }
            reading.frame(options, segment, &found)?;
            starts.push((found.seq, position, at));
            at += found.size;
            (reading.active, reading.end) = (position, at);
        }
        if at == 0 {
            break;
        }
    }
    reading.unproven = starts
        .iter()
        .find(|(seq, position, _)| *seq > reading.proven && *position == reading.active)
        .map_or(reading.end, |(_, _, at)| *at);
    reading.check_tail(options, files)?;
    Ok(reading)
}

impl LogScan {
    /// Applies the records of the next frame.
    fn frame(
        &mut self,
        options: &WalOptions,
        segment: &Segment,
        found: &frame::Frame<'_>,
    ) -> Result<(), WalError> {
        let wrong = |what| WalError::Inconsistent {
            path: path_of(&options.dir, segment.number),
            seq: found.seq,
            what,
        };
        if found.kind != frame::KIND {
            return Err(wrong("the frame has a newer format"));
        }
        let records =
            frame::records(found.payload).map_err(|_| wrong("a record cannot be decoded"))?;
        self.seq = found.seq;
        self.proven = self.proven.max(found.synced);
        for record in records {
            self.record(segment, record).map_err(wrong)?;
        }
        Ok(())
    }

    fn record(&mut self, segment: &Segment, record: Record) -> Result<(), &'static str> {
        let entries = &mut self.recovered.entries;
        match record {
            Record::Segment { number, size, last, hard_state } => {
                if number != segment.number {
                    return Err("a segment's number does not match its file name");
                }
                if size != segment.bytes.len() as u64 {
                    return Err("a segment's recorded size does not match its file size");
                }
                if self.segments.is_empty() {
                    (self.recovered.base, self.last) = (last, last);
                    self.recovered.hard_state = hard_state;
                } else if last != self.last {
                    return Err("a segment does not start where the previous segment ends");
                }
                self.segments.push_back((number, last));
            }
            Record::Entry { at, kind, .. } => {
                if kind > frame::ENTRY_KIND_MAX {
                    return Err("an entry has an unknown type");
                }
                if at.index != self.last.index + 1 || at.term < self.last.term {
                    return Err("an entry does not follow the previous entry");
                }
                self.last = at;
                entries.push(record);
            }
            Record::SavedHardState(hard_state) => self.recovered.hard_state = hard_state,
            Record::Cut(after) => {
                if after.index > self.last.index {
                    return Err("a truncation point is beyond the end of the log");
                }
                match after.index.checked_sub(self.recovered.base.index) {
                    Some(kept) => entries.truncate(kept as usize),
                    // The truncation point is in a deleted segment, so all entries read so far are
                    // discarded.
                    None => {
                        entries.clear();
                        self.recovered.base = after;
                    }
                }
                self.last = after;
            }
            Record::Restart(at) => {
                entries.clear();
                (self.recovered.base, self.last) = (at, at);
            }
        }
        Ok(())
    }

    /// Fails if a frame after the last intact frame proves that more frames were once on the disk.
    fn check_tail(&mut self, options: &WalOptions, files: &[Segment]) -> Result<(), WalError> {
        for (position, segment) in files.iter().enumerate().skip(self.active) {
            let from = if position == self.active { self.end } else { 0 };
            let rest = if segment.used > from { &segment.bytes[from..] } else { &[] };
            let later = frame::highest_synced(options.id, rest).unwrap_or(0);
            if later.max(self.proven) > self.seq {
                return Err(WalError::Damaged {
                    path: path_of(&options.dir, files[self.active].number),
                    offset: self.end as u64,
                    seq: self.seq + 1,
                });
            }
            self.recovered.torn |= !rest.is_empty();
        }
        Ok(())
    }
}

/// Repairs the end of the log. Erases the torn tail, rewrites frames that are not proven synced,
/// deletes unused segments, and syncs. Returns the offset of the next frame and the active
/// segment's size.
fn repair_tail(
    vfs: &dyn Vfs,
    options: &WalOptions,
    files: &mut Vec<Segment>,
    reading: &LogScan,
) -> Result<(u64, u64), WalError> {
    let keep = reading.active + 1;
    // Keep one fully preallocated segment. Any other segment is re-created when needed.
    let reusable = files.get(keep).is_some_and(|next| {
        next.bytes.len() as u64 >= options.segment_bytes.max(SEGMENT_BYTES_MIN) && next.used == 0
    });
    let kept = keep + usize::from(reusable);
    // Delete the newest first and sync after each, so that a power failure cannot leave a gap.
    while files.len() > kept {
        if let Some(segment) = files.pop() {
            let path = path_of(&options.dir, segment.number);
            vfs.remove(&path).map_err(io_error("remove", &path))?;
            vfs.sync_dir(&options.dir).map_err(io_error("sync", &options.dir))?;
        }
    }
    if reusable && let Some(next) = files.last_mut() {
        // The process that preallocated the segment may have been killed before syncing it.
        let path = path_of(&options.dir, next.number);
        next.file.sync_all().map_err(io_error("sync", &path))?;
        vfs.sync_dir(&options.dir).map_err(io_error("sync", &options.dir))?;
    }

    let active = &mut files[reading.active];
    let path = path_of(&options.dir, active.number);
    let (end, used, size) = (reading.end, active.used, active.bytes.len());
    assert_eq!(end % ALIGN, 0, "frames are padded");
    let file = &mut active.file;
    if reading.unproven < end {
        file.write_at(reading.unproven as u64, &active.bytes[reading.unproven..end])
            .map_err(io_error("write", &path))?;
    }
    if used > end {
        zero(&mut **file, end as u64, used as u64).map_err(io_error("write", &path))?;
    }
    if reading.unproven < end || used > end {
        // `fdatasync` is enough, because the segment's blocks were allocated durably beforehand.
        file.sync_data().map_err(io_error("sync", &path))?;
    }
    Ok((end as u64, size as u64))
}
