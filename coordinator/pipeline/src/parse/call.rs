//! A job that calls another pipeline: `uses:`, and whether the two fit together.

use super::allowed;
use super::names::{did_you_mean, list};
use super::reader::{Fields, Reader, diagnostic};
use super::step;
use super::yaml::{Node, Place};
use crate::Diagnostic;
use crate::expression::fold_case;
use crate::expression::template::has_expression;
use crate::job::Text;
use crate::pipeline::{Call, CallSecrets, Input, InputKind, Pipeline, Trigger};
use crate::uses::{RemoteAction, is_yaml};

/// Reads `uses`, and what goes along.
pub(super) fn read(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<Call> {
    let node = fields.get("uses")?;
    let workflow = reader.name(node, "`uses`")?;
    if resolve("", &workflow).is_none() {
        let hint = "expected `./.github/workflows/FILE.yml` or `{org}/{repo}/PATH/FILE.yml@ref`";
        reader.error_with(node.place, format!("invalid workflow reference `{workflow}`"), hint);
        return None;
    }
    let with = fields.get("with").map(|node| given(reader, node, allowed::JOB));
    let secrets = match fields.get("secrets") {
        None => CallSecrets::None,
        Some(node) if node.text().as_deref() == Some("inherit") => CallSecrets::Inherit,
        Some(node) if node.text().is_some_and(|it| !has_expression(&it)) => {
            reader.wanted(node, "`secrets`", "`inherit` or a mapping");
            CallSecrets::Inherit
        }
        Some(node) => CallSecrets::Given(given(reader, node, allowed::JOB_ENV)),
    };
    Some(Call {
        workflow: node.place.text(workflow),
        with: with.unwrap_or_default(),
        secrets,
        ..Call::default()
    })
}

/// Values whose names are known to who is called, and so are written out.
fn given(reader: &mut Reader<'_>, node: &Node, allowed: allowed::Allowed) -> Vec<(String, Text)> {
    let entries = step::env(reader, node, allowed);
    if entries.iter().any(|(name, _)| has_expression(name)) {
        reader.expression_not_allowed(node.place);
    }
    entries
}

/// The name under which a pipeline's text is looked for that `file` calls by `workflow`: its path
/// in the repository, or `OWNER/REPO/PATH@REF`. `None` where it names none.
pub(super) fn resolve(file: &str, workflow: &str) -> Option<String> {
    let own = workflow.strip_prefix("./").or_else(|| workflow.strip_prefix("$/"));
    let path = match own {
        Some(path) => path,
        None => {
            let remote: RemoteAction = workflow.parse().ok()?;
            return is_yaml(&remote.path).then(|| remote.to_string());
        }
    };
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if !is_yaml(path) || parts.iter().any(|part| matches!(*part, "." | "..")) {
        return None;
    }
    // In a workflow of another repository it means that one, as of the same commit.
    match file.parse::<RemoteAction>() {
        Ok(caller) => Some(RemoteAction { path: parts.join("/"), ..caller }.to_string()),
        Err(_) => Some(parts.join("/")),
    }
}

/// What is wrong with how the job calls the pipeline.
pub(super) fn check(file: &str, call: &Call, called: &Pipeline) -> Vec<Diagnostic> {
    let name = &call.workflow.value;
    let mut errors = Vec::new();
    let mut tell = |at: &Text, message, hint| errors.push(told_at(file, at, message, hint));
    let Some(trigger) = called.on.iter().find(|trigger| trigger.event == "workflow_call") else {
        let message = format!("`{name}` is not a reusable workflow");
        tell(
            &call.workflow,
            message,
            Some("add `on: workflow_call` to the called workflow".to_owned()),
        );
        return errors;
    };
    for (given, text) in &call.with {
        match trigger.inputs.iter().find(|input| fold_case(&input.name) == fold_case(given)) {
            Some(input) if !takes(input, &text.value) => {
                let wanted = match input.kind {
                    InputKind::Boolean => "`true` or `false`",
                    _ => "a number",
                };
                tell(
                    text,
                    format!("input `{given}` must be {wanted}, found `{}`", text.value),
                    None,
                );
            }
            Some(_) => (),
            None => {
                let known: Vec<&str> = trigger.inputs.iter().map(|i| i.name.as_str()).collect();
                let message = format!("input `{given}` is not defined in `{name}`");
                tell(text, message, Some(meant(given, &known)));
            }
        }
    }
    let is_given = |wanted: &str, given: &[(String, Text)]| {
        given.iter().any(|(name, _)| fold_case(name) == fold_case(wanted))
    };
    for input in trigger.inputs.iter().filter(|input| input.required) {
        if !is_given(&input.name, &call.with) {
            let message = format!("`{name}` requires input `{}`", input.name);
            tell(&call.workflow, message, Some("pass the input in `with`".to_owned()));
        }
    }
    check_secrets(call, trigger, &mut tell);
    errors
}

fn check_secrets(
    call: &Call,
    trigger: &Trigger,
    tell: &mut dyn FnMut(&Text, String, Option<String>),
) {
    let given = match &call.secrets {
        CallSecrets::Inherit => return,
        CallSecrets::None => &[][..],
        CallSecrets::Given(given) => given,
    };
    let name = &call.workflow.value;
    for (secret, text) in given {
        if !trigger.secrets.iter().any(|(known, _)| fold_case(known) == fold_case(secret)) {
            let known: Vec<&str> = trigger.secrets.iter().map(|(name, _)| name.as_str()).collect();
            let message = format!("secret `{secret}` is not defined in `{name}`");
            tell(text, message, Some(meant(secret, &known)));
        }
    }
    for (secret, _) in trigger.secrets.iter().filter(|(_, required)| *required) {
        if !given.iter().any(|(known, _)| fold_case(known) == fold_case(secret)) {
            let message = format!("`{name}` requires secret `{secret}`");
            let hint = "pass the secret in `secrets`, or set `secrets: inherit`";
            tell(&call.workflow, message, Some(hint.to_owned()));
        }
    }
}

/// An error at a text of the file.
pub(super) fn told_at(file: &str, at: &Text, message: String, hint: Option<String>) -> Diagnostic {
    diagnostic(file, Place { line: at.line, column: at.column }, message, hint, false)
}

fn meant(name: &str, known: &[&str]) -> String {
    did_you_mean(name, known)
        .unwrap_or_else(|| format!("defined names: {}", list(known.iter().copied())))
}

/// Whether an input may have this value. What is computed is looked at when it is known.
fn takes(input: &Input, value: &str) -> bool {
    has_expression(value)
        || match input.kind {
            InputKind::Boolean => value == "true" || value == "false",
            InputKind::Number => !crate::expression::Value::string(value).to_number().is_nan(),
            InputKind::String | InputKind::Choice | InputKind::Environment => true,
        }
}
