//! Tests that a Raft replica loses no acknowledged write after a crash, a power cut or disk
//! corruption.

mod image_corruption;
mod power_cuts;
mod replica_sigkill;
mod wal_corruption;
