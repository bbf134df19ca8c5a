//! Looks at everything that a step sees of the machine: names, kinds, modes and times,
//! without reading content.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::geteuid;
use nix::unistd::{AccessFlags, faccessat};
use parking_lot::{Condvar, Mutex};
use steading_cas::util::threads;

use super::PlatformError;
use super::watch::{BYTECODE, Watch};
use crate::util::clock::nanoseconds;

/// Most files below one root. More is not a tool but a mistake in PATH or `tools`.
pub(super) const FILES_MAX: usize = 1_000_000;

/// Most bytes of them: what is read within minutes.
pub(super) const BYTES_MAX: u64 = 256 << 30;

/// The mode bits by which a program runs as its owner or group.
const SET_ID: u32 = 0o6000;

/// One folder, or the one file that a root is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listing {
    /// From the root; empty for the root itself.
    pub folder: Vec<u8>,
    /// By name.
    pub entries: Vec<Entry>,
}

/// One thing in a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Empty for a root that is a file.
    pub name: Vec<u8>,
    pub kind: Kind,
    /// Permission bits.
    pub mode: u32,
    /// Of its file system, as it is numbered now.
    pub device: u64,
    pub stat: Stat,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Folder,
    File,
    /// The step may run it, and this agent not read it: its times stand for its content.
    Sealed,
    Link(Vec<u8>),
    /// Neither to be read nor run nor entered by the step.
    Closed,
    /// Not shown: something empty stands in its place. Sockets, whose answers are no file's;
    /// logs, which grow; folders that the step may enter and this agent not list; programs that
    /// nobody may read and that run as somebody else, which they do not do in a sandbox.
    Covered {
        folder: bool,
    },
}

/// What changes whenever the content does: nobody can set the change time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Stat {
    pub inode: u64,
    pub size: u64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
    /// Of the file system, where equal times mean equal content for as long as it is mounted.
    pub mark: u64,
}

impl Stat {
    pub(super) fn of(about: &Metadata) -> Self {
        Self {
            inode: about.ino(),
            size: about.size(),
            mtime_ns: nanoseconds(about.mtime(), about.mtime_nsec()),
            ctime_ns: nanoseconds(about.ctime(), about.ctime_nsec()),
            mark: 0,
        }
    }
}

/// Everything below a root.
#[derive(Debug, Default)]
pub(super) struct Looked {
    /// By folder. Empty where there is no such root, which is as good a fact about a machine
    /// as any.
    pub listings: Vec<Listing>,
    /// Whether times tell of changes, by device.
    pub believable: BTreeMap<u64, bool>,
    /// Files that have other names, as they were found: nobody is told of what is written by those.
    pub linked: Vec<(PathBuf, Stat)>,
}

/// Looks at a root. `watch` hears of every folder before it is read.
pub(super) fn look(root: &Path, watch: Option<&Watch>) -> Result<Looked, PlatformError> {
    let failed = |source| PlatformError::Read { path: root.to_owned(), source };
    let Some(about) = unless_gone(fs::metadata(root)).map_err(failed)? else {
        return Ok(Looked::default());
    };
    let step = Step { own_user: geteuid().as_raw() };
    let mut looked = Looked::default();
    if !about.is_dir() {
        if let Some(watch) = watch {
            watch.folder(root);
        }
        if about.nlink() > 1 {
            looked.linked.push((root.to_owned(), Stat::of(&about)));
        }
        let entry = step.entry(root, Vec::new(), &about).map_err(failed)?;
        looked.listings.push(Listing { folder: Vec::new(), entries: vec![entry] });
    } else if step.folder_kind(root, &about) == Kind::Folder {
        let walk = Walk { root, watch, step, queue: Mutex::default(), changed: Condvar::new() };
        walk.queue.lock().open.push(Vec::new());
        threads::run_on_threads(threads::file_thread_count(), || walk.run());
        let queue = walk.queue.into_inner();
        if let Some((path, source)) = queue.failed {
            return Err(PlatformError::Read { path, source });
        }
        if queue.files > FILES_MAX {
            return Err(PlatformError::TooBig { path: root.to_owned() });
        }
        (looked.listings, looked.linked) = (queue.done, queue.linked);
        looked.listings.sort_unstable_by(|a, b| a.folder.cmp(&b.folder));
    }
    let entries = looked.listings.iter().flat_map(|listing| &listing.entries);
    let sizes = entries.filter(|entry| entry.kind == Kind::File).map(|entry| entry.stat.size);
    if sizes.fold(0, u64::saturating_add) > BYTES_MAX {
        return Err(PlatformError::TooBig { path: root.to_owned() });
    }
    looked.believable = mark(root, &mut looked.listings);
    Ok(looked)
}

/// Asks once for each file system that is met whether its times tell of changes.
fn mark(root: &Path, listings: &mut [Listing]) -> BTreeMap<u64, bool> {
    let mut marks: BTreeMap<u64, Option<u64>> = BTreeMap::new();
    for listing in listings {
        for entry in &mut listing.entries {
            let mark = marks.entry(entry.device).or_insert_with(|| {
                let path = path_below(root, &listing.folder, &entry.name);
                // Only to ask about it: nothing is read, and no pipe is waited for.
                let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                steading_cas::file_system_fingerprint(open(&path, flags, Mode::empty()).ok()?)
            });
            entry.stat.mark = mark.unwrap_or(0);
        }
    }
    marks.into_iter().map(|(device, mark)| (device, mark.is_some())).collect()
}

/// Where an entry is.
pub(super) fn path_below(root: &Path, folder: &[u8], name: &[u8]) -> PathBuf {
    let mut path = root.to_owned();
    for part in [folder, name] {
        if !part.is_empty() {
            path.push(OsStr::from_bytes(part));
        }
    }
    path
}

struct Walk<'a> {
    root: &'a Path,
    watch: Option<&'a Watch>,
    step: Step,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Folders that wait, from the root.
    open: Vec<Vec<u8>>,
    running: usize,
    done: Vec<Listing>,
    linked: Vec<(PathBuf, Stat)>,
    files: usize,
    failed: Option<(PathBuf, io::Error)>,
}

impl Walk<'_> {
    fn run(&self) {
        let mut found = Vec::new();
        while let Some(folder) = self.next(&mut found) {
            let listed = self.list(folder, &mut found);
            let mut queue = self.queue.lock();
            queue.running -= 1;
            match listed {
                Ok(Some(listing)) => {
                    queue.files += listing.entries.len();
                    queue.done.push(listing);
                }
                Ok(None) => (),
                Err(failed) => drop(queue.failed.get_or_insert(failed)),
            }
            queue.open.append(&mut found);
            drop(queue);
            self.changed.notify_all();
        }
    }

    /// The next folder; none when all is done, or too much, or something failed. The last
    /// one of those just found is this thread's own, so that threads seldom meet.
    fn next(&self, found: &mut Vec<Vec<u8>>) -> Option<Vec<u8>> {
        let mut queue = self.queue.lock();
        queue.open.append(found);
        loop {
            if queue.failed.is_some() || queue.files > FILES_MAX {
                return None;
            }
            if let Some(folder) = queue.open.pop() {
                queue.running += 1;
                return Some(folder);
            }
            if queue.running == 0 {
                return None;
            }
            self.changed.wait(&mut queue);
        }
    }

    /// None: it is gone by now.
    fn list(
        &self,
        folder: Vec<u8>,
        found: &mut Vec<Vec<u8>>,
    ) -> Result<Option<Listing>, (PathBuf, io::Error)> {
        let path = path_below(self.root, &folder, b"");
        let failed = |source| (path.clone(), source);
        if let Some(watch) = self.watch {
            watch.folder(&path);
        }
        let Some(listing) = unless_gone(fs::read_dir(&path)).map_err(failed)? else {
            return Ok(None);
        };
        // One path for all of them: few need theirs.
        let (mut entries, mut own) = (Vec::new(), path.join("").into_os_string().into_vec());
        let above = own.len();
        for entry in listing {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name();
            if name == BYTECODE && holds_bytecode(&entry.path()) {
                continue;
            }
            let Some(about) = unless_gone(entry.metadata()).map_err(failed)? else { continue };
            let name = name.into_vec();
            if about.is_file() && about.nlink() > 1 {
                self.queue.lock().linked.push((entry.path(), Stat::of(&about)));
            }
            own.truncate(above);
            own.extend_from_slice(&name);
            let own = Path::new(OsStr::from_bytes(&own));
            let entry = self.step.entry(own, name, &about).map_err(failed)?;
            if entry.kind == Kind::Folder {
                let mut below = folder.clone();
                if !below.is_empty() {
                    below.push(b'/');
                }
                below.extend_from_slice(&entry.name);
                found.push(below);
            }
            entries.push(entry);
        }
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(Some(Listing { folder, entries }))
    }
}

/// Whether a folder of that name is what it seems.
pub(super) fn holds_bytecode(folder: &Path) -> bool {
    let names = fs::read_dir(folder).into_iter().flatten().flatten();
    names.map(|entry| entry.file_name()).all(|name| name.as_bytes().ends_with(b".pyc"))
}

/// Whether a file is a socket, a pipe or a log. The sandbox hides those.
pub(super) fn is_covered(name: &[u8], about: &Metadata) -> bool {
    let kind = about.file_type();
    kind.is_socket() || kind.is_fifo() || (kind.is_file() && name.ends_with(b".log"))
}

/// The user that a sandboxed command is outside: nobody's where the agent is root, the
/// agent's own otherwise.
struct Step {
    own_user: u32,
}

impl Step {
    fn entry(&self, path: &Path, name: Vec<u8>, about: &Metadata) -> io::Result<Entry> {
        let kind = if about.is_symlink() {
            match unless_gone(fs::read_link(path))? {
                Some(target) => Kind::Link(target.into_os_string().into_vec()),
                None => Kind::Closed,
            }
        } else if about.is_dir() {
            self.folder_kind(path, about)
        } else {
            self.file_kind(path, &name, about)
        };
        let mut stat = Stat::of(about);
        // What it holds is listed anyway, and it is dated by every `__pycache__` in it.
        if matches!(kind, Kind::Folder | Kind::Closed | Kind::Covered { .. }) {
            stat = Stat::default();
        }
        Ok(Entry { name, kind, mode: about.mode() & 0o7777, device: about.dev(), stat })
    }

    fn folder_kind(&self, path: &Path, about: &Metadata) -> Kind {
        let (read, pass) = (self.may(path, about, 0o4), self.may(path, about, 0o1));
        match (read, pass) {
            // Root lists what the step may only pass through, and knows the names in it.
            (_, true) if read || self.own_user == 0 => Kind::Folder,
            (_, true) => Kind::Covered { folder: true },
            // Names alone may be read.
            (true, false) => Kind::Covered { folder: true },
            (false, false) => Kind::Closed,
        }
    }

    fn file_kind(&self, path: &Path, name: &[u8], about: &Metadata) -> Kind {
        if is_covered(name, about) {
            return Kind::Covered { folder: false };
        }
        if !about.is_file() {
            return Kind::Closed;
        }
        let gains = about.mode() & SET_ID != 0;
        match (self.may(path, about, 0o4), self.may(path, about, 0o1)) {
            (true, _) => Kind::File,
            (false, true) if gains => Kind::Covered { folder: false },
            (false, true) if self.own_user == 0 => Kind::File,
            (false, true) => Kind::Sealed,
            (false, false) => Kind::Closed,
        }
    }

    /// Whether the step may read (4) or run and pass (1) it.
    fn may(&self, path: &Path, about: &Metadata, right: u32) -> bool {
        let mode = about.mode();
        if self.own_user == 0 {
            return mode & right != 0;
        }
        // Where owner, group and others agree, nobody need be asked.
        match [6, 3, 0].map(|class| mode >> class & right != 0) {
            [true, true, true] => true,
            _ => {
                let right = if right == 4 { AccessFlags::R_OK } else { AccessFlags::X_OK };
                faccessat(nix::fcntl::AT_FDCWD, path, right, AtFlags::AT_EACCESS).is_ok()
            }
        }
    }
}

/// Things come and go while one looks; what an unprivileged user may not look at is
/// as good as gone.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::PermissionDenied => Ok(None),
            _ => Err(error),
        },
    }
}
