//! Evaluates an expression's syntax tree under a memory limit.

use std::cmp::Ordering;
use std::sync::Arc;

use super::error::ExpressionError;
use super::function::{self, Function};
use super::lexer::Comparison;
use super::memory_budget::MemoryBudget;
use super::parser::Expr;
use super::value::{Array, Value, loosely_equal, order};
use super::{Contexts, ExpressionHost};

pub(super) struct Evaluator<'a> {
    pub(super) contexts: &'a Contexts,
    pub(super) host: &'a dyn ExpressionHost,
    pub(super) memory: MemoryBudget,
}

impl Evaluator<'_> {
    pub(super) fn evaluate(&self, tree: &Expr) -> Result<Value, ExpressionError> {
        let value = self.evaluate_shared(tree)?;
        Ok(if self.contexts.json_cache.is_some() && comes_from_json(tree) {
            value.deep_copy()
        } else {
            value
        })
    }

    /// Evaluates the syntax tree without copying cached `fromJSON` results, which other evaluations
    /// may share. Use this only for a value that is about to be indexed or filtered.
    fn evaluate_shared(&self, tree: &Expr) -> Result<Value, ExpressionError> {
        let before = self.memory.live.get();
        let value = self.node(tree)?;
        // Release the operands' memory, and charge only for the result.
        self.memory.live.set(before);
        let made_here = matches!(tree, Expr::Call { .. } | Expr::Filter { .. });
        if made_here {
            let size = size(&value);
            self.memory.check(size)?;
            self.memory.live.set(before + size);
        }
        Ok(value)
    }

    fn node(&self, tree: &Expr) -> Result<Value, ExpressionError> {
        match tree {
            Expr::Literal(value) => Ok(value.clone()),
            Expr::Context { name, .. } => {
                Ok(self.contexts.get(name).cloned().unwrap_or(Value::Null))
            }
            Expr::Index { of, index } => {
                let index = self.evaluate(index)?;
                Ok(select(&self.evaluate_shared(of)?, &index))
            }
            Expr::Filter { of } => Ok(filter(&self.evaluate_shared(of)?)),
            Expr::Not(operand) => Ok(Value::Bool(!self.evaluate(operand)?.is_truthy())),
            Expr::Compare { comparison, left, right } => {
                let (left, right) = (self.evaluate(left)?, self.evaluate(right)?);
                Ok(Value::Bool(compare(*comparison, &left, &right)))
            }
            Expr::All(operands) => self.short_circuit(operands, false),
            Expr::Any(operands) => self.short_circuit(operands, true),
            Expr::Call { function: Function::Case, arguments, .. } => self.case(arguments),
            Expr::Call { function, arguments, .. } => {
                let arguments: Result<Vec<_>, _> =
                    arguments.iter().map(|argument| self.evaluate(argument)).collect();
                match (function, &arguments?[..], &self.contexts.json_cache) {
                    (Function::FromJson, [Value::String(text)], Some(known)) => known.read(text),
                    (_, all, _) => function::call(*function, all, self.host, &self.memory),
                }
            }
        }
    }

    /// Returns the first operand whose truthiness equals `wanted`, or else the last operand.
    fn short_circuit(&self, operands: &[Expr], wanted: bool) -> Result<Value, ExpressionError> {
        let mut last = Value::Null;
        for operand in operands {
            last = self.evaluate(operand)?;
            if last.is_truthy() == wanted {
                break;
            }
        }
        Ok(last)
    }

    /// Evaluates `case()`, whose arguments are predicate-value pairs followed by a default.
    fn case(&self, arguments: &[Expr]) -> Result<Value, ExpressionError> {
        let mut rest = arguments;
        while let [predicate, value, after @ ..] = rest {
            match self.evaluate(predicate)? {
                Value::Bool(true) => return self.evaluate(value),
                Value::Bool(false) => rest = after,
                _ => {
                    let message = "case predicate must evaluate to a boolean value";
                    return Err(ExpressionError::evaluation(message));
                }
            }
        }
        rest.first().map_or(Ok(Value::Null), |default| self.evaluate(default))
    }
}

/// Whether `tree` yields the result of `fromJSON`, or part of that result.
fn comes_from_json(tree: &Expr) -> bool {
    match tree {
        Expr::Index { of, .. } | Expr::Filter { of } => comes_from_json(of),
        _ => matches!(tree, Expr::Call { function: Function::FromJson, .. }),
    }
}

/// Evaluates `of.*`. The result is a filtered array, for which a later index applies to each item.
fn filter(of: &Value) -> Value {
    let items = match of {
        Value::Array(array) if array.filtered => array.items.iter().flat_map(members).collect(),
        _ => members(of),
    };
    Value::Array(Arc::new(Array { items, filtered: true }))
}

fn members(of: &Value) -> Vec<Value> {
    match of {
        Value::Array(array) => array.items.clone(),
        Value::Object(object) => object.entries().map(|(_, value)| value.clone()).collect(),
        _ => Vec::new(),
    }
}

/// Evaluates `of[index]`. A missing member yields null, or is omitted if `of` is a filtered array.
fn select(of: &Value, index: &Value) -> Value {
    match of {
        Value::Array(array) if array.filtered => {
            let items = array.items.iter().filter_map(|item| member(item, index)).collect();
            Value::Array(Arc::new(Array { items, filtered: true }))
        }
        _ => member(of, index).unwrap_or(Value::Null),
    }
}

fn member(of: &Value, index: &Value) -> Option<Value> {
    match of {
        Value::Object(object) if index.is_primitive() => object.get(&index.to_text()).cloned(),
        Value::Array(array) => {
            let at = index.to_number();
            // The range check also rejects NaN.
            #[allow(clippy::cast_precision_loss, reason = "no array is that long")]
            let within = at >= 0.0 && at < array.items.len() as f64;
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "within")]
            within.then(|| array.items[at as usize].clone())
        }
        _ => None,
    }
}

fn compare(comparison: Comparison, left: &Value, right: &Value) -> bool {
    let is = |wanted| order(left, right) == Some(wanted);
    match comparison {
        Comparison::Equal => loosely_equal(left, right),
        Comparison::NotEqual => !loosely_equal(left, right),
        Comparison::Less => is(Ordering::Less),
        Comparison::LessOrEqual => is(Ordering::Less) || loosely_equal(left, right),
        Comparison::Greater => is(Ordering::Greater),
        Comparison::GreaterOrEqual => is(Ordering::Greater) || loosely_equal(left, right),
    }
}

/// Approximate size of a value in bytes. The contents of nested values are not counted, because
/// they are shared with the contexts.
fn size(value: &Value) -> usize {
    /// Overhead of a .NET object, in bytes. Sizes follow GitHub's .NET runner, so that the memory
    /// limit behaves the same.
    const OBJECT_OVERHEAD: usize = 24;
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => OBJECT_OVERHEAD,
        Value::String(string) => OBJECT_OVERHEAD + 2 * string.chars().count(),
        Value::Array(array) => OBJECT_OVERHEAD + array.items.len() * size_of::<Value>(),
        Value::Object(object) => OBJECT_OVERHEAD + object.len() * 4 * size_of::<Value>(),
    }
}
