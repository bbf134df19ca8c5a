//! Parses Steading's own settings, which come from `x-steading:` keys and from the overlay file.

use std::collections::BTreeMap;

use steading_model::limits::PRIORITY_MAX;
use steading_model::parse_duration_s;
use steading_model::{Resources, Spot};

use super::cache_settings;
use crate::action_reference::{is_yaml, resolve_workflow};
use crate::expression::fold_case;
use crate::parse::allowed_contexts;
use crate::parse::node_reader::{Fields, Reader};
use crate::parse::parsed_job::{ParsedJob, ParsedStep, StepSelector};
use crate::parse::yaml::Node;
use crate::workflow::Pipeline;

/// Settings for a job. At the workflow level, they are defaults for all jobs.
const JOB_KEYS: &[&str] =
    &["priority", "resources", "spot", "deadline", "retry", "repeatable", "cache"];

/// Keys that are reported as not supported yet instead of as unknown.
const RESERVED_KEYS: &[&str] = &["mounts"];

const GITHUB_WORKFLOWS_DIRECTORY: &str = ".github/workflows/";

/// The warning for `x-steading` in a file under `.github/workflows`.
pub const NOT_FOR_GITHUB: &str = "GitHub rejects a workflow that contains `x-steading`";

/// Maximum value of a job's `retry` setting.
const RETRIES_MAX: u32 = 10;

/// Maximum number of steps that the error for an ambiguous overlay selector lists.
const AMBIGUOUS_STEPS_LISTED_MAX: usize = 10;

/// Reads the keys of an `x-steading` mapping. Warns once per file under `.github/workflows` that
/// GitHub will reject the file.
fn fields<'n>(
    reader: &mut Reader<'_>,
    node: &'n Node,
    known: &[&str],
    later: &[&str],
) -> Option<Fields<'n>> {
    let already_warned = reader.warnings.iter().any(|one| one.message == NOT_FOR_GITHUB);
    if reader.file.contains(GITHUB_WORKFLOWS_DIRECTORY) && !already_warned {
        let hint =
            "to run this workflow on GitHub too, move these settings to `.steading/overlay.yml`";
        reader.warning(node.place, NOT_FOR_GITHUB, hint);
    }
    reader.fields(node, "`x-steading`", known, later)
}

/// Applies the workflow-level `x-steading` settings.
pub(crate) fn apply_to_pipeline(
    reader: &mut Reader<'_>,
    node: &Node,
    pipeline: &mut Pipeline,
    jobs: &mut [ParsedJob],
) {
    let Some(fields) = fields(reader, node, JOB_KEYS, RESERVED_KEYS) else { return };
    apply_pipeline_fields(reader, &fields, pipeline, jobs);
}

/// Applies workflow-level settings as defaults to the jobs that do not set their own.
fn apply_pipeline_fields(
    reader: &mut Reader<'_>,
    fields: &Fields<'_>,
    pipeline: &mut Pipeline,
    jobs: &mut [ParsedJob],
) {
    if let Some(priority) = priority(reader, fields) {
        pipeline.priority = priority;
    }
    if let Some(node) = fields.get("cache") {
        pipeline.cache = cache_settings::default(reader, node);
    }
    if let Some(node) = fields.get("resources") {
        let default = resources(reader, node, Resources::default());
        for job in jobs.iter_mut().filter(|job| job.job.resources == Resources::default()) {
            job.job.resources = default;
        }
    }
    let (spot, deadline_ms) = (spot(reader, fields), deadline_ms(reader, fields));
    let (retries, repeatable) = (retries(reader, fields), repeatable(reader, fields));
    for ParsedJob { job, .. } in jobs {
        job.spot = job.spot.or(spot);
        job.deadline_ms = job.deadline_ms.or(deadline_ms);
        job.retries = job.retries_or(retries);
        job.repeatable = job.repeatable.or(repeatable);
    }
}

/// Applies a job's `x-steading` settings.
pub(crate) fn apply_to_job(reader: &mut Reader<'_>, node: &Node, job: &mut ParsedJob) {
    let Some(fields) = fields(reader, node, &[JOB_KEYS, &["release"]].concat(), RESERVED_KEYS)
    else {
        return;
    };
    apply_job_fields(reader, &fields, job);
}

fn apply_job_fields(reader: &mut Reader<'_>, fields: &Fields<'_>, job: &mut ParsedJob) {
    if let Some(priority) = priority(reader, fields) {
        job.job.priority = Some(priority);
    }
    if let Some(node) = fields.get("resources") {
        job.job.resources = resources(reader, node, job.job.resources);
    }
    if let Some(node) = fields.get("cache") {
        job.job.cache = cache_settings::default(reader, node);
    }
    job.job.spot = spot(reader, fields).or(job.job.spot);
    job.job.deadline_ms = deadline_ms(reader, fields).or(job.job.deadline_ms);
    job.job.retries = retries(reader, fields).or(job.job.retries);
    job.job.repeatable = repeatable(reader, fields).or(job.job.repeatable);
    if let Some(node) = fields.get("repeatable").filter(|_| job.job.environment.is_some()) {
        reader.error_with_hint(
            node.place,
            "`repeatable` does not apply to a job with an `environment`",
            "a deployment is retried automatically only if it uses `steading/rollout`",
        );
    }
    if let Some(node) = fields.get("release") {
        job.job.release = reader.non_empty_text(node, "`release`", allowed_contexts::JOB);
        if job.job.environment.is_none() {
            reader.error_with_hint(
                node.place,
                "`release` requires the job to have an `environment` to deploy to",
                "for example, `environment: production`",
            );
        }
    }
}

fn spot(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<Spot> {
    let node = fields.get("spot")?;
    let all = [Spot::Prefer, Spot::Only, Spot::Never];
    let text = node.text().unwrap_or_default();
    let found = all.into_iter().find(|spot| spot.as_str() == text);
    if found.is_none() {
        reader.type_error(node, "`spot`", "`prefer`, `only` or `never`");
    }
    found
}

fn deadline_ms(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<u64> {
    let node = fields.get("deadline")?;
    let seconds = node.text().as_deref().and_then(parse_duration_s).filter(|&seconds| seconds > 0);
    let ms = seconds.and_then(|seconds| seconds.checked_mul(1_000));
    if ms.is_none() {
        reader.error(node.place, "`deadline` must be a duration, such as `30m`, `24h` or `7d`");
    }
    ms
}

fn retries(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<u32> {
    let node = fields.get("retry")?;
    let number: Option<u32> = node.text().and_then(|text| text.parse().ok());
    let retries = number.filter(|number| *number <= RETRIES_MAX);
    if retries.is_none() {
        reader.error(node.place, format!("`retry` must be an integer from 0 to {RETRIES_MAX}"));
    }
    retries
}

fn repeatable(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<bool> {
    reader.literal_bool(fields.get("repeatable")?, "`repeatable`")
}

/// Applies a step's `x-steading` settings.
pub(crate) fn apply_to_step(reader: &mut Reader<'_>, node: &Node, step: &mut ParsedStep) {
    let later = [JOB_KEYS, RESERVED_KEYS].concat();
    let Some(fields) = fields(reader, node, &["cache"], &later) else { return };
    if let Some(node) = fields.get("cache") {
        step.spec.cache = cache_settings::for_step(reader, node);
        step.opts_out_of_cache = step.spec.cache.is_none();
    }
}

fn priority(reader: &mut Reader<'_>, fields: &Fields<'_>) -> Option<i32> {
    let node = fields.get("priority")?;
    let Some(number) = node.text().and_then(|text| text.parse::<i32>().ok()) else {
        reader.error(node.place, "`priority` must be an integer");
        return None;
    };
    let priority = number.clamp(-PRIORITY_MAX, PRIORITY_MAX);
    if priority != number {
        let message = format!("`priority` {number} is out of range and is treated as {priority}");
        let hint = "each priority point counts as one minute of queue time, up to one hour";
        reader.warning(node.place, message, hint);
    }
    Some(priority)
}

fn resources(reader: &mut Reader<'_>, node: &Node, before: Resources) -> Resources {
    let Some(fields) = reader.fields(node, "`resources`", &["cpu", "memory"], &[]) else {
        return before;
    };
    let mut resources = before;
    if let Some(node) = fields.get("cpu") {
        match node.text().as_deref().and_then(cpu_milli) {
            Some(cpu_milli) => resources.cpu_milli = cpu_milli,
            None => reader
                .error(node.place, "`cpu` must be a number of cores, such as `2`, `0.5` or `500m`"),
        }
    }
    if let Some(node) = fields.get("memory") {
        match node.text().as_deref().and_then(memory_mib) {
            Some(memory_mib) => resources.memory_mib = memory_mib,
            None => reader.error(
                node.place,
                "`memory` must be a number with a unit, such as `512MiB` or `4GiB`",
            ),
        }
    }
    resources
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "in range")]
fn cpu_milli(text: &str) -> Option<u32> {
    let milli = match text.strip_suffix('m') {
        Some(milli) => milli.parse::<f64>().ok()?,
        None => text.parse::<f64>().ok()? * 1000.0,
    };
    (milli >= 1.0 && milli <= f64::from(u32::MAX)).then_some(milli as u32)
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "in range")]
fn memory_mib(text: &str) -> Option<u32> {
    const MIB: f64 = 1_048_576.0;
    /// Unit suffixes and their sizes in bytes, longest first so that a shorter suffix cannot match
    /// by mistake.
    const UNITS: &[(&str, f64)] = &[
        ("MiB", MIB),
        ("GiB", 1024.0 * MIB),
        ("MB", 1e6),
        ("GB", 1e9),
        ("Mi", MIB),
        ("Gi", 1024.0 * MIB),
        ("M", 1e6),
        ("G", 1e9),
    ];
    let (number, unit) = UNITS.iter().find_map(|(suffix, unit)| {
        text.strip_suffix(suffix).map(|number| (number.trim_end(), *unit))
    })?;
    let mib = (number.parse::<f64>().ok()? * unit / MIB).ceil();
    (mib >= 1.0 && mib <= f64::from(u32::MAX)).then_some(mib as u32)
}

/// Applies the overlay's section for `file`, and ignores the sections for other files.
pub(crate) fn apply_overlay(
    reader: &mut Reader<'_>,
    overlay: &Node,
    file: &str,
    pipeline: &mut Pipeline,
    jobs: &mut [ParsedJob],
) {
    if overlay.is_null() {
        return;
    }
    let Some(sections) = reader.mapping(overlay, "the overlay") else { return };
    for (key, section) in sections {
        let Some(name) = reader.non_empty_literal(key, "the file name") else { continue };
        if !is_same_file(&name, file) {
            // Top-level keys that start with `x-` conventionally hold YAML anchors.
            if !is_workflow_name(&name) && !name.starts_with("x-") {
                reader.warning(
                    key.place,
                    format!("`{name}` is not a workflow file, so this section is ignored"),
                    SECTIONS_HINT,
                );
            }
            continue;
        }
        let known = [JOB_KEYS, &["jobs"]].concat();
        let fields = reader.fields(section, "the overlay", &known, RESERVED_KEYS);
        let Some(fields) = fields else { continue };
        if let Some(node) = fields.get("jobs") {
            let positions = jobs.iter().map(|it| fold_case(&it.job.key)).zip(0..).collect();
            for (key, section) in reader.mapping(node, "`jobs`").unwrap_or(&[]) {
                overlay_job(reader, file, key, section, jobs, &positions);
            }
        }
        apply_pipeline_fields(reader, &fields, pipeline, jobs);
    }
}

/// Warns about sections of `.steading/overlay.yml` whose workflow file is not in `files` and does
/// not exist in the repository.
pub(crate) fn check_sections(
    reader: &mut Reader<'_>,
    overlay: &Node,
    files: &[String],
    exists: &dyn Fn(&str) -> bool,
) {
    let sections =
        Some(overlay).filter(|it| !it.is_null()).and_then(|it| reader.mapping(it, "the overlay"));
    for (key, _) in sections.unwrap_or_default() {
        let Some(name) = reader.non_empty_literal(key, "the file name") else { continue };
        let is_known = files.iter().any(|file| is_same_file(&name, file));
        if !is_workflow_name(&name) || is_known || exists(&name) {
            continue;
        }
        // A workflow from another repository may call this file. Such indirect calls are known only
        // at run time, so the warning must not claim that the section is ignored.
        let repository = repository_of(&name);
        let (message, hint) = match repository {
            Some(_) if files.iter().any(|file| repository_of(file) == repository) => (
                format!("no workflow of this repository calls `{name}`"),
                "this section applies only if a workflow of another repository calls that file",
            ),
            _ => {
                (format!("workflow `{name}` not found, so this section is ignored"), SECTIONS_HINT)
            }
        };
        let suggestion = reader.did_you_mean(&name, files);
        reader.warning(key.place, message, suggestion.as_deref().unwrap_or(hint));
    }
}

const SECTIONS_HINT: &str =
    "the overlay's top-level keys are workflow paths, such as `.github/workflows/ci.yml:`";

/// Whether the overlay key `name` refers to `file`. Overlay keys are relative to the repository,
/// whereas `file` may be a longer path to the same file. The key for a workflow of another
/// repository is `OWNER/REPO/PATH@REF`, or `OWNER/REPO/PATH` for any ref.
fn is_same_file(name: &str, file: &str) -> bool {
    let (name, file) = (name.trim_start_matches("./"), file.trim_start_matches("./"));
    file == name
        || file.strip_suffix(name).is_some_and(|before| before.ends_with('/'))
        || !is_yaml(file) && is_yaml(name) && without_ref(file) == name
}

fn without_ref(name: &str) -> &str {
    name.split_once('@').map_or(name, |(path, _)| path)
}

fn is_workflow_name(name: &str) -> bool {
    is_yaml(name) || is_yaml(without_ref(name))
}

/// The part of a name before a directory such as `.github`. For a workflow of another repository,
/// this is `OWNER/REPO`.
fn repository_of(name: &str) -> Option<&str> {
    name.split_once("/.").map(|(repository, _)| repository).filter(|it| it.contains('/'))
}

fn overlay_job(
    reader: &mut Reader<'_>,
    file: &str,
    key: &Node,
    section: &Node,
    jobs: &mut [ParsedJob],
    positions: &BTreeMap<String, usize>,
) {
    let Some(name) = reader.non_empty_literal(key, "the job id") else { return };
    let Some(job) = positions.get(&fold_case(&name)).and_then(|at| jobs.get_mut(*at)) else {
        let message = format!("job `{name}` not found in the workflow");
        match reader.did_you_mean(&name, jobs.iter().map(|it| &it.job.key)) {
            Some(hint) => reader.error_with_hint(key.place, message, hint),
            None => reader.error(key.place, message),
        }
        return;
    };
    let known = [JOB_KEYS, &["release", "steps"]].concat();
    let fields = reader.fields(section, "an overlay job", &known, RESERVED_KEYS);
    let Some(fields) = fields else { return };
    apply_job_fields(reader, &fields, job);
    let Some(steps) = fields.get("steps") else { return };
    if let Some(call) = &job.job.call {
        let called = resolve_workflow(file, &call.workflow.value).unwrap_or_default();
        reader.error_with_hint(
            fields.key_place("steps").unwrap_or(steps.place),
            format!("job `{name}` calls a workflow and has no steps of its own"),
            format!("select the called workflow's steps in a top-level section `{called}:`"),
        );
        return;
    }
    overlay_steps(reader, steps, job);
}

fn overlay_steps(reader: &mut Reader<'_>, node: &Node, job: &mut ParsedJob) {
    let (name, steps) = (&job.job.key, StepSelector::new(&job.steps));
    for (key, section) in reader.mapping(node, "`steps`").unwrap_or(&[]) {
        // An expression in a selector is not evaluated. It matches the same text in a step's name.
        let selector = key.text().unwrap_or_default();
        match steps.select(&selector).as_slice() {
            [at] => apply_to_step(reader, section, &mut job.steps[*at]),
            [] => {
                let message = format!("no step of job `{name}` has the id or name `{selector}`");
                let hint = reader.did_you_mean(&selector, steps.names());
                let hint = hint.as_deref().unwrap_or(
                    "select an unnamed step as `Run ` followed by the first line of its script",
                );
                reader.error_with_hint(key.place, message, hint);
            }
            several => {
                let steps = several.iter().take(AMBIGUOUS_STEPS_LISTED_MAX).map(|&at| {
                    let step = &job.steps[at];
                    format!("`{}` (line {})", step.spec.id, step.place.line)
                });
                let message = format!("several steps of job `{name}` are named `{selector}`");
                let hint = format!("select a step by its id: {}", Vec::from_iter(steps).join(", "));
                reader.error_with_hint(key.place, message, hint);
            }
        }
    }
}
