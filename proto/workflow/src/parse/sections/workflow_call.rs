//! Parses jobs that call a reusable workflow, and checks each call against the called workflow's
//! inputs and secrets.

use std::collections::{BTreeMap, BTreeSet};

use super::step;
use crate::Diagnostic;
use crate::action_reference::resolve_workflow;
use crate::expression::fold_case;
use crate::expression::template::has_expression;
use crate::job::Text;
use crate::parse::allowed_contexts;
use crate::parse::name_suggestions::{Suggestions, list};
use crate::parse::node_reader::{ERRORS_MAX, Fields, Reader, diagnostic};
use crate::parse::yaml::{Node, SourcePosition};
use crate::workflow::{Call, CallSecrets, Input, InputKind, Pipeline};

/// Parses a job's `uses`, `with` and `secrets`.
pub(crate) fn read(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<Call> {
    let node = fields.get("uses")?;
    let workflow = reader.non_empty_literal(node, "`uses`")?;
    if resolve_workflow("", &workflow).is_none() {
        let hint = "expected `./.github/workflows/FILE.yml` or `{org}/{repo}/PATH/FILE.yml@ref`";
        reader.error_with_hint(
            node.place,
            format!("invalid workflow reference `{workflow}`"),
            hint,
        );
        return None;
    }
    let with = fields.get("with").map(|node| given(reader, node, allowed_contexts::JOB));
    let secrets = match fields.get("secrets") {
        None => CallSecrets::None,
        Some(node) if node.text().as_deref() == Some("inherit") => CallSecrets::Inherit,
        Some(node) if node.text().is_some_and(|it| !has_expression(&it)) => {
            reader.type_error(node, "`secrets`", "`inherit` or a mapping");
            CallSecrets::Inherit
        }
        Some(node) => CallSecrets::Given(given(reader, node, allowed_contexts::JOB_ENV)),
    };
    Some(Call {
        workflow: node.place.text(workflow),
        with: with.unwrap_or_default(),
        secrets,
        ..Call::default()
    })
}

/// Parses the `with` or `secrets` of a call. The names must be literals, because they are checked
/// against the called workflow.
fn given(
    reader: &mut Reader<'_>,
    node: &Node,
    allowed: allowed_contexts::Allowed,
) -> Vec<(String, Text)> {
    let entries = step::env(reader, node, allowed);
    if entries.iter().any(|(name, _)| has_expression(name)) {
        reader.expression_not_allowed(node.place);
    }
    entries
}

/// Checks a call against the called workflow. Returns at most [`ERRORS_MAX`] errors.
pub(crate) fn check(file: &str, call: &Call, called: &Pipeline) -> Vec<Diagnostic> {
    let name = &call.workflow.value;
    let error =
        |message, hint: &str| error_at(file, &call.workflow, message, Some(hint.to_owned()));
    let Some(trigger) = called.on.iter().find(|trigger| trigger.event == "workflow_call") else {
        let message = format!("`{name}` is not a reusable workflow");
        return vec![error(message, "add `on: workflow_call` to the called workflow")];
    };
    let suggestions = Suggestions::default();
    let undefined = |what: &str, (given, text): &(String, Text), known: Vec<&str>| {
        let hint = suggestions.did_you_mean(given, &known);
        let hint = hint.unwrap_or_else(|| format!("defined names: {}", list(known.into_iter())));
        error_at(file, text, format!("{what} `{given}` is not defined in `{name}`"), Some(hint))
    };
    let folded =
        |given: &[(String, Text)]| BTreeSet::from_iter(given.iter().map(|it| fold_case(&it.0)));

    let inputs = BTreeMap::from_iter(trigger.inputs.iter().map(|it| (fold_case(&it.name), it)));
    let wrong_inputs = call.with.iter().filter_map(|entry @ (given, text)| {
        let Some(input) = inputs.get(&fold_case(given)) else {
            let known = trigger.inputs.iter().map(|it| it.name.as_str());
            return Some(undefined("input", entry, known.collect()));
        };
        (!accepts_value(input, &text.value)).then(|| {
            let wanted = match input.kind {
                InputKind::Boolean => "`true` or `false`",
                _ => "a number",
            };
            let message = format!("input `{given}` must be {wanted}, found `{}`", text.value);
            error_at(file, text, message, None)
        })
    });
    let given_inputs = folded(&call.with);
    let missing_inputs = trigger
        .inputs
        .iter()
        .filter(|it| it.required && !given_inputs.contains(&fold_case(&it.name)))
        .map(|it| {
            error(format!("`{name}` requires input `{}`", it.name), "pass the input in `with`")
        });

    let (given, secrets) = match &call.secrets {
        CallSecrets::Inherit => (&[][..], &[][..]),
        CallSecrets::None => (&[][..], &trigger.secrets[..]),
        CallSecrets::Given(given) => (&given[..], &trigger.secrets[..]),
    };
    let defined = BTreeSet::from_iter(secrets.iter().map(|it| fold_case(&it.0)));
    let wrong_secrets = given
        .iter()
        .filter(|it| !defined.contains(&fold_case(&it.0)))
        .map(|it| undefined("secret", it, secrets.iter().map(|it| it.0.as_str()).collect()));
    let given_secrets = folded(given);
    let missing_secrets = secrets
        .iter()
        .filter(|(secret, required)| *required && !given_secrets.contains(&fold_case(secret)))
        .map(|(secret, _)| {
            let hint = "pass the secret in `secrets`, or set `secrets: inherit`";
            error(format!("`{name}` requires secret `{secret}`"), hint)
        });

    let errors = wrong_inputs.chain(missing_inputs).chain(wrong_secrets).chain(missing_secrets);
    errors.take(ERRORS_MAX).collect()
}

/// Creates an error at the source position of `at`.
pub(crate) fn error_at(file: &str, at: &Text, message: String, hint: Option<String>) -> Diagnostic {
    diagnostic(file, SourcePosition { line: at.line, column: at.column }, message, hint, false)
}

/// Whether `value` is valid for the input's type. Expressions are checked later, when they are
/// evaluated.
fn accepts_value(input: &Input, value: &str) -> bool {
    has_expression(value)
        || match input.kind {
            InputKind::Boolean => value == "true" || value == "false",
            InputKind::Number => !crate::expression::Value::string(value).to_number().is_nan(),
            InputKind::String | InputKind::Choice | InputKind::Environment => true,
        }
}
