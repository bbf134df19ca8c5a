//! Operation of the coordinator cluster: traffic between coordinators, request forwarding,
//! membership, upgrades, backups and health checks. Raft itself is in `replica`.

pub mod backup;
pub(crate) mod discovery;
pub(crate) mod forward;
pub(crate) mod join;
pub(crate) mod level_gate;
pub(crate) mod membership_controller;
pub(crate) mod object_store_health;
pub(crate) mod peers;
pub(crate) mod restore_takeover;
mod store_probes;
pub(crate) mod upgrade;
pub(crate) mod watchdog;
