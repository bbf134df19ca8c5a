//! What it takes to run one process under a supervisor, and how it ended.

use std::io::{self, PipeReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One process to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The program, looked up in PATH of `env` where it has no `/`, and its arguments.
    pub argv: Vec<String>,
    /// The whole environment, unless it inherits.
    pub env: Vec<(String, String)>,
    pub cwd: PathBuf,
    /// User and group to run as; the supervisor's own where none.
    pub user: Option<(u32, u32)>,
    /// Other groups of that user.
    #[serde(default)]
    pub groups: Vec<u32>,
    /// Then it is stopped as by a cancel. Time in which the tree is frozen does not count.
    pub timeout: Option<Duration>,
    /// This very program, whatever `argv` calls it, started where the machine is seen as it is
    /// and not as the job sees it: it makes its own sandbox.
    #[serde(default)]
    pub outside: bool,
    /// It has what its supervisor has in its environment, but for what `env` says.
    #[serde(default)]
    pub inherits: bool,
    /// Its input is `/dev/null`, as that of a container is, and not [`no_input`].
    #[serde(default)]
    pub reads_null: bool,
}

/// `MAX_ARG_STRLEN` of execve(2) with pages of 4 KiB, bytes: of `NAME=VALUE` and a NUL.
const VARIABLE_BYTES_MAX: usize = 128 << 10;

impl Command {
    /// For people. Linux speaks of arguments where a variable is too long.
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

/// What a step reads: an empty pipe, as under GitHub's runner. Programs tell that from `/dev/null`: `rg` then searches
/// the pipe, and not the folder.
pub(crate) fn no_input() -> io::Result<PipeReader> {
    Ok(io::pipe()?.0)
}

/// Where programs are looked for when PATH is unset, as execvp does.
pub(crate) const PATH_WHEN_UNSET: &str = "/bin:/usr/bin";

/// Where a program is that is in no folder of PATH. GitHub's runner finds the shell also for a step that has lost its PATH, as by
/// `PATH: $PATH:/more`.
pub(crate) fn beyond_path(program: &str) -> Option<PathBuf> {
    let folders = PATH_WHEN_UNSET.split(':').filter(|_| ["bash", "sh"].contains(&program));
    folders.map(|folder| Path::new(folder).join(program)).find(|file| file.is_file())
}

/// What a script's file is called. `extension`: with its dot, if it has one.
pub(crate) fn script_name(extension: &str) -> String {
    // Python looks for modules beside its script first: by this name none can be imported.
    format!("{}{extension}", if extension == ".py" { "step-script" } else { "script" })
}

/// A script as its file holds it. GitHub's runner leaves SIGPIPE ignored in what it starts, so that
/// `nm FILE | grep -q NAME` succeeds there with `pipefail`. The standard library puts the signal's default action back in
/// every child, so a shell is told itself: within a line, for the numbers of lines to stay.
pub(crate) fn script_file(shell: &[String], script: &str) -> String {
    with_traps(shell, script, &format!("trap '' PIPE; {ENDS_AT_INT}"))
}

/// Without this trap, a shell continues after a command that caught SIGINT. For example, turbo
/// 2.11.19 exits with 0 when it is interrupted.
pub(crate) const ENDS_AT_INT: &str = "trap 'exit 130' INT; ";

/// The script with these before its first line, if it is one of `bash` or `sh`.
pub(crate) fn with_traps(shell: &[String], script: &str, traps: &str) -> String {
    let [before @ .., file] = shell else { return script.to_owned() };
    // After `-c`, or another file, it may be for any program.
    let is_option = |pair: &[String]| match pair[1].strip_prefix(['-', '+']) {
        Some(letters) => letters.starts_with('-') || !letters.contains('c'),
        None => pair[0].ends_with(['o', 'O']),
    };
    let program = before.first().and_then(|program| program.rsplit('/').next());
    let reads_it =
        matches!(program, Some("bash" | "sh")) && file == "{0}" && before.windows(2).all(is_option);
    // The file may still be executed by itself.
    let first = if script.starts_with("#!") { script.split_inclusive('\n').next() } else { None };
    let (first, rest) = script.split_at(first.map_or(0, str::len));
    format!("{first}{}{rest}", if reads_it && !rest.is_empty() { traps } else { "" })
}

/// What a job left running. Processes are `pid (NUMBER) (NAME)`, as GitHub's runner tells them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftovers {
    /// So many were killed.
    pub killed: u32,
    /// The first of them.
    pub named: Vec<String>,
    /// They go on: the supervisor may not kill them, or they hang in the kernel.
    pub stay: Vec<String>,
    /// The supervisor has another priority, other limits or processors than it began with, and would pass them on.
    pub changed: bool,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// Its timeout was over before it ended.
    pub timed_out: bool,
    /// It was told to stop before it ended.
    pub cancelled: bool,
    /// The lease was over for so long that the whole tree was killed.
    pub fenced: bool,
    /// The kernel killed processes meanwhile for want of memory, of which there may be so
    /// much, MiB; 0: as much as there is.
    #[serde(default)]
    pub out_of_memory_mib: Option<u64>,
    /// A process could not be started, because there were as many as there may be.
    pub out_of_processes: Option<u64>,
}

impl Exit {
    /// Exit code 0, by its own will.
    pub fn succeeded(&self) -> bool {
        self.code == Some(0) && !self.timed_out && !self.cancelled && !self.fenced
    }
}

/// Which of its two streams a process wrote to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stream {
    Out,
    Err,
}

/// How often a stream is read before the supervisor turns to something else, at most.
pub(crate) const OUTPUT_READS_MAX: usize = 3;

/// Takes a process's output. None of the calls may block for long: the supervisor waits.
pub trait OutputSink: Send {
    /// Takes the next bytes of one stream.
    fn write(&mut self, stream: Stream, bytes: &[u8]);

    /// All that was written by one moment has come. What one stream said of it may have been
    /// written before or after what the other one said.
    fn flush(&mut self) {}

    /// A line that is still open has waited for its end for long enough to be shown.
    fn show_open_lines(&mut self) {}
}

/// Both streams in one, as the bytes come.
impl OutputSink for Vec<u8> {
    fn write(&mut self, _: Stream, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Why a process could not be run, or its end not be told.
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
