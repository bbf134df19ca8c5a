//! The agent's side of a connection from [`crate::github_runner_hooks`]. The client is always a
//! process of the job.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::github_runner_hooks::{END, ERR, HookRequest, HookResult, OUT};
use crate::process::{OutputSink, Stream};

pub(super) const SOCKET: &str = "hooks.sock";

/// Size limit in bytes and timeout for reading a request. A request can contain a step's
/// environment, which the kernel limits to the same size.
const REQUEST_BYTES_MAX: u64 = 2 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum amount of output buffered for a runner that is not reading, in bytes. After an overflow,
/// all further output is dropped, because the gap may have contained `add-mask` commands.
const BACKLOG_BYTES_MAX: usize = 32 << 20;

/// A connection from a hook that has sent its request.
pub(super) struct HookConnection {
    from: BufReader<OwnedReadHalf>,
    to: OwnedWriteHalf,
}

/// Buffers output frames for a [`HookConnection`]. Clones share the buffer.
#[derive(Clone, Default)]
pub(super) struct HookOutput(Arc<(Mutex<Vec<u8>>, Notify)>, Arc<AtomicBool>);

impl HookConnection {
    pub(super) async fn read_request(stream: UnixStream) -> io::Result<(Self, HookRequest)> {
        let (from, to) = stream.into_split();
        let (mut from, mut line) = (BufReader::new(from), Vec::new());
        let mut bounded = (&mut from).take(REQUEST_BYTES_MAX);
        tokio::time::timeout(REQUEST_TIMEOUT, bounded.read_until(b'\n', &mut line)).await??;
        Ok((Self { from, to }, serde_json::from_slice(&line)?))
    }

    /// Runs `work`, and streams its output and then its result to the hook. If the hook
    /// disconnects, `gone` is cancelled, but `work` still runs to completion.
    pub(super) async fn respond(
        mut self,
        (told, gone): (&HookOutput, &CancellationToken),
        work: impl Future<Output = HookResult>,
    ) {
        let ended = CancellationToken::new();
        let work = async {
            let end = serde_json::to_vec(&work.await).unwrap_or_default();
            told.frame(END, &end);
            ended.cancel();
        };
        let (backlog, more) = &*told.0;
        let pass_on = async {
            loop {
                let is_last = ended.is_cancelled();
                let bytes = std::mem::take(&mut *backlog.lock());
                if self.to.write_all(&bytes).await.is_err() || is_last {
                    return;
                }
                more.notified().await;
            }
        };
        let listens = async {
            tokio::select! {
                () = pass_on => (),
                // The hook sends nothing after its request, so this read completes only when it
                // disconnects.
                _ = self.from.read_u8() => (),
            }
            gone.cancel();
        };
        tokio::join!(work, listens);
    }
}

impl HookOutput {
    pub(super) fn line(&self, line: &str) {
        self.clone().write(Stream::Out, format!("{}\n", line.trim_end()).as_bytes());
    }

    pub(super) fn has_dropped(&self) -> bool {
        self.1.load(Ordering::Relaxed)
    }

    /// Sends `why` as an error annotation, and returns a failed result.
    pub(super) fn error(&self, why: &str) -> HookResult {
        let why = why.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
        self.frame(
            OUT,
            format!("{}::error::{why}\n", if self.has_dropped() { "\n" } else { "" }).as_bytes(),
        );
        HookResult { code: 1, ..HookResult::default() }
    }

    fn frame(&self, kind: u8, bytes: &[u8]) {
        let (backlog, more) = &*self.0;
        let head = [kind].into_iter().chain((bytes.len() as u32).to_be_bytes());
        backlog.lock().extend(head.chain(bytes.iter().copied()));
        more.notify_one();
    }
}

impl OutputSink for HookOutput {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        self.1.fetch_or(self.0.0.lock().len() >= BACKLOG_BYTES_MAX, Ordering::Relaxed);
        if !self.has_dropped() {
            self.frame(if stream == Stream::Out { OUT } else { ERR }, bytes);
        }
    }
}
