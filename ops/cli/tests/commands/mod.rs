//! Tests for the arguments, output and error messages of `stead` subcommands.

mod doctor;
mod invalid_input;
mod job_outcomes;
mod json_output;
mod local_runs;
mod logs;
mod partial_runs;
mod synthetic_events;
mod usage_hints;
