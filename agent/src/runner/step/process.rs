//! Runs a step's process, and collects its command files afterwards.

use steading_model::FailureClass;
use tokio_util::sync::CancellationToken;

use crate::process::{Command, SupervisorError};
use crate::runner::command_files::{collect_files, prepare_files};
use crate::runner::executor::Executor;
use crate::runner::outcome::{Executed, StepEnd, result_of_exit};
use crate::runner::output::StepOutput;
use crate::runner::state::JobState;
use crate::runner::step_context::StepContext;

pub(crate) async fn run_process(
    StepContext { state, host, resolved, output, cancel }: StepContext<'_, '_, '_>,
    (argv, env, working_directory): (Vec<String>, Vec<(String, String)>, &str),
) -> Executed {
    let cwd = state.workspace.step_paths().workspace.join(working_directory);
    let command = Command { argv, env, cwd, timeout: resolved.timeout, ..Command::default() };
    let done = run_with_command_files(state, host.executor_mut(), command, output, cancel).await;
    // The step may have installed software, so the fingerprint of the machine's tools, which step
    // cache keys include, must be checked again.
    host.cache.platform.distrust();
    done
}

/// Creates the command files, runs `command`, and reads the files back.
pub(crate) async fn run_with_command_files(
    state: &JobState<'_>,
    executor: &mut dyn Executor,
    command: Command,
    output: &mut StepOutput,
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
