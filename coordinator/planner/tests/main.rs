//! Integration tests of the workflow language. They share one binary to avoid linking each file
//! separately.

mod cases;
mod expression_corpus;
mod fuzz_workflows;
mod public_actions;
mod semantics;
mod starter_workflows;
mod workflow_corpus;
