//! The conditions for storing a result that can be checked only after the step has ended.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use steading_cas::fs::name_encoding::to_os_name;

use super::comparison::Comparison;
use super::inspector::Inspector;
use super::recorder::Recorder;
use super::stored_result::command_files;
use super::tee::LOG_BYTES_MAX;
use super::trace::{Observed, PathSet, Usage, UsedPath};
use super::{Ended, Uncacheable, variables};
use crate::mask::SecretScanner;

/// Checks that a hit could reproduce the execution. `scanner` finds the secrets that the job had
/// before the step.
pub(super) fn check_execution(
    inspector: &Inspector,
    recorder: &Recorder,
    comparison: &Comparison,
    Ended { exit, log, log_files, effects }: &Ended,
    scanner: &SecretScanner,
) -> Result<(), Uncacheable> {
    let (request, places) = (&inspector.request, &inspector.places);
    let mut texts = command_files(effects).into_iter().chain(log.as_deref());
    let has_no_files = comparison.differences.iter().all(|it| it.after.is_dir());
    let is_gone = |file: &String| {
        let path = inspector.files.canonical(&Path::new(&places.workspace).join(file));
        !inspector.files.state(&path).is_ok_and(|state| state.stat().is_some())
    };
    let reason = if log.is_none() {
        format!("the step's log exceeds {} MiB", LOG_BYTES_MAX >> 20)
    } else if let Some(path) = &comparison.interference {
        format!("another process changed {} while the step ran", places.display(path))
    } else if let Some(path) = &comparison.new_attributes {
        format!("the step set extended attributes on {}", places.display(path))
    } else if log_files.iter().any(is_gone) {
        "the step used a problem matcher whose file no longer exists".to_owned()
    } else if exit.out_of_memory.is_some() || exit.out_of_processes.is_some() {
        "the step ran out of memory or processes".to_owned()
    } else if (recorder.sees_processes || recorder.has_slept) && !request.is_alone {
        "the step may interact with a process that an earlier step left running".to_owned()
    } else if recorder.has_slept
        && has_no_files
        && !comparison.reads_workspace(inspector, &recorder.tree)
    {
        "the step only waits, and a hit would skip the wait".to_owned()
    } else if let Some(endpoint) = recorder.closed.iter().find(|it| !request.sockets.is_closed(it))
    {
        format!("a server started to listen on {endpoint} after the step found it closed")
    } else if !scanner.shares_results_with(&request.secrets.search()) {
        "the step masked a value with `add-mask`".to_owned()
    } else if texts.any(|text| scanner.finds_in(text)) {
        "the step's log or outputs contain a secret".to_owned()
    } else {
        return Ok(());
    };
    Err(Uncacheable(reason))
}

/// Checks that the step's inputs cannot carry a secret into the cache.
pub(super) fn check_inputs(
    inspector: &Inspector,
    set: &PathSet,
    observed: &[Observed],
    temporary: &[String],
    is_online: bool,
) -> Result<(), Uncacheable> {
    let (request, places) = (&inspector.request, &inspector.places);
    let scanner = request.secrets.search();
    let mut paths = set.paths.iter().map(|it| &it.path).chain(temporary);
    if paths.any(|path| scanner.finds_in(to_os_name(path).as_bytes())) {
        return Err(Uncacheable("the step used a path that contains a secret".to_owned()));
    }
    let holds_secret =
        |name: &&String| request.variable(name).is_some_and(|it| request.holds_secret(it));
    if let Some(name) = set.variables.iter().find(holds_secret) {
        return Err(variables::holds_secret(name));
    }
    // The job cannot mask credentials that it does not know about. Tools keep credentials in
    // owner-only files in the home directory. A step that reads such a file could leak credentials
    // into its result by rewriting the file, or by exchanging them for a token over the network.
    let may_hold_credentials = |(used, observed): &(&UsedPath, &Observed)| {
        let is_private =
            observed.state.stat().is_some_and(|it| it.mode & 0o077 == 0 && it.size > 0);
        let is_used = used.usage == Usage::Read && (is_online || used.is_written);
        is_private && is_used && places.is_in_home(&used.path)
    };
    match set.paths.iter().zip(observed).find(may_hold_credentials) {
        Some((used, _)) => Err(Uncacheable(format!(
            "the step used the private file {}, which may hold credentials",
            places.display(&used.path)
        ))),
        None => Ok(()),
    }
}
