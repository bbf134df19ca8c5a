//! Compresses or decompresses the messages of a gRPC body one at a time. Unchanged messages are not
//! copied.

use bytes::{Buf as _, BufMut as _, Bytes};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use steading_base::off_thread;
use steading_proto::tls::{PendingSend, ThroughputMeter};
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::transport::message_buffers::{BufferList, GuardedBytes, PREFIX_BYTES};

/// Only messages within this size range are compressed, and no message may decompress to more than
/// the maximum. The maximum fits a batch of blobs.
const PLAIN_BYTES_MIN: usize = 4 << 10;
pub(super) const PLAIN_BYTES_MAX: usize = 4 << 20;

const LEVEL: i32 = 1;

/// Compression is skipped on links faster than this rate. In measurements, compression slowed the
/// transfer of a binary at 1 Gbit/s, and more than halved the time at 100 Mbit/s.
const FAST_BYTES_PER_S: f64 = 50e6;

/// Number and size of the samples that are compressed first, to test whether a long message is
/// worth compressing. Archives and container image layers are not.
const SAMPLES: usize = 16;
const SAMPLE_BYTES: usize = 2 << 10;

/// Maximum ratio of decompressed to compressed size. Without this limit, many calls of a few
/// kilobytes each could exhaust memory. The sender pads a message that compresses better.
pub(super) const RATIO_MAX: usize = 16;

// Keep compressed messages at 256 bytes or more, because h2 closes a connection that has thousands
// of smaller unread frames. Without padding, an empty disk image would compress to such frames.
const _: () = assert!(PLAIN_BYTES_MIN / RATIO_MAX >= 256);

/// Magic number of a skippable zstd frame (RFC 8878, section 3.1.2), which is used for padding.
const SKIPPABLE: u32 = 0x184D_2A50;

/// Limits how many messages this process compresses at once. Further messages are sent
/// uncompressed, because the CPU is then the bottleneck instead of the network.
static COMPRESSION_PERMITS: Semaphore = Semaphore::const_new(16);

pub(super) enum Transform {
    Compress(ThroughputMeter),
    Decompress,
}

pub(super) fn transformed(body: Body, change: Transform) -> Body {
    // Return an empty body as it is. A gRPC error response has only headers, which must end the
    // stream, and a wrapped body would not be recognized as empty.
    if body.is_end_stream() {
        return body;
    }
    let messages = Messages {
        body,
        change,
        input: BufferList::default(),
        ready: BufferList::default(),
        unsent: None,
    };
    let next = |mut it: Messages| async move { it.frame().await.map(|frame| frame.zip(Some(it))) };
    Body::new(StreamBody::new(futures_util::stream::try_unfold(messages, next)))
}

struct Messages {
    body: Body,
    change: Transform,
    /// Input that has been read but not yet transformed.
    input: BufferList,
    /// The remaining bytes of the current output message.
    ready: BufferList,
    unsent: Option<PendingSend>,
}

impl Messages {
    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        while !self.ready.has_remaining() {
            if let Some(message) = self.input.next_message()? {
                self.ready = match (&self.change, message.chunk()[0]) {
                    (Transform::Compress(pace), 0) if !pace.is_above(FAST_BYTES_PER_S) => {
                        compress(message.clone()).await.unwrap_or(message)
                    }
                    (Transform::Decompress, 1) => off_thread(|| decompress(message)).await?,
                    _ => message,
                };
                if let Transform::Compress(pace) = &self.change {
                    self.unsent = pace.begin(self.ready.remaining() as u64);
                }
                break;
            }
            match self.body.frame().await.transpose()?.map(Frame::into_data).transpose() {
                Ok(Some(data)) => self.input.push(data),
                end => return self.end(end.err()),
            }
        }
        let piece = self.ready.copy_to_bytes(self.ready.chunk().len());
        Ok(Some(Frame::data(match self.unsent.take_if(|_| !self.ready.has_remaining()) {
            Some(_held) => Bytes::from_owner(GuardedBytes { piece, _held }),
            None => piece,
        })))
    }

    /// Handles the end of the input. A stream that ends in the middle of a message is an error,
    /// unless its trailers already report one.
    fn end(&mut self, trailers: Option<Frame<Bytes>>) -> Result<Option<Frame<Bytes>>, Status> {
        let status =
            trailers.as_ref().and_then(Frame::trailers_ref).and_then(Status::from_header_map);
        let is_cut = std::mem::take(&mut self.input).has_remaining();
        match is_cut && status.is_none_or(|it| it.code() == Code::Ok) {
            true => {
                Err(Status::unavailable("the stream ended in the middle of a message; try again"))
            }
            false => Ok(trailers),
        }
    }
}

/// Compresses a message. Returns `None` if the message should be sent uncompressed.
async fn compress(mut message: BufferList) -> Option<BufferList> {
    message.advance(PREFIX_BYTES);
    let length = message.remaining();
    if !(PLAIN_BYTES_MIN..=PLAIN_BYTES_MAX).contains(&length) {
        return None;
    }
    if length > 2 * SAMPLES * SAMPLE_BYTES {
        compress_if_smaller(&samples(message.clone()))?;
    }
    let _turn = COMPRESSION_PERMITS.try_acquire().ok()?;
    off_thread(move || {
        let mut bytes = compress_if_smaller(&message.copy_to_bytes(length))?;
        if let Some(lacked) = (length / RATIO_MAX).checked_sub(bytes.len()) {
            bytes.put_u32_le(SKIPPABLE);
            bytes.put_u32_le(lacked as u32);
            bytes.put_bytes(0, lacked);
        }
        Some(framed(true, bytes))
    })
    .await
}

fn samples(mut message: BufferList) -> Vec<u8> {
    let between = message.remaining() / SAMPLES - SAMPLE_BYTES;
    let mut samples = vec![0; SAMPLES * SAMPLE_BYTES];
    for sample in samples.chunks_mut(SAMPLE_BYTES) {
        message.advance(between);
        message.copy_to_slice(sample);
    }
    samples
}

/// Compresses `plain`. Returns `None` if compression saves less than 10%.
fn compress_if_smaller(plain: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::compress(plain, LEVEL).ok().filter(|it| it.len() <= plain.len() / 10 * 9)
}

/// The maximum allowed decompressed size of a compressed message of `length` bytes.
pub(crate) fn decompressed_bytes_max(length: usize) -> usize {
    PLAIN_BYTES_MAX.min(length.saturating_mul(RATIO_MAX))
}

fn decompress(mut message: BufferList) -> Result<BufferList, Status> {
    message.advance(PREFIX_BYTES);
    let bytes_max = decompressed_bytes_max(message.remaining());
    match zstd::bulk::decompress(&message.copy_to_bytes(message.remaining()), bytes_max) {
        Ok(plain) => Ok(framed(false, plain)),
        Err(error) => Err(Status::invalid_argument(format!(
            "cannot decompress a zstd message within the limit of {bytes_max} bytes ({error}); \
             send it uncompressed"
        ))),
    }
}

fn framed(is_compressed: bool, mut bytes: Vec<u8>) -> BufferList {
    // Release spare capacity, because the message may stay queued for a long time on a slow link.
    bytes.shrink_to_fit();
    let prefix = [&[u8::from(is_compressed)][..], &(bytes.len() as u32).to_be_bytes()].concat();
    BufferList::from([prefix.into(), bytes.into()])
}
