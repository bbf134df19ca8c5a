//! Parses and checks the `cache` setting of steps, jobs and workflows.

use steading_model::parse_duration_s;

use crate::expression::Value;
use crate::glob::PATTERN_CHARS_MAX;
use crate::job::credentials::reads_secret;
use crate::job::{CacheSpec, StepKind};
use crate::parse::node_reader::{CACHE_KEYS, Fields, Reader};
use crate::parse::parsed_job::ParsedJob;
use crate::parse::yaml::{Kind, Node, SourcePosition};
use crate::workflow::CacheDefault;
use crate::workflow::Pipeline;

/// Default lifetime, in seconds, of the cached result of a step that uses the network.
const NETWORK_MAX_AGE_S: u64 = 24 * 3_600;

/// The keys of `cache` that a job or a workflow can set.
const DEFAULT_KEYS: [&str; 3] = ["ignore", "env", "network"];

/// Maximum total size of a default's `ignore` and `env` entries, which are copied into every step.
const DEFAULT_BYTES_MAX: usize = 4 << 10;

/// Parses a step's `cache:`. Returns `None` for `false` or an invalid value.
pub(super) fn for_step(reader: &mut Reader<'_>, node: &Node) -> Option<CacheSpec> {
    if let Some(cached) = as_bool(node) {
        return cached.then(CacheSpec::whole_workspace);
    }
    let fields = fields(reader, node)?;
    let mut inputs = workspace_patterns(reader, &fields, "inputs");
    let (has_inputs, has_outputs) =
        (fields.get("inputs").is_some(), fields.get("outputs").is_some());
    if has_outputs && !has_inputs {
        inputs.push("**".to_owned());
    }
    Some(CacheSpec {
        whole: !has_inputs && !has_outputs,
        inputs,
        outputs: workspace_patterns(reader, &fields, "outputs"),
        tools: strings(reader, &fields, "tools"),
        secrets: strings(reader, &fields, "secrets"),
        strict: reader.flag(&fields, "strict"),
        isolation_optional: fields.get("isolation").is_some_and(|node| isolation(reader, node)),
        ..common(reader, &fields)
    })
}

/// Parses the `cache:` of a job or a workflow. Returns `None` for an invalid value.
pub(super) fn default(reader: &mut Reader<'_>, node: &Node) -> Option<CacheDefault> {
    let spec = match as_bool(node) {
        Some(false) => return Some(CacheDefault::Off),
        Some(true) => CacheSpec::whole_workspace(),
        None => {
            let fields = fields(reader, node)?;
            for name in CACHE_KEYS.iter().filter(|name| !DEFAULT_KEYS.contains(name)) {
                let Some(place) = fields.key_place(name) else { continue };
                reader.error_with_hint(
                    place,
                    format!("`cache.{name}` can only be set on a step"),
                    "the `cache` of a job or a workflow accepts `ignore`, `env` and `network`",
                );
            }
            common(reader, &fields)
        }
    };
    let bytes = spec.inherited_bytes();
    if bytes > DEFAULT_BYTES_MAX {
        let message = format!(
            "`ignore` and `env` are too long: {bytes} bytes, the limit is {DEFAULT_BYTES_MAX}"
        );
        reader.error(node.place, message);
    }
    Some(CacheDefault::On(Box::new(spec)))
}

/// Checks that only `run` steps have cache settings, and warns about settings that a secret makes
/// ineffective. Call this after applying the overlay, which can enable caching.
pub(crate) fn check(reader: &mut Reader<'_>, pipeline: &Pipeline, jobs: &[ParsedJob]) {
    const MOVE_SECRET: &str = "set the secret only in the `env` of the steps that need it";
    for ParsedJob { job, steps } in jobs {
        let has_default = !steps.is_empty() && pipeline.cache_default(job, None).is_some();
        if !has_default && steps.iter().all(|step| step.spec.cache.is_none()) {
            continue;
        }
        let shares_secret = pipeline.gives_secret_to_every_step(job);
        if has_default && shares_secret {
            let place = SourcePosition { line: job.line, column: job.column };
            let message =
                format!("job `{}` is not cached, because all its steps receive a secret", job.key);
            reader.warning(place, message, MOVE_SECRET);
        }
        for step in steps {
            let Some(cache) = &step.spec.cache else { continue };
            if !matches!(step.spec.kind, StepKind::Run { .. }) {
                let message = "`cache` can only be set on a `run` step, not on a `uses` step";
                reader.error(step.place, message);
            } else if cache.secrets.is_empty()
                && (shares_secret || reads_secret(&(&step.spec.kind, &step.spec.env)))
            {
                let message = "this step is not cached, because it receives a secret";
                reader.warning(step.place, message, MOVE_SECRET);
            }
        }
    }
}

/// Whether `node` is the literal `true` or `false`.
pub(super) const fn as_bool(node: &Node) -> Option<bool> {
    match node.kind {
        Kind::Scalar { value: Value::Bool(value), .. } => Some(value),
        _ => None,
    }
}

fn fields<'n>(reader: &mut Reader<'_>, node: &'n Node) -> Option<Fields<'n>> {
    if !matches!(node.kind, Kind::Mapping(_)) {
        reader.type_error(node, "`cache`", "`true`, `false` or a mapping");
        return None;
    }
    reader.fields(node, "`cache`", CACHE_KEYS, &["mounts", "scope"])
}

/// Parses the keys in [`DEFAULT_KEYS`].
fn common(reader: &mut Reader<'_>, fields: &Fields<'_>) -> CacheSpec {
    let network = fields.get("network");
    CacheSpec {
        env: strings(reader, fields, "env"),
        ignore: ignore(reader, fields),
        network_max_age_s: network.and_then(|node| network_max_age_s(reader, node)),
        blocks_network: network.and_then(as_bool) == Some(false),
        ..CacheSpec::whole_workspace()
    }
}

fn strings(reader: &mut Reader<'_>, fields: &Fields<'_>, name: &str) -> Vec<String> {
    let node = fields.get(name);
    node.map(|node| reader.non_empty_literals(node, &format!("`{name}`"))).unwrap_or_default()
}

fn ignore(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Vec<String> {
    let entries = strings(reader, fields, "ignore");
    let place = fields.get("ignore").map_or(fields.place, |node| node.place);
    for entry in &entries {
        if entry.chars().count() > PATTERN_CHARS_MAX {
            let message = format!("an entry of `ignore` has over {PATTERN_CHARS_MAX} characters");
            reader.error(place, message);
        } else if let Err(problem) = check_ignore_entry(entry) {
            reader.error_with_hint(
                place,
                format!("invalid entry `{entry}` in `ignore`: {problem}"),
                "use a variable name, or a path pattern such as `logs/**`, `~/.cache` or `/tmp/*`",
            );
        }
    }
    entries
}

fn check_ignore_entry(entry: &str) -> Result<(), String> {
    let path = entry.strip_prefix("~/").unwrap_or(entry);
    if entry == "~" || path.split('/').all(|part| matches!(part.trim(), "" | ".")) {
        return Err("it names no file, subdirectory or variable".to_owned());
    }
    if entry.starts_with('!') {
        return Err("`!` is not supported".to_owned());
    }
    if path.split('/').any(|part| part == "..") {
        return Err("`..` is not allowed".to_owned());
    }
    globset::Glob::new(path).map(drop).map_err(|error| error.kind().to_string())
}

/// Parses `isolation:`, which is accepted for compatibility. Returns true for `optional`.
fn isolation(reader: &mut Reader<'_>, node: &Node) -> bool {
    match node.text().as_deref() {
        Some("optional") => true,
        Some("required") => false,
        _ => {
            reader.type_error(node, "`isolation`", "`required` or `optional`");
            false
        }
    }
}

/// Parses patterns, which must be relative paths that stay inside the workspace.
fn workspace_patterns(reader: &mut Reader<'_>, fields: &Fields<'_>, name: &str) -> Vec<String> {
    let patterns = strings(reader, fields, name);
    let place = fields.get(name).map_or(fields.place, |node| node.place);
    for pattern in &patterns {
        let path = pattern.strip_prefix(['!', '?']).unwrap_or(pattern);
        let leaves = path.split('/').any(|part| part == "..");
        if path.is_empty() || path.starts_with('/') || leaves {
            let message = format!("pattern `{pattern}` in `{name}` points outside the workspace");
            reader.error_with_hint(place, message, "use a path relative to the workspace");
        }
        if name == "inputs" && pattern.starts_with('?') {
            let message =
                format!("invalid input `{pattern}`: only `outputs` can be marked optional");
            reader.error_with_hint(
                place,
                message,
                "remove the `?`; a missing input is not an error",
            );
        }
    }
    patterns
}

fn network_max_age_s(reader: &mut Reader<'_>, node: &Node) -> Option<u64> {
    if let Some(used) = as_bool(node) {
        return used.then_some(NETWORK_MAX_AGE_S);
    }
    let fields = reader.fields(node, "`network`", &["max-age"], &[])?;
    let age = fields.get("max-age")?;
    let seconds = age.text().as_deref().and_then(parse_duration_s).filter(|&seconds| seconds > 0);
    if seconds.is_none() {
        reader.error(age.place, "`max-age` must be a duration, such as `30m`, `24h` or `7d`");
    }
    seconds
}
