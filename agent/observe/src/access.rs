//! The events that an observed process causes, and the trait that receives them.

use std::net::SocketAddr;
use std::path::Path;

/// Receives each access before the kernel performs it. The process waits in the meantime, so the
/// observer sees the state from before the access. It does not learn whether the access succeeded.
pub trait Observer: Send + 'static {
    /// `thread` is the ID of the calling thread in the observer's PID namespace.
    fn observe(&mut self, thread: u32, access: Access<'_>) -> Verdict;

    /// Called when the record first becomes incomplete. The paths of later events may be wrong.
    fn missed(&mut self, _reason: &str) {}
}

/// Whether a system call may proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    /// Fails the call with this error number.
    Deny(i32),
}

/// What a system call is about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    File(Location<'a>, Operation),

    Rename {
        from: Location<'a>,
        to: Location<'a>,
        existing: Existing,
    },
    /// Creates a hard link.
    Link {
        from: Location<'a>,
        to: Location<'a>,
    },
    /// Binds or listens on the socket with this inode. Binding a Unix socket to a path is also
    /// reported as [`Operation::Create`].
    Serve {
        socket: u64,
    },
    /// Connects or sends to an address. Netlink messages to the kernel are not reported.
    Contact(Address<'a>),
    /// Signals a process, or opens an IPC object that other processes may share.
    OtherProcess,
    /// Sleeps for at least a tenth of a second, or until a given time.
    Sleep,
}

/// What a rename does if its destination exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    Replace,
    Fail,
    /// The source and the destination are swapped.
    Exchange,
}

/// A path as the process sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location<'a> {
    /// An absolute path, which may contain `.`, `..` and symlinks. If the process passed a relative
    /// path, that path has been joined to the working directory or the directory descriptor's path.
    pub path: &'a Path,
    /// Whether the call follows a symlink in the last component.
    pub follows: bool,
}

/// How a system call uses a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Depends only on the entry's existence, type, permissions and symlink target.
    LookUp,
    /// Also reads the entry's size and times.
    Stat,
    /// Opens the entry for reading.
    Read,
    Execute,
    /// Reads the entries of a directory.
    List,
    /// Opens a file for writing, or truncates it. `keeps_contents` is false if the call discards
    /// the old contents or requires a new file.
    Write {
        keeps_contents: bool,
    },
    /// Creates a directory, a special file or a socket.
    Create,
    CreateSymlink,
    /// Removes a file or an empty directory.
    Remove,
    /// Changes the mode or the owner.
    SetAttributes,
    ReadExtendedAttributes,
    SetExtendedAttributes,
    SetTimes,
}

/// The destination of a connection or datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address<'a> {
    /// An IPv4-mapped address is given as IPv4.
    Internet { address: SocketAddr, is_tcp: bool },
    /// A Unix socket in the file system.
    Path(Location<'a>),
    /// The name of an abstract Unix socket, without the leading NUL.
    Abstract(&'a [u8]),
    /// An address of another family, such as vsock.
    Other,
}
