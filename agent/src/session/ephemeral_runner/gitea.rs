//! Runs the unmodified runner of Gitea or Forgejo on this machine, for one job.
//!
//! The agent only ever stops the runner with SIGKILL, and then reports the outcome to the forge
//! under the runner's name. After SIGTERM, Gitea's runner (commit 34bfa1915022, with Gitea 1.25.5)
//! reports the interrupted job as a success.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde_json::json;
use steading_base::now_ms;
use steading_model::{Conclusion, Forge};
use steading_proto::forge::runner_v1::{LogRow, Runner, TaskState};
use steading_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    RunnerAttempt, RunnerEnvironment, RunnerOutput, cancelled, not_prepared, request_failed,
    wait_for_value,
};
use crate::runner::JobEnd;
use crate::session::offered_job::Job;

/// The file name under which `stead bridge runner` stores the runner's binary.
const PROGRAM: &str = "runner";

/// Interval for checking whether the forge has cancelled the job. Gitea 1.25.5 deletes an ephemeral
/// runner on cancellation instead of notifying it.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Timeout for reporting a killed runner to the forge.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(
    hired: RunnerAttempt<'_>,
    (job, forge): (&Job, Forge),
    place: RunnerEnvironment<'_>,
    registration: v1::Registration,
) -> JobEnd {
    let v1::Registration { id, uuid, token, .. } = registration;
    let runner = Runner { server: hired.spec.server.clone(), id, uuid, token };
    let command = match arguments(forge, &place, &runner, &hired.spec.label) {
        Ok(argv) => place.command(argv, []),
        Err(error) => return not_prepared(&error),
    };
    let task = watch::Sender::new(None);
    let mut said = RunnerOutput::new(hired.logs, &runner.token, |line: &str| {
        if let Some(number) = task_of(line).filter(|_| task.borrow().is_none()) {
            task.send_replace(Some(number));
        }
    });
    let follow = async {
        let task = wait_for_value(&task).await;
        if let Err(status) = hired.begin(v1::BeginJobRequest::default()).await {
            return request_failed("permission to start the job", &status);
        }
        while !runner
            .update_log((task, 0), &[], false)
            .await
            .is_err_and(|error| error.is_runner_deleted())
        {
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }
        // If the runner finished the job itself, this delay gives it time to exit.
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        cancelled(format!("{forge} ended the job"))
    };
    let (lease, never) = (place.supervisor.lease(), CancellationToken::new());
    let (exit, why) = {
        let mut running = std::pin::pin!(place.supervisor.run(command, &mut said, &never));
        let why = tokio::select! {
            exit = &mut running => Err(exit),
            () = hired.wait_for_cancel() => Ok(hired.stopped()),
            end = follow => Ok(end),
            end = hired.enforce_timeouts(job, || task.borrow().is_some()) => Ok(end),
        };
        match why {
            Err(exit) => (exit, None),
            Ok(end) => {
                // Ignore errors: `running` reports a lost supervisor.
                let _ = lease.fence().await;
                (running.await, Some(end))
            }
        }
    };
    let task = *task.borrow();
    let end = why.unwrap_or_else(|| hired.outcome(exit, task.is_some(), &said.last));
    if let Some(task) = task.filter(|_| end.conclusion != Conclusion::Success) {
        let why =
            if hired.held.is_leaving() { "the machine is shutting down" } else { &end.message };
        let told = async {
            let (index, time) = (runner.update_log((task, 0), &[], false).await?, Some(now_ms()));
            let row = LogRow { time, content: format!("Steading stopped the runner: {why}") };
            runner.update_log((task, index), &[row], true).await?;
            let state = TaskState {
                id: task,
                result: Some(Conclusion::Failure),
                stopped_at: time,
                steps: vec![],
            };
            runner.update_task(&state, &BTreeMap::new()).await
        };
        // If this fails, the forge times the job out after about 15 minutes.
        let _ = tokio::time::timeout(REPORT_TIMEOUT, told).await;
    }
    end
}

/// Writes the runner's configuration files, and returns its command line.
fn arguments(
    forge: Forge,
    place: &RunnerEnvironment<'_>,
    runner: &Runner,
    label: &str,
) -> io::Result<Vec<String>> {
    let put = |name: &str, text: String| {
        let path = place.workspace.put_shared(name, text.as_bytes(), true)?;
        io::Result::Ok(path.to_string_lossy().into_owned())
    };
    let (root, label) = (place.root(), format!("{label}:host"));
    // JSON is valid YAML. The runner's cache server is disabled, because its contents would be
    // deleted with the job.
    let mut config =
        json!({"cache": {"enabled": false}, "host": {"workdir_parent": root.join("work")}});
    let program = root.join(PROGRAM).to_string_lossy().into_owned();
    let Runner { server, id, uuid, token } = runner;
    if forge == Forge::Forgejo {
        let (config, token) =
            (put("runner.yml", config.to_string())?, put("token", token.clone())?);
        let words = [
            "-c", &config, "one-job", "--wait", "--url", server, "--uuid", uuid, "--label", &label,
        ];
        let token = ["--token-url".to_owned(), format!("file://{token}")];
        return Ok([program].into_iter().chain(words.map(str::to_owned)).chain(token).collect());
    }
    let me = json!({"id": id, "uuid": uuid, "token": token, "address": server, "labels": [label], "ephemeral": true});
    // The runner creates a lock file next to this file, so the directory must be writable by the
    // runner.
    let file = place.workspace.dir().join(".runner");
    std::fs::write(&file, me.to_string())?;
    if let Some((user, group)) = place.workspace.user() {
        std::os::unix::fs::lchown(&file, Some(user), Some(group))?;
    }
    config["runner"] = json!({"file": root.join(".runner")});
    Ok(vec![program, "daemon".to_owned(), "-c".to_owned(), put("runner.yml", config.to_string())?])
}

/// Extracts the task ID from the line `task 6 repo is …`, which both runners log when they accept a
/// task.
fn task_of(line: &str) -> Option<i64> {
    line.split_once("task ")?.1.split_once(" repo is ")?.0.parse().ok()
}
