//! The on-disk format of one log write: a checksummed frame of records.
//!
//! ```text
//! 00  mark   u32   four bytes of the log's ID, never zero
//! 04  crc    u32   CRC-32C of the log's ID and all later bytes, including padding
//! 08  len    u32   payload length in bytes
//! 12  kind   u32   1; any other value is a later format
//! 16  seq    u64   sequence number, from 1 without gaps
//! 24  synced u64   last frame that was synced when this frame was written
//! 32  payload, padded with zeros to a multiple of 8
//! ```
//!
//! All integers are little-endian. The log's random ID is part of the checksum, so neither another
//! log's frames nor bytes chosen by a client can pass as a frame.

use bytes::Bytes;
use steading_model::codec::{Decode, DecodeError, Encode, Reader, encode_bytes};

/// Size of a frame's header, in bytes.
pub(crate) const HEADER: usize = 32;

/// Alignment of frames, in bytes.
pub(crate) const ALIGN: usize = 8;

/// The only frame format. An intact frame of another format causes an error and is never erased.
pub(crate) const KIND: u32 = 1;

/// The highest entry kind. Kind 0 is a normal entry, and kinds 1 and 2 are membership changes.
pub(crate) const ENTRY_KIND_MAX: u8 = 2;

/// A random ID of a log, derived from the replica's `node.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogId(pub [u8; 16]);

impl LogId {
    /// Returns the marker in the first four bytes of every frame.
    fn mark(self) -> u32 {
        let [a, b, c, d, ..] = self.0;
        // The marker must not be zero, because unused segment space is zero-filled.
        u32::from_le_bytes([a, b, c, d | 1])
    }
}

/// A log index and the term of the entry at that index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

/// Raft's hard state: the data besides entries that must survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SavedHardState {
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
}

/// One record in a frame's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The first record of each segment, with the log's position and hard state at that point.
    Segment { number: u64, size: u64, last: Position, hard_state: SavedHardState },
    /// The next log entry.
    Entry { at: Position, kind: u8, context: Bytes, data: Bytes },
    /// A new hard state.
    SavedHardState(SavedHardState),
    /// Discards the entries after this position, because they conflict with a new leader's log.
    Cut(Position),
    /// Discards all earlier entries. The log continues after this position, the last entry of a
    /// snapshot.
    Restart(Position),
}

/// A verified frame that borrows its payload.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub kind: u32,
    pub seq: u64,
    pub synced: u64,
    pub payload: &'a [u8],
    /// The frame's total size, including the header and padding.
    pub size: usize,
}

/// Appends a frame to `out`, whose length must be aligned.
pub(crate) fn write(
    out: &mut Vec<u8>,
    id: LogId,
    seq: u64,
    synced: u64,
    payload: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.resize(start + HEADER, 0);
    payload(out);
    let len = out.len() - start - HEADER;
    out.resize(start + size_of(len), 0);
    let frame = &mut out[start..];
    frame[0..4].copy_from_slice(&id.mark().to_le_bytes());
    // The cast is safe, because callers split writes far below 4 GiB.
    frame[8..12].copy_from_slice(&(len as u32).to_le_bytes());
    frame[12..16].copy_from_slice(&KIND.to_le_bytes());
    frame[16..24].copy_from_slice(&seq.to_le_bytes());
    frame[24..32].copy_from_slice(&synced.to_le_bytes());
    let crc = checksum(id, &frame[8..]);
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the total size of a frame whose payload has `payload` bytes.
pub(crate) const fn size_of(payload: usize) -> usize {
    HEADER + payload.next_multiple_of(ALIGN)
}

/// Parses the frame at the start of `bytes`. Returns `None` if no intact frame starts there.
pub(crate) fn read(id: LogId, bytes: &[u8]) -> Option<Frame<'_>> {
    let word = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..at + 4)?.first_chunk()?));
    let long = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..at + 8)?.first_chunk()?));
    if word(0)? != id.mark() {
        return None;
    }
    let len = usize::try_from(word(8)?).ok()?;
    let size = HEADER.checked_add(len.checked_next_multiple_of(ALIGN)?)?;
    let frame = bytes.get(..size)?;
    if word(4)? != checksum(id, &frame[8..]) {
        return None;
    }
    Some(Frame {
        kind: word(12)?,
        seq: long(16)?,
        synced: long(24)?,
        payload: &frame[HEADER..HEADER + len],
        size,
    })
}

/// Scans `bytes` for intact frames at any aligned offset, and returns their highest `synced` value.
pub(crate) fn highest_synced(id: LogId, bytes: &[u8]) -> Option<u64> {
    let mark = id.mark().to_le_bytes();
    let mut highest = None;
    let mut at = 0;
    while at + HEADER <= bytes.len() {
        let block = &bytes[at..bytes.len().min(at + BLOCK)];
        if at % BLOCK == 0 && is_zero(block) {
            at += BLOCK;
            continue;
        }
        if bytes[at..].starts_with(&mark)
            && let Some(frame) = read(id, &bytes[at..])
        {
            highest = highest.max(Some(frame.synced));
            at += frame.size;
            continue;
        }
        at += ALIGN;
    }
    highest
}

/// Number of bytes that are compared with zeros at once.
const BLOCK: usize = 4096;

/// Whether all bytes are zero. Comparing whole blocks is fast even in unoptimized builds.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    bytes.chunks(BLOCK).all(|block| *block == ZEROS[..block.len()])
}

/// Returns the length of `bytes` without its trailing zeros.
pub(crate) fn used(bytes: &[u8]) -> usize {
    let mut end = bytes.len();
    while end > 0 {
        let from = (end - 1) / BLOCK * BLOCK;
        if !is_zero(&bytes[from..end])
            && let Some(last) = bytes[from..end].iter().rposition(|byte| *byte != 0)
        {
            return from + last + 1;
        }
        end = from;
    }
    0
}

fn checksum(id: LogId, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&id.0), bytes)
}

impl Encode for Position {
    fn encode(&self, out: &mut Vec<u8>) {
        self.index.encode(out);
        self.term.encode(out);
    }
}

impl Decode for Position {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { index: u64::decode(reader)?, term: u64::decode(reader)? })
    }
}

impl Encode for SavedHardState {
    fn encode(&self, out: &mut Vec<u8>) {
        self.term.encode(out);
        self.vote.encode(out);
        self.commit.encode(out);
    }
}

impl Decode for SavedHardState {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            term: u64::decode(reader)?,
            vote: u64::decode(reader)?,
            commit: u64::decode(reader)?,
        })
    }
}

impl Encode for Record {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Segment { number, size, last, hard_state } => {
                out.push(1);
                number.encode(out);
                size.encode(out);
                last.encode(out);
                hard_state.encode(out);
            }
            Self::Entry { at, kind, context, data } => {
                out.push(2);
                at.encode(out);
                out.push(*kind);
                encode_bytes(out, context);
                encode_bytes(out, data);
            }
            Self::SavedHardState(hard_state) => {
                out.push(3);
                hard_state.encode(out);
            }
            Self::Cut(after) => {
                out.push(4);
                after.encode(out);
            }
            Self::Restart(at) => {
                out.push(5);
                at.encode(out);
            }
        }
    }
}

impl Decode for Record {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let [kind] = reader.array()?;
        Ok(match kind {
            1 => Self::Segment {
                number: u64::decode(reader)?,
                size: u64::decode(reader)?,
                last: Position::decode(reader)?,
                hard_state: SavedHardState::decode(reader)?,
            },
            2 => Self::Entry {
                at: Position::decode(reader)?,
                kind: reader.array::<1>()?[0],
                context: Bytes::copy_from_slice(reader.bytes()?),
                data: Bytes::copy_from_slice(reader.bytes()?),
            },
            3 => Self::SavedHardState(SavedHardState::decode(reader)?),
            4 => Self::Cut(Position::decode(reader)?),
            5 => Self::Restart(Position::decode(reader)?),
            number => {
                return Err(DecodeError::Variant { name: "Record", number: u64::from(number) });
            }
        })
    }
}

/// Decodes the records of a payload.
///
/// # Errors
///
/// [`DecodeError`], which never occurs for a payload that this module encoded.
pub(crate) fn records(payload: &[u8]) -> Result<Vec<Record>, DecodeError> {
    let mut reader = Reader::new(payload);
    let mut records = Vec::new();
    while !reader.is_empty() {
        records.push(Record::decode(&mut reader)?);
    }
    Ok(records)
}
