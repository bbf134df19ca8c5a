//! A seccomp filter that blocks the kernel's keyrings. Keyrings belong to a user or a session, so a
//! later job could read the keys that an earlier job stored.

use std::io;

use nix::libc::ENOSYS;
use seccompiler::{apply_filter, sock_filter};

/// System call ABIs, as numbered in `linux/audit.h`, each with its number for `add_key`. In every
/// ABI, `request_key` and `keyctl` have the next two numbers.
const CALLS: [(u32, u32); 4] = [
    // x86-64 and i386
    (0xc000_003e, 248),
    (0x4000_0003, 286),
    // AArch64 and 32-bit ARM
    (0xc000_00b7, 217),
    (0x4000_0028, 309),
];

/// The bit that marks system calls of the x32 ABI, which otherwise have the same numbers as on
/// x86-64.
const X32: u32 = 0x4000_0000;

/// Byte offsets of the system call number and the ABI in `seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;

// From linux/bpf_common.h and linux/seccomp.h.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER: u16 = 0x25;
const IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
const ALLOW: u32 = 0x7fff_0000;
const ERRNO: u32 = 0x0005_0000;

/// Makes the keyring system calls fail with `ENOSYS` in this thread and its future children.
///
/// # Errors
///
/// The kernel does not support seccomp filters.
pub(crate) fn block_keyrings() -> io::Result<()> {
    apply_filter(&program()).map_err(io::Error::other)
}

fn program() -> Vec<sock_filter> {
    let step = |code, k, jt, jf| sock_filter { code, jt, jf, k };
    let mut program = vec![step(LOAD, ARCH_OFFSET, 0, 0)];
    for (way, add_key) in CALLS {
        program.extend([
            step(IF_EQUAL, way, 0, 6),
            step(LOAD, NUMBER_OFFSET, 0, 0),
            step(AND, !X32, 0, 0),
            step(IF_AT_LEAST, add_key, 0, 2),
            step(IF_GREATER, add_key + 2, 1, 0),
            step(RETURN, ERRNO | ENOSYS as u32, 0, 0),
            step(RETURN, ALLOW, 0, 0),
        ]);
    }
    program.push(step(RETURN, ALLOW, 0, 0));
    program
}
