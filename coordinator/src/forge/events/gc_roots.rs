//! The GC roots of repository events.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_cas::Root;
use steading_core::{Progress, State};

use crate::runs::gc_root_source::{GcRoot, RootSource};
use crate::runs::intake::documents::{DocumentError, Documents};

/// The payloads of events that may still start a run.
#[derive(Debug)]
pub(crate) struct EventRoots;

impl RootSource for EventRoots {
    fn essential_roots(
        &self,
        state: &State,
        _: &Arc<Documents>,
    ) -> Result<Vec<GcRoot>, DocumentError> {
        let projects =
            BTreeSet::from_iter(state.repositories().map(|(_, it)| it.definition.project.id));
        let payloads = projects.into_iter().flat_map(|project| {
            let events = state.events_of(project).filter(|(_, it)| it.progress != Progress::Done);
            events.map(move |(_, it)| {
                GcRoot::blake3(project.into(), Root::Blob(it.definition.payload))
            })
        });
        Ok(payloads.collect())
    }
}
