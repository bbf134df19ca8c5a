//! Tests of the language of pipelines, in one program: each would be linked by itself.

mod cases;
mod damaged_files;
mod expression_corpus;
mod public_actions;
mod semantics;
mod starter_workflows;
mod workflow_corpus;
