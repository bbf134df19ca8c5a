//! The startup scan that indexes the blobs on disk, and least-recently-used eviction.

use std::collections::HashSet;
use std::ffi::CStr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::unistd::UnlinkatFlags;
use steading_model::{Digest, DigestFunction, Space};

use super::index::{BlobMeta, Key};
use super::{EVICT_BACKOFF, EVICT_TO_PERCENT, Shared, Store};

/// In a store with GC roots, this percentage of the size limit is kept for the newest unreferenced
/// blobs, even if the roots alone fill the store. The blobs of an upload in progress need this
/// space, because nothing references them yet and they have no other copy.
const UNREFERENCED_PERCENT: u64 = 25;

/// Delay before the startup scan of a store that holds the only copy of its blobs, as under
/// `stead run`. The delay leaves the CPU free for starting the run. A run that ends sooner adds too
/// little data to need the scan or eviction.
const SCAN_DELAY: Duration = Duration::from_millis(100);

/// Indexes all blobs, one shard at a time. The file names contain everything that the index needs,
/// so no file is examined.
pub(super) fn run(shared: &Shared) {
    if shared.options.durable && shared.options.bytes_max == u64::MAX {
        std::thread::park_timeout(SCAN_DELAY);
    }
    let projects = names_in(shared, ".").into_iter();
    let projects = projects.filter_map(|name| Some((Space::parse(&name)?, format!("{name}/"))));
    for (space, above) in [(Space::UNDIVIDED, String::new())].into_iter().chain(projects) {
        for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
            let above = format!("{above}{}", function.as_str());
            for name in names_in(shared, &above) {
                if shared.stop.load(Ordering::Relaxed) {
                    return;
                }
                if let Ok(prefix) = u8::from_str_radix(&name, 16) {
                    let key = |digest: &Digest| Key::new(space, function, digest);
                    scan_shard(shared, &format!("{above}/{name}"), prefix, key);
                }
            }
        }
    }
    shared.index().complete = true;
    evict(shared);
}

fn names_in(shared: &Shared, path: &str) -> Vec<String> {
    let Some(mut folder) = open(shared, path) else { return Vec::new() };
    let entries = folder.iter().flatten();
    entries.filter_map(|entry| Some(entry.file_name().to_str().ok()?.to_owned())).collect()
}

fn open(shared: &Shared, path: &str) -> Option<Dir> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    match Dir::openat(shared.directories.blobs(), path, flags, Mode::empty()) {
        Ok(folder) => Some(folder),
        Err(Errno::ENOENT) => None,
        Err(error) => {
            tracing::warn!(path = %shared.path(path).display(), %error, "cannot list blobs");
            None
        }
    }
}

fn scan_shard(shared: &Shared, path: &str, prefix: u8, key: impl Fn(&Digest) -> Key) {
    let Some(mut folder) = open(shared, path) else { return };
    // Lock the shard exclusively. Otherwise the scan could index a provisional blob that is being
    // written or rolled back, and scanned blobs count as permanent.
    let place = shared.lock_shard_exclusive(prefix);
    let (mut found, mut twins) = (Vec::new(), Vec::new());
    for entry in folder.iter().flatten() {
        match parse_name(entry.file_name()) {
            Some((digest, false)) => found.push(digest),
            Some((digest, true)) => twins.push((key(&digest), digest.size)),
            None => (),
        }
    }
    let mut index = shared.index();
    for digest in found {
        index.insert_scanned(key(&digest), digest.size);
    }
    drop((index, place));
    remove_old_executable_copies(shared, &twins);
}

/// Removes the executable copies from before startup, which are unverified. They are recreated on
/// demand.
fn remove_old_executable_copies(shared: &Shared, twins: &[(Key, u64)]) {
    for (key, size) in twins {
        let _place = shared.lock_shard_exclusive(key.hash[0]);
        if shared.index().get(key).and_then(|meta| meta.executable_copy).is_none() {
            remove_file(shared, &format!("{}.x", key.path(*size)));
        }
    }
}

/// Parses `HASH-SIZE` or `HASH-SIZE.x`. The flag is true for an executable copy.
fn parse_name(name: &CStr) -> Option<(Digest, bool)> {
    let name = name.to_str().ok()?;
    let (name, twin) = match name.strip_suffix(".x") {
        Some(name) => (name, true),
        None => (name, false),
    };
    let (hash, size) = name.split_once('-')?;
    Some((Digest::from_hex(hash, size.parse().ok()?).ok()?, twin))
}

/// Calls [`evict`] if the store exceeds its size limit.
pub(super) fn evict_if_full(shared: &Shared) {
    if shared.bytes() > shared.bytes_max() {
        evict(shared);
    }
}

/// Evicts the least recently used blobs until the store is below its size limit.
pub(super) fn evict(shared: &Shared) {
    // If another thread is already evicting, it frees space for this caller too.
    let Some(mut futile_until) = shared.evicting.try_lock() else { return };
    let bytes_max = shared.bytes_max();
    let paused = futile_until.is_some_and(|until| Instant::now() < until);
    // Honour the backoff only in a store with GC roots, because listing the roots is expensive.
    // Without roots, checking again for unpinned blobs is cheap.
    if paused && shared.size_limit.get().is_some() {
        return;
    }
    let mut candidates = {
        let index = shared.index();
        if !index.complete || index.bytes() + shared.arriving() <= bytes_max {
            return;
        }
        index.unpinned()
    };
    let mut keep = bytes_max / 100 * EVICT_TO_PERCENT;
    // List the GC roots only after choosing the candidates. If a candidate becomes a root after
    // this point, it must have been pinned or used since it was chosen, and eviction skips such
    // blobs.
    if let Some(bound) = shared.size_limit.get() {
        let Some(named) = (bound.gc_roots)() else {
            // The roots could not be listed. Back off, because the next write would repeat the
            // expensive attempt and fail in the same way.
            *futile_until = Some(Instant::now() + EVICT_BACKOFF);
            return;
        };
        let named: HashSet<Key> = named
            .iter()
            .map(|(space, function, digest)| Key::new(*space, *function, digest))
            .collect();
        candidates.retain(|(key, _)| !named.contains(key));
        let unnamed: u64 = candidates.iter().map(|(_, meta)| Store::bytes_for(meta.size)).sum();
        keep = keep
            .max(shared.bytes().saturating_sub(unnamed) + bytes_max / 100 * UNREFERENCED_PERCENT);
    }
    evict_down_to(shared, keep, candidates);
    let bytes = shared.bytes();
    if bytes > bytes_max && !paused {
        *futile_until = Some(Instant::now() + EVICT_BACKOFF);
        tracing::warn!(
            bytes,
            bytes_max,
            "the blob store exceeds its size limit, but all remaining blobs are pinned or in use"
        );
    }
}

/// Removes the least recently used candidates until the store's size is at most `keep` bytes.
pub(super) fn evict_down_to(shared: &Shared, keep: u64, candidates: Vec<(Key, BlobMeta)>) {
    let mut ordered: Vec<(u64, Key, BlobMeta)> = candidates
        .into_iter()
        // The empty blob takes no space and must always exist.
        .filter(|(_, meta)| meta.size > 0)
        .map(|(key, meta)| (last_use(shared, &key, &meta), key, meta))
        .collect();
    ordered.sort_unstable_by_key(|(used, key, _)| (*used, *key));
    for (_, key, meta) in ordered {
        if shared.bytes() <= keep {
            break;
        }
        remove_unless_used(shared, &key, &meta);
    }
}

/// Returns a blob's time of last use, from the index or else from the file's access time.
fn last_use(shared: &Shared, key: &Key, meta: &BlobMeta) -> u64 {
    if meta.used > 0 {
        return meta.used;
    }
    let path = key.path(meta.size);
    match crate::fs::syscalls::stat_at(shared.directories.blobs(), path.as_str()) {
        Ok(stat) => u64::try_from(stat.st_atime).unwrap_or(0) * 1_000_000,
        Err(_) => 0,
    }
}

fn remove_unless_used(shared: &Shared, key: &Key, seen: &BlobMeta) {
    let _place = shared.lock_shard_exclusive(key.hash[0]);
    {
        let mut index = shared.index();
        let unused = index.get(key).is_some_and(|meta| meta.used == seen.used);
        if !unused || index.is_pinned(key) {
            return;
        }
        index.remove(key);
    }
    unlink(shared, key, seen.size);
}

/// Deletes a blob's files. The caller must already have removed the blob from the index.
pub(super) fn unlink(shared: &Shared, key: &Key, size: u64) {
    let path = key.path(size);
    remove_file(shared, &format!("{path}.x"));
    remove_file(shared, &path);
}

fn remove_file(shared: &Shared, path: &str) {
    match nix::unistd::unlinkat(shared.directories.blobs(), path, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => (),
        Err(error) => {
            tracing::warn!(path = %shared.path(path).display(), %error, "cannot remove a blob");
        }
    }
}
