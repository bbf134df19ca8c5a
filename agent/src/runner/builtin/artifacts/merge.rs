//! Implements `actions/upload-artifact/merge`, which combines several artifacts into one.

use steading_cas::tree::{Directory, Entry, TreeSummary, load, save};
use steading_model::Digest;

use super::{
    fetch_artifact, list, matching, name_of, publish_artifact, record, storage_failure, strict_flag,
};
use crate::runner::builtin::{Done, With, input};
use crate::runner::outcome::StepEnd;
use crate::runner::step_context::StepContext;

pub(in crate::runner::builtin) async fn merge(work: StepContext<'_, '_, '_>, with: &With) -> Done {
    let StepContext { state, host, output, .. } = work;
    let name = name_of(with, "merged-artifacts")?;
    let text = input(with, "pattern").unwrap_or("*");
    let apart = strict_flag(with, "separate-directories", false)?;
    let hidden = strict_flag(with, "include-hidden-files", false)?;
    let removes = strict_flag(with, "delete-merged", false)?;
    let mut found = matching(state, text, list(state, host).await?).await?;
    // An earlier attempt may have produced the merged artifact already. Merge it again only if that
    // attempt may have deleted the original artifacts. Sort it first, so that the other artifacts
    // override its files.
    found.sort_by_key(|artifact| artifact.name != name);
    if !removes && found.len() > 1 {
        found.retain(|artifact| artifact.name != name);
    }
    if found.is_empty() {
        return Err(StepEnd::failure(format!("No artifacts found matching pattern '{text}'")));
    }
    // Pin the files against eviction until the merged artifact is uploaded.
    let blobs = host.blobs.pinning().outlasting_outages();
    let failed = |error: &dyn std::fmt::Display| {
        storage_failure(&format!("cannot merge artifacts: {error}"))
    };
    let (mut trees, mut roots) = (Vec::new(), Vec::new());
    for artifact in &found {
        let artifact = fetch_artifact(state, &blobs, artifact).await?;
        let root: Digest = artifact.root_digest.parse().map_err(|error| failed(&error))?;
        trees.push(
            blobs
                .fetch_tree(&root)
                .await
                .map_err(|it| failed(&steading_base::format_error_chain(&it)))?,
        );
        roots.push((artifact.name.clone(), root));
    }
    let store = blobs
        .local()
        .cloned()
        .ok_or_else(|| storage_failure("this agent has no local blob store"))?;
    let join = move || {
        let mut all = Directory::default();
        for (name, root) in roots {
            let mut files = load(&store, &root)?;
            if !hidden {
                remove_hidden(&mut files);
            }
            match apart {
                true => drop(all.entries.insert(name, Entry::Directory(files))),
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
    let done = publish_artifact(state, host, (&name, &joined, false), None, output).await?;
    if removes {
        let store = blobs
            .local()
            .cloned()
            .ok_or_else(|| storage_failure("this agent has no local blob store"))?;
        let nothing = move || save(&store, &Directory::default());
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
fn remove_hidden(folder: &mut Directory) {
    folder.entries.retain(|name, _| !name.starts_with('.'));
    for entry in folder.entries.values_mut() {
        if let Entry::Directory(inner) = entry {
            remove_hidden(inner);
        }
    }
}
