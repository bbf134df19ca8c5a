//! A message of gRPC, in the frames in which it came.

use std::collections::VecDeque;

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use http_body_util::BodyExt as _;
use tonic::Status;

/// Largest message either way, bytes. Batches stay well below it.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A smaller blob is copied, bytes: that costs less than a frame of its own, which is a call of the system.
pub(crate) const OWN_FRAME_BYTES_MIN: usize = 32 << 10;

/// Before each message: whether it is compressed, and its length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A piece with something that goes when it does: h2 drops it once the kernel has it.
pub(crate) struct Holding<T> {
    pub(crate) piece: Bytes,
    pub(crate) _held: T,
}

impl<T> AsRef<[u8]> for Holding<T> {
    fn as_ref(&self) -> &[u8] {
        &self.piece
    }
}

/// A small body of HTTP; none where it breaks off or has more bytes. It is copied as it comes: `collect` keeps each
/// piece, and with it the whole buffer that it was read into.
pub async fn read_whole(mut body: hyper::body::Incoming, bytes_max: usize) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        whole.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if whole.len() > bytes_max {
            return None;
        }
    }
    Some(whole)
}

/// Buffers that are read as one; none is empty. `http_body_util` has such a list, and adds it up for each field.
#[derive(Clone, Default)]
pub(crate) struct Pieces {
    all: VecDeque<Bytes>,
    length: usize,
}

impl Pieces {
    /// Small ones are joined: each would hold on to the buffer that it was read into.
    pub(crate) fn push(&mut self, piece: Bytes) {
        self.length += piece.len();
        match self.all.back_mut() {
            _ if piece.is_empty() => (),
            Some(last) if last.len().max(piece.len()) < OWN_FRAME_BYTES_MIN => {
                let mut joined = BytesMut::from(std::mem::take(last));
                joined.extend_from_slice(&piece);
                *last = joined.freeze();
            }
            _ => self.all.push_back(piece),
        }
    }

    /// How they begin, if there are so many bytes.
    pub(crate) fn first<const N: usize>(&self) -> Option<[u8; N]> {
        Vec::from_iter(self.all.iter().flatten().copied().take(N)).try_into().ok()
    }

    /// Takes the next message with its prefix, once all of it has come.
    pub(crate) fn next_message(&mut self) -> Result<Option<Self>, Status> {
        let Some([_, length @ ..]) = self.first::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if length > MESSAGE_BYTES_MAX {
            let why = format!("message of {length} bytes exceeds the limit of {MESSAGE_BYTES_MAX}");
            return Err(Status::out_of_range(why));
        }
        let length = PREFIX_BYTES + length;
        Ok((self.remaining() >= length).then(|| self.split_to(length)))
    }

    pub(crate) fn into_each(self) -> impl Iterator<Item = Bytes> {
        self.all.into_iter()
    }

    /// Takes the first so many bytes, of which there are enough.
    pub(crate) fn split_to(&mut self, length: usize) -> Self {
        let (mut all, rest) = (VecDeque::new(), self.length - length);
        while self.length > rest {
            all.push_back(self.copy_to_bytes(self.chunk().len().min(self.length - rest)));
        }
        Self { all, length }
    }
}

impl<const N: usize> From<[Bytes; N]> for Pieces {
    fn from(all: [Bytes; N]) -> Self {
        let mut pieces = Self::default();
        all.into_iter().for_each(|it| pieces.push(it));
        pieces
    }
}

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.length
    }

    fn chunk(&self) -> &[u8] {
        self.all.front().map_or(&[], |first| first)
    }

    fn advance(&mut self, mut count: usize) {
        self.length -= count;
        while let Some(first) = self.all.front_mut() {
            if count < first.len() {
                return first.advance(count);
            }
            count -= first.len();
            self.all.pop_front();
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if let Some(part) =
            self.all.front().filter(|it| count <= it.len()).map(|it| it.slice(..count))
        {
            self.advance(count);
            return part;
        }
        let mut joined = BytesMut::with_capacity(count);
        joined.put(self.take(count));
        joined.freeze()
    }
}
