//! Tests of cached steps during a coordinator outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use steading_cas::{Blobs, RemoteBlobs, Store, StoreOptions};
use tonic::Status;
use tower::ServiceExt as _;

use super::harness::{Farm, Step};
use crate::fake_cas::cache_services;

/// Creates an empty local store, and a client for `origin` whose call number `failing` fails. Also
/// returns a counter of all calls.
fn failing_once(
    farm: &Farm,
    origin: &Store,
    failing: usize,
) -> (Store, RemoteBlobs, Arc<AtomicUsize>) {
    let (cas, calls) = (cache_services(origin).cas, Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&calls);
    let way = tower::service_fn(move |call| {
        let (cas, fails) = (cas.clone(), count.fetch_add(1, Relaxed) == failing);
        async move {
            Ok(match fails {
                true => Status::unknown("transport error").into_http(),
                false => cas.oneshot(call).await.unwrap(),
            })
        }
    });
    let dir = tempfile::tempdir_in(farm.dir.path()).unwrap().keep();
    let local = Store::open(&dir, StoreOptions { bytes_max: 1 << 30, durable: false }).unwrap();
    (local, RemoteBlobs::new(way, "@0".to_owned()), calls)
}

#[tokio::test]
async fn cache_hit_survives_a_failure_of_any_call() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new("echo said; echo k=v >>$GITHUB_OUTPUT; cat a.txt >out.txt");
    assert!(!farm.run(&step).await.ran.cached);
    let origin = farm.blobs.local().unwrap().clone();
    for failing in 0.. {
        let (local, remote, calls) = failing_once(&farm, &origin, failing);
        farm.blobs = Blobs::Tiered { local, remote };
        assert!(farm.run(&step).await.ran.cached, "call {failing}");
        if calls.load(Relaxed) <= failing {
            assert!(failing > 2, "only {failing} calls");
            break;
        }
    }
}

#[tokio::test]
async fn retrying_client_survives_a_failed_fetch() {
    let Some(farm) = Farm::new().await else { return };
    let digest = farm.blobs.put("source".into()).await.unwrap();
    for is_patient in [false, true] {
        let (local, remote, _) = failing_once(&farm, farm.blobs.local().unwrap(), 0);
        let remote = if is_patient { remote.outlasting_elections() } else { remote };
        let blobs = Blobs::Tiered { local, remote };
        assert_eq!(blobs.ensure_local(&[digest]).await.is_ok(), is_patient);
    }
}

#[tokio::test]
async fn step_waiting_for_a_coordinator_can_be_cancelled() {
    let Some(mut farm) = Farm::new().await else { return };
    let step = Step::new(">out.txt");
    farm.run(&step).await;
    let (cancel, (local, ..)) =
        (farm.cancel.clone(), failing_once(&farm, farm.blobs.local().unwrap(), 0));
    let silent = tower::service_fn(move |_| {
        cancel.cancel();
        std::future::pending()
    });
    farm.blobs = Blobs::Tiered { local, remote: RemoteBlobs::new(silent, String::new()) };
    let ran = tokio::time::timeout(std::time::Duration::from_secs(90), farm.run(&step)).await;
    assert!(ran.unwrap().ran.exit.cancelled);
}
