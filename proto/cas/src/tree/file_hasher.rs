//! Hashes files and adds them to the store, using several threads.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nix::sys::stat::SFlag;
use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction};

use super::{TreeError, io_error};
use crate::fs::hash_cache::{FileToHash, HashCache};
use crate::fs::name_encoding::to_os_name;
use crate::fs::sparse_files::HoleSkippingReader;
use crate::fs::syscalls::{self, FileStamp};
use crate::hash::digest_of;
use crate::store::{Store, StoreError};
use crate::util::threads;

/// Number of files that a thread takes at a time.
const TAKE_FILES: usize = 32;

/// Files up to this size are read into memory and stored in batches that share one sync.
const SMALL_FILE_BYTES: u64 = 128 << 10;

/// Maximum number of attempts to read a file that changes during the read.
const READ_TRIES: u32 = 3;

/// A batch is written once it reaches this size.
const BATCH_BYTES: usize = 8 << 20;

/// Maximum number of blobs in a batch.
const BATCH_BLOBS: usize = 1024;

/// Returns true if the entry at a path must not be captured.
///
/// The reader yields a file's content, a link's target, or nothing for a directory. The digest is
/// passed if it is already known, so that the filter can skip content that it has seen before.
pub type RejectFilter<'a> =
    &'a (dyn Fn(&str, Option<&Digest>, &mut dyn Read) -> io::Result<bool> + Sync);

/// A callback that sees the content of each small file and may reject it.
pub(crate) type Inspect<'a> = &'a (dyn Fn(&str, &[u8]) -> Result<(), TreeError> + Sync);

/// The result of [`FileHasher::store_files`].
#[derive(Debug)]
pub(crate) struct StoredFiles {
    /// The files' digests, in input order.
    pub(crate) digests: Vec<Digest>,
    pub(crate) rehashed: u32,
}

/// How to treat a file that is appended to while it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Appends {
    /// The file is read again, and the read fails if the file keeps changing.
    #[default]
    Refused,
    /// The file is stored up to the length that it had when reading began.
    Ignored,
}

/// Hashes a list of files and adds them to the store.
pub(crate) struct FileHasher<'a> {
    pub(crate) store: &'a Store,
    pub(crate) root: &'a OwnedFd,
    /// The path of `root`, for use in messages.
    pub(crate) dir: &'a Path,
    pub(crate) wanted: &'a [FileToHash],
    pub(crate) inspect: Inspect<'a>,
    pub(crate) refuse: Option<RejectFilter<'a>>,
}

impl FileHasher<'_> {
    /// Stores the files, reading only those that miss the hash cache or are absent from the store.
    pub(crate) fn store_files(
        &self,
        memo: Option<&mut HashCache>,
    ) -> Result<StoredFiles, TreeError> {
        self.store_with(memo, Appends::Refused)
    }

    /// Like [`Self::store_files`], with a policy for files that are being appended to.
    pub(crate) fn store_with(
        &self,
        mut memo: Option<&mut HashCache>,
        appends: Appends,
    ) -> Result<StoredFiles, TreeError> {
        let wanted = self.wanted;
        if let Some(memo) = &mut memo {
            memo.probe_devices(self.root, wanted);
        }
        let known = |file: &FileToHash| memo.as_ref()?.get(&file.path, &file.stamp);
        let known: Vec<Option<Digest>> = wanted.iter().map(known).collect();
        let mut round = SharedProgress { known, appends, ..SharedProgress::default() };
        let stored = self.run(&round);
        let added = round.added.into_inner();
        // After a failure, roll back the blobs that were already stored, because no tree references
        // them.
        let mut stored =
            stored.inspect_err(|_| self.store.roll_back(DigestFunction::Blake3, &added))?;
        // Restore the input order. Each position occurs exactly once.
        stored.sort_unstable_by_key(|(at, _)| *at);
        let digests: Vec<Digest> = stored.into_iter().map(|(_, digest)| digest).collect();
        let read = *round.read.get_mut();
        if let Some(memo) = memo {
            memo.replace(wanted, &digests, read);
        }
        Ok(StoredFiles { digests, rehashed: u32::try_from(read).unwrap_or(u32::MAX) })
    }

    /// Runs the worker threads. Returns each file's position and digest, in arbitrary order.
    fn run(&self, round: &SharedProgress) -> Result<Vec<(usize, Digest)>, TreeError> {
        let count = threads::file_thread_count().min(self.wanted.len().div_ceil(TAKE_FILES));
        let work = || self.work(round).inspect_err(|_| round.failed.store(true, Ordering::Relaxed));
        Ok(threads::run_on_threads(count, work)
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .concat())
    }

    fn work(&self, round: &SharedProgress) -> Result<Vec<(usize, Digest)>, TreeError> {
        let mut stored = Vec::new();
        let mut batch: Vec<(Digest, Vec<u8>)> = Vec::new();
        let mut batch_bytes = 0;
        loop {
            let from = round.next.fetch_add(TAKE_FILES, Ordering::Relaxed);
            if from >= self.wanted.len() || round.failed.load(Ordering::Relaxed) {
                break;
            }
            for at in from..self.wanted.len().min(from + TAKE_FILES) {
                if let Some(digest) = round.known[at]
                    && self.store.contains(DigestFunction::Blake3, &digest)
                {
                    let mut blob = LazyBlob { store: self.store, digest: &digest, file: None };
                    self.check_allowed(&self.wanted[at].path, Some(&digest), &mut blob)?;
                    stored.push((at, digest));
                    continue;
                }
                round.read.fetch_add(1, Ordering::Relaxed);
                match self.read(&self.wanted[at], round.appends)? {
                    Content::Small(digest, bytes) => {
                        stored.push((at, digest));
                        // Apply the reject filter even if the store already has this content. The
                        // content may have been registered as a secret since it was stored.
                        self.check_allowed(&self.wanted[at].path, Some(&digest), &mut &bytes[..])?;
                        if !self.store.contains(DigestFunction::Blake3, &digest) {
                            round.add(digest);
                            batch_bytes += bytes.len();
                            batch.push((digest, bytes));
                        }
                    }
                    Content::InStore(digest, new) => {
                        stored.push((at, digest));
                        if new {
                            round.add(digest);
                        }
                    }
                }
                if batch_bytes >= BATCH_BYTES || batch.len() >= BATCH_BLOBS {
                    self.put(&mut batch)?;
                    batch_bytes = 0;
                }
            }
        }
        self.put(&mut batch)?;
        Ok(stored)
    }

    fn put(&self, batch: &mut Vec<(Digest, Vec<u8>)>) -> Result<(), TreeError> {
        self.store.put_hashed(DigestFunction::Blake3, &*batch)?;
        batch.clear();
        Ok(())
    }

    /// Reads a consistent version of a file, retrying if the file changes.
    fn read(&self, wanted: &FileToHash, appends: Appends) -> Result<Content, TreeError> {
        for _ in 0..READ_TRIES {
            if let Some(content) = self.read_once(wanted, appends)? {
                return Ok(content);
            }
        }
        Err(StoreError::Changing { path: self.dir.join(&wanted.path) }.into())
    }

    /// Returns `None` if the file changed while it was read.
    fn read_once(
        &self,
        wanted: &FileToHash,
        appends: Appends,
    ) -> Result<Option<Content>, TreeError> {
        let error = |what, source: io::Error| io_error(what, self.dir.join(&wanted.path), source);
        let fd = syscalls::open_beneath(self.root, &to_os_name(&wanted.path), syscalls::READ)
            .map_err(|source| error("open", source.into()))?;
        let mut file = File::from(fd);
        let look = |file: &File| {
            nix::sys::stat::fstat(file).map_err(|source| error("stat", source.into()))
        };
        let stat = look(&file)?;
        let before = FileStamp::new(&stat);
        if syscalls::kind(&stat) != SFlag::S_IFREG {
            let (path, what) = (wanted.path.clone(), "special file");
            return Err(TreeError::Unsupported { path, what });
        }
        if before.size <= SMALL_FILE_BYTES {
            let mut bytes = Vec::with_capacity(before.size as usize + 1);
            let read = file.by_ref().take(SMALL_FILE_BYTES + 1).read_to_end(&mut bytes);
            read.map_err(|source| error("read", source))?;
            if bytes.len() as u64 <= SMALL_FILE_BYTES {
                (self.inspect)(&wanted.path, &bytes)?;
                if FileStamp::new(&look(&file)?) == before {
                    let digest = digest_of(DigestFunction::Blake3, &bytes);
                    return Ok(Some(Content::Small(digest, bytes)));
                }
                if appends == Appends::Refused {
                    return Ok(None);
                }
            }
        }
        use std::io::Seek as _;
        file.rewind().map_err(|source| error("read", source))?;
        let path = self.dir.join(&wanted.path);
        let new = Cell::new(false);
        let ask = |content: &mut dyn Read| {
            new.set(true);
            self.check_allowed(&wanted.path, None, content)
        };
        let put = match appends {
            Appends::Refused => Store::put_open_file::<TreeError>,
            Appends::Ignored => Store::put_growing_file,
        };
        let digest = put(self.store, DigestFunction::Blake3, &mut file, &path, &ask)?;
        if !new.get() {
            let mut blob = LazyBlob { store: self.store, digest: &digest, file: None };
            self.check_allowed(&wanted.path, Some(&digest), &mut blob)?;
        }
        let same = appends == Appends::Ignored || FileStamp::new(&look(&file)?) == before;
        Ok(same.then_some(Content::InStore(digest, new.get())))
    }

    /// Applies the reject filter to a file's content.
    fn check_allowed(
        &self,
        path: &str,
        digest: Option<&Digest>,
        content: &mut dyn Read,
    ) -> Result<(), TreeError> {
        let Some(refuse) = self.refuse else { return Ok(()) };
        match refuse(path, digest, content) {
            Ok(false) => Ok(()),
            Ok(true) => Err(TreeError::Refused { path: path.to_owned() }),
            Err(source) => Err(io_error("read", self.dir.join(path), source)),
        }
    }
}

/// State shared by the worker threads.
#[derive(Default)]
struct SharedProgress {
    /// The digest from the hash cache for each file, by position.
    known: Vec<Option<Digest>>,
    appends: Appends,
    next: AtomicUsize,
    read: AtomicUsize,
    failed: AtomicBool,
    /// The blobs that were new to the store.
    added: Mutex<Vec<Digest>>,
}

impl SharedProgress {
    fn add(&self, digest: Digest) {
        self.added.lock().push(digest);
    }
}

enum Content {
    Small(Digest, Vec<u8>),
    /// A file that has been stored, and whether its blob was new.
    InStore(Digest, bool),
}

/// A reader that opens its blob only on the first read.
struct LazyBlob<'a> {
    store: &'a Store,
    digest: &'a Digest,
    file: Option<HoleSkippingReader>,
}

impl Read for LazyBlob<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.file.is_none() {
            let opened = self.store.open_blob(DigestFunction::Blake3, self.digest);
            self.file = opened.map_err(io::Error::other)?.map(HoleSkippingReader::new);
        }
        // Treat an evicted blob as empty. Code that needs the blob reports it as missing.
        self.file.as_mut().map_or(Ok(0), |file| file.read(buffer))
    }
}
