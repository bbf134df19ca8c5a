//! Tests of cached steps on an agent whose disk is nearly full.

use super::harness::{Farm, Step};

#[tokio::test]
async fn result_is_cached_despite_eviction_during_the_step() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("echo on; cat a.txt > out.txt");
    let store = farm.blobs.local().unwrap().clone();
    store.wait_scanned();
    farm.when("on", move || store.free_space(u64::MAX));
    let first = farm.run(&step).await;
    assert_eq!(first.ran.notes, Vec::<String>::new());
    assert!(farm.run(&step).await.ran.cached);
}
