//! Extracts context references from expressions, for use by the lints.

use super::yaml::SourcePosition;
use crate::expression::Value;
use crate::expression::parser::Expr;

/// A context path that an expression reads, such as `github.event.head_commit.message`. `*`
/// represents a filter or a computed index.
#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub(super) path: Vec<String>,
    pub(super) place: SourcePosition,
    /// True if the referenced text can appear in the expression's result, rather than only being
    /// tested.
    pub(super) reaches_result: bool,
}

/// A callback that receives a reference's path, its offset in the expression, and whether its text
/// can reach the result.
type ReferenceVisitor<'a> = dyn FnMut(Vec<String>, usize, bool) + 'a;

/// Calls `found` for each reference in `tree`. Only the full path of each access chain is reported.
pub(super) fn visit_references(tree: &Expr, found: &mut ReferenceVisitor<'_>) {
    collect(tree, false, true, found);
}

fn collect(
    tree: &Expr,
    within_longer: bool,
    reaches_result: bool,
    found: &mut ReferenceVisitor<'_>,
) {
    let reference = reference(tree);
    let is_reference = reference.is_some();
    if let Some((path, position)) = reference.filter(|_| !within_longer) {
        found(path, position, reaches_result);
    }
    match tree {
        Expr::Literal(_) | Expr::Context { .. } => (),
        Expr::Index { of, index } => {
            collect(of, is_reference, reaches_result, found);
            collect(index, false, false, found);
        }
        Expr::Filter { of } => collect(of, is_reference, reaches_result, found),
        Expr::Not(of) => collect(of, false, false, found),
        Expr::Compare { left, right, .. } => {
            collect(left, false, false, found);
            collect(right, false, false, found);
        }
        // An operand of `&&` other than the last reaches the result only if it is falsy.
        Expr::All(nodes) => {
            for (at, node) in nodes.iter().enumerate() {
                collect(node, false, reaches_result && at + 1 == nodes.len(), found);
            }
        }
        Expr::Any(nodes) => {
            nodes.iter().for_each(|node| collect(node, false, reaches_result, found));
        }
        Expr::Call { function, arguments } => {
            let reaches_result = reaches_result && function.propagates_text();
            arguments.iter().for_each(|node| collect(node, false, reaches_result, found));
        }
    }
}

fn reference(tree: &Expr) -> Option<(Vec<String>, usize)> {
    match tree {
        Expr::Context { name, position } => Some((vec![name.to_ascii_lowercase()], *position)),
        Expr::Index { of, index } => {
            let (mut path, position) = reference(of)?;
            path.push(match &**index {
                Expr::Literal(Value::String(name)) => name.to_string(),
                _ => "*".to_owned(),
            });
            Some((path, position))
        }
        Expr::Filter { of } => {
            let (mut path, position) = reference(of)?;
            path.push("*".to_owned());
            Some((path, position))
        }
        _ => None,
    }
}
