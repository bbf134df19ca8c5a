//! Buffers for the middleware that handles whole gRPC messages before tonic decodes them: the limit
//! on repeated fields, and compression.
//!
//! The buffers keep the received HTTP/2 frames instead of copying them into one allocation. The
//! memory budget charges for two copies of a message, so the middleware must not add a third.

use std::collections::VecDeque;

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use http_body_util::BodyExt as _;
use tonic::Status;

/// Maximum size of a request or response message. Batches stay well below this limit.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Data smaller than this is copied into a shared frame. Copying is cheaper than the system call
/// that a separate frame would need.
pub(crate) const OWN_FRAME_BYTES_MIN: usize = 32 << 10;

/// Size of the gRPC message prefix, which holds a compression flag and the message's length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A buffer with an attached guard. h2 drops the buffer, and therefore the guard, once the bytes
/// have been passed to the kernel.
pub(crate) struct GuardedBytes<T> {
    pub(crate) piece: Bytes,
    pub(crate) _held: T,
}

impl<T> AsRef<[u8]> for GuardedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.piece
    }
}

/// Reads a small HTTP body into memory. Returns `None` if the body is interrupted or exceeds
/// `bytes_max`.
///
/// Each frame is copied on arrival. `collect` would retain every frame, and with it the whole read
/// buffer that the frame points into.
pub async fn read_small_body(
    mut body: impl hyper::body::Body<Data = Bytes> + Unpin,
    bytes_max: usize,
) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        whole.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if whole.len() > bytes_max {
            return None;
        }
    }
    Some(whole)
}

/// A list of non-empty buffers that is read as one [`Buf`]. The similar type in `http_body_util`
/// recomputes its total length for every decoded field.
#[derive(Clone, Default)]
pub(crate) struct BufferList {
    all: VecDeque<Bytes>,
    length: usize,
}

impl BufferList {
    /// Appends a buffer. Small buffers are merged by copying, because each would otherwise keep its
    /// whole read buffer alive.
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

    /// Returns the first `N` bytes without consuming them, or `None` if there are fewer.
    pub(crate) fn first<const N: usize>(&self) -> Option<[u8; N]> {
        Vec::from_iter(self.all.iter().flatten().copied().take(N)).try_into().ok()
    }

    /// Removes and returns the next gRPC message, including its prefix. Returns `None` if the
    /// message is still incomplete.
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

    pub(crate) fn into_buffers(self) -> impl Iterator<Item = Bytes> {
        self.all.into_iter()
    }

    /// Removes and returns the first `length` bytes. The list must hold at least that many bytes.
    pub(crate) fn split_to(&mut self, length: usize) -> Self {
        let (mut all, rest) = (VecDeque::new(), self.length - length);
        while self.length > rest {
            all.push_back(self.copy_to_bytes(self.chunk().len().min(self.length - rest)));
        }
        Self { all, length }
    }
}

impl<const N: usize> From<[Bytes; N]> for BufferList {
    fn from(all: [Bytes; N]) -> Self {
        let mut pieces = Self::default();
        all.into_iter().for_each(|it| pieces.push(it));
        pieces
    }
}

impl Buf for BufferList {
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
