//! Validates the inputs of a manually started workflow and builds its `inputs` context.

use steading_workflow::{Input, InputKind, Pipeline};

use super::submission::{Submission, SubmissionError};

impl Submission {
    /// Builds the `inputs` context from the given values and defaults, converted to their declared
    /// types. As on GitHub, a `workflow_dispatch` number stays a string.
    pub(crate) fn inputs_context(
        &self,
        pipeline: &Pipeline,
    ) -> Result<serde_json::Value, SubmissionError> {
        let has_inputs = matches!(&*self.event_name, "workflow_dispatch" | "workflow_call");
        let declared = pipeline.inputs(&self.event_name);
        for name in self.inputs.keys() {
            if !declared.iter().any(|input| input.name.eq_ignore_ascii_case(name)) {
                let known: Vec<&str> = declared.iter().map(|input| input.name.as_str()).collect();
                let known = match known.as_slice() {
                    [] if has_inputs => "the workflow declares no inputs".to_owned(),
                    [] => "inputs require the `workflow_dispatch` event".to_owned(),
                    known => format!("the workflow declares {}", known.join(", ")),
                };
                let file = &self.file;
                return Err(SubmissionError::Input(format!(
                    "{file}: unknown input `{name}`: {known}"
                )));
            }
        }
        let (all, mut context) = (self.given_inputs(), serde_json::Map::new());
        for input in declared {
            let given = all.iter().find(|(name, _)| name.eq_ignore_ascii_case(&input.name));
            // An event payload includes the form fields that the user left empty. Treat those as
            // not given, unless the empty string is valid for the input. An empty `--input` value
            // is always used.
            let may_be_empty =
                input.kind == InputKind::String || input.options.iter().any(String::is_empty);
            let given = given
                .filter(|(name, text)| {
                    !text.is_empty() || may_be_empty || self.inputs.contains_key(*name)
                })
                .map(|(_, text)| text.as_str());
            let value = input_value(&self.file, input, given, self.event_name == "workflow_call")?;
            // An expression in a default can be evaluated only with a calling workflow's contexts.
            if given.is_none()
                && self.event_name == "workflow_call"
                && value.as_str().is_some_and(|it| it.contains("${{"))
            {
                let (file, name) = (&self.file, &input.name);
                return Err(SubmissionError::Input(format!(
                    "{file}: the default of input `{name}` is an expression that needs a \
                     calling workflow: pass `--input {name}=VALUE`"
                )));
            }
            context.insert(input.name.clone(), value);
        }
        Ok(context.into())
    }

    /// The inputs passed explicitly, followed by the other inputs from the event's payload.
    pub(super) fn given_inputs(&self) -> Vec<(&str, String)> {
        let is_explicit = |name: &str| self.inputs.keys().any(|it| it.eq_ignore_ascii_case(name));
        let sent = self.event.get("inputs").and_then(|it| it.as_object()).into_iter().flatten();
        let sent = sent.filter(|(name, value)| !value.is_null() && !is_explicit(name));
        let sent = sent
            .map(|(name, it)| (&**name, it.as_str().map_or_else(|| it.to_string(), Into::into)));
        self.inputs.iter().map(|(name, it)| (&**name, it.clone())).chain(sent).collect()
    }
}

fn input_value(
    file: &str,
    input: &Input,
    given: Option<&str>,
    called: bool,
) -> Result<serde_json::Value, SubmissionError> {
    let name = &input.name;
    let wrong = |want: &str, given: &str| {
        SubmissionError::Input(format!(
            "{file}: invalid input `{name}`: expected {want}, found `{given}`"
        ))
    };
    let Some(given) = given else {
        return match &input.default {
            Some(default) => Ok(default.clone()),
            None if input.required => Err(SubmissionError::Input(format!(
                "{file}: required input `{name}` was not provided"
            ))),
            None => Ok(match input.kind {
                InputKind::Boolean => false.into(),
                InputKind::Number if called => 0.into(),
                InputKind::Number
                | InputKind::String
                | InputKind::Choice
                | InputKind::Environment => "".into(),
            }),
        };
    };
    match input.kind {
        InputKind::String | InputKind::Environment => Ok(given.into()),
        InputKind::Boolean => {
            given.parse::<bool>().map(Into::into).map_err(|_| wrong("true or false", given))
        }
        InputKind::Number
            if !called
                && (given.is_empty() && !input.required
                    || given.parse().is_ok_and(f64::is_finite)) =>
        {
            Ok(given.into())
        }
        InputKind::Number => match serde_json::from_str(given) {
            Ok(value @ serde_json::Value::Number(_)) => Ok(value),
            _ => Err(wrong("a number", given)),
        },
        InputKind::Choice if input.options.iter().any(|option| option == given) => Ok(given.into()),
        InputKind::Choice => Err(wrong(&format!("one of {}", input.options.join(", ")), given)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_get_their_declared_types() {
        let pipeline = Pipeline {
            on: vec![steading_workflow::Trigger {
                event: "workflow_dispatch".into(),
                inputs: vec![
                    declare("fast", InputKind::Boolean, false),
                    declare("count", InputKind::Number, false),
                    Input {
                        options: vec!["a".into(), "b".into()],
                        ..declare("which", InputKind::Choice, true)
                    },
                ],
                ..Default::default()
            }],
            ..Default::default()
        };
        for (given, want) in [
            ("which=a", r#"{"fast":false,"count":"","which":"a"}"#),
            ("which=b fast=true count=3.10", r#"{"fast":true,"count":"3.10","which":"b"}"#),
            ("which=a count=", r#"{"fast":false,"count":"","which":"a"}"#),
            ("", "ci.yml: required input `which` was not provided"),
            ("which=c", "ci.yml: invalid input `which`: expected one of a, b, found `c`"),
            (
                "which=a fast=yes",
                "ci.yml: invalid input `fast`: expected true or false, found `yes`",
            ),
            ("which=a fast=", "ci.yml: invalid input `fast`: expected true or false, found ``"),
            ("which=a count=x", "ci.yml: invalid input `count`: expected a number, found `x`"),
            ("what=a", "ci.yml: unknown input `what`: the workflow declares fast, count, which"),
        ] {
            let inputs = given.split_whitespace().filter_map(|pair| pair.split_once('='));
            let submission = Submission {
                file: "ci.yml".into(),
                event_name: "workflow_dispatch".into(),
                inputs: inputs.map(|(name, value)| (name.into(), value.into())).collect(),
                ..Default::default()
            };
            let got = match submission.inputs_context(&pipeline) {
                Ok(context) => context.to_string(),
                Err(error) => error.to_string(),
            };
            assert_eq!(got, want, "{given}");
        }
    }

    fn declare(name: &str, kind: InputKind, required: bool) -> Input {
        Input {
            name: name.into(),
            description: String::new(),
            kind,
            required,
            default: None,
            options: Vec::new(),
        }
    }
}
