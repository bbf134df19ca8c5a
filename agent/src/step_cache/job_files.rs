//! Access to the files in a job's root, with the permissions of the job's user.
//!
//! The step cache reads paths that a step chooses, and writes paths that a stored result names. The
//! cache must never have more access than the step itself, so operations switch the thread's file
//! system UID and GID to the job's user and refuse to follow symlinks.
//!
//! Throughout the step cache, a path is absolute, free of symlinks, and encoded as text with
//! [`to_tree_name`].

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::unistd::{getegid, geteuid, setfsgid, setfsuid};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps};
use rustix::io::Errno;
use rustix::process::Gid;
use rustix::thread::set_thread_groups;
use steading_cas::fs::name_encoding::{to_os_name, to_tree_name};
use steading_cas::tree::NAME_BYTES_MAX;

use super::history::SECOND_NS;
use crate::exec::workspace::Workspace;
use crate::util::clock::nanoseconds;

/// The permission bits of a mode.
pub(super) const PERMISSIONS: u32 = 0o7777;

/// Linux's limit on the value of an extended attribute, in bytes.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// How deep a recursive removal descends, in bytes of path below the starting directory. Deeper
/// directories are moved up first, so that paths stay within the kernel's length limit.
const REMOVED_PATH_BYTES_MAX: usize = 512;

/// A job's root directory and user.
#[derive(Debug)]
pub(super) struct JobFiles {
    root: OwnedFd,
    /// The UID and GID of steps.
    pub(super) user: (u32, u32),
    /// The agent's supplementary groups, if steps run as another user than the agent.
    agent_groups: Option<Vec<Gid>>,
}

/// The state of a path, as the job's user sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Absent,
    /// The job's user lacks search permission on a directory in the path.
    Denied,
    Present(Stat),
}

/// The result of `lstat`. Times are in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) has_other_names: bool,
    pub(super) device: u64,
    pub(super) inode: u64,
    pub(super) size: u64,
    pub(super) modified: i64,
    pub(super) changed: i64,
}

impl JobFiles {
    pub(super) fn of(workspace: &Workspace) -> io::Result<Self> {
        let root = match workspace.namespaces() {
            Some(namespaces) => namespaces.root().try_clone_to_owned()?,
            None => File::open("/")?.into(),
        };
        let user = workspace.user().unwrap_or((geteuid().as_raw(), getegid().as_raw()));
        let agent_groups = workspace.user().map(|_| rustix::process::getgroups()).transpose()?;
        Ok(Self { root, user, agent_groups })
    }

    /// Resolves the symlinks in `path`. A path that does not exist is returned unchanged.
    pub(super) fn canonical(&self, path: &Path) -> String {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let open =
            rustix::fs::openat2(&self.root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT);
        let resolved = open.ok().and_then(|it| fs::read_link(descriptor_path(&it)).ok());
        to_tree_name(resolved.as_deref().unwrap_or(path).as_os_str().as_bytes()).into_owned()
    }

    pub(super) fn state(&self, path: &str) -> io::Result<State> {
        let (dir, name) = split(path);
        Ok(self.states(dir, [name])?[0])
    }

    /// Returns the states of several entries of one directory, which is resolved only once.
    pub(super) fn states<'a>(
        &self,
        dir: &str,
        names: impl IntoIterator<Item = &'a str>,
    ) -> io::Result<Vec<State>> {
        self.as_job(|| {
            let opened = self.open_dir(dir);
            let state = |name: &str| {
                let stat = |dir| rustix::fs::statat(dir, relative(name), AtFlags::SYMLINK_NOFOLLOW);
                match opened.as_ref().map_err(|errno| *errno).and_then(stat) {
                    Ok(stat) => Ok(State::Present(Stat::from(&stat))),
                    Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(State::Absent),
                    Err(Errno::NAMETOOLONG) if name.len() > NAME_BYTES_MAX => Ok(State::Absent),
                    Err(Errno::ACCESS) => Ok(State::Denied),
                    Err(errno) => Err(failed(&join(dir, name), errno)),
                }
            };
            names.into_iter().map(state).collect()
        })
    }

    pub(super) fn read_link(&self, path: &str) -> io::Result<String> {
        let target = self.at(path, |dir, name| rustix::fs::readlinkat(dir, name, Vec::new()))?;
        Ok(to_tree_name(target.as_bytes()).into_owned())
    }

    /// Opens a regular file for reading. Returns `None` if the job's user may not read it.
    pub(super) fn open(&self, path: &str) -> io::Result<Option<(File, Stat)>> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = match self.as_job(|| self.open_with(path, flags, Mode::empty())) {
            Ok(file) => file,
            Err(Errno::ACCESS) => return Ok(None),
            Err(errno) => return Err(failed(path, errno)),
        };
        let stat = Stat::from(&rustix::fs::fstat(&file)?);
        if !stat.is_file() {
            return Err(changed_meanwhile(path));
        }
        Ok(Some((file.into(), stat)))
    }

    /// Lists a directory, sorted by name. Returns `None` if the job's user may not read it.
    pub(super) fn list(&self, path: &str) -> io::Result<Option<Vec<(String, FileType)>>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let dir = match self.as_job(|| self.open_with(path, flags, Mode::empty())) {
            Ok(dir) => rustix::fs::Dir::new(dir)?,
            Err(Errno::ACCESS) => return Ok(None),
            Err(errno) => return Err(failed(path, errno)),
        };
        let mut entries = Vec::new();
        for entry in dir {
            let entry = entry.map_err(|errno| failed(path, errno))?;
            let name = to_tree_name(entry.file_name().to_bytes()).into_owned();
            let kind = match entry.file_type() {
                FileType::Unknown => self.state(&join(path, &name))?.kind(),
                kind => Some(kind),
            };
            entries.extend(kind.filter(|_| name != "." && name != "..").map(|kind| (name, kind)));
        }
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(Some(entries))
    }

    /// Hashes an entry's extended attributes. The SELinux label is left out, because the kernel
    /// sets it. Returns `None` if the entry has no other attributes.
    pub(super) fn extended_attributes(&self, path: &str) -> Option<blake3::Hash> {
        self.as_job(|| {
            let file = self.open_with(path, OFlags::PATH, Mode::empty()).ok()?;
            let path = descriptor_path(&file);
            let mut names = vec![0; rustix::fs::listxattr_query(&path).ok().filter(|it| *it > 0)?];
            let length = rustix::fs::listxattr(&path, &mut names[..]).ok()?;
            let names = names[..length].split(|byte| *byte == 0);
            let mut hasher = None;
            for name in names.filter(|name| !matches!(*name, b"" | b"security.selinux")) {
                let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
                let length = rustix::fs::getxattr(&path, name, &mut value[..]).unwrap_or(0);
                let hasher = hasher.get_or_insert_with(blake3::Hasher::new);
                hasher.update(name).update(blake3::hash(&value[..length]).as_bytes());
            }
            hasher.map(|hasher| hasher.finalize())
        })
    }

    /// Creates a new file, and calls `fill` with the job's permissions.
    pub(super) fn create(
        &self,
        path: &str,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let open = || self.open_with(path, flags, Mode::RUSR | Mode::WUSR);
        self.as_job(|| fill(&mut open()?.into())).map_err(|error| failed(path, error))
    }

    /// Opens the parent directory of `path`, and calls `operation` as the job's user with that
    /// directory and the file name.
    pub(super) fn at<T>(
        &self,
        path: &str,
        operation: impl FnOnce(&OwnedFd, &OsStr) -> Result<T, Errno>,
    ) -> io::Result<T> {
        let (parent, name) = split(path);
        self.as_job(|| operation(&self.open_dir(parent)?, &to_os_name(name)))
            .map_err(|errno| failed(path, errno))
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (parent, new) = split(to);
        self.at(from, |dir, old| {
            rustix::fs::renameat(dir, old, self.open_dir(parent)?, &*to_os_name(new))
        })
    }

    pub(super) fn link(&self, from: &str, to: &str) -> io::Result<()> {
        let (parent, new) = split(to);
        self.at(from, |dir, old| {
            rustix::fs::linkat(
                dir,
                old,
                self.open_dir(parent)?,
                &*to_os_name(new),
                AtFlags::empty(),
            )
        })
    }

    pub(super) fn create_dir(&self, path: &str, mode: u32) -> io::Result<()> {
        self.at(path, |dir, name| rustix::fs::mkdirat(dir, name, Mode::from_raw_mode(mode)))
    }

    pub(super) fn set_mode(&self, path: &str, mode: u32) -> io::Result<()> {
        // `fchmodat` would follow a symlink, and `fchmod` needs permission to open the file.
        let set = || {
            let file = self.open_with(path, OFlags::PATH, Mode::empty())?;
            rustix::fs::chmod(descriptor_path(&file), Mode::from_raw_mode(mode))
        };
        self.as_job(set).map_err(|errno| failed(path, errno))
    }

    pub(super) fn set_modified(&self, path: &str, time_ns: i64) -> io::Result<()> {
        let times = timestamps(time_ns);
        self.at(path, |dir, name| {
            rustix::fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)
        })
    }

    /// Removes whatever is at `path`, including read-only and very deep directories.
    pub(super) fn remove(&self, path: &str) -> io::Result<()> {
        let mut pending = vec![path.to_owned()];
        while let Some(next) = pending.pop() {
            self.remove_tree(&next, split(path).0, &mut pending)?;
        }
        Ok(())
    }

    /// Removes `path` recursively. A subdirectory whose path is too long is instead moved into
    /// `top` and added to `pending`, to be removed later.
    fn remove_tree(&self, path: &str, top: &str, pending: &mut Vec<String>) -> io::Result<()> {
        let Some(kind) = self.state(path)?.kind() else { return Ok(()) };
        let mut flags = AtFlags::empty();
        if kind.is_dir() {
            let _ = self.set_mode(path, 0o700);
            if path.len() > top.len() + REMOVED_PATH_BYTES_MAX {
                let moved = unused_name(top);
                return self.rename(path, &moved).map(|()| pending.push(moved));
            }
            for (name, _) in self.list(path)?.unwrap_or_default() {
                self.remove_tree(&join(path, &name), top, pending)?;
            }
            flags = AtFlags::REMOVEDIR;
        }
        self.at(path, |dir, name| rustix::fs::unlinkat(dir, name, flags))
    }

    fn open_dir(&self, path: &str) -> Result<OwnedFd, Errno> {
        self.open_with(path, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())
    }

    fn open_with(&self, path: &str, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(&self.root, relative(path), flags | OFlags::CLOEXEC, mode, resolve)
    }

    fn as_job<T>(&self, operation: impl FnOnce() -> T) -> T {
        let _user =
            self.agent_groups.as_deref().map(|groups| ThreadUser::switch(self.user, groups));
        operation()
    }
}

/// Restores the thread's file system user and groups when it is dropped.
struct ThreadUser<'a> {
    previous: (nix::unistd::Uid, nix::unistd::Gid),
    groups: &'a [Gid],
}

impl<'a> ThreadUser<'a> {
    /// Switches the calling thread to the given user. An agent that runs steps as other users is
    /// root, so the system calls cannot fail.
    fn switch((uid, gid): (u32, u32), groups: &'a [Gid]) -> Self {
        if !groups.is_empty() {
            let _ = set_thread_groups(&[]);
        }
        Self { previous: (setfsuid(uid.into()), setfsgid(gid.into())), groups }
    }
}

impl Drop for ThreadUser<'_> {
    fn drop(&mut self) {
        setfsuid(self.previous.0);
        setfsgid(self.previous.1);
        if !self.groups.is_empty() {
            let _ = set_thread_groups(self.groups);
        }
    }
}

impl State {
    pub(super) fn stat(&self) -> Option<&Stat> {
        match self {
            Self::Present(stat) => Some(stat),
            Self::Absent | Self::Denied => None,
        }
    }

    pub(super) fn kind(&self) -> Option<FileType> {
        self.stat().map(Stat::kind)
    }

    pub(super) fn is_dir(&self) -> bool {
        self.kind() == Some(FileType::Directory)
    }
}

impl Stat {
    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind().is_file()
    }

    /// Whether `self` and `other` describe the same file with the same contents, judging by inode,
    /// size and modification time.
    pub(super) fn has_contents_of(&self, other: &Self) -> bool {
        (self.inode, self.size, self.modified) == (other.inode, other.size, other.modified)
    }
}

impl From<&rustix::fs::Stat> for Stat {
    fn from(stat: &rustix::fs::Stat) -> Self {
        Self {
            mode: stat.st_mode,
            owner: (stat.st_uid, stat.st_gid),
            has_other_names: stat.st_nlink > 1,
            device: stat.st_dev,
            inode: stat.st_ino,
            size: stat.st_size as u64,
            modified: nanoseconds(stat.st_mtime, stat.st_mtime_nsec as i64),
            changed: nanoseconds(stat.st_ctime, stat.st_ctime_nsec as i64),
        }
    }
}

pub(super) fn join(dir: &str, name: &str) -> String {
    [dir.trim_end_matches('/'), "/", name].concat()
}

/// Returns a random path in `dir`.
pub(super) fn unused_name(dir: &str) -> String {
    join(dir, &format!(".steading-{:x}", steading_base::random()))
}

/// Splits a path into its directory and its name.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Returns `path` relative to `dir`, or `None` if `path` is outside `dir`. The result is empty if
/// `path` is `dir` itself.
pub(super) fn below<'a>(dir: &str, path: &'a str) -> Option<&'a str> {
    let rest = path.strip_prefix(dir)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}

/// The error for a file that a process outside the step has changed.
pub(super) fn changed_meanwhile(path: &str) -> io::Error {
    io::Error::other(format!("another process changed `{}` while the step ran", printable(path)))
}

/// Replaces control characters, so that a file name cannot inject lines into the log.
pub(super) fn printable(path: &str) -> String {
    path.replace(char::is_control, "\u{fffd}")
}

pub(super) fn timestamps(time_ns: i64) -> Timestamps {
    let time =
        Timespec { tv_sec: time_ns.div_euclid(SECOND_NS), tv_nsec: time_ns.rem_euclid(SECOND_NS) };
    Timestamps { last_access: time, last_modification: time }
}

fn relative(path: &str) -> Cow<'_, OsStr> {
    to_os_name(Some(path.trim_start_matches('/')).filter(|it| !it.is_empty()).unwrap_or("."))
}

fn descriptor_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn failed(path: &str, error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    io::Error::new(error.kind(), format!("cannot access `{}`: {error}", printable(path)))
}
