//! Stories about the coordinator, in one program: they share both the time to build it and the
//! processors.
#![allow(clippy::unwrap_used, reason = "a story that fails should fail loudly")]

mod agent;
mod farm;
mod group;
mod identity;
mod memory;
mod tenants;
