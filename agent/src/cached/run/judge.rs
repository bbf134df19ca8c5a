//! Whether a step kept to what it declared, and what it lacked where it failed.

use steading_base::io_error;

use super::Step;
use super::lost::{is_barred, missed};
use crate::cached::execute::Executed;
use crate::cached::{CachedError, Ran, scan};

/// What Python compiles beside its modules, and would again.
const BYTECODE: &str = "__pycache__/";

/// Most paths that a list of dropped writes tells.
const DROPPED_MAX: usize = 100;

impl Step<'_, '_> {
    /// Missing outputs, writes outside of them, and files that were not declared.
    pub(super) fn judge(&self, executed: &Executed, ran: &mut Ran) -> Result<(), CachedError> {
        let spec = &self.request.spec;
        let trees = [&executed.made.outputs, &self.key.input_folder];
        let is_file = |path: &str| {
            trees.iter().find_map(|it| it.get(path)).is_some_and(|it| !it.is_directory())
        };
        ran.dropped = executed
            .made
            .changed
            .iter()
            .filter(|path| {
                !self.key.outputs.matches_as(path, is_file(path)) && !path.contains(BYTECODE)
            })
            .take(DROPPED_MAX)
            .cloned()
            .collect();
        ran.warnings.extend(missed(executed).filter(|_| !spec.whole && !is_barred(executed)));
        ran.notes.extend(self.note_of_unmatched());
        if !ran.exit.succeeded() {
            ran.undeclared = scan::undeclared(
                &executed.log,
                &self.request.workspace,
                &self.request.working_directory,
                &self.key.input_folder,
            )
            .map_err(io_error("read", &executed.log))?;
            if !spec.whole && executed.running.sought {
                ran.notes.push(
                    "the step tried to use the network, which cached steps cannot do by default; \
                     set `network: true` in the step's `cache`"
                        .to_owned(),
                );
            }
            return Ok(());
        }
        let missing: Vec<&str> = executed
            .made
            .unmatched
            .iter()
            .filter(|pattern| !self.key.optional.contains(pattern))
            .map(String::as_str)
            .collect();
        if !missing.is_empty() {
            ran.failure = Some(format!(
                "no files match `{}` in `outputs`; fix the pattern, or prefix it with `?` to make \
                 it optional",
                missing.join("`, `")
            ));
        } else if spec.strict && !ran.dropped.is_empty() {
            ran.failure = Some(format!(
                "the step has `strict: true` and wrote files that are not in `outputs`: `{}`",
                ran.dropped.join("`, `")
            ));
        }
        Ok(())
    }

    /// Of inputs that may be mistyped. The key does not tell them: they are this step's, whoever executed it.
    pub(super) fn note_of_unmatched(&self) -> Option<String> {
        let unmatched =
            self.request.spec.inputs.iter().filter(|it| self.key.unmatched.contains(it));
        let patterns = Vec::from_iter(unmatched.map(String::as_str)).join("`, `");
        (!patterns.is_empty()).then(|| format!("no files match `{patterns}` in `inputs`"))
    }
}
