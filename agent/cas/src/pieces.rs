//! A message of gRPC, in the frames in which it came.

use std::collections::VecDeque;

use bytes::{Buf, BufMut as _, Bytes, BytesMut};

/// Largest message either way, bytes. Batches stay well below it.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A smaller blob is copied, bytes: that costs less than a frame of its own, which is a call of the system.
pub(crate) const OWN_FRAME_BYTES_MIN: usize = 32 << 10;

/// Buffers that are read as one; none is empty. `http_body_util` has such a list, and adds it up for each field.
#[derive(Default)]
pub(crate) struct Pieces {
    all: VecDeque<Bytes>,
    length: usize,
}

impl Pieces {
    pub(crate) fn push(&mut self, piece: Bytes) {
        self.length += piece.len();
        self.all.extend(Some(piece).filter(|it| !it.is_empty()));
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
