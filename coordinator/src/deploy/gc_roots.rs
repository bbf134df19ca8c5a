//! The GC roots of releases.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_cas::Root;
use steading_core::State;
use steading_model::Space;

use crate::runs::gc_root_source::{GcRoot, RootSource};
use crate::runs::intake::documents::{DocumentError, Documents, unless_gone};

/// Each release's files, its provenance, and the sources needed to promote it.
#[derive(Debug)]
pub(crate) struct ReleaseRoots;

impl RootSource for ReleaseRoots {
    fn essential_roots(
        &self,
        state: &State,
        documents: &Arc<Documents>,
    ) -> Result<Vec<GcRoot>, DocumentError> {
        let (mut roots, mut seen) = (Vec::new(), BTreeSet::new());
        for release in state.all_releases() {
            let (space, it) = (Space::from(release.tenancy.project), &release.definition);
            let mut trees = Vec::from_iter(it.files.into_iter().chain(it.sboms));
            if seen.insert((space, release.submission))
                && let Some(named) =
                    unless_gone(documents.of(space).submission_blobs(&release.submission))?
            {
                trees.extend([named.source].into_iter().chain(named.git));
            }
            let blobs = [it.statement, release.submission].map(Root::Blob);
            roots.extend(
                trees
                    .into_iter()
                    .map(Root::Tree)
                    .chain(blobs)
                    .map(|root| GcRoot::blake3(space, root)),
            );
        }
        Ok(roots)
    }
}
