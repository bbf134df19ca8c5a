//! Applies a step's result to the job's workspace. Files that the step did not change are neither
//! removed nor rewritten, because a server of the job may be using them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::time::ClockId;
use steading_base::{io_error, off_thread};
use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::{self, Change, Directory, Materialize, Modes, Mtime, TreeError};
use steading_cas::{Dir, Store};
use steading_model::Digest;

use super::Step;
use crate::cached::history::{SECOND_NS, clock_ns};
use crate::cached::key::Key;
use crate::cached::order::Order;
use crate::cached::{CachedError, Request};

/// Removes what Python compiled of a module that was written: it tells new from old by the second
/// and the size, and a result may come in the same second.
fn forget_compiled(workspace: &Dir, path: &str) {
    let Some(module) = path.strip_suffix(".py") else { return };
    let (folder, name) = module.rsplit_once('/').unwrap_or((".", module));
    let Ok(compiled) = workspace.beneath(&Path::new(&*to_os_name(folder)).join("__pycache__"))
    else {
        return;
    };
    for (file, _) in compiled.entries().unwrap_or_default() {
        let file = file.to_string_lossy();
        if file.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')) {
            // Where that cannot be, Python looks at the date.
            let _ = compiled.remove(&file);
        }
    }
}

/// Since when a hit may date its files; waits for that, a second at most. mypy and `cmake --install` take a file for
/// unchanged that is written twice within a second, as the command itself was too slow to do.
fn a_second_apart(request: &Request, order: &Order) -> Option<i64> {
    let young_ns = request.history.since_ns() - SECOND_NS;
    let noted = young_ns..request.history.processes_until_ns().filter(|it| *it > young_ns)?;
    let workspace = request.workspace.open().ok()?;
    let times = order.written_after(SECOND_NS).filter_map(|path| {
        let about = workspace.file(Path::new(&*to_os_name(path))).ok()?.metadata().ok()?;
        about.mtime().checked_mul(SECOND_NS)?.checked_add(about.mtime_nsec())
    });
    let from_ns = times.filter(|it| noted.contains(it)).max()? + SECOND_NS;
    let wait_ns = (from_ns - clock_ns(ClockId::CLOCK_REALTIME_COARSE)).clamp(0, SECOND_NS);
    #[expect(clippy::disallowed_methods, reason = "it is the clock that is waited for")]
    std::thread::sleep(Duration::from_nanos(wait_ns.unsigned_abs()));
    Some(from_ns)
}

impl Step<'_, '_> {
    /// Puts what the step changed into the workspace.
    pub(super) async fn apply(
        &self,
        store: &Store,
        layer: &Digest,
        order: &Order,
    ) -> Result<(), CachedError> {
        let (request, key) = (self.request.clone(), self.key.clone());
        let (store, layer, order) = (store.clone(), *layer, order.clone());
        let applied = off_thread(move || {
            apply((&request, &key), &store, (&layer, &tree::load(&store, &layer)?), &order)
        });
        Ok(applied.await?)
    }
}

/// The work of [`Step::apply`]. Blocks.
pub(super) fn apply(
    (request, key): (&Request, &Key),
    store: &Store,
    (layer, made): (&Digest, &Directory),
    order: &Order,
) -> Result<(), TreeError> {
    let from_ns = a_second_apart(request, order).unwrap_or_else(|| request.history.since_ns());
    // The step's beginning may have been dated more finely.
    let until_ns = clock_ns(ClockId::CLOCK_REALTIME_COARSE).max(from_ns);
    let change =
        Change { given: &key.input_folder, chosen: &key.chosen, made, replaced: &key.outputs };
    let mut times = order.times(&change, &key.input_times, from_ns, until_ns);
    // As linters and tests do.
    if times.is_empty() && key.outputs.is_empty() {
        return Ok(());
    }
    let workspace = request.workspace.open().map_err(io_error("open", request.workspace.dir()));
    let workspace = workspace.map_err(TreeError::Io)?;
    // A folder on the way to its outputs, which the step found missing and others have made, stays as it is.
    times.retain(|path, _| {
        key.outputs.matches_as(path, made.get(path).is_some_and(|it| !it.is_directory()))
            || key.input_folder.get(path).is_some()
            || workspace.beneath(Path::new(&*to_os_name(path))).is_err()
    });
    let options = Materialize {
        modes: Modes::All,
        mtime: Mtime::Each(&times),
        owner: request.workspace.user(),
        ..Materialize::WRITABLE
    };
    tree::apply_layer(store, layer, &workspace, &change, &options)?;
    times.keys().for_each(|path| forget_compiled(&workspace, path));
    Ok(())
}
