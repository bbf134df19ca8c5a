//! Removes the services and networks that killed agents left in the container engine.
//!
//! Each resource is labeled with its job and its agent's data directory. An agent removes its own
//! resources once their job has ended. It also removes the resources of dead agents on this
//! machine. An agent counts as dead if its data directory is not locked.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::Docker;
use steading_base::random;
use tokio::time::Instant;

use super::compose;
use crate::config::LOCK;
use crate::containers::engine_api::container_handle::ContainerHandle;
use crate::containers::engine_api::list::{ListedContainer, labelled, networks};
use crate::containers::image::pull::{
    DATA_DIR_ID_LABEL, DATA_DIR_LABEL, HOST_LABEL, JOB_LABEL, host_id,
};
use crate::containers::{Containers, Shared};

/// The file that stores the random ID of an agent's data directory.
const ID_FILE: &str = "containers.id";

/// How long a job waits for the removal of leftovers from earlier jobs.
const SWEEP_MAX: Duration = Duration::from_secs(60);

/// Returns the ID of the data directory, generating one on first use.
pub(crate) fn data_dir_id(data_dir: &Path) -> io::Result<String> {
    let path = data_dir.join(ID_FILE);
    if let Ok(number) = fs::read_to_string(&path)
        && !number.is_empty()
    {
        return Ok(number);
    }
    let number = format!("{:016x}", random());
    fs::write(path, &number)?;
    Ok(number)
}

impl Containers {
    /// Waits until a job fails to reach the machine's engine, and returns the error.
    ///
    /// In the meantime, removes the containers that finished jobs left behind. Jobs without
    /// containers trigger no cleanup, so a leftover service could otherwise occupy a port that they
    /// need.
    pub(crate) async fn wait_for_outage(&self) -> String {
        let Some(machine) = &self.0.host_engine else { return std::future::pending().await };
        loop {
            tokio::select! {
                why = machine.wait_for_outage() => return why,
                () = self.0.projects.more_left.notified() => self.sweep_if_reachable().await,
            }
        }
    }

    /// Removes the leftovers of finished jobs, if there may be any.
    pub(crate) async fn sweep(&self, engine: &Docker, socket: &Path) {
        let projects = &self.0.projects;
        let mut swept = projects.swept.lock().await;
        let wanted = projects.left.load(Ordering::Relaxed) + 1;
        let is_due = projects.retry_at.lock().take_if(|again| Instant::now() >= *again).is_some();
        if *swept < wanted || is_due {
            let swept_up = tokio::time::timeout(SWEEP_MAX, sweep(engine, socket, self)).await;
            let is_gone = swept_up.unwrap_or_else(|_| {
                tracing::warn!("timed out cleaning up the containers left by earlier jobs");
                Some(false)
            });
            // If listing failed, nothing was attempted, so the next job sweeps again.
            *swept = if is_gone.is_some() { wanted } else { 0 };
            projects.swept(is_gone != Some(false));
        }
    }
}

/// Removes the resources of this data directory's finished jobs, and of agents that are no longer
/// running. Returns `Some(false)` if some resources may remain, and `None` if they could not be
/// listed.
async fn sweep(engine: &Docker, socket: &Path, containers: &Containers) -> Option<bool> {
    let (own, Shared { data_dir_id: folder, projects, images, removals, .. }) =
        (host_id(), &*containers.0);
    let is_left = |labels: &Option<HashMap<String, String>>| {
        let label = |name: &str| labels.as_ref().and_then(|labels| labels.get(name));
        if !folder.is_empty() && label(DATA_DIR_ID_LABEL) == Some(folder) {
            return !label(JOB_LABEL).is_some_and(|job| projects.is_live(job));
        }
        // The lock can be checked only on the same machine and in the same mount namespace.
        label(HOST_LABEL) == Some(&own)
            && label(DATA_DIR_LABEL).is_some_and(|folder| !is_held(Path::new(folder)))
    };
    let listed =
        tokio::try_join!(labelled(socket, DATA_DIR_LABEL), networks(engine, DATA_DIR_LABEL));
    let (containers, networks) = match listed {
        Ok(listed) => listed,
        Err(error) => {
            tracing::warn!(%error, "cannot list the containers left by earlier jobs");
            return None;
        }
    };
    let mut is_gone = true;
    for ListedContainer { id, .. } in containers.into_iter().filter(|one| is_left(&one.labels)) {
        tracing::info!(id, "removing a container left by an earlier agent process");
        is_gone &= ContainerHandle { engine: engine.clone(), id }.remove().await;
    }
    if !folder.is_empty() {
        is_gone &= compose::sweep(engine, socket, images, folder, projects).await;
    }
    for left in networks.into_iter().filter(|one| is_left(&one.labels)) {
        if let Some(id) = left.id {
            // Do not wait for the removal. The network may belong to a run that has just ended, and
            // it blocks nothing.
            let projects = Arc::clone(projects);
            removals.begin(engine, socket, id, move |is_gone| projects.swept(is_gone)).await;
        }
    }
    Some(is_gone)
}

/// Whether a running agent holds the lock of `data_dir`.
fn is_held(data_dir: &Path) -> bool {
    match File::open(data_dir.join(LOCK)) {
        Ok(file) => matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)),
        // If the lock file is inaccessible, assume that an agent is running.
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}
