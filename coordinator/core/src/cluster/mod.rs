//! The cluster of coordinators: its members, its feature level, and restoring it from a backup.

pub(crate) mod feature_level;
pub(crate) mod replicas;
pub(crate) mod restore;
