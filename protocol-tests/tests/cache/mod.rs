//! Tests of the step cache and of the cache that a whole farm shares. The `wrong_hits` module
//! separately checks that cache hits are never wrong.

pub(crate) mod farm_wide;
mod step_cache;
mod trust_scopes;
