//! What people see of `stead`, in one program: its tests share both the time to build it and the
//! processors.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod actions;
mod around;
mod artifact_service;
mod artifacts;
mod background;
mod bad_input;
mod cache_action;
mod caches;
mod checkout;
mod containers;
mod delivered;
mod dev;
mod doctor;
mod engine_lost;
mod farm;
mod id_token;
mod identity;
mod laptop;
mod lost;
mod masked;
mod newcomer;
mod observed;
mod own_engine;
mod part;
mod procureflow;
mod runs;
mod semantics;
mod stages;
mod startup;
mod support;
mod systems;
mod teams;
mod toolkit;
mod unfit;
