//! Evaluates `concurrency:` settings into concurrency groups.

use crate::Group;
use crate::workflow_planner::Planner;
use steading_workflow::Concurrency;
use steading_workflow::expression::{Contexts, Object, Value};
use steading_workflow::job::Text;

impl Planner<'_> {
    /// Evaluates a `concurrency:` setting. Returns `None` if the group's name is empty.
    pub(crate) fn group(
        &self,
        setting: &Concurrency,
        contexts: &Contexts,
    ) -> Result<Option<Group>, String> {
        let value = self.value("concurrency", &setting.group, contexts)?;
        let mut group = Group::default();
        if let Some(text) = &setting.queue {
            group.queue_all = match &*self.value("queue", text, contexts)?.to_text() {
                "" | "single" => false,
                "max" => true,
                other => {
                    return Err(self.error_at(
                        text,
                        format!("`queue` must be `single` or `max`, found `{other}`"),
                    ));
                }
            };
        }
        match &value {
            Value::Object(object) => self.computed(&setting.group, object, &mut group)?,
            other => group.name = other.to_text(),
        }
        if setting.cancel_in_progress.is_some() {
            let cancels =
                self.boolean("cancel-in-progress", &setting.cancel_in_progress, contexts)?;
            group.cancel_in_progress = cancels.unwrap_or(false);
        }
        group.name = group.name.trim().to_lowercase();
        Ok((!group.name.is_empty()).then_some(group))
    }

    /// Reads a setting that is given as one object, as in `concurrency: ${{ fromJSON(…) }}`.
    fn computed(&self, at: &Text, object: &Object, group: &mut Group) -> Result<(), String> {
        let member = |name: &str| object.get(name).map(Value::to_text).unwrap_or_default();
        group.name = member("group");
        group.cancel_in_progress = match member("cancel-in-progress").as_str() {
            "" | "false" => false,
            "true" => true,
            other => {
                let why =
                    format!("`cancel-in-progress` must be `true` or `false`, found `{other}`");
                return Err(self.error_at(at, why));
            }
        };
        group.queue_all |= member("queue") == "max";
        Ok(())
    }
}
