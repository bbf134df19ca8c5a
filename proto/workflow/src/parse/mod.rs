//! Parses a workflow file into a [`Pipeline`].
//!
//! The parser reads the YAML, validates each key, and then checks the constraints that span several
//! keys.

mod action_metadata;
mod allowed_contexts;
mod call_resolver;
mod context_references;
mod forge_job;
mod lint;
mod lock_file;
mod name_suggestions;
mod needs_graph;
mod node_reader;
mod parsed_job;
mod sections;
#[cfg(test)]
mod tests;
mod yaml;

use std::collections::BTreeMap;

use steading_model::limits::{JOBS_PER_RUN_MAX, PIPELINE_BYTES_MAX};

use crate::Diagnostic;
use crate::action_reference::LockedCommits;
use crate::job::import_spec::OVERLAY_FILE;
use crate::workflow::Pipeline;
pub use action_metadata::{check_action, parse_action};
use call_resolver::CallResolver;
pub use call_resolver::{calls, gather_called_workflows};
pub use forge_job::{ForgePipeline, convert_forge_action, convert_forge_job};
use lock_file::LockFile;
pub use lock_file::{LOCK_FILE, count_workflows};
pub use name_suggestions::did_you_mean;
pub use name_suggestions::suggest_label;
use node_reader::{Fields, Reader, diagnostic};
use parsed_job::ParsedJob;
pub use sections::steading_settings::NOT_FOR_GITHUB;
pub use sections::trigger::is_event;
use yaml::{Node, SourcePosition};

/// The source text of reusable workflows, keyed by repository path or by `OWNER/REPO/PATH@REF`.
pub type CalledWorkflows = BTreeMap<String, String>;

/// A successfully parsed workflow and its warnings.
#[derive(Clone, Debug, PartialEq)]
pub struct Parsed {
    pub pipeline: Pipeline,
    pub warnings: Vec<Diagnostic>,
}

/// Parses any YAML document into JSON, with every non-null scalar as a string. The limits for
/// workflow files apply.
///
/// # Errors
///
/// Returns a message in the form `LINE:COLUMN: message`.
pub fn yaml_to_json_strings(text: &str) -> Result<serde_json::Value, String> {
    fn json(node: &Node) -> serde_json::Value {
        match &node.kind {
            yaml::Kind::Scalar { .. } if node.is_null() => serde_json::Value::Null,
            yaml::Kind::Scalar { .. } => node.text().into(),
            yaml::Kind::Sequence(items) => items.iter().map(json).collect(),
            yaml::Kind::Mapping(all) => {
                all.iter().map(|(key, it)| (key.text().unwrap_or_default(), json(it))).collect()
            }
        }
    }
    let read = yaml::read(text)
        .map_err(|it| format!("{}:{}: {}", it.place.line, it.place.column, it.message))?;
    Ok(read.as_ref().map(json).unwrap_or_default())
}

/// Parses and validates a workflow that calls no reusable workflows. `overlay` is the content of
/// `.steading/overlay.yml`.
///
/// # Errors
///
/// Returns the errors in file order, followed by the warnings.
pub fn parse(
    file: &str,
    pipeline: &[u8],
    overlay: Option<&[u8]>,
) -> Result<Parsed, Vec<Diagnostic>> {
    parse_with(file, pipeline, overlay, &CalledWorkflows::new())
}

/// Like [`parse`], but resolves reusable workflows from `called`. See [`calls`].
///
/// # Errors
///
/// Same as [`parse`]. An error in a called workflow carries that workflow's file name.
pub fn parse_with(
    file: &str,
    pipeline: &[u8],
    overlay: Option<&[u8]>,
    called: &CalledWorkflows,
) -> Result<Parsed, Vec<Diagnostic>> {
    parse_all(file, pipeline, overlay, (called, true))
}

/// Like [`parse_with`], but tolerates missing workflows from other repositories. Use this to check
/// a workflow without running it.
///
/// # Errors
///
/// Same as [`parse_with`].
pub fn parse_local_only(
    file: &str,
    pipeline: &[u8],
    overlay: Option<&[u8]>,
    called: &CalledWorkflows,
) -> Result<Parsed, Vec<Diagnostic>> {
    parse_all(file, pipeline, overlay, (called, false))
}

fn parse_all(
    file: &str,
    pipeline: &[u8],
    overlay: Option<&[u8]>,
    (called, require_remote): (&CalledWorkflows, bool),
) -> Result<Parsed, Vec<Diagnostic>> {
    let lock = LockFile::find(called, LOCK_FILE)?;
    let (mut parsed, mut warnings) = read_file(file, pipeline, overlay, lock.commits_for(file))?;
    if parsed.jobs.iter().any(|job| job.call.is_some()) {
        let mut library = CallResolver::new(called, overlay, &lock);
        library.require_remote = require_remote;
        library.complete(&mut parsed, pipeline.len())?;
        warnings.append(&mut library.warnings);
    }
    Ok(Parsed { pipeline: parsed, warnings })
}

/// Parses one file without resolving its reusable workflows. Returns the workflow and its warnings.
fn read_file(
    file: &str,
    pipeline: &[u8],
    overlay: Option<&[u8]>,
    locked: Option<&LockedCommits>,
) -> Result<(Pipeline, Vec<Diagnostic>), Vec<Diagnostic>> {
    let text = decode(file, pipeline)?;
    let root = root(file, text, MINIMUM_HINT)?;
    let mut reader = Reader::new(file, text);
    reader.locked = locked;
    let (mut parsed, mut jobs) = workflow(&mut reader, &root);
    (parsed.locked, parsed.expanded_bytes) = (reader.locked.cloned(), root.expanded_bytes());
    if let Some(overlay) = overlay {
        let text = decode(OVERLAY_FILE, overlay)?;
        if let Some(root) = tree(OVERLAY_FILE, text)? {
            parsed.expanded_bytes += root.expanded_bytes();
            let mut overlay = Reader::new(OVERLAY_FILE, text);
            sections::steading_settings::apply_overlay(
                &mut overlay,
                &root,
                file,
                &mut parsed,
                &mut jobs,
            );
            reader.errors.append(&mut overlay.errors);
            reader.warnings.append(&mut overlay.warnings);
        }
    }
    sections::cache_settings::check(&mut reader, &parsed, &jobs);
    file.clone_into(&mut parsed.file);
    parsed.jobs = jobs.into_iter().map(finish).collect();
    needs_graph::check(&mut reader, &mut parsed.jobs);
    if reader.errors.is_empty() {
        Ok((parsed, reader.into_warnings()))
    } else {
        Err(reader.into_errors())
    }
}

/// Checks the overlay file (`.steading/overlay.yml`) on its own, and warns about sections for
/// unknown files. The contents of each section are checked when its workflow is parsed.
///
/// `files` lists the known workflows, including the called workflows of other repositories as
/// `OWNER/REPO/PATH@REF`. `exists` tests for any other file in the repository, because a workflow
/// may be in any directory.
///
/// # Errors
///
/// Fails if the overlay is not a mapping keyed by file name.
pub fn check_overlay(
    overlay: &[u8],
    files: &[String],
    exists: &dyn Fn(&str) -> bool,
) -> Result<Vec<Diagnostic>, Vec<Diagnostic>> {
    let text = decode(OVERLAY_FILE, overlay)?;
    let mut reader = Reader::new(OVERLAY_FILE, text);
    if let Some(root) = tree(OVERLAY_FILE, text)? {
        sections::steading_settings::check_sections(&mut reader, &root, files, exists);
    }
    if reader.errors.is_empty() { Ok(reader.into_warnings()) } else { Err(reader.into_errors()) }
}

fn finish(parsed: ParsedJob) -> crate::workflow::Job {
    let mut job = parsed.job;
    let uncached = parsed.steps.iter().filter(|step| step.opts_out_of_cache);
    job.uncached_steps = uncached.map(|step| step.spec.id.clone()).collect();
    job.steps = parsed.steps.into_iter().map(|step| step.spec).collect();
    job
}

/// Checks the file's size, decodes it as UTF-8 and strips any byte order mark.
fn decode<'a>(file: &str, bytes: &'a [u8]) -> Result<&'a str, Vec<Diagnostic>> {
    if bytes.len() > PIPELINE_BYTES_MAX {
        let message = format!(
            "the file is too large: {} bytes, the limit is {PIPELINE_BYTES_MAX}",
            bytes.len()
        );
        return Err(vec![diagnostic(file, SourcePosition::default(), message, None, false)]);
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let before = String::from_utf8_lossy(&bytes[..error.valid_up_to()]);
        let column = before.chars().rev().take_while(|&c| c != '\n').count() + 1;
        let place = SourcePosition::at(before.matches('\n').count() + 1, column);
        let hint = Some("save the file as UTF-8".to_owned());
        vec![diagnostic(file, place, "invalid UTF-8".to_owned(), hint, false)]
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text))
}

fn tree(file: &str, text: &str) -> Result<Option<Node>, Vec<Diagnostic>> {
    yaml::read(text).map_err(|error| {
        let hint = error.hint.map(str::to_owned);
        vec![diagnostic(file, error.place, error.message, hint, false)]
    })
}

/// Like [`tree`], but rejects an empty file. `shape` is the hint that describes the minimum
/// content.
fn root(file: &str, text: &str, shape: &str) -> Result<Node, Vec<Diagnostic>> {
    let (start, hint) = (SourcePosition { line: 1, column: 1 }, Some(shape.to_owned()));
    let empty = || vec![diagnostic(file, start, "the file is empty".to_owned(), hint, false)];
    tree(file, text)?.ok_or_else(empty)
}

const WORKFLOW_KEYS: &[&str] = &[
    "name",
    "run-name",
    "description",
    "on",
    "env",
    "defaults",
    "permissions",
    "cache-mode",
    "concurrency",
    "jobs",
    "x-steading",
];

/// Hint that describes the minimum content of a workflow.
const MINIMUM_HINT: &str =
    "a workflow requires at least `on: push` and `jobs: {NAME: {runs-on: …, steps: […]}}`";

/// Parses the top level of a workflow. Returns the workflow without its jobs, and the jobs.
fn workflow(reader: &mut Reader<'_>, root: &Node) -> (Pipeline, Vec<ParsedJob>) {
    let mut pipeline = Pipeline::default();
    let Some(fields) = reader.fields(root, "a workflow", WORKFLOW_KEYS, &[]) else {
        return (pipeline, Vec::new());
    };
    for name in ["on", "jobs"] {
        if fields.get(name).is_none() {
            reader.error_with_hint(root.place, format!("`{name}` is missing"), MINIMUM_HINT);
        }
    }
    pipeline.name = fields.get("name").and_then(|node| reader.literal(node, "`name`"));
    pipeline.run_name = fields
        .get("run-name")
        .and_then(|node| reader.text(node, "`run-name`", allowed_contexts::WORKFLOW));
    pipeline.on =
        fields.get("on").map(|node| sections::trigger::read(reader, node)).unwrap_or_default();
    pipeline.env = fields
        .get("env")
        .map(|node| sections::step::env(reader, node, allowed_contexts::WORKFLOW_ENV))
        .unwrap_or_default();
    pipeline.defaults = fields
        .get("defaults")
        .map(|node| sections::job::defaults(reader, node, false))
        .unwrap_or_default();
    pipeline.permissions = sections::permissions::permissions(reader, &fields);
    pipeline.cache_mode = sections::permissions::cache_mode(reader, &fields);
    pipeline.concurrency = fields
        .get("concurrency")
        .and_then(|node| sections::concurrency::read(reader, node, allowed_contexts::WORKFLOW));
    let mut jobs = jobs(reader, &fields);
    if let Some(node) = fields.get("x-steading") {
        sections::steading_settings::apply_to_pipeline(reader, node, &mut pipeline, &mut jobs);
    }
    (pipeline, jobs)
}

fn jobs(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Vec<ParsedJob> {
    let Some(node) = fields.get("jobs") else { return Vec::new() };
    let Some(entries) = reader.mapping(node, "`jobs`") else { return Vec::new() };
    if entries.is_empty() {
        reader.error_with_hint(node.place, "`jobs` must contain at least one job", MINIMUM_HINT);
    }
    if entries.len() > JOBS_PER_RUN_MAX {
        let message = format!("too many jobs: {}, the limit is {JOBS_PER_RUN_MAX}", entries.len());
        reader.error(node.place, message);
        return Vec::new();
    }
    entries.iter().filter_map(|(key, value)| sections::job::read(reader, key, value)).collect()
}
