//! Tests of cached steps during a coordinator outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use steading_cas::{Blobs, RemoteBlobs, Store, StoreOptions};
use tonic::Status;
use tower::ServiceExt as _;

use super::{SUCCESS, agent, cached_job, is_hit, output};
use crate::fake_cas::cache_services;
use crate::runner::Agent;

#[tokio::test]
async fn cache_hit_survives_a_failure_of_any_call() {
    let Some(mut agent) = agent() else { return };
    let script = "echo printed; echo k=v >> $GITHUB_OUTPUT; cat in.txt > out.txt";
    cached_job(script).check_on(&agent, SUCCESS).await;
    for failing in 0.. {
        let (remote, calls) = failing_once(&agent.store, failing);
        agent.blobs = Blobs::Tiered { local: empty_store(&agent), remote };
        let ended = cached_job(script).check_on(&agent, SUCCESS).await;
        assert!(is_hit(&ended), "call {failing}: {}", ended.log(1));
        assert_eq!(output(&ended), "data\n");
        if calls.load(Relaxed) <= failing {
            assert!(failing > 1, "only {failing} calls");
            break;
        }
    }
}

#[tokio::test]
async fn retrying_client_survives_a_failed_fetch() {
    let agent = Agent::new();
    let digest = agent.blobs.put("source".into()).await.unwrap();
    for retries in [false, true] {
        let (remote, _) = failing_once(&agent.store, 0);
        let remote = if retries { remote.outlasting_elections() } else { remote };
        let blobs = Blobs::Tiered { local: empty_store(&agent), remote };
        assert_eq!(blobs.ensure_local(&[digest]).await.is_ok(), retries);
    }
}

#[tokio::test]
async fn step_waiting_for_a_coordinator_can_be_cancelled() {
    let Some(mut agent) = agent() else { return };
    cached_job("cp in.txt out.txt").check_on(&agent, SUCCESS).await;
    let job = cached_job("cp in.txt out.txt");
    let cancel = job.signals.cancel.clone();
    let unresponsive = tower::service_fn(move |_| {
        cancel.cancel();
        std::future::pending()
    });
    let remote = RemoteBlobs::new(unresponsive, String::new());
    agent.blobs = Blobs::Tiered { local: empty_store(&agent), remote };
    let cancelled = job.check_on(&agent, "success cancelled");
    tokio::time::timeout(Duration::from_secs(50), cancelled).await.unwrap();
}

/// Returns a client for `store` that fails only on call number `failing`, and a call counter.
fn failing_once(store: &Store, failing: usize) -> (RemoteBlobs, Arc<AtomicUsize>) {
    let (cas, calls) = (cache_services(store).cas, Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&calls);
    let service = tower::service_fn(move |call| {
        let (cas, fails) = (cas.clone(), count.fetch_add(1, Relaxed) == failing);
        async move {
            Ok(match fails {
                true => Status::unknown("transport error").into_http(),
                false => cas.oneshot(call).await.unwrap(),
            })
        }
    });
    (RemoteBlobs::new(service, "@0".to_owned()), calls)
}

fn empty_store(agent: &Agent) -> Store {
    let dir = tempfile::tempdir_in(agent.dir.path()).unwrap().keep();
    Store::open(&dir, StoreOptions { bytes_max: 1 << 30, durable: false }).unwrap()
}
