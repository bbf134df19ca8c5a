//! Tests that a Raft replica loses no acknowledged write after a crash, a power cut or disk
//! corruption.

mod power_cuts;
mod replica_sigkill;
mod sled_corruption;
mod wal_corruption;
