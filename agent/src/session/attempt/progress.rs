//! Reports the progress of a job's steps to the coordinator.

use steading_base::now_ms;
use steading_model::limits::PRE_STAGES_FROM;
use steading_proto::v1;
use steading_proto::v1::step_progress::Status;
use steading_workflow::job::StepResult;
use tokio::sync::watch;

use crate::runner::JobEnd;
use crate::session::Agent;
use crate::session::leases::HeldLease;

impl Agent {
    /// Reports a step's progress. The first such report marks the attempt as started.
    pub(crate) fn report_step(&self, held: &HeldLease, step: v1::StepProgress) {
        held.mark_started();
        self.queue_progress(held, step);
    }

    fn queue_progress(&self, held: &HeldLease, step: v1::StepProgress) {
        held.record_step(&step);
        // Progress is best effort, so drop the report if the queue is full.
        let _ = self.progress.try_send((held.lease, step));
    }

    /// Reports when the current step starts or stops waiting. The step is unambiguous, because only
    /// cached steps wait and they never run concurrently with other steps.
    pub(crate) async fn report_waits(
        &self,
        held: &HeldLease,
        mut waits: watch::Receiver<Option<Status>>,
    ) {
        while waits.changed().await.is_ok() {
            let status = waits.borrow_and_update().unwrap_or(Status::Running);
            let open = held.progress().steps.into_iter().rfind(|it| it.status() != Status::Done);
            if let Some(step) = open.filter(|step| step.status() != status) {
                self.report_step(held, v1::StepProgress { status: status.into(), ..step });
            }
        }
    }

    /// Reports the start of a stage that precedes the job's first step. A stage that only waits
    /// does not mark the attempt as started.
    pub(crate) fn begin_stage(
        &self,
        held: &HeldLease,
        name: String,
        status: Status,
    ) -> v1::StepProgress {
        if status != Status::Waiting {
            held.mark_started();
        }
        let (index, status, started_ms) = (PRE_STAGES_FROM, status.into(), now_ms());
        let running = v1::StepProgress { index, name, status, started_ms, ..<_>::default() };
        self.queue_progress(held, running.clone());
        running
    }

    /// Reports the end of a stage, and returns its entry for the job's result.
    pub(crate) fn end_stage(
        &self,
        held: &HeldLease,
        running: v1::StepProgress,
        end: &JobEnd,
    ) -> StepResult {
        let stage = end.interrupted_step_result(&running);
        let conclusion = v1::Conclusion::from(end.conclusion).into();
        let (status, finished_ms) = (Status::Done.into(), stage.finished_ms);
        self.queue_progress(held, v1::StepProgress { status, conclusion, finished_ms, ..running });
        stage
    }
}
