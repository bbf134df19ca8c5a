//! Replicas that have new addresses find each other in their object store. Only a leader can note an
//! address, and without them there is none; and who was away knows nothing of what it noted.
//!
//! 1. Each writes there where it is, soon after its start.
//! 2. While it knows no leader, it reads that of those whom it does not reach, and tries it beside their rows.
//! 3. What is true no more is tried in vain, and harms nobody: who answers has to show that it is
//!    the replica that was meant.
//! 4. Neither is done while a peer knows another process as this replica: copies of all directories of a
//!    farm that runs would find each other, and be a second farm. Those that do not reach the first one still are.

use std::sync::Arc;
use std::time::Duration;

use steading_cas::{Origin, OriginError};
use steading_proto::endpoint::Endpoint;

use super::Peers;
use super::link::Place;

/// Before the first period: by then the peers have answered, if they are where they were.
const FIRST: Duration = Duration::from_secs(2);

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);

/// After one that failed.
const FAILED_PAUSE: Duration = Duration::from_secs(10);

pub(crate) const FOLDER: &str = "addresses";

/// Until it is dropped.
///
/// # Errors
///
/// None: what fails is tried again.
pub(crate) async fn keep(peers: Arc<Peers>, origin: Origin) -> anyhow::Result<()> {
    let (mut is_written, mut is_told) = (false, false);
    tokio::time::sleep(FIRST).await;
    loop {
        tokio::time::sleep(PERIOD).await;
        if peers.links.lock().values().any(|link| link.knows_a_double()) {
            continue;
        }
        let is_lost = peers.replica.standing().borrow().leader.is_none();
        // A store that is full can still be read.
        let mut done = if is_lost { look(&peers, &origin).await } else { Ok(()) };
        // Who is alone is looked for by nobody.
        if !is_written && !peers.replica.membership().is_alone(peers.me.id) {
            let (name, said) = ([FOLDER, &peers.me.storage_id], peers.me.endpoint.clone());
            let written = origin.put_object(&name, said.into()).await;
            is_written = written.is_ok();
            done = done.and(written);
        }
        if let Err(error) = done {
            if !std::mem::replace(&mut is_told, true) {
                let error = format!("{:#}", anyhow::Error::from(error));
                tracing::warn!(
                    error,
                    "cannot exchange addresses through the object store: coordinators with new \
                     addresses may not find each other"
                );
            }
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }
}

async fn look(peers: &Peers, origin: &Origin) -> Result<(), OriginError> {
    let (me, state) = (peers.me(), peers.replica.view());
    for row in state.replicas().filter(|row| row.id != me.id && !row.removed) {
        let link = peers.link(row.id);
        if link.reached().is_some() {
            continue;
        }
        let Some(said) = origin.object(&[FOLDER, &row.storage_id]).await? else { continue };
        let said = String::from_utf8_lossy(&said).into_owned();
        // No way that is less protected than the one it had.
        let ways = said.parse::<Endpoint>().ok().zip(row.endpoint.parse().ok());
        if ways.is_some_and(|(new, old)| new.is_like(&old)) {
            link.was_heard_from(Place { endpoint: said, storage_id: row.storage_id.clone() });
        }
    }
    Ok(())
}
