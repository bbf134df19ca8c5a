//! Tests of cluster membership, feature levels and restores.

mod feature_level;
mod replicas;
mod restore;
