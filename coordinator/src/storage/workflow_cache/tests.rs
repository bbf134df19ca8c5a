//! Tests lookup order, branch isolation and eviction of `actions/cache` entries.

use std::collections::HashMap;

use serde_json::json;
use steading_cas::{ActionCache, Store, StoreOptions};

use super::sweep::ENTRY_BYTES_MIN;
use super::*;

struct Farm {
    caches: Caches,
    store: Store,
    dir: tempfile::TempDir,
}

impl Farm {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 20, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let actions = ActionCache::open(&store).unwrap();
        let objects = DurableStore::directory(&dir.path().join("objects")).unwrap();
        let caches = Caches::new(objects, TieredStore::new(store.clone(), actions, None));
        Self { caches, store, dir }
    }

    async fn save(&self, scope: &Scope, key: &str, content: &str) -> bool {
        let digest = self
            .store
            .for_space(scope.space)
            .put(DigestFunction::Blake3, content.as_bytes())
            .unwrap();
        let entry = v1::CacheEntry {
            key: key.to_owned(),
            version: "v".to_owned(),
            archive_digest: digest.to_string(),
            bytes: content.len() as u64,
            ..Default::default()
        };
        self.caches.save(scope, entry).await.unwrap()
    }

    /// Looks up `keys[0]` with the remaining keys as restore keys, and returns the matching entry's
    /// key.
    async fn find(&self, scope: &Scope, keys: &[&str]) -> Option<String> {
        let request = v1::FindCacheRequest {
            key: keys[0].to_owned(),
            restore_keys: keys[1..].iter().map(|key| (*key).to_owned()).collect(),
            version: "v".to_owned(),
            ..Default::default()
        };
        self.caches.find(scope, request).await.unwrap().map(|entry| entry.key)
    }
}

fn on(project: &str, git_ref: &str, base: &str) -> Scope {
    let event = json!({"repository": {"default_branch": "main"}});
    let github = json!({"ref": git_ref, "base_ref": base, "event": event});
    Scope::new("c1", &project.parse().unwrap(), None, &github)
}

#[tokio::test]
async fn lookup_searches_own_branch_before_base_branches() {
    let farm = Farm::start();
    let main = on("a/b", "refs/heads/main", "");
    let request = on("a/b", "refs/pull/7/merge", "next");
    let names: Vec<&str> = request.branches.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(names, ["refs/pull/7/merge", "refs/heads/next", "refs/heads/main"]);
    assert!(farm.save(&main, "npm-1", "of main").await);
    assert!(!farm.save(&main, "npm-1", "another one").await, "the first stands");
    assert_eq!(farm.find(&request, &["npm-2"]).await, None);
    assert_eq!(farm.find(&request, &["npm-2", "npm-"]).await.unwrap(), "npm-1");
    assert!(farm.save(&request, "npm-1-fast", "of the request").await);
    assert_eq!(farm.find(&request, &["npm-1"]).await.unwrap(), "npm-1-fast", "its own first");
    assert_eq!(farm.find(&main, &["npm-1-"]).await, None, "nobody writes to others' branches");
    for other in [on("a/c", "refs/heads/main", ""), on("a", "refs/heads/main", "")] {
        assert_eq!(farm.find(&other, &["npm-1"]).await, None, "another project's");
    }
}

#[tokio::test]
async fn prefix_lookup_returns_newest_match() {
    let farm = Farm::start();
    let main = on("p", "refs/heads/main", "");
    for key in ["deps/a.b-1", "deps/a.b-3", "deps/a.b-1-x", "deps/a.b-2", "deps"] {
        assert!(farm.save(&main, key, key).await);
    }
    for (keys, want) in [
        (vec!["deps/a.b-"], Some("deps/a.b-2")),
        (vec!["deps/a"], Some("deps/a.b-2")),
        (vec!["deps/"], Some("deps/a.b-2")),
        (vec!["deps"], Some("deps")),
        (vec!["de"], Some("deps")),
        (vec!["none", "deps/a.b-1"], Some("deps/a.b-1")),
        (vec!["deps/b", "deps/a.b-3", "deps/"], Some("deps/a.b-3")),
        (vec!["deps/a.b-1-y"], None),
        (vec!["../deps"], None),
    ] {
        assert_eq!(farm.find(&main, &keys).await.as_deref(), want, "{keys:?}");
    }
}

#[tokio::test]
async fn the_longest_key_that_github_allows_is_kept() {
    let farm = Farm::start();
    let main = on("p", "refs/heads/main", "");
    let key = "漢".repeat(512);
    assert!(farm.save(&main, &key, "x").await);
    assert!(!farm.save(&main, &key, "x").await);
    assert_eq!(farm.find(&main, &[&key]).await.as_ref(), Some(&key));
    assert_eq!(farm.find(&main, &["漢漢"]).await.as_ref(), Some(&key));
}

#[tokio::test]
async fn entry_with_missing_content_is_skipped_and_replaceable() {
    let farm = Farm::start();
    let main = on("p", "refs/heads/main", "");
    assert!(farm.save(&main, "k-1", "older").await);
    assert!(farm.save(&main, "k-2", "newer").await);
    let newer = farm.store.put(DigestFunction::Blake3, b"newer").unwrap();
    let request = v1::FindCacheRequest {
        key: "k-".to_owned(),
        version: "v".to_owned(),
        gone_digest: newer.to_string(),
        ..Default::default()
    };
    let next = farm.caches.find(&main, request).await.unwrap().unwrap();
    assert_eq!(next.key, "k-1");
    assert!(farm.save(&main, "k-2", "again").await);
}

#[tokio::test]
async fn sweep_evicts_unread_and_least_recently_read_entries() {
    let farm = Farm::start();
    let main = on("p", "refs/heads/main", "");
    for key in ["a", "b/c", "d"] {
        assert!(farm.save(&main, key, &key.repeat(10)).await);
    }
    assert_eq!(farm.find(&main, &["a"]).await.unwrap(), "a");
    let (now, mut sizes) = (SystemTime::now(), HashMap::new());
    farm.caches.sweep("c1.p", now, 3 * ENTRY_BYTES_MIN, &mut sizes).await.unwrap();
    assert_eq!(sizes.len(), 3);
    farm.caches.sweep("c1.p", now, 2 * ENTRY_BYTES_MIN, &mut sizes).await.unwrap();
    let mut left = Vec::new();
    for key in ["a", "b/c", "d"] {
        left.extend(farm.find(&main, &[key]).await);
    }
    assert_eq!(left, ["a", "d"], "`b/c` was not read for longest");
    let later = now + Duration::from_secs(8 * 24 * 3_600);
    farm.caches.sweep("c1.p", later, 2 * ENTRY_BYTES_MIN, &mut sizes).await.unwrap();
    assert_eq!(farm.find(&main, &["a"]).await, None);
    assert_eq!(farm.caches.objects.list_objects(&[CACHES_DIR]).await.unwrap(), []);
}

#[tokio::test]
async fn a_key_that_is_forgotten_and_saved_again_counts_with_its_new_size() {
    let farm = Farm::start();
    let (main, mut sizes) = (on("p", "refs/heads/main", ""), HashMap::new());
    let mut sweep =
        async || farm.caches.sweep("c1.p", SystemTime::now(), ENTRY_BYTES_MIN, &mut sizes).await;
    assert!(farm.save(&main, "k", "small").await);
    backdate(&farm.dir.path().join("objects"));
    sweep().await.unwrap();
    assert_eq!(farm.caches.forget(main.space, "k", true).await.unwrap(), 1);
    assert!(farm.save(&main, "k", &"x".repeat(ENTRY_BYTES_MIN as usize + 1)).await);
    sweep().await.unwrap();
    assert_eq!(farm.find(&main, &["k"]).await, None, "the entry exceeds the quota");
}

/// Makes all files below `path` a minute old, because file times are too coarse for a quick test.
fn backdate(path: &std::path::Path) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| backdate(&entry.unwrap().path())),
        Err(_) => {
            let earlier = SystemTime::now() - Duration::from_secs(60);
            std::fs::File::open(path).unwrap().set_modified(earlier).unwrap();
        }
    }
}
