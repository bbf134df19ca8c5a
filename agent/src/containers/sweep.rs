//! Removes the services and networks that killed agents left in the container engine.
//!
//! Each resource is labeled with its job and its agent's data directory. An agent removes resources
//! with its own data directory if their job is no longer running. It also removes resources with
//! any other data directory on this machine if no agent holds that directory's lock.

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
use super::engine::{FOLDER, JOB, LABEL, PLACE, place};
use super::listed::{Listed, labelled, networks};
use super::made::Made;
use super::{Containers, Shared};
use crate::config::LOCK;

/// The file with the number of an agent's folder.
const NUMBER: &str = "containers.id";

/// How long a job waits for an engine to remove what others left there.
const SWEEP_MAX: Duration = Duration::from_secs(60);

/// The number of an agent's folder, which gets one if it has none.
pub(super) fn number_of(data_dir: &Path) -> io::Result<String> {
    let path = data_dir.join(NUMBER);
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
    /// Waits until a job has missed the machine's engine, and says why it did. Sweeps meanwhile: a service
    /// that was left holds its port against jobs that want no container.
    pub(crate) async fn missed(&self) -> String {
        let Some(machine) = &self.0.machine else { return std::future::pending().await };
        loop {
            tokio::select! {
                why = machine.missed() => return why,
                () = self.0.projects.more_left.notified() => self.begin().await,
            }
        }
    }

    /// Removes what is left of jobs, unless nothing is.
    pub(super) async fn sweep(&self, engine: &Docker, socket: &Path) {
        let projects = &self.0.projects;
        let mut swept = projects.swept.lock().await;
        let wanted = projects.left.load(Ordering::Relaxed) + 1;
        let is_due = projects.again.lock().take_if(|again| Instant::now() >= *again).is_some();
        if *swept < wanted || is_due {
            let swept_up = tokio::time::timeout(SWEEP_MAX, sweep(engine, socket, self)).await;
            let is_gone = swept_up.unwrap_or_else(|_| {
                tracing::warn!("timed out cleaning up the containers left by earlier jobs");
                Some(false)
            });
            // Else it was not even tried, and the next job does.
            *swept = if is_gone.is_some() { wanted } else { 0 };
            projects.swept(is_gone != Some(false));
        }
    }
}

/// Removes what is left of jobs that had this agent's folder, and all of agents whose folder nobody
/// holds. False: something may be left still. None: the engine lists nothing.
async fn sweep(engine: &Docker, socket: &Path, containers: &Containers) -> Option<bool> {
    let (own, Shared { folder, projects, images, removals, .. }) = (place(), &*containers.0);
    let is_left = |labels: &Option<HashMap<String, String>>| {
        let label = |name: &str| labels.as_ref().and_then(|labels| labels.get(name));
        if !folder.is_empty() && label(FOLDER) == Some(folder) {
            return !label(JOB).is_some_and(|job| projects.is_live(job));
        }
        // Elsewhere nobody here sees who holds it.
        label(PLACE) == Some(&own) && label(LABEL).is_some_and(|folder| !is_held(Path::new(folder)))
    };
    let listed = tokio::try_join!(labelled(socket, LABEL), networks(engine, LABEL));
    let (containers, networks) = match listed {
        Ok(listed) => listed,
        Err(error) => {
            tracing::warn!(%error, "cannot list the containers left by earlier jobs");
            return None;
        }
    };
    let mut is_gone = true;
    for Listed { id, .. } in containers.into_iter().filter(|one| is_left(&one.labels)) {
        tracing::info!(id, "removing a container left by an earlier agent process");
        is_gone &= Made { engine: engine.clone(), id }.remove().await;
    }
    if !folder.is_empty() {
        is_gone &= compose::sweep(engine, socket, images, folder, projects).await;
    }
    for left in networks.into_iter().filter(|one| is_left(&one.labels)) {
        if let Some(id) = left.id {
            // It may be that of a run which has just ended, and is in nobody's way.
            let projects = Arc::clone(projects);
            removals.begin(engine, socket, id, move |is_gone| projects.swept(is_gone)).await;
        }
    }
    Some(is_gone)
}

/// Whether an agent runs in the folder.
fn is_held(data_dir: &Path) -> bool {
    match File::open(data_dir.join(LOCK)) {
        Ok(file) => matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)),
        // Not to be seen from here, it may be.
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}
