//! Reports a job's progress to Gitea or Forgejo (the forge) when the agent runs the forge's job
//! itself, without the forge's runner.
//!
//! Logs and step states are sent while the job runs. The result goes to the forge before it goes to
//! the coordinator.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use steading_base::now_ms;
use steading_model::{Conclusion, FailureClass};
use steading_proto::forge::ForgeError;
use steading_proto::forge::runner_v1::{LogRow, Runner, TaskState};
use steading_proto::v1;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::log_rows::LogRows;
use super::{OUTAGE_TIMEOUT, RunnerAttempt, cancelled, request_failed};
use crate::actions::runtime_api::FORGE_TOKEN;
use crate::runner::JobEnd;
use crate::session::offered_job::Job;

/// Interval between progress reports. The responses also reveal when the forge has cancelled the
/// job.
const PERIOD: Duration = Duration::from_secs(1);

/// How long to retry sending a result to an unreachable forge. After this time, the forge has
/// abandoned the job. `SHUTDOWN_TIMEOUT` applies instead during a shutdown.
const RESULT_RETRY_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const GONE: &str = "the forge ended the job";

/// Reports one attempt to the forge.
pub(in crate::session) struct TaskReporter<'a> {
    hired: RunnerAttempt<'a>,
    runner: Runner,
    task: i64,
    rows: LogRows,
    /// All outputs that the job declares, with empty values. They are always reported, because for
    /// a matrix Gitea keeps only the output names that the last job reports.
    outputs: BTreeMap<String, String>,
}

/// Registers with the forge's task, and continues its log after the rows of earlier attempts.
async fn resume_task<'a>(
    hired: RunnerAttempt<'a>,
    job: &mut Job,
) -> Result<TaskReporter<'a>, Box<JobEnd>> {
    let v1::Registration { id, uuid, token, task_id: task, runtime_token, earlier, .. } =
        hired.register_runner().await?;
    let (runner, until) = (
        Runner { server: hired.spec.server.clone(), id, uuid, token },
        Instant::now() + OUTAGE_TIMEOUT,
    );
    let index = loop {
        match runner.update_log((task, 0), &[], false).await {
            Ok(index) => break index,
            // An earlier attempt may have finished the task without reporting to the coordinator.
            Err(error) if error.is_runner_deleted() => {
                return Err(Box::new(cancelled(GONE.to_owned())));
            }
            Err(error) if Instant::now() >= until || !error.is_transient() => {
                return Err(Box::new(JobEnd::failed(FailureClass::Cache, error.to_string())));
            }
            Err(_) => tokio::time::sleep(PERIOD).await,
        }
    };
    let notice = hired.begin(v1::BeginJobRequest::default()).await;
    let notice = notice
        .map_err(|status| Box::new(request_failed("permission to start the job", &status)))?;
    job.secrets.insert(FORGE_TOKEN.to_owned(), runtime_token);
    let mut rows = LogRows::new(hired.logs.clone(), index, job.spec.steps.len());
    if !earlier.is_empty() {
        rows.push_message(&format!("Restarting the job from its first step: {earlier}"));
    }
    rows.push_message(&notice);
    let outputs = job.spec.outputs.iter().map(|(name, _)| (name.clone(), String::new())).collect();
    Ok(TaskReporter { hired, runner, task, rows, outputs })
}

impl<'a> TaskReporter<'a> {
    /// Creates the reporter. Call this before the job does any work.
    pub(in crate::session) async fn begin(
        hired: RunnerAttempt<'a>,
        job: &mut Job,
    ) -> Result<Self, Box<JobEnd>> {
        hired.unless_cancelled(resume_task(hired, job)).await
    }

    /// Runs `job` while reporting its progress, and then reports its result.
    pub(in crate::session) async fn follow(mut self, job: impl Future<Output = JobEnd>) -> JobEnd {
        let (hired, held, over) = (self.hired, self.hired.held, CancellationToken::new());
        held.start_recording_steps();
        let report = async {
            while !over.is_cancelled() {
                let began = Instant::now();
                match self.send_progress(false).await {
                    Ok(false) => continue,
                    Err(error) if error.is_runner_deleted() => {
                        held.signals.cancel.cancel();
                        return true;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot report job progress to the forge")
                    }
                    Ok(true) => (),
                }
                over.run_until_cancelled(tokio::time::sleep_until(began + PERIOD)).await;
            }
            false
        };
        // Give a call in flight a few seconds to finish. Gitea permanently corrupts a log if it
        // receives the same rows in two concurrent calls.
        let late = async {
            over.cancelled().await;
            let is_pressed = held.is_leaving() || held.revoked.is_cancelled();
            tokio::time::sleep(if is_pressed { SHUTDOWN_TIMEOUT / 4 } else { 5 * PERIOD }).await;
        };
        let reported = async {
            tokio::select! {
                is_gone = report => is_gone,
                () = late => false,
            }
        };
        let (mut end, is_gone) = tokio::join!(job.inspect(|_| over.cancel()), reported);
        if is_gone && end.conclusion == Conclusion::Cancelled {
            GONE.clone_into(&mut end.message);
        }
        if is_gone || held.revoked.is_cancelled() {
            return end;
        }
        let patience = async {
            let _ = tokio::time::timeout(RESULT_RETRY_TIMEOUT, hired.wait_for_cancel()).await;
            tokio::time::sleep(if held.is_leaving() { SHUTDOWN_TIMEOUT } else { 5 * PERIOD }).await;
        };
        tokio::select! {
            () = self.finish(&end) => (),
            () = patience => {
                tracing::warn!("timed out reporting the job's result to the forge");
                end.is_settled = false;
            }
        }
        end
    }

    /// Sends log rows and step states. Returns false if more rows remain.
    async fn send_progress(&mut self, is_over: bool) -> Result<bool, ForgeError> {
        // Wait until the lease is valid. Without a valid lease, another attempt may be writing the
        // same log.
        self.hired.held.wait_until_valid().await;
        let is_all = self.rows.gather(self.hired.held.take_steps(), is_over);
        // Send the state even if sending the rows failed, because it serves as the job's heartbeat.
        let sent = self.send_rows(false).await;
        self.send_state(None, &BTreeMap::new()).await?;
        sent?;
        Ok(is_all && self.rows.waiting.is_empty())
    }

    /// Sends the remaining rows and the result, retrying until the forge accepts them.
    async fn finish(&mut self, end: &JobEnd) {
        let RunnerAttempt { held, spec, .. } = self.hired;
        let is_done = end.conclusion == Conclusion::Success && !end.lost;
        let is_lost = held.was_interrupted(end)
            || end.lost
            || end.class.is_some_and(FailureClass::is_infrastructure);
        let is_cancelled =
            end.class == Some(FailureClass::Cancelled) && held.signals.cancel.is_cancelled();
        let why = if held.was_interrupted(end) {
            "the machine is shutting down"
        } else {
            held.stop_reason().unwrap_or(&end.message)
        };
        let (result, last) = match () {
            () if is_done => (Some(Conclusion::Success), "Job succeeded".to_owned()),
            () if is_cancelled => {
                (Some(Conclusion::Cancelled), "Job cancelled in Steading".to_owned())
            }
            // Leave the forge's task open. The next attempt continues it, or the leading
            // coordinator ends it.
            () if is_lost && spec.spot => (None, format!("Job interrupted: {why}")),
            () => (Some(Conclusion::Failure), format!("Job failed: {why}")),
        };
        let (mut last, mut is_closed) = (Some(last), false);
        loop {
            let told = async {
                while last.is_some() && !self.send_progress(true).await? {}
                // Add a final row, because the forge closes a log only in a call that contains a
                // new row.
                last.take().iter().for_each(|last| self.rows.push_message(last));
                held.wait_until_valid().await;
                if !is_closed {
                    self.send_rows(result.is_some()).await?;
                    is_closed = true;
                }
                let mut outputs = BTreeMap::new();
                if result.is_some() {
                    outputs
                        .extend(self.outputs.clone().into_iter().chain(end.result.outputs.clone()));
                    for step in &mut self.rows.steps {
                        step.result.get_or_insert(Conclusion::Skipped);
                    }
                }
                self.send_state(result, &outputs).await
            };
            match told.await {
                Err(error) if error.is_transient() && !error.is_runner_deleted() => {
                    tokio::time::sleep(PERIOD).await
                }
                Err(error) if !error.is_runner_deleted() => {
                    return tracing::warn!(%error, "the forge rejected the job's result");
                }
                Ok(()) | Err(_) => return,
            }
        }
    }

    async fn send_rows(&mut self, no_more: bool) -> Result<(), ForgeError> {
        let LogRows { index, waiting, .. } = &self.rows;
        if !waiting.is_empty() {
            let all = index + waiting.len() as u64;
            let count = match self.runner.update_log((self.task, *index), waiting, no_more).await {
                // An earlier attempt closed the log but did not send its result. Drop the rows, and
                // still send this attempt's result.
                Err(error) if error.is_log_closed() => all,
                // The forge would reject the same rows again, so replace them with a note.
                Err(error) if matches!(error.status(), Some(400 | 403 | 413)) => {
                    let note =
                        format!("[steading] {} log lines were dropped: {error}", waiting.len());
                    let row = LogRow { time: Some(now_ms()), content: note };
                    let noted = self.runner.update_log((self.task, *index), &[row], no_more).await;
                    if noted.as_ref().is_err_and(|it| it.is_transient() || it.status() == Some(403))
                    {
                        // The note failed too, so the rows' content was not the cause. Retry later.
                        return Err(ForgeError::Unreachable(error.to_string()));
                    }
                    self.rows.discard_waiting(noted.unwrap_or(*index));
                    return Ok(());
                }
                count => count?,
            };
            self.rows.acknowledged(count);
        }
        Ok(())
    }

    async fn send_state(
        &self,
        result: Option<Conclusion>,
        outputs: &BTreeMap<String, String>,
    ) -> Result<(), ForgeError> {
        let steps = self.rows.steps.clone();
        let state =
            TaskState { id: self.task, result, stopped_at: result.map(|_| now_ms()), steps };
        if self.runner.update_task(&state, outputs).await?.is_some() && result.is_none() {
            // Some forges keep the runner after its task ends, and return a final result instead.
            // Treat that like a deleted runner.
            let said = "the task has ended".to_owned();
            return Err(ForgeError::Refused {
                call: "UpdateTask".to_owned(),
                status: 401,
                said,
                retry_after: None,
            });
        }
        Ok(())
    }
}
