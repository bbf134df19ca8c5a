//! Takeover: a farm restored from a backup shuts down the original farm, whose coordinators may
//! come back.
//!
//! A restored farm takes over when it is resumed, because only then can it run the old farm's jobs.
//! If the restore itself took over, a restore drill that names the production object store would
//! shut down the production farm. A drill that also runs jobs resumes with `--keep-old-farm`.
//!
//! # Protocol
//!
//! 1. `stead cluster resume` or `stead restore --take-over` writes the object `taken-over/OLD`,
//!    where `OLD` is the old cluster's ID. The object contains the new cluster's ID.
//! 2. If that object already names another cluster, for example because one backup was restored
//!    twice, that cluster is taken over too. So is every cluster that was created from the old one
//!    without a takeover, as by `stead recover`.
//! 3. A coordinator of a cluster that was taken over refuses to start, or exits if it is already
//!    running.
//! 4. A coordinator that cannot read the object store keeps running but accepts no runs. The
//!    `taken-over` object is not a lock.
//! 5. A takeover changes nothing else. Deleting the object makes the old farm usable again.

use std::time::Duration;

use anyhow::bail;
use steading_cas::{DurableStore, DurableStoreError};

use crate::runs::run_objects::lineage;
use crate::util::controller::{Controller, Next, Scope};

const TAKEN_OVER_DIR: &str = "taken-over";

/// Interval between checks of whether a restored farm has replaced this cluster.
const PERIOD: Duration = Duration::from_secs(10);

/// Maximum length of the chain of successor clusters that is followed.
const CHAIN_MAX: usize = 1_000;

/// Time allowed for a coordinator to exit once it has seen that a restored farm replaced its
/// cluster.
const EXIT: Duration = Duration::from_secs(2);

/// Stops the cluster `old`, and every cluster other than `new` that was restored or recovered from
/// it.
///
/// # Errors
///
/// [`DurableStoreError`]. The call can be repeated.
pub(crate) async fn take_over(
    origin: &DurableStore,
    old: &str,
    new: &str,
) -> Result<(), DurableStoreError> {
    mark(origin, &continuations(origin, old, new).await?, new).await
}

/// Returns the clusters that could run the same jobs as the restored cluster `own`: the cluster
/// from which the backup was taken, and the other clusters restored or recovered from that one.
/// Clusters that are already marked as replaced are omitted.
///
/// # Errors
///
/// [`DurableStoreError`].
pub(crate) async fn rivals(
    origin: &DurableStore,
    own: &str,
) -> Result<Vec<String>, DurableStoreError> {
    let mut rivals = Vec::new();
    if let Some(old) = lineage(origin, own).await?.get(1) {
        for cluster in continuations(origin, old, own).await? {
            if origin.is_adopted(&cluster).await? && successor(origin, &cluster).await?.is_none() {
                rivals.push(cluster);
            }
        }
    }
    Ok(rivals)
}

/// Marks the clusters in `rivals` as replaced by `own`, and waits until their coordinators have had
/// time to exit.
///
/// # Errors
///
/// [`DurableStoreError`]. The call can be repeated.
pub(crate) async fn stop(
    origin: &DurableStore,
    rivals: &[String],
    own: &str,
) -> Result<(), DurableStoreError> {
    mark(origin, rivals, own).await?;
    tokio::time::sleep(PERIOD + EXIT).await;
    Ok(())
}

/// Checks that no restored farm has replaced this cluster.
///
/// # Errors
///
/// The object store records a takeover of this cluster.
pub(crate) async fn check(origin: &DurableStore, cluster: &str) -> anyhow::Result<()> {
    let Ok(Some(new)) = successor(origin, cluster).await else { return Ok(()) };
    bail!(
        "cluster {new} was restored from a backup and has replaced this cluster: join this \
         coordinator to it with an empty --data-dir. If the restore was a mistake, stop the \
         restored farm and delete `{TAKEN_OVER_DIR}/{cluster}` in `{}`",
        origin.location()
    )
}

/// Stops the coordinator if a restored farm has taken over from `cluster`.
#[derive(Debug)]
pub(crate) struct TakeoverWatch {
    pub(crate) origin: DurableStore,
    pub(crate) cluster: String,
}

impl Controller for TakeoverWatch {
    const NAME: &'static str = "takeover";
    const SCOPE: Scope = Scope::EveryReplica;
    const FIRST_DELAY: Duration = PERIOD;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let checked = check(&self.origin, &self.cluster).await;
        Ok(checked.map_or_else(Next::StopCoordinator, |()| Next::After(PERIOD)))
    }
}

pub(crate) async fn successor(
    origin: &DurableStore,
    cluster: &str,
) -> Result<Option<String>, DurableStoreError> {
    let named = origin.get_object(&[TAKEN_OVER_DIR, cluster]).await?;
    Ok(named.map(|name| String::from_utf8_lossy(&name).trim().to_owned()))
}

/// Returns the cluster `old` and the clusters other than `new` that were restored or recovered from
/// it, in order.
async fn continuations(
    origin: &DurableStore,
    old: &str,
    new: &str,
) -> Result<Vec<String>, DurableStoreError> {
    let mut chain = vec![old.to_owned()];
    while let Some(last) = chain.last().filter(|_| chain.len() < CHAIN_MAX)
        && let Some(next) = successor(origin, last).await?
    {
        chain.push(next);
    }
    for it in origin.list_objects(&["clusters"]).await? {
        let goes_on =
            lineage(origin, &it.name).await?.iter().any(|earlier| chain.contains(earlier));
        if goes_on && !chain.contains(&it.name) {
            chain.push(it.name);
        }
    }
    chain.retain(|cluster| cluster != new);
    Ok(chain)
}

async fn mark(
    origin: &DurableStore,
    clusters: &[String],
    new: &str,
) -> Result<(), DurableStoreError> {
    // Mark the last cluster of the chain first. If the call is interrupted, a retry can then still
    // follow the chain to the remaining clusters.
    for cluster in clusters.iter().rev() {
        origin.put_object(&[TAKEN_OVER_DIR, cluster], format!("{new}\n").into()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_latest_restored_farm_keeps_running() {
        let dir = tempfile::tempdir().unwrap();
        let origin = DurableStore::directory(dir.path()).unwrap();
        for cluster in ["a-recovered", "stranger"] {
            origin.adopt(cluster).await.unwrap();
        }
        crate::runs::run_objects::record_predecessor(&origin, "a-recovered", "a").await.unwrap();
        for (old, new) in [("a", "b"), ("b", "c"), ("a", "d"), ("b", "e")] {
            take_over(&origin, old, new).await.unwrap();
            for cluster in ["a", "a-recovered", "b", "c", "d", "e", "stranger"] {
                assert_eq!(
                    check(&origin, cluster).await.is_ok(),
                    cluster >= new,
                    "{cluster}, {new}"
                );
            }
        }
    }
}
