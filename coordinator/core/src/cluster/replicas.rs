//! Tracks the cluster's coordinators, their addresses and the feature levels that they support.
//!
//! The set of voters is part of Raft's own configuration, which is updated to match these rows.

use std::sync::Arc;

use steading_model::Timestamp;
use steading_model::limits::NAME_BYTES_MAX;

use crate::auth::enrollment_rows::Replica;
use crate::cluster::feature_level::{LEVEL_0_1, LEVEL_0_2, LEVEL_0_3};
use crate::machine::effect::Rejection;
use crate::machine::limits::{REPLICAS_MAX, at_most, check_capacity};
use crate::machine::state::{ApplyContext, State};

/// The replica ID of the coordinator that founds a cluster. No other coordinator is ever admitted
/// under this ID.
pub const FOUNDER: u64 = 1;

/// The number of hexadecimal digits in a storage ID.
const STORAGE_ID_LEN: usize = 32;

impl State {
    /// The cluster's current feature level.
    pub fn feature_level(&self) -> u32 {
        self.meta.level.max(LEVEL_0_1)
    }

    /// Whether the cluster has reached this feature level.
    pub(crate) fn is_at(&self, level: u32) -> bool {
        self.feature_level() >= level
    }

    /// The highest feature level that all replicas support. `None` if no replica is registered, as
    /// with a single coordinator that has no network address.
    pub fn supported_feature_level(&self) -> Option<u32> {
        self.active_replicas().map(|replica| replica.level).min()
    }

    /// The higher feature level that all replicas now support, and the time at which the last older
    /// replica was upgraded or removed. `None` for a new cluster, which has no earlier version to
    /// roll back to.
    pub fn pending_upgrade(&self) -> Option<(u32, Timestamp)> {
        let known = self.supported_feature_level().filter(|known| *known > self.feature_level())?;
        Some((known, self.meta.upgraded?))
    }

    /// Whether all replicas compute the hash chain (the running hash of applied proposals) in the
    /// same way. `replica` is the caller, and `level` is the feature level that its version
    /// supports. False if the caller's row still shows the level of its previous version.
    pub fn is_chain_comparable(&self, replica: u64, level: u32) -> bool {
        let told = self.replica(replica).is_none_or(|row| row.level == level);
        told && self.all_replicas_at_level()
    }

    /// The number of proposals that had been applied when the hash chain last restarted.
    pub const fn chain_from(&self) -> u64 {
        self.meta.chain_from
    }

    pub(crate) fn all_replicas_at_level(&self) -> bool {
        self.active_replicas().all(|replica| replica.level == self.feature_level())
    }

    pub(crate) const fn restart_chain(&mut self) {
        (self.meta.chain, self.meta.chain_from) = ([0; 32], self.meta.applied);
    }

    fn active_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas().filter(|replica| !replica.removed)
    }

    /// Raises the feature level, which every coordinator must support, and migrates the rows.
    pub(crate) fn set_feature_level(
        &mut self,
        ctx: &ApplyContext,
        level: u32,
    ) -> Result<(), Rejection> {
        let known = self.supported_feature_level().unwrap_or(u32::MAX);
        if level <= self.feature_level() || (level > known && !has_bug!(RaiseLevelEarly)) {
            return Err(Rejection::FeatureLevel { level, current: self.feature_level() });
        }
        let newly_reached = self.feature_level() + 1..=level;
        self.meta.level = level;
        if newly_reached.contains(&LEVEL_0_2) {
            self.migrate_to_projects(ctx);
        }
        if newly_reached.contains(&LEVEL_0_3) {
            self.stop_sharing_results();
        }
        self.meta.upgraded.take_if(|_| level == known);
        self.restart_chain();
        Ok(())
    }

    /// Rejects a proposal that needs a higher feature level than the cluster has.
    pub(crate) fn check_level(&self, level: u32) -> Result<(), Rejection> {
        match self.feature_level() {
            current if level > current => Err(Rejection::FeatureLevel { level, current }),
            _ => Ok(()),
        }
    }

    /// Rejects a replica that does not support the cluster's feature level, because it could not
    /// read the log.
    pub(crate) fn check_replica_level(&self, level: u32) -> Result<(), Rejection> {
        match self.feature_level() {
            current if current > LEVEL_0_1 && level < current => {
                Err(Rejection::FeatureLevel { level, current })
            }
            _ => Ok(()),
        }
    }

    pub fn replica(&self, id: u64) -> Option<&Replica> {
        self.replicas.get(&id).map(Arc::as_ref)
    }

    /// The replica with this storage ID, even if it was removed.
    pub fn replica_by_storage(&self, storage_id: &str) -> Option<&Replica> {
        self.replicas().find(|replica| replica.storage_id == storage_id)
    }

    /// All replicas, sorted by ID, including removed replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().map(|(_, replica)| replica.as_ref())
    }

    /// Adds a replica under a new ID. A known storage ID keeps its replica ID, and only its address
    /// and level are updated.
    pub(crate) fn admit_replica(
        &mut self,
        ctx: &ApplyContext,
        storage_id: String,
        endpoint: String,
        level: u32,
    ) -> Result<(), Rejection> {
        check_replica(&storage_id, &endpoint)?;
        self.check_replica_level(level)?;
        if let Some(known) = self.replica_by_storage(&storage_id) {
            return self.update_replica(ctx, known.id, storage_id, endpoint, level);
        }
        self.evict_replica_if_full()?;
        let id = self.meta.counters.replica.max(FOUNDER) + 1;
        self.meta.counters.replica = id;
        self.put_replica(ctx, id, storage_id, endpoint, level);
        Ok(())
    }

    /// Updates the address and feature level of the replica with this ID. Creates the row if it is
    /// missing, as it is for a cluster's first coordinator and for a coordinator that continues a
    /// cluster alone.
    pub(crate) fn update_replica(
        &mut self,
        ctx: &ApplyContext,
        id: u64,
        storage_id: String,
        endpoint: String,
        level: u32,
    ) -> Result<(), Rejection> {
        check_replica(&storage_id, &endpoint)?;
        self.check_replica_level(level)?;
        let other = self.replica_by_storage(&storage_id).is_some_and(|known| known.id != id);
        match self.replica(id) {
            _ if other => return Err(Rejection::ReplicaDiffers),
            Some(known) if known.storage_id != storage_id => return Err(Rejection::ReplicaDiffers),
            Some(known) if known.removed => return Err(Rejection::ReplicaRemoved),
            // Every coordinator proposes this at startup, so write the row only if it changes.
            Some(known) if known.endpoint == endpoint && known.level == level => return Ok(()),
            Some(known) => {
                let row = Replica { endpoint, level, version: ctx.version, ..known.clone() };
                self.set_replica(ctx, row);
            }
            // Reject a replica ID that was never issued, so that a caller cannot make the ID
            // counter jump to a value of its choice.
            None if id == 0 || id > self.meta.counters.replica.max(FOUNDER) => {
                return Err(Rejection::ReplicaUnknown);
            }
            None => {
                self.evict_replica_if_full()?;
                self.meta.counters.replica = self.meta.counters.replica.max(id);
                self.put_replica(ctx, id, storage_id, endpoint, level);
            }
        }
        Ok(())
    }

    pub(crate) fn remove_replica(
        &mut self,
        ctx: &ApplyContext,
        id: u64,
        force: bool,
    ) -> Result<(), Rejection> {
        let known = self.replica(id).ok_or(Rejection::ReplicaUnknown)?;
        let others = self.replicas().filter(|replica| !replica.removed && replica.id != id);
        if others.count() == 0 {
            return Err(Rejection::ReplicaLast);
        }
        let forced = known.forced || force;
        let row = Replica { removed: true, forced, version: ctx.version, ..known.clone() };
        self.retire_authority(ctx, &row.storage_id);
        self.set_replica(ctx, row);
        Ok(())
    }

    fn set_replica(&mut self, ctx: &ApplyContext, row: Replica) {
        let (was_of_one_version, knew) =
            (self.all_replicas_at_level(), self.supported_feature_level());
        let id = row.id;
        self.replicas.put(&id, row);
        let knows = self.supported_feature_level();
        if knows != knew {
            let is_upgrade = knew.is_some() && knows > Some(self.feature_level());
            self.meta.upgraded = is_upgrade.then_some(ctx.now);
        }
        // Restart the hash chain once all replicas support the same feature level again. Hashes
        // from another version are not comparable, and it may have sent them to other replicas.
        if !was_of_one_version && self.all_replicas_at_level() {
            self.restart_chain();
        }
    }

    fn put_replica(
        &mut self,
        ctx: &ApplyContext,
        id: u64,
        storage_id: String,
        endpoint: String,
        level: u32,
    ) {
        let row = Replica {
            id,
            storage_id,
            endpoint,
            level,
            admitted: ctx.now,
            removed: false,
            forced: false,
            version: ctx.version,
        };
        self.set_replica(ctx, row);
    }

    /// If the replicas table is full, evicts the replica that was removed longest ago.
    fn evict_replica_if_full(&mut self) -> Result<(), Rejection> {
        if self.replicas.len() < REPLICAS_MAX {
            return Ok(());
        }
        let removed = self.replicas().filter(|replica| replica.removed);
        let oldest = removed.min_by_key(|replica| (replica.version, replica.id));
        match oldest.map(|replica| replica.id) {
            Some(id) => {
                self.replicas.set(&id, None);
                Ok(())
            }
            None => check_capacity("coordinators", self.replicas.len(), REPLICAS_MAX),
        }
    }
}

fn check_replica(storage_id: &str, endpoint: &str) -> Result<(), Rejection> {
    let digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if storage_id.len() != STORAGE_ID_LEN || !storage_id.bytes().all(digit) {
        return Err(Rejection::ReplicaDiffers);
    }
    at_most("length of the endpoint", endpoint.len(), NAME_BYTES_MAX)
}
