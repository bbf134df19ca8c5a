//! Checks that the configured object store is usable and is shared by the whole cluster.
//!
//! The first coordinator of a cluster writes a marker into the object store, and the other
//! coordinators must find the marker there. Otherwise a directory of the same name on another
//! machine, or a directory that is not mounted yet, would split the cluster's blobs while each half
//! looked healthy. A coordinator that has seen the marker once requires it from then on. A copy of
//! the object store contains the marker too, so the `store_probes` module detects copies
//! separately.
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
use steading_base::Backoff;
use steading_cas::{DurableStore, DurableStoreError, TieredStore};
use steading_raft::{FIRST_REPLICA, LeadershipBar, Membership, Replica};

use crate::auth::{Connections, Redirect};
use crate::cluster::peers::Peers;
use crate::cluster::restore_takeover;
use crate::cluster::store_probes::StoreProbes;
use crate::config::Config;
use crate::runs::action_pins::OWN_OBJECTS;
use crate::runs::run_objects;
use crate::util::blocking::blocking;
use crate::util::controller::{Controller, Next, Scope};
use crate::util::disk_monitor::Disk;

/// File in the data directory that holds the ID of the cluster whose object store this coordinator
/// has seen.
const SEEN_FILE: &str = "origin-seen";

/// Timeout for a health check of the object store.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause between health checks of the object store, in a cluster of several coordinators.
const PERIOD: Duration = Duration::from_secs(3);

/// Number of consecutive failed health checks before a coordinator gives up leadership. By then the
/// other coordinators have run their own checks.
const FAILED_CHECKS_MAX: u32 = 3;

const NO_ANSWER: &str = "the object store is not responding";

/// Checks at startup that the object store belongs to this cluster. The first replica of a new
/// cluster initializes the store instead.
///
/// # Errors
///
/// The object store belongs to another cluster, is unreachable, or is required but not configured.
pub(crate) async fn verify_at_startup(
    front: &TieredStore,
    config: &Config,
    replica: &Replica,
) -> anyhow::Result<()> {
    let data_dir = config.data_dir.as_path();
    let Some(origin) = front.durable_store() else {
        let Membership { voters, voters_outgoing, .. } = &*replica.membership();
        if voters.iter().chain(voters_outgoing).any(|voter| *voter != replica.id()) {
            bail!(
                "this coordinator is part of a cluster, which requires a shared object store: \
                 pass the cluster's directory or bucket with --object-store"
            );
        }
        if data_dir.join(SEEN_FILE).exists() {
            bail!(
                "this coordinator previously used an object store but was started without one, \
                 so its runs would fail on missing blobs: pass --object-store as before. If the \
                 object store is permanently gone, delete `{}`; data that was stored only there \
                 is lost",
                data_dir.join(SEEN_FILE).display()
            );
        }
        return Ok(());
    };
    let (cluster, replica) = (replica.cluster_id().to_owned(), replica.id());
    restore_takeover::check(origin, &cluster).await?;
    let seen = std::fs::read_to_string(data_dir.join(SEEN_FILE)).unwrap_or_default();
    match seen.trim() {
        // Require the marker of the cluster named in `SEEN_FILE`. After a restore, that is the
        // cluster from which the backup was taken. The new cluster has no marker yet, but must use
        // the same object store.
        known if !known.is_empty() => check(origin, known).await?,
        _ if replica != FIRST_REPLICA => check(origin, &cluster).await?,
        _ => (),
    }
    if seen.trim() != cluster {
        if replica == FIRST_REPLICA && !origin.is_adopted(&cluster).await? {
            if seen.is_empty() && !config.another_farm {
                check_no_existing_farm(origin, data_dir).await?;
            }
            // The coordinator may have run without an object store until now, so upload its local
            // data.
            let (blobs, results) = front
                .publish_all()
                .await
                .context("cannot upload local blobs to the object store")?;
            publish_objects(origin, data_dir)
                .await
                .context("cannot upload local objects to the object store")?;
            origin.adopt(&cluster).await?;
            tracing::info!(
                origin = origin.location(),
                blobs,
                results,
                "object store initialized for the cluster"
            );
        }
        let earlier = Some(seen.trim()).filter(|earlier| !earlier.is_empty());
        if let Some(earlier) = earlier.filter(|_| replica == FIRST_REPLICA) {
            run_objects::record_predecessor(origin, &cluster, earlier).await?;
        }
        let dir = data_dir.to_owned();
        blocking(move || expect(&dir, &cluster)).await.map_err(anyhow::Error::from)??;
    }
    Ok(())
}

/// Uploads the objects that the coordinator stored locally: the audit log, pinned actions and cache
/// entries.
async fn publish_objects(origin: &DurableStore, data_dir: &Path) -> anyhow::Result<()> {
    let Some(own) = local_objects(data_dir)? else { return Ok(()) };
    for it in own.list_objects(&[]).await? {
        let bytes = tokio::fs::read(data_dir.join(OWN_OBJECTS).join(&it.name)).await?;
        origin.create_object(&Vec::from_iter(it.name.split('/')), bytes.into()).await?;
    }
    Ok(())
}

/// Opens the local object directory of a coordinator that has never used an object store.
pub(crate) fn local_objects(data_dir: &Path) -> Result<Option<DurableStore>, DurableStoreError> {
    let own = data_dir.join(OWN_OBJECTS);
    (own.is_dir() && !data_dir.join(SEEN_FILE).exists())
        .then(|| DurableStore::directory(&own))
        .transpose()
}

/// Checks that this coordinator may create a new farm. Call this before creating the replica,
/// because a data directory with a replica can no longer join a cluster.
///
/// # Errors
///
/// The object store belongs to another farm, or is unreachable.
pub(crate) async fn check_may_create_farm(config: &Config) -> anyhow::Result<()> {
    let is_new = !config.another_farm && !config.data_dir.join(SEEN_FILE).exists();
    let Some(setting) = config.object_store.clone().filter(|_| is_new) else { return Ok(()) };
    let origin =
        blocking(move || setting.open()).await.context("cannot open the object store")??;
    check_no_existing_farm(&origin, &config.data_dir).await
}

/// Fails if the object store already belongs to a farm. Otherwise a coordinator with a lost or
/// unmounted data directory would create a new farm at the existing farm's address.
async fn check_no_existing_farm(origin: &DurableStore, data_dir: &Path) -> anyhow::Result<()> {
    let farms = origin.list_objects(&["clusters"]).await?;
    let Some(farm) = farms.first() else { return Ok(()) };
    bail!(
        "`{}` is the object store of an existing farm, `{}`. If this coordinator belonged to \
         that farm and lost its data in `{}`, rejoin with an empty --data-dir, --join and \
         --token, or restore it from a backup. To create a separate farm, use a different \
         object store or pass --another-farm",
        origin.location(),
        farm.name,
        data_dir.display()
    )
}

/// Records in the data directory that the object store must belong to `cluster`. Blocks.
pub(crate) fn expect(data_dir: &Path, cluster: &str) -> anyhow::Result<()> {
    let note = data_dir.join(SEEN_FILE);
    std::fs::write(&note, format!("{cluster}\n"))
        .with_context(|| format!("cannot write `{}`", note.display()))
}

/// Checks that the object store contains the marker of `cluster`.
///
/// # Errors
///
/// [`DurableStoreError::NotShared`].
pub(crate) async fn check(origin: &DurableStore, cluster: &str) -> Result<(), DurableStoreError> {
    match origin.is_adopted(cluster).await? {
        true => Ok(()),
        false => Err(DurableStoreError::NotShared {
            place: origin.location().to_owned(),
            cluster: cluster.to_owned(),
        }),
    }
}

/// Checks that the object store responds. Succeeds if no object store is configured.
///
/// # Errors
///
/// A description of the problem, for the coordinator's status.
pub(crate) async fn is_usable(front: &TieredStore, cluster: &str) -> Result<(), String> {
    let Some(origin) = front.durable_store() else { return Ok(()) };
    let answer = tokio::time::timeout(CHECK_TIMEOUT, check(origin, cluster)).await;
    answer.map_err(|_| NO_ANSWER)?.map_err(unusable)
}

fn unusable(error: DurableStoreError) -> String {
    format!("the object store is unusable: {:#}", anyhow::Error::from(error))
}

/// Like [`is_usable`], but also fails if recent reads or writes failed or the store's disk is full.
/// Readiness does not depend on this check, because runs can still be viewed and cancelled.
///
/// # Errors
///
/// See [`is_usable`].
pub(crate) async fn is_writable(
    front: &TieredStore,
    cluster: &str,
    disk: &Disk,
) -> Result<(), String> {
    is_usable(front, cluster).await?;
    let Some(origin) = front.durable_store() else { return Ok(()) };
    check_recent_writes(origin).and(check_recent_reads(origin))?;
    // Check the disk directly, because an idle farm has no failing write that would reveal the
    // problem.
    let (Some(dir), disk) = (origin.dir().map(Path::to_owned), disk.clone()) else { return Ok(()) };
    let look = tokio::time::timeout(CHECK_TIMEOUT, blocking(move || disk.problem_with(&dir))).await;
    match look.map_err(|_| NO_ANSWER)? {
        Ok(Some(trouble)) => Err(format!("the object store {trouble}")),
        _ => Ok(()),
    }
}

fn check_recent_reads(origin: &DurableStore) -> Result<(), String> {
    let told = |why| format!("the object store is failing reads, so jobs may wait or fail: {why}");
    origin.read_failure().map(told).map_or(Ok(()), Err)
}

fn check_recent_writes(origin: &DurableStore) -> Result<(), String> {
    origin.write_failure().map_or(Ok(()), |why| {
        Err(format!(
            "the object store is rejecting writes, so finished jobs may be waiting to upload \
             their results: {why}"
        ))
    })
}

/// Monitors the object store and reports its health to the other coordinators.
///
/// If the store is unusable here but usable for another voter, this coordinator gives up leadership
/// and redirects blob requests. If no voter can use the store, leadership stays. Test writes cost
/// money, so they run only while some coordinator reports a problem.
pub(crate) struct ObjectStoreHealth {
    origin: DurableStore,
    peers: Arc<Peers>,
    replica: Replica,
    connections: Arc<Connections>,
    /// The number of consecutive failed health checks.
    failed: u32,
    probes: StoreProbes,
}

impl ObjectStoreHealth {
    pub(crate) fn new(
        origin: DurableStore,
        peers: Arc<Peers>,
        replica: Replica,
        connections: Arc<Connections>,
    ) -> Self {
        Self { origin, peers, replica, connections, failed: 0, probes: StoreProbes::default() }
    }

    /// Publishes the result of a health check, and decides whether to give up leadership.
    fn record(&mut self, seen: Result<(), (Redirect, String)>) {
        let Self { origin, peers, replica, connections, .. } = &*self;
        let who = seen.as_ref().err().map(|(who, _)| *who);
        let seen = seen.map_err(|(_, why)| why);
        let failed = if seen.is_err() { self.failed.saturating_add(1) } else { 0 };
        // Report failed data reads and writes, but do not count them as failed health checks. The
        // next leader would have the same problem.
        let why = seen
            .and(check_recent_writes(origin))
            .and(check_recent_reads(origin))
            .err()
            .unwrap_or_default();
        if failed == FAILED_CHECKS_MAX {
            tracing::error!(why, "the object store keeps failing its health check");
        }
        *peers.own_store_error.lock() = why;
        let others = peers.store_errors();
        let can_lead =
            |(id, why): (&u64, &String)| why.is_empty() && replica.membership().votes(*id);
        let should_step_down = match peers.check_store_matches_majority() {
            Ok(()) => failed >= FAILED_CHECKS_MAX && others.iter().any(can_lead),
            // Most voters use a different object store, so writes to this one would be lost. Give
            // up leadership at once, even if no other coordinator is currently reachable.
            Err(_) => others.is_empty() || others.iter().any(can_lead),
        };
        replica.set_leadership_bar(LeadershipBar::Origin, should_step_down);
        connections.set_redirect(who.filter(|_| should_step_down));
        self.failed = failed;
    }
}

impl Controller for ObjectStoreHealth {
    const NAME: &'static str = "object-store-health";
    const SCOPE: Scope = Scope::EveryReplica;
    const FIRST_DELAY: Duration = PERIOD;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let (origin, peers, replica) =
            (self.origin.clone(), Arc::clone(&self.peers), self.replica.clone());
        let membership = replica.membership();
        if membership.is_alone(replica.id()) {
            peers.store_mismatch.lock().take();
            self.record(Ok(()));
            return Ok(Next::After(PERIOD));
        }
        let mut reported = peers.store_errors().into_values().collect::<String>();
        reported.push_str(&peers.own_store_error.lock());
        let mut probes = std::mem::take(&mut self.probes);
        let seen = {
            let mut checking = pin!(async {
                check(&origin, replica.cluster_id())
                    .await
                    .map_err(|it| (Redirect::All, unusable(it)))?;
                probes.check(&origin, &peers, &membership).await;
                peers.check_store_matches_majority().map_err(|why| (Redirect::All, why))?;
                if !reported.is_empty() {
                    let name = &peers.me().storage_id;
                    origin
                        .write_probe(name)
                        .await
                        .map_err(|it| (Redirect::Writers, unusable(it)))?;
                    // Ignore errors, because runs do not need permission to delete.
                    let _ = origin.remove_probe(name).await;
                }
                Ok::<_, (Redirect, String)>(())
            });
            // Keep waiting for the same check. On a hung directory, each new check would block
            // another thread.
            loop {
                match tokio::time::timeout(2 * CHECK_TIMEOUT, &mut checking).await {
                    Ok(seen) => break seen,
                    Err(_) => self.record(Err((Redirect::All, NO_ANSWER.to_owned()))),
                }
            }
        };
        self.probes = probes;
        self.record(seen.clone());
        seen.map(|()| Next::After(PERIOD)).map_err(|(_, why)| anyhow::anyhow!(why))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}
