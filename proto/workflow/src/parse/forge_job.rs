//! Converts the job that Forgejo or Gitea sends to a runner into a Steading workflow.
//!
//! The forge sends a workflow with a single job. It has already decided when and where the job
//! runs, and has removed the job's `needs`. This module keeps only the keys that concern a runner,
//! so that keys added by a forge are never rejected.

use serde_json::{Map, Value, json};
use steading_model::limits::truncate_utf8;

use super::yaml::{Kind, Node};
use super::{decode, tree};
use crate::action_reference::{ActionReference, GITHUB, NativeAction};
use crate::expression::Members;
use crate::expression::template::has_expression;

const WORKFLOW_KEYS: [&str; 2] = ["name", "env"];
const JOB_KEYS: [&str; 8] =
    ["name", "if", "env", "outputs", "timeout-minutes", "container", "services", "steps"];

/// Aliases that Gitea and Forgejo accept for the `github` context.
const GITHUB_CONTEXT_ALIASES: [&str; 3] = ["gitea", "forgejo", "forge"];

/// Members of the `github` context that the Gitea and Forgejo runners also expose in the `env`
/// context.
const VARIABLES: [&str; 16] = [
    "actor",
    "api_url",
    "base_ref",
    "event_name",
    "head_ref",
    "job",
    "ref",
    "ref_name",
    "ref_type",
    "repository",
    "repository_owner",
    "run_id",
    "run_number",
    "server_url",
    "sha",
    "workspace",
];

/// A job from a forge, converted into a workflow that is ready to be parsed and planned.
#[derive(Clone, Debug, PartialEq)]
pub struct ForgePipeline {
    /// The workflow's source text. It contains a placeholder job for each of the job's `needs`, and
    /// the caller must report those jobs to the planner as finished.
    pub text: String,
    /// The `inputs` context.
    pub inputs: Value,
    /// The workflow's name, if any. `job` is the job's name, including its matrix values.
    pub name: Option<String>,
    pub job: String,
    /// True if the job reads the `matrix` context but the forge sent no matrix.
    pub lacks_matrix: bool,
    /// True if the job's own `if` reads the `matrix` context.
    pub condition_reads_matrix: bool,
}

/// Converts a forge's job payload. `needs` lists the keys of the job's dependencies, `labels`
/// selects the agents that may run the job, and `github` is the job's `github` context.
///
/// # Errors
///
/// Returns a message for the workflow's author that explains why the job cannot run.
pub fn convert_forge_job(
    file: &str,
    payload: &[u8],
    needs: &[&str],
    (labels, github): (&[String], &Value),
) -> Result<ForgePipeline, String> {
    let root = decode(file, payload).and_then(|text| tree(file, text));
    let root = root.map_err(|all| all.iter().map(ToString::to_string).collect::<String>())?;
    let root = root.map(|root| to_json(&root, false)).unwrap_or_default();
    let jobs = root["jobs"].as_object().filter(|jobs| jobs.len() == 1);
    let (key, job) = jobs
        .and_then(|jobs| jobs.iter().next())
        .ok_or("the workflow that the forge sent does not contain exactly one job")?;
    if let Some(called) = job["uses"].as_str().filter(|called| !called.is_empty()) {
        return Err(format!(
            "the job calls the workflow `{called}`, which the forge did not expand and this \
             bridge cannot run yet; set the job's `runs-on` to the label of a bridge that uses \
             the forge's own runner"
        ));
    }
    let matrix = job["strategy"].get("matrix").filter(|it| !it.is_null());
    let mut strategy = non_empty_members(&job["strategy"], &["matrix", "fail-fast"]);
    strategy.get_mut("fail-fast").into_iter().for_each(unquote);
    let job_name = job["name"].as_str().unwrap_or(key).to_owned();
    // The forges' runners take each default from the job, and fall back to the workflow.
    let defaults = [&root, job]
        .map(|it| non_empty_members(&it["defaults"]["run"], &["shell", "working-directory"]));
    let defaults = Map::from_iter(defaults.into_iter().flatten());
    let lacks_matrix = matrix.is_none() && reads_matrix(job, false);
    let condition_reads_matrix = reads_matrix(&job["if"], true);
    let mut job = non_empty_members(job, &JOB_KEYS);
    job.extend((!defaults.is_empty()).then(|| ("defaults".to_owned(), json!({"run": defaults}))));
    job.extend(matrix.map(|_| ("strategy".to_owned(), strategy.into())));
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
    let mut pipeline = non_empty_members(&root, &WORKFLOW_KEYS);
    pipeline.extend([("on".to_owned(), json!("push")), ("jobs".to_owned(), jobs.into())]);
    let mut pipeline = Value::from(pipeline);
    rename_contexts(&mut pipeline, false);
    let (text, name) =
        (format!("{pipeline:#}\n"), root["name"].as_str().filter(|it| !it.is_empty()));
    // The workflow's author has never seen the generated file, so quote the offending line instead
    // of giving its number.
    super::parse(file, text.as_bytes(), None).map_err(|all| {
        let told = all.iter().filter(|it| !it.warning).map(|it| {
            let line = text.lines().nth((it.line as usize).saturating_sub(1)).unwrap_or_default();
            let hint = it.hint.as_ref().map(|hint| format!("\n  hint: {hint}")).unwrap_or_default();
            format!(
                "{file}: {}\n  in: {}{hint}",
                it.message,
                truncate_utf8(line.trim().trim_end_matches(','), 200)
            )
        });
        told.collect::<Vec<_>>().join("\n")
    })?;
    Ok(ForgePipeline {
        text,
        inputs: inputs(&root["on"], github),
        name: name.map(str::to_owned),
        job: job_name,
        lacks_matrix,
        condition_reads_matrix,
    })
}

/// Whether an expression in `value` reads the `matrix` context.
fn reads_matrix(value: &Value, is_condition: bool) -> bool {
    match value {
        Value::String(text) => {
            let mut members = Members::default();
            members.read(text, is_condition, "matrix");
            members != Members::default()
        }
        Value::Array(items) => items.iter().any(|it| reads_matrix(it, false)),
        Value::Object(members) => members.iter().any(|(key, it)| reads_matrix(it, key == "if")),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Converts YAML to JSON. If `is_text` is set, numbers keep their source spelling, such as `3.10`
/// or `007`. The forges do this in `env` and `with`.
fn to_json(node: &Node, is_text: bool) -> Value {
    match &node.kind {
        Kind::Scalar { digits: Some(digits), .. } if is_text => Value::from(&**digits),
        Kind::Scalar { value, .. } => value.to_json(),
        Kind::Sequence(items) => items.iter().map(|it| to_json(it, false)).collect(),
        Kind::Mapping(entries) => {
            let entry = |(key, value): &(Node, Node)| {
                let key = key.text()?;
                let is_text =
                    is_text || (matches!(&*key, "env" | "with") && !value.members().is_empty());
                Some((key, to_json(value, is_text)))
            };
            Value::Object(entries.iter().filter_map(entry).collect())
        }
    }
}

/// Copies the given keys, except those with empty values. The forges send absent keys as empty
/// values.
fn non_empty_members(from: &Value, keys: &[&str]) -> Map<String, Value> {
    let is_empty = |value: &Value| value.is_null() || *value == json!({}) || *value == json!("");
    let members = keys.iter().map(|key| ((*key).to_owned(), from[key].clone()));
    members.filter(|(_, value)| !is_empty(value)).collect()
}

/// Restores a number or boolean that the forge sent as a string.
fn unquote(value: &mut Value) {
    let read = value.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok());
    if let Some(read) = read.filter(|read| read.is_number() || read.is_boolean()) {
        *value = read;
    }
}

/// Makes artifact actions older than v4 run the original action instead of the built-in one. Those
/// versions upload to the forge with an older protocol, in which several jobs can add to one
/// artifact.
fn send_artifacts_to_forge(step: &mut Value) {
    let uses = step["uses"].as_str().and_then(|uses| uses.parse().ok());
    let major = |it: &str| it.rsplit_once("@v")?.1.split('.').next()?.parse::<u32>().ok();
    if let Some(ActionReference::Native { action, original }) = uses
        && major(&original.to_string()).is_some_and(|major| major < 4)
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

/// Builds the `inputs` context. For a called workflow, the forge passes the caller's values as the
/// inputs' defaults.
fn inputs(on: &Value, github: &Value) -> Value {
    let (event, given) =
        (github["event_name"].as_str().unwrap_or_default(), &github["event"]["inputs"]);
    let mut inputs = Map::new();
    for (name, input) in on[event]["inputs"].as_object().into_iter().flatten() {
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
        Value::String(text) => *text = replace_aliases(text, is_condition && !has_expression(text)),
        Value::Array(items) => items.iter_mut().for_each(|item| rename_contexts(item, false)),
        Value::Object(members) => {
            // Treat `if` as a condition only in a job or step. In `with` and `env`, `if` is an
            // ordinary name.
            let has_condition = ["steps", "run", "uses"].iter().any(|it| members.contains_key(*it));
            for (key, value) in members {
                rename_contexts(value, has_condition && key == "if");
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => (),
    }
}

/// Rewrites an action's metadata for a Gitea or Forgejo job, replacing those forges' aliases for
/// the `github` context inside `${{ }}`.
pub fn convert_forge_action(text: Vec<u8>) -> Vec<u8> {
    String::from_utf8(text)
        .map_or_else(|it| it.into_bytes(), |it| replace_aliases(&it, false).into_bytes())
}

/// Recognizes `env.GITHUB_*` references such as `env.GITHUB_SHA`, which these forges treat as
/// `github.sha`. Returns the member of `github` and the remaining text.
fn variable<'a>(word: &str, behind: &'a str) -> Option<(&'static str, &'a str)> {
    let name = behind.strip_prefix(".GITHUB_").filter(|_| word == "env")?;
    let len = name.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(name.len());
    let member = VARIABLES.into_iter().find(|it| it.eq_ignore_ascii_case(&name[..len]))?;
    Some((member, &name[len..]))
}

/// Replaces the forges' context aliases with `github` in expressions. String literals and property
/// names are left unchanged. `inside` is true if `text` starts inside an expression.
fn replace_aliases(text: &str, mut inside: bool) -> String {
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
        let is_context =
            inside && GITHUB_CONTEXT_ALIASES.iter().any(|name| piece.eq_ignore_ascii_case(name));
        let is_first = inside && !out.trim_end().ends_with('.');
        if let Some((member, behind)) = variable(piece, behind).filter(|_| is_first) {
            (out, rest) = (format!("{out}github.{member}"), behind);
            continue;
        }
        out.push_str(if is_context && is_first { "github" } else { piece });
        inside = !inside || !rest.starts_with("}}");
        rest = behind;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_aliases_are_replaced_only_in_expressions() {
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
            (
                "${{ env.GITHUB_REF_NAME }}${{ env.GITHUB_TOKEN }}",
                "${{ github.ref_name }}${{ env.GITHUB_TOKEN }}",
            ),
            ("${{ steps.gitea-x.outputs.a }} ${{ '", "${{ steps.gitea-x.outputs.a }} ${{ '"),
        ] {
            assert_eq!(replace_aliases(text, false), want);
        }
        assert_eq!(replace_aliases("gitea.ref == 'gitea'", true), "github.ref == 'gitea'");
    }

    #[test]
    fn a_converted_job_keeps_only_the_keys_for_a_runner() {
        let payload = "
name: ci
on: {workflow_dispatch: {inputs: {fast: {type: boolean}, who: {default: me}}}}
concurrency: all
defaults: {run: {shell: sh, working-directory: top}}
jobs:
    test:
        name: test (1)
        runs-on: farm
        if: gitea.ref != ''
        environment: production
        container:
        defaults: {run: {shell: '', working-directory: sub}}
        unheard-of: true
        steps:
            - uses: actions/upload-artifact@v3
            - {run: ':', env: {A: 3.10, B: 007}}
            - run: echo ${{ needs.build.outputs.a }} ${{ inputs.fast }}
";
        let given = (
            &["linux".to_owned()][..],
            &json!({"event_name": "workflow_dispatch", "event": {"inputs": {"fast": "true"}}}),
        );
        let made = convert_forge_job("ci.yml", payload.as_bytes(), &["build"], given).unwrap();
        assert_eq!(made.inputs, json!({"fast": true, "who": "me"}));
        let pipeline = crate::parse("ci.yml", made.text.as_bytes(), None).unwrap().pipeline;
        let [_, job] = &pipeline.jobs[..] else { panic!("{}", made.text) };
        assert!(job.environment.is_none() && pipeline.concurrency.is_none());
        let defaults = [&job.defaults.shell, &job.defaults.working_directory];
        assert_eq!(defaults.map(|it| &*it.as_ref().unwrap().value), ["sh", "sub"]);
        assert_eq!(job.steps[0].required_label(), Some(crate::job::ACTIONS_LABEL));

        assert!(made.text.contains("\"3.10\"") && made.text.contains("\"007\""), "{}", made.text);
        let pushed = (given.0, &json!({"event_name": "push"}));
        assert_eq!(
            convert_forge_job("ci.yml", payload.as_bytes(), &["build"], pushed).unwrap().inputs,
            json!({})
        );

        let wrong = b"jobs: {a: {steps: [{run: x, if: secrets.A}]}}";
        let said = convert_forge_job("ci.yml", wrong, &[], given).unwrap_err();
        assert!(said.contains("in: \"if\": \"secrets.A\""), "{said}");
        let calls = b"jobs: {a: {uses: ./b.yml}}";
        assert!(
            convert_forge_job("ci.yml", calls, &[], given)
                .unwrap_err()
                .contains("calls the workflow")
        );
    }
}
