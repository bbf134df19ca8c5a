//! The types for running a process under a supervisor: the command, its output sink and its exit
//! status.

pub(crate) mod keyring_filter;

use std::fmt;
use std::io::{self, PipeReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The environment variable that marks a process as belonging to this agent's data directory.
/// GitHub's runner uses the same name for the same purpose.
pub(crate) const TRACKING_VARIABLE: &str = "RUNNER_TRACKING_ID";

/// A process to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The program and its arguments. A program name without `/` is looked up in the `PATH` from
    /// `env`.
    pub argv: Vec<String>,
    /// The complete environment, unless `inherits` is set.
    pub env: Vec<(String, String)>,
    pub cwd: PathBuf,
    /// The UID and GID to run as. `None` keeps the supervisor's user.
    pub user: Option<(u32, u32)>,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
    /// The process is cancelled after this time. Time spent frozen by an expired lease does not
    /// count.
    pub timeout: Option<Duration>,
    /// Whether the process inherits the supervisor's environment. Values in `env` take precedence.
    pub inherits: bool,
    /// Whether standard input is `/dev/null`, as in a container, instead of the pipe from
    /// [`no_input`].
    pub reads_null: bool,
}

/// Maximum size of `NAME=VALUE` including its NUL terminator, in bytes. This is `MAX_ARG_STRLEN` of
/// execve(2) with 4 KiB pages.
const VARIABLE_BYTES_MAX: usize = 128 << 10;

impl Command {
    /// Explains a failed start to the user. Linux reports an oversized environment variable as
    /// "argument list too long", which is misleading.
    pub(crate) fn why_not_started(&self, error: &io::Error) -> String {
        let long =
            self.env.iter().find(|(name, it)| name.len() + it.len() + 2 > VARIABLE_BYTES_MAX);
        match long.filter(|_| error.kind() == io::ErrorKind::ArgumentListTooLong) {
            Some((name, _)) => format!(
                "environment variable `{name}` exceeds the Linux limit of {} KiB; pass the value \
                 in a file",
                VARIABLE_BYTES_MAX >> 10
            ),
            None => error.to_string(),
        }
    }
}

/// Returns an empty pipe as a step's standard input, as GitHub's runner does. The difference from
/// `/dev/null` matters: `rg`, for example, searches a pipe instead of the working directory.
pub(crate) fn no_input() -> io::Result<PipeReader> {
    Ok(io::pipe()?.0)
}

/// The search path that execvp uses when `PATH` is unset.
pub(crate) const PATH_WHEN_UNSET: &str = "/bin:/usr/bin";

/// Lists the paths of `bash` or `sh` in the default search path, and none for other programs.
/// GitHub's runner finds the shell even if a step has broken its `PATH`, for example with
/// `PATH: $PATH:/more`.
pub(crate) fn fallback_shell_paths(program: &str) -> impl Iterator<Item = PathBuf> {
    let dirs = PATH_WHEN_UNSET.split(':').filter(move |_| ["bash", "sh"].contains(&program));
    dirs.map(move |dir| Path::new(dir).join(program))
}

/// Returns the file name for a step's script. `extension` includes the dot, or is empty.
pub(crate) fn script_name(extension: &str) -> String {
    // Python searches the script's directory for modules first. A name with a hyphen cannot shadow
    // a module.
    format!("{}{extension}", if extension == ".py" { "step-script" } else { "script" })
}

/// Returns the contents of a step's script file.
///
/// GitHub's runner leaves SIGPIPE ignored in its children, so `nm FILE | grep -q NAME` succeeds
/// there with `pipefail`. Rust's standard library restores the default action in every child, so
/// the script ignores the signal with a `trap`. The trap shares the script's first line to preserve
/// line numbers.
pub(crate) fn script_file(shell: &[String], script: &str) -> String {
    with_traps(shell, script, &format!("trap '' PIPE; {EXIT_ON_SIGINT}"))
}

/// Without this trap, a shell continues after a command that caught SIGINT. For example, turbo
/// 2.11.19 exits with 0 when it is interrupted.
pub(crate) const EXIT_ON_SIGINT: &str = "trap 'exit 130' INT; ";

/// Prepends `traps` to the script if `shell` runs it with `bash` or `sh`.
pub(crate) fn with_traps(shell: &[String], script: &str, traps: &str) -> String {
    let [before @ .., file] = shell else { return script.to_owned() };
    // Add the traps only if the arguments before the script are plain options. After `-c` or
    // another file name, the script may be the input of some other program.
    let is_option = |pair: &[String]| match pair[1].strip_prefix(['-', '+']) {
        Some(letters) => letters.starts_with('-') || !letters.contains('c'),
        None => pair[0].ends_with(['o', 'O']),
    };
    let program = before.first().and_then(|program| program.rsplit('/').next());
    let reads_it =
        matches!(program, Some("bash" | "sh")) && file == "{0}" && before.windows(2).all(is_option);
    // Keep the shebang first, because the file may also be executed directly.
    let first = if script.starts_with("#!") { script.split_inclusive('\n').next() } else { None };
    let (first, rest) = script.split_at(first.map_or(0, str::len));
    format!("{first}{}{rest}", if reads_it && !rest.is_empty() { traps } else { "" })
}

/// The processes that a job left running. Each is formatted as `pid (NUMBER) (NAME)`, as by
/// GitHub's runner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftovers {
    /// Number of processes that were killed.
    pub killed: u32,
    /// The first few of the killed processes.
    pub named: Vec<String>,
    /// Processes that survived, because the supervisor may not signal them or they are stuck in the
    /// kernel.
    pub stay: Vec<String>,
    /// Whether the supervisor's priority, resource limits or CPU affinity have changed. Later jobs
    /// would inherit such a change.
    pub changed: bool,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// The process exceeded its timeout.
    pub timed_out: bool,
    /// The process was cancelled.
    pub cancelled: bool,
    /// The lease had been expired for so long that the whole process tree was killed.
    pub fenced: bool,
    /// Set if a process was killed for lack of memory while the command ran.
    pub out_of_memory: Option<OutOfMemory>,
    /// Set if a fork failed because of the process limit. The value is that limit.
    pub out_of_processes: Option<u64>,
}

impl Exit {
    /// Whether the process exited with code 0, and was not timed out, cancelled or killed because
    /// of an expired lease.
    pub fn succeeded(&self) -> bool {
        self.code == Some(0) && !self.timed_out && !self.cancelled && !self.fenced
    }
}

/// The memory limit that got a job's process killed. Displays as a message for the job's user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutOfMemory {
    /// The job's `resources.memory`, or 0 if only the machine's memory limits the job.
    JobLimit { limit_mib: u64 },
    /// The agent's memory, which is too small for the job even without other jobs. The job's usage
    /// is unknown if the kernel killed the process.
    AgentLimit { limit_mib: u64, used_mib: Option<u64> },
    /// The agent's memory, of which other jobs used a significant part. If the kernel killed the
    /// process, the job's share is unknown and its usage is an estimate.
    Evicted { limit_mib: u64, used_mib: u64, share_mib: Option<u64> },
}

impl fmt::Display for OutOfMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("out of memory: ")?;
        match *self {
            Self::JobLimit { limit_mib: 0 } => f.write_str("the machine has no free memory left"),
            Self::JobLimit { limit_mib } => write!(
                f,
                "the job exceeded its limit of {limit_mib} MiB; raise the limit with \
                 `x-steading: {{resources: {{memory: …}}}}`"
            ),
            Self::Evicted { limit_mib, used_mib, share_mib } => {
                write!(f, "the agent's jobs together exhausted its {limit_mib} MiB, and ")?;
                match share_mib {
                    Some(share_mib) => write!(
                        f,
                        "this job was furthest over its share ({used_mib} MiB used, share \
                         {share_mib} MiB)"
                    ),
                    None => f.write_str("the kernel killed a process of this job"),
                }
            }
            Self::AgentLimit { limit_mib, used_mib } => {
                match used_mib {
                    Some(mib) => write!(f, "the job used {mib} MiB of the agent's")?,
                    None => {
                        f.write_str("the kernel killed a process because the agent reached its")?
                    }
                }
                write!(
                    f,
                    " limit of {limit_mib} MiB, which all its jobs share; use less memory or a \
                     larger agent"
                )
            }
        }
    }
}

/// The unparsed contents of a step's command files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SideEffects {
    pub(crate) output: Vec<u8>,
    pub(crate) env: Vec<u8>,
    pub(crate) path: Vec<u8>,
    pub(crate) state: Vec<u8>,
    pub(crate) summary: Vec<u8>,
}

/// Standard output or standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stream {
    Out,
    Err,
}

/// Maximum number of consecutive reads from one stream before the supervisor handles other events.
pub(crate) const OUTPUT_READS_MAX: usize = 3;

/// Receives a process's output. The methods must return quickly, because they hold up the
/// supervisor.
pub trait OutputSink: Send {
    /// Receives the next bytes of one stream.
    fn write(&mut self, stream: Stream, bytes: &[u8]);

    /// Marks a point at which all earlier output of both streams has been delivered. The order
    /// between the two streams is unknown between such points.
    fn flush(&mut self) {}

    /// Called when an unterminated line has been pending long enough to be displayed.
    fn show_open_lines(&mut self) {}
}

/// Collects both streams into one buffer, in order of arrival.
impl OutputSink for Vec<u8> {
    fn write(&mut self, _: Stream, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Why a process could not be started, or its exit status could not be obtained.
#[derive(Debug, thiserror::Error)]
pub enum SupervisorError {
    #[error("cannot start the supervisor process `{program}`")]
    Start {
        program: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot start `{program}`: {reason}")]
    NotStarted { program: String, reason: String },
    #[error("lost the connection to the supervisor process")]
    Gone(#[source] io::Error),
    #[error("unexpected message from the supervisor process: {what}")]
    Protocol { what: String },
}

impl From<io::Error> for SupervisorError {
    fn from(error: io::Error) -> Self {
        Self::Gone(error)
    }
}
