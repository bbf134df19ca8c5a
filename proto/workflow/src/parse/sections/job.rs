//! Parses one entry under `jobs:`.

use super::concurrency;
use super::container;
use super::permissions;
use super::steading_settings;
use super::step::{self, StepOwner};
use super::workflow_call;
use crate::expression::Value;
use crate::expression::template::{has_expression, is_insert, may_be_single_expression};
use crate::job::Text;
use crate::parse::allowed_contexts;
use crate::parse::lint;
use crate::parse::name_suggestions::list;
use crate::parse::node_reader::{Fields, Reader};
use crate::parse::parsed_job::ParsedJob;
use crate::parse::yaml::{Kind, Node};
use crate::workflow::{self, Defaults, Environment, Job, Need, RunsOn, Strategy};

const JOB_KEYS: &[&str] = &[
    "name",
    "needs",
    "if",
    "runs-on",
    "strategy",
    "env",
    "defaults",
    "outputs",
    "timeout-minutes",
    "continue-on-error",
    "permissions",
    "concurrency",
    "steps",
    "container",
    "services",
    "environment",
    "cache-mode",
    "snapshot",
    "cancel-timeout-minutes",
    "x-steading",
];

/// The valid keys of a job that calls a reusable workflow.
const CALLER_KEYS: &[&str] = &[
    "name",
    "uses",
    "with",
    "secrets",
    "needs",
    "if",
    "permissions",
    "concurrency",
    "strategy",
    "cache-mode",
    "x-steading",
];

pub(crate) fn read(reader: &mut Reader<'_>, key: &Node, node: &Node) -> Option<ParsedJob> {
    let name = reader.literal(key, "the job id")?;
    step::check_id(reader, key, &name);
    reader.mapping(node, &format!("job `{name}`"))?;
    if node.member("uses").is_some() {
        return caller(reader, name, key, node);
    }
    let fields = reader.fields(node, "a job", JOB_KEYS, &[])?;
    let first = reader.references.len();
    let env = fields.get("env").map(|node| step::env(reader, node, allowed_contexts::JOB_ENV));
    let steps = fields
        .get("steps")
        .map(|node| step::read(reader, node, StepOwner::Job))
        .unwrap_or_default();
    if fields.get("steps").is_none() {
        reader.warning(
            key.place,
            format!("job `{name}` has no `steps`"),
            "the job will do nothing",
        );
    }
    let job = Job {
        runs_on: runs_on(reader, &fields),
        env: env.unwrap_or_default(),
        defaults: fields
            .get("defaults")
            .map(|node| defaults(reader, node, true))
            .unwrap_or_default(),
        outputs: fields.get("outputs").map(|node| outputs(reader, node)).unwrap_or_default(),
        timeout_minutes: fields
            .get("timeout-minutes")
            .and_then(|node| reader.number_text(node, "`timeout-minutes`", allowed_contexts::JOB)),
        cancel_timeout_minutes: fields.get("cancel-timeout-minutes").and_then(|node| {
            reader.number_text(node, "`cancel-timeout-minutes`", allowed_contexts::JOB)
        }),
        continue_on_error: fields
            .get("continue-on-error")
            .and_then(|node| reader.bool_text(node, "`continue-on-error`", allowed_contexts::JOB)),
        concurrency: fields
            .get("concurrency")
            .and_then(|node| concurrency::read(reader, node, allowed_contexts::JOB)),
        environment: environment(reader, &fields),
        container: fields.get("container").and_then(|node| container::read(reader, node)),
        services: fields
            .get("services")
            .map(|node| container::services(reader, node))
            .unwrap_or_default(),
        permissions: permissions::permissions(reader, &fields),
        cache_mode: permissions::cache_mode(reader, &fields),
        ..common(reader, name, key, &fields)
    };
    snapshot(reader, &fields);
    let mut parsed = ParsedJob { job, steps };
    if let Some(node) = fields.get("x-steading") {
        steading_settings::apply_to_job(reader, node, &mut parsed);
    }
    check_references(reader, first, &parsed);
    Some(parsed)
}

/// Parses a job with `uses`. The called workflow is resolved later, after the whole file has been
/// validated.
fn caller(reader: &mut Reader<'_>, name: String, key: &Node, node: &Node) -> Option<ParsedJob> {
    let fields = reader.fields(node, "a job with `uses`", CALLER_KEYS, &[])?;
    let first = reader.references.len();
    let call = workflow_call::read(reader, &fields);
    let mut job = Job { call, ..common(reader, name, key, &fields) };
    job.permissions = permissions::permissions(reader, &fields);
    job.cache_mode = permissions::cache_mode(reader, &fields);
    job.concurrency = fields
        .get("concurrency")
        .and_then(|node| concurrency::read(reader, node, allowed_contexts::JOB));
    let mut parsed = ParsedJob { job, steps: Vec::new() };
    if let Some(node) = fields.get("x-steading") {
        steading_settings::apply_to_job(reader, node, &mut parsed);
    }
    check_references(reader, first, &parsed);
    Some(parsed)
}

/// Parses the keys shared by ordinary jobs and jobs that call a reusable workflow.
fn common(reader: &mut Reader<'_>, name: String, key: &Node, fields: &Fields<'_>) -> Job {
    Job {
        key: name,
        name: fields
            .get("name")
            .and_then(|node| reader.text(node, "`name`", allowed_contexts::JOB)),
        needs: fields.get("needs").map(|node| needs(reader, node)).unwrap_or_default(),
        condition: fields
            .get("if")
            .and_then(|node| reader.condition(node, allowed_contexts::JOB_IF)),
        strategy: fields.get("strategy").map(|node| strategy(reader, node)).unwrap_or_default(),
        line: key.place.line,
        column: key.place.column,
        ..Job::default()
    }
}

/// Parses `environment:`, which is either a name or a mapping. An empty name means no environment.
fn environment(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<Environment> {
    let node = fields.get("environment")?;
    if !matches!(node.kind, Kind::Mapping(_)) {
        let name = reader.text(node, "`environment`", allowed_contexts::JOB)?;
        return Some(Environment { name, ..Environment::default() });
    }
    let fields = reader.fields(node, "`environment`", &["name", "url", "deployment"], &[])?;
    let Some(name) = fields.get("name") else {
        let hint = "for example, `environment: {name: production}`";
        reader.error_with_hint(node.place, "`name` is missing in `environment`", hint);
        return None;
    };
    let name = reader.text(name, "`name`", allowed_contexts::JOB)?;
    let url = fields.get("url").and_then(|node| reader.text(node, "`url`", allowed_contexts::URL));
    let deployment = fields.get("deployment");
    let deployment =
        deployment.and_then(|node| reader.bool_text(node, "`deployment`", allowed_contexts::JOB));
    Some(Environment { name, url, deployment })
}

/// Validates `snapshot:`, which builds a runner image on GitHub and has no effect in Steading.
fn snapshot(reader: &mut Reader<'_>, fields: &Fields<'_>) {
    let Some(node) = fields.get("snapshot") else { return };
    reader.warning(
        node.place,
        "`snapshot` has no effect in Steading",
        "agents are not created from images, so no image is built",
    );
    if !matches!(node.kind, Kind::Mapping(_)) {
        reader.non_empty_text(node, "`snapshot`", allowed_contexts::JOB);
        return;
    }
    let known = ["image-name", "if", "version"];
    let Some(fields) = reader.fields(node, "`snapshot`", &known, &[]) else { return };
    match fields.get("image-name") {
        Some(name) => drop(reader.non_empty_text(name, "`image-name`", allowed_contexts::JOB)),
        None => reader.error(node.place, "`image-name` is missing in `snapshot`"),
    }
    if let Some(node) = fields.get("if") {
        reader.condition(node, allowed_contexts::STEP_IF);
    }
    let Some(node) = fields.get("version") else { return };
    let Some(version) = reader.non_empty_text(node, "`version`", allowed_contexts::JOB) else {
        return;
    };
    let major = version.value.strip_suffix(".*");
    let good = major.is_some_and(|major| major.parse::<u32>().is_ok());
    if !good && !has_expression(&version.value) {
        let message = format!("invalid snapshot version `{}`", version.value);
        reader.error_with_hint(node.place, message, "expected a major version, as in `2.*`");
    }
}

/// Warns about `needs.*` and `steps.*` references that are always empty.
fn check_references(reader: &mut Reader<'_>, first: usize, parsed: &ParsedJob) {
    let needs = Vec::from_iter(parsed.job.needs.iter().map(|need| need.key.as_str()));
    for (place, name) in lint::unknown(reader, first, "needs", &needs) {
        let message =
            format!("`needs.{name}` is always empty: `{name}` is not in the job's `needs`");
        reader.warning(
            place,
            message,
            format!("add `{name}` to `needs`; current entries: {}", list(needs.iter().copied())),
        );
    }
    lint::unknown_steps(reader, first, parsed.steps.iter().map(|step| &step.spec));
}

fn needs(reader: &mut Reader<'_>, node: &Node) -> Vec<Need> {
    let items = reader.one_or_more(node, "`needs`");
    let mut needs: Vec<Need> = Vec::new();
    for item in items {
        let Some(key) = reader.non_empty_literal(item, "`needs`") else { continue };
        if needs.iter().any(|need| need.key.eq_ignore_ascii_case(&key)) {
            continue;
        }
        needs.push(Need { key, line: item.place.line, column: item.place.column });
    }
    needs
}

fn runs_on(reader: &mut Reader<'_>, fields: &Fields<'_>) -> RunsOn {
    let Some(node) = fields.get("runs-on") else {
        let hint = "for example, `runs-on: ubuntu-latest`";
        reader.error_with_hint(fields.place, "`runs-on` is missing in this job", hint);
        return RunsOn::default();
    };
    if !matches!(node.kind, Kind::Mapping(_)) {
        return RunsOn { labels: labels(reader, node, "`runs-on`"), group: None };
    }
    let Some(fields) = reader.fields(node, "`runs-on`", &["group", "labels"], &[]) else {
        return RunsOn::default();
    };
    if fields.get("group").is_none() && fields.get("labels").is_none() {
        reader.error(node.place, "`runs-on` requires `group` or `labels`");
    }
    let group = fields.get("group");
    let group = group.and_then(|node| {
        let group = reader.non_empty_text(node, "`group`", allowed_contexts::JOB)?;
        check_group(reader, node, &group.value);
        Some(group)
    });
    let labels = fields.get("labels").map(|node| labels(reader, node, "`labels`"));
    RunsOn { labels: labels.unwrap_or_default(), group }
}

/// Checks that a runner group has the form `NAME`, `organization/NAME` or `enterprise/NAME`.
fn check_group(reader: &mut Reader<'_>, node: &Node, group: &str) {
    const OWNERS: &[&str] = &["org", "organization", "ent", "enterprise"];
    let good = match group.split('/').collect::<Vec<_>>().as_slice() {
        [_] => true,
        [owner, name] => OWNERS.contains(owner) && !name.is_empty(),
        _ => false,
    };
    if !good && !has_expression(group) {
        let hint = "expected a name, optionally prefixed with `organization/` or `enterprise/`";
        reader.error_with_hint(node.place, format!("invalid runner group `{group}`"), hint);
    }
}

fn labels(reader: &mut Reader<'_>, node: &Node, what: &str) -> Vec<Text> {
    let items = reader.one_or_more(node, what);
    if items.is_empty() && matches!(node.kind, Kind::Sequence(_)) {
        reader.error(node.place, format!("{what} must contain at least one label"));
    }
    let label = |item: &Node| {
        let label = reader.non_empty_text(item, what, allowed_contexts::JOB)?;
        lint::mistyped_label(reader, item.place, &label.value);
        Some(label)
    };
    items.iter().filter_map(label).collect()
}

fn strategy(reader: &mut Reader<'_>, node: &Node) -> Strategy {
    if let Some(source) = Reader::single_expression(node) {
        let computed = reader.text(node, "`strategy`", allowed_contexts::STRATEGY);
        let member = |name: &str| Some(member_of(&source, name, node));
        let matrix = member("matrix").map(workflow::Node::String);
        let (fail_fast, max_parallel) = (member("fail-fast"), member("max-parallel"));
        return Strategy { matrix, fail_fast, max_parallel, computed };
    }
    let Some(fields) = reader.fields(node, "`strategy`", &Strategy::KEYS, &[]) else {
        return Strategy::default();
    };
    Strategy {
        matrix: fields.get("matrix").and_then(|node| matrix(reader, node)),
        fail_fast: fields
            .get("fail-fast")
            .and_then(|node| reader.bool_text(node, "`fail-fast`", allowed_contexts::STRATEGY)),
        max_parallel: fields.get("max-parallel").and_then(|node| {
            reader.number_text(node, "`max-parallel`", allowed_contexts::STRATEGY)
        }),
        computed: None,
    }
}

/// Builds an expression that reads the member `name` from the result of the expression `source`.
fn member_of(source: &str, name: &str, node: &Node) -> Text {
    let value = format!("${{{{ ({source})['{name}'] }}}}");
    node.place.text(value)
}

/// Parses `matrix:`. Each variable, as well as `include` and `exclude`, is either a list or a
/// single expression.
fn matrix(reader: &mut Reader<'_>, node: &Node) -> Option<workflow::Node> {
    let Kind::Mapping(entries) = &node.kind else {
        return expression(reader, node, "`matrix`", "a mapping or an expression");
    };
    let errors = reader.errors.len();
    for (key, value) in entries {
        let name = key.text().unwrap_or_default();
        match &value.kind {
            Kind::Sequence(items) if matches!(name.as_str(), "include" | "exclude") => {
                for item in items.iter().filter(|item| !matches!(item.kind, Kind::Mapping(_))) {
                    let what = format!("an entry of `{name}`");
                    expression(reader, item, &what, "a mapping or an expression");
                }
            }
            Kind::Sequence(items) if items.is_empty() => {
                reader.error(value.place, format!("matrix variable `{name}` has no values"));
            }
            Kind::Sequence(_) => (),
            _ if is_insert(&name) => (),
            _ => {
                let what = format!("matrix variable `{name}`");
                expression(reader, value, &what, "a sequence or an expression");
            }
        }
    }
    let tree = tree(reader, node)?;
    // A matrix without expressions can be expanded immediately, to report errors early.
    match tree
        .literal()
        .filter(|_| reader.errors.len() == errors)
        .map(|it| crate::matrix::combinations(&it))
    {
        Some(Err(why)) => reader.error(node.place, why),
        Some(Ok(all)) if all.is_empty() => reader.warning(
            node.place,
            "`exclude` removes every matrix combination, so the job runs once without a matrix",
            "use `if: false` to skip the job",
        ),
        Some(Ok(_)) | None => (),
    }
    Some(tree)
}

/// Parses a scalar that must consist of exactly one expression.
fn expression(
    reader: &mut Reader<'_>,
    node: &Node,
    what: &str,
    wanted: &str,
) -> Option<workflow::Node> {
    let text = node.text().unwrap_or_default();
    // Malformed expressions pass this check and are reported when the text is parsed.
    if !may_be_single_expression(&text) {
        reader.type_error(node, what, wanted);
        return None;
    }
    reader.text(node, what, allowed_contexts::STRATEGY).map(workflow::Node::String)
}

/// Converts part of the matrix from YAML to the workflow model, validating its expressions.
fn tree(reader: &mut Reader<'_>, node: &Node) -> Option<workflow::Node> {
    let at = || node.place.text(String::new());
    match &node.kind {
        Kind::Scalar { value: Value::String(_), .. } => reader
            .text(node, "a matrix value", allowed_contexts::STRATEGY)
            .map(workflow::Node::String),
        Kind::Scalar { value, .. } => Some(workflow::Node::Literal(value.to_json(), at())),
        Kind::Sequence(items) => {
            let items = items.iter().filter_map(|item| tree(reader, item)).collect();
            Some(workflow::Node::Sequence(items, at()))
        }
        Kind::Mapping(entries) => {
            let mut members = Vec::new();
            for (key, value) in entries {
                let name = reader.computed_name(key, "a matrix key", allowed_contexts::STRATEGY);
                let (Some(name), Some(value)) = (name, tree(reader, value)) else { continue };
                members.push((key.place.text(name), value));
            }
            Some(workflow::Node::Mapping(members, at()))
        }
    }
}

/// Parses the `defaults:` of a job or of the workflow. Only a job's defaults may contain
/// expressions.
pub(crate) fn defaults(reader: &mut Reader<'_>, node: &Node, is_job_level: bool) -> Defaults {
    let run = reader.fields(node, "`defaults`", &["run"], &[]);
    let Some(run) = run.and_then(|fields| fields.get("run")) else { return Defaults::default() };
    if let Some(source) = Reader::single_expression(run).filter(|_| is_job_level) {
        reader.text(run, "`defaults.run`", allowed_contexts::JOB_DEFAULTS);
        let member = |name: &str| Some(member_of(&source, name, run));
        let (shell, working_directory) = (member("shell"), member("working-directory"));
        return Defaults { shell, working_directory };
    }
    let known = ["shell", "working-directory"];
    let Some(fields) = reader.fields(run, "`defaults.run`", &known, &[]) else {
        return Defaults::default();
    };
    let mut text = |name: &str| {
        let node = fields.get(name)?;
        let what = format!("`{name}`");
        if is_job_level {
            return reader.non_empty_text(node, &what, allowed_contexts::JOB_DEFAULTS);
        }
        let value = reader.non_empty_literal(node, &what)?;
        Some(node.place.text(value))
    };
    let (shell, working_directory) = (text("shell"), text("working-directory"));
    if let (Some(shell), Some(node)) = (&shell, fields.get("shell")) {
        step::check_shell(reader, node, &shell.value);
    }
    Defaults { shell, working_directory }
}

fn outputs(reader: &mut Reader<'_>, node: &Node) -> Vec<(String, Text)> {
    let mut outputs = Vec::new();
    for (key, value) in reader.mapping(node, "`outputs`").unwrap_or(&[]) {
        let Some(name) = reader.non_empty_literal(key, "the output name") else { continue };
        if let Some(text) = reader.text(value, &format!("`{name}`"), allowed_contexts::OUTPUTS) {
            outputs.push((name, text));
        }
    }
    outputs
}
