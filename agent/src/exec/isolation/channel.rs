//! The messages that a job's init process exchanges with its clients. Each message is JSON with a
//! four-byte length, and may carry file descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::spec::{Overlay, Spec};
use crate::exec::spawn::Status;
use crate::process::Command;

/// Maximum size of a message, in bytes. It covers the kernel's limit on arguments and environment,
/// after JSON escaping.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of file descriptors in a message: the three standard streams.
const FDS_MAX: usize = 3;

/// The first message from the supervisor, to the launcher and then again to init.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) spec: Spec,
    /// The path at which steps expect the agent's binary.
    pub(super) program: PathBuf,
    /// The process limit of each user in the job.
    pub(super) processes: Option<u64>,
    /// Whether the kernel should prefer the job's processes when it runs out of memory.
    pub(super) raises_oom_score: bool,
}

/// A message to init.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Starts a process, with the three attached descriptors as its standard streams. Its process
    /// group is killed if the connection closes before the process has exited.
    Spawn { command: Command, umask: Option<u32> },
    /// Signals the process group that this connection started.
    Signal(i32),
    /// Creates a socket in the job's network namespace.
    Socket { domain: i32, kind: i32, protocol: Option<i32> },
}

/// A message from the launcher or from init.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The launcher has started init, which has this process ID.
    Launched(u32),
    /// Init has assembled the job's root.
    Ready(Vec<Overlay>),
    /// The request has succeeded. The new socket, or a pidfd for the new process, is attached.
    Created,
    Exited {
        status: Status,
        /// Whether init has detected a change that rules out reusing the namespaces.
        changed_namespaces: bool,
    },
    Failed(Failure),
}

/// An I/O error in a form that can be sent to another process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    message: String,
    /// Whether the host was short of a resource, so that a later attempt may succeed.
    pub(crate) is_temporary: bool,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull, TimedOut, WouldBlock};
        let kinds = [OutOfMemory, QuotaExceeded, StorageFull, TimedOut, WouldBlock];
        let is_temporary = kinds.contains(&error.kind());
        error.downcast().unwrap_or_else(|error| Self { message: error.to_string(), is_temporary })
    }
}

impl Reply {
    pub(super) fn into_result(self) -> io::Result<Self> {
        match self {
            Self::Failed(failure) => Err(io::Error::other(failure)),
            reply => Ok(reply),
        }
    }
}

/// One end of a connection. It reads no further than the current message, so that processes can
/// take turns on the same socket.
#[derive(Debug)]
pub(super) struct Channel(pub(super) UnixStream);

impl Channel {
    pub(super) fn from_fd(fd: impl AsFd) -> io::Result<Self> {
        Ok(Self(fd.as_fd().try_clone_to_owned()?.into()))
    }

    pub(super) fn connect(socket: &Path) -> io::Result<Self> {
        with_short_path(socket, UnixStream::connect).map(Self)
    }

    pub(super) fn listen(socket: &Path) -> io::Result<UnixListener> {
        with_short_path(socket, UnixListener::bind)
    }

    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.set_write_timeout(Some(timeout))
    }

    pub(super) fn send(&self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let bytes = [&(json.len() as u32).to_le_bytes(), &json[..]].concat();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !fds.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(fds));
        }
        let slices = [IoSlice::new(&bytes)];
        let sent = retry_on_intr(|| sendmsg(&self.0, &slices, &mut control, SendFlags::NOSIGNAL))?;
        (&self.0).write_all(&bytes[sent..])
    }

    pub(super) fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        let mut header = [0; 4];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            let mut slices = [IoSliceMut::new(&mut header)];
            recvmsg(&self.0, &mut slices, &mut control, RecvFlags::CMSG_CLOEXEC)
        })?;
        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(attached) = message {
                fds.extend(attached);
            }
        }
        (&self.0).read_exact(&mut header[received.bytes..])?;
        let length = u32::from_le_bytes(header) as usize;
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too large"));
        }
        let mut json = vec![0; length];
        (&self.0).read_exact(&mut json)?;
        Ok((serde_json::from_slice(&json)?, fds))
    }
}

/// Calls `open` with an alias of `socket` that is within the length limit of socket paths.
fn with_short_path<T>(socket: &Path, open: fn(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(socket.parent().unwrap_or(socket))?;
    let alias = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    open(alias.join(socket.file_name().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_arrive_with_their_own_message() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (ours, theirs) = (Channel(ours), Channel(theirs));
        let (mut reader, writer) = io::pipe().unwrap();
        ours.send(&"first", &[]).unwrap();
        ours.send(&"second", &[writer.as_fd()]).unwrap();
        drop((ours, writer));

        let (text, fds) = theirs.receive::<String>().unwrap();
        assert_eq!((text.as_str(), fds.len()), ("first", 0));
        let (text, mut fds) = theirs.receive::<String>().unwrap();
        assert_eq!(text, "second");
        File::from(fds.pop().unwrap()).write_all(b"passed").unwrap();
        assert_eq!(io::read_to_string(&mut reader).unwrap(), "passed");
        assert_eq!(theirs.receive::<String>().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
