//! Gives each job its own processes, root file system and network namespace.
//!
//! ```text
//! agent ── supervisor ── init ── steps, and the commands that they run with sudo
//!          (on the host)  (in the job's namespaces)
//! ```
//!
//! The supervisor starts a short-lived launcher, which creates the namespaces and starts the job's
//! *init* process in them. Init assembles the job's root, gives up its privileges, and then starts
//! processes on request. `ops/docs/isolation.md` describes the result for users.
//!
//! # Design
//!
//! - The supervisor stays on the host, where a job cannot reach it even with `sudo`. It can still
//!   freeze and kill the job's processes, because they remain its descendants.
//! - Nothing is attached to the host's mount namespace, and only init and the agent refer to the
//!   job's namespaces. The kernel therefore cleans up after a killed agent.
//! - A job controls the files in its root, including shared libraries. No privileged process
//!   executes anything there.
//! - `sudo` is a request to init instead of a set-uid binary. Jobs keep `no_new_privs` and their
//!   seccomp filter, and the host needs no `sudo` package.
//! - [`root`] is the only place where a job's root is assembled.

mod channel;
mod fingerprint;
mod handle;
mod init;
mod init_process;
mod launcher;
mod root;
mod spec;
pub(crate) mod sudo;
mod system;

use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use nix::unistd::Pid;

pub use channel::Failure;
pub(crate) use fingerprint::Fingerprint;
pub use handle::Namespaces;
pub(crate) use init_process::{InitProcess, RemoteChild, Started};
pub use spec::{DisposableRoot, Ids, Layer, Network, Overlay, Root, Spec, View};
pub(crate) use system::{SYSTEM_DIRS, System};

/// The hidden subcommand of the launcher. With [`INIT_FLAG`], it is the job's init process.
pub(crate) const SUB_COMMAND: &str = "__isolate";
const INIT_FLAG: &str = "--init";

/// The socket in [`Spec::dir`] on which init takes requests from the agent and the supervisor.
const CONTROL_SOCKET: &str = "control";

/// How long init may take to answer a request. It must be bounded, because the supervisor cannot
/// enforce the lease while it waits.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Entry point of the hidden subcommand. The process must be single-threaded.
pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let is_init = arguments.first().is_some_and(|argument| argument == INIT_FLAG);
    let Ok(supervisor) = channel::Channel::from_fd(io::stdin()) else { return ExitCode::FAILURE };
    match if is_init { init::run(&supervisor) } else { launcher::run(&supervisor) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = supervisor.send(&channel::Reply::Failed(error.into()), &[]);
            ExitCode::FAILURE
        }
    }
}

/// Whether `pid`, a direct child of a supervisor, is a job's init process.
pub(crate) fn is_init(pid: Pid) -> bool {
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.ends_with(format!("\0{SUB_COMMAND}\0{INIT_FLAG}\0").as_bytes())
}

/// Whether this process was started in a user namespace, as in a pod with `hostUsers: false`.
pub(crate) fn in_user_namespace() -> bool {
    static IS_INSIDE: LazyLock<bool> = LazyLock::new(|| {
        let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        !map.is_empty() && !map.split_whitespace().eq(["0", "0", "4294967295"])
    });
    *IS_INSIDE
}

/// Returns a function that prefixes an error with the operation that failed.
fn cannot<E: Into<io::Error>>(operation: impl Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("cannot {operation}: {error}"))
    }
}
