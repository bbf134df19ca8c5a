//! Decides whether a system call that a signal interrupted must be restarted.
//!
//! A signal can interrupt a trapped call while the call waits for the observer's response, or later
//! while the call blocks in the kernel. The registers look the same in both cases. If the call was
//! not blocking, a restart is correct, because the effect is as if the signal had arrived just
//! before the call. Only opening a FIFO, connecting, sending and sleeping can block.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::net::sockopt::{socket_domain, socket_type};
use rustix::net::{AddressFamily, SocketType};

use crate::calls::{Arguments, Call, NEWEST, Name};
use crate::decode::Request;
use crate::thread::{PathBuffer, Thread};

/// Whether the call was interrupted only because it was trapped. `last_socket` is the socket on
/// which the thread was last allowed to connect or send.
pub(crate) fn was_withdrawn(
    thread: Thread,
    number: i64,
    arguments: Arguments,
    last_socket: Option<u64>,
) -> bool {
    // An unknown call may block.
    let Some(call) = Call::from_number(number).filter(|_| number <= NEWEST.into()) else {
        return false;
    };
    if call.required_argument().is_some_and(|at| arguments[at] as u32 == 0) {
        return false;
    }
    let request = Request { thread, call, arguments };
    let may_wait = |flags: u64| flags as i32 & libc::MSG_DONTWAIT == 0;
    let blocks = match call {
        Call::Open(name) => open_blocks(&request, name, arguments[name.path + 1]),
        Call::OpenHow => (thread.read_words(arguments[2]))
            .is_ok_and(|[flags]| open_blocks(&request, Name::at(0), flags)),
        Call::Connect => socket_blocks(&request, last_socket),
        Call::SendMessage => may_wait(arguments[2]) && socket_blocks(&request, last_socket),
        Call::SendTo | Call::SendMessages => {
            may_wait(arguments[3]) && socket_blocks(&request, last_socket)
        }
        // On x86-64, an interrupted sleep has a different error number than a withdrawn call, so it
        // never gets here. Other architectures cannot distinguish the two cases.
        Call::Sleep => !cfg!(target_arch = "x86_64"),
        _ => false,
    };
    !blocks
}

fn open_blocks(request: &Request, name: Name, flags: u64) -> bool {
    let mut buffer = PathBuffer::new();
    flags as i32 & (libc::O_NONBLOCK | libc::O_PATH | libc::O_RDWR) == 0
        && request.locate(name, &mut buffer).is_ok_and(|location| {
            let file = request.thread.in_root(location.path).metadata();
            file.is_ok_and(|file| file.file_type().is_fifo())
        })
}

fn socket_blocks(request: &Request, last_socket: Option<u64>) -> bool {
    let (thread, descriptor) = (request.thread, request.arguments[0] as i32);
    let was_allowed = last_socket.is_some() && thread.socket(descriptor).ok() == last_socket;
    if !was_allowed {
        return false;
    }
    // `last_socket` may come from an earlier call on the same socket, so check whether the socket
    // would block now.
    let Some(socket) = thread.duplicate(descriptor) else { return true };
    if fcntl_getfl(&socket).is_ok_and(|flags| flags.contains(OFlags::NONBLOCK)) {
        return false;
    }
    // A Unix `connect` or datagram send blocks while the destination's queue is full, and `poll`
    // does not report that condition.
    let waits_for_peer = socket_domain(&socket) == Ok(AddressFamily::UNIX)
        && (matches!(request.call, Call::Connect) || socket_type(&socket) == Ok(SocketType::DGRAM));
    waits_for_peer || !is_writable(&socket)
}

fn is_writable(socket: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO) == Ok(1)
}
