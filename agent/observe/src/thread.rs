//! Reads the memory, descriptors and status of an observed thread.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::sys;

const PATH_MAX: usize = libc::PATH_MAX as usize;

/// The smallest page size in bytes. A read within one page succeeds or fails as a whole.
const PAGE: usize = 4096;

/// The size in bytes of the first read of a path. Most paths fit in one such read.
const FIRST_READ: usize = 256;

/// Why a call, or a part of it, yields no event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unreported {
    /// The kernel will reject the call, or its object has no path.
    Irrelevant,
    /// An access cannot be reported, so the record is incomplete. The text is the reason.
    Gap(&'static str),
}

pub(crate) type Result<T> = std::result::Result<T, Unreported>;

impl From<Errno> for Unreported {
    fn from(error: Errno) -> Self {
        match error {
            // An invalid pointer, a closed descriptor, or a thread that was killed.
            Errno::EFAULT | Errno::ENOENT | Errno::ESRCH => Self::Irrelevant,
            Errno::ENAMETOOLONG => Self::Gap("the step used a path that is too long to record"),
            _ => Self::Gap("a process of the step could not be inspected"),
        }
    }
}

impl From<rustix::io::Errno> for Unreported {
    fn from(error: rustix::io::Errno) -> Self {
        Errno::from_raw(error.raw_os_error()).into()
    }
}

/// A buffer for a directory path, a slash and a relative path, which is reused to avoid
/// allocations.
pub(crate) struct PathBuffer {
    name: [u8; PATH_MAX],
    joined: [u8; 2 * PATH_MAX],
}

impl PathBuffer {
    pub(crate) fn new() -> Self {
        Self { name: [0; _], joined: [0; _] }
    }

    /// Stores a name that was read by other means, and returns its length.
    pub(crate) fn set_name(&mut self, name: &[u8]) -> usize {
        self.name[..name.len()].copy_from_slice(name);
        name.len()
    }
}

/// A thread, by its ID in this process's PID namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thread(pub(crate) u32);

impl Thread {
    pub(crate) fn read(self, address: u64, buffer: &mut [u8]) -> Result<()> {
        Ok(sys::read_memory(self.0, address, buffer)?)
    }

    pub(crate) fn read_words<const N: usize>(self, address: u64) -> Result<[u64; N]> {
        let mut words = [[0; size_of::<u64>()]; N];
        self.read(address, words.as_flattened_mut())?;
        Ok(words.map(u64::from_ne_bytes))
    }

    /// Reads a NUL-terminated path into `buffer`, and returns its length.
    pub(crate) fn read_name(self, address: u64, buffer: &mut PathBuffer) -> Result<usize> {
        let mut length = 0;
        while length < PATH_MAX {
            let next = address.wrapping_add(length as u64);
            let limit = if length == 0 { FIRST_READ } else { PATH_MAX - length };
            let chunk = &mut buffer.name[length..][..limit.min(PAGE - next as usize % PAGE)];
            self.read(next, chunk)?;
            if let Ok(rest) = CStr::from_bytes_until_nul(chunk) {
                return Ok(length + rest.count_bytes());
            }
            length += chunk.len();
        }
        Err(Unreported::Irrelevant)
    }

    /// Returns the absolute path for the first `length` bytes of the name in `buffer`. A relative
    /// name is joined to the path of the descriptor `directory`, and an empty name refers to that
    /// descriptor itself.
    pub(crate) fn absolute(
        self,
        directory: i32,
        length: usize,
        buffer: &mut PathBuffer,
    ) -> Result<&Path> {
        let (name, joined) = (&buffer.name[..length], &mut buffer.joined);
        if name.starts_with(b"/") {
            return Ok(as_path(name));
        }
        let mut end = self.read_link(directory, &mut joined[..PATH_MAX])?.len();
        let base = &joined[..end];
        if !base.starts_with(b"/") {
            return Err(Unreported::Irrelevant);
        }
        if base.ends_with(b" (deleted)") && self.in_root(as_path(base)).symlink_metadata().is_err()
        {
            // A deleted directory has no entries, so only a path through `..` can reach a file.
            return Err(match as_path(name).iter().find(|part| *part != ".") {
                Some(first) if first == ".." => {
                    Unreported::Gap("the step used a path relative to a deleted directory")
                }
                _ => Unreported::Irrelevant,
            });
        }
        if !name.is_empty() && base != b"/" {
            joined[end] = b'/';
            end += 1;
        }
        joined[end..][..length].copy_from_slice(name);
        Ok(as_path(&joined[..end + length]))
    }

    /// The path through which this process reaches an absolute path of the thread.
    pub(crate) fn in_root(self, path: &Path) -> PathBuf {
        let mut rooted = std::ffi::OsString::from(format!("/proc/{}/root", self.0));
        rooted.push(path);
        rooted.into()
    }

    /// The inode of a socket.
    pub(crate) fn socket(self, descriptor: i32) -> Result<u64> {
        let mut buffer = [0; 32];
        let link = str::from_utf8(self.read_link(descriptor, &mut buffer)?).ok();
        link.and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok())
            .ok_or(Unreported::Irrelevant)
    }

    pub(crate) fn is_tcp(self, descriptor: i32) -> Result<bool> {
        let (mut link, mut protocol) = ([0; _], [0; 32]);
        let link = self.link(descriptor, &mut link);
        match rustix::fs::getxattr(link, c"system.sockprotoname", &mut protocol) {
            Ok(_) => Ok(protocol.starts_with(b"TCP") || protocol.starts_with(b"MPTCP")),
            // The descriptor is not a socket.
            Err(rustix::io::Errno::NOTSUP) => Err(Unreported::Irrelevant),
            Err(error) => Err(error.into()),
        }
    }

    /// Copies a descriptor of the thread's process into this process.
    pub(crate) fn duplicate(self, descriptor: i32) -> Option<OwnedFd> {
        let process = Pid::from_raw(self.status("Tgid")?.parse().ok()?)?;
        let process = pidfd_open(process, PidfdFlags::empty()).ok()?;
        pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty()).ok()
    }

    /// Finds the candidate that has the ID `id` in this thread's PID namespace.
    pub(crate) fn find(self, id: u32, candidates: Vec<Self>) -> Option<Self> {
        let (depth, id) = (self.status("NSpid")?.split_whitespace().count() - 1, id.to_string());
        let namespace = |thread: Self| fs::read_link(format!("/proc/{}/ns/pid", thread.0)).ok();
        let has_id = |thread: &Self| {
            thread.status("NSpid").is_some_and(|ids| ids.split_whitespace().nth(depth) == Some(&id))
        };
        // Sibling namespaces use the same IDs, so prefer this thread's own namespace.
        candidates.into_iter().filter(has_id).max_by_key(|it| namespace(*it) == namespace(self))
    }

    /// A field of the thread's `status` file.
    pub(crate) fn status(self, name: &str) -> Option<String> {
        field(&format!("/proc/{}/status", self.0), name)
    }

    fn read_link(self, descriptor: i32, buffer: &mut [u8]) -> Result<&[u8]> {
        let mut link = [0; _];
        let link = self.link(descriptor, &mut link);
        let length = rustix::fs::readlinkat_raw(rustix::fs::CWD, link, &mut *buffer)?;
        Ok(&buffer[..length])
    }

    /// The path of a descriptor's link in `/proc`.
    fn link(self, descriptor: i32, buffer: &mut [u8; 40]) -> &CStr {
        // The write cannot fail, because the buffer fits any thread ID and descriptor.
        let _ = match descriptor {
            libc::AT_FDCWD => write!(&mut buffer[..], "/proc/{}/cwd\0", self.0),
            _ => write!(&mut buffer[..], "/proc/{}/fd/{descriptor}\0", self.0),
        };
        CStr::from_bytes_until_nul(buffer).unwrap_or_default()
    }
}

/// The value in the line `name: value` of a file in `/proc`.
pub(crate) fn field(file: &str, name: &str) -> Option<String> {
    let bytes = fs::read(file).ok()?;
    String::from_utf8_lossy(&bytes)
        .lines()
        .find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim().to_owned()))
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
