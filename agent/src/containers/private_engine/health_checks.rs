//! Triggers the health checks of containers in a private engine.
//!
//! Podman relies on systemd timers for health checks, and jobs have no systemd. Without this
//! module, waiting for a healthy container would never end.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::containers::engine_api::client::{RESPONSE_BYTES_MAX, get};
use crate::containers::engine_api::list::{ListedContainer, list};

/// Interval between scans for containers that have a health check.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The default and maximum interval between health checks, and the timeout of one check.
const INTERVAL: Duration = Duration::from_secs(30);
const CHECK_MAX: Duration = Duration::from_secs(30);

/// Runs each container's health check whenever it is due.
pub(crate) async fn run_health_checks(engine: &Docker, socket: &Path) -> ! {
    let mut due = HashMap::new();
    let checked = json!({ "health": ["starting", "healthy", "unhealthy"], "status": ["running"] });
    loop {
        sleep(SCAN_INTERVAL).await;
        let found = list(socket, &checked, RESPONSE_BYTES_MAX).await.unwrap_or_default();
        let mut next = HashMap::new();
        for ListedContainer { id, .. } in found {
            let (interval, mut at) = match due.remove(&id) {
                Some(known) => known,
                None => {
                    let interval = interval_of(engine, &id).await;
                    (interval, Instant::now() + interval)
                }
            };
            if Instant::now() >= at {
                // The Docker API has no endpoint for this, so use Podman's own API.
                let path = format!("/v4.0.0/libpod/containers/{id}/healthcheck");
                let _ = timeout(CHECK_MAX, get(socket, &path, RESPONSE_BYTES_MAX)).await;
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
