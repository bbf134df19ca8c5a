//! Explains why a condition is false, so that users can see why a job was skipped.

use std::cell::Cell;

use steading_model::limits::truncate_utf8;

use crate::expression::parser::Expr;
use crate::expression::template::{self, ConditionText};
use crate::expression::{
    Contexts, ExpressionHost, TEMPLATE_BYTES_MAX, Value, evaluate_tree, parse,
};

/// Maximum number of values in an explanation. Each value and each name is truncated to
/// `VALUE_BYTES_MAX` bytes.
const VALUES_MAX: usize = 3;
const VALUE_BYTES_MAX: usize = 60;

/// Maximum number of subexpressions that an explanation evaluates again. `DEPTH_MAX` limits their
/// depth. Both limits are needed because each subexpression may cost as much as the whole
/// condition.
const EVALUATIONS_MAX: u32 = 24;
const DEPTH_MAX: u32 = 4;

/// Describes the values that made a condition false, such as "`github.ref` is `refs/heads/topic`".
/// Returns `None` if the condition was never evaluated because the implicit `success()` was false.
pub fn explain_false(
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Option<Vec<String>> {
    let (source, tree) = match template::condition_text(text) {
        Ok(ConditionText::Expression { source, .. }) => (source, parse(source, contexts).ok()),
        _ => (text, None),
    };
    let Some(tree) = tree.flatten() else { return host.success(&[]).then(Vec::new) };
    if !tree.calls_status_function() && !host.success(&[]) {
        return None;
    }
    let looks = Cell::new(EVALUATIONS_MAX);
    let value = |node: &Expr| {
        looks.set(looks.get().checked_sub(1)?);
        evaluate_tree(source, node, contexts, host, TEMPLATE_BYTES_MAX).ok()
    };
    let mut reasons = Vec::new();
    collect_reasons((&tree, 0), ValueTest::IsEmpty, &value, &mut reasons);
    Some(reasons)
}

/// How a condition tests a value. An explanation reveals no more of a string than the test needs,
/// because the string may be a password.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueTest {
    IsEmpty,
    /// The value is compared with a literal in the workflow. It is therefore probably one of a
    /// fixed set of choices, and safe to reveal.
    EqualsLiteral,
    /// Any other test. The string is revealed only if it comes from the forge or is a job's result.
    Other,
}

fn collect_reasons(
    (node, depth): (&Expr, u32),
    asked: ValueTest,
    value: &dyn Fn(&Expr) -> Option<Value>,
    reasons: &mut Vec<String>,
) {
    if reasons.len() == VALUES_MAX || depth > DEPTH_MAX {
        return;
    }
    let mut below = |node: &Expr, asked| collect_reasons((node, depth + 1), asked, value, reasons);
    match node {
        Expr::Context { .. } | Expr::Index { .. } | Expr::Filter { .. } => {
            let Some(name) = name(node) else { return };
            let lower = name.to_lowercase();
            let is_given = ["inputs", "client_payload"].iter().any(|it| lower.contains(it));
            let is_open = lower.starts_with("github.") && !is_given
                || matches!(Vec::from_iter(lower.split('.'))[..], ["needs", _, "result"]);
            let reveal = asked == ValueTest::EqualsLiteral || asked == ValueTest::Other && is_open;
            let said = value(node).map(|it| {
                format!(
                    "`{}` is {}",
                    truncate_utf8(&name, VALUE_BYTES_MAX),
                    describe_value(&it, reveal)
                )
            });
            reasons.extend(said.filter(|it| !reasons.contains(it)));
        }
        Expr::Literal(_) => (),
        Expr::Not(of) => below(of, ValueTest::IsEmpty),
        Expr::Compare { comparison, left, right } => {
            let is_choice = comparison.is_equality();
            let asked = |other: &Expr| match other {
                Expr::Literal(word) if word.is_truthy() && is_choice => ValueTest::EqualsLiteral,
                Expr::Literal(word) if !word.is_truthy() => ValueTest::IsEmpty,
                _ => ValueTest::Other,
            };
            below(left, asked(right));
            below(right, asked(left));
        }
        Expr::Call { arguments, .. } => {
            arguments.iter().for_each(|node| below(node, ValueTest::Other))
        }
        // Explain the first operand that short-circuits the result, or all operands if none does.
        Expr::All(nodes) | Expr::Any(nodes) => {
            let decides = matches!(node, Expr::Any(_));
            let first =
                nodes.iter().find(|node| value(node).is_some_and(|it| it.is_truthy() == decides));
            let nodes = first.map_or(&nodes[..], std::slice::from_ref);
            nodes.iter().for_each(|node| below(node, ValueTest::IsEmpty));
        }
    }
}

/// Returns the dotted path that `node` reads, such as `github.event.commits.*.id`. Returns `None`
/// if part of the path is computed.
pub(crate) fn name(node: &Expr) -> Option<String> {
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

fn describe_value(value: &Value, reveal: bool) -> String {
    let text = match value {
        Value::Null => return "not set".to_owned(),
        Value::Object(_) => return "an object".to_owned(),
        Value::Array(array) if reveal => {
            let items = array.items().iter().take(VALUE_BYTES_MAX).map(Value::to_text);
            format!("[{}]", Vec::from_iter(items).join(", "))
        }
        Value::Array(_) => return "an array".to_owned(),
        Value::String(text) if text.is_empty() => return "empty".to_owned(),
        // Spell out the type, because the string `true` does not equal the boolean, and the string
        // `false` is truthy.
        Value::String(text) if matches!(&**text, "true" | "false") => {
            return format!("the string `{text}`");
        }
        Value::Bool(truth) if reveal => return format!("the boolean `{truth}`"),
        Value::String(_) if !reveal => return "not empty".to_owned(),
        value => value.to_text(),
    };
    let line = truncate_utf8(text.lines().next().unwrap_or_default(), VALUE_BYTES_MAX);
    format!("`{line}{}`", if line.len() < text.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::expression::{NullHost, Status, condition};

    #[test]
    fn explanation_lists_the_deciding_values() {
        let contexts = Contexts::from_json(&json!({
            "github": {"ref": "refs/heads/topic", "event_name": "push", "event": {
                "message": "wip\n\n[skip]", "labels": [{"name": "bug"}, {"name": "docs"}],
            }},
            "inputs": {"token": "hunter2", "result": "hunter2", "dry": true, "go": "true", "none": ""},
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
            ("inputs.go == true", "`inputs.go` is the string `true`"),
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
            ("startsWith(inputs.token, 'x')", "`inputs.token` is not empty"),
            ("format('{0}', inputs.token) == 'x'", "`inputs.token` is not empty"),
            (
                "inputs.token == github.ref",
                "`inputs.token` is not empty; `github.ref` is `refs/heads/topic`",
            ),
            ("inputs.dry == 'true'", "`inputs.dry` is the boolean `true`"),
            ("inputs.token > 5", "`inputs.token` is not empty"),
            ("startsWith(inputs.result, 'x')", "`inputs.result` is not empty"),
            ("!inputs.token", "`inputs.token` is not empty"),
            ("inputs.token == inputs.none", "`inputs.token` is not empty; `inputs.none` is empty"),
            (
                "inputs.a || inputs.b || inputs.c || inputs.d",
                "`inputs.a` is not set; `inputs.b` is not set; `inputs.c` is not set",
            ),
        ] {
            assert_eq!(condition(text, &contexts, &NullHost), Ok(false), "{text}");
            assert_eq!(
                explain_false(text, &contexts, &NullHost).unwrap().join("; "),
                want,
                "{text}"
            );
        }
    }

    #[test]
    fn reevaluation_of_deep_or_long_conditions_is_bounded() {
        struct Counting(Cell<u32>);
        impl ExpressionHost for Counting {
            fn status(&self) -> Status {
                Status::Success
            }

            fn hash_files(&self, _: &[String]) -> Result<String, String> {
                self.0.set(self.0.get() + 1);
                Ok(String::new())
            }
        }
        let deep =
            (0..20).fold("hashFiles('a')".to_owned(), |it, _| format!("(({it}) && true) || false"));
        for (text, most) in
            [(deep, DEPTH_MAX + 1), (["hashFiles('a')"; 100].join(" || "), EVALUATIONS_MAX)]
        {
            let host = Counting(Cell::new(0));
            assert_eq!(explain_false(&text, &Contexts::new(), &host), Some(Vec::new()));
            assert!((1..=most).contains(&host.0.get()), "{} times: {text}", host.0.get());
        }
    }
}
