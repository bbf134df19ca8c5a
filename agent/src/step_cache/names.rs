//! The name that identifies a step from one run to the next, even if its workflow was edited.

use steading_workflow::job::{JobSpec, StepSpec};

/// Identifies `step` by its `id`, its `name` or its position among the unnamed cached steps.
/// Generated IDs are not used, because they change when a step is inserted.
pub(crate) fn step_name(job: &JobSpec, step: &StepSpec) -> String {
    fn label(step: &StepSpec) -> &str {
        let id = Some(&step.id).filter(|id| !id.starts_with("__"));
        id.or(step.name.as_ref().map(|name| &name.value)).map_or("", String::as_str)
    }
    let earlier = job.steps.iter().take_while(|it| it.id != step.id);
    let number = earlier.filter(|it| it.cache.is_some() && label(it) == label(step)).count();
    let JobSpec { file, key, contexts, callers, .. } = job;
    let callers = callers.as_ref().map_or("", |it| &it.legs);
    let (workflow, matrix) = (&contexts["github"]["workflow"], &contexts["matrix"]);
    format!("{workflow} {file} {key} {matrix}{callers} {} {number}", label(step))
}
