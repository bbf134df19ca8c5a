//! A minimal binary that this crate's tests run instead of `stead` to execute hidden subcommands,
//! such as the supervisor.

use std::process::ExitCode;

fn main() -> ExitCode {
    steading_agent::hidden_main(std::env::args_os()).unwrap_or(ExitCode::FAILURE)
}
