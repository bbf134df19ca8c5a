//! Builds and installs the seccomp filter.
//!
//! An allowed call is decided by its number alone, so the kernel caches the result and does not run
//! the filter for it. The only exceptions are `sendto` and `io_uring_enter`.

use std::mem::offset_of;
use std::os::fd::OwnedFd;

use libc::{BPF_JEQ, BPF_JGT, seccomp_data, sock_filter};
use nix::errno::Errno;
use rustix::net::SendFlags;

use crate::calls::{Call, Index, NEWEST};
use crate::sys;

/// The `AUDIT_ARCH_*` value of this program.
pub(crate) const ARCHITECTURE: u32 =
    if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };

/// The flags with which the launcher sends the listener. Nobody could answer that `sendmsg`, so the
/// filter allows this combination, which is meaningless for any socket.
pub(crate) const HANDOVER_FLAGS: SendFlags = SendFlags::NOSIGNAL
    .union(SendFlags::CONFIRM)
    .union(SendFlags::DONTROUTE)
    .union(SendFlags::EOR)
    .union(SendFlags::MORE);

/// The calls that reveal a 32-bit program: `exit`, `open`, `execve`, `exit_group`,
/// `set_tid_address` and `openat`. Trapping all its calls would let signals interrupt them.
const FOREIGN_CALLS: [u32; 6] = if cfg!(target_arch = "x86_64") {
    [1, 5, 11, 252, 258, 295]
} else {
    [1, 5, 11, 248, 256, 322]
};

const ALLOW: sock_filter = statement(libc::BPF_RET, libc::SECCOMP_RET_ALLOW);
const NOTIFY: sock_filter = statement(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF);

/// Installs the filter on the calling thread and returns its listener.
pub(crate) fn install() -> nix::Result<OwnedFd> {
    install_program(&program())
}

/// Installs a filter that traps nothing, to find out whether [`install`] would succeed.
pub(crate) fn install_empty() -> nix::Result<OwnedFd> {
    install_program(&[ALLOW])
}

fn install_program(program: &[sock_filter]) -> nix::Result<OwnedFd> {
    // Without this flag, older kernels enable slow speculation mitigations for the process.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let killable = flags | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let attempt = || match sys::install_filter(program, killable) {
        // The second flag requires Linux 5.19.
        Err(Errno::EINVAL) => sys::install_filter(program, flags),
        result => result,
    };
    match attempt() {
        // This disables set-user-ID programs, so it is set only if the kernel insists.
        Err(Errno::EACCES) => nix::sys::prctl::set_no_new_privs().and_then(|()| attempt()),
        result => result,
    }
}

fn program() -> Vec<sock_filter> {
    let load_number = load(offset_of!(seccomp_data, nr));
    let mut foreign = vec![load_number];
    for number in FOREIGN_CALLS {
        foreign.extend(when(BPF_JEQ, number, &[NOTIFY]));
    }
    foreign.push(ALLOW);

    let mut program = vec![load(offset_of!(seccomp_data, arch))];
    program.push(jump(BPF_JEQ, ARCHITECTURE, foreign.len(), 0));
    program.extend(foreign);
    program.push(load_number);
    // This includes the x32 calls.
    program.extend(when(BPF_JGT, NEWEST, &[NOTIFY]));
    for number in 0..=NEWEST {
        let Some(call) = Call::from_number(number.into()) else { continue };
        let action = match (call, call.required_argument()) {
            (Call::SendMessage, _) => notify_unless(2, HANDOVER_FLAGS.bits()),
            (_, Some(argument)) => notify_unless(argument, 0),
            (_, None) => vec![NOTIFY],
        };
        program.extend(when(BPF_JEQ, number, &action));
    }
    program.push(ALLOW);
    program
}

/// Traps the call unless the low 32 bits of an argument equal `value`.
fn notify_unless(argument: Index, value: u32) -> Vec<sock_filter> {
    let offset = offset_of!(seccomp_data, args) + argument * size_of::<u64>();
    vec![load(offset), jump(BPF_JEQ, value, 0, 1), ALLOW, NOTIFY]
}

/// Runs `action` if the loaded word compares true with `value`.
fn when(comparison: u32, value: u32, action: &[sock_filter]) -> Vec<sock_filter> {
    [&[jump(comparison, value, 0, action.len())], action].concat()
}

fn jump(comparison: u32, value: u32, skip_if_true: usize, skip_if_false: usize) -> sock_filter {
    let (jt, jf) = (skip_if_true as u8, skip_if_false as u8);
    sock_filter { jt, jf, ..statement(libc::BPF_JMP | comparison, value) }
}

fn load(offset: usize) -> sock_filter {
    statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32)
}

const fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}
