//! Cache entries that jobs save for later jobs under keys that the workflow chooses, as with
//! `actions/cache`.
//!
//! An entry is the object `caches/CLUSTER+PROJECT/BRANCH.VERSION/KEY.e`. The matching `.r` object
//! records when the entry was last read. A job reads from its own branch, then from its pull
//! request's base branch, then from the default branch. The job writes only to its own branch (see
//! the `scope` module).
//!
//! # Design
//!
//! - Entries are stored as objects and not as rows of the replicated state. A build may save
//!   thousands of them, and losing one costs only time.
//! - Keys with a common prefix map to paths with a common prefix, so a directory listing can answer
//!   a lookup by restore key (see the `key_path` module).
//! - An entry is created only if it does not exist. The first writer wins, even against a
//!   concurrent job or an old leader. The response to a later save reports that the key is taken,
//!   and identifies the existing content.
//! - The content is durable before its entry is created, so a power failure leaves no dangling
//!   entry.
//! - A job attempt that the farm considers lost cannot save an entry, because its lease is no
//!   longer valid. No entry refers to the attempt's partial uploads.
//! - A key cannot escape its directory, and a pull request cannot change the entries that other
//!   branches read.

pub(crate) mod gc_roots;
mod key_path;
mod scope;
mod sweep;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use steading_base::{now_ms, since_epoch};
use steading_cas::{DurableStore, ListedObject, TieredStore};
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::v1;
use tonic::Status;

use key_path::{ENTRY_SUFFIX, READ_SUFFIX};

use crate::util::rpc::internal;
pub(crate) use scope::Scope;
pub(crate) use sweep::CacheSweeper;

pub(crate) const CACHES_DIR: &str = "caches";

/// Maximum length of a key or version, in bytes. GitHub's clients allow keys of 512 characters.
const TEXT_BYTES_MAX: usize = 2_048;

/// Maximum number of restore keys, the same as in GitHub's clients.
const RESTORE_KEYS_MAX: usize = 10;

/// Minimum interval between updates of an entry's last-read marker.
const READ_MARK_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Maximum number of invalid entries that one prefix lookup skips.
const BROKEN_MAX: usize = 100;

/// The `actions/cache` entries of all projects.
#[derive(Clone, Debug)]
pub(crate) struct Caches {
    objects: DurableStore,
    front: TieredStore,
    swept: sweep::SweepTracker,
}

/// The stored JSON form of a cache entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredEntry {
    key: String,
    version: String,
    branch: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    archive: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    root: String,
    bytes: u64,
    /// `None` if a legacy run without a project saved the entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved: Option<EntrySource>,
}

/// The agent and run that saved an entry, and the time of the save.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EntrySource {
    agent: String,
    run: u64,
    at_ms: u64,
}

impl StoredEntry {
    fn content(&self) -> &str {
        if self.archive.is_empty() { &self.root } else { &self.archive }
    }
}

impl Caches {
    /// `objects` is the store for the entries, which all coordinators must share.
    pub(crate) fn new(objects: DurableStore, front: TieredStore) -> Self {
        Self { objects, front, swept: sweep::SweepTracker::default() }
    }

    /// Returns the best entry for the request's key and restore keys, if any entry matches.
    pub(crate) async fn find(
        &self,
        scope: &Scope,
        request: v1::FindCacheRequest,
    ) -> Result<Option<v1::CacheEntry>, Status> {
        let v1::FindCacheRequest { version, key, restore_keys, gone_digest, taken, .. } = request;
        check("key", &key)?;
        check("version", &version)?;
        if restore_keys.len() > RESTORE_KEYS_MAX {
            let message = format!("too many restore keys: the limit is {RESTORE_KEYS_MAX}");
            return Err(Status::invalid_argument(message));
        }
        let gone =
            |branch: &scope::Branch| if branch.may_remove { gone_digest.as_str() } else { "" };
        for of_one_ref in scope.branches.chunk_by(|one, other| one.git_ref() == other.git_ref()) {
            for branch in of_one_ref {
                let exact = format!(
                    "{}/{}{ENTRY_SUFFIX}",
                    branch.version_dir(&version),
                    key_path::encode(&key)
                );
                let exact = self.read(scope, &exact, gone(branch)).await?;
                if exact.is_some() || taken {
                    return Ok(exact);
                }
            }
            // Search the entries of trusted runs first, so that a manual run from a checkout of the
            // same ref cannot shadow them.
            for branch in of_one_ref.iter().rev() {
                let (version_dir, mut folders) = (branch.version_dir(&version), HashMap::new());
                for key in std::iter::once(&key).chain(&restore_keys) {
                    let found =
                        self.newest(scope, &version_dir, key, gone(branch), &mut folders).await?;
                    if found.is_some() {
                        return Ok(found);
                    }
                }
            }
        }
        Ok(None)
    }

    /// Saves an entry. Returns false if the key is already taken.
    pub(crate) async fn save(&self, scope: &Scope, entry: v1::CacheEntry) -> Result<bool, Status> {
        check("key", &entry.key)?;
        check("version", &entry.version)?;
        let branch =
            scope.branches.first().ok_or_else(|| Status::internal("the run has no ref"))?;
        let version_dir = branch.version_dir(&entry.version);
        let saved = |_| EntrySource { agent: scope.agent.clone(), run: scope.run, at_ms: now_ms() };
        let path = format!("{version_dir}/{}{ENTRY_SUFFIX}", key_path::encode(&entry.key));
        let kept = StoredEntry {
            key: entry.key,
            version: entry.version,
            branch: branch.name.clone(),
            saved: scope.space.project().map(saved),
            // For an archive, take the size from the digest instead of trusting the request.
            bytes: entry.archive_digest.parse().map_or(entry.bytes, |digest: Digest| digest.size),
            archive: entry.archive_digest,
            root: entry.root_digest,
        };
        if !self.content_exists(scope.space, &kept).await? {
            let message = format!(
                "cannot save the cache entry: its content `{}` is not in the store",
                kept.content()
            );
            return Err(Status::failed_precondition(message));
        }
        let bytes = serde_json::to_vec(&kept).map_err(internal)?;
        let created = self.objects.create_object(&parts(&path), bytes.into()).await?;
        if created {
            self.swept.record_save(&branch.folder);
        }
        Ok(created)
    }

    /// Returns the entry whose key equals `prefix`, or else the newest entry whose key starts with
    /// `prefix`. `folders` caches directory listings within one lookup, because a listing can take
    /// seconds.
    async fn newest(
        &self,
        scope: &Scope,
        version_dir: &str,
        prefix: &str,
        gone: &str,
        folders: &mut HashMap<String, Vec<ListedObject>>,
    ) -> Result<Option<v1::CacheEntry>, Status> {
        let path = format!("{version_dir}/{}", key_path::encode(prefix));
        let (folder, name) = path.rsplit_once('/').unwrap_or_default();
        let listed = match folders.entry(folder.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.objects.list_objects(&parts(folder)).await?),
        };
        let exact = format!("{name}{ENTRY_SUFFIX}");
        let mut found: Vec<(bool, SystemTime, &str)> = listed
            .iter()
            .filter(|found| found.name.starts_with(name) && found.name.ends_with(ENTRY_SUFFIX))
            .map(|found| (found.name == exact, found.written, found.name.as_str()))
            .collect();
        found.sort_unstable();
        for (.., name) in found.into_iter().rev().take(BROKEN_MAX) {
            let found = self.read(scope, &format!("{folder}/{name}"), gone).await?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Reads the entry at `path` and marks it as read. An entry whose content is missing, or that a
    /// quarantined agent saved, is deleted so that its key can be reused.
    async fn read(
        &self,
        scope: &Scope,
        path: &str,
        gone: &str,
    ) -> Result<Option<v1::CacheEntry>, Status> {
        let Some(bytes) = self.objects.get_object(&parts(path)).await? else { return Ok(None) };
        let kept: Option<StoredEntry> = serde_json::from_slice(&bytes).ok();
        let is_quarantined = |it: &EntrySource| {
            scope.quarantined.get(&it.agent).is_some_and(|since| *since <= it.at_ms)
        };
        let kept = match kept.filter(|kept| !kept.saved.as_ref().is_some_and(is_quarantined)) {
            Some(kept)
                if kept.content() != gone && self.content_exists(scope.space, &kept).await? =>
            {
                kept
            }
            _ => {
                self.objects.remove_object(&parts(path)).await?;
                return Ok(None);
            }
        };
        self.mark_as_read(path).await;
        Ok(Some(v1::CacheEntry {
            key: kept.key,
            version: kept.version,
            archive_digest: kept.archive,
            root_digest: kept.root,
            bytes: kept.bytes,
        }))
    }

    async fn content_exists(&self, space: Space, kept: &StoredEntry) -> Result<bool, Status> {
        let Ok(digest) = kept.content().parse::<Digest>() else { return Ok(false) };
        let missing =
            self.front.for_space(space).missing(DigestFunction::Blake3, vec![digest]).await;
        Ok(missing.map_err(|error| Status::unavailable(error.to_string()))?.is_empty())
    }

    /// Updates the entry's last-read marker, at most once per `READ_MARK_INTERVAL`. If the update
    /// fails, the entry may be evicted early.
    async fn mark_as_read(&self, path: &str) {
        if !self.swept.should_mark_read(path) {
            return;
        }
        let now = since_epoch().as_secs();
        let mark = format!("{}{READ_SUFFIX}", path.trim_end_matches(ENTRY_SUFFIX));
        if let Err(error) = self.objects.put_object(&parts(&mark), now.to_string().into()).await {
            tracing::debug!(%error, "cannot update the last-used time of a cache entry");
        }
    }
}

fn parts(path: &str) -> Vec<&str> {
    path.split('/').collect()
}

fn check(what: &str, text: &str) -> Result<(), Status> {
    if text.is_empty() || text.len() > TEXT_BYTES_MAX {
        let message = format!(
            "invalid cache {what}: expected 1 to {TEXT_BYTES_MAX} bytes, found {}",
            text.len()
        );
        return Err(Status::invalid_argument(message));
    }
    Ok(())
}
