//! Parses the `concurrency:` key of a workflow or job.

use crate::expression::Value;
use crate::expression::template::has_expression;
use crate::job::Text;
use crate::parse::allowed_contexts::Allowed;
use crate::parse::node_reader::Reader;
use crate::parse::yaml::{Kind, Node};
use crate::workflow::Concurrency;

/// Maximum length of a literal group name in characters, as on GitHub.
const GROUP_CHARS_MAX: usize = 400;

/// Parses `concurrency:`, which is either a group name or a mapping.
pub(crate) fn read(reader: &mut Reader<'_>, node: &Node, allowed: Allowed) -> Option<Concurrency> {
    let Kind::Mapping(_) = node.kind else {
        let group = group(reader, node, "`concurrency`", allowed)?;
        return Some(Concurrency { group, ..Concurrency::default() });
    };
    let known = ["group", "cancel-in-progress", "queue"];
    let fields = reader.fields(node, "`concurrency`", &known, &[])?;
    let Some(group) = fields.get("group") else {
        let hint = "set `group: NAME`; runs or jobs in the same group run one at a time";
        reader.error_with_hint(node.place, "`group` is missing in `concurrency`", hint);
        return None;
    };
    let group = self::group(reader, group, "`group`", allowed)?;
    let cancels = fields.get("cancel-in-progress");
    let cancel_in_progress =
        cancels.and_then(|node| reader.bool_text(node, "`cancel-in-progress`", allowed));
    let mut queue = None;
    if let Some(node) = fields.get("queue") {
        match node.text().as_deref() {
            Some(text) if matches!(text, "single" | "max") || has_expression(text) => {
                queue = reader.non_empty_text(node, "`queue`", allowed);
            }
            _ => reader.type_error(node, "`queue`", "`single` or `max`"),
        }
        let always =
            |node: &Node| matches!(node.kind, Kind::Scalar { value: Value::Bool(true), .. });
        if queue.as_ref().is_some_and(|it| it.value == "max") && cancels.is_some_and(always) {
            reader.error_with_hint(
                node.place,
                "`queue: max` cannot be combined with `cancel-in-progress: true`",
                "`queue: max` makes runs or jobs wait in order instead of cancelling them",
            );
        }
    }
    Some(Concurrency { group, cancel_in_progress, queue })
}

fn group(reader: &mut Reader<'_>, node: &Node, what: &str, allowed: Allowed) -> Option<Text> {
    let group = reader.non_empty_text(node, what, allowed)?;
    let chars = group.value.chars().count();
    if chars > GROUP_CHARS_MAX && !has_expression(&group.value) {
        let message =
            format!("{what} is too long: {chars} characters, the limit is {GROUP_CHARS_MAX}");
        reader.error(node.place, message);
    }
    Some(group)
}
