//! Why a condition is false, for whoever wonders that a job did not run.

use steading_model::limits::head;

use super::parser::Expr;
use super::template::{self, ConditionText};
use super::{Contexts, TEMPLATE_BYTES_MAX, Value, World, evaluate_tree, parse};

/// Most values that are told, and how much of each and of its name, bytes.
const VALUES_MAX: usize = 3;
const VALUE_BYTES_MAX: usize = 60;

/// Of a condition that is false: the values by which it is, each as in "`github.ref` is `refs/heads/topic`".
/// None: it was not asked, for `success()`, which it implies, is false.
pub(crate) fn why_false(text: &str, contexts: &Contexts, world: &dyn World) -> Option<Vec<String>> {
    let (source, tree) = match template::condition_text(text) {
        Ok(ConditionText::Expression { source, .. }) => (source, parse(source, contexts).ok()),
        _ => (text, None),
    };
    let Some(tree) = tree.flatten() else { return world.success(&[]).then(Vec::new) };
    if !tree.asks_for_status() && !world.success(&[]) {
        return None;
    }
    let value = |node: &Expr| evaluate_tree(source, node, contexts, world, TEMPLATE_BYTES_MAX).ok();
    let mut told = Vec::new();
    tell(&tree, false, &value, &mut told);
    Some(told)
}

/// `compared`: with something that is not empty. Of all else it counts only whether it is empty, and no more is told:
/// it may be somebody's password.
fn tell(
    node: &Expr,
    compared: bool,
    value: &dyn Fn(&Expr) -> Option<Value>,
    told: &mut Vec<String>,
) {
    let is_true = |node: &Expr| value(node).is_some_and(|it| it.is_truthy());
    if told.len() == VALUES_MAX {
        return;
    }
    match node {
        Expr::Context { .. } | Expr::Index { .. } | Expr::Filter { .. } => {
            let said = name(node).zip(value(node)).map(|(name, value)| {
                format!("`{}` is {}", head(&name, VALUE_BYTES_MAX), shown(&value, compared))
            });
            told.extend(said.filter(|it| !told.contains(it)));
        }
        Expr::Literal(_) => (),
        Expr::Not(of) => tell(of, false, value, told),
        Expr::Compare { left, right, .. } => {
            tell(left, is_true(right), value, told);
            tell(right, is_true(left), value, told);
        }
        Expr::Call { arguments, .. } => {
            arguments.iter().for_each(|node| tell(node, arguments.len() == 2, value, told));
        }
        // The first one that decides, or else all of them did.
        Expr::All(nodes) | Expr::Any(nodes) => {
            let decides = matches!(node, Expr::Any(_));
            let first = nodes.iter().find(|node| is_true(node) == decides);
            let nodes = first.map_or(&nodes[..], std::slice::from_ref);
            nodes.iter().for_each(|node| tell(node, compared, value, told));
        }
    }
}

/// `github.event.commits.*.id`; none where something of it is computed.
fn name(node: &Expr) -> Option<String> {
    match node {
        Expr::Context { name, .. } => Some(name.clone()),
        Expr::Filter { of } => Some(format!("{}.*", name(of)?)),
        Expr::Index { of, index } => match &**index {
            Expr::Literal(index) => Some(format!("{}.{}", name(of)?, index.to_text())),
            _ => None,
        },
        _ => None,
    }
}

fn shown(value: &Value, compared: bool) -> String {
    let text = match value {
        Value::Null => return "not set".to_owned(),
        Value::Object(_) => return "an object".to_owned(),
        Value::Array(array) if compared => {
            let items = array.items().iter().take(VALUE_BYTES_MAX).map(Value::to_text);
            format!("[{}]", Vec::from_iter(items).join(", "))
        }
        Value::Array(_) => return "a list".to_owned(),
        Value::String(text) if text.is_empty() => return "empty".to_owned(),
        // As it is not the same as `true`, and is true even where it says `false`.
        Value::String(text) if matches!(&**text, "true" | "false") => {
            return format!("the text `{text}`");
        }
        Value::String(_) if !compared => return "not empty".to_owned(),
        value => value.to_text(),
    };
    let line = head(text.lines().next().unwrap_or_default(), VALUE_BYTES_MAX);
    format!("`{line}{}`", if line.len() < text.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{Nothing, condition};
    use super::*;

    #[test]
    fn the_values_that_decided_are_told() {
        let contexts = Contexts::from_json(&json!({
            "github": {"ref": "refs/heads/topic", "event_name": "push", "event": {
                "message": "wip\n\n[skip]", "labels": [{"name": "bug"}, {"name": "docs"}],
            }},
            "inputs": {"token": "hunter2", "dry": true, "go": "true", "none": ""},
        }));
        for (text, want) in [
            ("false", ""),
            ("failure()", ""),
            ("${{ github.ref == 'refs/heads/main' }}", "`github.ref` is `refs/heads/topic`"),
            ("github.event_name == 'push' && !inputs.dry && inputs.none", "`inputs.dry` is `true`"),
            (
                "github.event_name == 'a' || 'b' == github.event_name || inputs.none",
                "`github.event_name` is `push`; `inputs.none` is empty",
            ),
            ("!(inputs.none || inputs.dry || inputs.go)", "`inputs.dry` is `true`"),
            ("inputs.go == true", "`inputs.go` is the text `true`"),
            (
                "github.event.pull_request.draft == true",
                "`github.event.pull_request.draft` is not set",
            ),
            ("!contains(github.event.message, '[skip]')", "`github.event.message` is `wip…`"),
            (
                "contains(github.event.labels.*.name, 'go')",
                "`github.event.labels.*.name` is `[bug, docs]`",
            ),
            ("inputs.token == ''", "`inputs.token` is not empty"),
            ("!inputs.token", "`inputs.token` is not empty"),
            ("inputs.token == inputs.none", "`inputs.token` is not empty; `inputs.none` is empty"),
            (
                "inputs.a || inputs.b || inputs.c || inputs.d",
                "`inputs.a` is not set; `inputs.b` is not set; `inputs.c` is not set",
            ),
        ] {
            assert_eq!(condition(text, &contexts, &Nothing), Ok(false), "{text}");
            assert_eq!(why_false(text, &contexts, &Nothing).unwrap().join("; "), want, "{text}");
        }
    }
}
