//! Finds, parses and attaches the reusable workflows that a workflow calls, directly or
//! transitively.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::limits::{CALLED_FILES_MAX, JOBS_PER_RUN_MAX};

use super::lock_file::{self, LOCK_FILE, LockFile, count_workflows};
use super::node_reader::{ERRORS_MAX, diagnostic};
use super::sections::workflow_call::{self, error_at};
use super::yaml::SourcePosition;
use super::{CalledWorkflows, read_file, tree};
use crate::Diagnostic;
use crate::action_reference::resolve_workflow;
use crate::job::Text;
use crate::permissions::Permissions;
use crate::workflow::{Call, Job, Pipeline};

/// Maximum nesting depth of workflows, including the submitted workflow, as on GitHub.
const LEVELS_MAX: usize = 10;

/// Maximum total size in bytes of a run's workflow text, counting a reusable workflow once per
/// call. This equals GitHub's limit for a whole template.
const TEXT_BYTES_MAX: usize = 10 << 20;

/// Lists the workflows that `file` calls directly, as keys of [`CalledWorkflows`]. Returns an empty
/// list for an invalid file, whose errors [`crate::parse::parse`] reports.
pub fn calls(file: &str, text: &[u8]) -> Vec<String> {
    let Ok(text) = super::decode(file, text) else { return Vec::new() };
    let Ok(Some(root)) = tree(file, text) else { return Vec::new() };
    let jobs = root.member("jobs").map(super::yaml::Node::members).unwrap_or_default();
    let uses = jobs.iter().filter_map(|(_, job)| job.member("uses")?.text());
    uses.filter_map(|workflow| resolve_workflow(file, &workflow)).collect()
}

/// Uses `text_of` to load the lock files and every workflow that `file` calls, directly or
/// transitively. Missing files are skipped, so that the parser can report them with a position.
///
/// # Errors
///
/// Returns the first error from `text_of`.
pub fn gather_called_workflows<E>(
    file: &str,
    text: &[u8],
    text_of: &mut dyn FnMut(&str) -> Result<Option<String>, E>,
) -> Result<CalledWorkflows, E> {
    let mut called =
        CalledWorkflows::from_iter(text_of(LOCK_FILE)?.map(|lock| (LOCK_FILE.to_owned(), lock)));
    let (mut open, mut asked) = (calls(file, text), BTreeSet::new());
    // Stop at one file over the limit, which is enough for the parser to report the error.
    while let Some(name) = open.pop().filter(|_| count_workflows(called.keys()) <= CALLED_FILES_MAX)
    {
        if !called.contains_key(&name)
            && name != file
            && let Some(text) = text_of(&name)?
        {
            open.extend(calls(&name, text.as_bytes()));
            if let Some((_, lock)) =
                lock_file::remote_lock_file(&name).filter(|it| asked.insert(it.1.clone()))
            {
                called.extend(text_of(&lock)?.filter(|it| !it.is_empty()).map(|it| (lock, it)));
            }
            called.insert(name, text);
        }
    }
    Ok(called)
}

/// The total size of a workflow, including all workflows that it calls.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    levels: usize,
    jobs: usize,
    bytes: usize,
}

pub(super) struct CallResolver<'a> {
    texts: &'a CalledWorkflows,
    overlay: Option<&'a [u8]>,
    lock: &'a LockFile,
    known: BTreeMap<String, (Arc<Pipeline>, Size)>,
    /// The stack of workflows being resolved, starting with the submitted workflow.
    stack: Vec<String>,
    pub(super) warnings: Vec<Diagnostic>,
    /// If true, a missing workflow from another repository is an error. Otherwise it is a warning.
    pub(super) require_remote: bool,
}

impl<'a> CallResolver<'a> {
    pub(super) fn new(
        texts: &'a CalledWorkflows,
        overlay: Option<&'a [u8]>,
        lock: &'a LockFile,
    ) -> Self {
        let (known, open, warnings) = (BTreeMap::new(), Vec::new(), Vec::new());
        Self { texts, overlay, lock, known, stack: open, warnings, require_remote: true }
    }

    /// Attaches the called workflow to every call in the submitted workflow, recursively.
    pub(super) fn complete(
        &mut self,
        pipeline: &mut Pipeline,
        bytes: usize,
    ) -> Result<(), Vec<Diagnostic>> {
        let count = count_workflows(self.texts.keys());
        if count > CALLED_FILES_MAX {
            let message =
                format!("too many called workflows: {count}, the limit is {CALLED_FILES_MAX}");
            let file = pipeline.file.as_str();
            return Err(vec![diagnostic(file, SourcePosition::default(), message, None, false)]);
        }
        self.attach(pipeline, bytes)?;
        let mut errors = Vec::new();
        check_permissions(pipeline, None, &mut errors);
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    fn attach(&mut self, pipeline: &mut Pipeline, bytes: usize) -> Result<Size, Vec<Diagnostic>> {
        let mut size = Size { levels: 1, jobs: 0, bytes };
        let (file, mut errors) = (pipeline.file.clone(), Vec::new());
        self.stack.push(file.clone());
        for job in &mut pipeline.jobs {
            let Some(mut call) = job.call.take() else {
                size.jobs += 1;
                continue;
            };
            let name = resolve_workflow(&file, &call.workflow.value).unwrap_or_default();
            if !self.require_remote && name.contains('@') && !self.texts.contains_key(&name) {
                let message = format!("called workflow `{}` was not checked", call.workflow.value);
                let hint = "a workflow in another repository is only fetched for a run".to_owned();
                let told = error_at(&file, &call.workflow, message, Some(hint));
                self.warnings.push(Diagnostic { warning: true, ..told });
                job.call = Some(call);
                continue;
            }
            match self.fetch(&file, &call.workflow) {
                Ok((called, its)) => {
                    size.levels = size.levels.max(its.levels + 1);
                    size.jobs = size.jobs.saturating_add(its.jobs);
                    size.bytes = size.bytes.saturating_add(its.bytes);
                    errors.extend(workflow_call::check(&file, &call, &called));
                    if let Some(why) = exceeded_limit(size) {
                        errors.push(error_at(&file, &call.workflow, why, None));
                    }
                    call.pipeline = called;
                }
                Err(told) => errors.extend(told),
            }
            job.call = Some(call);
            if errors.len() >= ERRORS_MAX {
                break;
            }
        }
        self.stack.pop();
        if errors.is_empty() { Ok(size) } else { Err(errors) }
    }

    fn fetch(
        &mut self,
        caller: &str,
        workflow: &Text,
    ) -> Result<(Arc<Pipeline>, Size), Vec<Diagnostic>> {
        let wrong = |message: String, hint: &str| {
            Err(vec![error_at(caller, workflow, message, Some(hint.to_owned()))])
        };
        let written = &workflow.value;
        let name = resolve_workflow(caller, written).unwrap_or_default();
        if let Some(known) = self.known.get(&name) {
            return Ok(known.clone());
        }
        if self.stack.contains(&name) {
            return wrong(
                format!("`{written}` calls itself"),
                "reusable workflows cannot be recursive",
            );
        }
        // This check only bounds the recursion. The exact depth is computed bottom-up in `attach`.
        if self.stack.len() > LEVELS_MAX {
            return wrong(too_deep(), "call the innermost workflows from a higher level");
        }
        let Some(text) = self.texts.get(&name) else {
            let hint = match name.contains('@') {
                true => {
                    "a workflow from another repository must be submitted together with the \
                     calling workflow"
                }
                false => {
                    "the file must exist in the repository and be submitted together with the \
                     calling workflow"
                }
            };
            return wrong(format!("called workflow `{written}` not found"), hint);
        };
        let theirs = lock_file::remote_lock_file(&name)
            .map(|(path, lock)| Ok::<_, Vec<_>>((path, LockFile::find(self.texts, &lock)?)));
        let theirs = theirs.transpose()?;
        let locked = self
            .lock
            .commits_for(&name)
            .or_else(|| theirs.as_ref().and_then(|(path, it)| it.commits_for(path)));
        let read = read_file(&name, text.as_bytes(), self.overlay, locked);
        let read = read.and_then(|(mut read, told)| {
            self.warnings.extend(told);
            let size = self.attach(&mut read, text.len())?;
            Ok((Arc::new(read), size))
        });
        let found = read.map_err(|mut errors| {
            let message = format!("called workflow `{written}` has errors");
            errors.push(error_at(caller, workflow, message, None));
            errors
        })?;
        self.known.insert(name, found.clone());
        Ok(found)
    }
}

fn too_deep() -> String {
    format!("reusable workflows are nested more than {LEVELS_MAX} levels deep")
}

fn exceeded_limit(size: Size) -> Option<String> {
    if size.levels > LEVELS_MAX {
        Some(too_deep())
    } else if size.jobs > JOBS_PER_RUN_MAX {
        Some(format!(
            "the workflow and its called workflows have more than {JOBS_PER_RUN_MAX} jobs"
        ))
    } else if size.bytes > TEXT_BYTES_MAX {
        Some(format!("the workflow and its called workflows exceed {TEXT_BYTES_MAX} bytes of text"))
    } else {
        None
    }
}

/// Checks that no called workflow requests more permissions than its caller has. `given` holds the
/// permissions that this workflow's jobs inherit if they declare none. The running time is linear
/// in the number of jobs, which is bounded.
fn check_permissions(
    pipeline: &Pipeline,
    given: Option<&Permissions>,
    errors: &mut Vec<Diagnostic>,
) {
    for job in &pipeline.jobs {
        let Some(call) = &job.call else { continue };
        let most = job.permissions.as_ref().or(pipeline.permissions.as_ref()).or(given);
        let called = &call.pipeline;
        if let Some(most) = most {
            let mut check = |who: &str, wants: Option<&Permissions>| {
                errors.extend(
                    wants.and_then(|wants| exceeds(&pipeline.file, job, call, who, wants, most)),
                );
            };
            check("the called workflow", called.permissions.as_ref());
            for inner in &called.jobs {
                check(
                    &format!("the called workflow's job `{}`", inner.key),
                    inner.permissions.as_ref(),
                );
            }
        }
        if errors.len() >= ERRORS_MAX {
            return;
        }
        check_permissions(called, called.permissions.as_ref().or(most), errors);
    }
}

fn exceeds(
    file: &str,
    job: &Job,
    call: &Call,
    who: &str,
    wants: &Permissions,
    most: &Permissions,
) -> Option<Diagnostic> {
    let beyond = wants.exceeding(most);
    let (scope, wanted, given) = beyond.first()?;
    let (wanted, given) = (wanted.as_str(), given.as_str());
    let message = format!(
        "`{}`: {who} requests `{scope}: {wanted}`, but the calling job `{}` only has \
         `{scope}: {given}`",
        call.workflow.value, job.key
    );
    let hint = format!("set `permissions: {{{scope}: {wanted}}}` on the calling job");
    Some(error_at(file, &call.workflow, message, Some(hint)))
}
