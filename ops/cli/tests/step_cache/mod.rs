//! Tests for the step cache.

mod job_network;
mod masking;
mod outside_workspace;
mod uncacheable_steps;
