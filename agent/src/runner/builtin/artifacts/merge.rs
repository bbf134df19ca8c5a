//! Implements `actions/upload-artifact/merge`, which combines several artifacts into one.

use steading_cas::tree::{Entry, Folder, TreeSummary, load, save};
use steading_model::Digest;

use super::super::super::end::StepEnd;
use super::super::super::given::Work;
use super::super::{Done, With, input};
use super::{bring, cache_end, keep, list, matching, name_of, record, switch};

pub(in super::super) async fn merge(work: Work<'_, '_, '_>, with: &With) -> Done {
    let Work { state, host, output, .. } = work;
    let name = name_of(with, "merged-artifacts")?;
    let text = input(with, "pattern").unwrap_or("*");
    let apart = switch(with, "separate-directories", false)?;
    let hidden = switch(with, "include-hidden-files", false)?;
    let removes = switch(with, "delete-merged", false)?;
    let mut found = matching(state, text, list(state, host).await?).await?;
    // Include an earlier attempt's merged artifact only if its inputs may have been deleted. Sort
    // it first, so that the newer artifacts override it.
    found.sort_by_key(|artifact| artifact.name != name);
    if !removes && found.len() > 1 {
        found.retain(|artifact| artifact.name != name);
    }
    if found.is_empty() {
        return Err(StepEnd::failure(format!("No artifacts found matching pattern '{text}'")));
    }
    // Pin the files against eviction until the merged artifact is uploaded.
    let blobs = host.blobs.keeping().insisting();
    let failed =
        |error: &dyn std::fmt::Display| cache_end(&format!("cannot merge artifacts: {error}"));
    let (mut trees, mut roots) = (Vec::new(), Vec::new());
    for artifact in &found {
        let artifact = bring(state, &blobs, artifact).await?;
        let root: Digest = artifact.root_digest.parse().map_err(|error| failed(&error))?;
        trees.push(
            blobs.fetch_tree(&root).await.map_err(|it| failed(&steading_base::in_one_line(&it)))?,
        );
        roots.push((artifact.name.clone(), root));
    }
    let store =
        blobs.local().cloned().ok_or_else(|| cache_end("this agent has no local blob store"))?;
    let join = move || {
        let mut all = Folder::default();
        for (name, root) in roots {
            let mut files = load(&store, &root)?;
            if !hidden {
                show(&mut files);
            }
            match apart {
                true => drop(all.entries.insert(name, Entry::Folder(files))),
                false => all.merge(files),
            }
        }
        save(&store, &all)
    };
    let joined = state.blocking(join).await.map_err(|error| failed(&error))?;
    let joined = joined.map_err(|error| failed(&error))?;
    drop(trees);
    if joined.files == 0 {
        let why = format!(
            "the artifacts matching `{text}` contain only hidden files; set \
             `include-hidden-files: true` to merge them"
        );
        return Err(StepEnd::failure(why));
    }
    let done = keep(state, host, (&name, &joined, false), None, output).await?;
    if removes {
        let store = blobs
            .local()
            .cloned()
            .ok_or_else(|| cache_end("this agent has no local blob store"))?;
        let nothing = move || save(&store, &Folder::default());
        let nothing = state.blocking(nothing).await.map_err(|error| failed(&error))?;
        let root = nothing.map_err(|error| failed(&error))?.root;
        for artifact in found.iter().filter(|artifact| artifact.name != name) {
            let nothing = TreeSummary { root, files: 0, bytes: 0 };
            record(state, host, (&artifact.name, &nothing, true)).await?;
        }
    }
    Ok(done)
}

/// Recursively removes entries whose names start with a dot.
fn show(folder: &mut Folder) {
    folder.entries.retain(|name, _| !name.starts_with('.'));
    for entry in folder.entries.values_mut() {
        if let Entry::Folder(inner) = entry {
            show(inner);
        }
    }
}
