//! Parses `on:`, including event filters and the inputs of `workflow_dispatch` and `workflow_call`.

use crate::expression::Value;
use crate::expression::template::has_expression;
use crate::glob::PATTERN_CHARS_MAX;
use crate::parse::name_suggestions::{NameSet, list};
use crate::parse::node_reader::{Fields, Reader};
use crate::parse::yaml::{Kind, Node};
use crate::parse::{allowed_contexts, lint};
use crate::workflow::{EventFilter, Input, InputKind, Trigger};

/// The schema of an event: its name, its activity types, and the filters that it accepts besides
/// `types`.
struct EventSchema {
    name: &'static str,
    types: &'static [&'static str],
    filters: &'static [&'static str],
}

const fn event(
    name: &'static str,
    types: &'static [&'static str],
    filters: &'static [&'static str],
) -> EventSchema {
    EventSchema { name, types, filters }
}

const BRANCHES: &[&str] = &["branches", "branches-ignore"];
const BRANCHES_AND_PATHS: &[&str] = &["branches", "branches-ignore", "paths", "paths-ignore"];
const PULL_REQUEST: &[&str] = &[
    "assigned",
    "unassigned",
    "labeled",
    "unlabeled",
    "opened",
    "edited",
    "closed",
    "reopened",
    "synchronize",
    "converted_to_draft",
    "locked",
    "unlocked",
    "enqueued",
    "dequeued",
    "milestoned",
    "demilestoned",
    "ready_for_review",
    "review_requested",
    "review_request_removed",
    "auto_merge_enabled",
    "auto_merge_disabled",
    "stacked",
];
const ISSUES: &[&str] = &[
    "opened",
    "edited",
    "deleted",
    "transferred",
    "pinned",
    "unpinned",
    "closed",
    "reopened",
    "assigned",
    "unassigned",
    "labeled",
    "unlabeled",
    "locked",
    "unlocked",
    "milestoned",
    "demilestoned",
    "field_added",
    "field_removed",
    "typed",
    "untyped",
];
const DISCUSSION: &[&str] = &[
    "created",
    "edited",
    "deleted",
    "transferred",
    "pinned",
    "unpinned",
    "labeled",
    "unlabeled",
    "locked",
    "unlocked",
    "category_changed",
    "answered",
    "unanswered",
];
const CHANGES: &[&str] = &["created", "edited", "deleted"];

/// All events in the supported version of the workflow language. `schedule`, `workflow_dispatch`
/// and `workflow_call` have their own keys, which are parsed separately.
const EVENTS: &[EventSchema] = &[
    event("branch_protection_rule", CHANGES, &[]),
    event("check_run", &["completed", "created", "rerequested", "requested_action"], &[]),
    event("check_suite", &["completed"], &[]),
    event("create", &[], &[]),
    event("delete", &[], &[]),
    event("deployment", &[], &[]),
    event("deployment_status", &[], &[]),
    event("discussion", DISCUSSION, &[]),
    event("discussion_comment", CHANGES, &[]),
    event("fork", &[], &[]),
    event("gollum", &[], &[]),
    event("image_version", &["created", "ready", "deleted"], &["names", "versions"]),
    event("issue_comment", CHANGES, &[]),
    event("issues", ISSUES, &[]),
    event("label", CHANGES, &[]),
    event("merge_group", &["checks_requested"], BRANCHES),
    event("milestone", &["created", "closed", "opened", "edited", "deleted"], &[]),
    event("page_build", &[], &[]),
    event("project", &["created", "closed", "reopened", "edited", "deleted"], &[]),
    event("project_card", &["created", "moved", "converted", "edited", "deleted"], &[]),
    event("project_column", &["created", "updated", "moved", "deleted"], &[]),
    event("public", &[], &[]),
    event("pull_request", PULL_REQUEST, BRANCHES_AND_PATHS),
    event("pull_request_comment", CHANGES, &[]),
    event("pull_request_review", &["submitted", "edited", "dismissed"], &[]),
    event("pull_request_review_comment", CHANGES, &[]),
    event("pull_request_target", PULL_REQUEST, BRANCHES_AND_PATHS),
    event(
        "push",
        &[],
        &["branches", "branches-ignore", "tags", "tags-ignore", "paths", "paths-ignore"],
    ),
    event("registry_package", &["published", "updated"], &[]),
    event(
        "release",
        &["published", "unpublished", "created", "edited", "deleted", "prereleased", "released"],
        &[],
    ),
    event("repository_dispatch", &[], &["types"]),
    event("schedule", &[], &[]),
    event("status", &[], &[]),
    event("watch", &["started"], &[]),
    event("workflow_call", &[], &[]),
    event("workflow_dispatch", &[], &[]),
    event(
        "workflow_run",
        &["requested", "completed", "in_progress"],
        &["workflows", "branches", "branches-ignore"],
    ),
];

/// Parses `on:` in any of its forms: a single event, a list or a mapping.
pub(crate) fn read(reader: &mut Reader<'_>, node: &Node) -> Vec<Trigger> {
    match &node.kind {
        Kind::Mapping(entries) => {
            entries.iter().filter_map(|(key, value)| trigger(reader, key, Some(value))).collect()
        }
        Kind::Sequence(items) if items.is_empty() => {
            reader.error(node.place, "`on` must contain at least one event");
            Vec::new()
        }
        _ => {
            let items = reader.one_or_more(node, "`on`");
            items.iter().filter_map(|item| trigger(reader, item, None)).collect()
        }
    }
}

/// Whether `name` is a GitHub Actions event.
pub fn is_event(name: &str) -> bool {
    EVENTS.iter().any(|event| event.name == name)
}

fn trigger(reader: &mut Reader<'_>, name: &Node, config: Option<&Node>) -> Option<Trigger> {
    let text = reader.non_empty_literal(name, "the event name")?;
    let Some(known) = EVENTS.iter().find(|event| event.name == text) else {
        let names: Vec<&str> = EVENTS.iter().map(|event| event.name).collect();
        let hint = reader.did_you_mean(&text, &names).unwrap_or_default();
        reader.error_with_hint(name.place, format!("unknown event `{text}`"), hint);
        return None;
    };
    let mut trigger = Trigger { event: text, ..Trigger::default() };
    // `push:` with no value is the event without filters.
    let mut config = config.filter(|config| !config.is_null()).cloned();
    config.iter_mut().filter(|_| known.name != "workflow_call").for_each(numbers_to_strings);
    match (known.name, &config) {
        ("schedule", Some(config)) => schedule(reader, config, &mut trigger),
        ("schedule", None) => {
            reader.error(name.place, "`schedule` requires a `cron` entry");
        }
        (_, None) => (),
        ("workflow_dispatch", Some(config)) => dispatch(reader, config, &mut trigger),
        ("workflow_call", Some(config)) => call(reader, config, &mut trigger),
        (_, Some(config)) => filters(reader, known, config, &mut trigger),
    }
    Some(trigger)
}

/// Replaces numbers with their source text, so that the branch `3.10` does not become `3.1`.
/// GitHub's schema does the same for `on` with `coerce-raw`.
fn numbers_to_strings(node: &mut Node) {
    match &mut node.kind {
        Kind::Scalar { value, digits: Some(digits), .. } => *value = Value::string(&**digits),
        Kind::Scalar { .. } => (),
        Kind::Sequence(items) => items.iter_mut().for_each(numbers_to_strings),
        Kind::Mapping(entries) => {
            entries.iter_mut().for_each(|(_, value)| numbers_to_strings(value))
        }
    }
}

/// Maximum number of unknown keys that are tolerated in one mapping.
const IGNORED_MAX: usize = 20;

/// Reads a mapping under an event, with warnings instead of errors for unknown keys. GitHub ignores
/// such keys, and many workflows have them.
///
/// Two keys remain errors: a misplaced `inputs`, as in the conformance tests of GitHub's language
/// services, and `<<`, which may hide filters.
fn lenient_fields<'n>(
    reader: &mut Reader<'_>,
    node: &'n Node,
    what: &str,
    known: &[&str],
) -> Option<Fields<'n>> {
    let keys = reader.mapping(node, what)?.iter().filter_map(|it| Some((it.0.place, it.0.text()?)));
    let unknown = keys.filter(|(_, name)| {
        !known.contains(&name.as_str())
            && !["inputs", "<<"].contains(&name.as_str())
            && !has_expression(name)
    });
    let unknown = Vec::from_iter(unknown.take(IGNORED_MAX));
    for (place, name) in &unknown {
        let hint = reader.did_you_mean(name, known).unwrap_or_else(|| "remove the key".to_owned());
        reader.warning(*place, format!("`{name}` in {what} has no effect, as on GitHub"), hint);
    }
    let all = known.iter().copied().chain(unknown.iter().map(|(_, name)| name.as_str()));
    reader.fields(node, what, &Vec::from_iter(all), &[])
}

fn filters(reader: &mut Reader<'_>, event: &EventSchema, config: &Node, trigger: &mut Trigger) {
    let what = format!("`{}`", event.name);
    let mut known = event.filters.to_vec();
    if !event.types.is_empty() {
        known.push("types");
    }
    let Some(fields) = lenient_fields(reader, config, &what, &known) else { return };
    for name in known {
        let Some(node) = fields.get(name) else { continue };
        // An empty filter is ignored. The exception is an empty `tags` without `branches`: ignoring
        // it would start a workflow that is meant for tags on every branch push.
        if node.is_null() && (name != "tags" || fields.get("branches").is_some()) {
            let place = fields.key_place(name).unwrap_or(node.place);
            reader.warning(place, format!("`{name}` is empty and has no effect"), "remove the key");
            continue;
        }
        let patterns = reader.non_empty_literals(node, &format!("`{name}`"));
        if name == "types" && !event.types.is_empty() {
            check_types(reader, event, node, &patterns);
        }
        if let Some(long) = patterns.iter().find(|one| one.chars().count() > PATTERN_CHARS_MAX) {
            let count = long.chars().count();
            let message = format!(
                "pattern is too long: {count} characters, the limit is {PATTERN_CHARS_MAX}"
            );
            reader.error(node.place, message);
        }
        trigger.filters.push(EventFilter { name: name.to_owned(), patterns });
    }
    check_exclusive_filters(reader, &fields, &what);
}

fn check_types(reader: &mut Reader<'_>, event: &EventSchema, node: &Node, types: &[String]) {
    for name in types {
        if !event.types.contains(&name.as_str()) {
            let hint = reader
                .did_you_mean(name, event.types)
                .unwrap_or_else(|| format!("valid types: {}", list(event.types.iter().copied())));
            let message = format!("unknown activity type `{name}` for `{}`", event.name);
            reader.warning(node.place, message, hint);
        }
    }
}

/// Warns if a filter and its `-ignore` counterpart are both set.
fn check_exclusive_filters(reader: &mut Reader<'_>, fields: &Fields<'_>, what: &str) {
    for (name, ignore) in
        [("branches", "branches-ignore"), ("tags", "tags-ignore"), ("paths", "paths-ignore")]
    {
        if let (Some(_), Some(place)) = (fields.get(name), fields.key_place(ignore)) {
            reader.warning(
                place,
                format!(
                    "{what} has both `{name}` and `{ignore}`, but GitHub allows only one of them"
                ),
                format!("use only `{name}`, and prefix the patterns to exclude with `!`"),
            );
        }
    }
}

fn schedule(reader: &mut Reader<'_>, config: &Node, trigger: &mut Trigger) {
    let (mut patterns, mut zones) = (Vec::new(), Vec::new());
    for item in reader.sequence(config, "`schedule`").unwrap_or(&[]) {
        let Some(fields) = lenient_fields(reader, item, "`schedule`", &["cron", "timezone"]) else {
            continue;
        };
        let zone =
            fields.get("timezone").and_then(|zone| reader.non_empty_literal(zone, "`timezone`"));
        let Some(node) = fields.get("cron") else {
            reader.error(item.place, "`cron` is missing");
            continue;
        };
        let Some(cron) = reader.non_empty_literal(node, "`cron`") else { continue };
        if !is_cron(&cron) {
            let message = format!("invalid cron expression `{cron}`");
            let hint = "expected five fields: minute, hour, day of month, month, day of week";
            reader.error_with_hint(node.place, message, hint);
        }
        lint::cron_out_of_range(reader, node.place, &cron);
        patterns.push(cron);
        zones.push(zone.unwrap_or_default());
    }
    trigger.filters.push(EventFilter { name: "cron".to_owned(), patterns });
    if zones.iter().any(|zone| !zone.is_empty()) {
        trigger.filters.push(EventFilter { name: "timezone".to_owned(), patterns: zones });
    }
}

/// Whether `text` has five fields that use only cron characters.
fn is_cron(text: &str) -> bool {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let good = |c: char| c.is_ascii_alphanumeric() || "*/,-?#".contains(c);
    fields.len() == 5 && fields.iter().all(|field| field.chars().all(good))
}

fn dispatch(reader: &mut Reader<'_>, config: &Node, trigger: &mut Trigger) {
    let Some(fields) = lenient_fields(reader, config, "`workflow_dispatch`", &["inputs"]) else {
        return;
    };
    if let Some(node) = fields.get("inputs").filter(|node| !node.is_null()) {
        trigger.inputs = inputs(reader, node, false);
    }
}

fn call(reader: &mut Reader<'_>, config: &Node, trigger: &mut Trigger) {
    let known = ["inputs", "secrets", "outputs"];
    let Some(fields) = reader.fields(config, "`workflow_call`", &known, &[]) else { return };
    if let Some(node) = fields.get("inputs").filter(|node| !node.is_null()) {
        trigger.inputs = inputs(reader, node, true);
    }
    if let Some(node) = fields.get("secrets").filter(|node| !node.is_null()) {
        for (key, value) in reader.mapping(node, "`secrets`").unwrap_or(&[]) {
            let Some(name) = reader.non_empty_literal(key, "the secret name") else { continue };
            lint::reserved_secret(reader, key.place, &name);
            let known = ["description", "required"];
            let fields =
                (!value.is_null()).then(|| reader.fields(value, "the secret", &known, &[]));
            let required = fields.flatten().is_some_and(|it| reader.flag(&it, "required"));
            trigger.secrets.push((name, required));
        }
    }
    if let Some(node) = fields.get("outputs").filter(|node| !node.is_null()) {
        for (key, value) in reader.mapping(node, "`outputs`").unwrap_or(&[]) {
            let known = ["description", "value"];
            let Some(name) = reader.non_empty_literal(key, "the output name") else { continue };
            let Some(fields) = reader.fields(value, "the output", &known, &[]) else { continue };
            match fields.get("value") {
                Some(value) => {
                    let text = reader.text(value, "`value`", allowed_contexts::CALL_OUTPUT);
                    trigger.outputs.extend(text.map(|text| (name, text)));
                }
                None => reader.error(value.place, "`value` is missing"),
            }
        }
    }
}

const INPUT_KEYS: &[&str] =
    &["description", "type", "required", "default", "options", "deprecationMessage"];

fn inputs(reader: &mut Reader<'_>, node: &Node, called: bool) -> Vec<Input> {
    let (mut inputs, mut names) = (Vec::new(), NameSet::default());
    for (key, value) in reader.mapping(node, "`inputs`").unwrap_or(&[]) {
        let Some(name) = reader.non_empty_literal(key, "the input name") else { continue };
        if !names.insert(&name) {
            reader.error(key.place, format!("input `{name}` is already defined"));
        }
        if value.is_null() && !called {
            inputs.push(Input { name, ..Input::default() });
            continue;
        }
        let fields = match called {
            true => reader.fields(value, "the input", INPUT_KEYS, &[]),
            false => lenient_fields(reader, value, "the input", INPUT_KEYS),
        };
        inputs.extend(fields.and_then(|fields| input(reader, name, &fields, called)));
    }
    inputs
}

fn input(
    reader: &mut Reader<'_>,
    name: String,
    fields: &Fields<'_>,
    called: bool,
) -> Option<Input> {
    let kind = match fields.get("type") {
        Some(node) => input_kind(reader, node, called)?,
        None if called => {
            reader.error(fields.place, format!("`type` is missing in input `{name}`"));
            return None;
        }
        None => InputKind::String,
    };
    let description = fields.get("description").and_then(Node::text).unwrap_or_default();
    // For `workflow_dispatch`, GitHub accepts a quoted boolean. Only its editor flags the quotes.
    let required = match fields.get("required").and_then(Node::text).as_deref() {
        Some(text @ ("true" | "false")) if !called => text == "true",
        _ => reader.flag(fields, "required"),
    };
    let options = fields.get("options").map(|node| {
        let options = reader.one_or_more(node, "`options`").iter();
        Vec::from_iter(options.filter_map(|option| reader.literal(option, "`options`")))
    });
    if kind == InputKind::Choice && options.as_ref().is_none_or(Vec::is_empty) {
        let message = format!("input `{name}` has type `choice` but no `options`");
        reader.error(fields.place, message);
    }
    let options = options.unwrap_or_default();
    let default = fields.get("default").filter(|node| !node.is_null());
    let default = default.and_then(|node| default_value(reader, node, kind, &options, called));
    Some(Input { name, description, kind, required, default, options })
}

fn input_kind(reader: &mut Reader<'_>, node: &Node, called: bool) -> Option<InputKind> {
    let text = reader.non_empty_literal(node, "`type`")?;
    let kind = match text.as_str() {
        "string" => Some(InputKind::String),
        "boolean" => Some(InputKind::Boolean),
        "number" => Some(InputKind::Number),
        "choice" if !called => Some(InputKind::Choice),
        "environment" if !called => Some(InputKind::Environment),
        _ => None,
    };
    if kind.is_some() {
        return kind;
    }
    let message = format!("unknown input type `{text}`");
    if called {
        let hint = "expected `string`, `boolean` or `number`";
        reader.error_with_hint(node.place, message, hint);
        return None;
    }
    // GitHub accepts any type name, and shows a text field for unknown types.
    let hint = "the input is treated as `string`; the other types are `boolean`, `number`, \
                `choice` and `environment`";
    reader.warning(node.place, message, hint);
    Some(InputKind::String)
}

fn default_value(
    reader: &mut Reader<'_>,
    node: &Node,
    kind: InputKind,
    options: &[String],
    called: bool,
) -> Option<serde_json::Value> {
    let Kind::Scalar { value, .. } = &node.kind else {
        reader.type_error(node, "`default`", "a string, a boolean or a number");
        return None;
    };
    let text = value.to_text();
    if called && has_expression(&text) {
        reader.text(node, "`default`", allowed_contexts::INPUT_DEFAULT);
        return Some(text.into());
    }
    let fits = match kind {
        InputKind::Boolean => matches!(value, Value::Bool(_)) || text == "true" || text == "false",
        InputKind::Number => !value.to_number().is_nan(),
        InputKind::Choice => options.is_empty() || options.contains(&text),
        InputKind::String | InputKind::Environment => true,
    };
    if !fits {
        let wanted = match kind {
            InputKind::Boolean => "`true` or `false`".to_owned(),
            InputKind::Number => "a number".to_owned(),
            _ => format!("one of {}", list(options.iter().map(String::as_str))),
        };
        let message = format!("`default` must be {wanted}, found `{text}`");
        match called {
            true => reader.error(node.place, message),
            false => reader.warning(node.place, message, "the default is ignored"),
        }
        return None;
    }
    Some(match kind {
        InputKind::Boolean => (text == "true").into(),
        InputKind::Number if called => Value::Number(value.to_number()).to_json(),
        InputKind::Number | InputKind::String | InputKind::Choice | InputKind::Environment => {
            text.into()
        }
    })
}
