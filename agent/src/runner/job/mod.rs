//! Control flow of a job: step conditions, background steps, and preparing and running actions with
//! their pre and post steps.

pub(crate) mod background_steps;
pub(crate) mod pre_post_steps;
pub(crate) mod prepare_actions;
mod run_action;
pub(crate) mod step_control;
