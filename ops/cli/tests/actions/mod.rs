//! Tests for third-party and built-in actions, including the cache and artifact services that they
//! call.

mod artifact_service;
mod artifacts;
mod cache_action;
mod cache_service;
mod github_toolkit;
mod pre_and_post;
mod source_resolution;
mod third_party;
