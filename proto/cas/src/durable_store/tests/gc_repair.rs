//! Tests how a garbage collection pass detects and repairs corrupt objects.

use std::collections::BTreeMap;

use super::*;

#[tokio::test]
async fn corrupt_directory_keeps_its_files_and_is_restored() {
    let (places, front, root) = with_a_tree();
    front.publish_tree(Blake3, &root).await.unwrap();
    let sound = std::fs::read(places.file(&root)).unwrap();
    std::fs::write(places.file(&root), [b"?", &sound[1..]].concat()).unwrap();

    assert_eq!(pass(&front, GcMode::DryRun, root).await, (vec![root], 0));
    assert_eq!(
        pass(&places.coordinator(), GcMode::Collect, root).await,
        (vec![root], 2),
        "it has no copy"
    );
    assert_eq!(pass(&front, GcMode::Collect, root).await, (vec![], 0));
    assert_eq!(std::fs::read(places.file(&root)).unwrap(), sound);
}

#[tokio::test]
async fn truncated_blob_is_detected_from_its_size() {
    let (places, front, root) = with_a_tree();
    front.publish_tree(Blake3, &root).await.unwrap();
    let [file, garbage] = put(&front, &[b"deep", b"deer"]).await[..] else { panic!() };
    for digest in [file, garbage] {
        std::fs::write(places.file(&digest), "de").unwrap();
    }
    // Simulate a restart, so that none of the local copies has been read yet.
    let (dir, origin) =
        (front.store().dir().to_owned(), DurableStore::directory(places.dir.path()).ok());
    drop(front);
    let store = Store::open(&dir, StoreOptions { bytes_max: 1 << 30, durable: false }).unwrap();
    let front = TieredStore::new(store.clone(), ActionCache::open(&store).unwrap(), origin);

    assert_eq!(pass(&front, GcMode::DryRun, root).await, (vec![file], 1));
    assert_eq!(pass(&front, GcMode::Collect, root).await, (vec![], 1));
    assert_eq!(std::fs::read(places.file(&file)).unwrap(), b"deep");
}

fn with_a_tree() -> (Backend, TieredStore, Digest) {
    let places = Backend::directory();
    let front = places.coordinator();
    let root = tree_result(&front).result.output_directories.remove(0).root_directory_digest;
    (places, front, crate::tree::wire_digest(root.as_ref()).unwrap())
}

/// Runs a GC pass. Returns the missing blobs and the number of unreachable blobs.
async fn pass(front: &TieredStore, purpose: GcMode, root: Digest) -> (Vec<Digest>, u64) {
    let mut pass =
        front.durable_store().unwrap().begin_gc_pass(purpose, Duration::MAX).await.unwrap();
    pass.repair_from(front.store());
    let roots = BTreeMap::from([(Space::UNDIVIDED, [(Blake3, Root::Tree(root))].into())]);
    let tally = Box::pin(pass.run(&roots)).await.unwrap().remove(&Space::UNDIVIDED).unwrap();
    (tally.missing_sample, tally.unreachable.blobs)
}
