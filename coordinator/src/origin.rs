//! Checks that the configured object store is usable and is shared by the whole cluster.
//!
//! The first coordinator of a cluster writes a marker into the object store, and the other
//! coordinators must find the marker there. Otherwise a directory of the same name on another
//! machine, or a directory that is not mounted yet, would split the cluster's blobs while each half
//! looked healthy. A coordinator that has seen the marker once requires it from then on. A copy of
//! the object store contains the marker too, so the `signs` module detects copies separately.
//!
//! A coordinator with a failing object store gives up leadership only if its own health check of
//! the store fails and another voting coordinator can use the store. Failures to read or write job
//! data are reported, but do not make a coordinator give up leadership. If they did, leadership
//! would rotate endlessly in a cluster whose object store is full.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use steading_cas::{Front, Origin, OriginError};

use crate::auth::{Connections, Turned};
use crate::blocking::blocking;
use crate::config::Config;
use crate::disk::Disk;
use crate::peers::Peers;
use crate::pins::OWN_OBJECTS;
use crate::replica::{Bar, FIRST_REPLICA, Membership, Replica};
use crate::signs::Signs;
use crate::{run_objects, takeover};

/// In the data directory: this group's origin was seen.
const SEEN: &str = "origin-seen";

/// How long an origin may take to show that it is there.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Pause between health checks of the object store, in a cluster of several coordinators.
const PERIOD: Duration = Duration::from_secs(3);

/// After so many looks in vain it hands over: by then the others have tried as well.
const FAILED_LOOKS_MAX: u32 = 3;

const NO_ANSWER: &str = "the object store is not responding";

/// Checks that the origin, if there is one, is the group's, and makes it so for the first
/// replica of a new group.
///
/// # Errors
///
/// The origin is another one, cannot be reached, or is missing where it must be shared.
pub(crate) async fn settle(
    front: &Front,
    config: &Config,
    replica: &Replica,
) -> anyhow::Result<()> {
    let data_dir = config.data_dir.as_path();
    let Some(origin) = front.origin() else {
        let Membership { voters, voters_outgoing, .. } = &*replica.membership();
        if voters.iter().chain(voters_outgoing).any(|voter| *voter != replica.id()) {
            bail!(
                "this coordinator is part of a cluster, which requires a shared object store: \
                 pass the cluster's directory or bucket with --object-store"
            );
        }
        if data_dir.join(SEEN).exists() {
            bail!(
                "this coordinator previously used an object store but was started without one, \
                 so its runs would fail on missing blobs: pass --object-store as before. If the \
                 object store is permanently gone, delete `{}`; data that was stored only there \
                 is lost",
                data_dir.join(SEEN).display()
            );
        }
        return Ok(());
    };
    let (cluster, replica) = (replica.cluster_id().to_owned(), replica.id());
    takeover::check(origin, &cluster).await?;
    let seen = std::fs::read_to_string(data_dir.join(SEEN)).unwrap_or_default();
    match seen.trim() {
        // Seen by this group, or by the one that it goes on from: this one may have to
        // be made known there first, but the place is the same.
        known if !known.is_empty() => check(origin, known).await?,
        _ if replica != FIRST_REPLICA => check(origin, &cluster).await?,
        _ => (),
    }
    if seen.trim() != cluster {
        if replica == FIRST_REPLICA && !origin.is_adopted(&cluster).await? {
            if seen.is_empty() && !config.another_farm {
                found_once(origin, data_dir).await?;
            }
            // This coordinator may have been alone so far, and its store the origin.
            let (blobs, results) = front
                .publish_all()
                .await
                .context("cannot upload local blobs to the object store")?;
            publish_objects(origin, data_dir)
                .await
                .context("cannot upload local objects to the object store")?;
            origin.adopt(&cluster).await?;
            tracing::info!(
                origin = origin.place(),
                blobs,
                results,
                "object store initialized for the cluster"
            );
        }
        let earlier = Some(seen.trim()).filter(|earlier| !earlier.is_empty());
        if let Some(earlier) = earlier.filter(|_| replica == FIRST_REPLICA) {
            run_objects::go_on_from(origin, &cluster, earlier).await?;
        }
        let dir = data_dir.to_owned();
        blocking(move || expect(&dir, &cluster)).await.map_err(anyhow::Error::from)??;
    }
    Ok(())
}

/// The audit trail, pins and entries of caches, which it has kept itself so far.
async fn publish_objects(origin: &Origin, data_dir: &Path) -> anyhow::Result<()> {
    let Some(own) = own_objects(data_dir)? else { return Ok(()) };
    for it in own.list_objects(&[]).await? {
        let bytes = tokio::fs::read(data_dir.join(OWN_OBJECTS).join(&it.name)).await?;
        origin.create_object(&Vec::from_iter(it.name.split('/')), bytes.into()).await?;
    }
    Ok(())
}

/// Of a coordinator that has had no origin so far.
pub(crate) fn own_objects(data_dir: &Path) -> Result<Option<Origin>, OriginError> {
    let own = data_dir.join(OWN_OBJECTS);
    (own.is_dir() && !data_dir.join(SEEN).exists()).then(|| Origin::directory(&own)).transpose()
}

/// Refuses before a replica is made: with one in its directory it would join nobody afterwards.
///
/// # Errors
///
/// The origin is another farm's, or cannot be reached.
pub(crate) async fn may_found(config: &Config) -> anyhow::Result<()> {
    let is_new = !config.another_farm && !config.data_dir.join(SEEN).exists();
    let Some(setting) = config.object_store.clone().filter(|_| is_new) else { return Ok(()) };
    let origin =
        blocking(move || setting.open()).await.context("cannot open the object store")??;
    found_once(&origin, &config.data_dir).await
}

/// A coordinator that lost its directory, or whose disk is not mounted, would begin a farm of its own
/// where agents and people look for theirs.
async fn found_once(origin: &Origin, data_dir: &Path) -> anyhow::Result<()> {
    let farms = origin.list_objects(&["clusters"]).await?;
    let Some(farm) = farms.first() else { return Ok(()) };
    bail!(
        "`{}` is the object store of an existing farm, `{}`. If this coordinator belonged to \
         that farm and lost its data in `{}`, rejoin with an empty --data-dir, --join and \
         --token, or restore it from a backup. To create a separate farm, use a different \
         object store or pass --another-farm",
        origin.place(),
        farm.name,
        data_dir.display()
    )
}

/// Notes which group's origin this directory's coordinator must find. Blocks.
pub(crate) fn expect(data_dir: &Path, cluster: &str) -> anyhow::Result<()> {
    let note = data_dir.join(SEEN);
    std::fs::write(&note, format!("{cluster}\n"))
        .with_context(|| format!("cannot write `{}`", note.display()))
}

/// Whether this is the origin that the group shares. For whoever is about to join it.
///
/// # Errors
///
/// [`OriginError::NotShared`].
pub(crate) async fn check(origin: &Origin, cluster: &str) -> Result<(), OriginError> {
    match origin.is_adopted(cluster).await? {
        true => Ok(()),
        false => Err(OriginError::NotShared {
            place: origin.place().to_owned(),
            cluster: cluster.to_owned(),
        }),
    }
}

/// Whether the origin, if there is one, answers just now.
///
/// # Errors
///
/// Why not, as it is said of a coordinator.
pub(crate) async fn is_usable(front: &Front, cluster: &str) -> Result<(), String> {
    let Some(origin) = front.origin() else { return Ok(()) };
    let answer = tokio::time::timeout(ANSWER_MAX, check(origin, cluster)).await;
    answer.map_err(|_| NO_ANSWER)?.map_err(unusable)
}

fn unusable(error: OriginError) -> String {
    format!("the object store is unusable: {:#}", anyhow::Error::from(error))
}

/// The same, and whether it takes what is written. A coordinator is ready without that: runs can be read and cancelled.
///
/// # Errors
///
/// As [`is_usable`].
pub(crate) async fn is_writable(front: &Front, cluster: &str, disk: &Disk) -> Result<(), String> {
    is_usable(front, cluster).await?;
    let Some(origin) = front.origin() else { return Ok(()) };
    took_writes(origin).and(gave_reads(origin))?;
    // In an idle farm no write tells of it.
    let (Some(dir), disk) = (origin.dir().map(Path::to_owned), disk.clone()) else { return Ok(()) };
    let look = tokio::time::timeout(ANSWER_MAX, blocking(move || disk.trouble_of(&dir))).await;
    match look.map_err(|_| NO_ANSWER)? {
        Ok(Some(trouble)) => Err(format!("the object store {trouble}")),
        _ => Ok(()),
    }
}

fn gave_reads(origin: &Origin) -> Result<(), String> {
    let told = |why| format!("the object store is failing reads, so jobs may wait or fail: {why}");
    origin.read_failure().map(told).map_or(Ok(()), Err)
}

fn took_writes(origin: &Origin) -> Result<(), String> {
    origin.refusal().map_or(Ok(()), |why| {
        Err(format!(
            "the object store is rejecting writes, so finished jobs may be waiting to upload \
             their results: {why}"
        ))
    })
}

/// Tells the others whether this coordinator can use the origin, and leaves the lead and the serving of blobs to one that can.
/// Where none can, the lead stays. Writes cost money: they are tried only while somebody has trouble.
///
/// # Errors
///
/// None: it never ends.
pub(crate) async fn watch(
    origin: Origin,
    peers: Arc<Peers>,
    replica: Replica,
    connections: Arc<Connections>,
) -> anyhow::Result<()> {
    let (sign, mut failed) = (&peers.me().storage_id, 0u32);
    let mut note = |seen: Result<(), (Turned, String)>| {
        let who = seen.as_ref().err().map(|(who, _)| *who);
        let seen = seen.map_err(|(_, why)| why);
        failed = if seen.is_err() { failed.saturating_add(1) } else { 0 };
        // What fails though the look goes well is told of, and would be no better for the next leader.
        let why = seen.and(took_writes(&origin)).and(gave_reads(&origin)).err().unwrap_or_default();
        if failed == FAILED_LOOKS_MAX {
            tracing::error!(why, "the object store keeps failing its health check");
        }
        *peers.own_origin_error.lock() = why;
        let others = peers.origin_errors();
        let can_lead =
            |(id, why): (&u64, &String)| why.is_empty() && replica.membership().votes(*id);
        let gives_way = match peers.is_with_most() {
            Ok(()) => failed >= FAILED_LOOKS_MAX && others.iter().any(can_lead),
            // At once, and to whoever comes back: what is written into a copy is lost.
            Err(_) => others.is_empty() || others.iter().any(can_lead),
        };
        replica.bar(Bar::Origin, gives_way);
        connections.turn_away(who.filter(|_| gives_way));
    };
    let mut signs = Signs::default();
    loop {
        tokio::time::sleep(PERIOD).await;
        let membership = replica.membership();
        if membership.is_alone(replica.id()) {
            peers.apart.lock().take();
            note(Ok(()));
            continue;
        }
        let mut said = peers.origin_errors().into_values().collect::<String>();
        said.push_str(&peers.own_origin_error.lock());
        let mut look = pin!(async {
            check(&origin, replica.cluster_id()).await.map_err(|it| (Turned::All, unusable(it)))?;
            signs.look(&origin, &peers, &membership).await;
            peers.is_with_most().map_err(|why| (Turned::All, why))?;
            if !said.is_empty() {
                origin.leave_sign(sign).await.map_err(|it| (Turned::Writers, unusable(it)))?;
                // Rights to delete are not needed for runs.
                let _ = origin.remove_sign(sign).await;
            }
            Ok(())
        });
        // No other look begins meanwhile: at a directory that hangs each would keep a thread.
        let seen = loop {
            match tokio::time::timeout(2 * ANSWER_MAX, &mut look).await {
                Ok(seen) => break seen,
                Err(_) => note(Err((Turned::All, NO_ANSWER.to_owned()))),
            }
        };
        note(seen);
    }
}
