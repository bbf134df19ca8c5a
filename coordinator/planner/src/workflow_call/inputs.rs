//! Evaluates and type-checks the inputs of a called workflow.

use crate::workflow_planner::Planner;
use steading_workflow::expression::has_expression;
use steading_workflow::expression::{Contexts, Object, Value, fold_case};
use steading_workflow::job::Text;
use steading_workflow::{Call, Input, InputKind};

pub(crate) const CALL: &str = "workflow_call";

/// Memory overhead in bytes of one input for one matrix combination, excluding its name and value.
const INPUT_BYTES: usize = 128;

impl Planner<'_> {
    /// Builds the `inputs` context of a called workflow from `with` and the declared defaults,
    /// converted to the declared types.
    pub(crate) fn call_inputs(&self, call: &Call, contexts: &Contexts) -> Result<Value, String> {
        let mut inputs = Object::new();
        for input in call.pipeline.inputs(CALL) {
            let given =
                call.with.iter().find(|(name, _)| fold_case(name) == fold_case(&input.name));
            let value = match (given, &input.default) {
                (Some((_, text)), _) => {
                    let value = self.value("with", text, contexts)?;
                    let is_text = has_expression(&text.value) && matches!(value, Value::String(_));
                    let typed = match input.kind {
                        InputKind::Boolean if is_text => {
                            Err("a boolean; convert the string with `fromJSON`")
                        }
                        InputKind::Number if is_text => {
                            Err("a number; convert the string with `fromJSON`")
                        }
                        _ => typed(input, value),
                    };
                    typed.map_err(|want| {
                        self.error_at(text, format!("input `{}` must be {want}", input.name))
                    })?
                }
                (None, Some(serde_json::Value::String(text))) if has_expression(text) => {
                    let text = Text { value: text.clone(), ..call.workflow.clone() };
                    let value = self.value("default", &text, contexts)?;
                    typed(input, value).map_err(|want| {
                        let why = format!("the default of input `{}` must be {want}", input.name);
                        self.error_at(&text, why)
                    })?
                }
                (None, Some(default)) => Value::from_json(default),
                (None, None) => match input.kind {
                    InputKind::Boolean => Value::Bool(false),
                    InputKind::Number => Value::Number(0.0),
                    InputKind::String | InputKind::Choice | InputKind::Environment => {
                        Value::string("")
                    }
                },
            };
            inputs.insert(&input.name, value);
        }
        // GitHub also exposes the inputs of a manual run to called workflows at any depth
        // (actions/runner issues 1976 and 2274).
        if let Value::Object(of_run) = &self.run_inputs
            && self.submission.github["event_name"] == "workflow_dispatch"
        {
            for (name, value) in of_run.entries() {
                if inputs.get(name).is_none() {
                    inputs.insert(name, value.clone());
                }
            }
        }
        let mut bytes = 0;
        for (name, value) in inputs.entries() {
            self.budget.add_bytes(name.len() + INPUT_BYTES)?;
            if let Value::String(text) = value {
                bytes += text.len();
                self.budget.add_input(text, bytes)?;
            }
        }
        Ok(Value::object(inputs))
    }
}

/// Converts `value` to the input's type. The error describes the expected type.
fn typed(input: &Input, value: Value) -> Result<Value, &'static str> {
    match input.kind {
        InputKind::Boolean => match (value.to_text().as_str(), &value) {
            (_, Value::Bool(_)) => Ok(value),
            ("true", _) => Ok(Value::Bool(true)),
            ("false", _) => Ok(Value::Bool(false)),
            _ => Err("`true` or `false`"),
        },
        InputKind::Number if matches!(value, Value::Bool(_)) || value.to_text().is_empty() => {
            Err("a number")
        }
        InputKind::Number => {
            let number = value.to_number();
            if number.is_nan() { Err("a number") } else { Ok(Value::Number(number)) }
        }
        InputKind::String if matches!(value, Value::Object(_) | Value::Array(_)) => {
            Err("a string; convert an object or array with `toJSON`")
        }
        InputKind::String | InputKind::Choice | InputKind::Environment => {
            Ok(if let Value::String(_) = value { value } else { Value::string(value.to_text()) })
        }
    }
}
