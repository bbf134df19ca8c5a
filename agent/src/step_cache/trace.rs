//! Traces, which record what one execution depended on, and the strong keys computed from them.

use std::collections::{BTreeMap, HashSet};
use std::io;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

use super::contacts::Endpoint;
use super::digest_memo::Contents;
use super::history::is_whole_second;
use super::inspector::Inspector;
use super::job_files::{Stat, State, split};
use super::write_order::{Examined, WriteOrder};
use super::{in_parallel, short, system_tables};

/// Maximum number of entries of one directory that a thread evaluates at a time.
const BATCH_PATHS_MAX: usize = 128;

/// How much of an entry a step depends on. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Usage {
    /// The entry's existence, type, permissions and symlink target.
    LookUp,
    /// The entry's size and modification time.
    Stat,
    Read,
}

/// The paths, variables and endpoints that an execution depended on, without their state.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PathSet {
    pub(super) paths: Vec<UsedPath>,
    /// The per-run variables whose names occur in a file that the step read.
    pub(super) variables: Vec<String>,
    /// The local endpoints at which the step found no server.
    pub(super) closed: Vec<Endpoint>,
    /// Whether the result depends on the absence of other processes in the job.
    pub(super) sees_processes: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UsedPath {
    pub(super) path: String,
    pub(super) usage: Usage,
    /// The step has requested the entry's times by its path, as a program that compares times does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_examined: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_listed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_written: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) uses_attributes: bool,
}

/// The state of one [`UsedPath`].
#[derive(Debug)]
pub(super) struct Observed {
    pub(super) state: State,
    pub(super) target: Option<String>,
    pub(super) contents: Option<Contents>,
    pub(super) listing: Option<[u8; 32]>,
    pub(super) attributes: Option<blake3::Hash>,
}

/// A path set, with a summary of the state that an execution found. It is stored as a blob.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trace {
    pub(super) set: PathSet,
    pub(super) summaries: Vec<Summary>,
}

/// Three short hashes for one element of a path set: its state, its modification time and the step
/// that wrote it. The state hash is zero for an absent path. Summaries are used only to explain a
/// miss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary(u32, u32, u32);

/// The state of a whole path set.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// The strong key is derived from this hash and the weak key.
    pub(super) hash: blake3::Hash,
    /// Identifies the step's inputs for later steps. Unlike `hash`, it leaves out the absent paths,
    /// because files such as logs get a new name in every execution.
    pub(super) existing: blake3::Hash,
    pub(super) summaries: Vec<Summary>,
    pub(super) write_orders: Vec<WriteOrder>,
}

/// How a modification time is represented in the strong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stamp {
    Unkeyed,
    Exact(i64),
    /// The modification time falls within the job's step number `index`. `adjusted_by` is the
    /// fingerprint of a step that changed the file afterwards and may have set that time.
    Step {
        index: usize,
        fingerprint: Option<[u8; 32]>,
        adjusted_by: Option<[u8; 32]>,
    },
}

impl PathSet {
    /// Computes the current state of the set.
    pub(super) fn evaluate(&self, inspector: &Inspector) -> io::Result<Snapshot> {
        let siblings = self.paths.chunk_by(|a, b| split(&a.path).0 == split(&b.path).0);
        let batches = Vec::from_iter(siblings.flat_map(|it| it.chunks(BATCH_PATHS_MAX)));
        let observe = |batch: &&[UsedPath]| {
            let names = batch.iter().map(|used| split(&used.path).1);
            let states = inspector.files.states(split(&batch[0].path).0, names)?;
            Ok(Vec::from_iter(
                batch.iter().zip(states).map(|(used, state)| observe(inspector, used, state)),
            ))
        };
        let observed = Vec::from_iter(in_parallel(&batches, observe)?.into_iter().flatten());
        self.snapshot(inspector, &observed)
    }

    /// Hashes the set together with `observed`, which has one element for each path.
    pub(super) fn snapshot(
        &self,
        inspector: &Inspector,
        observed: &[Observed],
    ) -> io::Result<Snapshot> {
        let (mut hasher, mut existing) = (blake3::Hasher::new(), blake3::Hasher::new());
        hasher.update(self.id().as_bytes());
        let mut summaries = Vec::with_capacity(observed.len());
        let stamps = Vec::from_iter(self.paths.iter().zip(observed).map(|(used, observed)| {
            let stat = observed.state.stat().filter(|_| used.usage >= Usage::Stat);
            stat.map_or(Stamp::Unkeyed, |stat| stamp(inspector, &used.path, stat))
        }));
        let times = times(&stamps, observed);
        for ((used, observed), (time, writer)) in self.paths.iter().zip(observed).zip(times) {
            let state = self.hash_state(inspector, used, observed)?;
            hasher.update(state.as_bytes()).update(&time.to_le_bytes()).update(&writer);
            if observed.state != State::Absent {
                existing.update(used.path.as_bytes()).update(state.as_bytes());
                existing.update(&time.to_le_bytes()).update(&writer);
            }
            let state = if observed.state == State::Absent { 0 } else { short(&state) | 1 };
            summaries.push(Summary(state, (time ^ time >> 32) as u32, short(&writer.into())));
        }
        let request = &inspector.request;
        let variables = self.variables.iter().map(|name| format!("{:?}", request.variable(name)));
        let closed = self.closed.iter().map(|it| request.sockets.is_closed(it).to_string());
        let is_alone = self.sees_processes.then(|| request.is_alone.to_string());
        for value in variables.chain(closed).chain(is_alone) {
            let hash = blake3::hash(value.as_bytes());
            hasher.update(hash.as_bytes());
            existing.update(hash.as_bytes());
            summaries.push(Summary(short(&hash), 0, 0));
        }
        let files = self.paths.iter().zip(observed).zip(stamps);
        let examined = files.filter_map(|((used, observed), stamp)| match stamp {
            Stamp::Step { index: writer, .. } if used.is_examined => {
                let modified_ns = observed.state.stat()?.modified;
                Some(Examined { path: &used.path, modified_ns, writer })
            }
            _ => None,
        });
        let write_orders = WriteOrder::of(inspector, examined);
        // The step may have written its own files in an order that depends on these orders.
        for order in &write_orders {
            existing.update(&order.inputs);
        }
        let (hash, existing) = (hasher.finalize(), existing.finalize());
        Ok(Snapshot { hash, existing, summaries, write_orders })
    }

    pub(super) fn id(&self) -> blake3::Hash {
        blake3::hash(&super::to_json(self))
    }

    fn hash_state(
        &self,
        inspector: &Inspector,
        used: &UsedPath,
        Observed { state, target, contents, listing, attributes }: &Observed,
    ) -> io::Result<blake3::Hash> {
        let mut hasher = blake3::Hasher::new();
        let State::Present(stat) = state else {
            return Ok(hasher.update(&[u8::from(*state == State::Denied)]).finalize());
        };
        hasher.update(&stat.mode.to_le_bytes());
        hasher.update(&[u8::from(stat.owner.0 == inspector.files.user.0)]);
        hasher.update(target.as_deref().unwrap_or_default().as_bytes());
        hasher.update(listing.as_ref().map_or(&[], |it| it));
        hasher.update(attributes.as_ref().map_or(&[], |it| it.as_bytes()));
        if !stat.is_file() || used.usage == Usage::LookUp {
            return Ok(hasher.finalize());
        }
        let names = || HashSet::from_iter(self.paths.iter().map(|it| split(&it.path).1));
        if !used.is_written
            && let Some(table) = system_tables::reduce(&inspector.files, &used.path, names)?
        {
            return Ok(hasher.update(&table).finalize());
        }
        hasher.update(&stat.size.to_le_bytes());
        match contents {
            Some(contents) => hasher.update(&contents.hash),
            // A step can execute a file without having read permission. Such a file cannot be
            // hashed, so its modification time is used instead.
            None if used.usage == Usage::Read => hasher.update(&stat.modified.to_le_bytes()),
            None => &mut hasher,
        };
        Ok(hasher.finalize())
    }
}

impl Trace {
    /// Describes the first difference between the traced execution and `now`. Differences in
    /// contents come first, because they usually cause the differences in times.
    pub(super) fn difference(&self, inspector: &Inspector, now: &Snapshot) -> Option<String> {
        let pairs = || self.summaries.iter().zip(&now.summaries);
        let paths = || self.set.paths.iter().zip(pairs());
        let display = |used: &UsedPath| inspector.places.display(&used.path);
        let changed = || paths().filter(|(_, (before, now))| before.0 != now.0);
        // Prefer workspace paths. A changed lock file explains more than a changed package store.
        let rank =
            |used: &UsedPath| (inspector.places.in_workspace(&used.path).is_none(), used.is_listed);
        if let Some((used, (before, now))) = changed().min_by_key(|(used, _)| rank(used)) {
            return Some(match (before.0, now.0) {
                (0, _) => format!("{} was added", display(used)),
                (_, 0) => format!("{} was removed", display(used)),
                _ if used.is_listed => format!("the entries of {} changed", display(used)),
                _ => format!("{} changed", display(used)),
            });
        }
        let variables = self.set.variables.iter().map(|it| format!("the variable `{it}` changed"));
        let closed = self.set.closed.iter().map(|it| format!("a server now listens on {it}"));
        let processes = "an earlier step left a process running".to_owned();
        let others = variables.chain(closed).chain([processes]);
        let mut others = others.zip(pairs().skip(self.set.paths.len()));
        others.find(|(_, (before, now))| before != now).map(|it| it.0).or_else(|| {
            let (used, (before, now)) = paths().find(|(_, (before, now))| before != now)?;
            Some(match before.1 == now.1 {
                true => format!("the earlier step that wrote {} changed", display(used)),
                false => format!("the modification time of {} changed", display(used)),
            })
        })
    }
}

fn observe(inspector: &Inspector, used: &UsedPath, state: State) -> Observed {
    let (files, path) = (&inspector.files, used.path.as_str());

    let attributes = used.uses_attributes.then(|| files.extended_attributes(path)).flatten();
    let mut observed = Observed { state, target: None, contents: None, listing: None, attributes };
    let Some(stat) = state.stat() else { return observed };
    // These reads fail if a parent directory has become a symlink. The errors can be ignored,
    // because the parent's changed state already prevents a hit.
    match stat.kind() {
        FileType::Symlink => observed.target = files.read_link(path).ok(),
        FileType::RegularFile if used.usage == Usage::Read => {
            observed.contents = inspector.contents(path, stat).ok().flatten();
        }
        FileType::Directory if used.is_listed => {
            let entries = files.list(path).ok();
            observed.listing = entries.map(|it| inspector.listing(path, &it.unwrap_or_default()));
        }
        _ => (),
    }
    observed
}

/// Returns two key components for each path: the exact modification time or the rank of the step
/// that wrote the path, and a fingerprint of the steps that determined that time.
fn times(stamps: &[Stamp], observed: &[Observed]) -> Vec<(i64, [u8; 32])> {
    // For each step that wrote one of the paths: how many files it wrote.
    let mut files = BTreeMap::new();
    for (stamp, observed) in stamps.iter().zip(observed) {
        if let Stamp::Step { index, .. } = stamp {
            *files.entry(*index).or_insert(0) += usize::from(!observed.state.is_dir());
        }
    }
    let keyed = |stamp| match stamp {
        Stamp::Unkeyed => (0, [0; 32]),
        Stamp::Exact(time_ns) => (time_ns, [1; 32]),
        Stamp::Step { index, fingerprint, adjusted_by } => {
            let fingerprint = fingerprint.filter(|_| files[&index] > 1);
            let steps = [fingerprint, adjusted_by].map(Option::unwrap_or_default);
            (files.range(..=index).count() as i64, blake3::hash(steps.as_flattened()).into())
        }
    };
    stamps.iter().copied().map(keyed).collect()
}

fn stamp(inspector: &Inspector, path: &str, stat: &Stat) -> Stamp {
    let (history, places) = (&inspector.request.history, &inspector.places);
    // Leave out the mtime of a directory that is not below the workspace and was modified during
    // the job. Nearly every step changes directories such as `/tmp`, and other jobs may share them.
    let is_dir = stat.kind().is_dir();
    if is_dir && places.in_workspace(path).is_none() && history.contains(stat.modified, i64::MAX) {
        return Stamp::Unkeyed;
    }
    let changed_by = history.step_at(stat.changed);
    if !history.contains(stat.modified, history.step_start_ns()) || history.is_unreliable {
        let is_deliberate = changed_by.is_some() && places.belongs_to_job(path)
            || stat.is_file() && places.is_in_shared_home(path);
        return if is_deliberate { Stamp::Exact(stat.modified) } else { Stamp::Unkeyed };
    }

    // An mtime that was rounded down to a whole second may fall within an earlier step, so the
    // ctime identifies the writer in that case.
    let is_rounded = is_whole_second(stat.modified);
    let written_by = if is_rounded { changed_by } else { history.step_at(stat.modified) };
    let Some((index, step)) = written_by else { return Stamp::Unkeyed };
    let adjusted_by = changed_by.filter(|(other, _)| !is_dir && (is_rounded || *other != index));
    Stamp::Step {
        index,
        fingerprint: step.runs_processes().then_some(step.fingerprint),
        adjusted_by: adjusted_by.map(|(_, step)| step.fingerprint),
    }
}
