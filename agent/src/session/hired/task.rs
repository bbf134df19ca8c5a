//! A job of Forgejo or Gitea whose steps the agent runs itself: the forge hears of them as they go, and of their end
//! before the farm does.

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

use super::super::job::Job;
use super::rows::Rows;
use super::{AWAY_MAX, Hired, cancelled, not_had};
use crate::results::FORGE_TOKEN;
use crate::runner::JobEnd;

/// How often the forge hears of the job, which is also how it learns of a cancel.
const PERIOD: Duration = Duration::from_secs(1);

/// How long a result is kept for a forge that is away: by then it has given the job up. And how long where the
/// machine is about to go.
const KEPT_MAX: Duration = Duration::from_secs(3 * 3_600);
const LEAVING_MAX: Duration = Duration::from_secs(1);

const GONE: &str = "the forge ended the job";

/// Tells a forge of one attempt.
pub(in crate::session) struct Reporter<'a> {
    hired: Hired<'a>,
    runner: Runner,
    task: i64,
    rows: Rows,
    /// All that the job declares, empty: of the legs of a matrix Gitea keeps the names that the last one has.
    outputs: BTreeMap<String, String>,
}

/// Takes up the task where the attempt before left it.
async fn take_up<'a>(hired: Hired<'a>, job: &mut Job) -> Result<Reporter<'a>, Box<JobEnd>> {
    let v1::Registration { id, uuid, token, task_id: task, runtime_token, earlier, .. } =
        hired.enlist().await?;
    let (runner, until) =
        (Runner { server: hired.spec.server.clone(), id, uuid, token }, Instant::now() + AWAY_MAX);
    let index = loop {
        match runner.update_log((task, 0), &[], false).await {
            Ok(index) => break index,
            // Also by an attempt that ended before it could tell the farm.
            Err(error) if error.is_gone() => {
                return Err(Box::new(cancelled(GONE.to_owned())));
            }
            Err(error) if Instant::now() >= until || !error.is_passing() => {
                return Err(Box::new(JobEnd::failed(FailureClass::Cache, error.to_string())));
            }
            Err(_) => tokio::time::sleep(PERIOD).await,
        }
    };
    let notice = hired.begin(v1::BeginJobRequest::default()).await;
    let notice =
        notice.map_err(|status| Box::new(not_had("permission to start the job", &status)))?;
    job.secrets.insert(FORGE_TOKEN.to_owned(), runtime_token);
    let mut rows = Rows::new(hired.logs.clone(), index, job.spec.steps.len());
    if !earlier.is_empty() {
        rows.say(&format!("Restarting the job from its first step: {earlier}"));
    }
    rows.say(&notice);
    let outputs = job.spec.outputs.iter().map(|(name, _)| (name.clone(), String::new())).collect();
    Ok(Reporter { hired, runner, task, rows, outputs })
}

impl<'a> Reporter<'a> {
    /// Before the job does anything.
    pub(in crate::session) async fn begin(
        hired: Hired<'a>,
        job: &mut Job,
    ) -> Result<Self, Box<JobEnd>> {
        hired.unless_unwanted(take_up(hired, job)).await
    }

    /// Reports beside the job, and then its end.
    pub(in crate::session) async fn follow(mut self, job: impl Future<Output = JobEnd>) -> JobEnd {
        let (hired, held, over) = (self.hired, self.hired.held, CancellationToken::new());
        held.note_steps();
        let report = async {
            while !over.is_cancelled() {
                let began = Instant::now();
                match self.tell(false).await {
                    Ok(false) => continue,
                    Err(error) if error.is_gone() => {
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
        // A call that is under way is heard out, for some seconds: Gitea breaks a log for good that gets the same rows twice at once.
        let late = async {
            over.cancelled().await;
            let is_pressed = held.is_leaving() || held.refused.is_cancelled();
            tokio::time::sleep(if is_pressed { LEAVING_MAX / 4 } else { 5 * PERIOD }).await;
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
        if is_gone || held.refused.is_cancelled() {
            return end;
        }
        let patience = async {
            let _ = tokio::time::timeout(KEPT_MAX, hired.unwanted()).await;
            tokio::time::sleep(if held.is_leaving() { LEAVING_MAX } else { 5 * PERIOD }).await;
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

    /// Sends rows and the state of the steps. False: there are more rows.
    async fn tell(&mut self, is_over: bool) -> Result<bool, ForgeError> {
        // Without its lease another attempt may write the same log.
        self.hired.held.is_good().await;
        let is_all = self.rows.gather(self.hired.held.take_steps(), is_over);
        // Whatever becomes of the rows, the forge hears that the job lives.
        let sent = self.send_rows(false).await;
        self.send_state(None, &BTreeMap::new()).await?;
        sent?;
        Ok(is_all && self.rows.waiting.is_empty())
    }

    /// Tells all that is left, over and over until the forge has it.
    async fn finish(&mut self, end: &JobEnd) {
        let Hired { held, spec, .. } = self.hired;
        let is_done = end.conclusion == Conclusion::Success && !end.lost;
        let is_lost = held.has_cut_off(end)
            || end.lost
            || end.class.is_some_and(FailureClass::is_infrastructure);
        let is_cancelled =
            end.class == Some(FailureClass::Cancelled) && held.signals.cancel.is_cancelled();
        let why = if held.has_cut_off(end) {
            "the machine is shutting down"
        } else {
            held.ended_for().unwrap_or(&end.message)
        };
        let (result, last) = match () {
            () if is_done => (Some(Conclusion::Success), "Job succeeded".to_owned()),
            () if is_cancelled => {
                (Some(Conclusion::Cancelled), "Job cancelled in Steading".to_owned())
            }
            // The next attempt goes on, or the leader ends it.
            () if is_lost && spec.spot => (None, format!("Job interrupted: {why}")),
            () => (Some(Conclusion::Failure), format!("Job failed: {why}")),
        };
        let (mut last, mut is_closed) = (Some(last), false);
        loop {
            let told = async {
                while last.is_some() && !self.tell(true).await? {}
                // A log is closed only by a call that has a new row.
                last.take().iter().for_each(|last| self.rows.say(last));
                held.is_good().await;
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
                Err(error) if error.is_passing() && !error.is_gone() => {
                    tokio::time::sleep(PERIOD).await
                }
                Err(error) if !error.is_gone() => {
                    return tracing::warn!(%error, "the forge rejected the job's result");
                }
                Ok(()) | Err(_) => return,
            }
        }
    }

    async fn send_rows(&mut self, no_more: bool) -> Result<(), ForgeError> {
        let Rows { index, waiting, .. } = &self.rows;
        if !waiting.is_empty() {
            let all = index + waiting.len() as u64;
            let count = match self.runner.update_log((self.task, *index), waiting, no_more).await {
                // An attempt has closed it, and ended before its result was told: this one's counts all the same.
                Err(error) if error.takes_no_rows() => all,
                // It would refuse them again.
                Err(error) if matches!(error.status(), Some(400 | 403 | 413)) => {
                    let note =
                        format!("[steading] {} log lines were dropped: {error}", waiting.len());
                    let row = LogRow { time: Some(now_ms()), content: note };
                    let noted = self.runner.update_log((self.task, *index), &[row], no_more).await;
                    if noted.as_ref().is_err_and(|it| it.is_passing() || it.status() == Some(403)) {
                        // Then it is not for what the rows say.
                        return Err(ForgeError::Away(error.to_string()));
                    }
                    self.rows.lose(noted.unwrap_or(*index));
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
            // As forges say it that do not delete the runner with its task.
            let said = "the task has ended".to_owned();
            return Err(ForgeError::Refused {
                call: "UpdateTask".to_owned(),
                status: 401,
                said,
                rest: None,
            });
        }
        Ok(())
    }
}
