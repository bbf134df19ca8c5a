//! What Forgejo and Gitea give a runner, as a pipeline of ours.
//!
//! That is a workflow of one job. The forge has decided when it runs and where, and has taken its `needs` out;
//! what is left to a runner is kept, and all else goes, so that no key that a forge adds is refused.

use serde_json::{Map, Value, json};

use super::yaml::{Kind, Node};
use super::{decode, tree};
use crate::expression::template::has_expression;
use crate::uses::{ActionReference, GITHUB, NativeAction};

const OF_WORKFLOW: [&str; 3] = ["name", "env", "defaults"];
const OF_JOB: [&str; 9] = [
    "name",
    "if",
    "env",
    "defaults",
    "outputs",
    "timeout-minutes",
    "container",
    "services",
    "steps",
];

/// What the forges call the `github` context besides.
const CONTEXTS: [&str; 3] = ["gitea", "forgejo", "forge"];

/// A forge's job, ready to be parsed and planned.
#[derive(Clone, Debug, PartialEq)]
pub struct ForgePipeline {
    /// Has an empty job for each that it needs, of which the planner has to be told that they have ended.
    pub text: String,
    /// The `inputs` context.
    pub inputs: Value,
}

/// `needs`: keys of the jobs that it needs; `labels`: of the agents that may run it; `given`: the inputs of the
/// run's event.
///
/// # Errors
///
/// Why the farm cannot execute it, for its author.
pub fn of_forge(
    file: &str,
    payload: &[u8],
    needs: &[&str],
    (labels, given): (&[String], &Value),
) -> Result<ForgePipeline, String> {
    let root = decode(file, payload).and_then(|text| tree(file, text));
    let root = root.map_err(|all| all.iter().map(ToString::to_string).collect::<String>())?;
    let root = root.as_ref().map(to_json).unwrap_or_default();
    let jobs = root["jobs"].as_object().filter(|jobs| jobs.len() == 1);
    let (key, job) =
        jobs.and_then(|jobs| jobs.iter().next()).ok_or("the forge sent no single job")?;
    if let Some(called) = job["uses"].as_str().filter(|called| !called.is_empty()) {
        return Err(format!(
            "the job calls the workflow `{called}`, which the forge left to its runner, and the farm \
             cannot do that yet: give this job the label of a bridge with the forge's own runner"
        ));
    }
    let matrix = job["strategy"].get("matrix").filter(|it| !it.is_null());
    let mut job = kept(job, &OF_JOB);
    job.extend(matrix.map(|matrix| ("strategy".to_owned(), json!({"matrix": matrix}))));
    job.get_mut("timeout-minutes").into_iter().for_each(unquote);
    for step in job.get_mut("steps").and_then(Value::as_array_mut).into_iter().flatten() {
        send_artifacts_to_forge(step);
        for key in ["timeout-minutes", "continue-on-error"] {
            step.get_mut(key).into_iter().for_each(unquote);
        }
    }
    job.insert("runs-on".to_owned(), json!(labels));
    job.extend((!needs.is_empty()).then(|| ("needs".to_owned(), json!(needs))));
    let ended =
        |key: &&str| ((*key).to_owned(), json!({"runs-on": labels, "steps": [{"run": ":"}]}));
    let mut jobs: Map<String, Value> = needs.iter().map(ended).collect();
    jobs.insert(key.clone(), job.into());
    let mut pipeline = kept(&root, &OF_WORKFLOW);
    pipeline.extend([("on".to_owned(), json!("push")), ("jobs".to_owned(), jobs.into())]);
    let mut pipeline = Value::from(pipeline);
    rename_contexts(&mut pipeline, false);
    Ok(ForgePipeline { text: format!("{pipeline:#}\n"), inputs: inputs(&root["on"], given) })
}

fn to_json(node: &Node) -> Value {
    match &node.kind {
        Kind::Scalar { value, .. } => value.to_json(),
        Kind::Sequence(items) => items.iter().map(to_json).collect(),
        Kind::Mapping(entries) => {
            let entry = |(key, value): &(Node, Node)| Some((key.text()?, to_json(value)));
            Value::Object(entries.iter().filter_map(entry).collect())
        }
    }
}

/// A forge writes what was not there as something empty.
fn kept(from: &Value, keys: &[&str]) -> Map<String, Value> {
    let is_empty = |value: &Value| value.is_null() || *value == json!({}) || *value == json!("");
    let members = keys.iter().map(|key| ((*key).to_owned(), from[key].clone()));
    members.filter(|(_, value)| !is_empty(value)).collect()
}

/// A forge writes numbers and booleans as texts.
fn unquote(value: &mut Value) {
    let read = value.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok());
    if let Some(read) = read.filter(|read| read.is_number() || read.is_boolean()) {
        *value = read;
    }
}

/// The other jobs of the workflow are other runs here, so what is part of the agent would not do: the
/// originals speak to the forge.
fn send_artifacts_to_forge(step: &mut Value) {
    let uses = step["uses"].as_str().and_then(|uses| uses.parse().ok());
    if let Some(ActionReference::Native { action, original }) = uses
        && matches!(
            action,
            NativeAction::UploadArtifact
                | NativeAction::DownloadArtifact
                | NativeAction::MergeArtifacts
        )
    {
        step["uses"] = format!("{GITHUB}/{original}").into();
    }
}

/// Those that a forge has put in for a called workflow stand there as defaults.
fn inputs(on: &Value, given: &Value) -> Value {
    let declared = ["workflow_call", "workflow_dispatch"].map(|event| &on[event]["inputs"]);
    let mut inputs = Map::new();
    for (name, input) in declared.into_iter().filter_map(Value::as_object).flatten() {
        let mut value = given.get(name).unwrap_or(&input["default"]).clone();
        if matches!(input["type"].as_str(), Some("boolean" | "number")) {
            unquote(&mut value);
        }
        inputs.entry(name).or_insert(value);
    }
    inputs.into()
}

fn rename_contexts(value: &mut Value, is_condition: bool) {
    match value {
        Value::String(text) => *text = renamed(text, is_condition && !has_expression(text)),
        Value::Array(items) => items.iter_mut().for_each(|item| rename_contexts(item, false)),
        Value::Object(members) => {
            // Among `with` and `env` it is a name like another, but none of these has `steps`.
            let has_condition = ["steps", "run", "uses"].iter().any(|it| members.contains_key(*it));
            for (key, value) in members {
                rename_contexts(value, has_condition && key == "if");
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => (),
    }
}

/// Only where an expression names a context: not in its texts, nor as a member of another one.
fn renamed(text: &str, mut inside: bool) -> String {
    let is_word = |c: char| c.is_alphanumeric() || "_-".contains(c);
    let (mut out, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let len = match first {
            _ if !inside => rest.find("${{").map_or(rest.len(), |at| at + 3),
            '\'' => rest[1..].find('\'').map_or(rest.len(), |at| at + 2),
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let (piece, behind) = rest.split_at(len);
        let is_context = inside && CONTEXTS.iter().any(|name| piece.eq_ignore_ascii_case(name));
        out.push_str(if is_context && !out.trim_end().ends_with('.') { "github" } else { piece });
        inside = !inside || !rest.starts_with("}}");
        rest = behind;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forges_names_of_the_context_are_renamed_in_expressions_alone() {
        for (text, want) in [
            ("gitea.ref ${{ gitea.ref }} forge", "gitea.ref ${{ github.ref }} forge"),
            (
                "${{ Forgejo['sha'] }}${{ toJSON(forge) }}",
                "${{ github['sha'] }}${{ toJSON(github) }}",
            ),
            (
                "${{ env.gitea }} ${{ 'gitea }} it''s' }} é",
                "${{ env.gitea }} ${{ 'gitea }} it''s' }} é",
            ),
            ("${{ steps.gitea-x.outputs.a }} ${{ '", "${{ steps.gitea-x.outputs.a }} ${{ '"),
        ] {
            assert_eq!(renamed(text, false), want);
        }
        assert_eq!(renamed("gitea.ref == 'gitea'", true), "github.ref == 'gitea'");
    }

    #[test]
    fn a_forges_job_parses_with_what_it_needs_and_without_what_the_forge_has_done() {
        let payload = "
name: ci
on: {workflow_dispatch: {inputs: {fast: {type: boolean}, who: {default: me}}}}
concurrency: all
jobs:
    test:
        name: test (1)
        runs-on: farm
        if: gitea.ref != ''
        environment: production
        container:
        unheard-of: true
        steps:
            - uses: actions/upload-artifact@v3
            - run: echo ${{ needs.build.outputs.a }} ${{ inputs.fast }}
";
        let given = (&["linux".to_owned()][..], &json!({"fast": "true"}));
        let made = of_forge("ci.yml", payload.as_bytes(), &["build"], given).unwrap();
        assert_eq!(made.inputs, json!({"fast": true, "who": "me"}));
        let pipeline = crate::parse("ci.yml", made.text.as_bytes(), None).unwrap().pipeline;
        let [_, job] = &pipeline.jobs[..] else { panic!("{}", made.text) };
        assert!(job.environment.is_none() && pipeline.concurrency.is_none());
        assert_eq!(job.steps[0].label(), Some(crate::job::ACTIONS_LABEL));

        let calls = b"jobs: {a: {uses: ./b.yml}}";
        assert!(of_forge("ci.yml", calls, &[], given).unwrap_err().contains("calls the workflow"));
    }
}
