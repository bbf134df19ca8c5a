//! Podman leaves it to systemd to look how containers do, which no job has: here somebody else asks for
//! that, or whoever waits until one is healthy would wait for ever.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::client::{ANSWER_BYTES_MAX, get};
use super::listed::{Listed, list};

/// How often is looked for containers that have a check.
const LOOK: Duration = Duration::from_secs(1);

/// How often a container is checked that does not say it, and how long that may take.
const INTERVAL: Duration = Duration::from_secs(30);
const CHECK_MAX: Duration = Duration::from_secs(30);

/// Asks the engine to check its containers, each when that is due.
pub(super) async fn keep_checked(engine: &Docker, socket: &Path) -> ! {
    let mut due = HashMap::new();
    let checked = json!({ "health": ["starting", "healthy", "unhealthy"], "status": ["running"] });
    loop {
        sleep(LOOK).await;
        let found = list(socket, &checked, ANSWER_BYTES_MAX).await.unwrap_or_default();
        let mut next = HashMap::new();
        for Listed { id, .. } in found {
            let (interval, mut at) = match due.remove(&id) {
                Some(known) => known,
                None => {
                    let interval = interval_of(engine, &id).await;
                    (interval, Instant::now() + interval)
                }
            };
            if Instant::now() >= at {
                // Docker's own interface has no word for it.
                let path = format!("/v4.0.0/libpod/containers/{id}/healthcheck");
                let _ = timeout(CHECK_MAX, get(socket, &path, ANSWER_BYTES_MAX)).await;
                at = Instant::now() + interval;
            }
            next.insert(id, (interval, at));
        }
        due = next;
    }
}

async fn interval_of(engine: &Docker, id: &str) -> Duration {
    let about = engine.inspect_container(id, None).await.ok();
    let asked = about.and_then(|about| about.config?.healthcheck?.interval);
    let asked = asked.and_then(|ns| u64::try_from(ns).ok()).map(Duration::from_nanos);
    asked.filter(|asked| !asked.is_zero()).unwrap_or(INTERVAL).min(INTERVAL)
}
