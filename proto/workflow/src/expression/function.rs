//! The built-in functions of the expression language: their names, arities and implementations.

use std::ops::RangeInclusive;

use super::ExpressionHost;
use super::error::ExpressionError;
use super::memory_budget::MemoryBudget;
use super::value::{Value, fold_case, loosely_equal};

/// Maximum number of arguments in a call, as on GitHub.
const ARGUMENTS_MAX: usize = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Function {
    Case,
    Contains,
    EndsWith,
    Format,
    FromJson,
    Join,
    StartsWith,
    ToJson,
    HashFiles,
    Always,
    Cancelled,
    Failure,
    Success,
}

/// The name and arity of each function. Error messages list the functions in this order.
const SIGNATURES: [(&str, Function, RangeInclusive<usize>); 13] = [
    ("always", Function::Always, 0..=0),
    ("cancelled", Function::Cancelled, 0..=0),
    ("case", Function::Case, 3..=ARGUMENTS_MAX),
    ("contains", Function::Contains, 2..=2),
    ("endsWith", Function::EndsWith, 2..=2),
    ("failure", Function::Failure, 0..=ARGUMENTS_MAX),
    ("format", Function::Format, 1..=ARGUMENTS_MAX),
    ("fromJSON", Function::FromJson, 1..=1),
    ("hashFiles", Function::HashFiles, 1..=ARGUMENTS_MAX),
    ("join", Function::Join, 1..=2),
    ("startsWith", Function::StartsWith, 2..=2),
    ("success", Function::Success, 0..=ARGUMENTS_MAX),
    ("toJSON", Function::ToJson, 1..=1),
];

impl Function {
    /// Whether the function's result can contain text from its arguments.
    pub(crate) const fn propagates_text(self) -> bool {
        matches!(self, Self::Case | Self::Format | Self::FromJson | Self::Join | Self::ToJson)
    }

    pub(crate) const fn is_status(self) -> bool {
        matches!(self, Self::Always | Self::Cancelled | Self::Failure | Self::Success)
    }
}

/// The optional functions that an expression may call. All other functions are always available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Functions {
    pub(crate) hash_files: bool,
    pub(crate) status: StatusFunctions,
}

/// Which form of the status functions is available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StatusFunctions {
    #[default]
    None,
    /// In a step, status functions take no arguments.
    Step,
    /// In a job, `success` and `failure` accept job IDs.
    Job,
}

impl Functions {
    /// Allows every function. Used for expressions that have already been validated.
    pub(crate) const ALL: Self = Self { hash_files: true, status: StatusFunctions::Job };

    /// The names of the available functions.
    pub(crate) fn names(self) -> impl Iterator<Item = &'static str> {
        SIGNATURES.into_iter().map(|(name, ..)| name).filter(move |name| self.find(name).is_some())
    }

    /// Looks up an available function by its case-insensitive name. Returns the function and its
    /// arity.
    pub(super) fn find(self, name: &str) -> Option<(Function, RangeInclusive<usize>)> {
        let (_, function, arity) =
            SIGNATURES.into_iter().find(|it| it.0.eq_ignore_ascii_case(name))?;
        if function == Function::HashFiles && !self.hash_files {
            return None;
        }
        match self.status {
            StatusFunctions::None if function.is_status() => None,
            StatusFunctions::Step if function.is_status() => Some((function, 0..=0)),
            _ => Some((function, arity)),
        }
    }
}

/// Calls a function with evaluated arguments. The evaluator handles `case` itself, because `case`
/// evaluates its arguments lazily.
pub(super) fn call(
    function: Function,
    arguments: &[Value],
    host: &dyn ExpressionHost,
    memory: &MemoryBudget,
) -> Result<Value, ExpressionError> {
    let argument = |at: usize| arguments.get(at).unwrap_or(&Value::Null);
    let texts = || arguments.iter().map(Value::to_text).collect::<Vec<_>>();
    let value = match function {
        Function::Contains => Value::Bool(contains(argument(0), argument(1))),
        Function::StartsWith => {
            Value::Bool(test_ignoring_case(argument(0), argument(1), |text, part| {
                text.starts_with(part)
            }))
        }
        Function::EndsWith => {
            Value::Bool(test_ignoring_case(argument(0), argument(1), |text, part| {
                text.ends_with(part)
            }))
        }
        Function::Format => {
            let format = argument(0).to_text();
            Value::string(format_text(&format, arguments.get(1..).unwrap_or(&[]), memory)?)
        }
        Function::Join => Value::string(join(argument(0), arguments.get(1), memory)?),
        Function::ToJson => Value::string(argument(0).to_pretty_json()),
        Function::FromJson => from_json(&argument(0).to_text())?,
        Function::HashFiles => {
            Value::string(host.hash_files(&texts()).map_err(ExpressionError::evaluation)?)
        }
        Function::Always => Value::Bool(true),
        Function::Cancelled => Value::Bool(host.cancelled()),
        Function::Failure => Value::Bool(host.failure(&texts())),
        Function::Success => Value::Bool(host.success(&texts())),
        Function::Case => Value::Null,
    };
    Ok(value)
}

fn contains(search: &Value, item: &Value) -> bool {
    match search {
        Value::Array(array) => array.items().iter().any(|member| loosely_equal(item, member)),
        _ => test_ignoring_case(search, item, |text, part| text.contains(part)),
    }
}

/// Applies `test` to both values as case-folded strings. Returns false for arrays and objects.
fn test_ignoring_case(text: &Value, part: &Value, test: fn(&str, &str) -> bool) -> bool {
    let primitive = text.is_primitive() && part.is_primitive();
    primitive && test(&fold_case(&text.to_text()), &fold_case(&part.to_text()))
}

/// Implements `format()`. `{0}` is replaced by the first argument, and `{{` and `}}` are escaped
/// braces.
fn format_text(
    format: &str,
    arguments: &[Value],
    memory: &MemoryBudget,
) -> Result<String, ExpressionError> {
    let invalid = || {
        let message = format!("The following format string is invalid: {format}");
        ExpressionError::evaluation(message)
    };
    let mut text = String::new();
    let mut rest = format;
    while let Some(at) = rest.find(['{', '}']) {
        text.push_str(&rest[..at]);
        let brace = &rest[at..=at];
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix(brace) {
            text.push_str(brace);
            rest = after;
            continue;
        }
        if brace == "}" {
            return Err(invalid());
        }
        let (index, after) = rest.split_once('}').ok_or_else(invalid)?;
        // Only digits may appear between the braces.
        if index.is_empty() || !index.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(invalid());
        }
        let argument = index.parse().ok().and_then(|index: usize| arguments.get(index));
        let argument = argument.ok_or_else(|| {
            ExpressionError::evaluation(format!(
                "The following format string references more arguments than were supplied: {format}"
            ))
        })?;
        text.push_str(&argument.to_text());
        memory.check_text(&text)?;
        rest = after;
    }
    text.push_str(rest);
    Ok(text)
}

/// Implements `join()`. The default separator is `,`.
fn join(
    items: &Value,
    separator: Option<&Value>,
    memory: &MemoryBudget,
) -> Result<String, ExpressionError> {
    let Value::Array(array) = items else {
        return Ok(if items.is_primitive() { items.to_text() } else { String::new() });
    };
    let separator = match separator {
        Some(separator) if separator.is_primitive() => separator.to_text(),
        _ => ",".to_owned(),
    };
    let mut text = String::new();
    for (at, item) in array.items().iter().enumerate() {
        if at > 0 {
            text.push_str(&separator);
        }
        text.push_str(&item.to_text());
        memory.check_text(&text)?;
    }
    Ok(text)
}

pub(super) fn from_json(text: &str) -> Result<Value, ExpressionError> {
    let parsed = super::json::read(text).map_err(|error| {
        let message = if text.trim().is_empty() {
            "fromJSON: expected JSON, found an empty string".to_owned()
        } else {
            format!("fromJSON: {error}")
        };
        ExpressionError::evaluation(message)
    })?;
    Ok(Value::from_json(&parsed))
}
