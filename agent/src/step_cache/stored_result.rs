//! The result of one execution, and its form as a REAPI `ActionResult`.
//!
//! The log is the standard output. The manifest and the command files are output files. The blobs
//! with the files' contents form an output directory, so that garbage collection and transfers
//! between agents treat them like any other tree.

use std::io;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use steading_cas::tree::{self, Directory, Entry, FileEntry};
use steading_cas::{Blobs, BlobsError, Store};
use steading_model::{Digest, DigestFunction};
use steading_proto::{blob_digest, reapi, reapi_digest};

use super::manifest::Manifest;
use super::{cannot_store, to_json};
use crate::process::SideEffects;

const MANIFEST: &str = "manifest";
const COMMAND_FILES: [&str; 5] = ["output", "env", "path", "state", "summary"];

/// Maximum number of blobs in one directory of the tree, which limits the size of its message.
const DIRECTORY_BLOBS_MAX: usize = 4096;

/// Everything that a hit reproduces.
#[derive(Debug)]
pub(super) struct StepResult {
    pub(super) exit_code: i32,
    pub(super) log: Bytes,
    pub(super) effects: SideEffects,
    pub(super) manifest: Manifest,
}

/// A result whose blobs are all in the local store.
#[derive(Debug)]
pub(super) struct Saved {
    pub(super) message: reapi::ActionResult,
    /// The root of the tree that lists the blobs with the output files' contents.
    pub(super) tree: Digest,
    /// The result's other blobs: the `Tree` message, the log, the command files and the manifest.
    pub(super) blobs: Vec<Digest>,
}

impl StepResult {
    /// Writes the result to the local store. `contents` are the manifest's blobs.
    pub(super) fn save(
        &self,
        store: &Store,
        contents: &[Digest],
        (agent, took): (&str, Duration),
    ) -> io::Result<Saved> {
        let root = tree::save(store, &tree_of(contents)).map_err(|it| cannot_store(&it))?.root;
        let tree = tree::tree_message(store, &root).map_err(|it| cannot_store(&it))?;
        let (tree, manifest) = (tree.encode_to_vec(), to_json(&self.manifest));
        let files = COMMAND_FILES.into_iter().zip(command_files(&self.effects));
        let files = files.filter(|(_, bytes)| !bytes.is_empty()).chain([(MANIFEST, &manifest[..])]);
        let (names, files): (Vec<_>, Vec<_>) = files.unzip();
        let blobs =
            store.put_many(DigestFunction::Blake3, [&tree, &self.log[..]].into_iter().chain(files));
        let blobs = blobs.map_err(|it| cannot_store(&it))?;
        let message = reapi::ActionResult {
            exit_code: self.exit_code,
            output_directories: vec![reapi::OutputDirectory {
                tree_digest: Some(reapi_digest(&blobs[0])),
                root_directory_digest: Some(reapi_digest(&root)),
                ..<_>::default()
            }],
            stdout_digest: Some(reapi_digest(&blobs[1])),
            output_files: names
                .into_iter()
                .zip(&blobs[2..])
                .map(|(name, it)| output_file(name, it))
                .collect(),
            execution_metadata: Some(reapi::ExecutedActionMetadata {
                worker: agent.to_owned(),
                virtual_execution_duration: Some(bazel_remote_apis::google::protobuf::Duration {
                    seconds: took.as_secs().cast_signed(),
                    nanos: took.subsec_nanos().cast_signed(),
                }),
                execution_completed_timestamp: Some(
                    bazel_remote_apis::google::protobuf::Timestamp {
                        seconds: steading_base::since_epoch().as_secs().cast_signed(),
                        nanos: 0,
                    },
                ),
                ..<_>::default()
            }),
            ..<_>::default()
        };
        Ok(Saved { message, tree: root, blobs })
    }

    /// Reads a result, without the contents of its files. Returns `None` if it is incomplete.
    pub(super) async fn load(
        blobs: &Blobs,
        message: &reapi::ActionResult,
    ) -> Result<Option<Self>, BlobsError> {
        let get = async |digest: Option<Digest>| match digest {
            Some(digest) => blobs.get(&digest).await,
            None => Ok(Some(Bytes::new())),
        };
        let file = |name: &str| {
            let file = message.output_files.iter().find(|file| file.path == name)?;
            digest(&file.digest)
        };
        let wanted = [digest(&message.stdout_digest), file(MANIFEST)].into_iter();
        let loaded =
            futures_util::future::try_join_all(wanted.chain(COMMAND_FILES.map(file)).map(get));
        let loaded = loaded.await?.into_iter().collect::<Option<Vec<_>>>();
        let Some([log, manifest, files @ ..]) = loaded.as_deref() else { return Ok(None) };
        let [output, env, path, state, summary] =
            std::array::from_fn(|index| files[index].to_vec());
        Ok(serde_json::from_slice(manifest).ok().map(|manifest| Self {
            exit_code: message.exit_code,
            log: log.clone(),
            effects: SideEffects { output, env, path, state, summary },
            manifest,
        }))
    }
}

/// Returns the command files in the order of [`COMMAND_FILES`].
pub(super) fn command_files(effects: &SideEffects) -> [&[u8]; 5] {
    let SideEffects { output, env, path, state, summary } = effects;
    [output, env, path, state, summary]
}

pub(super) fn output_file(name: &str, digest: &Digest) -> reapi::OutputFile {
    reapi::OutputFile {
        path: name.to_owned(),
        digest: Some(reapi_digest(digest)),
        ..<_>::default()
    }
}

pub(super) fn digest(digest: &Option<reapi::Digest>) -> Option<Digest> {
    blob_digest("digest", digest.as_ref()?).ok()
}

/// Returns the root of the tree that lists the blobs with the output files' contents.
pub(super) fn tree_root(message: &reapi::ActionResult) -> Option<Digest> {
    digest(&message.output_directories.first()?.root_directory_digest)
}

/// Returns how long the execution took, in milliseconds.
pub(super) fn took_ms(message: &reapi::ActionResult) -> u64 {
    let took = message.execution_metadata.as_ref().and_then(|it| it.virtual_execution_duration);
    let ms = |it: bazel_remote_apis::google::protobuf::Duration| {
        it.seconds.saturating_mul(1_000).saturating_add(i64::from(it.nanos / 1_000_000))
    };
    took.map_or(0, ms).try_into().unwrap_or(0)
}

/// Returns the result's age, or zero if clock skew puts the completion time in the future.
pub(super) fn age(message: &reapi::ActionResult) -> Duration {
    let at = message.execution_metadata.as_ref().and_then(|it| it.execution_completed_timestamp);
    let at = Duration::from_secs(at.map_or(0, |it| it.seconds).try_into().unwrap_or(0));
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(at)
}

fn tree_of(blobs: &[Digest]) -> Directory {
    fn numbered(entries: impl Iterator<Item = Entry>) -> Directory {
        let entries = entries.enumerate().map(|(index, entry)| (index.to_string(), entry));
        Directory { entries: entries.collect(), mode: None }
    }
    let file = |digest: &Digest| Entry::File(FileEntry::with_mode(*digest, 0o644));
    let dirs = blobs.chunks(DIRECTORY_BLOBS_MAX).map(|blobs| numbered(blobs.iter().map(file)));
    numbered(dirs.map(Entry::Directory))
}
