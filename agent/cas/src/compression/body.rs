//! The messages of a call, compressed or expanded one by one. One that stays as it is, is not copied.

use bytes::{Buf as _, BufMut as _, Bytes};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use steading_base::off_thread;
use steading_proto::tls::{Pace, Unsent};
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::pieces::{Holding, PREFIX_BYTES, Pieces};

/// Messages of so many bytes are compressed, and none is expanded to more. A batch of blobs fits.
const PLAIN_BYTES_MIN: usize = 4 << 10;
pub(super) const PLAIN_BYTES_MAX: usize = 4 << 20;

const LEVEL: i32 = 1;

/// On a faster line nothing is compressed. At 1 Gbit/s a program took longer so, at 100 Mbit/s less than half the time.
const FAST_BYTES_PER_S: f64 = 50e6;

/// Of a long message so many samples of so many bytes are tried first: archives and layers do not shrink.
const SAMPLES: usize = 16;
const SAMPLE_BYTES: usize = 2 << 10;

/// No message is expanded to more than so many times its length, or a few kilobytes in many calls would take all memory.
/// What shrinks further is filled up.
pub(super) const RATIO_MAX: usize = 16;

// h2 ends a connection on which thousands of smaller frames wait to be read, as those of an empty disk image would.
const _: () = assert!(PLAIN_BYTES_MIN / RATIO_MAX >= 256);

/// Begins a frame of zstd that is passed over: RFC 8878, 3.1.2.
const SKIPPABLE: u32 = 0x184D_2A50;

/// Messages that a process compresses at once. Others go as they are: it is not the line that they would wait for.
static TURNS: Semaphore = Semaphore::const_new(16);

pub(super) enum Change {
    Compress(Pace),
    Expand,
}

pub(super) fn changed(body: Body, change: Change) -> Body {
    // An error's headers have to end its stream.
    if body.is_end_stream() {
        return body;
    }
    let messages =
        Messages { body, change, come: Pieces::default(), ready: Pieces::default(), unsent: None };
    let next = |mut it: Messages| async move { it.frame().await.map(|frame| frame.zip(Some(it))) };
    Body::new(StreamBody::new(futures_util::stream::try_unfold(messages, next)))
}

struct Messages {
    body: Body,
    change: Change,
    /// Read and not yet changed.
    come: Pieces,
    /// What is left of the message that is being passed on.
    ready: Pieces,
    unsent: Option<Unsent>,
}

impl Messages {
    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        while !self.ready.has_remaining() {
            if let Some(message) = self.come.next_message()? {
                self.ready = match (&self.change, message.chunk()[0]) {
                    (Change::Compress(pace), 0) if !pace.is_above(FAST_BYTES_PER_S) => {
                        compress(message.clone()).await.unwrap_or(message)
                    }
                    (Change::Expand, 1) => off_thread(|| expand(message)).await?,
                    _ => message,
                };
                if let Change::Compress(pace) = &self.change {
                    self.unsent = pace.begin(self.ready.remaining() as u64);
                }
                break;
            }
            match self.body.frame().await.transpose()?.map(Frame::into_data).transpose() {
                Ok(Some(data)) => self.come.push(data),
                end => return self.end(end.err()),
            }
        }
        let piece = self.ready.copy_to_bytes(self.ready.chunk().len());
        Ok(Some(Frame::data(match self.unsent.take_if(|_| !self.ready.has_remaining()) {
            Some(_held) => Bytes::from_owner(Holding { piece, _held }),
            None => piece,
        })))
    }

    /// Within a message, only trailers that tell of an error are passed on.
    fn end(&mut self, trailers: Option<Frame<Bytes>>) -> Result<Option<Frame<Bytes>>, Status> {
        let status =
            trailers.as_ref().and_then(Frame::trailers_ref).and_then(Status::from_header_map);
        let is_cut = std::mem::take(&mut self.come).has_remaining();
        match is_cut && status.is_none_or(|it| it.code() == Code::Ok) {
            true => {
                Err(Status::unavailable("the stream ended in the middle of a message; try again"))
            }
            false => Ok(trailers),
        }
    }
}

/// None where it is not worth it.
async fn compress(mut message: Pieces) -> Option<Pieces> {
    message.advance(PREFIX_BYTES);
    let length = message.remaining();
    if !(PLAIN_BYTES_MIN..=PLAIN_BYTES_MAX).contains(&length) {
        return None;
    }
    if length > 2 * SAMPLES * SAMPLE_BYTES {
        shrunk(&samples(message.clone()))?;
    }
    let _turn = TURNS.try_acquire().ok()?;
    off_thread(move || {
        let mut bytes = shrunk(&message.copy_to_bytes(length))?;
        if let Some(lacked) = (length / RATIO_MAX).checked_sub(bytes.len()) {
            bytes.put_u32_le(SKIPPABLE);
            bytes.put_u32_le(lacked as u32);
            bytes.put_bytes(0, lacked);
        }
        Some(framed(true, bytes))
    })
    .await
}

fn samples(mut message: Pieces) -> Vec<u8> {
    let between = message.remaining() / SAMPLES - SAMPLE_BYTES;
    let mut samples = vec![0; SAMPLES * SAMPLE_BYTES];
    for sample in samples.chunks_mut(SAMPLE_BYTES) {
        message.advance(between);
        message.copy_to_slice(sample);
    }
    samples
}

/// By a tenth at least.
fn shrunk(plain: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::compress(plain, LEVEL).ok().filter(|it| it.len() <= plain.len() / 10 * 9)
}

/// What a compressed message of so many bytes may come to.
pub(crate) fn expanded_bytes_max(length: usize) -> usize {
    PLAIN_BYTES_MAX.min(length.saturating_mul(RATIO_MAX))
}

fn expand(mut message: Pieces) -> Result<Pieces, Status> {
    message.advance(PREFIX_BYTES);
    let bytes_max = expanded_bytes_max(message.remaining());
    match zstd::bulk::decompress(&message.copy_to_bytes(message.remaining()), bytes_max) {
        Ok(plain) => Ok(framed(false, plain)),
        Err(error) => Err(Status::invalid_argument(format!(
            "cannot decompress a zstd message within the limit of {bytes_max} bytes ({error}); \
             send it uncompressed"
        ))),
    }
}

fn framed(is_compressed: bool, mut bytes: Vec<u8>) -> Pieces {
    // It may wait for a slow line.
    bytes.shrink_to_fit();
    let prefix = [&[u8::from(is_compressed)][..], &(bytes.len() as u32).to_be_bytes()].concat();
    Pieces::from([prefix.into(), bytes.into()])
}
