//! Records the dependencies of a job's steps in the branch's last run, on any agent. The record
//! only explains cache misses and drives prefetching (`ahead.rs`), so errors are ignored.
//!
//! The record is one entry per job and ref in the farm's cache. These entries have their own
//! namespace (scope), as each build tool's entries do. An entry per step would add a call to every
//! hit. The entry is read once, and written at the job's end if a key changed. Runs from forks can
//! read the entry, so it holds only each input's path and 16 bits of its digest. That is enough to
//! name the inputs that changed.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use steading_base::off_thread;
use steading_cas::client::actions::{Actions, ActionsError};
use steading_cas::{ActionEntry, Blobs};
use steading_model::Digest;
use steading_model::limits::STEPS_PER_JOB_MAX;
use steading_proto::{reapi, reapi_digest};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::Request;
use super::action::digest;
use super::ahead::Ahead;
use super::key::Key;
use super::why::{Parts, differences, list};

const TOOL: &str = "last-run";

/// How long a step waits to hear of it, and a job to have it told.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Largest document, bytes before it is compressed. Of more nothing is told.
const DOCUMENT_BYTES_MAX: u64 = 32 << 20;

/// By their names, each with the digest of its list of inputs.
type Steps = BTreeMap<String, (Parts, String)>;

/// One last run. Hits need nothing of it but the keys, so the rest is unpacked when it is wanted.
#[derive(Debug, Default)]
struct Run {
    /// Of its steps, by their names.
    keys: BTreeMap<String, Digest>,
    packed: Bytes,
    steps: OnceCell<Steps>,
}

impl Run {
    fn of(result: reapi::ActionResult) -> Option<Self> {
        let keys: Vec<(String, String)> = unpacked(&result.stderr_raw)?;
        let keys =
            keys.into_iter().filter_map(|(name, key)| Some((name, key.parse().ok()?))).collect();
        Some(Self { keys, packed: result.stdout_raw.into(), steps: OnceCell::new() })
    }

    async fn steps(&self) -> &Steps {
        let packed = self.packed.clone();
        self.steps.get_or_init(|| off_thread(move || unpacked(&packed).unwrap_or_default())).await
    }
}

/// The last runs of one job.
#[derive(Debug)]
pub(crate) struct Last {
    scope: String,
    /// The entry of each ref, the run's own first.
    entries: Vec<(Digest, OnceCell<Run>)>,
    /// Those of this run that are not as the first entry has them.
    new: Mutex<Steps>,
    pub(super) ahead: Ahead,
    blobs: Blobs,
    actions: Actions,
}

impl Last {
    /// `scope`: the REAPI instance name below which the job's tools have theirs. `refs`: its own first.
    pub(crate) fn new(scope: &str, job: &str, refs: &[String], farm: (Blobs, Actions)) -> Self {
        let entry = |git_ref| (digest(format!("{git_ref}\n{job}").as_bytes()), OnceCell::new());
        let (entries, (blobs, actions)) = (refs.iter().map(entry).collect(), farm);
        let (new, ahead) = Default::default();
        Self { scope: format!("{scope}/{TOOL}"), entries, new, ahead, blobs, actions }
    }

    /// What has changed since the last run of the first ref that had one. None: none is known; within that none: it
    /// ran the same.
    pub(super) async fn changed(&self, request: &Request, key: Arc<Key>) -> Option<Option<String>> {
        let compare = async {
            let all = join_all(self.entries.iter().map(|entry| self.read(entry))).await;
            let run = all.into_iter().flatten().find(|run| run.keys.contains_key(&request.name))?;
            let (last, list) = run.steps().await.get(&request.name)?;
            let parts = key.parts(request);
            let paths = match last.inputs == parts.inputs {
                true => None,
                false => self.differences(list, key).await,
            };
            Some(parts.changed_since(last, || paths))
        };
        timeout(WAIT_MAX, compare).await.ok().flatten()
    }

    /// Whether it is known by now that the branch's last run had this key, too.
    pub(super) fn has(&self, request: &Request, key: &Key) -> bool {
        let last = self.entries.first().and_then(|(_, run)| run.get()?.keys.get(&request.name));
        last == Some(&key.action)
    }

    /// The step's result, where it has the key of a last run that is known by now: see [`Ahead`].
    pub(super) async fn ahead(
        &self,
        request: &Request,
        (scopes, action): (&[String], Digest),
    ) -> Option<ActionEntry> {
        let mut known = self.entries.iter().filter_map(|(_, run)| run.get());
        let same = known.find(|run| run.keys.get(&request.name) == Some(&action));
        let likely = same.into_iter().flat_map(|run| run.keys.values().copied());
        self.ahead.take(&self.actions, (scopes, action), likely).await
    }

    /// Makes it part of what [`Last::write`] tells.
    pub(super) async fn note(&self, request: &Request, key: Arc<Key>) {
        let note = async {
            self.read(self.entries.first()?).await?;
            let is_new = request.scopes.writes() && !self.has(request, &key);
            let parts = is_new.then(|| key.parts(request))?;
            let list = off_thread(move || packed(&list(&key.input_folder))).await?;
            let list = self.blobs.put(list.into()).await.ok()?;
            self.new.lock().insert(request.name.clone(), (parts, list.to_string()))
        };
        let _ = timeout(WAIT_MAX, note).await;
    }

    /// From now on this is its branch's last run. Steps that it did not get to stay as they were.
    pub(super) async fn write(&self) {
        let write = async {
            let mut steps = Some(self.new.lock().clone()).filter(|it| !it.is_empty())?;
            let (action, before) = self.entries.first()?;
            for (name, step) in before.get()?.steps().await {
                if steps.len() < STEPS_PER_JOB_MAX && !steps.contains_key(name) {
                    steps.insert(name.clone(), step.clone());
                }
            }
            // So that they stay for as long as the entry does.
            let lists = steps.values().enumerate().map(|(at, (_, list))| reapi::OutputFile {
                path: at.to_string(),
                digest: list.parse().ok().as_ref().map(reapi_digest),
                ..<_>::default()
            });
            let output_files = lists.collect();
            let (stdout_raw, stderr_raw) = off_thread(move || {
                let keys = steps.iter().map(|(name, (parts, _))| (name, &parts.action));
                packed(&steps).zip(packed(&Vec::from_iter(keys)))
            })
            .await?;
            let result =
                reapi::ActionResult { output_files, stdout_raw, stderr_raw, ..<_>::default() };
            self.actions.update_action_result(&self.scope, action, result).await.ok()
        };
        let _ = timeout(WAIT_MAX, write).await;
    }

    /// None where the farm does not answer: the next step asks again.
    async fn read<'a>(&self, (action, run): &'a (Digest, OnceCell<Run>)) -> Option<&'a Run> {
        let read = async {
            let entry = self.actions.get_action_result(&self.scope, action).await?;
            let run = off_thread(move || Run::of(entry?.result)).await;
            Ok::<_, ActionsError>(run.unwrap_or_default())
        };
        run.get_or_try_init(|| read).await.ok()
    }

    async fn differences(&self, before: &str, key: Arc<Key>) -> Option<Vec<String>> {
        let before = before.parse::<Digest>().ok().filter(|it| it.size <= DOCUMENT_BYTES_MAX)?;
        let before = self.blobs.get(&before).await.ok()??;
        off_thread(move || Some(differences(&unpacked(&before)?, &list(&key.input_folder)))).await
    }
}

fn packed(document: &impl serde::Serialize) -> Option<Vec<u8>> {
    zstd::bulk::compress(&serde_json::to_vec(document).ok()?, 1).ok()
}

fn unpacked<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let mut text = Vec::new();
    zstd::Decoder::with_buffer(bytes).ok()?.take(DOCUMENT_BYTES_MAX).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}
