//! Checks a step against its `inputs`, `outputs` and `strict` settings, and reports violations.
//! These functions perform blocking I/O.

use super::Report;
use super::execution::Record;
use super::inspector::Inspector;
use super::selection::Selection;

/// Maximum number of paths in [`Report::undeclared`].
const UNDECLARED_MAX: usize = 20;

/// Reports the writes outside `outputs` that were undone. With `strict: true`, such writes fail a
/// step whose command `succeeded`.
pub(super) fn check_writes(
    inspector: &Inspector,
    record: &Record,
    succeeded: bool,
    report: &mut Report,
) {
    let paths = match &record.discarded {
        Ok(paths) if paths.is_empty() => return,
        Ok(paths) => inspector.places.display_all(paths),
        Err(error) => {
            report.not_cached = Some(format!("cannot undo writes outside `outputs`: {error}"));
            return;
        }
    };
    if inspector.request.spec.strict && succeeded {
        let failure = "the step has `strict: true` and wrote files that are not in `outputs`";
        report.failure = Some(format!("{failure}: {paths}"));
    } else {
        report.notes.push(format!("discarded writes outside `outputs`: {paths}"));
    }
}

/// Fails the step if a required output is missing.
pub(super) fn check_outputs(inspector: &Inspector, selection: &Selection, report: &mut Report) {
    let missing = selection.unmatched(&inspector.files, &inspector.request.spec.outputs);
    if !missing.is_empty() {
        report.failure = Some(format!(
            "no files match `{}` in `outputs`; fix the pattern, or prefix it with `?` to make it \
             optional",
            missing.join("`, `")
        ));
    }
}

/// Moves the files that `inputs` hid back into the workspace, and reports likely mistakes in
/// `inputs`. `sought` lists the hidden paths that a failed step looked for.
pub(super) fn reveal_inputs(
    inspector: &Inspector,
    selection: &Selection,
    mut sought: Vec<String>,
    report: &mut Report,
) {
    let (files, places) = (&inspector.files, &inspector.places);
    if let Err(error) = selection.reveal(files) {
        report.failure = Some(format!("cannot restore the files outside `inputs`: {error}"));
    }
    let unmatched = selection.unmatched(files, &inspector.request.spec.inputs);
    if !unmatched.is_empty() {
        report.notes.push(format!("no files match `{}` in `inputs`", unmatched.join("`, `")));
    }
    sought.retain(|path| files.state(path).is_ok_and(|state| state.stat().is_some()));
    if !sought.is_empty() {
        let paths = places.display_all(&sought);
        report.notes.push(format!("the step looked for files that are not in `inputs`: {paths}"));
    }
    let relative = sought.iter().filter_map(|path| places.in_workspace(path));
    report.undeclared = relative.take(UNDECLARED_MAX).map(str::to_owned).collect();
}
