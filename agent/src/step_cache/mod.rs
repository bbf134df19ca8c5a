//! The step cache, which skips a `run` step if everything that the step depends on is unchanged.
//!
//! A cached step runs like any other step, while `steading_observe` reports the paths and addresses
//! that the step uses. Lookup has two phases, as in BuildXL. The *weak key* hashes everything that
//! is known before the step runs, and selects the *traces* of earlier executions. A trace lists the
//! paths that an execution used, its *path set*. Hashing the current state of those paths gives the
//! *strong key*, which selects a result. `ops/docs/caching.md` is the user's manual.
//!
//! | Modules | Job |
//! | --- | --- |
//! | `step` | The sequence of lookup, claim, execution and publication |
//! | `weak_key`, `variables`, `trace`, `history`, `write_order`, `system_tables` | What is in the keys |
//! | `execution`, `recorder`, `path_tree`, `contacts`, `interpreter`, `tee` | Recording |
//! | `comparison`, `eligibility`, `capture`, `manifest`, `stored_result` | Building a result |
//! | `lookup`, `restore` | Hits |
//! | `entries`, `scopes`, `claims`, `uploads`, `stored_blobs` | Storage |
//! | `inspector`, `job_files`, `places`, `digest_memo` | Access to the job's files |
//! | `selection`, `declarations` | The settings `inputs`, `outputs` and `strict` |
//!
//! # Design
//!
//! - The step uses the job's real files, so its behaviour cannot depend on the cache. A FUSE view
//!   would cut the step off from existing Unix sockets, would not show network access, and needs a
//!   device that pods lack.
//! - Whenever something is uncertain, the result is not stored. No failure of the cache fails a
//!   step, and no step is executed twice.
//! - The record is kept in the agent, where the job cannot change it.

mod capture;
mod claims;
mod comparison;
mod contacts;
mod declarations;
mod digest_memo;
mod eligibility;
mod entries;
mod execution;
mod history;
mod inspector;
mod interpreter;
mod job_files;
mod lookup;
mod manifest;
mod names;
mod path_tree;
mod places;
mod recorder;
mod restore;
mod scopes;
mod selection;
mod step;
mod stored_blobs;
mod stored_result;
mod system_tables;
mod tee;
mod trace;
mod uploads;
mod variables;
mod weak_key;
mod write_order;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use steading_cas::Blobs;
use steading_cas::client::actions::Actions;
use steading_cas::tree::PatternError;
use steading_cas::util::threads;
use steading_model::{Digest, DigestFunction};
use steading_workflow::job::{CacheHitInfo, CacheSpec};

pub use claims::Claims;
pub(crate) use contacts::JobSockets;
pub use digest_memo::DigestMemo;
use history::Observation;
pub use history::{History, Writer};
pub(crate) use names::step_name;
pub use scopes::Scopes;
pub(crate) use step::CachedStep;
pub(crate) use tee::Tee;
pub use uploads::Uploads;

use crate::exec::workspace::Workspace;
use crate::mask::Secrets;
use crate::process::{Command, Exit, SideEffects};

/// How long a request is retried while the coordinators are unreachable. A long wait costs little,
/// because the job cannot finish without the coordinators anyway.
const OUTAGE_WAIT: Duration = Duration::from_secs(120);

/// The agent's services and settings for cached steps. See [`crate::runner::CacheHost`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) blobs: &'a Blobs,
    pub(crate) actions: &'a Actions,
    pub(crate) claims: Option<&'a Claims>,
    pub(crate) uploads: Option<&'a Uploads>,
    pub(crate) memo: &'a Arc<DigestMemo>,
    pub(crate) scratch: &'a Path,
    pub(crate) agent: &'a str,
    pub(crate) tool_scope: Option<&'a str>,
    pub(crate) verify_rate: f64,
}

/// A step that is about to run.
#[derive(Debug)]
pub(crate) struct Request {
    /// Identifies the step from one run to the next.
    pub(crate) name: String,
    /// Identifies the step in the job's log.
    pub(crate) title: String,
    pub(crate) spec: CacheSpec,
    /// Identifies the job's source tree.
    pub(crate) source: String,
    pub(crate) script: String,
    /// The command that runs the step without a cache.
    pub(crate) command: Command,
    /// The paths of the script's file and of the command files, as the step sees them.
    pub(crate) runner_files: Vec<String>,
    /// The names of the variables that differ between commits, refs or runs.
    pub(crate) per_run: BTreeSet<String>,
    /// Whether the job has no other processes.
    pub(crate) is_alone: bool,
    pub(crate) workspace: Workspace,
    pub(crate) sockets: JobSockets,
    /// The job's steps, including this one.
    pub(crate) history: History,
    pub(crate) secrets: Secrets,
    pub(crate) scopes: Scopes,
}

/// A stored result whose changes have been applied to the job's files.
#[derive(Debug)]
pub(crate) struct Hit {
    pub(crate) info: Option<CacheHitInfo>,
    pub(crate) exit: Exit,
    pub(crate) log: Bytes,
    pub(crate) effects: SideEffects,
}

/// The outcome of executing a step.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) exit: Exit,
    /// `None` if the log is too large to store.
    pub(crate) log: Option<Vec<u8>>,
    /// The problem matcher files that workflow commands in the log refer to. A hit reads these
    /// files again when it replays the log.
    pub(crate) log_files: BTreeSet<String>,
    pub(crate) effects: SideEffects,
}

/// What the cache has to report about a step.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The strong key, or empty if there is no result. Deleting the run also deletes the cache
    /// entry with this key.
    pub(crate) key: String,
    /// Why the step fails although its command succeeded. Only `inputs` and `outputs` cause this.
    pub(crate) failure: Option<String>,
    /// Why the result of a successful execution was not stored.
    pub(crate) not_cached: Option<String>,
    pub(crate) warning: Option<String>,
    pub(crate) notes: Vec<String>,
    /// The workspace files outside `inputs` that a failed step looked for.
    pub(crate) undeclared: Vec<String>,
    /// The step's inputs for [`History::end`], if they are known.
    pub(crate) observation: Option<Observation>,
}

/// Why a step's result cannot be stored. The step itself is not affected.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Uncacheable(String);

impl Request {
    fn variable(&self, name: &str) -> Option<&str> {
        self.command.env.iter().find(|it| it.0 == name).map(|(_, value)| value.as_str())
    }

    fn holds_secret(&self, text: &str) -> bool {
        self.secrets.search().finds_in(text.as_bytes()) || self.secrets.masks_entirely(text)
    }
}

impl From<io::Error> for Uncacheable {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<PatternError> for Uncacheable {
    fn from(error: PatternError) -> Self {
        Self(steading_base::format_error_chain(&error))
    }
}

fn cannot_store(error: &(dyn std::error::Error + 'static)) -> io::Error {
    let cause = steading_base::format_error_chain(error);
    io::Error::other(format!("cannot store the result: {cause}"))
}

fn digest(bytes: &[u8]) -> Digest {
    steading_cas::hash::digest_of(DigestFunction::Blake3, bytes)
}

/// Shortens a hash for uses in which a collision is harmless.
fn short(hash: &blake3::Hash) -> u32 {
    u32::from_le_bytes(hash.as_bytes().as_chunks().0[0])
}

fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the step cache's documents contain only text and numbers")
}

/// Does file system work for each item on a few threads, and returns the results in order.
fn in_parallel<I: Sync, T: Send>(
    items: &[I],
    work: impl Fn(&I) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let chunk_size = (items.len() / 64).clamp(1, 256);
    threads::map(items, (threads::file_thread_count(), chunk_size), work).into_iter().collect()
}
