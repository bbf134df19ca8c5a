//! Parses the steps that control background steps: `wait`, `wait-all`, `cancel` and `parallel`.

use super::StepOwner;
use crate::expression::fold_case;
use crate::job::{StepKind, StepSpec, Text};
use crate::parse::name_suggestions::NameSet;
use crate::parse::node_reader::Reader;
use crate::parse::parsed_job::ParsedStep;
use crate::parse::yaml::Node;

/// The key that identifies each kind of control step, and its default display name on GitHub.
const CONTROLS: [(&str, &str); 4] = [
    ("wait", "Wait"),
    ("wait-all", "Wait for all"),
    ("cancel", "Cancel"),
    ("parallel", "Wait for parallel steps"),
];

/// If the step is a control step, returns its entry in `CONTROLS`.
pub(super) fn key_of(node: &Node) -> Option<(&'static str, &'static str)> {
    CONTROLS.into_iter().find(|(key, _)| node.member(key).is_some())
}

/// Parses a control step, including the steps nested in a `parallel`.
pub(super) fn read(
    reader: &mut Reader<'_>,
    node: &Node,
    (key, name): (&'static str, &str),
    names: &mut NameSet,
    steps: &mut Vec<ParsedStep>,
) {
    let known: &[&str] = match key {
        "parallel" => &[key],
        _ => &["name", "id", "continue-on-error", key],
    };
    let Some(fields) = reader.fields(node, &format!("a step with `{key}`"), known, &[]) else {
        return;
    };
    let Some(value) = fields.get(key) else { return };
    let what = format!("`{key}`");
    let mut parallel_count = 0;
    let kind = match key {
        "parallel" => {
            for item in reader.sequence(value, &what).unwrap_or_default() {
                if let Some((other, _)) = key_of(item) {
                    let message = format!("`{other}` is not allowed in `parallel`");
                    reader.error_with_hint(
                        item.place,
                        message,
                        "`parallel` can only contain `run` and `uses` steps",
                    );
                } else if let Some(mut step) = super::step(reader, item, names, StepOwner::Job) {
                    step.spec.background = true;
                    steps.push(step);
                    parallel_count += 1;
                }
            }
            StepKind::Wait { steps: Some(Vec::new()) }
        }
        "wait" => {
            let ids = reader.one_or_more(value, &what);
            let ids: Vec<String> =
                ids.iter().filter_map(|id| reader.non_empty_literal(id, &what)).collect();
            ids.iter().for_each(|id| check(reader, value, id, steps));
            StepKind::Wait { steps: Some(ids) }
        }
        "cancel" => {
            let Some(id) = reader.non_empty_literal(value, &what) else { return };
            check(reader, value, &id, steps);
            StepKind::Cancel { step: id }
        }
        _ => {
            if !value.is_null() {
                reader.literal_bool(value, &what);
            }
            StepKind::Wait { steps: None }
        }
    };
    let given =
        fields.get("name").and_then(|node| reader.text(node, "`name`", StepOwner::Job.texts()));
    let name = Text { value: name.to_owned(), ..Text::default() };
    let spec = StepSpec {
        id: fields.get("id").and_then(|id| super::id(reader, id, names)).unwrap_or_default(),
        name: Some(given.unwrap_or(name)),
        line: node.place.line,
        ..StepSpec::new(kind)
    };
    let continues = fields.get("continue-on-error");
    if let Some(node) =
        continues.filter(|node| reader.bool_text(node, &what, StepOwner::Job.texts()).is_some())
    {
        let message = format!("`continue-on-error` has no effect on a `{key}` step, as on GitHub");
        reader.warning(
            node.place,
            message,
            "set `continue-on-error` on the background step instead",
        );
    }
    steps.push(ParsedStep { parallel_count, ..ParsedStep::new(spec, node.place) });
}

/// Warns if `id` does not refer to an earlier background step.
fn check(reader: &mut Reader<'_>, node: &Node, id: &str, before: &[ParsedStep]) {
    let wanted = fold_case(id);
    if !before.iter().any(|step| step.spec.background && fold_case(&step.spec.id) == wanted) {
        let message = format!("no earlier background step has the id `{id}`");
        reader.warning(node.place, message, "there is no step to wait for or cancel");
    }
}

/// Fills in the step IDs that the end of each `parallel` block waits for. Call this after all steps
/// have IDs.
pub(super) fn resolve_parallel_waits(steps: &mut [ParsedStep]) {
    for at in 0..steps.len() {
        let parallel_count = steps[at].parallel_count;
        if let StepKind::Wait { steps: Some(_) } = &steps[at].spec.kind
            && parallel_count > 0
        {
            let ids =
                steps[at - parallel_count..at].iter().map(|step| step.spec.id.clone()).collect();
            steps[at].spec.kind = StepKind::Wait { steps: Some(ids) };
        }
    }
}
