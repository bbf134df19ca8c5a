//! Evaluates the settings of a job that is ready to start, and builds a spec for each of its matrix
//! legs.

mod concurrency;
mod containers;
pub(crate) mod environment;
mod matrix_legs;
mod runs_on;
mod shared_spec;
