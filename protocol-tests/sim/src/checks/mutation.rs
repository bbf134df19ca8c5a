//! Deliberate bugs that the simulator must detect. See [`steading_core::mutation`].

pub use steading_core::mutation::{Mutation, with};
