//! The state machine's infrastructure: proposals, `apply`, tables, indexes, effects and
//! serialization.
//!
//! `State` holds the tables of every feature, and each feature's module extends `State` with the
//! logic for its own proposals.

pub(crate) mod effect;
pub(crate) mod index;
mod indexed_writes;
mod invariants;
pub(crate) mod limits;
mod outstanding_effects;
pub(crate) mod proposal;
mod queries;
pub(crate) mod rows;
pub(crate) mod serialization;
pub(crate) mod state;
pub(crate) mod stored_messages;
pub(crate) mod table;
