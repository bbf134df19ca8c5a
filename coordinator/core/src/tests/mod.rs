//! Scenario tests of the state machine, and property tests of the invariants that must hold after
//! any sequence of proposals.

mod auth;
mod cluster;
mod deploy;
mod extreme_proposals;
mod forge;
mod fuzz;
mod machine;
mod projects;
mod properties;
mod runs;
mod scheduling;
mod stored;
