//! Writes the files of a `.git` directory without running Git.

use std::fs::File;
use std::io::{self, Write as _};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use crate::fs::dir_handle::Dir;
use crate::fs::syscalls;

/// Quotes a value for a Git configuration file.
pub fn quoted(value: &str) -> String {
    let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("\"{value}\"")
}

/// Writes a file, replacing any existing entry with the same name.
pub(super) fn put(
    directory: &Dir,
    name: &str,
    bytes: &[u8],
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    put_with_mode(directory, name, bytes, 0o644, owner)
}

pub(super) fn put_with_mode(
    directory: &Dir,
    name: &str,
    bytes: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    directory.remove(name)?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW;
    let mode = Mode::from_bits_truncate(mode);
    let mut file = File::from(openat(directory.fd(), name, flags | OFlag::O_CLOEXEC, mode)?);
    // Set the mode explicitly, so that the umask has no effect.
    nix::sys::stat::fchmod(&file, mode)?;
    syscalls::set_owner(&file, owner)?;
    file.write_all(bytes)
}
