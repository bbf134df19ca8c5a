//! Parses and validates `action.yml` files.

use super::name_suggestions::NameSet;
use super::node_reader::{Fields, Reader};
use super::sections::step::{self, StepOwner};
use super::yaml::Node;
use super::{allowed_contexts, decode, lint, root};
use crate::Diagnostic;
use crate::action_metadata::{Action, ActionImage, ActionInput, Runs, Stages};
use crate::job::Text;

/// Hint that describes the minimum content of an action.
const MINIMUM_HINT: &str =
    "an action requires at least `runs`, as in `runs: {using: node24, main: index.js}`";

/// The `using` values for JavaScript actions. They all run on the agent's single Node.js
/// installation.
const NODE_RUNTIMES: &[&str] = &["node12", "node16", "node20", "node24"];

/// Parses and validates an `action.yml`.
///
/// # Errors
///
/// Returns the errors in file order.
pub fn parse_action(file: &str, text: &[u8]) -> Result<Action, Vec<Diagnostic>> {
    read(file, text, |_, _| ()).map(|(action, _)| action)
}

/// Validates an `action.yml` and returns the warnings for its author.
///
/// # Errors
///
/// Same as [`parse_action`].
pub fn check_action(file: &str, text: &[u8]) -> Result<Vec<Diagnostic>, Vec<Diagnostic>> {
    read(file, text, check_references).map(|(_, warnings)| warnings)
}

/// Warns about expressions that refer to undefined inputs or steps.
fn check_references(reader: &mut Reader<'_>, action: &Action) {
    let inputs = Vec::from_iter(action.inputs.iter().map(|input| input.name.as_str()));
    for (place, name) in lint::unknown(reader, 0, "inputs", &inputs) {
        let hint = reader
            .did_you_mean(&name, &inputs)
            .unwrap_or_else(|| "declare the input in `inputs`".to_owned());
        reader.warning(place, format!("the action has no input `{name}`"), hint);
    }
    if let Runs::Composite { steps } = &action.runs {
        lint::unknown_steps(reader, 0, steps.iter());
    }
}

fn read(
    file: &str,
    text: &[u8],
    check: fn(&mut Reader<'_>, &Action),
) -> Result<(Action, Vec<Diagnostic>), Vec<Diagnostic>> {
    let text = decode(file, text)?;
    let root = root(file, text, MINIMUM_HINT)?;
    let mut reader = Reader::new(file, text);
    let action = action(&mut reader, &root).inspect(|action| check(&mut reader, action));
    match action {
        Some(action) if reader.errors.is_empty() => Ok((action, reader.into_errors())),
        _ => {
            let mut errors = reader.into_errors();
            errors.retain(|error| !error.warning);
            Err(errors)
        }
    }
}

fn action(reader: &mut Reader<'_>, root: &Node) -> Option<Action> {
    reader.mapping(root, "an action")?;
    // Other top-level keys are ignored, because only marketplace listings use them.
    let get = |name: &str| root.member(name);
    let Some(runs) = get("runs") else {
        reader.error_with_hint(root.place, "`runs` is missing", MINIMUM_HINT);
        return None;
    };
    Some(Action {
        name: get("name").and_then(Node::text).unwrap_or_default(),
        inputs: get("inputs").map(|node| inputs(reader, node)).unwrap_or_default(),
        outputs: get("outputs").map(|node| outputs(reader, node)).unwrap_or_default(),
        runs: self::runs(reader, runs)?,
    })
}

/// Warns about `${{ }}` in a `description`, which GitHub's runner evaluates without any contexts.
fn description(reader: &mut Reader<'_>, of: &Node) {
    let said = of.member("description");
    if let Some(node) = said.filter(|node| node.text().is_some_and(|text| text.contains("${{"))) {
        let message = "GitHub rejects an action whose `description` uses a context inside `${{ }}`";
        reader.warning(node.place, message, "write the example without the braces");
    }
}

fn inputs(reader: &mut Reader<'_>, node: &Node) -> Vec<ActionInput> {
    let (mut inputs, mut names) = (Vec::new(), NameSet::default());
    if node.is_null() {
        return inputs;
    }
    for (key, value) in reader.mapping(node, "`inputs`").unwrap_or(&[]) {
        let Some(name) = reader.non_empty_literal(key, "the input name") else { continue };
        if !names.insert(&name) {
            reader.error(key.place, format!("input `{name}` is already defined"));
        }
        let mut input = ActionInput { name, default: None, deprecation: None };
        if !value.is_null() {
            let what = format!("input `{}`", input.name);
            let Some(entries) = reader.mapping(value, &what) else { continue };
            description(reader, value);
            // Match these keys case-insensitively, as GitHub's runner does.
            let get = |name: &str| {
                let is_it =
                    |key: &Node| key.text().is_some_and(|key| key.eq_ignore_ascii_case(name));
                entries.iter().find(|(key, _)| is_it(key)).map(|(_, value)| value)
            };
            input.default = get("default")
                .and_then(|node| reader.text(node, "`default`", allowed_contexts::ACTION_DEFAULT));
            input.deprecation = get("deprecationMessage").and_then(Node::text);
        }
        inputs.push(input);
    }
    inputs
}

fn outputs(reader: &mut Reader<'_>, node: &Node) -> Vec<(String, Text)> {
    let mut outputs = Vec::new();
    if node.is_null() {
        return outputs;
    }
    for (key, value) in reader.mapping(node, "`outputs`").unwrap_or(&[]) {
        let Some(name) = reader.non_empty_literal(key, "the output name") else { continue };
        if value.is_null() || reader.mapping(value, &format!("output `{name}`")).is_none() {
            continue;
        }
        description(reader, value);
        let Some(value) = value.member("value") else { continue };
        if let Some(text) = reader.text(value, "`value`", allowed_contexts::COMPOSITE_OUTPUT) {
            outputs.push((name, text));
        }
    }
    outputs
}

fn runs(reader: &mut Reader<'_>, node: &Node) -> Option<Runs> {
    reader.mapping(node, "`runs`")?;
    let Some(using) = node.member("using") else {
        reader.error_with_hint(node.place, "`using` is missing in `runs`", MINIMUM_HINT);
        return None;
    };
    let name = reader.non_empty_literal(using, "`using`")?.to_lowercase();
    match name.as_str() {
        "composite" => composite(reader, node),
        "docker" => docker_runs(reader, node),
        name if NODE_RUNTIMES.contains(&name) => node_runs(reader, node, name[4..].parse().ok()?),
        _ => {
            let message = format!("unsupported value `{name}` for `using`");
            let hint = "expected `node24`, `node20`, `composite` or `docker`";
            reader.error_with_hint(using.place, message, hint);
            None
        }
    }
}

fn composite(reader: &mut Reader<'_>, node: &Node) -> Option<Runs> {
    let fields = reader.fields(node, "`runs` of a composite action", &["using", "steps"], &[])?;
    let Some(steps) = fields.get("steps") else {
        reader.error(node.place, "`steps` is missing in `runs`");
        return None;
    };
    let steps = step::read(reader, steps, StepOwner::Composite);
    Some(Runs::Composite { steps: steps.into_iter().map(|step| step.spec).collect() })
}

fn node_runs(reader: &mut Reader<'_>, node: &Node, release: u32) -> Option<Runs> {
    let known = ["using", "main", "pre", "pre-if", "post", "post-if"];
    let fields = reader.fields(node, "`runs` of a JavaScript action", &known, &[])?;
    let Some(main) = fields.get("main") else {
        reader.error_with_hint(
            node.place,
            "`main` is missing in `runs`",
            "set `main` to the script to run",
        );
        return None;
    };
    let main = reader.non_empty_literal(main, "`main`")?;
    Some(Runs::Node(Stages { main, node: release, ..stages(reader, &fields, ["pre", "post"]) }))
}

fn docker_runs(reader: &mut Reader<'_>, node: &Node) -> Option<Runs> {
    const STAGES: [&str; 2] = ["pre-entrypoint", "post-entrypoint"];
    let known = ["using", "image", "entrypoint", "args", "env", "pre-if", "post-if"];
    let known = [&known[..], &STAGES].concat();
    let fields = reader.fields(node, "`runs` of a Docker action", &known, &[])?;
    let Some(image) = fields.get("image") else {
        let hint = "expected `Dockerfile` or `docker://IMAGE`";
        reader.error_with_hint(node.place, "`image` is missing in `runs`", hint);
        return None;
    };
    let image = reader.non_empty_literal(image, "`image`")?;
    let args = fields.get("args").map(|node| {
        let items = reader.sequence(node, "`args`").unwrap_or_default();
        let text = |item| reader.text(item, "`args`", allowed_contexts::IMAGE);
        items.iter().filter_map(text).collect()
    });
    let env = fields.get("env").map(|node| step::env(reader, node, allowed_contexts::IMAGE));
    let main =
        fields.get("entrypoint").and_then(|node| reader.non_empty_literal(node, "`entrypoint`"));
    let image = ActionImage { image, args, env: env.unwrap_or_default() };
    let main = main.unwrap_or_default();
    Some(Runs::Docker(image, Stages { main, ..stages(reader, &fields, STAGES) }))
}

/// Parses an action's pre and post stages. `names` holds the keys of those two stages.
fn stages(reader: &mut Reader<'_>, fields: &Fields<'_>, names: [&str; 2]) -> Stages {
    let [pre, post] = names.map(|name| {
        let node = fields.get(name)?;
        reader.non_empty_literal(node, &format!("`{name}`"))
    });
    let [pre_if, post_if] = ["pre-if", "post-if"].map(|name| {
        let node = fields.get(name)?;
        reader.condition(node, allowed_contexts::ACTION_IF)
    });
    Stages { main: String::new(), pre, pre_if, post, post_if, node: 0 }
}
