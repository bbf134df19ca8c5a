//! Lets a restored farm shut down the original farm, whose coordinators may come back.
//!
//! A restored farm takes over when it is resumed, because only then can it run the old farm's jobs.
//! If the restore itself took over, a restore drill that names the production object store would
//! shut down the production farm. A drill that also runs jobs resumes with `--keep-old-farm`.
//!
//! # Protocol
//!
//! 1. `stead cluster resume` or `stead restore --take-over` writes the object `taken-over/OLD`, where
//!    `OLD` is the old cluster's ID. The object contains the new cluster's ID.
//! 2. If that object already names another cluster, for example because one backup was restored
//!    twice, that cluster is taken over too. So is every cluster that continued from the old one
//!    without a takeover, as after `stead recover`.
//! 3. A coordinator of a cluster that was taken over refuses to start, or exits if it is already
//!    running.
//! 4. A coordinator that cannot read the object store keeps running but accepts no runs. The
//!    `taken-over` object is not a lock.
//! 5. A takeover changes nothing else. Deleting the object makes the old farm usable again.

use std::time::Duration;

use anyhow::bail;
use steading_cas::{Origin, OriginError};

use crate::run_objects::lineage;

const FOLDER: &str = "taken-over";

/// Interval between checks for a takeover.
const PERIOD: Duration = Duration::from_secs(10);

/// Maximum length of the chain of successor clusters that is followed.
const CHAIN_MAX: usize = 1_000;

/// Time for a coordinator to exit once it has seen the takeover.
const EXIT: Duration = Duration::from_secs(2);

/// Stops the cluster `old`, and every cluster other than `new` that continued from it.
///
/// # Errors
///
/// [`OriginError`]. The call can be repeated.
pub(crate) async fn take_over(origin: &Origin, old: &str, new: &str) -> Result<(), OriginError> {
    mark(origin, &continuations(origin, old, new).await?, new).await
}

/// The clusters that can still run the jobs of the restored cluster `own`: the cluster of its backup
/// and that cluster's other continuations, unless they were taken over.
///
/// # Errors
///
/// [`OriginError`].
pub(crate) async fn rivals(origin: &Origin, own: &str) -> Result<Vec<String>, OriginError> {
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

/// Takes over from `rivals`, and waits until their coordinators have had time to exit.
///
/// # Errors
///
/// [`OriginError`]. The call can be repeated.
pub(crate) async fn stop(origin: &Origin, rivals: &[String], own: &str) -> Result<(), OriginError> {
    mark(origin, rivals, own).await?;
    tokio::time::sleep(PERIOD + EXIT).await;
    Ok(())
}

/// Checks that no restored farm has replaced this cluster.
///
/// # Errors
///
/// The object store records a takeover of this cluster.
pub(crate) async fn check(origin: &Origin, cluster: &str) -> anyhow::Result<()> {
    let Ok(Some(new)) = successor(origin, cluster).await else { return Ok(()) };
    bail!(
        "cluster {new} was restored from a backup and has replaced this cluster: join this \
         coordinator to it with an empty --data-dir. If the restore was a mistake, stop the \
         restored farm and delete `{FOLDER}/{cluster}` in `{}`",
        origin.place()
    )
}

/// Checks for a takeover periodically, until the future is dropped.
///
/// # Errors
///
/// See [`check`].
pub(crate) async fn watch(origin: Origin, cluster: String) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(PERIOD).await;
        check(&origin, &cluster).await?;
    }
}

pub(crate) async fn successor(
    origin: &Origin,
    cluster: &str,
) -> Result<Option<String>, OriginError> {
    let named = origin.object(&[FOLDER, cluster]).await?;
    Ok(named.map(|name| String::from_utf8_lossy(&name).trim().to_owned()))
}

/// The cluster `old` and the clusters other than `new` that continued from it, in order.
async fn continuations(origin: &Origin, old: &str, new: &str) -> Result<Vec<String>, OriginError> {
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

async fn mark(origin: &Origin, clusters: &[String], new: &str) -> Result<(), OriginError> {
    // In reverse order, so that an interrupted call leaves the rest of the chain reachable.
    for cluster in clusters.iter().rev() {
        origin.put_object(&[FOLDER, cluster], format!("{new}\n").into()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn of_all_farms_that_go_on_from_one_only_the_last_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let origin = Origin::directory(dir.path()).unwrap();
        for cluster in ["a-recovered", "stranger"] {
            origin.adopt(cluster).await.unwrap();
        }
        crate::run_objects::go_on_from(&origin, "a-recovered", "a").await.unwrap();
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
