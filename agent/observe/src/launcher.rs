//! The process that installs the filter and then becomes the observed program.

use std::ffi::OsString;
use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use rustix::fs::Access;

use crate::filter;
use crate::handshake::{Channel, Program};

/// The hidden subcommand that the embedding binary must dispatch to [`main`].
pub const SUB_COMMAND: &str = "__observe";

/// The exit code that shells use for a command that could not be started.
const NOT_STARTED: u8 = 127;

/// Runs the launcher, and returns only if the program could not be started. The only argument is
/// the path of the session's socket. Call this on the main thread, because the tracer attaches only
/// to the main thread.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let [socket] = arguments else {
        eprintln!("usage: {SUB_COMMAND} SOCKET");
        return ExitCode::from(NOT_STARTED);
    };
    if let Err(error) = launch(socket.as_ref()) {
        eprintln!("cannot start the step through `{}`: {error}", socket.display());
    }
    ExitCode::from(NOT_STARTED)
}

fn launch(socket: &Path) -> io::Result<()> {
    let channel = Channel(UnixStream::connect(socket)?);
    let (program, observes) = channel.receive_program()?;
    if observes {
        channel.send_listener(filter::install())?;
    }
    channel.send_error(&execute(&program))
}

/// Executes the first suitable candidate. Candidates are checked with `access`, because an observed
/// `stat` would add the file's timestamps to the step's inputs.
fn execute(program: &Program) -> io::Error {
    let mut failure = io::Error::from_raw_os_error(libc::ENOENT);
    for candidate in &program.candidates {
        let error = match rustix::fs::access(candidate, Access::EXEC_OK) {
            Ok(()) => Command::new(candidate)
                .args(program.argv.iter().skip(1))
                .env_clear()
                .envs(program.env.iter().map(|(name, value)| (name, value)))
                .exec(),
            Err(error @ rustix::io::Errno::ACCESS) => error.into(),
            Err(_) => continue,
        };
        // A directory passes the `access` check, but `exec` fails with `EACCES`. Try the next
        // candidate in that case.
        if error.kind() != io::ErrorKind::PermissionDenied {
            return error;
        }
        failure = error;
    }
    failure
}
