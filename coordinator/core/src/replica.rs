//! Replicas: the directories that belong to the group, and where they listen. Who of
//! them votes is Raft's own configuration, which follows these rows.

use std::sync::Arc;

use steading_model::Timestamp;
use steading_model::limits::NAME_BYTES_MAX;

use crate::effect::Rejection;
use crate::level::{LEVEL_FIRST, LEVEL_FOURTEENTH, LEVEL_THIRD};
use crate::limits::{REPLICAS_MAX, at_most, one_more};
use crate::members::Replica;
use crate::state::{State, Turn};

/// Who founds a group has this id, so that it is never given to another.
pub const FOUNDER: u64 = 1;

/// Hexadecimal digits of the name of a directory.
const STORAGE_ID_LEN: usize = 32;

impl State {
    /// The level in force.
    pub fn feature_level(&self) -> u32 {
        self.meta.level.max(LEVEL_FIRST)
    }

    /// Whether what this level changed counts.
    pub(crate) fn is_at(&self, level: u32) -> bool {
        self.feature_level() >= level
    }

    /// The level that all replicas know; none where no replica is known, as with one that is
    /// alone and has no address.
    pub fn feature_level_known(&self) -> Option<u32> {
        self.present().map(|replica| replica.level).min()
    }

    /// The later level that all replicas know, and when the last one that did not was upgraded or left.
    /// None for a new group: it has no earlier version to go back to.
    pub fn pending_upgrade(&self) -> Option<(u32, Timestamp)> {
        let known = self.feature_level_known().filter(|known| *known > self.feature_level())?;
        Some((known, self.meta.upgraded?))
    }

    /// Whether all replicas hash the same into the chain, as far as `replica` can tell, whose
    /// version knows `level`. Its own row may still tell of the version that it had before.
    pub fn chain_is_common(&self, replica: u64, level: u32) -> bool {
        let told = self.replica(replica).is_none_or(|row| row.level == level);
        told && self.is_of_one_version()
    }

    /// How many proposals had been applied when the chain began.
    pub const fn chain_from(&self) -> u64 {
        self.meta.chain_from
    }

    pub(crate) fn is_of_one_version(&self) -> bool {
        self.present().all(|replica| replica.level == self.feature_level())
    }

    pub(crate) const fn begin_chain(&mut self) {
        (self.meta.chain, self.meta.chain_from) = ([0; 32], self.meta.applied);
    }

    fn present(&self) -> impl Iterator<Item = &Replica> {
        self.replicas().filter(|replica| !replica.removed)
    }

    /// Raises the feature level, which every coordinator must support, and migrates the rows.
    pub(crate) fn set_feature_level(&mut self, turn: &Turn, level: u32) -> Result<(), Rejection> {
        let known = self.feature_level_known().unwrap_or(u32::MAX);
        if level <= self.feature_level() || (level > known && !has_bug!(RaiseLevelEarly)) {
            return Err(Rejection::FeatureLevel { level, current: self.feature_level() });
        }
        let newly_reached = self.feature_level() + 1..=level;
        self.meta.level = level;
        if newly_reached.contains(&LEVEL_THIRD) {
            self.begin_projects(turn);
        }
        if newly_reached.contains(&LEVEL_FOURTEENTH) {
            self.stop_sharing_results();
        }
        self.meta.upgraded.take_if(|_| level == known);
        self.begin_chain();
        Ok(())
    }

    /// What is not in force yet changes nothing.
    pub(crate) fn check_level(&self, level: u32) -> Result<(), Rejection> {
        match self.feature_level() {
            current if level > current => Err(Rejection::FeatureLevel { level, current }),
            _ => Ok(()),
        }
    }

    /// A replica of a version that knows less than is in force would not understand the log.
    pub(crate) fn check_replica_level(&self, level: u32) -> Result<(), Rejection> {
        match self.feature_level() {
            current if current > LEVEL_FIRST && level < current => {
                Err(Rejection::FeatureLevel { level, current })
            }
            _ => Ok(()),
        }
    }

    pub fn replica(&self, id: u64) -> Option<&Replica> {
        self.replicas.get(&id).map(Arc::as_ref)
    }

    /// The replica of a directory, removed or not.
    pub fn replica_by_storage(&self, storage_id: &str) -> Option<&Replica> {
        self.replicas().find(|replica| replica.storage_id == storage_id)
    }

    /// In the order of their ids, the removed ones with them.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().map(|(_, replica)| replica.as_ref())
    }

    /// A known directory keeps its id, whatever else it says of itself.
    pub(crate) fn admit_replica(
        &mut self,
        turn: &Turn,
        storage_id: String,
        endpoint: String,
        level: u32,
    ) -> Result<(), Rejection> {
        check_replica(&storage_id, &endpoint)?;
        self.check_replica_level(level)?;
        if let Some(known) = self.replica_by_storage(&storage_id) {
            return self.update_replica(turn, known.id, storage_id, endpoint, level);
        }
        self.make_room_for_a_replica()?;
        let id = self.meta.counters.replica.max(FOUNDER) + 1;
        self.meta.counters.replica = id;
        self.put_replica(turn, id, storage_id, endpoint, level);
        Ok(())
    }

    /// What a member says of itself under the id that it has. The founder of a group, and
    /// who carries one on alone, become known by it.
    pub(crate) fn update_replica(
        &mut self,
        turn: &Turn,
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
            // Written only where something changes: it is asked at every start.
            Some(known) if known.endpoint == endpoint && known.level == level => return Ok(()),
            Some(known) => {
                let row = Replica { endpoint, level, version: turn.version, ..known.clone() };
                self.set_replica(turn, row);
            }
            // Never given out; and what is counted from must not be somebody's choice.
            None if id == 0 || id > self.meta.counters.replica.max(FOUNDER) => {
                return Err(Rejection::ReplicaUnknown);
            }
            None => {
                self.make_room_for_a_replica()?;
                self.meta.counters.replica = self.meta.counters.replica.max(id);
                self.put_replica(turn, id, storage_id, endpoint, level);
            }
        }
        Ok(())
    }

    pub(crate) fn remove_replica(
        &mut self,
        turn: &Turn,
        id: u64,
        force: bool,
    ) -> Result<(), Rejection> {
        let known = self.replica(id).ok_or(Rejection::ReplicaUnknown)?;
        let others = self.replicas().filter(|replica| !replica.removed && replica.id != id);
        if others.count() == 0 {
            return Err(Rejection::ReplicaLast);
        }
        let forced = known.forced || force;
        let row = Replica { removed: true, forced, version: turn.version, ..known.clone() };
        self.retire_authority(turn, &row.storage_id);
        self.set_replica(turn, row);
        Ok(())
    }

    fn set_replica(&mut self, turn: &Turn, row: Replica) {
        let (was_of_one_version, knew) = (self.is_of_one_version(), self.feature_level_known());
        let id = row.id;
        self.replicas.put(&id, row);
        let knows = self.feature_level_known();
        if knows != knew {
            let is_upgrade = knew.is_some() && knows > Some(self.feature_level());
            self.meta.upgraded = is_upgrade.then_some(turn.now);
        }
        // What the last one of another version hashed, or sent to others, is not comparable.
        if !was_of_one_version && self.is_of_one_version() {
            self.begin_chain();
        }
    }

    fn put_replica(
        &mut self,
        turn: &Turn,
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
            admitted: turn.now,
            removed: false,
            forced: false,
            version: turn.version,
        };
        self.set_replica(turn, row);
    }

    /// Forgets the replica that was removed first, where the table is full.
    fn make_room_for_a_replica(&mut self) -> Result<(), Rejection> {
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
            None => one_more("coordinators", self.replicas.len(), REPLICAS_MAX),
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
