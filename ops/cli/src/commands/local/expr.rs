//! `stead expr`: evaluates a workflow expression and prints its type and value.

use serde_json::{Map, Value as Json};
use steading_workflow::expression::{self, Contexts, ExpressionHost, Status, Value};

use crate::args;
use crate::args::values;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;

/// Evaluates the expression and prints a JSON object with the keys `kind` and `value`.
///
/// # Errors
///
/// [`Failure::Usage`] if the contexts file is not a JSON object, or if the expression is invalid or
/// cannot be evaluated.
pub fn run(args: &args::Expr) -> Result<Outcome, Failure> {
    let contexts = match &args.contexts {
        None => Map::new(),
        Some(path) => {
            let shown = path.display();
            let text = steading_base::read_text_file(path)
                .map_err(|error| Failure::usage(format!("cannot read `{shown}`: {error}")))?;
            values::json_object(&format!("`{shown}`"), text.as_bytes())?
        }
    };
    let answer = evaluate(&args.expression, &contexts)?;
    output::line(answer)?;
    Ok(Outcome::Success)
}

fn evaluate(text: &str, contexts: &Map<String, Json>) -> Result<String, Failure> {
    let mut known = Contexts::default();
    for (name, value) in contexts {
        known.set(name, Value::from_json(value));
    }
    let value = expression::evaluate(text, &known, &OutsideJob).map_err(Failure::usage)?;
    let kind = match &value {
        Value::Null => "Null",
        Value::Bool(_) => "Boolean",
        Value::Number(_) => "Number",
        Value::String(_) => "String",
        Value::Array(_) => "Array",
        Value::Object(_) => "Object",
    };
    Ok(serde_json::json!({ "kind": kind, "value": value.to_json() }).to_string())
}

/// The environment for evaluating an expression outside a job. The status is always success, and
/// there is no workspace.
#[derive(Debug)]
struct OutsideJob;

impl ExpressionHost for OutsideJob {
    fn status(&self) -> Status {
        Status::Success
    }

    fn hash_files(&self, _: &[String]) -> Result<String, String> {
        Err("`hashFiles` is available only in a job, because it reads the workspace".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_has_a_kind_and_a_value() {
        let contexts = serde_json::json!({ "a": { "b": [1, "x"] } });
        let table = [
            ("1 + 1", None),
            ("a.b[1]", Some(r#"{"kind":"String","value":"x"}"#)),
            ("a.b", Some(r#"{"kind":"Array","value":[1,"x"]}"#)),
            ("!a.c", Some(r#"{"kind":"Boolean","value":true}"#)),
            ("a.c", Some(r#"{"kind":"Null","value":null}"#)),
            ("1.5", Some(r#"{"kind":"Number","value":1.5}"#)),
        ];
        for (text, want) in table {
            let got = evaluate(text, contexts.as_object().unwrap());
            assert_eq!(got.ok().as_deref(), want, "{text}");
        }
    }
}
