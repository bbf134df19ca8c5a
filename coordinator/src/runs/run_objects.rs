//! Names and deletes the objects, other than blobs, that runs have in the object store.
//!
//! Each run has its own directory under [`LOGS`] and [`PINS`], which is deleted with the run. A
//! failed deletion is retried later.

use steading_cas::{DurableStore, DurableStoreError};
use steading_model::RunId;

/// Prefix for the indexes of archived logs.
pub(crate) const LOGS: &str = "logs";
/// Prefix for pinned action commits.
pub(crate) const PINS: &str = "pins";

/// Name of the object that holds the ID of the cluster from which a cluster was restored.
const EARLIER: &str = "earlier";

/// Maximum number of clusters followed in a chain of restores.
const LINEAGE_MAX: usize = 16;

/// Records in their shared object store that `cluster` was restored from `earlier`.
///
/// # Errors
///
/// The object store cannot be written.
pub(crate) async fn record_predecessor(
    objects: &DurableStore,
    cluster: &str,
    earlier: &str,
) -> Result<(), DurableStoreError> {
    objects.put_object(&[LOGS, cluster, EARLIER], earlier.to_owned().into()).await
}

/// Returns `cluster` followed by the clusters that it was restored from, newest first. A run may
/// have objects under any of them.
///
/// # Errors
///
/// The object store cannot be read.
pub(crate) async fn lineage(
    objects: &DurableStore,
    cluster: &str,
) -> Result<Vec<String>, DurableStoreError> {
    let mut all = vec![cluster.to_owned()];
    while let Some(last) = all.last().filter(|_| all.len() < LINEAGE_MAX)
        && let Some(earlier) = objects.get_object(&[LOGS, last, EARLIER]).await?
    {
        all.push(String::from_utf8_lossy(&earlier).into_owned());
    }
    Ok(all)
}

/// The name of the run's directory under each prefix.
pub(crate) fn run_directory(cluster: &str, run: RunId) -> String {
    format!("{cluster}.{}", run.counter())
}

/// Deletes all objects of a run that has been deleted.
///
/// # Errors
///
/// The object store cannot be written.
pub(crate) async fn remove(
    objects: &DurableStore,
    cluster: &str,
    run: RunId,
) -> Result<(), DurableStoreError> {
    for folder in [LOGS, PINS] {
        objects.remove_objects([folder, &run_directory(cluster, run)]).await?;
    }
    Ok(())
}

/// Lists the cluster's runs that have objects.
///
/// # Errors
///
/// The object store cannot be read.
pub(crate) async fn runs(
    objects: &DurableStore,
    cluster: &str,
) -> Result<Vec<RunId>, DurableStoreError> {
    let mut runs = Vec::new();
    for folder in [LOGS, PINS] {
        let names = objects.list_directories(folder).await?;
        let numbers = names.iter().filter_map(|name| name.strip_prefix(cluster)?.strip_prefix('.'));
        runs.extend(numbers.filter_map(|number| number.parse().ok()).map(RunId::from_counter));
    }
    runs.sort_unstable();
    runs.dedup();
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn run_objects_are_listed_and_removed_per_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let objects = DurableStore::directory(dir.path()).unwrap();
        assert_eq!(runs(&objects, "c").await.unwrap(), [], "nothing is there yet");
        for name in [[LOGS, "c.1"], [PINS, "c.1"], [PINS, "c.12"], [PINS, "cc.3"], [LOGS, "c"]] {
            objects.put_object(&[name[0], name[1], "x"], "x".into()).await.unwrap();
        }
        let all = [1, 12].map(RunId::from_counter);
        assert_eq!(runs(&objects, "c").await.unwrap(), all);
        remove(&objects, "c", all[0]).await.unwrap();
        assert_eq!(runs(&objects, "c").await.unwrap(), all[1..]);
        assert_eq!(runs(&objects, "cc").await.unwrap(), [RunId::from_counter(3)]);
    }
}
