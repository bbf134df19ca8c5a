//! What the coordinator is told of a job's steps while they run.

use steading_base::now_ms;
use steading_model::limits::FIRST_STAGES_FROM;
use steading_pipeline::job::StepResult;
use steading_proto::v1;
use steading_proto::v1::step_progress::Status;
use tokio::sync::watch;

use super::Agent;
use super::held::Held;
use crate::runner::JobEnd;

impl Agent {
    /// Tells how a step does, from the first of which on the attempt counts.
    pub(super) fn tell_step(&self, held: &Held, step: v1::StepProgress) {
        held.mark_started();
        self.tell(held, step);
    }

    fn tell(&self, held: &Held, step: v1::StepProgress) {
        held.note_step(&step);
        // From memory to memory: a full queue loses it.
        let _ = self.progress.try_send((held.lease, step));
    }

    /// Tells what the step that is under way waits for. No other runs beside one that is cached.
    pub(super) async fn tell_waits(&self, held: &Held, mut waits: watch::Receiver<Option<Status>>) {
        while waits.changed().await.is_ok() {
            let status = waits.borrow_and_update().unwrap_or(Status::Running);
            let open = held.progress().steps.into_iter().rfind(|it| it.status() != Status::Done);
            if let Some(step) = open.filter(|step| step.status() != status) {
                self.tell_step(held, v1::StepProgress { status: status.into(), ..step });
            }
        }
    }

    /// Tells of a stage before the job's first step. One that only waits has begun nothing.
    pub(super) fn begin_stage(
        &self,
        held: &Held,
        name: String,
        status: Status,
    ) -> v1::StepProgress {
        if status != Status::Waiting {
            held.mark_started();
        }
        let (index, status, started_ms) = (FIRST_STAGES_FROM, status.into(), now_ms());
        let running = v1::StepProgress { index, name, status, started_ms, ..<_>::default() };
        self.tell(held, running.clone());
        running
    }

    /// Tells of its end. What the job's result has of it.
    pub(super) fn end_stage(
        &self,
        held: &Held,
        running: v1::StepProgress,
        end: &JobEnd,
    ) -> StepResult {
        let stage = end.of_step(&running);
        let conclusion = v1::Conclusion::from(end.conclusion).into();
        let (status, finished_ms) = (Status::Done.into(), stage.finished_ms);
        self.tell(held, v1::StepProgress { status, conclusion, finished_ms, ..running });
        stage
    }
}
