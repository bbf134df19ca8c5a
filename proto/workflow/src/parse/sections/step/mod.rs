//! Parses the `steps:` of a job or composite action.

mod background_control;

use std::collections::BTreeMap;

use steading_model::limits::STEPS_PER_JOB_MAX;

use super::steading_settings;
use crate::action_reference::ActionReference;
use crate::expression::is_identifier;
use crate::expression::template::{INSERT, is_insert};
use crate::job::{EnvLayer, StepKind, StepSpec};
use crate::parse::name_suggestions::NameSet;
use crate::parse::node_reader::{Fields, Reader};
use crate::parse::parsed_job::ParsedStep;
use crate::parse::yaml::{Kind, Node};
use crate::parse::{allowed_contexts, lint};

const COMMON: &[&str] = &[
    "name",
    "id",
    "if",
    "env",
    "continue-on-error",
    "timeout-minutes",
    "background",
    "x-steading",
];
const COMPOSITE: &[&str] = &["name", "id", "if", "env", "continue-on-error"];
const RUN: &[&str] = &["run", "shell", "working-directory"];
const USES: &[&str] = &["uses", "with"];

/// GitHub's limit on the length of a step or job ID, in characters.
pub(crate) const ID_CHARS_MAX: usize = 100;

/// The kind of definition that contains a step, which determines the valid keys and contexts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepOwner {
    Job,
    /// A composite action. Its steps have fewer keys and contexts, and `run` steps must specify a
    /// shell.
    Composite,
}

impl StepOwner {
    const fn common(self) -> &'static [&'static str] {
        match self {
            Self::Job => COMMON,
            Self::Composite => COMPOSITE,
        }
    }

    /// The contexts and functions available in every key except `if`.
    const fn texts(self) -> allowed_contexts::Allowed {
        match self {
            Self::Job => allowed_contexts::STEP,
            Self::Composite => allowed_contexts::COMPOSITE,
        }
    }

    const fn conditions(self) -> allowed_contexts::Allowed {
        match self {
            Self::Job => allowed_contexts::STEP_IF,
            Self::Composite => allowed_contexts::COMPOSITE_IF,
        }
    }
}

/// Reads the steps of a job or of a composite action.
pub(crate) fn read(reader: &mut Reader<'_>, node: &Node, owner: StepOwner) -> Vec<ParsedStep> {
    let Some(items) = reader.sequence(node, "`steps`") else { return Vec::new() };
    let mut names = NameSet::default();
    let mut steps: Vec<ParsedStep> = Vec::new();
    for item in items {
        match background_control::key_of(item).filter(|_| owner == StepOwner::Job) {
            Some(key) => background_control::read(reader, item, key, &mut names, &mut steps),
            None => steps.extend(step(reader, item, &mut names, owner)),
        }
    }
    if steps.len() > STEPS_PER_JOB_MAX {
        let message = format!("too many steps: {}, the limit is {STEPS_PER_JOB_MAX}", steps.len());
        reader.error(node.place, message);
        return Vec::new();
    }
    generate_ids(&mut steps, &mut names);
    background_control::resolve_parallel_waits(&mut steps);
    steps
}

fn step(
    reader: &mut Reader<'_>,
    node: &Node,
    names: &mut NameSet,
    owner: StepOwner,
) -> Option<ParsedStep> {
    let known: Vec<&str> = [owner.common(), RUN, USES].concat();
    let texts = owner.texts();
    let errors = reader.errors.len();
    let fields = reader.fields(node, "a step", &known, &[])?;
    let has_key_errors = reader.errors.len() > errors;
    let kind = kind(reader, &fields, has_key_errors, owner)?;
    let spec = StepSpec {
        id: fields.get("id").and_then(|node| id(reader, node, names)).unwrap_or_default(),
        name: fields.get("name").and_then(|node| reader.text(node, "`name`", texts)),
        condition: fields.get("if").and_then(|node| reader.condition(node, owner.conditions())),
        env: fields.get("env").map(|node| env(reader, node, texts)).unwrap_or_default(),
        continue_on_error: fields
            .get("continue-on-error")
            .and_then(|node| reader.bool_text(node, "`continue-on-error`", texts)),
        timeout_minutes: fields
            .get("timeout-minutes")
            .and_then(|node| reader.number_text(node, "`timeout-minutes`", texts)),
        background: reader.flag(&fields, "background"),
        line: node.place.line,
        ..StepSpec::new(kind)
    };
    let mut step = ParsedStep::new(spec, node.place);
    if let Some(extension) = fields.get("x-steading") {
        steading_settings::apply_to_step(reader, extension, &mut step);
    }
    Some(step)
}

/// Parses the `run` or `uses` part of a step. `explained` is true if an invalid key was already
/// reported, which suppresses the error for a missing `run` or `uses`.
fn kind(
    reader: &mut Reader<'_>,
    fields: &Fields<'_>,
    explained: bool,
    owner: StepOwner,
) -> Option<StepKind> {
    let texts = owner.texts();
    match (fields.get("run"), fields.get("uses")) {
        (Some(_), Some(_)) => {
            let place = fields.key_place("uses").unwrap_or(fields.place);
            reader.error_with_hint(
                place,
                "a step cannot have both `run` and `uses`",
                "split it into two steps",
            );
            None
        }
        (None, None) => {
            if !explained {
                reader.error(fields.place, "a step requires `run` or `uses`");
            }
            None
        }
        (Some(run), None) => {
            misplaced(reader, fields, "with", "run");
            let first = reader.references.len();
            let script = reader.text(run, "`run`", texts)?;
            lint::injections(reader, first);
            lint::script_too_long(reader, run.place, &script.value);
            let shell =
                fields.get("shell").and_then(|node| reader.non_empty_text(node, "`shell`", texts));
            match (&shell, fields.get("shell")) {
                // Check the shell only in jobs. An action may have steps for other operating
                // systems, guarded by an `if`.
                (Some(shell), Some(node)) if owner == StepOwner::Job => {
                    check_shell(reader, node, &shell.value);
                }
                (_, None) if owner == StepOwner::Composite => {
                    let hint = "every `run` step of a composite action requires a shell, such as \
                         `shell: bash`";
                    reader.error_with_hint(fields.place, "`shell` is missing in this step", hint);
                }
                _ => (),
            }
            let working_directory = fields
                .get("working-directory")
                .and_then(|node| reader.text(node, "`working-directory`", texts));
            Some(StepKind::Run { script, shell, working_directory })
        }
        (None, Some(uses)) => {
            misplaced(reader, fields, "shell", "uses");
            misplaced(reader, fields, "working-directory", "uses");
            let action = reader.non_empty_literal(uses, "`uses`")?;
            check_action(reader, uses, &action);
            let first = reader.references.len();
            let with = fields.get("with").map(|node| env(reader, node, texts));
            // The input of `actions/github-script` is a script, so it is open to injection too.
            if action.to_ascii_lowercase().starts_with("actions/github-script@") {
                lint::injections(reader, first);
            }
            Some(StepKind::Uses { action, with: with.unwrap_or_default() })
        }
    }
}

fn misplaced(reader: &mut Reader<'_>, fields: &Fields<'_>, name: &str, beside: &str) {
    if let Some(place) = fields.key_place(name) {
        reader.error(place, format!("`{name}` cannot be used with `{beside}`"));
    }
}

/// Checks that `shell` is a known shell, a command template with `{0}`, or an expression.
pub(crate) fn check_shell(reader: &mut Reader<'_>, node: &Node, shell: &str) {
    const KNOWN: &[&str] = &["bash", "sh", "python", "pwsh"];
    const ELSEWHERE: &[&str] = &["cmd", "powershell"];
    let computed = shell.contains("${{");
    let is_among = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(shell));
    if computed || is_among(KNOWN) || shell.contains("{0}") {
        return;
    }
    if is_among(ELSEWHERE) {
        let message = format!("shell `{shell}` is only available on Windows");
        reader.warning(node.place, message, "the step fails on other operating systems");
        return;
    }
    reader.error_with_hint(
        node.place,
        format!("unknown shell `{shell}`"),
        "expected `bash`, `sh`, `python`, `pwsh`, or a command with `{0}` in place of the \
         script path",
    );
}

/// Validates and lints an action reference.
fn check_action(reader: &mut Reader<'_>, node: &Node, action: &str) {
    match action.parse() {
        Ok(ActionReference::Remote(remote)) => lint::unpinned(reader, node.place, &remote),
        Ok(ActionReference::Native { original, .. }) => {
            lint::unreleased_ref(reader, node.place, &original)
        }
        Ok(_) => (),
        Err(error) => reader.error_with_hint(node.place, error.to_string(), error.hint()),
    }
}

/// Parses an `env` or `with` mapping. Names may contain expressions, and a single expression may
/// supply the whole mapping.
pub(crate) fn env(
    reader: &mut Reader<'_>,
    node: &Node,
    allowed: allowed_contexts::Allowed,
) -> EnvLayer {
    const WHAT: &str = "`env` or `with`";
    if Reader::single_expression(node).is_some() {
        let text = reader.text(node, WHAT, allowed);
        return text.into_iter().map(|text| (INSERT.to_owned(), text)).collect();
    }
    let mut layer = Vec::new();
    for (key, value) in reader.mapping(node, WHAT).unwrap_or(&[]) {
        let Some(name) = reader.computed_name(key, "the key", allowed) else { continue };
        if is_insert(&name) && matches!(value.kind, Kind::Mapping(_)) {
            layer.extend(env(reader, value, allowed));
            continue;
        }
        if is_insert(&name) && Reader::single_expression(value).is_none() {
            reader.type_error(value, "the value of `${{ insert }}`", "a mapping or an expression");
            continue;
        }
        if let Some(text) = reader.text(value, &format!("`{name}`"), allowed) {
            layer.push((name, text));
        }
    }
    layer
}

fn id(reader: &mut Reader<'_>, node: &Node, names: &mut NameSet) -> Option<String> {
    let id = reader.non_empty_literal(node, "`id`")?;
    if !check_id(reader, node, &id) {
        return None;
    }
    if !names.insert(&id) {
        let message = format!("step id `{id}` is already used in this job");
        reader.error_with_hint(node.place, message, "step ids must be unique, ignoring case");
        return None;
    }
    Some(id)
}

/// Validates a step or job ID. Reports an error and returns false if the ID is invalid.
pub(crate) fn check_id(reader: &mut Reader<'_>, node: &Node, id: &str) -> bool {
    let hint =
        "an id must start with a letter or `_` and contain only letters, digits, `_` and `-`";
    if !is_identifier(id) {
        reader.error_with_hint(node.place, format!("invalid id `{id}`"), hint);
    } else if id.chars().count() >= ID_CHARS_MAX {
        let message = format!("id is too long: {} characters", id.chars().count());
        reader.error_with_hint(
            node.place,
            message,
            format!("use fewer than {ID_CHARS_MAX} characters"),
        );
    } else if id.starts_with("__") {
        let message = format!("id `{id}` must not start with `__`");
        reader.error_with_hint(node.place, message, "this prefix is reserved for generated ids");
    } else {
        return true;
    }
    false
}

/// Generates IDs such as `__run` and `__actions_checkout` for steps without one. Duplicates get a
/// numeric suffix, as in `__run_2`.
fn generate_ids(steps: &mut [ParsedStep], names: &mut NameSet) {
    let specs = steps.iter_mut().map(|step| &mut step.spec);
    // The highest suffix used so far for each base name.
    let mut counts = BTreeMap::new();
    for step in specs.filter(|step| step.id.is_empty()) {
        let base = match &step.kind {
            StepKind::Run { .. } => "__run".to_owned(),
            StepKind::Uses { action, .. } => format!("__{}", action_id(action)),
            StepKind::Wait { steps: None } => "__wait-all".to_owned(),
            StepKind::Wait { .. } => "__wait".to_owned(),
            StepKind::Cancel { .. } => "__cancel".to_owned(),
        };
        let mut id = base.clone();
        let count = counts.entry(base.clone()).or_insert(1);
        while !names.insert(&id) {
            *count += 1;
            id = format!("{base}_{count}");
        }
        step.id = id;
    }
}

/// Derives an ID from an action's repository or image, replacing characters that are invalid in
/// IDs.
fn action_id(action: &str) -> String {
    let repository;
    let name = if ["./", ".\\", "$/"].iter().any(|start| action.starts_with(start)) {
        "self"
    } else if let Some(image) = action.strip_prefix("docker://") {
        image
    } else {
        let name = action.split('@').next().unwrap_or(action);
        let parts = name.split(['/', '\\']).filter(|part| !part.is_empty());
        repository = parts.take(2).collect::<Vec<_>>().join("/");
        &repository
    };
    let sane = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' };
    name.chars().map(sane).take(ID_CHARS_MAX / 2).collect()
}
