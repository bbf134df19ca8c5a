//! Runs a step's process, and collects its command files afterwards.

use steading_model::FailureClass;
use tokio_util::sync::CancellationToken;

use crate::process::{Command, OutputSink, SupervisorError};
use crate::runner::command_files::{collect_files, prepare_files};
use crate::runner::executor::Executor;
use crate::runner::outcome::{Executed, StepEnd, result_of_exit};
use crate::runner::state::JobState;
use crate::runner::step_context::StepContext;

/// The arguments, the variables and the working directory of a step's process.
type Process<'a> = (Vec<String>, Vec<(String, String)>, &'a str);

pub(crate) async fn run_process(work: StepContext<'_, '_, '_>, process: Process<'_>) -> Executed {
    let command = step_command(&work, process);
    let StepContext { state, host, output, cancel, .. } = work;
    run_with_command_files(state, host.executor_mut(), command, output, cancel).await
}

pub(super) fn step_command(
    work: &StepContext<'_, '_, '_>,
    (argv, env, working_directory): Process<'_>,
) -> Command {
    let cwd = work.state.workspace.step_paths().workspace.join(working_directory);
    Command { argv, env, cwd, timeout: work.resolved.timeout, ..Command::default() }
}

/// Creates the command files, runs `command`, and reads the files back.
pub(crate) async fn run_with_command_files(
    state: &JobState<'_>,
    executor: &mut dyn Executor,
    command: Command,
    output: &mut dyn OutputSink,
    cancel: &CancellationToken,
) -> Executed {
    prepare_files(state.workspace)
        .map_err(|error| io_failure("cannot create the step's environment files", error))?;
    let timeout = command.timeout;
    let end = match executor.run(command, output, cancel).await {
        Ok(exit) => result_of_exit(exit, timeout),
        Err(error @ SupervisorError::NotStarted { .. }) => StepEnd::failure(error.to_string()),
        Err(error) => return Err(StepEnd::lost(error)),
    };
    let is_last = executor.is_idle();
    if !is_last {
        state.workspace.keep_script();
    }
    let written = collect_files(state.workspace, is_last, |text| state.secrets.mask(text))
        .map_err(|error| io_failure("cannot read the step's environment files", error))?;
    Ok((end, written))
}

pub(crate) fn io_failure(what: &str, error: std::io::Error) -> StepEnd {
    StepEnd::failed(FailureClass::Config, format!("{what}: {error}"))
}
