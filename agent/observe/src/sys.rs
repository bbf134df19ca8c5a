//! Safe wrappers for the system calls that nix and rustix lack or cannot express.

#![expect(unsafe_code, reason = "seccomp notifications and raw ptrace have no safe bindings")]

use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::{mem, ptr};

use libc::{c_int, c_long, c_ulong, c_void};
use nix::errno::Errno;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

const SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP: c_ulong = 1;

/// The kernel's internal error that restarts a system call after any signal or ptrace stop.
pub(crate) const ERESTARTNOINTR: c_int = 513;

/// Installs a filter on the calling thread and returns its listener, which closes on `exec`.
pub(crate) fn install_filter(filter: &[libc::sock_filter], flags: c_ulong) -> nix::Result<OwnedFd> {
    let len = filter.len().try_into().map_err(|_| Errno::E2BIG)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    let flags = flags | libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    let mode = c_ulong::from(libc::SECCOMP_SET_MODE_FILTER);
    // SAFETY: `program` describes a live slice, which the kernel only reads.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    let listener = Errno::result(listener)? as c_int;
    // SAFETY: With `NEW_LISTENER`, the result is a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

/// Makes the kernel switch directly between a trapped thread and the listening thread on the same
/// CPU, which reduces latency. Requires Linux 6.6.
pub(crate) fn wake_synchronously(listener: BorrowedFd<'_>) -> nix::Result<()> {
    let (request, flags) =
        (libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP);
    // SAFETY: This request takes its argument by value.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), request, flags) }).map(drop)
}

/// Waits for the next trapped call.
pub(crate) fn receive(listener: BorrowedFd<'_>) -> nix::Result<libc::seccomp_notif> {
    // SAFETY: The structure consists of integers. The kernel requires it to be zeroed.
    let mut notification: libc::seccomp_notif = unsafe { mem::zeroed() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
    // SAFETY: The request number encodes the size of the structure that the kernel writes.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut notification) })?;
    Ok(notification)
}

/// Answers a trapped call. Fails if the caller no longer waits.
pub(crate) fn respond(
    listener: BorrowedFd<'_>,
    mut response: libc::seccomp_notif_resp,
) -> nix::Result<()> {
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: The request number encodes the size of the structure that the kernel reads.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut response) })
        .map(drop)
}

/// Fills `buffer` from the memory of another thread.
pub(crate) fn read_memory(thread: u32, address: u64, buffer: &mut [u8]) -> nix::Result<()> {
    let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let remote = libc::iovec { iov_base: address as *mut c_void, iov_len: buffer.len() };
    // SAFETY: The kernel writes only to `buffer`, and validates the remote address.
    let length = unsafe { libc::process_vm_readv(thread as c_int, &local, 1, &remote, 1, 0) };
    if Errno::result(length)? as usize == buffer.len() { Ok(()) } else { Err(Errno::EFAULT) }
}

/// Maps `count` records of `size` bytes from a descriptor, and returns the first byte of each.
pub(crate) fn first_bytes(
    file: BorrowedFd<'_>,
    offset: i64,
    count: usize,
    size: usize,
) -> nix::Result<Vec<u8>> {
    let length = count.checked_mul(size).ok_or(Errno::EINVAL)?;
    let (protection, flags, file) = (libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd());
    // SAFETY: The kernel chooses an unused address.
    let start = unsafe { libc::mmap(ptr::null_mut(), length, protection, flags, file, offset) };
    if start == libc::MAP_FAILED {
        return Err(Errno::last());
    }
    // Another process may shrink the file, so the kernel does the copying: it reports an error
    // where a direct read would raise `SIGBUS`.
    let mut records = vec![0; length];
    let copied = read_memory(std::process::id(), start as u64, &mut records)
        .map(|()| records.into_iter().step_by(size).collect());
    // SAFETY: This function created the mapping, and nothing refers to it.
    unsafe { libc::munmap(start, length) };
    copied
}

/// How to resume a stopped tracee. The number is the signal to deliver, or zero.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resume {
    Continue(c_int),
    /// Continues without a tracer.
    Detach(c_int),
    #[cfg(target_arch = "aarch64")]
    Step(c_int),
    /// Stays stopped until `SIGCONT` arrives.
    Listen,
}

pub(crate) fn resume(thread: u32, how: Resume) -> nix::Result<()> {
    let (request, signal) = match how {
        Resume::Continue(signal) => (libc::PTRACE_CONT, signal),
        Resume::Detach(signal) => (libc::PTRACE_DETACH, signal),
        #[cfg(target_arch = "aarch64")]
        Resume::Step(signal) => (libc::PTRACE_SINGLESTEP, signal),
        Resume::Listen => (libc::PTRACE_LISTEN, 0),
    };
    // SAFETY: These requests take no pointers.
    Errno::result(unsafe { libc::ptrace(request, thread, 0usize, c_long::from(signal)) }).map(drop)
}

/// The registers of a stopped tracee, or `None` if it has vanished or runs 32-bit code.
pub(crate) fn registers(thread: u32) -> Option<libc::user_regs_struct> {
    // SAFETY: The structure consists of integers.
    let mut registers: libc::user_regs_struct = unsafe { mem::zeroed() };
    let size = size_of_val(&registers);
    let mut buffer = libc::iovec { iov_base: (&raw mut registers).cast(), iov_len: size };
    let set = libc::NT_PRSTATUS as usize;
    // SAFETY: The kernel writes at most `iov_len` bytes to `registers`.
    let result = unsafe { libc::ptrace(libc::PTRACE_GETREGSET, thread, set, &raw mut buffer) };
    (result == 0 && buffer.iov_len == size).then_some(registers)
}

/// Waits for a tracee of the calling thread, and returns its ID and raw status. The children of
/// other threads are left alone.
pub(crate) fn wait_for_tracee() -> nix::Result<(u32, c_int)> {
    let mut status = 0;
    // SAFETY: `status` is a live integer.
    let thread = unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL | libc::__WNOTHREAD) };
    Ok((Errno::result(thread)? as u32, status))
}

/// The signal that [`interrupt`] sends. `SIGURG` is ignored by default, so installing an empty
/// handler has little effect on the rest of the process.
pub(crate) const INTERRUPT: Signal = Signal::SIGURG;

/// Makes the current system call of a thread in this process fail with `EINTR`.
pub(crate) fn interrupt(thread: c_int) -> nix::Result<()> {
    extern "C" fn do_nothing(_: c_int) {}
    let action = SigAction::new(SigHandler::Handler(do_nothing), SaFlags::empty(), SigSet::empty());
    // SAFETY: An empty handler is async-signal-safe, and the previous handler is not used.
    unsafe { sigaction(INTERRUPT, &action) }?;
    let process = std::process::id();
    // SAFETY: The call takes no pointers.
    Errno::result(unsafe { libc::syscall(libc::SYS_tgkill, process, thread, INTERRUPT as c_int) })
        .map(drop)
}
