//! Runs the processes of built-in deployment actions.
//!
//! Calls to registries and deployment platforms run as processes of the job, so they use the job's
//! user, network, logins and container. They are also frozen with the job when its lease is not
//! renewed.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::process::{Command, OutputSink, Stream, SupervisorError};
use crate::runner::outcome::{StepEnd, result_of_exit};
use crate::runner::output::StepOutput;
use crate::runner::step_context::{StepContext, environment};

/// Number of trailing bytes kept from each output stream of a process.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// A helper process to start.
pub(super) struct HelperProcess<'a> {
    pub(super) argv: Vec<String>,
    /// Variables that override the step's environment.
    pub(super) env: Vec<(String, String)>,
    pub(super) timeout: Duration,
    /// If true, the output is logged only if the process fails.
    pub(super) is_quiet: bool,
    pub(super) cancel: &'a CancellationToken,
}

struct OutputTail<'a> {
    shown: Option<&'a mut StepOutput>,
    captured: [Vec<u8>; 2],
}

impl OutputSink for OutputTail<'_> {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        self.shown.iter_mut().for_each(|it| it.write(stream, bytes));
        let captured = &mut self.captured[usize::from(stream != Stream::Out)];
        captured.extend_from_slice(bytes);
        if captured.len() > 2 * KEPT_BYTES_MAX {
            // Cut at a line boundary, because a partial secret would not be masked.
            let from = captured.len() - KEPT_BYTES_MAX;
            captured.drain(
                ..captured[from..]
                    .iter()
                    .position(|it| *it == b'\n')
                    .map_or(captured.len(), |at| from + at + 1),
            );
        }
    }

    fn flush(&mut self) {
        self.shown.iter_mut().for_each(|it| it.flush());
    }

    fn show_open_lines(&mut self) {
        self.shown.iter_mut().for_each(|it| it.show_open_lines());
    }
}

impl StepContext<'_, '_, '_> {
    /// Runs a helper process. On success, returns the tail of its stdout.
    pub(super) async fn run(
        &mut self,
        HelperProcess { argv, env: more, timeout, is_quiet, cancel }: HelperProcess<'_>,
    ) -> Result<String, StepEnd> {
        let mut env = environment(self);
        env.retain(|(name, _)| more.iter().all(|it| it.0 != *name));
        env.extend(more);
        let cwd = self.state.workspace.step_paths().workspace.clone();
        let command = Command { argv, env, cwd, timeout: Some(timeout), ..Command::default() };
        let mut tail = OutputTail {
            shown: (!is_quiet).then_some(&mut *self.output),
            captured: Default::default(),
        };
        let exit = self.host.executor_mut().run(command, &mut tail, cancel).await;
        let [out, stderr] = tail.captured;
        let end = match exit {
            Ok(exit) if exit.succeeded() => return Ok(String::from_utf8_lossy(&out).into_owned()),
            Ok(exit) if exit.timed_out => {
                StepEnd::failure(format!("timed out after {}s", timeout.as_secs()))
            }
            Ok(exit) => result_of_exit(exit, None),
            Err(error @ SupervisorError::NotStarted { .. }) => StepEnd::failure(error.to_string()),
            Err(error) => StepEnd::lost(error),
        };
        for (stream, captured) in [(Stream::Out, out), (Stream::Err, stderr)]
            .into_iter()
            .filter(|it| is_quiet && !it.1.is_empty())
        {
            self.output.write(stream, &[captured.trim_ascii_end(), b"\n"].concat());
        }
        Err(end)
    }

    /// Returns the command line that runs `script` in a shell.
    pub(super) fn shell(&self, script: &str) -> Vec<String> {
        let has_bash = self.host.executor().has_bash();
        let shell: &[&str] =
            if has_bash { &["bash", "-eo", "pipefail", "-c"] } else { &["sh", "-ec"] };
        shell.iter().chain([&script]).map(|it| (*it).to_owned()).collect()
    }
}

/// Returns the command line that runs a subcommand of the agent's own binary.
pub(super) fn self_command(words: &[&str]) -> Vec<String> {
    [crate::native_actions::SELF_EXE].iter().chain(words).map(|it| (*it).to_owned()).collect()
}
