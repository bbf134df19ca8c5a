//! Writes a tree from the store to disk, as writable copies or as read-only hard links.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid};
use parking_lot::{Condvar, Mutex};
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi;

use super::child_digests::wire_digest;
use super::encoding::{Reader, file_entry};
use super::io_error;
use super::{DEPTH_MAX, FileEntry, MODE_BITS};
use super::{Materialize, MaterializeMode};
use super::{TreeError, TreeSummary};
use crate::fs::dir_handle::Dir;
use crate::fs::name_encoding::{to_c_name, to_os_name};
use crate::fs::recursive_remove::{grant_owner_access, remove_at};
use crate::fs::sparse_files;
use crate::fs::syscalls;
use crate::store::{FIXED_TIME_S, LinkOutcome, Store};

/// Number of writer threads. More than two only contend for locks in the file system.
const THREADS: usize = 2;

/// Number of a directory's files that a thread takes at a time.
const TAKE_FILES: usize = 256;

/// Files up to this size are copied through a buffer. Larger files are copied by the kernel, which
/// uses reflinks where available.
const COPY_BUFFER_BYTES: u64 = 128 << 10;

/// Writes a tree into `dest`, creating the directory if necessary. Conflicting entries are
/// replaced, and all other entries are kept.
///
/// No symbolic link below `dest` is followed. All blobs must be in the store; see
/// `Blobs::fetch_tree`.
///
/// # Errors
///
/// [`TreeError::Missing`] if a blob is not in the store. The tree may then be partly written.
pub fn materialize(
    store: &Store,
    root: &Digest,
    dest: &Path,
    options: &Materialize,
) -> Result<TreeSummary, TreeError> {
    std::fs::create_dir_all(dest).map_err(|source| io_error("create", dest, source))?;
    let dest = Dir::open(dest).map_err(|source| io_error("open", dest, source))?;
    materialize_in(store, root, &dest, options)
}

/// Like [`materialize`], for a directory that is already open.
///
/// # Errors
///
/// Same as [`materialize`].
pub fn materialize_in(
    store: &Store,
    root: &Digest,
    dest: &Dir,
    options: &Materialize,
) -> Result<TreeSummary, TreeError> {
    let time_ns = match options.mode {
        MaterializeMode::ReadOnlyLower => FIXED_TIME_S * 1_000_000_000,
        MaterializeMode::Writable => dest
            .touch()
            .map_err(|source| io_error("set the modification time of", dest.path(), source))?,
    };
    let work = Materializer {
        store,
        dest: dest.path(),
        root: dest.fd(),
        options,
        time: TimeSpec::new(time_ns.div_euclid(1_000_000_000), time_ns.rem_euclid(1_000_000_000)),
        reader: Mutex::new(Reader::new(store, DigestFunction::Blake3)),
        queue: Mutex::new(Queue::default()),
        changed: Condvar::new(),
    };
    work.push(vec![Job::Directory { path: String::new(), digest: *root, depth: 0, mode: None }]);
    // An empty tree needs no second thread.
    crate::util::threads::run_on_threads(if root.size == 0 { 1 } else { THREADS }, || work.run());
    let mut queue = std::mem::take(&mut *work.queue.lock());
    if let Some(error) = queue.failed {
        return Err(error);
    }
    // Finish children before their parents, because a parent's final mode may deny access.
    queue.directories.sort_unstable_by(|a, b| b.cmp(a));
    for (path, mode) in &queue.directories {
        work.finish_directory(path, *mode)
            .map_err(|source| io_error("set the attributes of", dest.path().join(path), source))?;
    }
    Ok(TreeSummary { root: *root, files: queue.files, bytes: queue.bytes })
}

enum Job {
    /// Writes one directory. `mode` is applied after its content is written. `None` keeps
    /// the current mode.
    Directory {
        path: String,
        digest: Digest,
        depth: usize,
        mode: Option<u32>,
    },
    Files {
        path: String,
        message: Arc<reapi::Directory>,
        from: usize,
    },
}

#[derive(Default)]
struct Queue {
    jobs: Vec<Job>,
    running: usize,
    failed: Option<TreeError>,
    /// Each directory's final mode, which is applied after all content is written.
    directories: Vec<(String, Option<u32>)>,
    files: u32,
    bytes: u64,
}

struct Materializer<'a> {
    store: &'a Store,
    dest: &'a Path,
    root: &'a OwnedFd,
    options: &'a Materialize,
    /// The modification time of all entries.
    time: TimeSpec,
    reader: Mutex<Reader<'a>>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

/// A writer thread's private buffer and counters.
struct WorkerState {
    buffer: Vec<u8>,
    files: u32,
    bytes: u64,
}

impl Materializer<'_> {
    fn push(&self, jobs: Vec<Job>) {
        self.queue.lock().jobs.extend(jobs);
        self.changed.notify_all();
    }

    fn run(&self) {
        let mut worker = WorkerState { buffer: Vec::new(), files: 0, bytes: 0 };
        while let Some(job) = self.next() {
            let result = match job {
                Job::Directory { path, digest, depth, mode } => {
                    self.directory(path, &digest, depth, mode, &mut worker)
                }
                Job::Files { path, message, from } => self
                    .open(&path)
                    .and_then(|fd| self.files(&fd, &path, &message, from, &mut worker)),
            };
            let mut queue = self.queue.lock();
            queue.running -= 1;
            if let Err(error) = result {
                queue.failed.get_or_insert(error);
            }
            drop(queue);
            self.changed.notify_all();
        }
        let mut queue = self.queue.lock();
        queue.files += worker.files;
        queue.bytes += worker.bytes;
    }

    /// Waits for the next job. Returns `None` once all jobs are done or one has failed.
    fn next(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        loop {
            if queue.failed.is_some() {
                return None;
            }
            if let Some(job) = queue.jobs.pop() {
                queue.running += 1;
                return Some(job);
            }
            if queue.running == 0 {
                return None;
            }
            self.changed.wait(&mut queue);
        }
    }

    fn open(&self, path: &str) -> Result<OwnedFd, TreeError> {
        syscalls::open_directory(self.root, &to_os_name(path))
            .map_err(|source| self.error("open", path, source))
    }

    fn error(&self, what: &'static str, path: &str, source: Errno) -> TreeError {
        io_error(what, self.dest.join(path), source)
    }

    fn directory(
        &self,
        path: String,
        digest: &Digest,
        depth: usize,
        mode: Option<u32>,
        worker: &mut WorkerState,
    ) -> Result<(), TreeError> {
        if depth > DEPTH_MAX {
            return Err(TreeError::TooDeep { path });
        }
        let message = Arc::new(self.reader.lock().read(digest)?);
        let malformed = |why| TreeError::Malformed { digest: *digest, why };
        let fd = self.open(&path)?;
        let mut jobs = Vec::new();
        for node in &message.directories {
            let below = join(&path, &node.name);
            let mode = self
                .make_directory(&fd, &node.name)
                .map_err(|source| self.error("create directory", &below, source))?;
            let digest = wire_digest(node.digest.as_ref()).map_err(malformed)?;
            jobs.push(Job::Directory { path: below, digest, depth: depth + 1, mode });
        }
        for from in (TAKE_FILES..message.files.len()).step_by(TAKE_FILES) {
            jobs.push(Job::Files { path: path.clone(), message: Arc::clone(&message), from });
        }
        // Queue the jobs now, so that other threads can start while this thread writes the files.
        if !jobs.is_empty() {
            self.push(jobs);
        }
        for node in &message.symlinks {
            self.replacing(&fd, &node.name, || {
                nix::unistd::symlinkat(&*to_os_name(&node.target), &fd, &*to_os_name(&node.name))
            })
            .and_then(|()| self.finish_link(&fd, &node.name))
            .map_err(|source| self.error("create symlink", &join(&path, &node.name), source))?;
            worker.files += 1;
        }
        self.files(&fd, &path, &message, 0, worker)?;
        self.queue.lock().directories.push((path, mode));
        Ok(())
    }

    /// Creates a directory, or reuses an existing one. If an existing directory was inaccessible to
    /// its owner, grants access and returns the original mode.
    fn make_directory(&self, fd: &OwnedFd, name: &str) -> Result<Option<u32>, Errno> {
        let make = || nix::sys::stat::mkdirat(fd, &*to_os_name(name), Mode::S_IRWXU);
        match make() {
            Ok(()) => (),
            Err(Errno::EEXIST) => {
                let stat = syscalls::stat_at(fd, &*to_os_name(name))?;
                if syscalls::kind(&stat) == SFlag::S_IFDIR {
                    let mode = stat.st_mode & MODE_BITS;
                    if mode & 0o700 == 0o700 {
                        return Ok(None);
                    }
                    grant_owner_access(fd, &to_c_name(name))?;
                    return Ok(Some(mode));
                }
                remove_at(fd, &to_c_name(name))?;
                make()?;
            }
            Err(error) => return Err(error),
        }
        // Set the owner through a descriptor, because the parent's owner may have replaced the
        // entry.
        let inner = syscalls::open_directory(fd, &to_os_name(name))?;
        syscalls::init_new_directory(&inner, self.options.owner)?;
        Ok(None)
    }

    fn finish_link(&self, fd: &OwnedFd, name: &str) -> Result<(), Errno> {
        if let Some((uid, gid)) = self.options.owner {
            let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
            nix::unistd::fchownat(fd, &*to_os_name(name), uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        nix::sys::stat::utimensat(
            fd,
            &*to_os_name(name),
            &self.time,
            &self.time,
            UtimensatFlags::NoFollowSymlink,
        )
    }

    fn finish_directory(&self, path: &str, mode: Option<u32>) -> Result<(), Errno> {
        let directory = syscalls::open_directory(self.root, &to_os_name(path))?;
        match stamp(&directory, mode, self.time) {
            // The directory is writable but belongs to another user, so leave its attributes
            // unchanged.
            Err(Errno::EPERM) => Ok(()),
            finished => finished,
        }
    }

    /// Runs `make`. If the name already exists, removes the existing entry and retries.
    fn replacing<T>(
        &self,
        fd: &OwnedFd,
        name: &str,
        mut make: impl FnMut() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        match make() {
            Err(Errno::EEXIST) => {
                remove_at(fd, &to_c_name(name))?;
                make()
            }
            result => result,
        }
    }

    fn files(
        &self,
        fd: &OwnedFd,
        path: &str,
        message: &reapi::Directory,
        from: usize,
        worker: &mut WorkerState,
    ) -> Result<(), TreeError> {
        let until = message.files.len().min(from + TAKE_FILES);
        for node in &message.files[from..until] {
            let entry = file_entry(node).map_err(|why| TreeError::Malformed {
                digest: Digest { hash: [0; 32], size: 0 },
                why,
            })?;
            let linked = match self.options.mode {
                MaterializeMode::Writable => LinkOutcome::TooMany,
                MaterializeMode::ReadOnlyLower => self
                    .replacing(fd, &node.name, || {
                        self.store.link(&entry.digest, entry.executable, fd, &node.name)
                    })
                    .map_err(|source| {
                        self.error("create hard link", &join(path, &node.name), source)
                    })?,
            };
            match linked {
                LinkOutcome::Created => (),
                LinkOutcome::Missing => return Err(TreeError::Missing(entry.digest)),
                LinkOutcome::TooMany => {
                    let write = || self.copy(fd, path, &node.name, &entry, worker);
                    self.store.retry_if_disk_full(entry.digest.size, write)?;
                }
            }
            worker.files += 1;
            worker.bytes += entry.digest.size;
        }
        Ok(())
    }

    fn copy(
        &self,
        fd: &OwnedFd,
        path: &str,
        name: &str,
        entry: &FileEntry,
        worker: &mut WorkerState,
    ) -> Result<(), TreeError> {
        let error =
            |source: std::io::Error| io_error("write", self.dest.join(join(path, name)), source);
        let blob = self.store.open_blob(DigestFunction::Blake3, &entry.digest)?;
        let mut blob = blob.ok_or(TreeError::Missing(entry.digest))?;
        let flags =
            OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut file = self
            .replacing(fd, name, || {
                nix::fcntl::openat(fd, &*to_os_name(name), flags, Mode::from_bits_truncate(0o600))
            })
            .map(File::from)
            .map_err(|source| error(source.into()))?;
        if entry.digest.size <= COPY_BUFFER_BYTES {
            worker.buffer.resize(entry.digest.size as usize, 0);
            blob.read_exact(&mut worker.buffer).map_err(error)?;
            file.write_all(&worker.buffer).map_err(error)?;
        } else {
            sparse_files::copy(&mut blob, &mut file).map_err(error)?;
        }
        let mode = match self.options.mode {
            MaterializeMode::Writable if entry.executable => 0o755,
            MaterializeMode::Writable => 0o644,
            MaterializeMode::ReadOnlyLower if entry.executable => 0o555,
            MaterializeMode::ReadOnlyLower => 0o444,
        };
        // Set the time last, so that no later operation changes it.
        syscalls::set_owner(&file, self.options.owner)
            .and_then(|()| stamp(&file, Some(mode), self.time))
            .map_err(|source| error(source.into()))
    }
}

/// Sets a file's mode, if given, and then its timestamps.
fn stamp(file: impl AsFd, mode: Option<u32>, time: TimeSpec) -> Result<(), Errno> {
    if let Some(mode) = mode {
        nix::sys::stat::fchmod(&file, Mode::from_bits_truncate(mode))?;
    }
    nix::sys::stat::futimens(&file, &time, &time)
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}/{name}") }
}
