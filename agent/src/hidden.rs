//! Hidden sub-commands: what this program is when it starts itself again.

use std::ffi::OsString;
use std::process::ExitCode;

use crate::{containers, hooks, native, sandbox, supervisor};

/// Runs a hidden sub-command if `arguments` (the program's name first) names one,
/// and returns its exit code.
///
/// Every binary that embeds an agent calls this first thing in `main`, before it
/// reads its arguments or starts a runtime: the sub-commands must be the only
/// thread of their process.
pub fn hidden_main(arguments: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let mut arguments = arguments.into_iter();
    let (name, arguments): (_, Vec<OsString>) = (arguments.next()?, arguments.collect());
    if let Some(code) = hooks::main(&name, &arguments) {
        return Some(code);
    }
    let mut arguments = arguments.into_iter();
    let first = arguments.next()?;
    if let Some(code) = native::main(&first) {
        return Some(code);
    }
    if first == supervisor::SUB_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(supervisor::main(&rest));
    }
    if first == containers::OWNER_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(containers::owner_main(&rest));
    }
    if first == supervisor::groups::SUB_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(supervisor::groups::main(&rest));
    }
    if first == containers::USER_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(containers::user_main(&rest));
    }
    if first == containers::DOOR_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(containers::door_main(&rest));
    }
    if first == containers::ENGINE_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(containers::engine_main(&rest));
    }
    if first == sandbox::SUB_COMMAND {
        let rest: Vec<OsString> = arguments.collect();
        return Some(sandbox::main(&rest));
    }
    None
}
