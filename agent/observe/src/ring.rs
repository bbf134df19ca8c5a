//! Checks that a step accesses no files or sockets through io_uring, whose requests bypass seccomp.
//!
//! Node.js submits batches of `epoll_ctl` through a ring, so using a ring does not by itself make
//! the record incomplete. The requests are read from the ring's memory, because many kernels omit
//! them from `fdinfo` for the kind of ring that Node.js creates.

use std::os::fd::{AsFd as _, AsRawFd as _};

use crate::decode::Request;
use crate::sys;
use crate::thread::{Result, Unreported, field};

const GAP: Unreported = Unreported::Gap("the step used io_uring");

/// `IORING_SETUP_SQPOLL` submits without a system call. `IORING_SETUP_SQE128` and the flags after
/// `IORING_SETUP_NO_SQARRAY` may change the layout of the queue.
const UNSUPPORTED_SETUP_FLAGS: u32 = 1 << 1 | 1 << 10 | u32::MAX << 17;
const IORING_ENTER_REGISTERED_RING: u64 = 1 << 4;
const IORING_OFF_SQES: i64 = 0x1000_0000;
const IORING_OP_NOP: u8 = 0;
const IORING_OP_EPOLL_CTL: u8 = 29;

/// Bytes in a submission queue entry, whose first byte is the operation.
const ENTRY_SIZE: usize = 64;

pub(crate) fn check_setup(request: &Request) -> Result<()> {
    let [_sizes, flags] = request.thread.read_words(request.arguments[1])?;
    if flags as u32 & UNSUPPORTED_SETUP_FLAGS == 0 { Ok(()) } else { Err(GAP) }
}

pub(crate) fn check_submission(request: &Request) -> Result<()> {
    // An entry that was never used reads as a no-op.
    let is_harmless = |operation: &u8| matches!(*operation, IORING_OP_NOP | IORING_OP_EPOLL_CTL);
    match operations(request) {
        Some(operations) if operations.iter().all(is_harmless) => Ok(()),
        _ => Err(GAP),
    }
}

/// The operations of all entries in the submission queue, whether they are pending or not.
fn operations(request: &Request) -> Option<Vec<u8>> {
    if request.arguments[3] & IORING_ENTER_REGISTERED_RING != 0 {
        return None;
    }
    let ring = request.thread.duplicate(request.arguments[0] as i32)?;
    let mask = field(&format!("/proc/self/fdinfo/{}", ring.as_raw_fd()), "SqMask")?;
    let mask = u16::from_str_radix(mask.strip_prefix("0x")?, 16).ok()?;
    sys::first_bytes(ring.as_fd(), IORING_OFF_SQES, usize::from(mask) + 1, ENTRY_SIZE).ok()
}
