//! Tests for the step cache.

mod masking;
mod outside_workspace;
mod uncacheable_steps;
