//! Reads the workflows of a checked-out commit, the reusable workflows that they call, and
//! `.steading/overlay.yml`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

use steading_cas::Dir;
use steading_cas::source::Depth;
use steading_model::limits::{PIPELINE_BYTES_MAX, WORKFLOWS_MAX};
use steading_workflow::job::import_spec::{OVERLAY_FILE, WORKFLOW_DIRECTORIES};
use steading_workflow::{gather_called_workflows, parse_with};
use tokio::runtime::Handle;

use crate::actions::fetch::{ActionSource, Commits, DefaultSources, fetch_workflow};
use crate::checkout_depth::required_history;

/// Limits on the total size in bytes and on the number of files read.
const TEXTS_BYTES_MAX: usize = 8 << 20;
const TEXTS_MAX: usize = 4 * WORKFLOWS_MAX;

#[derive(Debug, Default)]
pub(super) struct Workflows {
    pub(super) paths: Vec<String>,
    pub(super) texts: BTreeMap<String, Result<String, String>>,
    /// The history depths that the workflows' checkouts need.
    pub(super) depths: BTreeSet<Depth>,
    /// Whether any workflow has a path filter.
    pub(super) has_path_filter: bool,
}

/// Reads the workflows under `root`, without following symlinks out of it. This function blocks.
///
/// # Errors
///
/// The workflows exceed the limits on number or size.
pub(super) fn read(
    root: &Dir,
    sources: &[ActionSource],
    defaults: &DefaultSources,
) -> Result<Workflows, String> {
    let paths = WORKFLOW_DIRECTORIES
        .iter()
        .map(|folder| listed(root, folder))
        .find(|paths| !paths.is_empty());
    let mut all = Workflows { paths: paths.unwrap_or_default(), ..Workflows::default() };
    if all.paths.len() > WORKFLOWS_MAX {
        return Err(format!(
            "the commit has {} workflows; the limit is {WORKFLOWS_MAX}",
            all.paths.len()
        ));
    }
    let (commits, mut bytes) = (Commits::default(), 0);
    let mut text_of = |name: &str| {
        if let Some(known) = all.texts.get(name) {
            return Ok(known.clone().ok());
        }
        let text = match name.contains('@') && !all.paths.iter().any(|path| path == name) {
            true => {
                Some(Handle::current().block_on(fetch_workflow(sources, defaults, name, &commits)))
            }
            false => text(root, name),
        };
        bytes += text.iter().flatten().map(String::len).sum::<usize>();
        all.texts.extend(text.clone().map(|text| (name.to_owned(), text)));
        match bytes <= TEXTS_BYTES_MAX && all.texts.len() <= TEXTS_MAX {
            true => Ok(text.and_then(Result::ok)),
            false => Err(format!(
                "the workflows and the files that they reference exceed the limit of {TEXTS_MAX} \
                 files or 8 MiB"
            )),
        }
    };
    let overlay = text_of(OVERLAY_FILE)?;
    for path in &all.paths {
        let Some(workflow) = text_of(path)? else { continue };
        let called = gather_called_workflows(path, workflow.as_bytes(), &mut text_of)?;
        let overlay = overlay.as_ref().map(String::as_bytes);
        // Skip an invalid workflow. The leader reports its errors.
        let Ok(parsed) = parse_with(path, workflow.as_bytes(), overlay, &called) else { continue };
        let bytes_of = |path: &str| Some(text(root, path)?.ok()?.into_bytes());
        all.depths.extend(required_history(&parsed.pipeline, &bytes_of).depths);
        let mut filters = parsed.pipeline.on.iter().flat_map(|trigger| &trigger.filters);
        all.has_path_filter |= filters.any(|filter| filter.name.starts_with("paths"));
    }
    Ok(all)
}

fn listed(root: &Dir, folder: &str) -> Vec<String> {
    let entries =
        root.beneath(Path::new(folder)).and_then(|folder| folder.entries()).unwrap_or_default();
    let names = entries.into_iter().filter_map(|(name, _)| name.into_string().ok());
    let names = names.filter(|name| steading_workflow::is_yaml(name));
    let mut paths: Vec<String> = names.map(|name| format!("{folder}/{name}")).collect();
    paths.sort();
    paths
}

/// Reads a text file. Returns `None` if the file does not exist.
fn text(root: &Dir, name: &str) -> Option<Result<String, String>> {
    let path: PathBuf =
        Path::new(name).components().filter(|part| *part != Component::CurDir).collect();
    let mut text = String::new();
    let file = root.linked_file(&path);
    match file.and_then(|file| file.take(PIPELINE_BYTES_MAX as u64 + 1).read_to_string(&mut text)) {
        Ok(0..=PIPELINE_BYTES_MAX) => Some(Ok(text)),
        Ok(_) => Some(Err(format!("{name} exceeds the limit of {PIPELINE_BYTES_MAX} bytes"))),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            None
        }
        Err(error) => Some(Err(format!("cannot read {name}: {error}"))),
    }
}
