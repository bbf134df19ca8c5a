//! The digest of a root's content, computed anew only for what changed.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::unistd::geteuid;
use steading_base::since_epoch;
use steading_cas::util::threads;
use tokio_util::sync::CancellationToken;

use super::walk::{Entry, Kind, Listing, Looked, Stat, path_below};
use super::{PlatformError, machine_id};
use crate::util::clock::RACY_NS;

/// First bytes of a memo. Another version is as good as none.
const MAGIC: &[u8; 8] = b"stdfp\0\0\x05";

/// The same of the digest of a whole root. Another version where that is another digest.
const SUM_MAGIC: &[u8; 8] = b"stdfp\0\0\x06";

/// Longest that another reader is waited for, and how often it is looked at.
const LOCK_WAIT: Duration = Duration::from_secs(60);
pub(super) const LOCK_POLL: Duration = Duration::from_millis(20);

/// How long a memo is kept that is not written anew, and how many of a folder: a month of a
/// machine whose tools do not change, and all that its jobs may have.
const MEMO_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const MEMOS_MAX: usize = 1_000;

/// Most that Linux lets a file have of names of attributes, and of one's value: `XATTR_LIST_MAX`.
const ATTRIBUTES_BYTES_MAX: usize = 64 << 10;

/// Files that a thread takes at a time.
const TAKE_FILES: usize = 16;

/// BLAKE3 is many times as fast where it gets many of its chunks at once.
const HASHED_AT_ONCE_BYTES: usize = 64 << 10;

pub(super) type Hash = [u8; 32];

/// An entry, by its folder among the listings and its place in that.
type Spot = (usize, usize);

/// What was found below a root.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sums {
    /// Of its content: the same wherever that is.
    pub digest: Hash,
    /// Of its times: another after each write, also where the content is as before.
    pub stamp: Hash,
}

/// The digest of what was found below `root`. `dir` holds the memos.
pub(super) fn digest(
    dir: &Path,
    root: &Path,
    looked: &Looked,
    cancel: &CancellationToken,
) -> Result<Sums, PlatformError> {
    digest_at(dir, root, looked, cancel, now_ns())
}

fn digest_at(
    dir: &Path,
    root: &Path,
    looked: &Looked,
    cancel: &CancellationToken,
    now: i64,
) -> Result<Sums, PlatformError> {
    let listings = &looked.listings;
    let stamp = combine(listings, |_, entry, out| stand_for(entry.stat, out));
    let name = memo_name(root);
    let (sum, file) = (dir.join(format!("{name}.sum")), dir.join(name));
    if let Some(digest) = load_sum(&sum, &stamp) {
        return Ok(Sums { digest, stamp });
    }
    // Whoever else reads the same leaves what it found.
    let _reading = lock(dir, &file.with_extension("lock"), cancel);
    if let Some(digest) = load_sum(&sum, &stamp) {
        return Ok(Sums { digest, stamp });
    }
    // What a first reading came to that was cancelled. It is no memo: most is still to be read.
    let part = file.with_extension("part");
    let known = load(&file).or_else(|| load(&part)).unwrap_or_default();
    let mut hashes: HashMap<Spot, Hash> = HashMap::new();
    let mut unknown = Vec::new();
    for (folder, listing) in listings.iter().enumerate() {
        for (index, entry) in listing.entries.iter().enumerate() {
            if entry.kind != Kind::File {
                continue;
            }
            let path = relative(&listing.folder, &entry.name);
            match known.get(&path).filter(|(stat, _)| *stat == entry.stat) {
                Some((_, hash)) => drop(hashes.insert((folder, index), *hash)),
                None => unknown.push((folder, index)),
            }
        }
    }
    let mut exchanged = HashSet::new();
    let read = read(root, listings, &unknown, cancel)?;
    let is_whole = read.len() == unknown.len();
    for (spot, Content { hash, is_as_found }) in read {
        hashes.insert(spot, hash);
        exchanged.extend((!is_as_found).then_some(spot));
    }
    let settled = |spot: Spot| {
        let Entry { stat, device, .. } = &listings[spot.0].entries[spot.1];
        stat.ctime_ns.max(stat.mtime_ns) <= now - RACY_NS
            && looked.believable.get(device) == Some(&true)
            && !exchanged.contains(&spot)
    };
    if !unknown.is_empty() || known.len() != hashes.len() || part.exists() {
        let _ = fs::remove_file(&part);
        let file = if is_whole || file.exists() { &file } else { &part };
        remember(save(dir, file, listings, &hashes, &settled), file);
    }
    if !is_whole {
        return Err(PlatformError::Cancelled);
    }
    let digest = combine(listings, |place, entry, out| match entry.kind {
        Kind::File => out.extend_from_slice(&hashes[&place]),
        Kind::Sealed => {
            out.extend_from_slice(machine_id().as_bytes());
            stand_for(entry.stat, out);
        }
        _ => (),
    });
    if hashes.keys().copied().all(settled) {
        remember(write(dir, &sum, [&SUM_MAGIC[..], &stamp, &digest].concat()), &sum);
    }
    Ok(Sums { digest, stamp })
}

/// Where the memos of this machine's tools are: one place for all agents of a user, because
/// gigabytes are read once for them. In the data folder where there is no such place of the
/// user's alone.
pub fn memo_dir(data_dir: &Path) -> PathBuf {
    let named =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let caches = named("XDG_CACHE_HOME").or_else(|| named("HOME").map(|home| home.join(".cache")));
    let dir = caches.map(|caches| caches.join("steading/fingerprints"));
    let private = |dir: &PathBuf| {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let about = made.and_then(|()| fs::symlink_metadata(dir));
        about.is_ok_and(|about| {
            about.is_dir() && about.uid() == geteuid().as_raw() && about.mode() & 0o077 == 0
        })
    };
    dir.filter(private).unwrap_or_else(|| data_dir.join("fingerprint"))
}

/// Whether a memo of this folder is in `dir`: else all of it has to be read.
pub(super) fn knows(dir: &Path, root: &Path) -> bool {
    dir.join(memo_name(root)).exists()
}

/// Removes memos that nobody made or renewed for long, and all but the latest ones.
pub(super) fn forget_old(dir: &Path) {
    let Ok(listing) = fs::read_dir(dir) else { return };
    let files = listing.flatten().filter_map(|entry| {
        let about = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        Some((about.modified().ok()?, entry.path()))
    });
    let mut files: Vec<_> = files.collect();
    files.sort_unstable_by(|a, b| b.cmp(a));
    let oldest = SystemTime::now() - MEMO_AGE_MAX;
    let old = files.iter().enumerate().filter(|(at, (time, _))| *at >= MEMOS_MAX || *time < oldest);
    for (_, (_, file)) in old {
        // Another agent was faster.
        let _ = fs::remove_file(file);
    }
}

/// Times and the like, in place of what they tell of.
fn stand_for(stat: Stat, out: &mut Vec<u8>) {
    let Stat { inode, size, mtime_ns, ctime_ns, mark } = stat;
    for field in [inode, size, mtime_ns as u64, ctime_ns as u64, mark] {
        out.extend_from_slice(&field.to_le_bytes());
    }
}

/// Waits for another reader of the same, for a while: without the lock only time is lost.
fn lock(dir: &Path, file: &Path, cancel: &CancellationToken) -> Option<File> {
    let until = Instant::now() + LOCK_WAIT;
    fs::create_dir_all(dir).ok()?;
    let file = File::options().create(true).truncate(false).write(true).open(file).ok()?;
    while let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
        if Instant::now() >= until || cancel.is_cancelled() {
            return None;
        }
        std::thread::park_timeout(LOCK_POLL);
    }
    Some(file)
}

/// Only time is lost.
fn remember(saved: io::Result<()>, file: &Path) {
    if let Err(error) = saved {
        tracing::debug!(%error, file = %file.display(), "cannot save the tool fingerprint cache");
    }
}

/// What was read at a file's path.
struct Content {
    hash: Hash,
    /// Whether it was the file that the walk found there. A folder above it may have been moved or
    /// covered since, of which that file's times say nothing once it is back.
    is_as_found: bool,
}

/// Content of files, by their places; of some only, where it is cancelled.
fn read(
    root: &Path,
    listings: &[Listing],
    unknown: &[Spot],
    cancel: &CancellationToken,
) -> Result<Vec<(Spot, Content)>, PlatformError> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Vec::new();
        loop {
            let from = next.fetch_add(TAKE_FILES, Ordering::Relaxed);
            for &(folder, index) in unknown.iter().skip(from).take(TAKE_FILES) {
                let listing = &listings[folder];
                let Entry { name, stat, .. } = &listing.entries[index];
                let path = path_below(root, &listing.folder, name);
                done.push(((folder, index), content(&path, *stat)?));
            }
            if from >= unknown.len() || cancel.is_cancelled() {
                return Ok(done);
            }
        }
    };
    let count = threads::file_thread_count().min(unknown.len().div_ceil(TAKE_FILES));
    let done: Result<Vec<_>, PlatformError> =
        threads::run_on_threads(count, work).into_iter().collect();
    Ok(done?.into_iter().flatten().collect())
}

/// Of a file's bytes, and of its extended attributes that a program sees or has rights by.
fn content(path: &Path, found: Stat) -> Result<Content, PlatformError> {
    let is_found = |about: fs::Metadata| Stat::of(&about) == Stat { mark: 0, ..found };
    let read = || -> io::Result<Content> {
        let mut hasher = blake3::Hasher::new();
        let file = File::open(path)?;
        hasher.update_reader(&file)?;
        let mut more = Vec::new();
        for (name, value) in attributes(&file) {
            field(&mut more, &name);
            field(&mut more, &value);
        }
        let hash = *hasher.update(&more).finalize().as_bytes();
        Ok(Content { hash, is_as_found: is_found(file.metadata()?) })
    };
    let unread = |is_as_found| Ok(Content { hash: Hash::default(), is_as_found });
    match read() {
        Ok(content) => Ok(content),
        Err(error) if error.kind() == io::ErrorKind::NotFound => unread(false),
        // In a way that its mode does not tell.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            unread(fs::metadata(path).is_ok_and(is_found))
        }
        Err(source) => Err(PlatformError::Read { path: path.to_owned(), source }),
    }
}

/// Sorted by name. Empty where the file system has none.
fn attributes(file: &File) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut bytes = vec![0; ATTRIBUTES_BYTES_MAX];
    let Ok(length) = rustix::fs::flistxattr(file, &mut bytes[..]) else { return Vec::new() };
    bytes.truncate(length);
    let counts = |name: &&[u8]| name.starts_with(b"user.") || *name == b"security.capability";
    let mut names: Vec<&[u8]> = bytes.split(|byte| *byte == 0).filter(counts).collect();
    names.sort_unstable();
    let value = |name: &&[u8]| {
        let mut value = vec![0; ATTRIBUTES_BYTES_MAX];
        let length = rustix::fs::fgetxattr(file, *name, &mut value[..]).ok()?;
        value.truncate(length);
        Some((name.to_vec(), value))
    };
    names.iter().filter_map(value).collect()
}

/// Names, kinds, modes and link targets, and what `more` tells of each entry; no owners.
fn combine(listings: &[Listing], mut more: impl FnMut(Spot, &Entry, &mut Vec<u8>)) -> Hash {
    let (mut hasher, mut out) = (blake3::Hasher::new(), Vec::new());
    for (folder, listing) in listings.iter().enumerate() {
        field(&mut out, &listing.folder);
        out.extend_from_slice(&(listing.entries.len() as u64).to_le_bytes());
        for (index, entry) in listing.entries.iter().enumerate() {
            field(&mut out, &entry.name);
            let (kind, target) = match &entry.kind {
                Kind::Folder => (b'd', None),
                Kind::File => (b'f', None),
                Kind::Sealed => (b's', None),
                Kind::Link(target) => (b'l', Some(target)),
                Kind::Closed => (b'c', None),
                Kind::Covered { .. } => (b'e', None),
            };
            out.push(kind);
            out.extend_from_slice(&entry.mode.to_le_bytes());
            if let Some(target) = target {
                field(&mut out, target);
            }
            more((folder, index), entry, &mut out);
        }
        if out.len() >= HASHED_AT_ONCE_BYTES {
            hasher.update(&out);
            out.clear();
        }
    }
    *hasher.update(&out).finalize().as_bytes()
}

fn field(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn memo_name(root: &Path) -> String {
    blake3::hash(root.as_os_str().as_encoded_bytes()).to_hex().chars().take(32).collect()
}

fn relative(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_owned() } else { [folder, b"/", name].concat() }
}

/// The digest, if it was computed of what has this stamp.
fn load_sum(file: &Path, stamp: &Hash) -> Option<Hash> {
    let body = unsealed(fs::read(file).ok()?)?;
    let rest = body.strip_prefix(&SUM_MAGIC[..])?.strip_prefix(&stamp[..])?;
    rest.try_into().ok()
}

/// None where there is no memo, or none that can be used.
fn load(file: &Path) -> Option<HashMap<Vec<u8>, (Stat, Hash)>> {
    let body = unsealed(fs::read(file).ok()?)?;
    let mut rest = body.strip_prefix(&MAGIC[..])?;
    let mut known = HashMap::new();
    while !rest.is_empty() {
        let length = u32::from_le_bytes(*take(&mut rest)?) as usize;
        let (path, after) = rest.split_at_checked(length)?;
        rest = after;
        let mut number = || Some(u64::from_le_bytes(*take(&mut rest)?));
        let stat = Stat {
            inode: number()?,
            size: number()?,
            mtime_ns: number()? as i64,
            ctime_ns: number()? as i64,
            mark: number()?,
        };
        known.insert(path.to_vec(), (stat, *take(&mut rest)?));
    }
    Some(known)
}

/// What a memo holds, unless it was cut short by a full disk.
fn unsealed(mut bytes: Vec<u8>) -> Option<Vec<u8>> {
    let (body, sum) = bytes.split_last_chunk::<32>()?;
    if blake3::hash(body).as_bytes() != sum {
        return None;
    }
    bytes.truncate(bytes.len() - 32);
    Some(bytes)
}

fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (head, tail) = rest.split_first_chunk::<N>()?;
    *rest = tail;
    Some(head)
}

fn save(
    dir: &Path,
    file: &Path,
    listings: &[Listing],
    hashes: &HashMap<Spot, Hash>,
    settled: &dyn Fn(Spot) -> bool,
) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    for (&(folder, index), hash) in hashes {
        let entry = &listings[folder].entries[index];
        let path = relative(&listings[folder].folder, &entry.name);
        // Kept under its path, but never equal to a file again.
        let unknown = Stat { inode: u64::MAX, ..Stat::default() };
        let stat = if settled((folder, index)) { entry.stat } else { unknown };
        bytes.extend_from_slice(&(path.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&path);
        stand_for(stat, &mut bytes);
        bytes.extend_from_slice(hash);
    }
    write(dir, file, bytes)
}

fn write(dir: &Path, file: &Path, mut bytes: Vec<u8>) -> io::Result<()> {
    let sum = blake3::hash(&bytes);
    bytes.extend_from_slice(sum.as_bytes());
    fs::create_dir_all(dir)?;
    steading_base::replace(file, &bytes)
}

fn now_ns() -> i64 {
    i64::try_from(since_epoch().as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
