//! Runs `git` for a checkout, retries failed network operations, and converts Git's exit status
//! into a step result.

use std::path::PathBuf;
use std::time::Duration;

use nix::unistd::User;
use steading_base::blocking;
use tokio_util::sync::CancellationToken;

use super::inputs::{Checkout, config_failure};
use crate::process::{Command, Exit, OutputSink, Stream, SupervisorError};
use crate::runner::Host;
use crate::runner::executor::Executor;
use crate::runner::outcome::{StepEnd, result_of_exit};
use crate::runner::output::StepOutput;

/// Number of attempts for a network operation. The delay between attempts is `LOCAL_RETRY_DELAY` in
/// a local run and `FARM_RETRY_DELAY` on a farm.
pub(super) const FETCH_TRIES: u32 = 3;
const LOCAL_RETRY_DELAY: Duration = Duration::from_secs(3);
const FARM_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Whether Git itself exited with an error, as opposed to being cancelled, timed out, killed or
/// lost.
pub(super) fn exited_with_error(end: &StepEnd) -> bool {
    end.exit.is_some_and(|exit| exit.code.is_some() && !exit.cancelled && !exit.timed_out)
}

/// Runs `git` in the checkout's directory, as a process of the job.
pub(super) struct Git<'g, 'h> {
    pub(super) host: &'g mut Host<'h>,
    pub(super) checkout: &'g Checkout,
    pub(super) output: &'g mut StepOutput,
    pub(super) env: Vec<(String, String)>,
    pub(super) directory: PathBuf,
    /// True to use the job container's Git instead of the host's.
    pub(super) in_container: bool,
    pub(super) timeout: Option<Duration>,
    pub(super) cancel: &'g CancellationToken,
    /// Stderr of the most recent failed `capture` call.
    pub(super) last_stderr: String,
}

impl Git<'_, '_> {
    pub(super) async fn run_with_retries(&mut self, arguments: &[&str]) -> Result<(), StepEnd> {
        for _ in 1..FETCH_TRIES {
            match self.run(arguments).await {
                Err(end) if exited_with_error(&end) => self.pause().await,
                ended => return ended,
            }
        }
        self.run(arguments).await.map_err(|end| self.add_credentials_hint(end))
    }

    pub(super) async fn capture_with_retries(
        &mut self,
        arguments: &[&str],
    ) -> Result<String, StepEnd> {
        for _ in 1..FETCH_TRIES {
            match self.capture(arguments).await {
                Err(end) if exited_with_error(&end) => self.pause().await,
                ended => return ended,
            }
        }
        self.capture(arguments).await.map_err(|end| self.add_credentials_hint(end))
    }

    /// Adds a hint about credentials to the final error. For a private repository, Git reports only
    /// "not found" or a failure to prompt for a user name.
    fn add_credentials_hint(&self, mut end: StepEnd) -> StepEnd {
        let has_token = self.env.iter().any(|(_, it)| it.ends_with(".extraheader"));
        if !exited_with_error(&end) {
            return end;
        }
        if self.checkout.ssh.is_some() {
            end.message += " (see the log; `ssh-key` requires the `ssh` binary, and \
                `ssh-known-hosts` for servers other than github.com)";
        } else if self.checkout.origin.is_some() && !has_token {
            end.message += " (see the log; a private repository requires the `token` input or \
                the GITHUB_TOKEN secret)";
        }
        end
    }

    pub(super) async fn pause(&mut self) {
        let pause =
            if self.host.library.is_patient() { FARM_RETRY_DELAY } else { LOCAL_RETRY_DELAY };
        self.output.line(&format!("Waiting {} seconds before trying again", pause.as_secs()));
        let _ = self.cancel.run_until_cancelled(tokio::time::sleep(pause)).await;
    }

    pub(super) async fn run(&mut self, arguments: &[&str]) -> Result<(), StepEnd> {
        self.output.line(&format!("[command]git {}", arguments.join(" ")));
        let command = self.command(arguments);
        let exit =
            executor(self.host, self.in_container).run(command, self.output, self.cancel).await;
        self.check_exit(arguments, exit)
    }

    /// Runs Git and returns its stdout without logging it. Stderr is logged only on failure.
    pub(super) async fn capture(&mut self, arguments: &[&str]) -> Result<String, StepEnd> {
        let (command, mut answer) = (self.command(arguments), CapturedOutput::default());
        let exit =
            executor(self.host, self.in_container).run(command, &mut answer, self.cancel).await;
        let judged = self.check_exit(arguments, exit);
        if judged.is_err() {
            self.output.write(Stream::Err, &answer.stderr);
            self.last_stderr = String::from_utf8_lossy(&answer.stderr).into_owned();
        }
        judged.map(|()| String::from_utf8_lossy(&answer.stdout).into_owned())
    }

    /// Whether the host's Git can run as the container's user. That user may be unable to access
    /// the directory on the host, and ssh rejects a user ID that has no name.
    pub(super) async fn works_on_host(&mut self) -> bool {
        let user = self.host.machine.user.filter(|_| self.checkout.ssh.is_some());
        if let Some((id, _)) = user
            && matches!(blocking(move || User::from_uid(id.into())).await, Ok(Ok(None)))
        {
            return false;
        }
        let (command, mut answer) = (self.command(&["--version"]), CapturedOutput::default());
        let exit = self.host.machine.run(command, &mut answer, self.cancel).await;
        !matches!(exit, Err(SupervisorError::NotStarted { .. }))
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let argv = std::iter::once("git").chain(arguments.iter().copied()).map(str::to_owned);
        Command {
            argv: argv.collect(),
            env: self.env.clone(),
            cwd: self.directory.clone(),
            timeout: self.timeout,
            ..Command::default()
        }
    }

    fn check_exit(
        &self,
        arguments: &[&str],
        exit: Result<Exit, SupervisorError>,
    ) -> Result<(), StepEnd> {
        match exit {
            Ok(exit) if exit.succeeded() => Ok(()),
            Ok(exit) => {
                let end = result_of_exit(exit, self.timeout);
                let what = arguments.iter().find(|word| {
                    !word.starts_with('-')
                        && word.bytes().all(|b| b.is_ascii_lowercase() || b == b'-')
                });
                Err(end.context(&format!("git {}", what.unwrap_or(&""))))
            }
            Err(SupervisorError::NotStarted { reason, .. }) => Err(config_failure(&format!(
                "actions/checkout: cannot run git ({reason}), which is needed for content that \
                 is not in the run's source; install git {}",
                if self.in_container { "in the job's image" } else { "on this agent" }
            ))),
            Err(error) => Err(StepEnd::lost(error)),
        }
    }
}

/// Returns the executor that runs Git: the job container's if `in_container` is set.
fn executor<'h>(host: &'h mut Host<'_>, in_container: bool) -> &'h mut dyn Executor {
    if in_container { host.executor_mut() } else { &mut host.machine }
}

/// Maximum number of bytes captured from each of Git's output streams.
const CAPTURE_BYTES_MAX: usize = 64 << 20;

/// The captured stdout and stderr of a Git command.
#[derive(Default)]
struct CapturedOutput {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl OutputSink for CapturedOutput {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let buffer = if stream == Stream::Out { &mut self.stdout } else { &mut self.stderr };
        let remaining = CAPTURE_BYTES_MAX.saturating_sub(buffer.len());
        buffer.extend_from_slice(&bytes[..bytes.len().min(remaining)]);
    }
}
