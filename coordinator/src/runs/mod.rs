//! The life cycle of a run outside the state machine: admission, planning, retries and the data
//! stored for each run.

pub(crate) mod action_pins;
pub(crate) mod gc_root_source;
pub(crate) mod gc_roots;
pub(crate) mod intake;
pub(crate) mod prices;
pub(crate) mod retry;
pub(crate) mod run_objects;
