//! Builds and installs the seccomp filter.
//!
//! The filter allows a call based on its number alone, so the kernel can cache the decision and
//! skip the filter. Only `sendto`, `sendmsg` and `io_uring_enter` depend on their arguments.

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

/// The `sendmsg` flags with which the launcher sends the seccomp listener to the session. Trapping
/// that call would deadlock, because the session does not have the listener yet. The filter
/// therefore allows this combination of flags, which no ordinary program has a use for.
pub(crate) const HANDOVER_FLAGS: SendFlags = SendFlags::NOSIGNAL
    .union(SendFlags::CONFIRM)
    .union(SendFlags::DONTROUTE)
    .union(SendFlags::EOR)
    .union(SendFlags::MORE);

/// The 32-bit calls that are trapped to detect a 32-bit program: `exit`, `open`, `execve`,
/// `exit_group`, `set_tid_address` and `openat`. Other 32-bit calls are not trapped, because the
/// tracer cannot restart them if a signal interrupts them.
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
        // `WAIT_KILLABLE_RECV` requires Linux 5.19, so retry without it.
        Err(Errno::EINVAL) => sys::install_filter(program, flags),
        result => result,
    };
    match attempt() {
        // `no_new_privs` disables set-user-ID programs, so set it only if the kernel requires it.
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
    // Trap all unknown call numbers, which include the calls of the x32 ABI.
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

/// Returns instructions that run `action` if `comparison` holds between the loaded word and
/// `value`.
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
