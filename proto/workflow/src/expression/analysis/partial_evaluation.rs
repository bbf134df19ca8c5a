//! Evaluates a condition in which some context values are unknown.

use super::explain_condition::name;
use crate::expression::parser::Expr;
use crate::expression::template::{self, ConditionText};
use crate::expression::{Contexts, ExpressionHost, TEMPLATE_BYTES_MAX, evaluate_tree, parse};

/// Whether a false condition could be true if the values at the `unknown` paths were different.
///
/// A path is a context or one of its members, such as `inputs` or `github.actor`. An operand of
/// `&&`, `||` or `!` that reads an unknown value may be either true or false.
pub fn could_be_true(
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
    unknown: &[&str],
) -> bool {
    let Ok(ConditionText::Expression { source, .. }) = template::condition_text(text) else {
        return false;
    };
    let Ok(Some(tree)) = parse(source, contexts) else { return false };
    let operand = |node: &Expr| {
        if reads(node, unknown) {
            return None;
        }
        let value = evaluate_tree(source, node, contexts, host, TEMPLATE_BYTES_MAX);
        value.ok().map(|it| it.is_truthy())
    };
    (tree.calls_status_function() || host.success(&[])) && truth(&tree, &operand) != Some(false)
}

/// Evaluates `node` in three-valued logic, where `None` means unknown.
fn truth(node: &Expr, operand: &dyn Fn(&Expr) -> Option<bool>) -> Option<bool> {
    let (nodes, deciding) = match node {
        Expr::Not(of) => return truth(of, operand).map(|it| !it),
        Expr::All(nodes) => (nodes, false),
        Expr::Any(nodes) => (nodes, true),
        _ => return operand(node),
    };
    let mut result = Some(!deciding);
    for node in nodes {
        match truth(node, operand) {
            Some(value) if value == deciding => return Some(deciding),
            Some(_) => (),
            None => result = None,
        }
    }
    result
}

fn reads(node: &Expr, paths: &[&str]) -> bool {
    if let Some(read) = name(node) {
        let is_same = |(read, part): (&str, &str)| read == "*" || read.eq_ignore_ascii_case(part);
        return paths.iter().any(|path| read.split('.').zip(path.split('.')).all(is_same));
    }
    match node {
        Expr::Literal(_) | Expr::Context { .. } => false,
        Expr::Not(of) | Expr::Filter { of } => reads(of, paths),
        Expr::Index { of: left, index: right } | Expr::Compare { left, right, .. } => {
            reads(left, paths) || reads(right, paths)
        }
        Expr::All(nodes) | Expr::Any(nodes) | Expr::Call { arguments: nodes, .. } => {
            nodes.iter().any(|node| reads(node, paths))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::expression::NullHost;

    #[test]
    fn a_condition_could_be_true_unless_a_known_operand_prevents_it() {
        let contexts = Contexts::from_json(&json!({"github": {"actor": "bo", "ref": "main"}}));
        for (text, want) in [
            ("github.actor == 'ada'", true),
            ("${{ !contains(github['Actor'], 'bo') }}", true),
            ("contains(toJSON(github), 'ada')", true),
            ("contains(github.*, 'ada')", true),
            ("github.ref == 'topic' || github.actor == 'ada'", true),
            ("github.ref == 'topic'", false),
            ("github.actor == 'ada' && github.ref == 'topic'", false),
            ("github.actor == 'ada' && failure()", false),
            ("!(github.actor == 'bo' || github.ref == 'main')", false),
        ] {
            assert_eq!(
                could_be_true(text, &contexts, &NullHost, &["github.actor"]),
                want,
                "{text}"
            );
        }
    }
}
