//! Parses and evaluates the `${{ }}` expression language. The planner, the agent and `stead expr`
//! share this implementation.

mod analysis;
mod error;
mod evaluator;
pub(crate) mod function;
mod json;
mod json_cache;
mod lexer;
mod memory_budget;
mod number;
pub(crate) mod parser;
pub(crate) mod template;
#[cfg(test)]
mod tests;
mod value;

pub use analysis::context_members::Members;
use evaluator::Evaluator;
use function::Functions;
pub use json_cache::JsonCache;
pub(crate) use lexer::{LENGTH_MAX, is_identifier};
use memory_budget::MemoryBudget;
use parser::Scope;
use template::{ConditionText, Piece};

pub use analysis::explain_condition::explain_false;
pub use analysis::partial_evaluation::could_be_true;
pub use error::{ErrorKind, ExpressionError};
pub use json::read as read_json;
pub use template::{has_expression, is_insert};
pub(crate) use value::loosely_equal;
pub use value::{Array, Object, Value, fold_case};

/// The combined status of the preceding steps or jobs, as tested by `success()`, `failure()` and
/// `cancelled()`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    #[default]
    Success,
    Failure,
    Cancelled,
}

/// Supplies the external state that the status functions and `hashFiles` depend on.
pub trait ExpressionHost {
    /// On an agent, the status of the current job. In the planner, the combined status of all
    /// direct and transitive `needs`.
    fn status(&self) -> Status;

    /// Implements `hashFiles(patterns…)`. Returns a hexadecimal digest, or an empty string if no
    /// file matches.
    ///
    /// # Errors
    ///
    /// Returns a message for the workflow's author.
    fn hash_files(&self, patterns: &[String]) -> Result<String, String>;

    /// Implements `cancelled()`.
    fn cancelled(&self) -> bool {
        self.status() == Status::Cancelled
    }

    /// Implements `success(JOB…)`. Only the planner's implementation uses the job names.
    fn success(&self, jobs: &[String]) -> bool {
        let _ = jobs;
        self.status() == Status::Success
    }

    /// Implements `failure(JOB…)`. Only the planner's implementation uses the job names.
    fn failure(&self, jobs: &[String]) -> bool {
        let _ = jobs;
        self.status() == Status::Failure
    }
}

/// The host for expressions that have no access to a status or to files, which means outside steps
/// and a job's `if`.
#[derive(Debug)]
pub struct NullHost;

impl ExpressionHost for NullHost {
    fn status(&self) -> Status {
        Status::Success
    }

    fn hash_files(&self, _: &[String]) -> Result<String, String> {
        Err("`hashFiles` is only available in steps".to_owned())
    }
}

/// The named contexts available to an expression. Referring to a context that was never set is an
/// error, so set an empty context to `Value::Null` or an empty object.
#[derive(Clone, Debug, Default)]
pub struct Contexts {
    named: Vec<(String, Value)>,
    json_cache: Option<JsonCache>,
}

impl Contexts {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty set of contexts in which `fromJSON` uses the given cache.
    pub const fn with_json_cache(documents: JsonCache) -> Self {
        Self { named: Vec::new(), json_cache: Some(documents) }
    }

    /// Sets a context, replacing any existing context with that name. Names are case-insensitive.
    pub fn set(&mut self, name: &str, value: Value) {
        match self.named.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            Some((_, old)) => *old = value,
            None => self.named.push((name.to_owned(), value)),
        }
    }

    /// Looks up a context by its case-insensitive name.
    pub fn get(&self, name: &str) -> Option<&Value> {
        let found = self.named.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value)
    }

    /// Creates one context for each member of a JSON object. The keys of `env` are case-sensitive.
    pub fn from_json(object: &serde_json::Value) -> Self {
        let mut contexts = Self::new();
        for (name, value) in object.as_object().into_iter().flatten() {
            contexts.set(name, Value::read_json(value, name.eq_ignore_ascii_case("env")));
        }
        contexts
    }
}

/// Memory limit in bytes for evaluating a standalone expression. GitHub uses the same limit.
const EXPRESSION_BYTES_MAX: usize = 1 << 20;

/// Limit in bytes for both the memory of an expression in a workflow and the interpolated string.
/// This equals GitHub's limit for a whole template, and is ten times its limit for an output.
const TEMPLATE_BYTES_MAX: usize = 10 << 20;

/// Evaluates one expression, given without `${{ }}`. An empty expression evaluates to null.
///
/// # Errors
///
/// The error carries the failed phase (lexing, parsing or evaluation) and the position.
pub fn evaluate(
    expression: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Result<Value, ExpressionError> {
    evaluate_with_limit(expression, contexts, host, EXPRESSION_BYTES_MAX)
}

fn evaluate_with_limit(
    expression: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
    bytes_max: usize,
) -> Result<Value, ExpressionError> {
    match parse(expression, contexts)? {
        None => Ok(Value::Null),
        Some(tree) => evaluate_tree(expression, &tree, contexts, host, bytes_max),
    }
}

fn parse(expression: &str, contexts: &Contexts) -> Result<Option<parser::Expr>, ExpressionError> {
    let is_context = |name: &str| contexts.get(name).is_some();
    parser::parse(expression, &Scope { is_context: &is_context, functions: Functions::ALL })
}

fn evaluate_tree(
    expression: &str,
    tree: &parser::Expr,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
    bytes_max: usize,
) -> Result<Value, ExpressionError> {
    let evaluator = Evaluator { contexts, host, memory: MemoryBudget::new(bytes_max) };
    evaluator.evaluate(tree).map_err(|error| error.within(expression, 0))
}

/// Evaluates a string that contains any number of `${{ }}` expressions. If the whole string is a
/// single expression, the result keeps that expression's type. Otherwise the result is a string.
///
/// # Errors
///
/// Same as [`evaluate`].
pub fn interpolate(
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Result<Value, ExpressionError> {
    let pieces = template::pieces(text)?;
    let value = |source: &str, start| {
        evaluate_with_limit(source, contexts, host, TEMPLATE_BYTES_MAX)
            .map_err(|error| error.within(source, start))
    };
    if let [Piece::Expression { source, start }] = pieces.as_slice() {
        return value(source, *start);
    }
    let mut whole = String::new();
    for piece in pieces {
        match piece {
            Piece::Text(text) => whole.push_str(text),
            Piece::Expression { source, start } => {
                whole.push_str(&value(source, start)?.to_text());
            }
        }
        if whole.len() > TEMPLATE_BYTES_MAX {
            let message = format!("the string is longer than {TEMPLATE_BYTES_MAX} bytes");
            return Err(ExpressionError::evaluation(message));
        }
    }
    Ok(Value::string(whole))
}

fn template_calls_status_function(
    text: &str,
    contexts: &Contexts,
) -> Result<bool, ExpressionError> {
    for piece in template::pieces(text)? {
        if let Piece::Expression { source, start } = piece {
            let tree = parse(source, contexts).map_err(|error| error.within(source, start))?;
            if tree.is_some_and(|tree| tree.calls_status_function()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Evaluates an `if:` condition, in which `${{ }}` is optional. A condition without a status
/// function is implicitly prefixed with `success() &&`. An empty condition means `success()`.
///
/// # Errors
///
/// Same as [`evaluate`].
pub fn condition(
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Result<bool, ExpressionError> {
    let (source, start) = match template::condition_text(text)? {
        ConditionText::Empty => return Ok(host.success(&[])),
        ConditionText::Expression { source, start } => (source, start),
        ConditionText::Mixed => {
            let starts = template_calls_status_function(text, contexts)? || host.success(&[]);
            return Ok(starts && interpolate(text, contexts, host)?.is_truthy());
        }
    };
    let value = || {
        let Some(tree) = parse(source, contexts)? else {
            return Ok(host.success(&[]));
        };
        if !tree.calls_status_function() && !host.success(&[]) {
            return Ok(false);
        }
        let value = evaluate_tree(source, &tree, contexts, host, TEMPLATE_BYTES_MAX)?;
        Ok(value.is_truthy())
    };
    value().map_err(|error: ExpressionError| error.within(source, start))
}

/// Evaluates one entry of `env:` or `with:`, including any expressions in its name. The name
/// `${{ insert }}` expands to all members of the value.
///
/// # Errors
///
/// Same as [`evaluate`]. Also fails if the value of `${{ insert }}` is not an object.
pub fn entries(
    name: &str,
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Result<Vec<(String, String)>, ExpressionError> {
    let value = interpolate(text, contexts, host)?;
    if !is_insert(name) {
        return Ok(vec![(interpolate(name, contexts, host)?.to_text(), value.to_text())]);
    }
    let Value::Object(object) = &value else {
        let message =
            format!("the value of `${{{{ insert }}}}` must be an object, found {}", value.kind());
        return Err(ExpressionError::evaluation(message));
    };
    Ok(object.entries().map(|(name, value)| (name.to_owned(), value.to_text())).collect())
}

/// Evaluates an action's `pre-if:` or `post-if:`. Unlike [`condition`], this adds no implicit
/// `success()`, so the condition can be true after a failure. An empty condition is always true.
///
/// # Errors
///
/// Same as [`evaluate`].
pub fn stage_condition(
    text: &str,
    contexts: &Contexts,
    host: &dyn ExpressionHost,
) -> Result<bool, ExpressionError> {
    match template::condition_text(text)? {
        ConditionText::Empty => Ok(true),
        ConditionText::Expression { source, start } => {
            let value = evaluate_with_limit(source, contexts, host, TEMPLATE_BYTES_MAX);
            Ok(value.map_err(|error| error.within(source, start))?.is_truthy())
        }
        ConditionText::Mixed => Ok(interpolate(text, contexts, host)?.is_truthy()),
    }
}
