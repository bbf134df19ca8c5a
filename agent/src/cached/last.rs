//! What a step depended on in its branch's last run, whichever agent ran it: an entry of the farm's cache under the step's
//! name and the ref, in a scope like a build tool's. Only for people, so what cannot be read or written is left.
//!
//! Inputs are nobody else's, so of each it has the path and 16 bits: enough to name the one that changed.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use steading_base::off_thread;
use steading_cas::Blobs;
use steading_cas::client::Actions;
use steading_cas::tree::{Entry, Folder};
use steading_model::Digest;
use steading_proto::{blob_digest, reapi, reapi_digest};
use tokio::time::timeout;

use super::action::digest;
use super::key::Key;
use super::why::Parts;

const TOOL: &str = "last-run";

/// How long a step waits to hear of it, and a job to have it told.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Largest list of inputs, bytes before it is compressed. Of more none is named.
const LIST_BYTES_MAX: u64 = 32 << 20;

/// Where the last runs of a job's steps are found.
#[derive(Clone, Debug)]
pub(super) struct Last {
    scope: String,
    /// The run's own first.
    refs: Vec<String>,
}

/// One step, with the way to the farm.
#[derive(Clone, Debug)]
pub(super) struct OfStep {
    last: Last,
    name: String,
    key: Arc<Key>,
    blobs: Blobs,
    actions: Actions,
}

impl Last {
    pub(super) fn new(scope: &str, refs: Vec<String>) -> Self {
        Self { scope: format!("{scope}/{TOOL}"), refs }
    }

    pub(super) fn of(
        &self,
        name: &str,
        key: &Arc<Key>,
        blobs: &Blobs,
        actions: &Actions,
    ) -> OfStep {
        let (name, key) = (name.to_owned(), Arc::clone(key));
        OfStep { last: self.clone(), name, key, blobs: blobs.clone(), actions: actions.clone() }
    }
}

impl OfStep {
    /// What has changed since the last run of the first ref that had one. None: none is known; within that none: it
    /// ran the same.
    pub(super) async fn changed(&self) -> Option<Option<String>> {
        let compare = async {
            let all = join_all(self.last.refs.iter().map(|git_ref| self.read(git_ref))).await;
            let (last, list) = all.into_iter().flatten().next()?;
            let is_the_same = last.inputs == self.key.parts.inputs;
            let path = match list.filter(|_| !is_the_same) {
                Some(list) => self.first_difference(&list).await,
                None => None,
            };
            Some(self.key.parts.changed_since(&last, || path))
        };
        timeout(WAIT_MAX, compare).await.ok().flatten()
    }

    /// From now on this is its branch's last run.
    pub(super) async fn remember(self) -> Option<String> {
        let write = async {
            let own = self.last.refs.first()?;
            if self.read(own).await.is_some_and(|(last, _)| last.action == self.key.parts.action) {
                return None;
            }
            let key = Arc::clone(&self.key);
            let list = off_thread(move || {
                let list = serde_json::to_vec(&list(&key.input_folder)).ok()?;
                zstd::encode_all(&list[..], 1).ok()
            });
            let list = self.blobs.put(list.await?.into()).await.ok()?;
            let (path, digest) = ("inputs".to_owned(), Some(reapi_digest(&list)));
            let result = reapi::ActionResult {
                output_files: vec![reapi::OutputFile { path, digest, ..<_>::default() }],
                stdout_raw: serde_json::to_vec(&self.key.parts).ok()?,
                ..<_>::default()
            };
            self.actions
                .update_action_result(&self.last.scope, &self.action(own), result)
                .await
                .ok()
        };
        let _ = timeout(WAIT_MAX, write).await;
        None
    }

    /// With its list of inputs.
    async fn read(&self, git_ref: &str) -> Option<(Parts, Option<Digest>)> {
        let found = self.actions.get_action_result(&self.last.scope, &self.action(git_ref)).await;
        let result = found.ok()??.result;
        let list = result.output_files.first().and_then(|file| file.digest.as_ref());
        let list = list.and_then(|list| blob_digest("inputs", list).ok());
        Some((serde_json::from_slice(&result.stdout_raw).ok()?, list))
    }

    async fn first_difference(&self, before: &Digest) -> Option<String> {
        let before = Some(before).filter(|before| before.size <= LIST_BYTES_MAX)?;
        let (before, key) = (self.blobs.get(before).await.ok()??, Arc::clone(&self.key));
        off_thread(move || {
            let text = zstd::Decoder::new(&before[..]).ok()?.take(LIST_BYTES_MAX);
            let before: BTreeMap<String, u16> =
                serde_json::from_reader(std::io::BufReader::new(text)).ok()?;
            let now = list(&key.input_folder);
            let differs = |path: &&String| before.get(*path) != now.get(*path);
            before.keys().chain(now.keys()).filter(differs).min().cloned()
        })
        .await
    }

    fn action(&self, git_ref: &str) -> Digest {
        digest(format!("{git_ref}\n{}", self.name).as_bytes())
    }
}

fn list(inputs: &Folder) -> BTreeMap<String, u16> {
    let mut list = BTreeMap::new();
    inputs.visit(&mut |path, entry| {
        let told = match entry {
            Entry::File(file) => format!("{} {}", file.digest, file.permissions()),
            Entry::Symlink { target } => format!("link {target}"),
            Entry::Folder(folder) => format!("folder {:?}", folder.mode),
        };
        let [one, other, ..] = *blake3::hash(told.as_bytes()).as_bytes();
        list.insert(path.to_owned(), u16::from_le_bytes([one, other]));
    });
    list
}
