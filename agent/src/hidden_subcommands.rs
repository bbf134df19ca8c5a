//! Dispatches the hidden subcommands with which the agent re-executes its own binary, for example
//! as a supervisor or as a job's init process.

use std::ffi::OsString;
use std::os::fd::RawFd;
use std::path::Path;
use std::process::ExitCode;

use nix::libc::STDERR_FILENO;

use crate::exec::{isolation, run_as, supervisor};
use crate::{containers, github_runner_hooks, native_actions};

/// Runs the hidden subcommand named in `arguments`, if any, and returns its exit code. The first
/// argument is the program name.
///
/// Every binary that embeds an agent must call this at the start of `main`, before it parses
/// arguments or starts a runtime. The subcommands require a single-threaded process.
pub fn hidden_main(arguments: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let mut arguments = arguments.into_iter();
    let (name, arguments): (_, Vec<OsString>) = (arguments.next()?, arguments.collect());
    if let Some(code) = github_runner_hooks::main(&name, &arguments) {
        return Some(code);
    }
    if Path::new(&name).ends_with(isolation::sudo::NAME) {
        return Some(isolation::sudo::main(arguments));
    }
    let (first, rest) = arguments.split_first()?;
    if first == supervisor::SUB_COMMAND || first == containers::ENGINE_COMMAND {
        close_inherited();
    }
    Some(match first.to_str()? {
        supervisor::SUB_COMMAND => supervisor::main(rest),
        isolation::SUB_COMMAND => isolation::main(rest),
        run_as::SUB_COMMAND => run_as::main(rest),
        containers::OWNER_COMMAND => containers::owner_main(rest),
        containers::USER_COMMAND => containers::user_main(rest),
        containers::DOOR_COMMAND => containers::door_main(rest),
        containers::ENGINE_COMMAND => containers::engine_main(rest),
        steading_observe::SUB_COMMAND => steading_observe::main(rest),
        _ => native_actions::main(first)?,
    })
}

/// Closes file descriptors inherited from the agent's parent, for example from `flock` or a shell's
/// `<(…)`, so that jobs cannot access them. The agent's own process keeps them. Call this only
/// before the process opens any file.
fn close_inherited() {
    let Ok(open) = std::fs::read_dir("/proc/self/fd") else { return };
    let numbers = open.flatten().filter_map(|it| it.file_name().to_str()?.parse::<RawFd>().ok());
    // Collect the numbers first, so that the directory listing's own descriptor is already closed.
    for number in Vec::from_iter(numbers).into_iter().filter(|it| *it > STDERR_FILENO) {
        let _ = nix::unistd::close(number);
    }
}
