//! Checks on a simulation: safety invariants, fault coverage, the event trace, and deliberate bugs
//! that test the simulator itself.

pub(crate) mod coverage_counters;
pub(crate) mod invariants;
pub(crate) mod mutation;
pub(crate) mod trace;
