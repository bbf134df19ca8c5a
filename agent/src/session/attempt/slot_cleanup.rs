//! Prepares a slot for the next job.
//!
//! Between short jobs, the cleanup avoids waiting for other threads and processes, because each of
//! them may itself have to wait for a busy CPU core:
//!
//! - The next job starts before a successful job is reported. Logs are therefore kept outside the
//!   slot's directory.
//! - The supervisor receives the lease deadline together with the job's first command.
//! - The agent does not wait for a list of leftover processes if the supervisor already reported
//!   none.
//! - Directories that need no cleanup are checked on the current thread.

use std::io;

use steading_base::{blocking, off_thread};
use steading_cas::remove_tree;

use super::slot_setup::prepare;
use crate::exec::workspace::StaleFiles;
use crate::session::Agent;
use crate::session::slots::SlotGuard;

/// Deletes the job's files. If that fails, [`release_slot`] handles the remaining files later.
pub(crate) async fn clean(agent: &Agent, place: &mut SlotGuard<'_>) {
    let Some(workspace) = place.workspace.clone().filter(|_| !place.is_retired()) else { return };
    remove_root(agent, place).await;
    match blocking(move || workspace.clear()).await {
        Ok(Ok(())) => place.untouched = true,
        Ok(Err(error)) => {
            tracing::warn!(%error, slot = place.index, "cannot remove the job's files")
        }
        Err(panicked) => {
            tracing::warn!(%panicked, slot = place.index, "cannot remove the job's files")
        }
    }
    // The deletion may have freed enough space to accept jobs again.
    agent.check_disk_now().await;
}

/// Cleans the slot and makes it available to the next job. A slot that cannot be cleaned is
/// replaced.
pub(crate) async fn release_slot(agent: &Agent, place: &mut Option<SlotGuard<'_>>) {
    let Some(mut place) = place.take() else { return };
    // A job that ended before its first step still has its namespaces.
    if place.isolated.as_ref().is_some_and(|it| !it.is_used) && place.end_job().await.is_err() {
        place.discard().await;
    }
    remove_root(agent, &place).await;
    let (slot, spoiled, unseen) = (place.index, place.is_retired(), place.untouched);
    let (root, create) = (agent.data_dir.slot(slot), agent.create_workspace(slot));
    let (workspace, apart) =
        (place.workspace.take(), std::mem::take(&mut place.had_mount_namespace));
    let is_bare = !place.may_be_mounted_over();
    // If nothing needs deleting, stay on this thread. Switching threads would make the next job
    // wait for a CPU core twice.
    let plain = workspace.as_ref().filter(|_| is_bare && !spoiled && (apart || unseen));
    place.workspace = plain.and_then(|it| it.create_again(StaleFiles::FailIfPresent).ok());
    if place.workspace.is_some() {
        return release_prepared(agent, place).await;
    }
    let clear = move || match workspace {
        // The slot will not be reused, so this deletion is best effort.
        _ if spoiled => remove_tree(&root).map(|()| None),
        Some(workspace) if is_bare && unseen && workspace.empty().is_ok() => Ok(Some(workspace)),
        Some(workspace) if is_bare && apart => workspace.create_again(StaleFiles::Delete).map(Some),
        Some(_) => create().map(Some),
        None => Ok(None),
    };
    let cleared = blocking(clear).await.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
    let cleared = cleared.map(|workspace| place.workspace = workspace);
    if cleared.is_ok() && !spoiled {
        return release_prepared(agent, place).await;
    }
    if let Err(error) = cleared {
        tracing::error!(%error, slot, "cannot remove the job's files; the slot will not be reused");
    }
    place.discard().await;
}

async fn release_prepared(agent: &Agent, mut place: SlotGuard<'_>) {
    if agent.prepares_slots() && !agent.is_low_on_space() && !agent.is_leaving() {
        Box::pin(prepare(agent, &mut place)).await;
    }
    place.release_clean();
}

/// Deletes the layers of the job's root, unless its namespaces are kept for the next job.
async fn remove_root(agent: &Agent, place: &SlotGuard<'_>) {
    let layers = agent.data_dir.namespaces(place.index);
    if place.isolated.is_none()
        && layers.exists()
        && let Err(error) = off_thread(move || remove_tree(&layers)).await
    {
        tracing::warn!(%error, slot = place.index, "cannot remove the job's root");
    }
}
