//! What an execution gave, as the cache keeps it.
//!
//! A success is a REAPI `ActionResult`: the layer as its one output directory, the log
//! as standard output, side effects as output files under reserved names. A failure is
//! a document of our own, kept for those who waited for it and for nobody else.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bazel_remote_apis::google::protobuf::{Duration as Span, Timestamp};
use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use steading_base::off_thread;
use steading_base::since_epoch;
use steading_cas::{Blobs, BlobsError, tree};
use steading_model::Digest;
use steading_proto::{blob_digest, reapi, reapi_digest};

use super::{CachedError, SideEffects, event_inside};
use crate::exec::workspace::CONSTANT_REAL_HOME;
use crate::process::Exit;
use crate::sandbox::HOME;

/// Before the names of side effects among the output files.
const EFFECTS_PREFIX: &str = ".steading/";

/// Name of the effect that holds a layer's [`Order`](crate::cached::order::Order).
pub(super) const ORDER: &str = "order";

/// What an execution gave; its blobs are in the cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// Why it failed although its command did not.
    pub failure: Option<String>,
    #[serde(with = "text")]
    pub layer: Digest,
    #[serde(with = "text")]
    pub log: Digest,
    /// Side effects by name; empty ones are left out.
    pub effects: Vec<(String, String)>,
    pub undeclared: Vec<String>,
}

impl Outcome {
    pub(super) fn exit(&self) -> Exit {
        Exit { code: self.code, signal: self.signal, ..Exit::default() }
    }

    pub(super) fn succeeded(&self) -> bool {
        self.exit().succeeded() && self.failure.is_none()
    }

    /// The blob without which the result is of no use, and which no other result has.
    pub(super) fn order(&self) -> Option<Digest> {
        let (_, digest) = self.effects.iter().find(|(name, _)| name == ORDER)?;
        digest.parse().ok()
    }

    /// Its blobs besides those of the layer.
    pub(super) fn said(&self) -> impl Iterator<Item = Digest> {
        let effects = self.effects.iter().filter_map(|(_, digest)| digest.parse().ok());
        effects.chain([self.log])
    }

    /// As a result for the action cache. The tree's message is put into the cache for it.
    pub(super) async fn to_action_result(
        &self,
        blobs: &Blobs,
        (agent, took): (&str, Duration),
    ) -> Result<reapi::ActionResult, CachedError> {
        let store = blobs.local().cloned().ok_or(BlobsError::NoStore)?;
        let layer = self.layer;
        let message = off_thread(move || tree::tree_message(&store, &layer)).await?;
        let tree = blobs.put(message.encode_to_vec().into()).await?;
        let output_files = self.effects.iter().filter_map(|(name, digest)| {
            Some(reapi::OutputFile {
                path: format!("{EFFECTS_PREFIX}{name}"),
                digest: Some(reapi_digest(&digest.parse().ok()?)),
                ..reapi::OutputFile::default()
            })
        });
        let now = since_epoch();
        Ok(reapi::ActionResult {
            output_files: output_files.collect(),
            output_directories: vec![reapi::OutputDirectory {
                tree_digest: Some(reapi_digest(&tree)),
                root_directory_digest: Some(reapi_digest(&self.layer)),
                ..reapi::OutputDirectory::default()
            }],
            stdout_digest: Some(reapi_digest(&self.log)),
            execution_metadata: Some(reapi::ExecutedActionMetadata {
                worker: agent.to_owned(),
                virtual_execution_duration: Some(Span {
                    seconds: took.as_secs().cast_signed(),
                    nanos: took.subsec_nanos().cast_signed(),
                }),
                execution_completed_timestamp: Some(Timestamp {
                    seconds: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
                    ..Timestamp::default()
                }),
                ..reapi::ExecutedActionMetadata::default()
            }),
            ..reapi::ActionResult::default()
        })
    }

    /// None for a result that is not one of ours.
    pub(super) fn of_action_result(result: &reapi::ActionResult) -> Option<Self> {
        let digest = |digest: &Option<reapi::Digest>| blob_digest("digest", digest.as_ref()?).ok();
        let directory = result.output_directories.first()?;
        let effects = result.output_files.iter().filter_map(|file| {
            let name = file.path.strip_prefix(EFFECTS_PREFIX)?.to_owned();
            Some((name, digest(&file.digest)?.to_string()))
        });
        Some(Self {
            code: Some(result.exit_code),
            signal: None,
            failure: None,
            layer: digest(&directory.root_directory_digest)?,
            log: digest(&result.stdout_digest)?,
            effects: effects.collect(),
            undeclared: Vec::new(),
        })
    }
}

/// The messages that name all of its files.
pub(super) fn trees_of(result: &reapi::ActionResult) -> impl Iterator<Item = Digest> {
    let trees = result.output_directories.iter().filter_map(|it| it.tree_digest.as_ref());
    trees.filter_map(|tree| blob_digest("tree", tree).ok())
}

/// How long it took to make, milliseconds; 0 where it does not say.
pub(super) fn took_ms(result: &reapi::ActionResult) -> u64 {
    let took = result.execution_metadata.as_ref().and_then(|it| it.virtual_execution_duration);
    let ms = took.map_or(0, |it| {
        it.seconds.saturating_mul(1_000).saturating_add(i64::from(it.nanos / 1_000_000))
    });
    ms.try_into().unwrap_or(0)
}

/// When a result was made; none where it does not say.
pub(super) fn executed_at(result: &reapi::ActionResult) -> Option<SystemTime> {
    let at = result.execution_metadata.as_ref()?.execution_completed_timestamp.as_ref()?;
    let seconds = u64::try_from(at.seconds).ok()?;
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

/// Puts the side effects that are not empty into the cache.
pub(super) async fn put_effects(
    blobs: &Blobs,
    effects: &SideEffects,
) -> Result<Vec<(String, String)>, CachedError> {
    let named: Vec<(&str, &Vec<u8>)> =
        effects.named().into_iter().filter(|(_, bytes)| !bytes.is_empty()).collect();
    let bytes = named.iter().map(|(_, bytes)| Bytes::copy_from_slice(bytes)).collect();
    let digests = blobs.put_many(bytes).await?;
    let names = named.iter().map(|(name, _)| (*name).to_owned());
    Ok(names.zip(digests.iter().map(Digest::to_string)).collect())
}

/// Gets them back. Nobody has one of them: [`BlobsError::Missing`].
pub(super) async fn get_effects(
    blobs: &Blobs,
    named: &[(String, String)],
) -> Result<SideEffects, CachedError> {
    let mut effects = SideEffects::default();
    for (name, digest) in named {
        let Ok(digest) = digest.parse::<Digest>() else { continue };
        let bytes = blobs.get(&digest).await?.ok_or(BlobsError::Missing(vec![digest]))?;
        effects.set(name, &bytes);
    }
    Ok(effects)
}

impl SideEffects {
    /// With the home and the event's file of the job's steps in place of the sandbox's.
    #[must_use]
    pub(crate) fn in_job(self, home: Option<&String>, event: &str) -> Self {
        let inside = event_inside();
        let home = home.map_or(HOME, String::as_str);
        let real_home = if home == HOME { CONSTANT_REAL_HOME } else { home };
        let places = [(CONSTANT_REAL_HOME, real_home), (HOME, home), (inside.as_str(), event)];
        let moved = |bytes: Vec<u8>, (from, to)| replace_path(&bytes, from, to).unwrap_or(bytes);
        let here = |bytes| places.into_iter().fold(bytes, moved);
        let Self { output, env, path, state, summary } = self;
        let (output, env, path, state) = (here(output), here(env), here(path), here(state));
        Self { output, env, path, state, summary }
    }

    /// By the name of its file.
    pub(super) fn set(&mut self, name: &str, bytes: &[u8]) {
        let place = match name {
            "output" => &mut self.output,
            "env" => &mut self.env,
            "path" => &mut self.path,
            "state" => &mut self.state,
            "summary" => &mut self.summary,
            // Of a later version, which keys differently if it matters.
            _ => return,
        };
        *place = bytes.to_vec();
    }

    /// By the names of their files.
    pub(super) fn named(&self) -> [(&'static str, &Vec<u8>); 5] {
        [
            ("output", &self.output),
            ("env", &self.env),
            ("path", &self.path),
            ("state", &self.state),
            ("summary", &self.summary),
        ]
    }
}

mod text {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use steading_model::Digest;

    pub(super) fn serialize<S: Serializer>(digest: &Digest, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(digest)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Digest, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// Replaces the path `from` where it stands as a whole name or is followed by `/`.
/// None where it does not.
pub(crate) fn replace_path(text: &[u8], from: &str, to: &str) -> Option<Vec<u8>> {
    let from = from.trim_end_matches('/').as_bytes();
    if from.is_empty() || text.len() < from.len() {
        return None;
    }
    let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let mut out = Vec::with_capacity(text.len());
    let mut changed = false;
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        let starts = rest.starts_with(from)
            && !rest.get(from.len()).is_some_and(is_name)
            && !out.last().is_some_and(|byte| is_name(byte) || *byte == b'/');
        if starts {
            out.extend_from_slice(to.as_bytes());
            rest = &rest[from.len()..];
            changed = true;
        } else {
            out.push(first);
            rest = after;
        }
    }
    changed.then_some(out)
}
