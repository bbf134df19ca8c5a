//! The trait through which a feature declares the blobs that it needs.
//!
//! The garbage collector deletes every blob that no root reaches. A feature that refers to blobs
//! implements [`RootSource`] beside its own code, and is listed in `ROOT_SOURCES` in
//! `server/components.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use steading_cas::{DurableStore, Root};
use steading_core::State;
use steading_model::{DigestFunction, RunId, Space};
use steading_raft::Replica;
use tonic::Status;

use crate::runs::intake::documents::{DocumentError, Documents};
use crate::util::blocking::blocking;

/// Maximum number of runs or objects that a source reads concurrently.
pub(crate) const READS_AT_ONCE: usize = 16;

/// A feature that refers to blobs. Implement at least one of the two methods.
///
/// A source that cannot determine its roots must fail, so that nothing is deleted.
pub(crate) trait RootSource: Debug + Sync {
    /// The roots that even a coordinator without an object store must never evict. Blocks, and an
    /// upload waits for the call.
    fn essential_roots(
        &self,
        _state: &State,
        _documents: &Arc<Documents>,
    ) -> Result<Vec<GcRoot>, DocumentError> {
        Ok(Vec::new())
    }

    /// All roots that garbage collection must keep, including the essential ones.
    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        let (state, documents) = (Arc::clone(&scan.state), Arc::clone(&scan.documents));
        Box::pin(
            async move { Ok(blocking(move || self.essential_roots(&state, &documents)).await??) },
        )
    }
}

pub(crate) type RootsFuture<'a> = BoxFuture<'a, Result<Vec<GcRoot>, Status>>;

/// Roots by cache namespace, in the form that `steading_cas` takes.
pub(crate) type RootsBySpace = BTreeMap<Space, BTreeSet<(DigestFunction, Root)>>;

/// A blob or tree that must be kept. Each cache namespace and digest function has its own blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GcRoot {
    pub(crate) space: Space,
    pub(crate) function: DigestFunction,
    pub(crate) root: Root,
}

impl GcRoot {
    /// A root in the digest function of Steading's own data.
    pub(crate) const fn blake3(space: Space, root: Root) -> Self {
        Self { space, function: DigestFunction::Blake3, root }
    }

    pub(crate) fn add_to(self, all: &mut RootsBySpace) {
        all.entry(self.space).or_default().insert((self.function, self.root));
    }
}

/// The inputs of one search for roots.
#[derive(Debug)]
pub(crate) struct RootScan {
    /// A snapshot that includes everything that was acknowledged before the scan began.
    pub(crate) state: Arc<State>,
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    /// The store for the cluster's named objects, as opposed to blobs.
    pub(crate) objects: DurableStore,
    /// If set, a source may omit the roots of other namespaces.
    pub(crate) only: Option<Space>,
}

impl RootScan {
    /// Reads the objects `FOLDER/CLUSTER.RUN/NAME` of the runs in the state, and returns the BLAKE3
    /// roots that `parse` finds in them. The cluster ID is ignored, so objects from before a
    /// restore are included.
    pub(crate) async fn run_object_roots(
        &self,
        folder: &str,
        parse: fn(&[u8]) -> Vec<Root>,
    ) -> Result<Vec<GcRoot>, Status> {
        let read = |name: String| async move {
            let of_run = || {
                let (run, name) = name.split_once('/')?;
                let id = RunId::from_counter(run.rsplit_once('.')?.1.parse().ok()?);
                Some((self.state.run(id)?.definition.space(), [folder, run, name]))
            };
            let Some((space, name)) = of_run() else { return Ok(Vec::new()) };
            let roots = self.objects.get_object(&name).await?.map(|bytes| parse(&bytes));
            Ok::<_, Status>(Vec::from_iter(
                roots.into_iter().flatten().map(|root| GcRoot::blake3(space, root)),
            ))
        };
        let listed = self.objects.list_objects(&[folder]).await?;
        let names: Vec<String> = listed.into_iter().map(|it| it.name).collect();
        stream::iter(names).map(read).buffer_unordered(READS_AT_ONCE).try_concat().await
    }
}
