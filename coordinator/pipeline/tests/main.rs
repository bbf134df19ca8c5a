//! Tests of the language of pipelines, in one program: each would be linked by itself.

mod damaged_files;
mod expression_corpus;
mod public_actions;
mod semantics;
mod starter_workflows;
mod workflow_cases;
mod workflow_corpus;
