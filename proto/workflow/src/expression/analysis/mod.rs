//! Analyses of expressions beyond plain evaluation: which context members they read, why a
//! condition is false, and whether it could be true.

pub(crate) mod context_members;
pub(crate) mod explain_condition;
pub(crate) mod partial_evaluation;
