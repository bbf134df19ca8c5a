//! Buffers a command's output ahead of a slow reader, such as a pager.
//!
//! A pager stays open for as long as the user reads. Without the buffer, a command that reads local
//! runs would keep their state directory locked for that time. A command that reads from a
//! `stead run` in progress would lose output when that process exits.
//!
//! The buffer works by redirecting the file descriptors, so that stderr keeps its order relative to
//! stdout if both go to the same pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _, stderr, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::thread::JoinHandle;

use nix::libc::PIPE_BUF;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{dup2_stderr, dup2_stdout};

/// Maximum number of buffered bytes. When the buffer is full, the command blocks until the reader
/// catches up.
const BUFFER_BYTES_MAX: usize = 128 << 20;

/// Redirects stdout through an in-memory buffer. Dropping this value blocks until the reader has
/// read everything or has closed the pipe.
#[derive(Debug)]
pub(crate) struct PagerBuffer {
    reader: File,
    /// True if stderr goes to the same pipe as stdout, as with `2>&1`. Both streams then share the
    /// buffer.
    has_stderr: bool,
    /// The copying thread, and a pipe whose closing stops the thread. The thread cannot wait for
    /// end of file on stdout, because other processes may have inherited that descriptor.
    thread: Option<(PipeWriter, JoinHandle<io::Result<()>>)>,
}

impl PagerBuffer {
    /// Starts buffering. Returns `None` if stdout is not a pipe or the redirection fails.
    pub(crate) fn begin() -> Option<Self> {
        let open = |it: &dyn AsFd| it.as_fd().try_clone_to_owned().ok().map(File::from);
        let pipe = |it: &File| {
            it.metadata().ok().filter(|it| it.file_type().is_fifo()).map(|it| (it.dev(), it.ino()))
        };
        let reader = open(&stdout())?;
        let has_stderr = Some(pipe(&reader)?) == pipe(&open(&stderr())?);
        let ((from, ours), (ended, end)) = io::pipe().ok().zip(io::pipe().ok())?;
        let to = reader.try_clone().ok()?;
        let thread = std::thread::Builder::new().name("spool".to_owned());
        let thread = thread.spawn(move || copy_buffered(from, to, &ended)).ok()?;
        let spool = Self { reader, has_stderr, thread: Some((end, thread)) };
        spool.redirect_to(&ours).ok()?;
        Some(spool)
    }

    fn redirect_to(&self, pipe: &impl AsFd) -> nix::Result<()> {
        dup2_stdout(pipe)?;
        if self.has_stderr { dup2_stderr(pipe) } else { Ok(()) }
    }
}

impl Drop for PagerBuffer {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.thread.take() {
            drop(end);
            // Ignore the thread's error, which means that the reader has already exited.
            let _ = thread.join();
        }
        let _ = self.redirect_to(&self.reader);
    }
}

/// Copies `from` to `to` through the buffer, until `ended` is closed and the buffer is empty.
///
/// Returns early if the reader closes `to`. Dropping `from` then gives the writer a broken pipe.
fn copy_buffered(mut from: PipeReader, mut to: File, ended: &PipeReader) -> io::Result<()> {
    let (mut buffer, mut part, mut is_over) = (VecDeque::new(), vec![0; 64 << 10], false);
    loop {
        let when = |is_so: bool, flags| if is_so { flags } else { PollFlags::empty() };
        let mut waits = [
            PollFd::new(from.as_fd(), when(buffer.len() < BUFFER_BYTES_MAX, PollFlags::POLLIN)),
            PollFd::new(to.as_fd(), when(!buffer.is_empty(), PollFlags::POLLOUT)),
            PollFd::new(ended.as_fd(), PollFlags::empty()),
        ];
        let is_done = is_over && buffer.is_empty();
        let timeout = if is_done { PollTimeout::ZERO } else { PollTimeout::NONE };
        match poll(&mut waits[..3 - usize::from(is_over)], timeout) {
            Err(nix::Error::EINTR) => continue,
            polled => polled?,
        };
        let [input, output, end] = waits.map(|it| it.revents().unwrap_or(PollFlags::POLLERR));
        if output.contains(PollFlags::POLLERR) || is_done && !input.contains(PollFlags::POLLIN) {
            return Ok(());
        }
        is_over |= !end.is_empty();
        // Prefer writing to reading, so that the buffer stays small if the reader keeps up.
        if output.contains(PollFlags::POLLOUT) {
            // A writable pipe accepts `PIPE_BUF` bytes without blocking.
            let (first, _) = buffer.as_slices();
            match to.write(&first[..first.len().min(PIPE_BUF)]) {
                Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => (),
                written => drop(buffer.drain(..written?)),
            }
        } else if input.contains(PollFlags::POLLIN) {
            let read = from.read(&mut part)?;
            buffer.extend(&part[..read]);
        }
    }
}
