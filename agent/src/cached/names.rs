//! By which names a job and a step are known again in the next run, when their file has changed.

use steading_workflow::job::{JobSpec, StepSpec};

/// A reusable workflow's job is another one for each caller.
pub(crate) fn name_of_job(JobSpec { file, key, contexts, callers, .. }: &JobSpec) -> String {
    let callers = callers.as_ref().map_or("", |it| &it.legs);
    format!("{} {file} {key} {}{callers}", contexts["github"]["workflow"], contexts["matrix"])
}

/// Its `id`, else its `name`, else its outputs; with a number where cached steps before it have the same. An id that was
/// made up is another step's once one is put before it.
pub(crate) fn name_of_step(all: &[StepSpec], step: &StepSpec) -> String {
    fn marks(step: &StepSpec) -> Option<&[String]> {
        let (outputs, name) = (&step.cache.as_ref()?.outputs, step.name.as_ref());
        let id = Some(&step.id).filter(|id| !id.starts_with("__"));
        Some(id.or(name.map(|name| &name.value)).map_or(outputs, std::slice::from_ref))
    }
    let before = all.iter().take_while(|it| it.id != step.id);
    let name = marks(step).unwrap_or_default().join(", ");
    match before.filter(|it| marks(it) == marks(step)).count() + 1 {
        number if name.is_empty() => format!("cached step {number} without a name"),
        1 => format!("`{name}`"),
        number => format!("`{name}` ({number})"),
    }
}
