//! Tests of repository events, commit statuses and runner bridges.

mod bridges;
mod events;
