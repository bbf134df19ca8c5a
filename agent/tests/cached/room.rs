//! Tests of cached steps on an agent whose disk is nearly full.

use super::farm::{Farm, Step};

#[tokio::test]
async fn a_result_is_kept_though_the_store_makes_room_while_the_step_runs() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("echo on; cat a.txt > out.txt");
    let store = farm.blobs.local().unwrap().clone();
    store.wait_scanned();
    farm.when("on", move || store.make_room(u64::MAX));
    let first = farm.run(&step).await;
    assert_eq!(first.ran.notes, Vec::<String>::new());
    assert!(farm.run(&step).await.ran.cached);
}
