//! Removes blobs immediately, for data that must not wait for the garbage collector.

use std::collections::{BTreeSet, HashSet};

use steading_model::{Digest, DigestFunction};

use super::{DurableStore, DurableStoreError};

impl DurableStore {
    /// Removes these blobs, and rewrites every pack that contains one of them. The caller must
    /// keep the garbage collector from rewriting packs meanwhile.
    pub(crate) async fn erase(
        &self,
        function: DigestFunction,
        digests: &HashSet<Digest>,
    ) -> Result<(), DurableStoreError> {
        let paths = Vec::from_iter(digests.iter().map(|it| self.blob_path(function, it)));
        self.remove_all(paths).await?;
        // A blob can be in several packs, but a lookup returns only one of them. Repeat until no
        // pack has any of the blobs.
        let mut visited = BTreeSet::new();
        loop {
            self.live_packs(function).await?;
            let packs: Vec<_> = (digests.iter())
                .filter_map(|it| Some(self.pack_location(function, it)?.0))
                .filter(|pack| visited.insert(*pack))
                .collect();
            if packs.is_empty() {
                break;
            }
            for pack in packs {
                let mut blobs = self.unpack(function, pack).await?;
                let before = blobs.len();
                blobs.retain(|(digest, _)| !digests.contains(digest));
                if blobs.len() < before {
                    self.repack(function, blobs, &[pack]).await?;
                }
            }
        }
        self.note_erased(function, digests);
        self.begin_epoch().await;
        Ok(())
    }

    /// Stops assuming that these blobs exist, and that the action results which refer to them are
    /// complete.
    pub(crate) fn note_erased(&self, function: DigestFunction, digests: &HashSet<Digest>) {
        for digest in digests {
            self.0.presence.remove(self.key(function, digest));
        }
        self.record_loss();
    }
}
