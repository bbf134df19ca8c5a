//! Removes a job's results from the local store if they contain a value that the job masks later.
//!
//! Results enter the store provisionally, so they can be rolled back when the job ends. A result
//! that was already uploaded to the coordinators stays there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use steading_base::off_thread;
use steading_cas::{Blobs, HoleSkippingReader, Store};
use steading_model::{Digest, DigestFunction};

use crate::mask::{SecretScanner, Secrets};

/// How long a cancelled job may spend scanning its results for secrets.
const URGENT_SEARCH_MAX: Duration = Duration::from_secs(2);

/// The largest blob that a cancelled job still scans, in bytes. A larger blob is assumed to contain
/// a secret.
const URGENT_BLOB_BYTES_MAX: u64 = 256 << 20;

/// The scanner that has already checked a result for secrets, and the result's blobs.
type SearchedResult = (SecretScanner, Vec<Digest>);

/// The results that a job has stored.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredBlobs(Arc<Mutex<Vec<SearchedResult>>>);

impl StoredBlobs {
    pub(super) fn add(&self, searched_for: SecretScanner, blobs: Vec<Digest>) {
        self.0.lock().push((searched_for, blobs));
    }

    pub(super) async fn remove_secrets(&self, blobs: &Blobs, secrets: &Secrets, is_urgent: bool) {
        let mut results = std::mem::take(&mut *self.0.lock());
        let Some(store) = blobs.local().filter(|_| !results.is_empty()) else { return };
        let (store, scanner) = (store.provisional(), secrets.search());
        results.retain(|(searched_for, _)| !searched_for.shares_results_with(&scanner));
        let deadline = is_urgent.then(|| Instant::now() + URGENT_SEARCH_MAX);
        let remove = move || {
            for (_, blobs) in results {
                if blobs.iter().any(|blob| may_hold_secret(&store, blob, &scanner, deadline)) {
                    store.roll_back(DigestFunction::Blake3, &blobs);
                }
            }
        };
        off_thread(remove).await;
    }
}

fn may_hold_secret(
    store: &Store,
    blob: &Digest,
    scanner: &SecretScanner,
    deadline: Option<Instant>,
) -> bool {
    if deadline.is_some_and(|it| Instant::now() > it || blob.size > URGENT_BLOB_BYTES_MAX) {
        return true;
    }
    match store.open_blob(DigestFunction::Blake3, blob) {
        Ok(Some(file)) => scanner.finds_in_file(HoleSkippingReader::new(file)).unwrap_or(true),
        Ok(None) => false,
        Err(_) => true,
    }
}
