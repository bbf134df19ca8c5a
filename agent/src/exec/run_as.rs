//! Runs a process as a user with supplementary groups. The standard library can clear a child's
//! supplementary groups, but cannot set them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};

/// The hidden subcommand that switches user and executes a program:
/// `UID,GID,GID… NAME=VALUE… -- PROGRAM…`.
pub(crate) const SUB_COMMAND: &str = "__as";

/// Separates the variables from the program.
const END: &str = "--";

/// Whether a variable configures the dynamic loader. Such variables are meant for the target
/// program, and could break this binary.
pub(super) fn is_for_loader((name, _): &&(String, String)) -> bool {
    name.starts_with("LD_")
}

/// Returns the subcommand's arguments. Loader variables are passed as arguments, so that they apply
/// only to the target program.
pub(super) fn subcommand_arguments(
    (user, group): (u32, u32),
    groups: &[u32],
    env: &[(String, String)],
) -> Vec<String> {
    let numbers = [user, group].iter().chain(groups).map(u32::to_string).collect::<Vec<_>>();
    let variables = env.iter().filter(is_for_loader).map(|(name, value)| format!("{name}={value}"));
    let begin = [SUB_COMMAND.to_owned(), numbers.join(",")];
    begin.into_iter().chain(variables).chain([END.to_owned()]).collect()
}

pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let mut parts = arguments.splitn(2, |word| word == END);
    let (Some([numbers, variables @ ..]), Some([program, arguments @ ..])) =
        (parts.next(), parts.next())
    else {
        return ExitCode::FAILURE;
    };
    let variables = variables.iter().filter_map(|it| it.to_str()?.split_once('='));
    let numbers = numbers.to_string_lossy();
    let numbers: Vec<u32> = numbers.split(',').filter_map(|it| it.parse().ok()).collect();
    let [user, group, more @ ..] = &numbers[..] else { return ExitCode::FAILURE };
    let more: Vec<Gid> = more.iter().copied().map(Gid::from_raw).collect();
    let changed = setgroups(&more)
        .and_then(|()| setgid(Gid::from_raw(*group)))
        .and_then(|()| setuid(Uid::from_raw(*user)));
    let error = match changed {
        Ok(()) => Command::new(program).args(arguments).envs(variables).exec(),
        Err(error) => error.into(),
    };
    eprintln!("cannot run `{}` as user {user}: {error}", program.display());
    ExitCode::FAILURE
}
